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

use std::collections::BTreeSet;
use std::io;
use std::net::Ipv4Addr;
use std::ops::RangeInclusive;

use ipnet::Ipv4Net;

use crate::nftables::{self, Condition, Message, Verdict};

const CHAIN: &str = "egress";
/// After connection tracking, and before Docker's address translation. Prerouting covers both the host and other machines.
const PRIORITY: i32 = -140;

#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct EgressRules {
    /// The source addresses of the restricted containers.
    pub blocked: BTreeSet<Ipv4Net>,
    /// The subnets of those containers, within which they may connect.
    pub subnets: BTreeSet<Ipv4Net>,
    /// The virtual addresses of services, if this node serves them.
    pub service_range: Option<Ipv4Net>,
}

/// An nftables table in the network namespace of the calling thread. All calls block.
#[derive(Debug, Clone)]
pub struct EgressTable {
    name: String,
}

impl EgressTable {
    pub fn new(name: String) -> EgressTable {
        EgressTable { name }
    }

    /// Replaces the rules atomically. Without a blocked address, the table is removed.
    pub fn install(&self, rules: &EgressRules) -> io::Result<()> {
        if rules.blocked.is_empty() {
            return nftables::remove_table(&self.name);
        }

        let mut messages = Message::empty_table(&self.name);
        messages.push(Message::prerouting_chain(&self.name, CHAIN, PRIORITY));
        messages.push(self.rule(&[Condition::Reply], Verdict::Accept));
        if let Some(range) = rules.service_range {
            messages.push(self.rule(&[Condition::Destination(all_addresses(range))], Verdict::Accept));
        }

        // With `br_netfilter`, packets between the containers of one bridge pass the chain too.
        for subnet in &rules.subnets {
            let conditions =
                [Condition::Source(all_addresses(*subnet)), Condition::Destination(container_addresses(*subnet))];
            messages.push(self.rule(&conditions, Verdict::Accept));
        }

        for source in &rules.blocked {
            messages.push(self.rule(&[Condition::Source(all_addresses(*source))], Verdict::Drop));
        }

        nftables::commit(&messages)
    }

    /// Also false if this process cannot use nftables.
    pub fn exists(&self) -> bool {
        nftables::has_table(&self.name)
    }

    fn rule(&self, conditions: &[Condition], verdict: Verdict) -> Message {
        Message::filter_rule(&self.name, CHAIN, conditions, verdict)
    }
}

fn all_addresses(network: Ipv4Net) -> RangeInclusive<Ipv4Addr> {
    network.network()..=network.broadcast()
}

/// Excludes the first address, which is the host's.
fn container_addresses(subnet: Ipv4Net) -> RangeInclusive<Ipv4Addr> {
    Ipv4Addr::from_bits(subnet.network().to_bits().saturating_add(2))..=subnet.broadcast()
}
