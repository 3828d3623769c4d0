//! The nftables rules that keep containers with `internet = false` from opening connections to anything but services:
//!
//! ```text
//! ct direction reply accept
//! ip daddr SERVICE_RANGE accept
//! ip saddr SUBNET ip daddr CONTAINERS_OF_SUBNET accept
//! ip saddr BLOCKED drop
//! ```
//!
//! Packets for the project's containers on other nodes never reach these rules, because the [tunnel](crate::tunnel) takes
//! them from the container's device. The table outlives the process, so containers stay confined while Orca is stopped.

use std::net::Ipv4Addr;
use std::ops::RangeInclusive;

use ipnet::Ipv4Net;
use orca_model::collections::SortedSet;

use crate::nftables::{Action, Condition, Family, Hook, Ruleset, Table};

const CHAIN: &str = "egress";
/// After connection tracking, and before Docker's address translation. Prerouting covers both the host and other machines.
const PRIORITY: i32 = -140;

#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct EgressRules {
    /// The source addresses of the restricted containers.
    pub blocked: SortedSet<Ipv4Net>,
    /// The subnets of those containers, within which they may connect.
    pub subnets: SortedSet<Ipv4Net>,
    /// The virtual addresses of services, if this node serves them.
    pub service_range: Option<Ipv4Net>,
}

impl EgressRules {
    /// The contents of the cluster's table. Without a blocked address, it is empty.
    pub fn ruleset(&self, cluster: &str) -> Ruleset {
        let mut ruleset = Ruleset::new(table(cluster));
        if self.blocked.is_empty() {
            return ruleset;
        }

        ruleset.add_base_chain(CHAIN, Hook::Prerouting, PRIORITY);
        ruleset.add_rule(CHAIN, &[Condition::Reply], Action::Accept);
        if let Some(range) = self.service_range {
            ruleset.add_rule(CHAIN, &[Condition::Destination(all_addresses(range))], Action::Accept);
        }

        // With `br_netfilter`, packets between the containers of one bridge pass the chain too.
        for subnet in &self.subnets {
            let conditions =
                [Condition::Source(all_addresses(*subnet)), Condition::Destination(container_addresses(*subnet))];
            ruleset.add_rule(CHAIN, &conditions, Action::Accept);
        }

        for source in &self.blocked {
            ruleset.add_rule(CHAIN, &[Condition::Source(all_addresses(*source))], Action::Drop);
        }

        ruleset
    }
}

fn table(cluster: &str) -> Table {
    Table::new(Family::Ipv4, format!("orca-egress-{cluster}"))
}

fn all_addresses(network: Ipv4Net) -> RangeInclusive<Ipv4Addr> {
    network.network()..=network.broadcast()
}

/// Excludes the first address, which is the host's.
fn container_addresses(subnet: Ipv4Net) -> RangeInclusive<Ipv4Addr> {
    Ipv4Addr::from_bits(subnet.network().to_bits().saturating_add(2))..=subnet.broadcast()
}
