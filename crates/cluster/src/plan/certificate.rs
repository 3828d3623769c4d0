//! Which hosts need a certificate from the ACME CA, and which orders to start now. Each host's
//! [record](orca_model::certificate::HostCertificate::order_at) determines the backoff after a failure.

pub mod reachability;

use std::collections::BTreeSet;
use std::time::Duration;

use orca_model::certificate::{Account, HostCertificate, InternalCredentials, Issued, Untrusted, wildcard_of};
use orca_model::id::Label;
use orca_model::spec;
use orca_model::spec::acme::is_staging;
use orca_model::spec::edge::Tls;
use orca_model::spec::{Service, Settings};
use orca_model::state::State;
use orca_model::time::Timestamp;

use crate::view::View;

/// How long a failure is kept for a host that is no longer used, so that adding the host again does not bypass the
/// backoff.
const FAILURE_KEPT: Duration = Duration::from_secs(60 * 60);
/// The limit on concurrent orders. Each takes seconds, and the CA is shared with other clients.
pub const ORDERS_MAX: usize = 4;

/// The names that need a trusted certificate: those of services, and the cluster's own. A wildcard is written
/// `*.example.com`.
pub fn wanted(state: &State) -> BTreeSet<String> {
    let settings = &state.settings;
    if settings.acme_email.is_none() {
        return BTreeSet::new();
    }
    let services = || state.services.iter().filter(|(_, deployed)| deployed.removal.is_none());
    let own = own_hosts(services().map(|(_, deployed)| deployed.spec()));
    let needs_order = |host: &&String| is_public(host, settings) && protected_wildcard(state, host).is_none();
    let mut names: BTreeSet<String> = settings.domain.iter().filter(needs_order).cloned().collect();
    for (name, deployed) in services().filter(|(_, deployed)| deployed.spec().edge.tls == Tls::Auto) {
        let hosts = deployed.spec().routes.iter().map(|route| &route.host).filter(|host| !own.contains(host));
        let subjects = hosts.map(|host| subject(state, &name.project, host));
        let subjects = subjects.filter(|host| can_order(settings, host) && !own.contains(host));
        names.extend(subjects.map(|host| host.to_string()));
    }
    names
}

/// The wildcard of a service's own certificate that a staging certificate for this host would replace.
pub fn protected_wildcard(state: &State, host: &str) -> Option<spec::Host> {
    if !is_staging(state.settings.acme_directory()) {
        return None;
    }
    let wildcard = spec::Host::Wildcard(host.split_once('.')?.1.to_owned());
    let services = state.services.values().filter(|deployed| deployed.removal.is_none());
    own_hosts(services.map(|deployed| deployed.spec())).contains(&wildcard).then_some(wildcard)
}

/// The name in the certificate for a project's host. Previews share a wildcard where DNS-01 is available, because a CA
/// limits the certificates per domain and week.
pub fn subject(state: &State, project: &Label, host: &spec::Host) -> spec::Host {
    if let spec::Host::Exact(name) = host
        && let Some(wildcard) = protected_wildcard(state, name)
    {
        return wildcard;
    }
    if let spec::Host::Exact(name) = host
        && state.previews.contains_key(project)
        && let Some((_, parent)) = name.split_once('.')
    {
        let wildcard = spec::Host::Wildcard(parent.to_owned());
        if can_order(&state.settings, &wildcard) {
            return wildcard;
        }
    }
    host.clone()
}

/// Whether the CA accepts this name and a challenge for it is available.
pub fn can_order(settings: &Settings, host: &spec::Host) -> bool {
    match host {
        spec::Host::Exact(name) => is_public(name, settings),
        spec::Host::Wildcard(name) => is_public(name, settings) && settings.dns_zone(name).is_some(),
        spec::Host::Any => false,
    }
}

/// Why clients will not trust this host's certificate unless a custom one is supplied. Local names use the edge's
/// internal CA.
pub fn untrusted(settings: &Settings, host: &spec::Host) -> Option<Untrusted> {
    let (spec::Host::Exact(name) | spec::Host::Wildcard(name)) = host else { return None };
    let is_public = is_public(name, settings);
    match host {
        _ if name == "localhost" || name.ends_with(".localhost") => None,
        spec::Host::Wildcard(_) if settings.dns_zone(name).is_none() => Some(Untrusted::Wildcard),
        _ if settings.acme_email.is_none() => is_public.then_some(Untrusted::NoEmail),
        _ => (!is_public).then_some(Untrusted::NotPublic),
    }
}

