//! Decides when to check that a host reaches this cluster after a failed validation, and when to order again early.
//! A check only shortens the backoff: with split DNS or without hairpin NAT it fails although the CA would succeed.

use std::net::{IpAddr, SocketAddr};
use std::time::Duration;

use orca_model::certificate::{Challenge, HostCertificate, Problem};
use orca_model::collections::{SortedMap, SortedSet};
use orca_model::id::NodeId;
use orca_model::network::nat::host_of;
use orca_model::state::{Node, State};
use orca_model::time::Timestamp;

/// The key of the check among the proxies' challenges. It cannot be the name of a real host (RFC 6761).
pub const CHECK_HOST: &str = "reachability.invalid";

const INTERVAL: Duration = Duration::from_secs(5);
/// The interval once a host has been failing for [`SLOW_AFTER`].
const SLOW_INTERVAL: Duration = Duration::from_secs(60);
const SLOW_AFTER: Duration = Duration::from_secs(30 * 60);
/// The delay before a second early order. The CA's resolver may have had the previous address during the first.
const SECOND_ORDER_AFTER: Duration = Duration::from_secs(5 * 60);
const CONCURRENT_CHECKS: usize = 8;

/// The checks of one term of leadership. Times are monotonic.
#[derive(Debug, Default)]
pub struct Reachability {
    checks: SortedMap<String, Check>,
    dead_nodes: SortedSet<NodeId>,
}

#[derive(Debug)]
struct Check {
    failing_since: Timestamp,
    /// `None` while the check is running.
    next_at: Option<Timestamp>,
    passed: bool,
    /// When to order once more if the check still passes.
    second_order: Option<Timestamp>,
}

impl Reachability {
    /// Updates the checks from the state. `needed_hosts` has the hosts that need a certificate. Returns those to order
    /// again because a node has returned.
    pub fn handle_state(&mut self, state: &State, needed_hosts: &SortedSet<String>, now: Timestamp) -> Vec<String> {
        let hosts: SortedSet<&String> = failing_hosts(state).filter(|host| needed_hosts.contains(*host)).collect();
        self.checks.retain(|host, _| hosts.contains(host));
        for host in hosts {
            let check = Check { failing_since: now, next_at: Some(now + INTERVAL), passed: false, second_order: None };
            self.checks.entry(host.clone()).or_insert(check);
        }

        let has_returned = self.dead_nodes.iter().any(|id| state.nodes.get(id).is_some_and(|node| !node.dead));
        self.dead_nodes = state.nodes.iter().filter(|(_, node)| node.dead).map(|(id, _)| *id).collect();
        self.checks.keys().filter(|host| has_returned && is_in_backoff(state, host)).cloned().collect()
    }

    /// The next host to check now.
    pub fn poll_check(&mut self, now: Timestamp) -> Option<String> {
        let due = self.poll_timeout().filter(|at| *at <= now)?;
        let (host, check) = self.checks.iter_mut().find(|(_, check)| check.next_at == Some(due))?;
        check.next_at = None;
        Some(host.clone())
    }

    pub fn poll_timeout(&self) -> Option<Timestamp> {
        let running = self.checks.values().filter(|check| check.next_at.is_none()).count();
        self.checks.values().filter_map(|check| check.next_at).min().filter(|_| running < CONCURRENT_CHECKS)
    }

    /// Records the result of a check, and returns whether to order now. A check that begins to pass starts at most
    /// two orders, because a firewall may block the CA and not this node.
    pub fn handle_result(&mut self, state: &State, host: &str, passed: bool, now: Timestamp) -> bool {
        let Some(check) = self.checks.get_mut(host) else { return false };
        check.next_at = Some(now + if now.since(check.failing_since) < SLOW_AFTER { INTERVAL } else { SLOW_INTERVAL });
        // An order in progress may have been validated before the host became reachable.
        if !is_in_backoff(state, host) {
            return false;
        }

        let had_passed = std::mem::replace(&mut check.passed, passed);
        if passed && !had_passed {
            check.second_order = Some(now + SECOND_ORDER_AFTER);
            return true;
        }

        passed && check.second_order.take_if(|at| *at <= now).is_some()
    }

