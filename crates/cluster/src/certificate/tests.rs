use orca_model::certificate::acme::{Acme, DnsProvider, DnsZone, ExternalAccount};
use orca_model::certificate::{CertificateFailure, Challenge, Order, Problem, STORED_FAILURES_MAX};
use orca_model::collections::SortedMap;
use orca_model::command::{Command, Entry, NewNode};
use orca_model::event::Actor;
use orca_model::report::replica::NodeReport;
use orca_model::secret::{Ciphertext, DataKeyId, OpaqueBytes, Scope, SealedValue, SealingPublicKey};
use orca_model::state::preview::{LIFETIME, Preview};

use super::*;
use crate::apply::Apply as _;
use crate::apply::put::tests::put;
use crate::apply::service::tests::apply;
use crate::inventory::Inventory;

fn failure_at(minutes: u64, problem: Problem) -> CertificateFailure {
    CertificateFailure { at: Timestamp(minutes * 60_000), problem, detail: String::new(), retry_at: None }
}

/// A rate limit at minute 1 whose `Retry-After` is this minute.
fn rate_limited_until(minute: u64) -> CertificateFailure {
    CertificateFailure { retry_at: Some(Timestamp(minute * 60_000)), ..failure_at(1, Problem::RateLimited) }
}

/// A state in which the orders for `a.test` had these failures.
fn state_with_failures(failures: Vec<CertificateFailure>, retry_requested: bool) -> State {
    let mut state = State::default();
    let record = HostCertificate { failures: failures.into(), retry_requested, ..HostCertificate::default() };
    state.certificates.hosts.insert("a.test".to_owned(), record);
    state
}

/// The minute at which the next order for `a.test` starts.
fn order_minute(state: &State) -> u64 {
    order_at(state, "a.test", Timestamp(u64::MAX)).unwrap().0 / 60_000
}

/// The minutes at which the first orders start if each fails with this problem.
fn attempt_minutes(problem: Problem, retry_requested: bool) -> Vec<u64> {
    let mut minutes: Vec<u64> = Vec::new();
    for _ in 0..12 {
        let recent = &minutes[minutes.len().saturating_sub(STORED_FAILURES_MAX)..];
        let next = order_minute(&state_with_failures(
            recent.iter().map(|at| failure_at(*at, problem)).collect(),
            retry_requested,
        ));
        minutes.push(next.max(minutes.last().copied().unwrap_or(0)));
    }
    minutes
}

#[test]
fn retry_delays_grow_and_stay_within_the_rate_limit() {
    use Problem::{Dns, Interrupted, Unreachable};
    assert_eq!(attempt_minutes(Dns, false), [0, 1, 3, 8, 23, 83, 143, 203, 263, 323, 383, 443]);
    // Port 443 is tried immediately.
    assert_eq!(attempt_minutes(Problem::Connection, false)[..8], [0, 0, 1, 3, 8, 23, 83, 143]);
    assert_eq!(attempt_minutes(Problem::Rejected, false)[..4], [0, 60, 180, 420]);
    assert_eq!(order_minute(&state_with_failures(vec![failure_at(0, Dns), failure_at(5, Unreachable)], false)), 6);
    assert_eq!(order_minute(&state_with_failures(vec![failure_at(7, Interrupted)], false)), 7);

    // Manual retries get five attempts, and then at most one every 12 minutes.
    let manual = attempt_minutes(Dns, true);
    assert_eq!(manual[..7], [0, 0, 0, 0, 0, 12, 24]);
    assert!((0..).zip(&manual[4..]).all(|(refills, minute)| *minute >= refills * 12), "{manual:?}");

    assert_eq!(order_minute(&state_with_failures(vec![rate_limited_until(90)], false)), 90);

    // The delay is bounded, so retries neither spin nor stop.
    assert_eq!(order_minute(&state_with_failures(vec![rate_limited_until(0)], false)), 2);
    assert_eq!(
        order_minute(&state_with_failures(vec![rate_limited_until(u64::from(u32::MAX))], false)),
        1 + 7 * 24 * 60
    );
}

/// A state with one service, which has the TOML settings in `service_toml`. The orders for `a.test` had these failures.
fn state_with_service(failures: Vec<CertificateFailure>, service_toml: &str) -> State {
    let mut state = state_with_failures(failures, false);
    state.settings.acme_email = Some("ops@example.test".to_owned());
    state.settings.acme_directory = Some("https://ca.example.test/dir".to_owned());
    let text = format!("[[service]]\nname = \"web\"\nimage = \"a\"\nport = 1\n{service_toml}\n");
    let command = Command::PutServices(put("shop", &text));
    state.apply(1, Entry { at: Timestamp(1), actor: Actor::Orca, source: None, command });
    state
}