/// The hosts for which a service supplies a certificate, regardless of the settings of other services on the same host.
pub fn own_hosts<'a>(services: impl IntoIterator<Item = &'a Service>) -> BTreeSet<&'a spec::Host> {
    let bring = services.into_iter().filter(|spec| matches!(spec.edge.tls, Tls::Own { .. }));
    bring.flat_map(|spec| &spec.routes).map(|route| &route.host).collect()
}

/// Whether a certificate for this name can be requested from the CA. Let's Encrypt is used only for names that can
/// exist publicly (RFC 6761, RFC 6762, RFC 8375, RFC 9476). A private CA may accept others.
pub fn is_public(host: &str, settings: &Settings) -> bool {
    const RESERVED: [&str; 7] = ["test", "example", "invalid", "local", "internal", "home.arpa", "onion"];
    let is_below = |top: &str| host.strip_suffix(top).is_some_and(|rest| rest.ends_with('.'));
    let is_numeric = host.rsplit('.').next().is_some_and(|last| last.bytes().all(|byte| byte.is_ascii_digit()));
    let is_lets_encrypt = settings.acme_directory().contains("letsencrypt.org");
    let is_reserved = is_lets_encrypt && RESERVED.into_iter().any(is_below);
    host.contains('.') && !is_numeric && !is_below("localhost") && !is_reserved
}

/// The hosts whose order should start now, longest waiting first.
pub fn due(state: &State, wall: Timestamp) -> Vec<String> {
    // The first order creates the account that all others use.
    let places = if account(state).is_some() { ORDERS_MAX } else { 1 };
    let free = places.saturating_sub(under_way(state).count());
    let order = |host: String| Some((order_at(state, &host, wall)?, host));
    let mut due: Vec<_> = wanted(state).into_iter().filter_map(order).collect();
    due.retain(|(at, _)| *at <= wall);
    due.sort();
    // A domain and its wildcard use the same TXT record name, which some providers overwrite.
    let domain = |host: &str| host.trim_start_matches("*.").to_owned();
    let mut busy: BTreeSet<String> = under_way(state).map(domain).collect();
    due.into_iter().map(|(_, host)| host).filter(|host| busy.insert(domain(host))).take(free).collect()
}

/// The hosts whose order has started. An order that is no longer being processed was interrupted.
pub fn under_way(state: &State) -> impl Iterator<Item = &str> {
    state.certificates.hosts.iter().filter(|(_, record)| record.order.is_some()).map(|(host, _)| host.as_str())
}

/// The account for orders. `None` if it has not been created yet, or if the settings now specify a different CA or
/// address.
pub fn account(state: &State) -> Option<&Account> {
    let settings = &state.settings;
    let is_theirs = |account: &&Account| {
        account.directory == settings.acme_directory() && Some(&account.email) == settings.acme_email.as_ref()
    };
    state.certificates.account.as_ref().filter(is_theirs)
}

/// The proxies' internal credentials, if they are valid for the current settings.
pub fn own(state: &State) -> Option<&InternalCredentials> {
    state.certificates.own.as_ref().filter(|own| own.domain == state.settings.domain)
}

/// The challenge type that proves control over a host.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum ChallengeKind {
    /// HTTP-01: on port 80.
    Http,
    /// TLS-ALPN-01: on port 443.
    Tls,
    /// DNS-01: with a TXT record.
    Dns,
}

/// Uses DNS-01 in the configured zones. Elsewhere, tries port 80 first, and alternates with port 443 while the port is
/// unreachable.
pub fn proof(state: &State, host: &str) -> ChallengeKind {
    if state.settings.dns_zone(host).is_some() {
        return ChallengeKind::Dns;
    }
    let record = state.certificates.hosts.get(host);
    if record.is_some_and(HostCertificate::has_another_port) { ChallengeKind::Tls } else { ChallengeKind::Http }
}

/// The renewal time if the CA suggests none: after two thirds of the certificate's lifetime.
pub fn renewal(not_before: Timestamp, not_after: Timestamp) -> Timestamp {
    not_before + not_after.since(not_before) * 2 / 3
}

