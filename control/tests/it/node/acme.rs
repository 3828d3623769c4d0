//! Certificates from a real ACME CA, `pebble`. The test agent runs no proxy, so [`FakeProxy`] serves the challenges
//! that the agent receives in its desired state.
//!
//! After a failed validation, the leader waits before it orders again. Meanwhile it runs a *reachability check*: it
//! requests a challenge of its own from the host, and orders early if the cluster's proxy responds.

mod scripted_ca;

use std::net::Ipv4Addr;
use std::sync::Arc;
use std::time::Duration;

use orca_cluster::certificate::reachability::CHECK_HOST;
use orca_control::Config;
use orca_model::certificate::acme::{Acme, DnsProvider, DnsZone, ExternalAccount};
use orca_model::certificate::status::Origin;
use orca_model::certificate::{CertificateFailure, HostCertificate, KeyName, Problem};
use orca_model::desired::DesiredState;
use orca_model::event::EventKind;
use orca_model::spec::Settings;
use orca_model::spec::edge::Tls;
use orca_model::state::State;
use orca_tests::pebble::{Pebble, Setup};
use orca_wire::message::client::{Request, Response, SetSecret};
use rcgen::{CertificateParams, CustomExtension, KeyPair};
use rustls::ServerConfig;
use rustls::server::{ClientHello, ResolvesServerCert};
use rustls::sign::CertifiedKey;
use rustls_pki_types::PrivatePkcs8KeyDer;
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::net::{TcpListener, TcpSocket, UdpSocket};
use tokio::sync::watch;
use tokio::task::JoinSet;
use tokio_rustls::TlsAcceptor;

use self::scripted_ca::{RETRY_AFTER_SECS, Reply, ScriptedCa, authorization, challenge, order, problem};
use crate::node::support::{Agent, Client, Node, config, deploy_request};

const HOST: &str = "shop.example.test";

/// Responds to the CA on both ports, as the proxy does.
struct FakeProxy {
    /// The port for HTTP-01.
    http: u16,
    /// The port for TLS-ALPN-01.
    tls: u16,
    _serving: JoinSet<()>,
}

impl FakeProxy {
    async fn start(desired_states: watch::Receiver<DesiredState>) -> FakeProxy {
        FakeProxy::with_listeners(bind_listener().await, bind_listener().await, desired_states)
    }

    fn with_listeners(http: TcpListener, tls: TcpListener, desired_states: watch::Receiver<DesiredState>) -> FakeProxy {
        let http_port = port(&http);
        let tls_port = port(&tls);
        let mut serving = JoinSet::new();
        serving.spawn(serve_http_challenges(http, desired_states.clone()));
        serving.spawn(serve_tls_challenges(tls, desired_states));
        FakeProxy { http: http_port, tls: tls_port, _serving: serving }
    }

    /// The settings with which Pebble validates every name at this proxy.
    fn setup(&self) -> Setup {
        Setup { address: Ipv4Addr::LOCALHOST, http: self.http, tls: self.tls, rejected_nonce_percent: 0 }
    }
}

async fn bind_listener() -> TcpListener {
    TcpListener::bind("127.0.0.1:0").await.unwrap()
}

fn port(listener: &TcpListener) -> u16 {
    listener.local_addr().unwrap().port()
}

async fn serve_http_challenges(listener: TcpListener, desired_states: watch::Receiver<DesiredState>) {
    loop {
        let (mut socket, _) = listener.accept().await.unwrap();
        let mut head = Vec::new();
        while !head.ends_with(b"\r\n\r\n") && socket.read_buf(&mut head).await.is_ok_and(|count| count > 0) {}
        let head = String::from_utf8_lossy(&head);
        let token = head.split_whitespace().nth(1).and_then(|path| path.strip_prefix("/.well-known/acme-challenge/"));
        let challenges = desired_states.borrow().tables.certificates.challenges.clone();
        let challenge = challenges.into_values().find(|challenge| Some(challenge.token.as_str()) == token);
        let (status, body) =
            challenge.map_or(("404 Not Found", String::new()), |challenge| ("200 OK", challenge.authorization));
        let response =
            format!("HTTP/1.1 {status}\r\ncontent-length: {}\r\nconnection: close\r\n\r\n{body}", body.len());
        // The client may have disconnected, which must not stop the server.
        drop(socket.write_all(response.as_bytes()).await);
    }
}