    /// Whether the host has passed a check that no order has followed yet, so that the order should use port 80.
    pub fn prefers_http(&self, state: &State, host: &str) -> bool {
        let is_requested = state.certificates.hosts.get(host).is_some_and(|record| record.retry_requested);
        is_requested && self.checks.get(host).is_some_and(|check| check.passed)
    }
}

/// The hosts at which the CA did not reach this cluster.
fn failing_hosts(state: &State) -> impl Iterator<Item = &String> {
    let hosts = state.certificates.hosts.iter();
    hosts
        .filter(|(host, record)| has_reachability_failure(record) && state.settings.dns_zone(host).is_none())
        .map(|(host, _)| host)
}

/// Whether the last order failed because the CA's validation request did not reach this cluster.
fn has_reachability_failure(record: &HostCertificate) -> bool {
    let problem = record.last_failure().map(|failure| failure.problem);
    matches!(problem, Some(Problem::Dns | Problem::Connection | Problem::WrongResponse))
}

/// Whether the CA did not reach this host, and no new order is in progress.
fn is_in_backoff(state: &State, host: &str) -> bool {
    state.certificates.hosts.get(host).is_some_and(|record| record.order.is_none() && has_reachability_failure(record))
}

/// The response that identifies this cluster. The proxies serve it like an HTTP-01 challenge while a host is failing
/// or attached, so that it takes the same path through a CDN.
pub fn challenge(state: &State) -> Option<Challenge> {
    if state.domains.is_empty() {
        failing_hosts(state).next()?;
    }
    let authorization = format!("orca-check.{}", state.cluster.as_ref()?.id);
    Some(Challenge { token: "orca-check".to_owned(), authorization })
}

/// The IP address with which a node joined. `None` if it joined with a name.
pub fn address(node: &Node) -> Option<IpAddr> {
    host_of(&node.address).parse::<IpAddr>().ok().map(|address| address.to_canonical())
}

/// The dead nodes that have one of these addresses, or an address in the error message `detail`, as `name (address)`.
pub fn dead_nodes(state: &State, resolved: &[IpAddr], detail: &str) -> Vec<String> {
    let words = detail.split(|c: char| !(c.is_ascii_hexdigit() || matches!(c, '.' | ':')));
    let mentioned = words.filter_map(|word| {
        let word = word.trim_end_matches(['.', ':']);
        word.parse::<IpAddr>().ok().or_else(|| word.parse::<SocketAddr>().ok().map(|address| address.ip()))
    });

    let addresses: SortedSet<IpAddr> = mentioned.chain(resolved.iter().copied()).collect();
    let matching = state.nodes.values().filter(|node| node.dead).filter_map(|node| {
        let address = address(node).filter(|address| addresses.contains(address))?;
        Some(format!("{} ({address})", node.name))
    });
    matching.collect()
}

#[cfg(test)]
mod tests {
    use orca_model::certificate::{CertificateFailure, Order};
    use orca_model::secret::{OpaqueBytes, SealingPublicKey};
    use orca_model::state::{Availability, NodeRole};

    use super::*;

    const HOST: &str = "shop.example.com";

    fn state_with_failure(problem: Problem) -> State {
        let mut state = State::default();
        let failure = CertificateFailure { at: Timestamp(0), problem, detail: String::new(), retry_at: None };
        let record = HostCertificate { failures: [failure].into(), ..HostCertificate::default() };
        state.certificates.hosts.insert(HOST.to_owned(), record);
        state
    }

    fn set_node(state: &mut State, address: &str, dead: bool) {
        let node = Node {
            name: "n2".to_owned(),
            address: address.to_owned(),
            sealing_key: SealingPublicKey(OpaqueBytes(Vec::new())),
            admitted: Timestamp(0),
            dead,
            role: NodeRole::Server,
            availability: Availability::Serve,
            root: None,
            witness: false,
        };

        state.nodes.insert(NodeId(2), node);
    }