/// The renewal time within the CA's suggested window (RFC 9773, section 4.2). An earlier choice is kept while it lies
/// in the window. `chance` is a random number that spreads the load on the CA.
pub fn renewal_within(start: Timestamp, end: Timestamp, before: Option<Timestamp>, chance: u32) -> Timestamp {
    let is_within = |at: &Timestamp| (start..=end).contains(at);
    let share = end.since(start).as_millis() * u128::from(chance) / u128::from(u32::MAX);
    before.filter(is_within).unwrap_or(start + Duration::from_millis(u64::try_from(share).unwrap_or(0)))
}

/// The certificates for which the CA can be queried for renewal information: those that it issued and that will be
/// renewed.
pub fn renewable(state: &State) -> impl Iterator<Item = (&str, &Issued)> {
    let issued = wanted(state).into_iter().filter_map(|host| {
        let (host, record) = state.certificates.hosts.get_key_value(&host)?;
        Some((host.as_str(), record.issued.as_ref()?))
    });
    issued.filter(|(_, issued)| issued.directory == state.settings.acme_directory())
}

/// The hosts to drop: no service uses them, and their certificate has expired. It is kept until then, so that a
/// redeployed service needs no new order, unless it hides a wildcard that is being renewed.
pub fn forgotten(state: &State, wall: Timestamp) -> Vec<&str> {
    let wanted = wanted(state);
    let is_superseded = |host: &str, issued: &Issued| {
        let wildcard = wildcard_of(host).filter(|wildcard| wanted.contains(wildcard));
        let other = wildcard.and_then(|wildcard| state.certificates.hosts.get(&wildcard)?.issued.as_ref());
        other.is_some_and(|other| wall < other.not_after && (issued.is_staging() || !other.is_staging()))
    };
    let is_over = |host: &str, record: &HostCertificate| {
        let failed = record.failures.back().is_some_and(|last| wall < last.at + FAILURE_KEPT);
        let is_useless = |issued: &Issued| issued.not_after <= wall || is_superseded(host, issued);
        record.order.is_none() && !failed && record.issued.as_ref().is_none_or(is_useless)
    };
    let hosts = state.certificates.hosts.iter();
    let hosts = hosts.filter(|(host, record)| !wanted.contains(host.as_str()) && is_over(host, record));
    hosts.map(|(host, _)| host.as_str()).collect()
}

/// When the next order is due.
pub fn deadline(state: &State, wall: Timestamp) -> Option<Timestamp> {
    wanted(state).into_iter().filter_map(|host| order_at(state, &host, wall)).filter(|at| *at > wall).min()
}

/// When an order for this host should start, given the wall-clock time `wall`. `None` while an order is in progress.
pub fn order_at(state: &State, host: &str, wall: Timestamp) -> Option<Timestamp> {
    let record = state.certificates.hosts.get(host);
    let at =
        record.map_or(Some(Timestamp::default()), |record| record.order_at(state.settings.acme_directory(), wall))?;
    Some(at.max(protected_until(state, host).unwrap_or_default()))
}

/// The expiry time of the trusted certificate that is served for this host, if an order would replace it with a staging
/// one. A certificate for the exact name would also replace a wildcard.
pub fn protected_until(state: &State, host: &str) -> Option<Timestamp> {
    let hosts = &state.certificates.hosts;
    let exact = hosts.get(host).filter(|record| record.issued.is_some());
    exact.or_else(|| hosts.get(&wildcard_of(host)?))?.protected_until(state.settings.acme_directory())
}

/// Whether a valid certificate that is not from a staging environment is served for this host.
pub fn has_trusted(state: &State, host: &str, wall: Timestamp) -> bool {
    let names = [Some(host.to_owned()), wildcard_of(host)];
    let served = names.iter().flatten().find_map(|name| state.certificates.hosts.get(name)?.issued.as_ref());
    served.is_some_and(|issued| !issued.is_staging() && wall < issued.not_after)
}

/// Warnings for a plan about an `[acme]` table that cannot work yet.
pub fn warnings(state: &State, settings: &Settings) -> Vec<String> {
    let Some(acme) = &settings.acme else { return Vec::new() };
    let missing: BTreeSet<&str> = acme.secrets().filter(|name| state.settings_secret(name).is_none()).collect();
    let missing = missing.into_iter().map(|name| {
        format!("cluster.toml: [acme] needs the secret {name}, which is not set: `orca secrets set {name} --settings`")
    });
    let unused = "cluster.toml: [acme] has no effect: no certificate is ordered without `acme_email`";
    missing.chain(settings.acme_email.is_none().then(|| unused.to_owned())).collect()
}

