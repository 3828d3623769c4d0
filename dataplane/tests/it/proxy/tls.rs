//! Tests HTTPS: certificate selection, redirects, and parity with plain HTTP.

use std::io;
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use http::Response;
use http_body_util::{BodyExt as _, Full};
use orca_dataplane::{AccessLog, Config, DataPlane, DecryptedSecrets, Limits, NoModules};
use orca_model::certificate::{Challenge, KeyName};
use orca_model::id::ReplicaId;
use orca_model::route::{RouteKey, Tables};
use orca_model::spec::edge::{Edge, Tls};
use rcgen::{BasicConstraints, CertificateParams, IsCa, Issuer, KeyPair};
use rustls::pki_types::pem::PemObject as _;
use rustls::pki_types::{CertificateDer, IpAddr, ServerName};
use rustls::{ClientConfig, HandshakeKind, RootCertStore};
use tokio::io::AsyncWriteExt;
use tokio::net::TcpStream;
use tokio_rustls::TlsConnector;
use tokio_rustls::client::TlsStream;
use zeroize::Zeroizing;

use super::fixtures::*;

/// A test CA.
pub struct TestCa {
    issuer: Issuer<'static, KeyPair>,
    pub pem: String,
}

impl TestCa {
    pub fn new() -> TestCa {
        let key = KeyPair::generate().unwrap();
        let mut params = CertificateParams::default();
        params.is_ca = IsCa::Ca(BasicConstraints::Constrained(0));
        let pem = params.self_signed(&key).unwrap().pem();
        TestCa { issuer: Issuer::new(params, key), pem }
    }

    /// Issues a certificate, and returns its chain and key.
    pub fn issue(&self, host: &str) -> (String, KeyPair) {
        let key = KeyPair::generate().unwrap();
        let params = CertificateParams::new([host.to_owned()]).unwrap();
        (params.signed_by(&key, &self.issuer).unwrap().pem(), key)
    }
}

/// The certificates in the tables and their decrypted secrets.
pub struct TlsTables {
    pub tables: Tables,
    pub secrets: DecryptedSecrets,
}

impl TlsTables {
    pub fn new(tables: Tables, authority: &TestCa) -> TlsTables {
        let mut tls_tables = TlsTables { tables, secrets: DecryptedSecrets::default() };
        tls_tables.tables.certificates.authority = Some(authority.pem.clone());
        tls_tables.add_key(KeyName::Authority, authority.issuer.key());
        tls_tables.secrets.keys.insert(KeyName::Edge, Zeroizing::new(vec![7; 32]));
        tls_tables
    }

    fn add_key(&mut self, name: KeyName, key: &KeyPair) {
        self.secrets.keys.insert(name, Zeroizing::new(key.serialize_der()));
    }

    /// Adds a certificate from this CA for the host, as if it had been ordered through ACME.
    pub fn add_certificate(&mut self, host: &str, authority: &TestCa) {
        let (chain, key) = authority.issue(host);
        self.tables.certificates.chains.insert(host.to_owned(), chain);
        self.add_key(KeyName::Host(host.to_owned()), &key);
    }

    pub async fn apply(self, dataplane: &DataPlane) {
        dataplane.apply_with(Arc::new(self.tables), Arc::new(self.secrets)).await;
    }
}

pub fn config() -> Config {
    let any: SocketAddr = "127.0.0.1:0".parse().unwrap();
    Config { http: vec![any], https: vec![any], workers: 1, limits: test_limits(), ..Config::default() }
}

pub fn start_with(config: Config) -> DataPlane {
    DataPlane::start(config, Arc::new(NoModules)).unwrap()
}

pub fn client_config_trusting(authority: &TestCa, protocols: &[&str]) -> Arc<ClientConfig> {
    let mut roots = RootCertStore::empty();
    roots.add(CertificateDer::from_pem_slice(authority.pem.as_bytes()).unwrap()).unwrap();
    let mut config = ClientConfig::builder().with_root_certificates(roots).with_no_client_auth();
    config.alpn_protocols = protocols.iter().map(|name| name.as_bytes().to_vec()).collect();
    Arc::new(config)
}

