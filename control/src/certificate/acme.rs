//! Obtains certificates from an ACME CA (RFC 8555) while this node is the leader.
//! [`plan::certificate`](orca_cluster::certificate) decides which host needs a certificate and when. This module
//! runs each order, from account creation to the signed chain, and records every step in the cluster state. Validation
//! is requested only when all proxies serve the challenge, because the CA validates once and may reach any of them.
//! For DNS-01, it waits for the zone's name servers instead.
//!
//! An order is cancelled when the term ends. The next leader finds it in the state and restarts it.

mod check;
mod client;
pub mod dns;
mod domain_checks;
pub mod error;
mod renewal;

use std::convert::Infallible;
use std::net::SocketAddr;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use base64::Engine as _;
use base64::engine::general_purpose::URL_SAFE_NO_PAD;
use instant_acme::{
    Account, AccountCredentials, AuthorizationState, AuthorizationStatus, CertificateIdentifier, ChallengeHandle,
    ChallengeType, Error, ExternalAccountKey, Identifier, NewAccount, NewOrder, Order, OrderStatus, RetryPolicy,
};
use orca_cluster::certificate;
use orca_cluster::certificate::ChallengeKind;
use orca_cluster::certificate::reachability::{Reachability, dead_nodes};
use orca_model::certificate as model;
use orca_model::certificate::acme::DnsZone;
use orca_model::certificate::{
    CertificateFailure, CertificateUpdate, Challenge, InternalCredentials, IssuedCertificate, KeyName, Problem,
    default_renewal_time,
};
use orca_model::collections::{SortedMap, SortedSet};
use orca_model::command::{Command, CommandResult, Entry};
use orca_model::event::Actor;
use orca_model::secret::Ciphertext;
use orca_model::secret::{Scope, SealedDataKey, SealedValue};
use orca_model::state::State;
use orca_model::template::Template;
use orca_model::time::Timestamp;
use orca_model::version::ClusterVersion;
use orca_outbound as outbound;
use orca_task::SpawnBoxed as _;
use orca_wire::cause::error_chain;
use orca_wire::identity::domain_key;
use rcgen::{CertificateParams, DistinguishedName, KeyPair, PKCS_ECDSA_P256_SHA256};
use tokio::sync::watch;
use tokio::task::{self, JoinSet};
use tokio::time::{Instant, sleep, sleep_until, timeout};
use tracing::{debug, error, info, warn};
use zeroize::Zeroizing;

use self::client::{AcmeError, Client, problem_text};
use self::dns::{Provider, TxtRecord, propagation};
use self::error::{CredentialError, DnsError};
use self::renewal::{QueryOutcome, QuerySchedule};
use crate::clock::{monotonic_now, now};
use crate::leader::Overview;
use crate::pki::chain::Chain;
use crate::pki::edge_ca;
use crate::pki::vault::{SealContext, Secret, Vault, VaultError};
use crate::raft::Raft;

/// The delay before retrying a failed proposal.
const PROPOSAL_PAUSE: Duration = Duration::from_millis(300);

/// The timeout for a whole order, without DNS propagation. CAs take seconds; some validate from several
/// locations in sequence.
const ORDER_TIMEOUT: Duration = Duration::from_secs(5 * 60);

/// Maximum consecutive orders when the CA keeps rejecting nonces (RFC 8555, section 6.5), which its servers may
/// replicate slowly, or when the settings change. `instant-acme` tries each request three times.
const ORDERS_MAX: usize = 4;

/// How long the proxies may take to start serving a challenge. They take milliseconds.
const CHALLENGE_READY_TIMEOUT: Duration = Duration::from_secs(30);

/// The longest sleep, which limits how long a change of the system clock goes unnoticed.
const SLEEP_MAX: Duration = Duration::from_secs(60 * 60);

/// The policy for polling the CA: immediately, then with backoff.
const POLL_POLICY: RetryPolicy =
    RetryPolicy::new().initial_delay(Duration::from_millis(100)).backoff(1.5).timeout(Duration::from_secs(120));

/// The length of the key that the proxies share for cookies and sessions.
const EDGE_KEY_LENGTH: usize = 32;

#[derive(Debug)]
pub struct AcmeIssuer {
    pub raft: Raft,
    pub vault: Arc<Vault>,
    pub overview: watch::Receiver<Arc<Overview>>,
    /// A file with additional root CAs to trust for ACME requests, such as a company's private CA.
    pub root: Option<PathBuf>,
    /// Replaces the addresses of a host in reachability checks.
    pub check_address: Option<SocketAddr>,
}

/// The reason that an order failed.
#[derive(Debug)]
struct OrderFailure {
    problem: Problem,
    detail: String,
    retry_at: Option<Timestamp>,
    /// The only errors were repeated nonce rejections.
    is_bad_nonce: bool,
}