/// Whether every proxy serves this host's challenge. Validation is requested only then, because the CA checks only
/// once.
pub fn is_shown(view: View<'_>, host: &str) -> bool {
    let order = view.state.certificates.hosts.get(host).and_then(|record| record.order.as_ref());
    let shown = order.and_then(|order| order.challenge.as_ref());
    shown.is_some_and(|(_, generation)| view.acknowledged_by_heard(*generation))
}

#[cfg(test)]
mod tests {
    use orca_model::certificate::{CertificateFailure, FAILURES_KEPT, Problem};
    use orca_model::command::{Command, Entry};
    use orca_model::event::Actor;
    use orca_model::secret::{Ciphertext, DataKeyId, Opaque, Scope, SealedValue};
    use orca_model::spec::acme::{Acme, DnsProvider, DnsZone, ExternalAccount};
    use orca_model::state::preview::{LIFETIME, Preview};

    use super::*;
    use crate::apply::Apply as _;
    use crate::apply::put::tests::put;

    fn failed(minutes: u64, problem: Problem) -> CertificateFailure {
        CertificateFailure { at: Timestamp(minutes * 60_000), problem, detail: String::new(), retry_at: None }
    }

    fn state(failures: Vec<CertificateFailure>, asked: bool) -> State {
        let mut state = State::default();
        let record = HostCertificate { failures: failures.into(), asked, ..HostCertificate::default() };
        state.certificates.hosts.insert("a.test".to_owned(), record);
        state
    }

    /// The minute at which an order starts.
    fn minute(state: &State) -> u64 {
        order_at(state, "a.test", Timestamp(u64::MAX)).unwrap().0 / 60_000
    }

    /// The minutes at which the first orders start if each fails with this problem.
    fn attempts(problem: Problem, asked: bool) -> Vec<u64> {
        let mut minutes: Vec<u64> = Vec::new();
        for _ in 0..12 {
            let kept = &minutes[minutes.len().saturating_sub(FAILURES_KEPT)..];
            let next = minute(&state(kept.iter().map(|at| failed(*at, problem)).collect(), asked));
            minutes.push(next.max(minutes.last().copied().unwrap_or(0)));
        }
        minutes
    }

    #[test]
    fn pauses_grow_and_nobody_gets_past_the_limit() {
        use Problem::{Dns, Interrupted, Unreachable};
        assert_eq!(attempts(Dns, false), [0, 1, 3, 8, 23, 83, 143, 203, 263, 323, 383, 443]);
        // Port 443 is tried immediately.
        assert_eq!(attempts(Problem::Connection, false)[..8], [0, 0, 1, 3, 8, 23, 83, 143]);
        assert_eq!(attempts(Problem::Rejected, false)[..4], [0, 60, 180, 420]);
        assert_eq!(minute(&state(vec![failed(0, Dns), failed(5, Unreachable)], false)), 6);
        assert_eq!(minute(&state(vec![failed(7, Interrupted)], false)), 7);
        // Manual retries get five attempts, and then at most one every 12 minutes.
        let manual = attempts(Dns, true);
        assert_eq!(manual[..7], [0, 0, 0, 0, 0, 12, 24]);
        assert!((0..).zip(&manual[4..]).all(|(refills, minute)| *minute >= refills * 12), "{manual:?}");
        let told = |minute| CertificateFailure {
            retry_at: Some(Timestamp(minute * 60_000)),
            ..failed(1, Problem::RateLimited)
        };
        assert_eq!(minute(&state(vec![told(90)], false)), 90);
        // The delay is bounded, so retries neither spin nor stop.
        assert_eq!(minute(&state(vec![told(0)], false)), 2);
        assert_eq!(minute(&state(vec![told(u64::from(u32::MAX))], false)), 1 + 7 * 24 * 60);
    }

    /// A state with only one service, whose domain has these order failures.
    fn ordering(failures: Vec<CertificateFailure>, keys: &str) -> State {
        let mut state = state(failures, false);
        state.settings.acme_email = Some("ops@example.test".to_owned());
        state.settings.acme_directory = Some("https://ca.example.test/dir".to_owned());
        let text = format!("[[service]]\nname = \"web\"\nimage = \"a\"\nport = 1\n{keys}\n");
        let command = Command::PutServices(put("shop", &text));
        state.apply(1, Entry { at: Timestamp(1), actor: Actor::Orca, source: None, command });
        state
    }