pub async fn connect(
    dataplane: &DataPlane,
    config: &Arc<ClientConfig>,
    name: &'static str,
) -> io::Result<Client<TlsStream<TcpStream>>> {
    let stream = TcpStream::connect(dataplane.secure_addresses()[0]).await?;
    stream.set_nodelay(true)?;
    let name = ServerName::try_from(name).unwrap();
    Ok(Client::from_stream(TlsConnector::from(Arc::clone(config)).connect(name, stream).await?))
}

/// A server that responds with the client information that it received.
async fn echo_client_fields() -> SocketAddr {
    spawn_http_server(|request| async move {
        let field_value =
            |name: &str| request.headers().get(name).map_or("-", |value| value.to_str().unwrap()).to_owned();
        let text = ["host", "x-forwarded-proto", "x-forwarded-for", "x-forwarded-host"].map(field_value).join(" ");
        Response::new(Full::new(Bytes::from(text)))
    })
    .await
}

fn refusal_count(dataplane: &DataPlane, reason: &str) -> u64 {
    traffic(dataplane).refused.get(reason).copied().unwrap_or_default()
}

#[tokio::test]
async fn an_idle_connection_and_a_stalled_upload_time_out() {
    let ca = TestCa::new();
    let time_max = Duration::from_millis(300);
    let limits = Limits { idle_time_max: time_max, body_idle_time_max: time_max, ..test_limits() };
    let dataplane = start_with(Config { limits, ..config() });
    let replica = spawn_http_server(|request| async move {
        // The upload ends with an error.
        let _ = request.into_body().collect().await;
        Response::new(Full::new(Bytes::new()))
    });
    TlsTables::new(tables_with_upstream(upstream(&[(1, replica.await)])), &ca).apply(&dataplane).await;
    let client_config = client_config_trusting(&ca, &["http/1.1"]);

    let mut idle = connect(&dataplane, &client_config, "a.test").await.unwrap();
    assert_eq!(idle.get("/").await.status, 200);
    let mut stalled = connect(&dataplane, &client_config, "a.test").await.unwrap();
    stalled.send("POST / HTTP/1.1\r\nHost: a\r\nContent-Length: 10\r\n\r\nhalf").await;

    assert_eq!(stalled.read_reply().await.unwrap().status, 408);
    assert!(idle.read_until_closed().await.is_empty());
}

#[tokio::test]
async fn a_host_without_a_certificate_immediately_gets_one_from_the_internal_ca() {
    let ca = TestCa::new();
    let dataplane = start_with(config());
    TlsTables::new(tables_with_upstream(upstream(&[(1, echo_client_fields().await)])), &ca).apply(&dataplane).await;
    let client_config = client_config_trusting(&ca, &["http/1.1"]);
    for name in ["a.test", "b.c.test", "localhost"] {
        let mut client = connect(&dataplane, &client_config, name).await.unwrap();
        assert_eq!(client.get("/").await.text(), "a https 127.0.0.1 a");
        // The connection can be reused.
        assert_eq!(client.get("/").await.status, 200);
    }

    // Clients that use an address send no name.
    let stream = TcpStream::connect(dataplane.secure_addresses()[0]).await.unwrap();
    let address = ServerName::IpAddress(IpAddr::from(std::net::Ipv4Addr::LOCALHOST));
    let stream = TlsConnector::from(client_config).connect(address, stream).await.unwrap();
    assert_eq!(Client::from_stream(stream).get("/").await.status, 200);
}

