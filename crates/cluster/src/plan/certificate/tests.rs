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

fn state(failures: Vec<CertificateFailure>, is_requested: bool) -> State {
    let mut state = State::default();
    let record =
        HostCertificate { failures: failures.into(), retry_requested: is_requested, ..HostCertificate::default() };
    state.certificates.hosts.insert("a.test".to_owned(), record);
    state
}

/// The minute at which an order starts.
fn minute(state: &State) -> u64 {
    order_at(state, "a.test", Timestamp(u64::MAX)).unwrap().0 / 60_000
}

/// The minutes at which the first orders start if each fails with this problem.
fn attempts(problem: Problem, is_requested: bool) -> Vec<u64> {
    let mut minutes: Vec<u64> = Vec::new();
    for _ in 0..12 {
        let kept = &minutes[minutes.len().saturating_sub(FAILURES_KEPT)..];
        let next = minute(&state(kept.iter().map(|at| failed(*at, problem)).collect(), is_requested));
        minutes.push(next.max(minutes.last().copied().unwrap_or(0)));
    }
    minutes
}

#[test]
fn retry_delays_grow_and_stay_within_the_rate_limit() {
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

    let rate_limited_until =
        |minute| CertificateFailure { retry_at: Some(Timestamp(minute * 60_000)), ..failed(1, Problem::RateLimited) };
    assert_eq!(minute(&state(vec![rate_limited_until(90)], false)), 90);

    // The delay is bounded, so retries neither spin nor stop.
    assert_eq!(minute(&state(vec![rate_limited_until(0)], false)), 2);
    assert_eq!(minute(&state(vec![rate_limited_until(u64::from(u32::MAX))], false)), 1 + 7 * 24 * 60);
}

/// A state with only one service, whose domain has these order failures.
fn state_with_service(failures: Vec<CertificateFailure>, keys: &str) -> State {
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
    let mut state = state_with_service(
        vec![],
        &format!("domains = [\"a.example.com\", \"a.b.example.com\"]\ntls = \"auto\"\n{other}"),
    );

    state.settings.domain = Some("orca.example.com".to_owned());
    let other = state.services.get_mut(&"shop/other".parse().unwrap()).unwrap();
    let spec = &mut other.revisions.get_mut(&other.target).unwrap().spec;
    spec.edge.tls =
        Tls::Own { certificate: "${secrets.CERT}".parse().unwrap(), key: "${secrets.KEY}".parse().unwrap() };
    assert_eq!(Vec::from_iter(desired_replicas(&state)), ["a.b.example.com", "a.example.com", "orca.example.com"]);

    state.settings.acme_directory = Some("https://acme-staging-v02.api.letsencrypt.org/directory".to_owned());
    assert_eq!(Vec::from_iter(desired_replicas(&state)), ["a.b.example.com"]);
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
    assert_eq!(desired_replicas(&state).into_iter().collect::<Vec<_>>(), ["*.a.test", "a.test"]);
    assert_eq!([proof(&state, "*.a.test"), proof(&state, "a.test")], [ChallengeKind::Dns; 2]);

    let reason = |name: &str| untrusted(&state.settings, &spec::Host::Wildcard(name.to_owned()));
    assert_eq!((reason("a.test"), reason("b.test")), (None, Some(Untrusted::Wildcard)));
}

#[test]
fn previews_share_a_wildcard() {
    let mut state = state_with_service(vec![], "domains = [\"pr-1.a.test\", \"pr-2.a.test\", \"pr-1.b.test\"]");
    state.certificates.hosts.clear();
    add_zone(&mut state, "a.test");
    assert_eq!(desired_replicas(&state).len(), 3, "an ordinary project");
    let label = |text: &str| Label::new(text).unwrap();
    let preview =
        Preview { name: label("pr-1"), from: label("blog"), since: Timestamp(0), lifetime: LIFETIME, announced: false };
    state.previews.insert(label("shop"), preview);
    assert_eq!(desired_replicas(&state).into_iter().collect::<Vec<_>>(), ["*.a.test", "pr-1.b.test"]);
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
    assert_eq!(desired_replicas(&state).into_iter().collect::<Vec<_>>(), ["pr-1.b.test"]);
}

