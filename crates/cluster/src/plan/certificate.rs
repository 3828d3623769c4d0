//! Which hosts need a certificate from the ACME CA, and which orders to start now. Each host's
//! [record](orca_model::certificate::HostCertificate::order_at) determines the backoff after a failure.

use std::collections::BTreeSet;
use std::time::Duration;

use orca_model::certificate::{Account, HostCertificate, InternalCredentials, Issued, Untrusted};
use orca_model::spec;
use orca_model::spec::edge::Tls;
use orca_model::spec::{Service, Settings};
use orca_model::state::{Deployed, State};
use orca_model::time::Timestamp;

use crate::view::View;

/// How long a failure is remembered of a host that nobody names any more: a new try must not come sooner for it.
const FAILURE_KEPT: Duration = Duration::from_secs(60 * 60);
/// Orders at the same time. Each takes seconds, and an authority has others to serve.
pub const ORDERS_MAX: usize = 4;

/// The hosts that are to have a certificate which clients trust: those that services name, and the cluster's own.
pub fn wanted(state: &State) -> BTreeSet<&str> {
    if state.settings.acme_email.is_none() {
        return BTreeSet::new();
    }
    let services = state.services.values().filter(|deployed| deployed.removal.is_none());
    let services: Vec<&Service> = services.map(Deployed::spec).collect();
    let own = own_hosts(services.iter().copied());
    let automatic = services.into_iter().filter(|spec| spec.edge.tls == Tls::Auto);
    let hosts = automatic.flat_map(|spec| &spec.routes).map(|route| &route.host);
    let hosts = hosts.filter(|host| !own.contains(host)).filter_map(|host| match host {
        spec::Host::Exact(name) => Some(name.as_str()),
        spec::Host::Wildcard(_) | spec::Host::Any => None,
    });
    hosts.chain(state.settings.domain.as_deref()).filter(|host| is_public(host, &state.settings)).collect()
}

/// Why clients will not trust what this host shows, if nobody brings a certificate for it. What is local is for the
/// edge's own authority.
pub fn untrusted(settings: &Settings, host: &spec::Host) -> Option<Untrusted> {
    let (spec::Host::Exact(name) | spec::Host::Wildcard(name)) = host else { return None };
    let is_public = is_public(name, settings);
    match host {
        _ if name == "localhost" || name.ends_with(".localhost") => None,
        spec::Host::Wildcard(_) => Some(Untrusted::Wildcard),
        _ if settings.acme_email.is_none() => is_public.then_some(Untrusted::NoEmail),
        _ => (!is_public).then_some(Untrusted::NotPublic),
    }
}

/// The hosts that services bring a certificate for. What another service of such a host says makes no difference.
pub fn own_hosts<'a>(services: impl IntoIterator<Item = &'a Service>) -> BTreeSet<&'a spec::Host> {
    let bring = services.into_iter().filter(|spec| matches!(spec.edge.tls, Tls::Own { .. }));
    bring.flat_map(|spec| &spec.routes).map(|route| &route.host).collect()
}

/// Whether an authority can be asked about this name at all. Let's Encrypt is asked only about names that can exist for
/// everyone (RFC 6761, RFC 6762, RFC 8375, RFC 9476); an authority of one's own may know others.
pub fn is_public(host: &str, settings: &Settings) -> bool {
    const RESERVED: [&str; 7] = ["test", "example", "invalid", "local", "internal", "home.arpa", "onion"];
    let is_below = |top: &str| host.strip_suffix(top).is_some_and(|rest| rest.ends_with('.'));
    let is_numeric = host.rsplit('.').next().is_some_and(|last| last.bytes().all(|byte| byte.is_ascii_digit()));
    let is_lets_encrypt = settings.acme_directory().contains("letsencrypt.org");
    let is_reserved = is_lets_encrypt && RESERVED.into_iter().any(is_below);
    host.contains('.') && !is_numeric && !is_below("localhost") && !is_reserved
}

/// The hosts for which an order should begin now, those first that have waited longest.
pub fn due(state: &State, wall: Timestamp) -> Vec<&str> {
    // The first order makes the account that all others use.
    let places = if account(state).is_some() { ORDERS_MAX } else { 1 };
    let free = places.saturating_sub(under_way(state).count());
    let order = |host| Some((order_at(state, host, wall)?, host));
    let mut due: Vec<_> = wanted(state).into_iter().filter_map(order).collect();
    due.retain(|(at, _)| *at <= wall);
    due.sort();
    due.into_iter().take(free).map(|(_, host)| host).collect()
}

/// The hosts whose order has begun. One that nobody carries out any more was interrupted.
pub fn under_way(state: &State) -> impl Iterator<Item = &str> {
    state.certificates.hosts.iter().filter(|(_, record)| record.order.is_some()).map(|(host, _)| host.as_str())
}

/// The account to order with; none if it has yet to be made, or the settings name another authority or address by now.
pub fn account(state: &State) -> Option<&Account> {
    let settings = &state.settings;
    let is_theirs = |account: &&Account| {
        account.directory == settings.acme_directory() && Some(&account.email) == settings.acme_email.as_ref()
    };
    state.certificates.account.as_ref().filter(is_theirs)
}

/// What the proxies have of their own, if it serves for the settings of now.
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
}

/// Port 80 first; where that cannot be reached, port 443, and so on by turns.
pub fn proof(state: &State, host: &str) -> ChallengeKind {
    let record = state.certificates.hosts.get(host);
    if record.is_some_and(HostCertificate::has_another_port) { ChallengeKind::Tls } else { ChallengeKind::Http }
}

/// When to renew where the authority suggests nothing: after two thirds of the certificate's life.
pub fn renewal(not_before: Timestamp, not_after: Timestamp) -> Timestamp {
    not_before + not_after.since(not_before) * 2 / 3
}