#[tokio::test]
async fn the_best_usable_certificate_is_served() {
    let edge = TestCa::new();
    let public = TestCa::new();
    let dataplane = start_with(config());
    let mut web = upstream(&[(1, spawn_named_server("one").await)]);
    let (chain, key) = public.issue("own.test");
    let tls = Tls::Custom { certificate: chain.parse().unwrap(), key: key.serialize_pem().parse().unwrap() };
    web.edge = Edge { tls, ..Edge::default() };
    let mut tls_tables = TlsTables::new(tables_with_upstream(web), &edge);
    for route in ["own.test/", "*.own.test/"] {
        tls_tables.tables.routes.insert(RouteKey::try_from(route.to_owned()).unwrap(), test_service_name());
    }

    // The host also has an ACME certificate, but the service's own takes precedence.
    tls_tables.add_certificate("own.test", &edge);
    tls_tables.add_certificate("ordered.test", &public);
    tls_tables.add_certificate("*.wild.test", &public);

    tls_tables.add_certificate("damaged.test", &public);
    tls_tables.tables.certificates.chains.insert("damaged.test".to_owned(), "nothing".to_owned());
    tls_tables.add_certificate("keyless.test", &public);
    tls_tables.secrets.keys.remove(&KeyName::Host("keyless.test".to_owned()));
    let (_, other) = public.issue("mixed.test");
    tls_tables.add_certificate("mixed.test", &public);
    tls_tables.add_key(KeyName::Host("mixed.test".to_owned()), &other);
    tls_tables.apply(&dataplane).await;

    let trusts_public_ca = client_config_trusting(&public, &[]);
    let trusts_edge_ca = client_config_trusting(&edge, &[]);
    for name in ["own.test", "ordered.test", "a.wild.test"] {
        assert!(connect(&dataplane, &trusts_public_ca, name).await.is_ok(), "{name}");
        assert!(connect(&dataplane, &trusts_edge_ca, name).await.is_err(), "{name}");
    }
    for name in ["damaged.test", "keyless.test", "mixed.test", "a.b.wild.test", "wild.test", "other.test"] {
        assert!(connect(&dataplane, &trusts_edge_ca, name).await.is_ok(), "{name}");
    }
    wait_until("the failures are counted", || refusal_count(&dataplane, "tls_distrusted") == 3).await;
}

#[tokio::test]
async fn a_session_is_resumed_in_another_process() {
    let ca = TestCa::new();
    let one = spawn_named_server("one").await;
    let dataplanes = [start_with(config()), start_with(Config { workers: 2, ..config() })];
    let client_config = client_config_trusting(&ca, &["http/1.1"]);
    let mut kinds = Vec::new();
    for dataplane in [&dataplanes[0], &dataplanes[0], &dataplanes[1], &dataplanes[1]] {
        TlsTables::new(tables_with_upstream(upstream(&[(1, one)])), &ca).apply(dataplane).await;
        let mut client = connect(dataplane, &client_config, "a.test").await.unwrap();
        // The ticket arrives after the handshake.
        assert_eq!(client.get("/").await.text(), "one");
        kinds.push(client.stream.get_ref().1.handshake_kind());
    }
    let [full, resumed] = [HandshakeKind::Full, HandshakeKind::Resumed].map(Some);
    assert_eq!(kinds, [full, resumed, resumed, resumed]);
}

#[tokio::test]
async fn failed_handshakes_are_closed_and_counted_by_reason() {
    let dataplane = start_with(config());
    TlsTables::new(tables_with_upstream(upstream(&[])), &TestCa::new()).apply(&dataplane).await;
    let address = dataplane.secure_addresses()[0];
    let mut disconnected = Client::connect_to(address).await.unwrap();
    disconnected.stream.shutdown().await.unwrap();

    let mut garbage = Client::connect_to(address).await.unwrap();
    garbage.send([22, 3, 1, 0, 5, 9, 9, 9, 9, 9]).await;
    garbage.read_until_closed().await;

    let mut slow = Client::connect_to(address).await.unwrap();
    slow.send([22, 3, 1, 1]).await;
    slow.read_until_closed().await;

    for reason in ["tls_left", "tls_malformed", "tls_slow"] {
        wait_until(reason, || refusal_count(&dataplane, reason) == 1).await;
    }

    let protocol = connect(&dataplane, &client_config_trusting(&TestCa::new(), &["foo"]), "a.test").await;
    assert!(protocol.is_err());
    wait_until("no protocol", || refusal_count(&dataplane, "tls_no_protocol") == 1).await;
}