#[test]
fn a_plan_warns_about_a_missing_secret_and_a_missing_address() {
    let eab = ExternalAccount { key_id: "1".to_owned(), hmac_key: "${secrets.EAB}".parse().unwrap() };
    let acme = Some(Box::new(Acme { eab: Some(eab), dns: Vec::new() }));
    let found = warnings(&State::default(), &Settings { acme, ..Settings::default() });
    assert_eq!(found.len(), 2, "{found:?}");
    assert!(found[0].contains("orca secrets set EAB --settings") && found[1].contains("`acme_email`"), "{found:?}");
    let mut complete = state_with_service(vec![], "");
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
fn failures_recorded_by_a_fast_clock_do_not_delay_orders() {
    let failures = (0..3).map(|n| failed(1_000_000 + n, Problem::Dns)).collect();
    let state = state_with_service(failures, "domain = \"a.test\"");
    assert_eq!(due(&state, Timestamp(10 * 60_000)), ["a.test"]);
    assert_eq!(due(&state, Timestamp(1_000_003 * 60_000)), [""; 0]);
}

#[test]
fn certificates_are_ordered_unless_one_is_supplied_or_tls_is_off() {
    let orders = |keys: &str| desired_replicas(&state_with_service(vec![], keys)).into_iter().collect::<Vec<_>>();
    let www = "redirects = [{ from = \"www.a.test\", to = \"https://a.test\" }]";
    assert_eq!(orders(&format!("domains = [\"a.test\", \"*.a.test\"]\n{www}")), ["a.test", "www.a.test"]);
    assert_eq!(orders("domain = \"a.test\"\ntls = \"off\""), [""; 0]);
    assert_eq!(orders("routes = [\"/*\"]"), [""; 0]);

    let mut state = state_with_service(vec![], "domain = \"a.test\"\nroutes = [\"/a\"]");
    let own = "[[service]]\nname = \"own\"\nimage = \"a\"\nport = 1\ndomain = \"a.test\"\n\
                   tls = { cert = \"${secrets.C}\", key = \"${secrets.K}\" }\n";
    let command = Command::PutServices(put("blog", own));
    state.apply(2, Entry { at: Timestamp(1), actor: Actor::Orca, source: None, command });
    state.settings.domain = Some("orca.test".to_owned());
    assert_eq!(desired_replicas(&state).into_iter().collect::<Vec<_>>(), ["orca.test"]);
}

#[test]
fn an_unused_host_is_forgotten_when_its_record_has_expired() {
    let hour = |hours: u64| Timestamp(hours * 3_600_000);
    let state = state_with_service(vec![failed(0, Problem::Dns)], "domain = \"b.test\"");
    assert_eq!(forgotten(&state, Timestamp(1)), [""; 0], "adding the host again must not bypass the backoff");
    assert_eq!(forgotten(&state, hour(1)), ["a.test"]);
    assert_eq!(forgotten(&state_with_service(vec![], "domain = \"a.test\""), hour(1)), [""; 0]);
}

#[test]
fn the_challenge_alternates_between_ports_after_connection_failures() {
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
fn a_renewal_time_is_kept_while_it_is_in_the_suggested_window() {
    let start = Timestamp(1_000);
    let end = Timestamp(3_000);
    assert_eq!(renewal_within(start, end, None, 0), start);
    assert_eq!(renewal_within(start, end, None, u32::MAX), end);
    assert_eq!(renewal_within(start, end, Some(Timestamp(1_500)), u32::MAX), Timestamp(1_500));
    assert_eq!(renewal_within(start, end, Some(Timestamp(9_000)), u32::MAX / 2).0 / 100, 19);
    // The window has passed, so the certificate must be replaced now.
    assert_eq!(renewal_within(start, start, Some(end), 7), start);
}

#[test]
fn names_that_a_ca_cannot_validate_are_not_public() {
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