    fn add_zone(state: &mut State, zone: &str) {
        let provider = DnsProvider::Exec { program: "/hook".to_owned() };
        let zone = DnsZone { zone: zone.to_owned(), provider, name_servers: Vec::new(), propagation_timeout: None };
        state.settings.acme = Some(Box::new(Acme { eab: None, dns: vec![zone] }));
    }

    /// Stores a certificate from the current CA that expires at this minute.
    fn issue(state: &mut State, host: &str, expires: u64) {
        let value = Ciphertext { nonce: Opaque(vec![]), bytes: Opaque(vec![]) };
        let issued = Issued {
            chain: String::new(),
            key: SealedValue { key: DataKeyId { scope: Scope::Cluster, version: 1 }, version: 1, value },
            directory: state.settings.acme_directory().to_owned(),
            issuer: "R11".to_owned(),
            not_before: Timestamp(0),
            not_after: Timestamp(expires * 60_000),
            renew_at: Timestamp(expires * 40_000),
        };
        state.certificates.hosts.entry(host.to_owned()).or_default().issued = Some(issued);
    }

    #[test]
    fn a_failed_renewal_is_retried_before_the_certificate_expires() {
        let mut state = state([200, 201, 203, 208, 260].map(|at| failed(at, Problem::Dns)).into(), false);
        assert_eq!(minute(&state), 320);
        issue(&mut state, "a.test", 300);
        assert_eq!(minute(&state), 270);
    }

    #[test]
    fn a_staging_certificate_never_replaces_a_valid_trusted_one() {
        let mut state = state(vec![], true);
        issue(&mut state, "a.test", 900);
        issue(&mut state, "*.b.test", 600);
        state.settings.acme_directory = Some("https://acme-staging-v02.api.letsencrypt.org/directory".to_owned());
        assert_eq!(minute(&state), 900, "even on request");
        assert_eq!(order_at(&state, "x.b.test", Timestamp(0)), Some(Timestamp(600 * 60_000)));
        assert_eq!(order_at(&state, "new.test", Timestamp(0)), Some(Timestamp(0)));
        assert!(has_trusted(&state, "a.test", Timestamp(0)) && has_trusted(&state, "x.b.test", Timestamp(0)));
        assert!(!has_trusted(&state, "x.b.test", Timestamp(600 * 60_000)));
        issue(&mut state, "a.test", 900);
        assert_eq!(minute(&state), 0, "a staging certificate is replaced");
        assert!(!has_trusted(&state, "a.test", Timestamp(0)));
    }

    #[test]
    fn a_staging_certificate_never_replaces_a_supplied_wildcard() {
        let other = "[[service]]\nname = \"other\"\nimage = \"a\"\nport = 1\ndomain = \"*.example.com\"";
        let mut state =
            ordering(vec![], &format!("domains = [\"a.example.com\", \"a.b.example.com\"]\ntls = \"auto\"\n{other}"));
        state.settings.domain = Some("orca.example.com".to_owned());
        let other = state.services.get_mut(&"shop/other".parse().unwrap()).unwrap();
        let spec = &mut other.revisions.get_mut(&other.target).unwrap().spec;
        spec.edge.tls =
            Tls::Own { certificate: "${secrets.CERT}".parse().unwrap(), key: "${secrets.KEY}".parse().unwrap() };
        assert_eq!(Vec::from_iter(wanted(&state)), ["a.b.example.com", "a.example.com", "orca.example.com"]);
        state.settings.acme_directory = Some("https://acme-staging-v02.api.letsencrypt.org/directory".to_owned());
        assert_eq!(Vec::from_iter(wanted(&state)), ["a.b.example.com"]);
    }

