//! Identifies the operator's firewalls from their chains, so that a finding can print the right command. Their rules are
//! not evaluated: whether traffic is blocked is measured.

use std::fs;
use std::time::Duration;

use orca_dataplane::bridges::OutboundCounts;
use orca_dataplane::nftables::{Family, FilterChain, Hook};
use orca_model::report::host_network::Firewall;
use orca_model::time::Timestamp;

/// Limits the size of a report.
const FIREWALLS_MAX: usize = 8;
/// One packet may be between the two counters when they are read. A client repeats a dropped one.
const DROPPED_PACKETS_MIN: u64 = 2;
/// How long connections count as blocked after the last attempt, unless one succeeds.
const BLOCKED_PERIOD: Duration = Duration::from_secs(120);

/// Detects that the host drops all outbound connections of containers.
#[derive(Debug, Default)]
pub struct OutboundMonitor {
    /// The counts when a connection last passed, or when a drop was last noticed.
    baseline: OutboundCounts,
    dropped_at: Option<Timestamp>,
}

impl OutboundMonitor {
    pub fn record(&mut self, counts: OutboundCounts, now: Timestamp) {
        // A new table counts from zero.
        if counts.attempted < self.baseline.attempted || counts.forwarded < self.baseline.forwarded {
            self.baseline = OutboundCounts::default();
        }

        if counts.forwarded > self.baseline.forwarded {
            *self = OutboundMonitor { baseline: counts, dropped_at: None };
        } else if counts.attempted >= self.baseline.attempted + DROPPED_PACKETS_MIN {
            *self = OutboundMonitor { baseline: counts, dropped_at: Some(now) };
        }
    }

    pub fn is_blocked(&self, now: Timestamp) -> bool {
        self.dropped_at.is_some_and(|at| now.since(at) < BLOCKED_PERIOD)
    }
}

pub fn is_ufw_enabled() -> bool {
    fs::read_to_string("/etc/ufw/ufw.conf").is_ok_and(|text| text.lines().any(|line| line.trim() == "ENABLED=yes"))
}

/// The firewalls that may drop incoming IPv4 packets.
pub fn input_firewalls(chains: &[FilterChain], is_ufw_enabled: bool, is_legacy: bool) -> Vec<Firewall> {
    let filtering = select(chains, Family::Ipv4, Hook::Input).filter(|chain| chain.drops_by_default || chain.has_rules);
    identify_all(filtering, is_ufw_enabled, is_legacy)
}

/// The firewalls that may drop forwarded IPv6 packets by default.
pub fn ipv6_forward_firewalls(chains: &[FilterChain], is_ufw_enabled: bool, is_legacy: bool) -> Vec<Firewall> {
    let dropping = select(chains, Family::Ipv6, Hook::Forward).filter(|chain| chain.drops_by_default);
    identify_all(dropping, is_ufw_enabled, is_legacy)
}

fn select(chains: &[FilterChain], family: Family, hook: Hook) -> impl Iterator<Item = &FilterChain> {
    chains.iter().filter(move |chain| chain.hook == hook && [family, Family::Inet].contains(&chain.table.family))
}

/// The rules of iptables-legacy cannot be seen, so it is always included.
fn identify_all<'a>(
    chains: impl Iterator<Item = &'a FilterChain>,
    is_ufw_enabled: bool,
    is_legacy: bool,
) -> Vec<Firewall> {
    let found = chains.map(identify).chain(is_legacy.then_some(Firewall::Iptables));

    let mut firewalls = Vec::new();
    for firewall in found {
        let firewall = if is_ufw_enabled && firewall == Firewall::Iptables { Firewall::Ufw } else { firewall };
        if !firewalls.contains(&firewall) && firewalls.len() < FIREWALLS_MAX {
            firewalls.push(firewall);
        }
    }

    firewalls
}

/// The firewalls that drop forwarded IPv4 packets by default. Docker sets that policy in iptables, and allows its networks.
pub fn forward_firewalls(chains: &[FilterChain], has_docker_rules: bool) -> Vec<Firewall> {
    let dropping = select(chains, Family::Ipv4, Hook::Forward).filter(|chain| chain.drops_by_default).map(identify);
    dropping.filter(|firewall| !has_docker_rules || *firewall != Firewall::Iptables).take(FIREWALLS_MAX).collect()
}

fn identify(FilterChain { table, name, .. }: &FilterChain) -> Firewall {
    match (table.family, table.name.as_str(), name.as_str()) {
        (Family::Ipv4 | Family::Ipv6, "filter", "INPUT" | "FORWARD") => Firewall::Iptables,
        (_, "firewalld", _) => Firewall::Firewalld,
        _ => Firewall::Nftables {
            family: table.family.name().to_owned(),
            table: table.name.clone(),
            chain: name.clone(),
        },
    }
}

#[cfg(test)]
mod tests {
    use orca_dataplane::nftables::Table;

    use super::*;

    fn dropping_chain(family: Family, table: &str, name: &str, hook: Hook) -> FilterChain {
        let table = Table::new(family, table);
        FilterChain { table, name: name.to_owned(), hook, drops_by_default: true, has_rules: false }
    }

    #[test]
    fn a_chain_is_attributed_to_the_program_that_manages_it() {
        let chains = [
            dropping_chain(Family::Ipv4, "filter", "INPUT", Hook::Input),
            dropping_chain(Family::Ipv4, "filter", "FORWARD", Hook::Forward),
            dropping_chain(Family::Ipv6, "filter", "FORWARD", Hook::Forward),
            dropping_chain(Family::Ipv6, "own", "input", Hook::Input),
            dropping_chain(Family::Inet, "firewalld", "filter_INPUT", Hook::Input),
            dropping_chain(Family::Inet, "filter", "forward", Hook::Forward),
            FilterChain { drops_by_default: false, ..dropping_chain(Family::Inet, "filter", "input", Hook::Input) },
        ];
        let nftables =
            Firewall::Nftables { family: "inet".to_owned(), table: "filter".to_owned(), chain: "forward".to_owned() };

        assert_eq!(input_firewalls(&chains, false, true), [Firewall::Iptables, Firewall::Firewalld]);
        assert_eq!(input_firewalls(&chains, true, false), [Firewall::Ufw, Firewall::Firewalld]);
        assert_eq!(forward_firewalls(&chains, false), [Firewall::Iptables, nftables.clone()]);
        assert_eq!(ipv6_forward_firewalls(&chains, true, false), [Firewall::Ufw, nftables.clone()]);
        assert_eq!(ipv6_forward_firewalls(&chains[..2], false, false), []);
        assert_eq!(forward_firewalls(&chains, true), [nftables]);
    }

    #[test]
    fn connections_count_as_blocked_until_one_passes() {
        let mut monitor = OutboundMonitor::default();
        let now = Timestamp(1_000);

        for (attempted, forwarded, is_blocked) in
            [(9, 1, false), (10, 1, false), (11, 1, true), (1, 1, false), (3, 1, true)]
        {
            monitor.record(OutboundCounts { attempted, forwarded }, now);
            assert_eq!(monitor.is_blocked(now), is_blocked, "{attempted} attempted, {forwarded} forwarded");
        }
        assert!(!monitor.is_blocked(now + BLOCKED_PERIOD));
    }
}