impl AcmeIssuer {
    /// Runs whenever this node is the leader, until dropped.
    pub async fn run(self) -> Infallible {
        let issuer = Arc::new(self);
        let lead = || async {
            tokio::select! {
                () = issuer.lead() => {}
                () = issuer.check_domains() => {}
            }
        };
        issuer.raft.while_leading(lead).await
    }

    /// Runs for one term. Stops when dropped or when Raft stops.
    async fn lead(self: &Arc<Self>) {
        let mut states = self.raft.watch();
        let mut orders = JoinSet::new();
        let mut order_hosts = SortedMap::new();
        let mut renewal_queries = JoinSet::new();
        let mut query_schedule = QuerySchedule::default();
        let mut checks = JoinSet::new();
        let mut reachability = Reachability::default();
        let mut check_client: Option<Client> = None;

        loop {
            let state = states.borrow_and_update().clone();
            let wall_time = now();
            self.maintain_state(&state, &order_hosts, wall_time).await;

            let due = certificate::hosts_due_for_order(&state, wall_time);
            for host in reachability.handle_state(&state, &certificate::desired_hosts(&state), monotonic_now()) {
                self.propose_update(CertificateUpdate::Retry { host }).await;
            }
            for host in due {
                let challenge_kind = match certificate::select_challenge(&state, &host) {
                    ChallengeKind::Tls if reachability.prefers_http(&state, &host) => ChallengeKind::Http,
                    challenge_kind => challenge_kind,
                };
                self.propose_update(CertificateUpdate::StartOrder { host: host.clone() }).await;
                let order = Box::pin(self.clone().run_order(host.clone(), challenge_kind));
                order_hosts.insert(orders.spawn_boxed(order).id(), host);
            }

            while let Some(host) = reachability.poll_check(monotonic_now()) {
                let client = match check_client.clone() {
                    Some(client) => client,
                    None => self.client().await,
                };
                check_client = Some(client.clone());
                let state = state.clone();
                let target = self.check_address;
                checks.spawn_boxed(async move {
                    let passed = Box::pin(check::is_reachable(&client.0, &state, &host, target)).await;
                    (host, passed)
                });
            }

            let renewable_hosts: SortedSet<&str> = certificate::renewable(&state).map(|(host, _)| host).collect();
            query_schedule.set_hosts(&renewable_hosts, Instant::now(), rand::random::<f64>);
            let next_query_at = query_schedule.next_query_at().unwrap_or_else(|| Instant::now() + SLEEP_MAX);
            if let Some(host) = query_schedule.due_host(Instant::now()).filter(|_| renewal_queries.is_empty()) {
                renewal_queries.spawn_boxed(self.clone().query_renewal_time(host));
            }

            let delay =
                certificate::deadline(&state, wall_time).map_or(SLEEP_MAX, |at| at.since(wall_time).min(SLEEP_MAX));
            let delay = reachability.poll_timeout().map_or(delay, |at| at.since(monotonic_now()).min(delay));
            tokio::select! {
                changed = states.changed() => if changed.is_err() {
                    return;
                },
                Some(result) = orders.join_next_with_id() => {
                    let id = match result {
                        Ok((id, ())) => id,
                        Err(failed) => {
                            error!(%failed, "a certificate order panicked");
                            failed.id()
                        }
                    };
                    order_hosts.remove(&id);
                }
                Some(result) = renewal_queries.join_next() => if let Ok((host, outcome)) = result {
                    query_schedule.handle_outcome(&host, outcome, Instant::now());
                },
                Some(checked) = checks.join_next() => if let Ok((host, passed)) = checked {
                    let state = self.raft.state();
                    if reachability.handle_result(&state, &host, passed, monotonic_now()) {
                        info!(host, "the host reaches this cluster; ordering its certificate again");
                        self.propose_update(CertificateUpdate::Retry { host }).await;
                    }
                },
                () = sleep(delay) => {}
                () = sleep_until(next_query_at), if renewal_queries.is_empty() => {}
            }
        }
    }

    /// Work that needs no ACME CA: creates the edge CA (which signs the proxies' fallback certificates), and cleans up
    /// interrupted orders and obsolete certificates.
    async fn maintain_state(&self, state: &State, order_hosts: &SortedMap<task::Id, String>, wall_time: Timestamp) {
        if certificate::internal_credentials(state).is_none()
            && let Err(error) = self.create_edge_ca(state).await
        {
            error!(error = error_chain(&error), "cannot create the edge CA");
            sleep(PROPOSAL_PAUSE).await;
        }

        let interrupted =
            certificate::orders_in_progress(state).filter(|host| !order_hosts.values().any(|running| running == host));
        for host in interrupted {
            let detail = "the leader changed or the server restarted".to_owned();
            let failure = CertificateFailure { at: wall_time, problem: Problem::Interrupted, detail, retry_at: None };
            self.propose_update(CertificateUpdate::Fail { host: host.to_owned(), failure }).await;
        }

        for host in certificate::obsolete_hosts(state, wall_time) {
            self.propose_update(CertificateUpdate::Forget { host: host.to_owned() }).await;
        }
    }