    #[test]
    fn wildcards_are_ordered_in_configured_zones() {
        let mut state = state(vec![], false);
        let text = "[[service]]\nname = \"web\"\nimage = \"a\"\nport = 1\n\
                    domains = [\"a.test\", \"*.a.test\", \"*.b.test\"]\n";
        let command = Command::PutServices(put("shop", text));
        state.apply(1, Entry { at: Timestamp(1), actor: Actor::Orca, source: None, command });
        state.settings.acme_email = Some("ops@example.test".to_owned());
        state.settings.acme_directory = Some("https://ca.example.test/dir".to_owned());
        add_zone(&mut state, "a.test");
        assert_eq!(wanted(&state).into_iter().collect::<Vec<_>>(), ["*.a.test", "a.test"]);
        assert_eq!([proof(&state, "*.a.test"), proof(&state, "a.test")], [ChallengeKind::Dns; 2]);
        let why = |name: &str| untrusted(&state.settings, &spec::Host::Wildcard(name.to_owned()));
        assert_eq!((why("a.test"), why("b.test")), (None, Some(Untrusted::Wildcard)));
    }

    #[test]
    fn previews_share_a_wildcard() {
        let mut state = ordering(vec![], "domains = [\"pr-1.a.test\", \"pr-2.a.test\", \"pr-1.b.test\"]");
        state.certificates.hosts.clear();
        add_zone(&mut state, "a.test");
        assert_eq!(wanted(&state).len(), 3, "an ordinary project");
        let label = |text: &str| Label::new(text).unwrap();
        let preview = Preview {
            name: label("pr-1"),
            from: label("blog"),
            since: Timestamp(0),
            lifetime: LIFETIME,
            announced: false,
        };
        state.previews.insert(label("shop"), preview);
        assert_eq!(wanted(&state).into_iter().collect::<Vec<_>>(), ["*.a.test", "pr-1.b.test"]);
        // An earlier certificate is no longer renewed, and must not hide the wildcard.
        issue(&mut state, "pr-1.a.test", 900);
        assert!(forgotten(&state, Timestamp(1)).is_empty());
        issue(&mut state, "*.a.test", 900);
        assert_eq!(forgotten(&state, Timestamp(1)), ["pr-1.a.test"]);

        // No wildcard is ordered if a service supplies it.
        let own = "[[service]]\nname = \"own\"\nimage = \"a\"\nport = 1\ndomain = \"*.a.test\"\n\
                   tls = { cert = \"${secrets.C}\", key = \"${secrets.K}\" }\n";
        let command = Command::PutServices(put("blog", own));
        state.apply(2, Entry { at: Timestamp(1), actor: Actor::Orca, source: None, command });
        assert_eq!(wanted(&state).into_iter().collect::<Vec<_>>(), ["pr-1.b.test"]);
    }

    #[test]
    fn a_plan_warns_about_a_missing_secret_and_a_missing_address() {
        let eab = ExternalAccount { key_id: "1".to_owned(), hmac_key: "${secrets.EAB}".parse().unwrap() };
        let acme = Some(Box::new(Acme { eab: Some(eab), dns: Vec::new() }));
        let found = warnings(&State::default(), &Settings { acme, ..Settings::default() });
        assert_eq!(found.len(), 2, "{found:?}");
        assert!(found[0].contains("orca secrets set EAB --settings") && found[1].contains("`acme_email`"), "{found:?}");
        let mut complete = ordering(vec![], "");
        add_zone(&mut complete, "a.test");
        assert!(warnings(&complete, &complete.settings).is_empty());
    }

    /// Let's Encrypt pauses a name after 1,152 consecutive failures, and forgives one per day.
    #[test]
    fn a_host_that_never_validates_is_not_paused_by_the_ca() {
        const DAY: u64 = 24 * 3_600_000;
        let mut record = HostCertificate::default();
        let mut starts: Vec<u64> = Vec::new();
        while starts.len() < 1_500 {
            let at = record.order_at(Settings::ACME_DIRECTORY, Timestamp(u64::MAX)).unwrap();
            starts.push(at.0);
            assert!((starts.len() as u64) < 1_152 + at.0 / DAY, "order {}", starts.len());
            record.failures.push_back(CertificateFailure { at, ..failed(0, Problem::Dns) });
            if record.failures.len() > FAILURES_KEPT {
                record.failures.pop_front();
            }
        }
        assert!(starts.iter().filter(|at| **at < DAY).count() >= 24, "the first day has hourly orders");
        assert!(starts.windows(2).all(|pair| pair[1] - pair[0] < 2 * DAY));
    }