    fn needed_hosts() -> SortedSet<String> {
        SortedSet::from([HOST.to_owned()])
    }

    /// Runs the next check, and returns whether it starts an order.
    fn check(checks: &mut Reachability, state: &State, passed: bool) -> bool {
        let now = checks.poll_timeout().unwrap();
        assert_eq!(checks.poll_check(now).as_deref(), Some(HOST));
        assert_eq!(checks.poll_check(now), None);
        checks.handle_result(state, HOST, passed, now)
    }

    #[test]
    fn an_order_starts_once_when_the_check_begins_to_pass() {
        let state = state_with_failure(Problem::Dns);
        let mut checks = Reachability::default();
        assert!(checks.handle_state(&state, &needed_hosts(), Timestamp(0)).is_empty());
        assert_eq!(checks.poll_check(Timestamp(0)), None);
        let orders = [false, true, true, false, true].map(|passed| check(&mut checks, &state, passed));
        assert_eq!(orders, [false, true, false, false, true]);
    }

    #[test]
    fn a_failed_early_order_is_repeated_once() {
        let state = state_with_failure(Problem::Dns);
        let mut checks = Reachability::default();
        checks.handle_state(&state, &needed_hosts(), Timestamp(0));
        let orders: Vec<usize> = (0..200).filter(|_| check(&mut checks, &state, true)).collect();
        assert_eq!(orders, [0, 60]);
    }

    #[test]
    fn a_check_that_passes_during_an_order_counts_after_that_order_fails() {
        let mut state = state_with_failure(Problem::Dns);
        let mut checks = Reachability::default();
        state.certificates.hosts.get_mut(HOST).unwrap().order =
            Some(Order { started_at: Timestamp(0), challenge: None });
        checks.handle_state(&state, &needed_hosts(), Timestamp(0));
        assert!(!check(&mut checks, &state, true));
        assert!(check(&mut checks, &state_with_failure(Problem::Dns), true));
    }

    #[test]
    fn other_failures_and_unused_hosts_are_not_checked() {
        for (problem, needed_hosts) in [(Problem::RateLimited, needed_hosts()), (Problem::Dns, SortedSet::new())] {
            let mut checks = Reachability::default();
            checks.handle_state(&state_with_failure(problem), &needed_hosts, Timestamp(0));
            assert_eq!(checks.poll_timeout(), None);
        }
    }

    #[test]
    fn an_order_starts_when_a_node_returns() {
        let mut state = state_with_failure(Problem::Connection);
        let mut checks = Reachability::default();
        let orders = [false, true, false, false].map(|dead| {
            set_node(&mut state, "192.0.2.7:6880", dead);
            checks.handle_state(&state, &needed_hosts(), Timestamp(0)).len()
        });
        assert_eq!(orders, [0, 0, 1, 0]);
    }

    #[test]
    fn a_dead_node_is_named_if_the_host_has_its_address() {
        let mut state = State::default();
        set_node(&mut state, "192.0.2.7:6880", true);
        for detail in ["192.0.2.7: Fetching http://a.test/: Timeout", "dial tcp 192.0.2.7:80: connect: no route"] {
            assert_eq!(dead_nodes(&state, &[], detail), ["n2 (192.0.2.7)"], "{detail}");
        }

        assert_eq!(dead_nodes(&state, &["192.0.2.7".parse().unwrap()], ""), ["n2 (192.0.2.7)"]);
        assert!(dead_nodes(&state, &[], "192.0.2.77: Timeout").is_empty());

        set_node(&mut state, "[2001:db8::7]:6880", true);
        assert_eq!(dead_nodes(&state, &[], "dial tcp [2001:db8::7]:80: timeout"), ["n2 (2001:db8::7)"]);

        set_node(&mut state, "192.0.2.7:6880", false);
        assert!(dead_nodes(&state, &[], "192.0.2.7: Timeout").is_empty());
    }
}