fn label(text: &str) -> Label {
    Label::new(text).unwrap()
}

/// The hosts that need a certificate if the only service has these TOML settings.
fn ordered_hosts(service_toml: &str) -> Vec<String> {
    desired_hosts(&state_with_service(vec![], service_toml)).into_iter().collect()
}

/// The challenge type of the next order for a host that has failed with these problems.
fn challenge_after(problems: &[Problem]) -> ChallengeKind {
    let failures = problems.iter().map(|problem| failure_at(0, *problem)).collect();
    select_challenge(&state_with_failures(failures, false), "a.test")
}

fn add_zone(state: &mut State, zone: &str) {
    let provider = DnsProvider::Exec { program: "/hook".to_owned() };
    let zone = DnsZone { zone: zone.to_owned(), provider, name_servers: Vec::new(), propagation_timeout: None };
    state.settings.acme = Some(Box::new(Acme { eab: None, dns: vec![zone] }));
}

/// Stores a certificate from the current CA that expires at this minute.
fn issue(state: &mut State, host: &str, expires: u64) {
    let value = Ciphertext { nonce: OpaqueBytes(vec![]), bytes: OpaqueBytes(vec![]) };
    let issued = IssuedCertificate {
        intermediates: None,
        proxy_key: None,
        chain: "".into(),
        key: SealedValue { key: DataKeyId { scope: Scope::Cluster, version: 1 }, version: 1, value },
        directory: state.settings.acme_directory().to_owned(),
        issuer: "R11".to_owned(),
        not_before: Timestamp(0),
        not_after: Timestamp(expires * 60_000),
        renew_at: Timestamp(expires * 40_000),
    };

    state.certificates.hosts.get_or_insert_default(host.to_owned()).issued = Some(issued);
}

#[test]
fn a_failed_renewal_is_retried_before_the_certificate_expires() {
    let mut state = state_with_failures([200, 201, 203, 208, 260].map(|at| failure_at(at, Problem::Dns)).into(), false);
    assert_eq!(order_minute(&state), 320);
    issue(&mut state, "a.test", 300);
    assert_eq!(order_minute(&state), 270);
}

#[test]
fn a_staging_certificate_never_replaces_a_valid_trusted_one() {
    let mut state = state_with_failures(vec![], true);
    issue(&mut state, "a.test", 900);
    issue(&mut state, "*.b.test", 600);
    state.settings.acme_directory = Some("https://acme-staging-v02.api.letsencrypt.org/directory".to_owned());
    assert_eq!(order_minute(&state), 900, "even on request");
    assert_eq!(order_at(&state, "x.b.test", Timestamp(0)), Some(Timestamp(600 * 60_000)));
    assert_eq!(order_at(&state, "new.test", Timestamp(0)), Some(Timestamp(0)));
    assert!(
        has_trusted_certificate(&state, "a.test", Timestamp(0))
            && has_trusted_certificate(&state, "x.b.test", Timestamp(0))
    );
    assert!(!has_trusted_certificate(&state, "x.b.test", Timestamp(600 * 60_000)));

    issue(&mut state, "a.test", 900);
    assert_eq!(order_minute(&state), 0, "a staging certificate is replaced");
    assert!(!has_trusted_certificate(&state, "a.test", Timestamp(0)));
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
        Tls::Custom { certificate: "${secrets.CERT}".parse().unwrap(), key: "${secrets.KEY}".parse().unwrap() };
    assert_eq!(Vec::from_iter(desired_hosts(&state)), ["a.b.example.com", "a.example.com", "orca.example.com"]);

    state.settings.acme_directory = Some("https://acme-staging-v02.api.letsencrypt.org/directory".to_owned());
    assert_eq!(Vec::from_iter(desired_hosts(&state)), ["a.b.example.com"]);
}

#[test]
fn wildcards_are_ordered_in_configured_zones() {
    let mut state = state_with_failures(vec![], false);
    let text = "[[service]]\nname = \"web\"\nimage = \"a\"\nport = 1\n\
                    domains = [\"a.test\", \"*.a.test\", \"*.b.test\"]\n";
    let command = Command::PutServices(put("shop", text));
    state.apply(1, Entry { at: Timestamp(1), actor: Actor::Orca, source: None, command });
    state.settings.acme_email = Some("ops@example.test".to_owned());
    state.settings.acme_directory = Some("https://ca.example.test/dir".to_owned());
    add_zone(&mut state, "a.test");
    assert_eq!(desired_hosts(&state).into_iter().collect::<Vec<_>>(), ["*.a.test", "a.test"]);
    assert_eq!([select_challenge(&state, "*.a.test"), select_challenge(&state, "a.test")], [ChallengeKind::Dns; 2]);

    let reasons =
        ["a.test", "b.test"].map(|name| untrusted_reason(&state.settings, &spec::Host::Wildcard(name.to_owned())));
    assert_eq!(reasons, [None, Some(UntrustedReason::Wildcard)]);
}