    async fn create_edge_ca(&self, state: &State) -> Result<(), VaultError> {
        let Some(cluster) = &state.cluster else { return Ok(()) };
        let previous = state.certificates.internal_credentials.as_ref();
        let domain = state.settings.domain.clone();
        let key = match previous {
            // Cookies and sessions outlive a change of the domain.
            Some(credentials) => credentials.key.clone(),
            None => {
                let key: [u8; EDGE_KEY_LENGTH] = rand::random();
                self.seal(&KeyName::Edge, 1, &Secret::new(key.to_vec())).await?
            }
        };

        let (authority, secret) = edge_ca::create(cluster.name.as_str(), domain.as_deref(), now());
        let version = previous.map_or(0, |credentials| credentials.authority_key.version) + 1;
        let authority_key = self.seal(&KeyName::Authority, version, &secret.into()).await?;
        self.propose_update(CertificateUpdate::SetInternalCredentials(InternalCredentials {
            key,
            authority,
            authority_key,
            domain,
        }))
        .await;
        Ok(())
    }

    /// Runs one order and records its outcome in the state.
    async fn run_order(self: Arc<Self>, host: String, challenge_kind: ChallengeKind) {
        let limit = ORDER_TIMEOUT
            + self.raft.state().settings.dns_zone(&host).map_or(Duration::ZERO, DnsZone::propagation_timeout);
        let orders = async {
            for _ in 1..ORDERS_MAX {
                let before = self.raft.state();
                match self.issue_certificate(&host, challenge_kind).await {
                    // New settings end only the backoff of failures that are already recorded.
                    Err(OrderFailure { is_bad_nonce, detail, .. })
                        if is_bad_nonce
                            || certificate::affects_orders(&before.settings, &self.raft.state().settings) =>
                    {
                        debug!(host, detail, "restarting the certificate order")
                    }
                    result => return result,
                }
            }
            self.issue_certificate(&host, challenge_kind).await
        };
        let result = timeout(limit, Box::pin(orders)).await;
        let result = result
            .unwrap_or_else(|_| Err(OrderFailure::other(format!("timed out after {} minutes", limit.as_secs() / 60))));

        let update = match result {
            Ok(issued) => {
                info!(host, issuer = issued.issuer, not_after = ?issued.not_after, "certificate issued");
                CertificateUpdate::Issue { host, issued }
            }
            Err(OrderFailure { problem, mut detail, retry_at, .. }) => {
                let state = self.raft.state();
                if matches!(problem, Problem::Connection | Problem::WrongResponse)
                    && state.nodes.values().any(|node| node.dead)
                {
                    let resolved = check::resolve(&host).await;
                    let dead = dead_nodes(&state, &resolved, &detail);
                    if !dead.is_empty() {
                        detail = format!("DNS still points to a node that is down: {}; {detail}", dead.join(", "));
                    }
                }
                warn!(host, %problem, detail, "certificate issuance failed");
                CertificateUpdate::Fail { host, failure: CertificateFailure { at: now(), problem, detail, retry_at } }
            }
        };
        self.propose_update(update).await;
    }