#[tokio::test]
async fn plain_http_on_the_https_port_gets_the_correct_url() {
    let dataplane = start_with(config());
    TlsTables::new(tables_with_upstream(upstream(&[(1, spawn_named_server("one").await)])), &TestCa::new())
        .apply(&dataplane)
        .await;
    let address = dataplane.secure_addresses()[0];
    let mut client = Client::connect_to(address).await.unwrap();
    client.send("GET /x?y=%20 HTTP/1.1\r\nHost: A.test:80\r\n\r\n").await;
    let reply = client.read_reply().await.unwrap();
    assert_eq!(reply.status, 400);
    let url = format!("https://a.test:{}/x?y=%20", address.port());
    assert!(reply.text().contains(&url), "{}", reply.text());
    wait_until("it is counted", || refusal_count(&dataplane, "http_on_https_port") == 1).await;
}

async fn get_plain(dataplane: &DataPlane, host: &str, extra_fields: &str) -> Reply {
    let mut client = Client::connect(dataplane).await;
    client.send(format!("GET /x?y HTTP/1.1\r\nHost: {host}\r\n{extra_fields}\r\n")).await;
    client.read_reply().await.unwrap()
}

#[tokio::test]
async fn clients_are_redirected_to_https_once_the_host_has_a_trusted_certificate() {
    let ca = TestCa::new();
    let trusted = vec!["127.0.0.1/32".parse().unwrap()];
    let dataplane = start_with(config());
    let behind_trusted_proxy = start_with(Config { trusted_proxies: trusted, ..config() });
    let mut web = upstream(&[(1, spawn_named_server("one").await)]);
    web.edge = Edge { hsts: Some(Duration::from_secs(9)), ..Edge::default() };
    for dataplane in [&dataplane, &behind_trusted_proxy] {
        let mut tls_tables = TlsTables::new(tables_with_upstream(web.clone()), &ca);
        tls_tables.add_certificate("a.test", &ca);
        tls_tables.apply(dataplane).await;
    }

    let port = dataplane.secure_addresses()[0].port();
    let reply = get_plain(&dataplane, "a.test:80", "").await;
    assert_eq!((reply.status, reply.header("location")), (308, Some(&*format!("https://a.test:{port}/x?y"))));
    assert_eq!(get_plain(&dataplane, "b.test", "").await.status, 200);
    assert_eq!(
        get_plain(&dataplane, "a.test", "X-Forwarded-Proto: https\r\n").await.status,
        421,
        "a redirect would loop"
    );
    assert_eq!(get_plain(&behind_trusted_proxy, "a.test", "X-Forwarded-Proto: https\r\n").await.status, 200);

    let client_config = client_config_trusting(&ca, &["http/1.1"]);
    for (name, expected) in [("a.test", Some("max-age=9")), ("b.test", None)] {
        let mut client = connect(&dataplane, &client_config, name).await.unwrap();
        client.send(format!("GET / HTTP/1.1\r\nHost: {name}\r\n\r\n")).await;
        let reply = client.read_reply().await.unwrap();
        assert_eq!((reply.status, reply.header("strict-transport-security")), (200, expected), "{name}");
    }
}