#[test]
fn previews_share_a_wildcard() {
    let mut state = state_with_service(vec![], "domains = [\"pr-1.a.test\", \"pr-2.a.test\", \"pr-1.b.test\"]");
    state.certificates.hosts = Default::default();
    add_zone(&mut state, "a.test");
    assert_eq!(desired_hosts(&state).len(), 3, "an ordinary project");
    let preview =
        Preview { name: label("pr-1"), from: label("blog"), since: Timestamp(0), lifetime: LIFETIME, announced: false };
    state.previews.insert(label("shop"), preview);
    assert_eq!(desired_hosts(&state).into_iter().collect::<Vec<_>>(), ["*.a.test", "pr-1.b.test"]);
    // An earlier certificate is no longer renewed, and must not hide the wildcard.
    issue(&mut state, "pr-1.a.test", 900);
    assert!(obsolete_hosts(&state, Timestamp(1)).is_empty());
    issue(&mut state, "*.a.test", 900);
    assert_eq!(obsolete_hosts(&state, Timestamp(1)), ["pr-1.a.test"]);

    // No wildcard is ordered if a service supplies it.
    let with_supplied_certificate = "[[service]]\nname = \"own\"\nimage = \"a\"\nport = 1\ndomain = \"*.a.test\"\n\
                   tls = { cert = \"${secrets.C}\", key = \"${secrets.K}\" }\n";
    let command = Command::PutServices(put("blog", with_supplied_certificate));
    state.apply(2, Entry { at: Timestamp(1), actor: Actor::Orca, source: None, command });
    assert_eq!(desired_hosts(&state).into_iter().collect::<Vec<_>>(), ["pr-1.b.test"]);
}

#[test]
fn a_preview_that_needs_its_own_certificate_gets_a_note_about_the_weekly_limit() {
    fn note(state: &State) -> Option<String> {
        preview_quota_note(state, &label("shop"), state.services.values().map(DeployedService::spec))
    }

    let mut state = state_with_service(vec![], "domain = \"pr-1.example.com\"");
    state.settings.acme_directory = None;
    let preview =
        Preview { name: label("pr-1"), from: label("blog"), since: Timestamp(0), lifetime: LIFETIME, announced: false };
    state.previews.insert(label("shop"), preview);
    assert!(note(&state).unwrap().starts_with("pr-1.example.com needs its own certificate"));

    let mut with_certificate = state.clone();
    issue(&mut with_certificate, "pr-1.example.com", 900);
    assert_eq!(note(&with_certificate), None);

    add_zone(&mut state, "example.com");
    assert_eq!(note(&state), None);
}

#[test]
fn a_plan_warns_about_a_missing_secret_and_a_missing_email_address() {
    let eab = ExternalAccount { key_id: "1".to_owned(), hmac_key: "${secrets.EAB}".parse().unwrap() };
    let acme = Some(Box::new(Acme { eab: Some(eab), dns: Vec::new() }));
    let messages = crate::warning::render(&warnings(&State::default(), &Settings { acme, ..Settings::default() }));
    assert_eq!(messages.len(), 2, "{messages:?}");
    assert!(
        messages[0].contains("orca secrets set EAB --settings") && messages[1].contains("`acme_email`"),
        "{messages:?}"
    );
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
        record.failures.push_back(CertificateFailure { at, ..failure_at(0, Problem::Dns) });
        if record.failures.len() > STORED_FAILURES_MAX {
            record.failures.pop_front();
        }
    }

    assert!(starts.iter().filter(|at| **at < DAY).count() >= 24, "the first day has hourly orders");
    assert!(starts.windows(2).all(|pair| pair[1] - pair[0] < 2 * DAY));
}

#[test]
fn failures_recorded_by_a_fast_clock_do_not_delay_orders() {
    let failures = (0..3).map(|n| failure_at(1_000_000 + n, Problem::Dns)).collect();
    let state = state_with_service(failures, "domain = \"a.test\"");
    assert_eq!(hosts_due_for_order(&state, Timestamp(10 * 60_000)), ["a.test"]);
    assert_eq!(hosts_due_for_order(&state, Timestamp(1_000_003 * 60_000)), [""; 0]);
}