async fn serve_tls_challenges(listener: TcpListener, desired_states: watch::Receiver<DesiredState>) {
    let mut config = ServerConfig::builder_with_provider(Arc::new(rustls::crypto::aws_lc_rs::default_provider()))
        .with_safe_default_protocol_versions()
        .unwrap()
        .with_no_client_auth()
        .with_cert_resolver(Arc::new(ChallengeResolver(desired_states)));
    config.alpn_protocols = vec![b"acme-tls/1".to_vec()];
    let acceptor = TlsAcceptor::from(Arc::new(config));
    loop {
        let (socket, _) = listener.accept().await.unwrap();
        // Other requests get no response.
        drop(acceptor.accept(socket).await);
    }
}

/// Presents the TLS-ALPN-01 challenge certificate (RFC 8737).
#[derive(Debug)]
struct ChallengeResolver(watch::Receiver<DesiredState>);

impl ResolvesServerCert for ChallengeResolver {
    fn resolve(&self, hello: ClientHello<'_>) -> Option<Arc<CertifiedKey>> {
        let host = hello.server_name()?.to_owned();
        let challenge = self.0.borrow().tables.certificates.challenges.get(&host)?.clone();
        let digest = aws_lc_rs::digest::digest(&aws_lc_rs::digest::SHA256, challenge.authorization.as_bytes());
        let mut params = CertificateParams::new([host]).unwrap();
        params.custom_extensions = vec![CustomExtension::new_acme_identifier(digest.as_ref())];
        let key = KeyPair::generate().unwrap();
        let certificate = params.self_signed(&key).unwrap().der().clone();
        let key = PrivatePkcs8KeyDer::from(key.serialize_der());
        let key = rustls::crypto::aws_lc_rs::sign::any_ecdsa_type(&key.into()).unwrap();
        Some(Arc::new(CertifiedKey::new(vec![certificate], key)))
    }
}

/// Configures the CA with this directory URL, and deploys a service with the domain [`HOST`].
async fn deploy(node: &Node, directory: String) {
    deploy_with(node, directory, None).await;
}

async fn set_settings(node: &Node, email: &str, directory: String, acme: Option<Acme>) {
    let settings = Settings {
        acme: acme.map(Box::new),
        acme_email: Some(email.to_owned()),
        acme_directory: Some(directory),
        ..Settings::default()
    };
    let set = node.admin().await.request(Request::SetSettings(settings)).await;
    assert!(matches!(set, Response::Done { .. }), "{set:?}");
}

async fn deploy_with(node: &Node, directory: String, acme: Option<Acme>) {
    set_settings(node, "ops@example.test", directory, acme).await;

    let service = format!("[[service]]\nname = \"web\"\nimage = \"web:1\"\nport = 80\ndomain = \"{HOST}\"\n");
    let deployed = node.admin().await.deploy(&service).await;
    assert!(matches!(deployed, Response::Deployed { .. }), "{deployed:?}");
}

fn host_certificate(state: &State) -> HostCertificate {
    state.certificates.hosts.get(HOST).cloned().unwrap_or_default()
}

async fn wait_issued(node: &Node) -> Arc<State> {
    node.wait_until("a certificate", |state| host_certificate(state).issued.is_some()).await
}

async fn wait_failures(node: &Node, count: usize) -> HostCertificate {
    let state = node.wait_until("an order that failed", |state| host_certificate(state).failures.len() >= count).await;
    host_certificate(&state)
}

async fn start() -> (Node, Agent, FakeProxy) {
    let node = Node::bootstrap().await;
    let agent = node.agent().await;
    let proxy = FakeProxy::start(agent.desired_states.clone()).await;
    (node, agent, proxy)
}