    /// Makes one attempt: places an order, passes its validation and downloads the certificate.
    async fn issue_certificate(
        &self,
        host: &str,
        challenge_kind: ChallengeKind,
    ) -> Result<IssuedCertificate, OrderFailure> {
        let state = self.raft.state();
        let mut account = self.account(&state).await?;
        let previous = state.certificates.hosts.get(host).and_then(|record| record.issued.as_ref());
        let replaces = previous.filter(|issued| issued.directory == state.settings.acme_directory());
        let mut order = match new_order(&account, host, replaces).await {
            Err(error) if needs_new_account(&self.raft.state(), &error) => {
                account = self.new_account(&state).await?;
                new_order(&account, host, replaces).await?
            }
            order => order?,
        };

        match state.settings.dns_zone(host) {
            Some(zone) => Box::pin(self.validate_by_dns(&state, zone, &mut order, host)).await?,
            None => self.validate_through_proxies(&mut order, host, challenge_kind).await?,
        }

        let key = KeyPair::generate_for(&PKCS_ECDSA_P256_SHA256).expect("the operating system gives random bytes");
        let secret = Zeroizing::new(key.serialize_der());
        order.finalize_csr(&signing_request(host, &key)?).await?;
        let pem = order.poll_certificate(&POLL_POLICY).await?;
        let to_failure = |error| OrderFailure::other(format!("the CA issued an unusable certificate: {error}"));
        let issued = Chain::parse(&pem).map_err(to_failure)?;
        // A wildcard is checked with a name that it matches.
        issued.check(&host.replacen('*', "any", 1), issued.not_before).map_err(to_failure)?;

        let suggested = suggested_renewal(&account, &issued, None).await.ok().map(|(at, _)| at);
        let renew_at = suggested.unwrap_or_else(|| default_renewal_time(issued.not_before, issued.not_after));
        // A clock that is ahead would otherwise start each following order immediately.
        let renew_at = renew_at.max(now() + issued.not_after.since(issued.not_before) / 3);

        let version = previous.map_or(0, |issued| issued.key.version) + 1;
        let proxy_key = self.proxy_key(host, &secret)?;
        let key = self.seal(&KeyName::Host(host.to_owned()), version, &secret.into()).await?;
        let Chain { issuer, not_before, not_after, .. } = issued;
        let directory = state.settings.acme_directory().to_owned();
        let issued = IssuedCertificate {
            chain: pem.into(),
            intermediates: None,
            key,
            proxy_key,
            directory,
            issuer,
            not_before,
            not_after,
            renew_at,
        };

        // The directory URL does not reveal a staging CA behind a proxy.
        if issued.is_staging() && certificate::has_trusted_certificate(&state, host, now()) {
            return Err(OrderFailure::other("the CA issued a staging certificate; the trusted one is kept".to_owned()));
        }
        Ok(issued)
    }

    /// The private key of an attached domain, encrypted for all proxies. `None` for other hosts.
    fn proxy_key(&self, host: &str, private_key: &[u8]) -> Result<Option<Ciphertext>, OrderFailure> {
        let state = self.raft.state();
        let credentials = state.certificates.internal_credentials.as_ref();
        // A domain that was detached during the order must not count towards the size limit of the other hosts.
        let is_attached = state.version >= ClusterVersion::V5 && !certificate::desired_hosts(&state).contains(host);
        let Some(credentials) = credentials.filter(|_| is_attached) else { return Ok(None) };

        let edge_key = self.open(&state, &KeyName::Edge, &credentials.key)?;
        Ok(Some(domain_key::encrypt(edge_key.expose(), host, private_key)))
    }