#[tokio::test]
async fn a_service_without_tls_is_served_by_plain_http_only() {
    let ca = TestCa::new();
    let dataplane = start_with(config());
    let mut web = upstream(&[(1, spawn_named_server("one").await)]);
    web.edge = Edge { tls: Tls::Off, ..Edge::default() };
    let mut tls_tables = TlsTables::new(tables_with_upstream(web), &ca);
    tls_tables.add_certificate("a.test", &ca);
    tls_tables.apply(&dataplane).await;
    assert_eq!(get_plain(&dataplane, "a.test", "").await.status, 200);
    let mut client = connect(&dataplane, &client_config_trusting(&ca, &[]), "a.test").await.unwrap();
    let reply = client.get("/").await;
    assert!(reply.status == 421 && reply.text().contains("plain HTTP only"), "{reply:?}");
}

#[tokio::test]
async fn acme_challenges_are_served_by_http_and_by_tls_alpn() {
    let ca = TestCa::new();
    let dataplane = start_with(config());
    let mut tls_tables = TlsTables::new(tables_with_upstream(upstream(&[(1, spawn_named_server("one").await)])), &ca);
    tls_tables.add_certificate("a.test", &ca);
    let challenge = Challenge { token: "token".to_owned(), authorization: "token.thumbprint".to_owned() };
    tls_tables.tables.certificates.challenges.insert("a.test".to_owned(), challenge);
    tls_tables.apply(&dataplane).await;
    let mut client = Client::connect(&dataplane).await;
    client.send("GET /.well-known/acme-challenge/token HTTP/1.1\r\nHost: a.test\r\n\r\n").await;
    assert_eq!(client.read_reply().await.unwrap().text(), "token.thumbprint", "and no redirect");
    client.send("GET /.well-known/acme-challenge/other HTTP/1.1\r\nHost: a.test\r\n\r\n").await;
    assert_eq!(client.read_reply().await.unwrap().status, 308);

    let mut client = connect(&dataplane, &client_config_without_verification("http/1.1"), "a.test").await.unwrap();
    client.send("GET /.well-known/acme-challenge/token HTTP/1.1\r\nHost: a.test\r\n\r\n").await;
    assert_eq!(client.read_reply().await.unwrap().text(), "token.thumbprint", "after a redirect by a CDN");

    let config = client_config_without_verification("acme-tls/1");
    let client = connect(&dataplane, &config, "a.test").await.unwrap();
    let (_, session) = client.stream.get_ref();
    assert_eq!(session.alpn_protocol(), Some(&b"acme-tls/1"[..]));
    let (_, certificate) = x509_parser::parse_x509_certificate(&session.peer_certificates().unwrap()[0]).unwrap();
    let digest = aws_lc_rs::digest::digest(&aws_lc_rs::digest::SHA256, b"token.thumbprint");
    let proof = certificate.extensions().iter().find(|extension| extension.oid.to_id_string() == "1.3.6.1.5.5.7.1.31");
    let proof = proof.expect("the acmeIdentifier");
    assert!(proof.critical && proof.value == [&[4, 32], digest.as_ref()].concat());
    assert!(connect(&dataplane, &config, "b.test").await.is_err());
}