#[test]
fn certificates_are_ordered_unless_one_is_supplied_or_tls_is_off() {
    let www = "redirects = [{ from = \"www.a.test\", to = \"https://a.test\" }]";
    assert_eq!(ordered_hosts(&format!("domains = [\"a.test\", \"*.a.test\"]\n{www}")), ["a.test", "www.a.test"]);
    assert_eq!(ordered_hosts("domain = \"a.test\"\ntls = \"off\""), [""; 0]);
    assert_eq!(ordered_hosts("routes = [\"/*\"]"), [""; 0]);

    let mut state = state_with_service(vec![], "domain = \"a.test\"\nroutes = [\"/a\"]");
    let with_supplied_certificate = "[[service]]\nname = \"own\"\nimage = \"a\"\nport = 1\ndomain = \"a.test\"\n\
                   tls = { cert = \"${secrets.C}\", key = \"${secrets.K}\" }\n";
    let command = Command::PutServices(put("blog", with_supplied_certificate));
    state.apply(2, Entry { at: Timestamp(1), actor: Actor::Orca, source: None, command });
    state.settings.domain = Some("orca.test".to_owned());
    assert_eq!(desired_hosts(&state).into_iter().collect::<Vec<_>>(), ["orca.test"]);
}

#[test]
fn an_unused_host_is_forgotten_when_its_record_has_expired() {
    let after_one_hour = Timestamp(3_600_000);
    let state = state_with_service(vec![failure_at(0, Problem::Dns)], "domain = \"b.test\"");
    assert_eq!(obsolete_hosts(&state, Timestamp(1)), [""; 0], "adding the host again must not bypass the backoff");
    assert_eq!(obsolete_hosts(&state, after_one_hour), ["a.test"]);
    assert_eq!(obsolete_hosts(&state_with_service(vec![], "domain = \"a.test\""), after_one_hour), [""; 0]);
}

#[test]
fn the_challenge_alternates_between_ports_after_connection_failures() {
    use Problem::{Connection, Dns, Interrupted};
    assert_eq!(challenge_after(&[]), ChallengeKind::Http);
    assert_eq!(challenge_after(&[Connection]), ChallengeKind::Tls);
    assert_eq!(challenge_after(&[Connection, Connection]), ChallengeKind::Http);
    assert_eq!(challenge_after(&[Connection, Interrupted]), ChallengeKind::Http);
    assert_eq!(challenge_after(&[Connection, Dns]), ChallengeKind::Http);
}

#[test]
fn the_acknowledged_challenge_of_an_earlier_order_does_not_count_as_served() {
    let now = Timestamp(1);
    let mut state = State::default();
    apply(&mut state, Command::Admit(NewNode::server("n1", "", SealingPublicKey(OpaqueBytes(Vec::new())))));
    let challenge = Challenge { token: "earlier".to_owned(), authorization: "earlier.key".to_owned() };
    let order = Order { started_at: now, challenge: Some((challenge, state.generation)) };
    state.certificates.hosts.get_or_insert_default("a.test".to_owned()).order = Some(order);

    let mut inventory = Inventory::new(now);
    let report = NodeReport { at: now, acknowledged: (Default::default(), state.generation), ..NodeReport::default() };
    inventory.record(*state.nodes.keys().next().unwrap(), report, now);
    let sent_versions = &SortedMap::new();
    let view = View { state: &state, inventory: &inventory, sent_versions, recent_traffic: &SortedMap::new(), now };

    assert!(is_challenge_served(view, "a.test", "earlier"));
    assert!(!is_challenge_served(view, "a.test", "current"));
}

#[test]
fn a_renewal_time_is_kept_while_it_is_in_the_suggested_window() {
    let start = Timestamp(1_000);
    let end = Timestamp(3_000);
    assert_eq!(renewal_time_in_window(start, end, None, 0), start);
    assert_eq!(renewal_time_in_window(start, end, None, u32::MAX), end);
    assert_eq!(renewal_time_in_window(start, end, Some(Timestamp(1_500)), u32::MAX), Timestamp(1_500));
    assert_eq!(renewal_time_in_window(start, end, Some(Timestamp(9_000)), u32::MAX / 2).0 / 100, 19);
    // The window has passed, so the certificate must be replaced now.
    assert_eq!(renewal_time_in_window(start, start, Some(end), 7), start);
}

#[test]
fn names_that_a_ca_cannot_validate_are_not_public() {
    let lets_encrypt = Settings::default();
    let private_ca = Settings { acme_directory: Some("https://ca.example.test/dir".to_owned()), ..Settings::default() };
    for (host, is_public_for_lets_encrypt, is_public_for_private_ca) in [
        ("shop.example.com", true, true),
        ("shop.test", false, true),
        ("shop.localhost", false, false),
        ("localhost", false, false),
        ("10.0.0.5", false, false),
        ("box", false, false),
    ] {
        assert_eq!(
            (is_public(host, &lets_encrypt), is_public(host, &private_ca)),
            (is_public_for_lets_encrypt, is_public_for_private_ca),
            "{host}"
        );
    }
}