    /// Publishes the challenge on the proxies, then requests validation from the CA.
    async fn validate_through_proxies(
        &self,
        order: &mut Order,
        host: &str,
        challenge_kind: ChallengeKind,
    ) -> Result<(), OrderFailure> {
        let mut authorizations = order.authorizations();
        while let Some(authorization) = authorizations.next().await {
            let mut authorization = authorization?;
            if authorization.status != AuthorizationStatus::Pending {
                check_authorization(&authorization)?;
                continue;
            }

            let challenge_types = match challenge_kind {
                ChallengeKind::Http | ChallengeKind::Dns => [ChallengeType::Http01, ChallengeType::TlsAlpn01],
                ChallengeKind::Tls => [ChallengeType::TlsAlpn01, ChallengeType::Http01],
            };
            let offered = challenge_types
                .into_iter()
                .find(|kind| authorization.challenges.iter().any(|challenge| challenge.r#type == *kind));
            let mut challenge = offered
                .and_then(|kind| authorization.challenge(kind))
                .ok_or_else(|| OrderFailure::other("the CA offers neither HTTP-01 nor TLS-ALPN-01".to_owned()))?;

            let authorization = challenge.key_authorization().as_str().to_owned();
            let published = Challenge { token: challenge.token.clone(), authorization };
            self.propose_update(CertificateUpdate::PublishChallenge { host: host.to_owned(), challenge: published })
                .await;
            self.wait_until_served(host, &challenge.token).await?;
            request_validation(&mut challenge).await?;
        }
        wait_for_validation(order).await
    }

    /// Publishes the challenge in the zone, requests validation from the CA, and removes the record.
    async fn validate_by_dns(
        &self,
        state: &State,
        zone: &DnsZone,
        order: &mut Order,
        host: &str,
    ) -> Result<(), OrderFailure> {
        let mut published = None;
        let mut outcome = Ok(());
        let mut authorizations = order.authorizations();
        // An order for one name has one authorization.
        if let Some(authorization) = authorizations.next().await {
            let mut authorization = authorization?;
            if authorization.status == AuthorizationStatus::Pending {
                let mut challenge = authorization
                    .challenge(ChallengeType::Dns01)
                    .ok_or_else(|| OrderFailure::other("the CA does not offer DNS-01".to_owned()))?;
                let value = challenge.key_authorization().dns_value();

                let client = self.client().await.0;
                let provider = Provider::new(zone, client, |key| open_secret(&self.vault, state, key))?;
                let record = TxtRecord::add(provider, host, value).await?;

                // Validation is requested in any case, because this node may see other name servers than the CA.
                let propagated = Box::pin(propagation::wait(zone, &record.name, &record.value)).await;
                outcome = request_validation(&mut challenge).await;
                published = Some((record, propagated));
            } else {
                outcome = check_authorization(&authorization);
            }
        }

        if outcome.is_ok() {
            outcome = wait_for_validation(order).await;
        }
        let mut note = String::new();
        if let Some((record, propagated)) = published {
            record.remove().await;
            note = propagated.err().map(|error| format!("{}; ", error_chain(&error))).unwrap_or_default();
        }

        outcome.map_err(|failure| match failure.problem {
            // The descriptions of these problems refer to the host's addresses.
            Problem::Dns | Problem::Connection | Problem::WrongResponse => {
                OrderFailure::other(format!("DNS-01 validation failed: {note}{}", failure.detail))
            }
            _ => failure,
        })
    }

    /// The key for external account binding, if one is configured.
    fn external_account(&self, state: &State) -> Result<Option<ExternalAccountKey>, CredentialError> {
        let Some(eab) = state.settings.acme.as_ref().and_then(|acme| acme.eab.as_ref()) else { return Ok(None) };
        // CAs differ in the alphabet and the padding.
        let text = open_secret(&self.vault, state, &eab.hmac_key)?;
        let text = Zeroizing::new(text.trim_end_matches('=').replace('+', "-").replace('/', "_"));
        let key = URL_SAFE_NO_PAD.decode(text.as_bytes()).map_err(|_| CredentialError::InvalidEabKey)?;
        Ok(Some(ExternalAccountKey::new(eab.key_id.clone(), &Zeroizing::new(key))))
    }

    /// Waits until all proxies serve the host's challenge.
    async fn wait_until_served(&self, host: &str, token: &str) -> Result<(), OrderFailure> {
        let mut overview = self.overview.clone();
        let served = async {
            overview
                .wait_for(|overview| certificate::is_challenge_served(overview.view(monotonic_now()), host, token))
                .await
                .is_ok()
        };
        match timeout(CHALLENGE_READY_TIMEOUT, served).await {
            Ok(true) => Ok(()),
            Ok(false) => std::future::pending().await,
            Err(_) => {
                let message =
                    format!("not all proxies served the challenge within {} s", CHALLENGE_READY_TIMEOUT.as_secs());
                Err(OrderFailure::other(message))
            }
        }
    }

    /// The cluster's account with the CA. Creates one if there is none, and updates its contact.
    async fn account(&self, state: &State) -> Result<Account, OrderFailure> {
        let Some(stored) = certificate::account(state) else { return self.new_account(state).await };
        let credentials = self.open(state, &KeyName::Account, &stored.credentials)?;
        let credentials: AccountCredentials = serde_json::from_slice(credentials.expose())
            .map_err(|_| OrderFailure::other("the ACME account credentials are corrupt".to_owned()))?;
        let account = Account::builder_with_http(Box::new(self.client().await)).from_credentials(credentials).await?;

        if let Some(email) = certificate::new_contact(state) {
            match account.update_contacts(&[&format!("mailto:{email}")]).await {
                Ok(()) if self.raft.state().certificates.account.as_ref() == Some(stored) => {
                    let updated = model::Account { email: email.clone(), ..stored.clone() };
                    self.propose_update(CertificateUpdate::Account(updated)).await;
                }
                // Another order has updated or replaced the account in the meantime.
                Ok(()) => {}
                // Certificates do not depend on the contact. The next use of the account repeats the update.
                Err(error) => {
                    warn!(error = describe_acme_error(&error), "cannot update the contact of the ACME account")
                }
            }
        }
        Ok(account)
    }

    async fn new_account(&self, state: &State) -> Result<Account, OrderFailure> {
        let directory = state.settings.acme_directory().to_owned();
        let email = state.settings.acme_email.clone();
        let email = email.ok_or_else(|| OrderFailure::other("`acme_email` is no longer set".to_owned()))?;
        let contact = format!("mailto:{email}");
        let new = NewAccount { contact: &[&contact], terms_of_service_agreed: true, only_return_existing: false };

        let builder = Account::builder_with_http(Box::new(self.client().await));
        let external = self.external_account(state)?.map(Box::new);
        let (account, credentials) = builder.create(&new, directory.clone(), external.as_deref()).await?;

        let text = Secret::new(serde_json::to_vec(&credentials).expect("credentials can be written"));
        let version = state.certificates.account.as_ref().map_or(0, |previous| previous.credentials.version) + 1;
        let credentials = self.seal(&KeyName::Account, version, &text).await?;
        self.propose_update(CertificateUpdate::Account(model::Account { directory, email, credentials })).await;
        Ok(account)
    }

    async fn client(&self) -> Client {
        let root = self.root.clone();
        // Creating the client reads files.
        let client = orca_task::spawn_blocking(move || Client::new(root.as_deref())).await;
        client.expect("creating a client does not panic")
    }

    /// Queries the CA again for the renewal time of this host's certificate.
    async fn query_renewal_time(self: Arc<Self>, host: String) -> (String, QueryOutcome) {
        let outcome = match self.update_renewal_time(&host).await {
            Ok(interval) => QueryOutcome::Suggested(interval),
            Err(OrderFailure { problem, detail, .. }) => {
                debug!(host, detail, "the CA did not suggest a renewal time");
                if problem == Problem::Unreachable { QueryOutcome::TemporaryError } else { QueryOutcome::LongTermError }
            }
        };
        (host, outcome)
    }

    /// Returns the interval until the next query that the CA requests.
    async fn update_renewal_time(&self, host: &str) -> Result<Duration, OrderFailure> {
        let state = self.raft.state();
        let issued = certificate::renewable(&state).find(|(name, _)| *name == host).map(|(_, issued)| issued);
        let chain = issued.and_then(|issued| Some((issued, Chain::parse(&issued.chain).ok()?)));
        let Some((issued, chain)) = chain else {
            return Err(OrderFailure::other("the host has no certificate to renew".to_owned()));
        };

        let account = self.account(&state).await?;
        let (at, interval) = suggested_renewal(&account, &chain, Some(issued.renew_at)).await?;
        if at != issued.renew_at {
            info!(host, renew_at = ?at, "the CA suggested a different renewal time");
            self.propose_update(CertificateUpdate::RenewAt { host: host.to_owned(), at }).await;
        }
        Ok(interval)
    }

    /// Returns when the update is committed. Waits for as long as there is no quorum.
    async fn propose_update(&self, update: CertificateUpdate) {
        self.propose(Command::Certificate(Box::new(update))).await;
    }

    async fn propose(&self, command: Command) -> CommandResult {
        loop {
            let entry = Entry { at: monotonic_now(), actor: Actor::Orca, source: None, command: command.clone() };
            match self.raft.propose(entry).await {
                Ok(committed) => {
                    if let CommandResult::Refused(refusal) = &committed.applied {
                        debug!(%refusal, "a certificate update was rejected");
                    }
                    return committed.applied;
                }
                Err(error) => {
                    warn!(error = error_chain(&error), "cannot save a certificate update");
                    sleep(PROPOSAL_PAUSE).await;
                }
            }
        }
    }

    async fn seal(&self, name: &KeyName, version: u32, secret: &Secret) -> Result<SealedValue, VaultError> {
        self.vault.seal(&self.data_key().await, &SealContext::key(&name.to_string(), version), secret)
    }

    /// The cluster's own data key for new values.
    async fn data_key(&self) -> SealedDataKey {
        loop {
            let state = self.raft.state();
            let now = now();
            if let Some(key) = state.sealing_key(&Scope::Cluster, now) {
                return key.clone();
            }
            let key = self.vault.new_data_key(Scope::Cluster, state.next_data_key(&Scope::Cluster), now);
            self.propose(Command::NewDataKey { key, rotates: false }).await;
        }
    }

    fn open(&self, state: &State, name: &KeyName, sealed: &SealedValue) -> Result<Secret, OrderFailure> {
        let opened = self.vault.open_key(state, &name.to_string(), sealed)?;
        opened.ok_or_else(|| OrderFailure::other(format!("the data key of {name} no longer exists")))
    }
}

/// The value of a secret in the settings, without surrounding white space.
pub fn open_secret(vault: &Vault, state: &State, reference: &Template) -> Result<Zeroizing<String>, CredentialError> {
    let name = reference.as_secret().unwrap_or_default();
    let opened = match state.settings_secret(name) {
        Some((stored_name, _)) => vault
            .open_secret(state, stored_name)
            .map_err(|source| CredentialError::Decrypt { name: name.to_owned(), source: Box::new(source) })?,
        None => None,
    };

    let opened = opened.ok_or_else(|| CredentialError::NotSet { name: name.to_owned() })?;
    let text = std::str::from_utf8(opened.expose()).map_err(|_| CredentialError::NotText { name: name.to_owned() })?;
    Ok(Zeroizing::new(text.trim().to_owned()))
}

/// A CA that supports replacement does not count orders that replace a certificate against its rate limits.
async fn new_order(account: &Account, host: &str, replaces: Option<&IssuedCertificate>) -> Result<Order, Error> {
    let identifiers = [Identifier::Dns(host.to_owned())];
    let chain = replaces.and_then(|issued| Chain::parse(&issued.chain).ok());
    if let Some(replaced) = chain.as_ref().and_then(|chain| CertificateIdentifier::try_from(chain.leaf()).ok()) {
        match account.new_order(&NewOrder::new(&identifiers).replaces(replaced)).await {
            // The CA does not support or recognize the replacement, or the certificate is already replaced.
            Err(Error::Unsupported(_) | Error::Api(_)) => {}
            Err(Error::Other(reason)) if is_replacement_error(reason.downcast_ref()) => {}
            order => return order,
        }
    }
    account.new_order(&NewOrder::new(&identifiers)).await
}

/// Whether a new order was refused because of an account that must be replaced.
fn needs_new_account(state: &State, error: &Error) -> bool {
    let problem = match error {
        Error::Api(problem) => Some(problem),
        Error::Other(other) => match other.downcast_ref() {
            Some(AcmeError::Refused { problem, .. }) => problem.as_ref(),
            Some(AcmeError::Request(_) | AcmeError::InvalidUrl(_)) | None => None,
        },
        _ => None,
    };
    match problem.map(problem_type) {
        // The account was deleted, or the CA lost its data, as test CAs do at each start.
        Some("accountDoesNotExist") => true,
        // The account was deactivated. It is replaced only for a new email address, which it has not accepted either.
        Some("unauthorized") => certificate::new_contact(state).is_some(),
        _ => false,
    }
}

/// Whether an order was refused, or not understood, because of the certificate that it replaces. Another account may
/// have ordered that certificate, or an interrupted order may already replace it.
fn is_replacement_error(error: Option<&AcmeError>) -> bool {
    match error {
        Some(AcmeError::Refused { status, .. }) => matches!(status.as_u16(), 403 | 404 | 409),
        Some(_) => false,
        // The response does not echo the replaced certificate.
        None => true,
    }
}

fn signing_request(host: &str, key: &KeyPair) -> Result<Vec<u8>, OrderFailure> {
    let to_failure = |error: rcgen::Error| OrderFailure::other(format!("invalid name for a certificate: {error}"));
    let mut params = CertificateParams::new([host.to_owned()]).map_err(to_failure)?;
    params.distinguished_name = DistinguishedName::new();
    Ok(params.serialize_request(key).map_err(to_failure)?.der().to_vec())
}

/// The renewal time that the CA suggests (ARI, RFC 9773), and the interval until the next query.
async fn suggested_renewal(
    account: &Account,
    chain: &Chain,
    previous: Option<Timestamp>,
) -> Result<(Timestamp, Duration), OrderFailure> {
    let id = CertificateIdentifier::try_from(chain.leaf())
        .map_err(|_| OrderFailure::other("the certificate does not identify the key of its CA".to_owned()))?;
    let (info, interval) = account.renewal_info(&id).await?;

    let window = info.suggested_window;
    let start = from_unix_seconds(window.start.unix_timestamp());
    let end = from_unix_seconds(window.end.unix_timestamp());
    let at = certificate::renewal_time_in_window(start, end, previous, rand::random());
    Ok((at, interval))
}

fn from_unix_seconds(seconds: i64) -> Timestamp {
    Timestamp(u64::try_from(seconds).unwrap_or(0).saturating_mul(1000))
}

/// Checks an authorization that the CA has reused from an earlier order. Its validation may have ended since then.
fn check_authorization(authorization: &AuthorizationState) -> Result<(), OrderFailure> {
    match authorization.status {
        AuthorizationStatus::Valid | AuthorizationStatus::Pending => Ok(()),
        AuthorizationStatus::Invalid
        | AuthorizationStatus::Revoked
        | AuthorizationStatus::Expired
        | AuthorizationStatus::Deactivated => Err(challenge_error(authorization).unwrap_or_else(|| {
            OrderFailure::other("the CA invalidated the order before validation started".to_owned())
        })),
    }
}

/// Starts the validation, which may fail before the CA responds.
async fn request_validation(challenge: &mut ChallengeHandle<'_>) -> Result<(), OrderFailure> {
    challenge.set_ready().await.map_err(|error| match error {
        // This is the challenge's error, or a response with status 400. A refusal of the account has another status.
        Error::Api(problem) => OrderFailure::from_problem(&problem),
        error => error.into(),
    })
}

/// Waits for the result of the validation.
async fn wait_for_validation(order: &mut Order) -> Result<(), OrderFailure> {
    let result = order.poll_ready(&POLL_POLICY).await;
    if matches!(result, Ok(OrderStatus::Ready)) {
        return Ok(());
    }

    let failure = validation_error(order).await;
    Err(match (failure.or_else(|| order.state().error.as_ref().map(OrderFailure::from_problem)), result) {
        (Some(failure), _) => failure,
        (None, Err(error)) => error.into(),
        (None, Ok(_)) => OrderFailure::other("the CA rejected the order without a reason".to_owned()),
    })
}

/// The validation error in the order's authorizations, which is more specific than the order's own.
async fn validation_error(order: &mut Order) -> Option<OrderFailure> {
    let mut authorizations = order.authorizations();
    while let Some(Ok(mut authorization)) = authorizations.next().await {
        if let Some(failure) = challenge_error(authorization.refresh().await.ok()?) {
            return Some(failure);
        }
    }
    None
}

fn challenge_error(authorization: &AuthorizationState) -> Option<OrderFailure> {
    authorization.challenges.iter().find_map(|challenge| challenge.error.as_ref()).map(OrderFailure::from_problem)
}

/// The problem type without its common prefix (RFC 8555, section 6.7).
fn problem_type(problem: &instant_acme::Problem) -> &str {
    let name = problem.r#type.as_deref().unwrap_or_default();
    name.strip_prefix("urn:ietf:params:acme:error:").unwrap_or(name)
}

fn classify_problem(problem: &instant_acme::Problem) -> Problem {
    match problem_type(problem) {
        "dns" => Problem::Dns,
        "connection" => Problem::Connection,
        "unauthorized" | "incorrectResponse" | "tls" => Problem::WrongResponse,
        "caa" => Problem::Caa,
        "rateLimited" => Problem::RateLimited,
        "rejectedIdentifier" | "unsupportedIdentifier" => Problem::Rejected,
        "serverInternal" => Problem::Unreachable,
        _ => Problem::Other,
    }
}

impl OrderFailure {
    fn new(problem: Problem, detail: String) -> OrderFailure {
        OrderFailure { problem, detail, retry_at: None, is_bad_nonce: false }
    }

    fn other(detail: String) -> OrderFailure {
        OrderFailure::new(Problem::Other, detail)
    }

    fn from_problem(problem: &instant_acme::Problem) -> OrderFailure {
        let failure = OrderFailure::new(classify_problem(problem), problem_text(problem));
        OrderFailure { is_bad_nonce: problem_type(problem) == "badNonce", ..failure }
    }

    /// The failure of an ACME request, as opposed to a failed validation.
    fn from_request_problem(problem: &instant_acme::Problem) -> OrderFailure {
        let mut failure = OrderFailure::from_problem(problem);
        // Here the CA rejects the client itself, for example because its account was closed.
        if failure.problem == Problem::WrongResponse {
            failure.problem = Problem::Other;
        }
        if problem_type(problem) == "externalAccountRequired" {
            failure.detail.push_str("; set `eab_key_id` and `eab_hmac_key` under [acme] in cluster.toml");
        }
        failure
    }
}

impl From<Error> for OrderFailure {
    fn from(error: Error) -> OrderFailure {
        let detail = describe_acme_error(&error);
        match &error {
            Error::Api(problem) => OrderFailure::from_request_problem(problem),
            Error::Other(other) => match other.downcast_ref::<AcmeError>() {
                Some(AcmeError::Refused { status, problem, retry_at, .. }) => {
                    if let Some(problem) =
                        problem.as_ref().filter(|problem| problem_type(problem) == "externalAccountRequired")
                    {
                        return OrderFailure::from_request_problem(problem);
                    }
                    let kind = match problem.as_ref().map(OrderFailure::from_request_problem) {
                        Some(OrderFailure { problem: kind, .. }) if kind != Problem::Other => kind,
                        _ if status.as_u16() == 429 => Problem::RateLimited,
                        _ if status.is_server_error() => Problem::Unreachable,
                        _ => Problem::Other,
                    };
                    OrderFailure { retry_at: *retry_at, ..OrderFailure::new(kind, detail) }
                }
                Some(AcmeError::Request(outbound::RequestError::Untrusted { .. })) => {
                    OrderFailure::new(Problem::Untrusted, detail)
                }
                Some(AcmeError::Request(outbound::RequestError::Address(_)) | AcmeError::InvalidUrl(_)) | None => {
                    OrderFailure::other(detail)
                }
                Some(AcmeError::Request(_)) => OrderFailure::new(Problem::Unreachable, detail),
            },
            _ => OrderFailure::other(detail),
        }
    }
}

/// Errors of `instant-acme` repeat the text of their source.
fn describe_acme_error(error: &Error) -> String {
    match error {
        Error::Other(other) => error_chain(other.as_ref()),
        error => error.to_string(),
    }
}

impl From<CredentialError> for OrderFailure {
    fn from(error: CredentialError) -> OrderFailure {
        OrderFailure::other(error_chain(&error))
    }
}

impl From<DnsError> for OrderFailure {
    fn from(error: DnsError) -> OrderFailure {
        OrderFailure::other(error_chain(&error))
    }
}

impl From<VaultError> for OrderFailure {
    fn from(error: VaultError) -> OrderFailure {
        OrderFailure::other(error_chain(&error))
    }
}