/// A client without certificate verification, for tests that inspect the certificate.
fn client_config_without_verification(protocol: &str) -> Arc<ClientConfig> {
    use rustls::client::danger::{HandshakeSignatureValid, ServerCertVerified, ServerCertVerifier};
    use rustls::pki_types::UnixTime;
    use rustls::{DigitallySignedStruct, Error, SignatureScheme};

    #[derive(Debug)]
    struct AcceptAll;

    impl ServerCertVerifier for AcceptAll {
        fn verify_server_cert(
            &self,
            _: &CertificateDer<'_>,
            _: &[CertificateDer<'_>],
            _: &ServerName<'_>,
            _: &[u8],
            _: UnixTime,
        ) -> Result<ServerCertVerified, Error> {
            Ok(ServerCertVerified::assertion())
        }
        fn verify_tls12_signature(
            &self,
            _: &[u8],
            _: &CertificateDer<'_>,
            _: &DigitallySignedStruct,
        ) -> Result<HandshakeSignatureValid, Error> {
            Ok(HandshakeSignatureValid::assertion())
        }
        fn verify_tls13_signature(
            &self,
            _: &[u8],
            _: &CertificateDer<'_>,
            _: &DigitallySignedStruct,
        ) -> Result<HandshakeSignatureValid, Error> {
            Ok(HandshakeSignatureValid::assertion())
        }
        fn supported_verify_schemes(&self) -> Vec<SignatureScheme> {
            vec![SignatureScheme::ECDSA_NISTP256_SHA256]
        }
    }

    let builder = ClientConfig::builder().dangerous().with_custom_certificate_verifier(Arc::new(AcceptAll));
    let mut config = builder.with_no_client_auth();
    config.alpn_protocols = vec![protocol.as_bytes().to_vec()];
    Arc::new(config)
}

#[tokio::test]
async fn the_http_api_is_reached_under_its_host_and_by_tls_only() {
    let ca = TestCa::new();
    let dataplane = start_with(Config { api: Some(echo_client_fields().await), ..config() });
    let mut tls_tables = TlsTables::new(tables_with_upstream(upstream(&[(1, spawn_named_server("one").await)])), &ca);
    tls_tables.tables.certificates.api_host = Some("cluster.test".to_owned());
    tls_tables
        .tables
        .routes
        .insert(RouteKey::try_from("cluster.test/api/mine".to_owned()).unwrap(), test_service_name());
    tls_tables.apply(&dataplane).await;
    let client_config = client_config_trusting(&ca, &["http/1.1"]);
    let mut client = connect(&dataplane, &client_config, "cluster.test").await.unwrap();
    for (path, expected) in
        [("/api/v1/status", "localhost https 127.0.0.1 cluster.test"), ("/api/mine/x", "one"), ("/apis", "")]
    {
        client.send(format!("GET {path} HTTP/1.1\r\nHost: cluster.test\r\n\r\n")).await;
        let reply = client.read_reply().await.unwrap();
        assert_eq!(if reply.status == 200 { reply.text() } else { "" }, expected, "{path}");
    }

    let mut open = Client::connect(&dataplane).await;
    open.send("GET /api/v1/status HTTP/1.1\r\nHost: cluster.test\r\n\r\n").await;
    assert_eq!(open.read_reply().await.unwrap().status, 421);
    assert_eq!(traffic(&dataplane).services.len(), 1, "it is no service of the cluster");
}

#[tokio::test]
async fn large_bodies_and_many_requests_are_served_as_without_tls() {
    let ca = TestCa::new();
    let dataplane = start_with(config());
    let echo = spawn_http_server(|request| async move {
        let body = http_body_util::BodyExt::collect(request.into_body()).await.unwrap().to_bytes();
        Response::new(Full::new(body))
    })
    .await;
    TlsTables::new(tables_with_upstream(upstream(&[(1, echo)])), &ca).apply(&dataplane).await;

    let body: Vec<u8> = (0..3_000_000_u32).map(|number| (number % 251) as u8).collect();
    let client = connect(&dataplane, &client_config_trusting(&ca, &[]), "a.test").await.unwrap();
    let (read, mut write) = tokio::io::split(client.stream);

    let sending = async {
        for _ in 0..3 {
            let head = format!("POST / HTTP/1.1\r\nHost: a\r\nContent-Length: {}\r\n\r\n", body.len());
            write.write_all(head.as_bytes()).await.unwrap();
            write.write_all(&body).await.unwrap();
            write.flush().await.unwrap();
        }
    };
    let mut client = Client::from_stream(tokio::io::join(read, tokio::io::sink()));
    let receiving = async {
        for _ in 0..3 {
            assert!(client.read_reply().await.unwrap().body == body);
        }
    };
    tokio::join!(sending, receiving);
}

#[tokio::test]
async fn a_tls_websocket_is_closed_gracefully_when_its_replica_leaves() {
    let ca = TestCa::new();
    let dataplane = start_with(config());
    let echo = spawn_tcp_server(|mut stream| async move {
        read_head(&mut stream).await.unwrap();
        let switching = "HTTP/1.1 101 Switching Protocols\r\nConnection: Upgrade\r\nUpgrade: websocket\r\n\r\n";
        stream.write_all(switching.as_bytes()).await.unwrap();
        let (mut read, mut write) = stream.split();
        let _ = tokio::io::copy(&mut read, &mut write).await;
    })
    .await;
    TlsTables::new(tables_with_upstream(upstream(&[(1, echo)])), &ca).apply(&dataplane).await;
    let mut client = connect(&dataplane, &client_config_trusting(&ca, &["http/1.1"]), "a.test").await.unwrap();
    client.send("GET /ws HTTP/1.1\r\nHost: a\r\nConnection: Upgrade\r\nUpgrade: websocket\r\n\r\n\x02\x03abc").await;
    assert_eq!(client.read_reply().await.unwrap().status, 101);
    assert_eq!(client.read_bytes(5).await.unwrap(), b"\x02\x03abc");
    let large = [&[2, 127, 0, 0, 0, 0, 0, 8, 0, 0][..], &[7; 0x80000]].concat();
    client.send(&large).await;
    assert!(client.read_bytes(large.len()).await.unwrap() == large);

    let mut leaving = upstream(&[(2, spawn_named_server("two").await)]);
    leaving.leaving.insert(ReplicaId(1), Duration::ZERO);
    TlsTables::new(tables_with_upstream(leaving), &ca).apply(&dataplane).await;
    let frame = client.read_bytes(4).await.unwrap();
    assert_eq!((frame[0], u16::from_be_bytes([frame[2], frame[3]])), (0x88, 1012));
    client.read_until_closed().await;
    wait_until("it is counted", || traffic(&dataplane).services[&test_service_name()].total().drained_websockets == 1)
        .await;
}

#[tokio::test]
async fn the_access_log_records_the_protocol_and_tls_details() {
    let directory = tempfile::tempdir().unwrap();
    let path = directory.path().join("log");
    let ca = TestCa::new();
    let dataplane = start_with(Config { access_log: AccessLog::File(path.clone()), ..config() });
    TlsTables::new(tables_with_upstream(upstream(&[(1, spawn_named_server("one").await)])), &ca)
        .apply(&dataplane)
        .await;
    connect(&dataplane, &client_config_trusting(&ca, &["http/1.1"]), "a.test").await.unwrap().get("/").await;
    get_plain(&dataplane, "a.test", "").await;

    let lines = || std::fs::read_to_string(&path).unwrap_or_default();
    wait_until("both are written", || lines().lines().count() == 2).await;
    let lines: Vec<serde_json::Value> = lines().lines().map(|line| serde_json::from_str(line).unwrap()).collect();
    assert_eq!(lines[0]["protocol"], "HTTP/1.1");
    assert_eq!(lines[0]["tls"], serde_json::json!({ "version": "TLSv1.3", "name": "a.test" }));
    assert!(lines[1].get("tls").is_none());
}

#[tokio::test]
async fn an_https_listener_still_serves_https_after_a_handover() {
    let ca = TestCa::new();
    let one = spawn_named_server("one").await;
    let old = start_with(config());
    TlsTables::new(tables_with_upstream(upstream(&[(1, one)])), &ca).apply(&old).await;
    let new = Config { workers: 2, limits: Limits::default(), ..Config::default() };
    let new = DataPlane::start_with(new, old.listeners().unwrap(), Arc::new(NoModules)).unwrap();
    assert_eq!((new.addresses(), new.secure_addresses()), (old.addresses(), old.secure_addresses()));
    TlsTables::new(tables_with_upstream(upstream(&[(1, one)])), &ca).apply(&new).await;
    old.shutdown(DEADLINE).await;
    let mut client = connect(&new, &client_config_trusting(&ca, &[]), "a.test").await.unwrap();
    assert_eq!(client.get("/").await.text(), "one");
}