#[tokio::test(flavor = "multi_thread")]
async fn a_service_with_a_domain_gets_a_certificate() {
    let (node, mut agent, proxy) = start().await;
    // The CA rejects some valid nonces, so the client has to retry.
    let pebble = Pebble::start(Setup { rejected_nonce_percent: 20, ..proxy.setup() });
    node.trust(&pebble.root());
    let started_at = std::time::Instant::now();
    deploy(&node, pebble.directory()).await;
    let state = wait_issued(&node).await;
    eprintln!("issued after {:?}", started_at.elapsed());
    let record = host_certificate(&state);
    let issued = record.issued.unwrap();
    assert!(issued.issuer.starts_with("Pebble Intermediate CA"), "{}", issued.issuer);
    assert!(issued.not_before < issued.renew_at && issued.renew_at < issued.not_after);
    assert!(record.order.is_none() && record.failures.is_empty());

    let desired =
        agent.wait_until("the certificate", |desired| desired.tables.certificates.chains.contains_key(HOST)).await;
    assert!(desired.tables.certificates.challenges.is_empty());
    assert!(desired.keys.contains_key(&KeyName::Host(HOST.to_owned())));
    assert!(!desired.keys.contains_key(&KeyName::Account), "no proxy orders certificates");
    node.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn validation_falls_back_to_port_443_if_port_80_is_closed() {
    let (node, _agent, proxy) = start().await;
    // A socket that does not listen refuses connections, and keeps other tests from using its port.
    let closed = TcpSocket::new_v4().unwrap();
    closed.bind((Ipv4Addr::LOCALHOST, 0).into()).unwrap();
    let pebble = Pebble::start(Setup { http: closed.local_addr().unwrap().port(), ..proxy.setup() });
    node.trust(&pebble.root());
    deploy(&node, pebble.directory()).await;
    let state = wait_issued(&node).await;
    assert_eq!(host_certificate(&state).failures.len(), 0, "issuance clears the failures");

    let failed = state.events.iter().find(|event| event.kind == EventKind::CertificateFailed).unwrap();
    let expected = format!("no certificate for {HOST}: the certificate authority cannot connect to this name: ");
    assert!(failed.text.starts_with(&expected), "{}", failed.text);
    node.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_name_that_resolves_elsewhere_is_reported_and_starts_a_reachability_check() {
    let (node, mut agent, proxy) = start().await;
    // This proxy knows no challenges, so it responds with 404.
    let elsewhere = FakeProxy::start(watch::channel(DesiredState::default()).1).await;
    let pebble = Pebble::start(Setup { http: elsewhere.http, ..proxy.setup() });
    node.trust(&pebble.root());
    deploy(&node, pebble.directory()).await;
    let record = wait_failures(&node, 1).await;
    let failure = &record.failures[0];
    assert_eq!(failure.problem, Problem::WrongResponse, "{}", failure.detail);

    agent
        .wait_until("the reachability check", |desired| desired.tables.certificates.challenges.contains_key(CHECK_HOST))
        .await;
    node.stop().await;
}

/// The address of every host, at which another server responds until the cluster's proxy takes it over.
struct MisdirectedHost {
    socket: std::net::TcpListener,
    tls: TcpListener,
    other_server: tokio::task::JoinHandle<()>,
}

impl MisdirectedHost {
    async fn direct_to(self, agent: &Agent) -> FakeProxy {
        self.other_server.abort();
        assert!(self.other_server.await.unwrap_err().is_cancelled());
        FakeProxy::with_listeners(TcpListener::from_std(self.socket).unwrap(), self.tls, agent.desired_states.clone())
    }
}

async fn start_with_misdirected_host() -> (Node, Agent, Pebble, MisdirectedHost) {
    let socket = bind_listener().await.into_std().unwrap();
    let address = socket.local_addr().unwrap();
    let root = Arc::new(tempfile::tempdir().unwrap());
    let node_config = Config { acme_check_address: Some(address), ..config(root.path()) };
    let node = Node::with_config(root, node_config).await.unwrap();
    let agent = node.agent().await;

    let tls = bind_listener().await;
    let setup =
        Setup { address: Ipv4Addr::LOCALHOST, http: address.port(), tls: port(&tls), rejected_nonce_percent: 0 };
    let pebble = Pebble::start(setup);
    node.trust(&pebble.root());

    let listener = TcpListener::from_std(socket.try_clone().unwrap()).unwrap();
    let other_server = tokio::spawn(serve_http_challenges(listener, watch::channel(DesiredState::default()).1));
    (node, agent, pebble, MisdirectedHost { socket, tls, other_server })
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "full tier"]
async fn a_passing_reachability_check_starts_an_order_before_the_backoff_ends() {
    let (node, agent, pebble, host) = start_with_misdirected_host().await;
    deploy(&node, pebble.directory()).await;
    let record = wait_failures(&node, 1).await;
    assert_eq!(record.failures[0].problem, Problem::WrongResponse);

    let backoff_end = record.order_at(&pebble.directory(), crate::node::support::now()).unwrap();
    let _proxy = host.direct_to(&agent).await;
    wait_issued(&node).await;
    assert!(crate::node::support::now() < backoff_end);
    node.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn an_attached_domain_gets_its_certificate_once_it_reaches_the_cluster() {
    const CUSTOMER: &str = "shop.customer.test";
    let (node, mut agent, pebble, host) = start_with_misdirected_host().await;
    set_settings(&node, "ops@example.test", pebble.directory(), None).await;
    node.admin().await.deploy("[[service]]\nname = \"web\"\nimage = \"web:1\"\nport = 80\nroutes = [\"/*\"]").await;
    let (application, _) = node.create_user(orca_model::secret::Role::Domains, Some("shop")).await;
    let add =
        Request::AddDomains { service: "shop/web".parse().unwrap(), hosts: vec![CUSTOMER.into()], may_move: false };
    application.request(add.clone()).await;

    let is_checked = |state: &State| state.domains.get(CUSTOMER).is_some_and(|domain| domain.dns.is_some());
    let state = node.wait_until("a check", is_checked).await;
    assert!(state.certificates.hosts.is_empty() && state.certificates.account.is_none());

    let _proxy = host.direct_to(&agent).await;
    application.request(add.clone()).await;
    let desired =
        agent.wait_until("the certificate", |desired| desired.tables.domains.certificates.contains_key(CUSTOMER)).await;
    assert!(desired.tables.certificates.chains.is_empty());

    let Response::Domains { domains } = application.request(add).await else { panic!("the request was refused") };
    assert_eq!(domains[0].state, orca_model::domain::status::DomainState::Active);
    node.stop().await;
}

async fn retry(node: &Node) {
    let response = node.admin().await.request(Request::RetryCertificates { host: Some(HOST.to_owned()) }).await;
    assert!(matches!(response, Response::Done { .. }), "{response:?}");
}

#[tokio::test(flavor = "multi_thread")]
async fn an_order_succeeds_after_the_ca_was_unreachable_or_lost_the_account() {
    let (node, _agent, proxy) = start().await;
    let mut pebble = Pebble::start(proxy.setup());
    node.trust(&pebble.root());

    // The first order fails while the CA is down, and succeeds once it is back.
    pebble.stop();
    deploy(&node, pebble.directory()).await;
    let failure = wait_failures(&node, 1).await.failures[0].clone();
    assert_eq!(failure.problem, Problem::Unreachable);
    assert!(failure.detail.contains("Connection refused"), "{}", failure.detail);

    pebble.resume();
    retry(&node).await;
    let state = wait_issued(&node).await;
    let first = host_certificate(&state).issued.unwrap();

    // Pebble forgets its accounts when it restarts.
    pebble.stop();
    pebble.resume();
    retry(&node).await;
    let is_reissued = |state: &State| host_certificate(state).issued.is_some_and(|issued| issued.chain != first.chain);
    let state = node.wait_until("a new certificate from the CA that lost the account", is_reissued).await;
    assert_eq!(host_certificate(&state).failures.len(), 0);

    let Response::Certificates { certificates, authority, .. } =
        node.admin().await.request(Request::Certificates).await
    else {
        panic!("no certificates");
    };
    assert_eq!(certificates[0].host, HOST);
    assert!(certificates[0].issuer.is_some() && certificates[0].order_at.is_some());
    assert!(authority.unwrap().starts_with("-----BEGIN CERTIFICATE-----"));
    node.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_new_leader_records_an_interrupted_order_and_orders_again() {
    let node = Node::bootstrap().await;
    let agent = node.agent().await;

    let http = bind_listener().await;
    let tls = bind_listener().await;
    let setup = Setup { address: Ipv4Addr::LOCALHOST, http: port(&http), tls: port(&tls), rejected_nonce_percent: 0 };
    let pebble = Pebble::start(setup);
    node.trust(&pebble.root());
    deploy(&node, pebble.directory()).await;

    // The CA starts validating and gets no response, so the order is still in progress when the node stops.
    let validation_connection = http.accept().await.unwrap();
    drop(agent);
    let root = node.stop().await;

    let node = Node::open(root).await.unwrap();
    let agent = node.agent().await;
    let failures = wait_failures(&node, 1).await.failures;
    assert_eq!(failures.iter().map(|failure| failure.problem).collect::<Vec<_>>(), [Problem::Interrupted]);

    // The proxy now responds, so the next order succeeds.
    let _proxy = FakeProxy::with_listeners(http, tls, agent.desired_states.clone());
    drop(validation_connection);
    wait_issued(&node).await;
    node.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_rate_limit_of_the_ca_sets_the_retry_time() {
    let failure = scripted_failure(1, None, |_, _| Some((429, problem("rateLimited")))).await;
    assert_eq!(failure.problem, Problem::RateLimited, "{}", failure.detail);
    assert!(failure.detail.ends_with("429 Too Many Requests: the reason for rateLimited"), "{}", failure.detail);

    // The lower bound allows for the time between the response and the recording of the failure.
    let wait = failure.retry_at.unwrap().since(failure.at).as_secs();
    assert!((RETRY_AFTER_SECS - 10..=RETRY_AFTER_SECS).contains(&wait), "{wait}");
}

/// The failure of the order with this number, from 1, at a CA with this script.
async fn scripted_failure(
    number: usize,
    acme: Option<Acme>,
    script: fn(&str, usize) -> Option<Reply>,
) -> CertificateFailure {
    let (node, _agent, _proxy) = start().await;
    let ca = ScriptedCa::start(&node, script).await;
    deploy_with(&node, ca.directory(), acme).await;
    let failure = wait_failures(&node, number).await.failures[number - 1].clone();
    node.stop().await;
    failure
}

#[tokio::test(flavor = "multi_thread")]
async fn a_failed_validation_has_the_same_cause_in_every_response_that_reports_it() {
    let scripts: [fn(&str, usize) -> Option<Reply>; 4] = [
        // The validation finishes before the CA responds to the request that starts it.
        |path, _| (path == "/http-01").then(|| (200, challenge("http-01", Some(&problem("unauthorized"))))),
        // Only the authorization has the cause.
        |path, earlier_count| match path {
            "/order" => Some((200, order(Some(&problem("malformed"))))),
            "/authorization" if earlier_count > 0 => Some((200, authorization(Some(&problem("unauthorized"))))),
            _ => None,
        },
        // The authorization cannot be read again.
        |path, earlier_count| match path {
            "/order" => Some((200, order(Some(&problem("unauthorized"))))),
            "/authorization" if earlier_count > 0 => Some((503, problem("serverInternal"))),
            _ => None,
        },
        // The CA reuses the authorization of an interrupted order, whose validation then fails.
        |path, _| (path == "/authorization").then(|| (200, authorization(Some(&problem("unauthorized"))))),
    ];

    let mut causes = Vec::new();
    for script in scripts {
        let failure = scripted_failure(1, None, script).await;
        causes.push((failure.problem, failure.detail));
    }
    assert_eq!(causes, vec![(Problem::WrongResponse, "the reason for unauthorized".to_owned()); 4]);
}

#[tokio::test(flavor = "multi_thread")]
async fn an_immediate_failure_of_tls_alpn_01_is_a_failed_validation() {
    let failure = scripted_failure(2, None, |path, _| match path {
        "/http-01" => Some((200, challenge("http-01", Some(&problem("connection"))))),
        "/tls-alpn-01" => Some((200, challenge("tls-alpn-01", Some(&problem("tls"))))),
        _ => None,
    });
    assert_eq!(failure.await.problem, Problem::WrongResponse);
}

#[tokio::test(flavor = "multi_thread")]
async fn an_immediate_failure_of_dns_01_is_not_attributed_to_the_addresses_of_the_host() {
    // This name server never responds.
    let name_server = UdpSocket::bind("127.0.0.1:0").await.unwrap();
    let zone = DnsZone {
        zone: "example.test".to_owned(),
        provider: DnsProvider::Exec { program: "/bin/true".to_owned() },
        name_servers: vec![name_server.local_addr().unwrap().to_string()],
        propagation_timeout: Some(Duration::from_secs(1)),
    };
    let failure = scripted_failure(1, Some(Acme { eab: None, dns: vec![zone] }), |path, _| {
        (path == "/dns-01").then(|| (200, challenge("dns-01", Some(&problem("dns")))))
    });

    let CertificateFailure { problem, detail, .. } = failure.await;
    assert_eq!(problem, Problem::Other, "{detail}");
    assert!(detail.starts_with("DNS-01 validation failed: ") && detail.ends_with("; the reason for dns"), "{detail}");
}

#[tokio::test(flavor = "multi_thread")]
async fn a_refused_request_for_validation_is_not_a_failed_validation() {
    let failure = scripted_failure(1, None, |path, _| (path == "/http-01").then(|| (403, problem("unauthorized"))));
    assert_eq!(failure.await.problem, Problem::Other);
}

#[tokio::test(flavor = "multi_thread")]
async fn a_failure_at_the_previous_ca_does_not_delay_the_order_at_the_new_one() {
    let (node, _agent, proxy) = start().await;
    let pebble = Pebble::start(proxy.setup());
    node.trust(&pebble.root());

    let previous_ca = bind_listener().await;
    deploy(&node, format!("https://127.0.0.1:{}/directory", port(&previous_ca))).await;
    let connection = previous_ca.accept().await.unwrap();
    set_settings(&node, "ops@example.test", pebble.directory(), None).await;
    drop((connection, previous_ca));

    let is_ended = |record: HostCertificate| record.issued.is_some() || !record.failures.is_empty();
    let state = node.wait_until("the end of the order", |state| is_ended(host_certificate(state))).await;
    assert_eq!(host_certificate(&state).failures.front(), None);
    node.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn an_account_is_bound_to_an_external_one() {
    // An arbitrary HMAC key in base64, without padding.
    const KEY: &str = "MDEyMzQ1Njc4OWFiY2RlZjAxMjM0NTY3ODlhYmNkZWY";
    let (node, _agent, proxy) = start().await;
    let mut pebble = Pebble::start(proxy.setup());
    pebble.require_external_account("customer-1", KEY);
    node.trust(&pebble.root());

    // The settings refer to a secret that is not set. The order fails, and a plan of the settings warns about it.
    let eab = ExternalAccount { key_id: "customer-1".to_owned(), hmac_key: "${secrets.EAB}".parse().unwrap() };
    deploy_with(&node, pebble.directory(), Some(Acme { eab: Some(eab), dns: Vec::new() })).await;
    let failure = wait_failures(&node, 1).await.failures[0].clone();
    assert_eq!(failure.detail, "secret EAB is not set; run `orca secrets set EAB --settings`");

    let settings = node.wait_until("the settings", |state| state.settings.acme.is_some()).await.settings.clone();
    let planned = node.admin().await.request(Request::PlanSettings(settings)).await;
    let Response::Planned { outcome, .. } = planned else { panic!("no plan") };
    assert!(outcome.warnings.iter().any(|text| text.contains("secret EAB")), "{:?}", outcome.warnings);

    // The value has padding and a newline, which must be accepted.
    let name = "EAB".parse::<orca_model::secret::SecretName>().unwrap().to_settings_scope();
    let secrets = vec![SetSecret { name, value: format!("{KEY}=\n") }];
    let set = node.admin().await.request(Request::SetSecrets { secrets, only_new: false }).await;
    assert!(matches!(set, Response::Done { .. }), "{set:?}");

    // Setting the secret ends the backoff.
    wait_issued(&node).await;
    node.stop().await;
}

/// Changes `acme_email` between two orders at a CA with this script, which must refuse both.
async fn change_email(script: fn(&str, usize) -> Option<Reply>) -> (ScriptedCa, Arc<State>) {
    let (node, _agent, _proxy) = start().await;
    let ca = ScriptedCa::start(&node, script).await;
    deploy(&node, ca.directory()).await;
    wait_failures(&node, 1).await;

    // The change ends the backoff.
    set_settings(&node, "new@example.test", ca.directory(), None).await;
    let state = node.wait_until("a second order", |state| host_certificate(state).failures.len() == 2).await;
    node.stop().await;
    (ca, state)
}

fn account_email(state: &State) -> &str {
    &state.certificates.account.as_ref().unwrap().email
}

#[tokio::test(flavor = "multi_thread")]
async fn a_new_email_address_becomes_the_contact_of_the_existing_account() {
    let (ca, state) = change_email(|path, _| (path == "/new-order").then(|| (400, problem("malformed")))).await;
    assert_eq!((ca.payloads("/new-account").len(), ca.payloads("/new-order").len()), (1, 2));
    assert_eq!(ca.payloads("/account"), [serde_json::json!({ "contact": ["mailto:new@example.test"] })]);
    assert_eq!(account_email(&state), "new@example.test");
}

#[tokio::test(flavor = "multi_thread")]
async fn a_refused_contact_does_not_prevent_an_order() {
    let (ca, state) = change_email(|path, _| match path {
        "/account" => Some((403, problem("unauthorized"))),
        "/new-order" => Some((400, problem("malformed"))),
        _ => None,
    })
    .await;
    assert_eq!((ca.payloads("/new-account").len(), ca.payloads("/new-order").len()), (1, 2));
    assert_eq!(account_email(&state), "ops@example.test", "the next order repeats the update");
}

#[tokio::test(flavor = "multi_thread")]
async fn a_new_email_address_replaces_a_deactivated_account() {
    let script = |path: &str, _| matches!(path, "/account" | "/new-order").then(|| (403, problem("unauthorized")));
    let (ca, state) = change_email(script).await;
    assert_eq!(ca.payloads("/new-account").len(), 2);
    assert_eq!(account_email(&state), "new@example.test");
}

/// A chain and its key, both PEM.
fn self_signed_pair(host: &str) -> [String; 2] {
    let key = KeyPair::generate().unwrap();
    let certificate = CertificateParams::new([host.to_owned()]).unwrap().self_signed(&key).unwrap();
    [certificate.pem(), key.serialize_pem()]
}

#[tokio::test]
async fn an_unusable_custom_certificate_is_refused_before_it_is_served() {
    let node = Node::bootstrap().await;
    let admin = node.admin().await;

    let [chain, key] = self_signed_pair(HOST);
    let [other_chain, other_key] = self_signed_pair("other.example.test");
    assert_eq!(
        set_secrets(&admin, &[("CERT", &other_chain), ("KEY", &other_key)]).await,
        "",
        "no service uses the secrets yet"
    );

    // A deploy is refused until both the certificate and the key are right. An empty message means success.
    let refused = deploy_custom_certificate(&admin).await;
    let expected = "the certificate provided by shop/web cannot be used: the certificate is not valid for \
                    shop.example.test; it covers other.example.test";
    assert_eq!(refused, expected);

    set_secrets(&admin, &[("CERT", &chain)]).await;
    assert!(deploy_custom_certificate(&admin).await.contains("the key does not belong to the certificate"));

    set_secrets(&admin, &[("KEY", &key)]).await;
    assert_eq!(deploy_custom_certificate(&admin).await, "");

    // Once a service uses the secrets, they can be replaced only together.
    let [next_chain, next_key] = self_signed_pair(HOST);
    assert!(set_secrets(&admin, &[("KEY", &next_key)]).await.contains("the key does not belong to the certificate"));
    assert_eq!(set_secrets(&admin, &[("KEY", &next_key), ("CERT", &next_chain)]).await, "");

    let Response::Certificates { certificates, .. } = admin.request(Request::Certificates).await else {
        panic!("none")
    };
    assert_eq!(certificates[0].origin, Origin::Custom);
    assert!(certificates[0].issuer.is_some());
    node.stop().await;
}

/// Sets secrets of project `shop`. Returns the refusal's message, or an empty string on success.
async fn set_secrets(admin: &Client, values: &[(&str, &str)]) -> String {
    let secrets = values
        .iter()
        .map(|(name, value)| SetSecret { name: format!("shop/{name}").parse().unwrap(), value: (*value).to_owned() })
        .collect();
    match admin.request(Request::SetSecrets { secrets, only_new: false }).await {
        Response::Done { .. } => String::new(),
        Response::Refused(refused) => refused.message,
        other => panic!("{other:?}"),
    }
}

/// Deploys a service whose certificate is in the secrets `CERT` and `KEY`. Returns the refusal's message, or an empty
/// string on success.
async fn deploy_custom_certificate(admin: &Client) -> String {
    let mut deploy =
        deploy_request(&format!("[[service]]\nname = \"web\"\nimage = \"web:1\"\nport = 80\ndomain = \"{HOST}\"\n"));
    let service = deploy.project.services.values_mut().next().unwrap();
    let certificate = "${secrets.CERT}".parse().unwrap();
    let key = "${secrets.KEY}".parse().unwrap();
    service.edge.tls = Tls::Custom { certificate, key };

    match admin.request(Request::Deploy(deploy)).await {
        Response::Deployed { .. } => String::new(),
        Response::Refused(refused) => refused.message,
        other => panic!("{other:?}"),
    }
}