    #[test]
    fn what_failed_by_a_clock_that_was_ahead_holds_up_nothing() {
        let failures = (0..3).map(|n| failed(1_000_000 + n, Problem::Dns)).collect();
        let state = ordering(failures, "domain = \"a.test\"");
        assert_eq!(due(&state, Timestamp(10 * 60_000)), ["a.test"]);
        assert_eq!(due(&state, Timestamp(1_000_003 * 60_000)), [""; 0]);
    }

    #[test]
    fn hosts_have_certificates_ordered_unless_somebody_brings_one_or_wants_none() {
        let orders = |keys: &str| wanted(&ordering(vec![], keys)).into_iter().collect::<Vec<_>>();
        let www = "redirects = [{ from = \"www.a.test\", to = \"https://a.test\" }]";
        assert_eq!(orders(&format!("domains = [\"a.test\", \"*.a.test\"]\n{www}")), ["a.test", "www.a.test"]);
        assert_eq!(orders("domain = \"a.test\"\ntls = \"off\""), [""; 0]);
        assert_eq!(orders("routes = [\"/*\"]"), [""; 0]);
        let mut state = ordering(vec![], "domain = \"a.test\"\nroutes = [\"/a\"]");
        let own = "[[service]]\nname = \"own\"\nimage = \"a\"\nport = 1\ndomain = \"a.test\"\n\
                   tls = { cert = \"${secrets.C}\", key = \"${secrets.K}\" }\n";
        let command = Command::PutServices(put("blog", own));
        state.apply(2, Entry { at: Timestamp(1), actor: Actor::Orca, source: None, command });
        state.settings.domain = Some("orca.test".to_owned());
        assert_eq!(wanted(&state).into_iter().collect::<Vec<_>>(), ["orca.test"]);
    }

    #[test]
    fn a_host_that_nobody_names_is_forgotten_when_its_certificate_is_over() {
        let hour = |hours: u64| Timestamp(hours * 3_600_000);
        let state = ordering(vec![failed(0, Problem::Dns)], "domain = \"b.test\"");
        assert_eq!(forgotten(&state, Timestamp(1)), [""; 0], "a new try must not come sooner for it");
        assert_eq!(forgotten(&state, hour(1)), ["a.test"]);
        assert_eq!(forgotten(&ordering(vec![], "domain = \"a.test\""), hour(1)), [""; 0]);
    }

    #[test]
    fn the_other_port_has_its_turn_when_one_cannot_be_reached() {
        use Problem::{Connection, Dns, Interrupted};
        let proof = |failures: &[Problem]| {
            let failures = failures.iter().map(|problem| failed(0, *problem)).collect();
            proof(&state(failures, false), "a.test")
        };
        assert_eq!(proof(&[]), ChallengeKind::Http);
        assert_eq!(proof(&[Connection]), ChallengeKind::Tls);
        assert_eq!(proof(&[Connection, Connection]), ChallengeKind::Http);
        assert_eq!(proof(&[Connection, Interrupted]), ChallengeKind::Http);
        assert_eq!(proof(&[Connection, Dns]), ChallengeKind::Http);
    }

    #[test]
    fn a_time_to_renew_stays_while_the_authority_still_suggests_it() {
        let (start, end) = (Timestamp(1_000), Timestamp(3_000));
        assert_eq!(renewal_within(start, end, None, 0), start);
        assert_eq!(renewal_within(start, end, None, u32::MAX), end);
        assert_eq!(renewal_within(start, end, Some(Timestamp(1_500)), u32::MAX), Timestamp(1_500));
        assert_eq!(renewal_within(start, end, Some(Timestamp(9_000)), u32::MAX / 2).0 / 100, 19);
        // The window has passed, so the certificate must be replaced now.
        assert_eq!(renewal_within(start, start, Some(end), 7), start);
    }

    #[test]
    fn no_authority_is_asked_about_names_that_it_cannot_know() {
        let lets_encrypt = Settings::default();
        let own = Settings { acme_directory: Some("https://ca.example.test/dir".to_owned()), ..Settings::default() };
        for (host, to_lets_encrypt, to_own) in [
            ("shop.example.com", true, true),
            ("shop.test", false, true),
            ("shop.localhost", false, false),
            ("localhost", false, false),
            ("10.0.0.5", false, false),
            ("box", false, false),
        ] {
            assert_eq!((is_public(host, &lets_encrypt), is_public(host, &own)), (to_lets_encrypt, to_own), "{host}");
        }
    }
}