/// When to renew within the window that the authority suggests (RFC 9773, section 4.2). A time that was chosen before stays
/// as long as the window still has it. `chance` is a random number: the authority wants its clients spread.
pub fn renewal_within(start: Timestamp, end: Timestamp, before: Option<Timestamp>, chance: u32) -> Timestamp {
    let is_within = |at: &Timestamp| (start..=end).contains(at);
    let share = end.since(start).as_millis() * u128::from(chance) / u128::from(u32::MAX);
    before.filter(is_within).unwrap_or(start + Duration::from_millis(u64::try_from(share).unwrap_or(0)))
}

/// The certificates about whose renewal the authority may be asked: those that it has issued and that will be renewed.
pub fn renewable(state: &State) -> impl Iterator<Item = (&str, &Issued)> {
    let issued = wanted(state).into_iter().filter_map(|host| {
        let record = state.certificates.hosts.get(host)?;
        Some((host, record.issued.as_ref()?))
    });
    issued.filter(|(_, issued)| issued.directory == state.settings.acme_directory())
}

/// The hosts to forget: no service names them any more, and their certificate is over. Until then it is kept, for a
/// service that comes back must not cost another order.
pub fn forgotten(state: &State, wall: Timestamp) -> Vec<&str> {
    let wanted = wanted(state);
    let is_over = |record: &HostCertificate| {
        let failed = record.failures.back().is_some_and(|last| wall < last.at + FAILURE_KEPT);
        record.order.is_none() && !failed && record.issued.as_ref().is_none_or(|issued| issued.not_after <= wall)
    };
    let hosts = state.certificates.hosts.iter();
    let hosts = hosts.filter(|(host, record)| !wanted.contains(host.as_str()) && is_over(record));
    hosts.map(|(host, _)| host.as_str()).collect()
}

/// When the next of them will be.
pub fn deadline(state: &State, wall: Timestamp) -> Option<Timestamp> {
    wanted(state).into_iter().filter_map(|host| order_at(state, host, wall)).filter(|at| *at > wall).min()
}

/// When an order for this host should begin by a clock that shows `wall`; nothing while there is one.
pub fn order_at(state: &State, host: &str, wall: Timestamp) -> Option<Timestamp> {
    let record = state.certificates.hosts.get(host);
    record.map_or(Some(Timestamp::default()), |record| record.order_at(state.settings.acme_directory(), wall))
}

/// Whether every proxy shows what proves that this host is ours. Only then is the authority asked to look: it looks once.
pub fn is_shown(view: View<'_>, host: &str) -> bool {
    let order = view.state.certificates.hosts.get(host).and_then(|record| record.order.as_ref());
    let shown = order.and_then(|order| order.challenge.as_ref());
    shown.is_some_and(|(_, generation)| view.acknowledged_by_heard(*generation))
}

#[cfg(test)]
mod tests {
    use orca_model::certificate::{CertificateFailure, Problem};
    use orca_model::command::{Command, Entry};
    use orca_model::event::Actor;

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

    /// The minute at which an order begins.
    fn minute(state: &State) -> u64 {
        order_at(state, "a.test", Timestamp(u64::MAX)).unwrap().0 / 60_000
    }

    #[test]
    fn pauses_grow_and_nobody_gets_past_the_limit() {
        use Problem::{Dns, Interrupted, Unreachable};
        assert_eq!(minute(&state(vec![failed(0, Dns)], false)), 60);
        assert_eq!(minute(&state(vec![failed(0, Dns), failed(60, Dns)], false)), 180);
        assert_eq!(minute(&state((0..8).map(|n| failed(n * 2000, Dns)).collect(), false)), 14_000 + 24 * 60);
        assert_eq!(minute(&state(vec![failed(0, Dns), failed(5, Unreachable)], false)), 6);
        assert_eq!(minute(&state(vec![failed(7, Interrupted)], false)), 7);
        // After a retry by hand there is no pause, unless three tries have failed.
        assert_eq!(minute(&state(vec![failed(1, Dns), failed(2, Dns)], true)), 0);
        assert_eq!(minute(&state(vec![failed(1, Dns), failed(2, Dns), failed(3, Interrupted)], true)), 61);
        // Port 443 has its turn at once.
        assert_eq!(minute(&state(vec![failed(9, Problem::Connection)], false)), 9);
        assert_eq!(minute(&state(vec![failed(8, Problem::Connection), failed(9, Problem::Connection)], false)), 69);
        let told = |minute| CertificateFailure {
            retry_at: Some(Timestamp(minute * 60_000)),
            ..failed(1, Problem::RateLimited)
        };
        assert_eq!(minute(&state(vec![told(90)], false)), 90);
        // Neither at once, again and again, nor never.
        assert_eq!(minute(&state(vec![told(0)], false)), 2);
        assert_eq!(minute(&state(vec![told(u64::from(u32::MAX))], false)), 1 + 7 * 24 * 60);
    }

    /// A service of this domain, whose orders have failed so; nothing else.
    fn ordering(failures: Vec<CertificateFailure>, keys: &str) -> State {
        let mut state = state(failures, false);
        state.settings.acme_email = Some("ops@example.test".to_owned());
        state.settings.acme_directory = Some("https://ca.example.test/dir".to_owned());
        let text = format!("[[service]]\nname = \"web\"\nimage = \"a\"\nport = 1\n{keys}\n");
        let command = Command::PutServices(put("shop", &text));
        state.apply(1, Entry { at: Timestamp(1), actor: Actor::Orca, source: None, command });
        state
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
        let orders = |keys: &str| wanted(&ordering(vec![], keys)).into_iter().map(str::to_owned).collect::<Vec<_>>();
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
        // A window that is over: the certificate is to be replaced now.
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
