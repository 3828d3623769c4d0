//! Decides which addresses the names of `[public_dns]` resolve to.
//!
//! The DNS provider has the current records, so every decision starts from a reading of them. An address is removed as
//! soon as its node is [unavailable](crate::serving), and added when its node has served for a minute. Everything that is
//! uncertain stays as it is, and a record set never becomes empty: resolvers would cache the negative response.

pub mod addresses;
pub mod report;
#[cfg(test)]
mod tests;

use std::net::IpAddr;
use std::time::Duration;

use orca_model::backoff::Backoff;
use orca_model::collections::{SortedMap, SortedSet};
use orca_model::spec::public_dns::RecordType;
use orca_model::time::Timestamp;

use self::addresses::{Fallback, NodeAddresses, PublicNode};

/// How long a node must serve without interruption before it is added, so that an unstable node stays out.
pub const ADDITION_DELAY: Duration = Duration::from_secs(60);
/// How long a running node must fail requests before it is removed. Its probes lag behind the return of a peer.
pub const IMPAIRMENT_DELAY: Duration = Duration::from_secs(15);
/// How often the records are read although no change is needed, to detect external changes and invalid credentials.
pub const READ_INTERVAL: Duration = Duration::from_secs(120);
const RETRY_BACKOFF: Backoff = Backoff::new(Duration::from_secs(10), Duration::from_secs(60));

/// The records of one name and type that Orca maintains.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Target {
    pub name: String,
    pub record_type: RecordType,
    pub ttl_secs: u32,
}

/// The records of a [`Target`] at the provider.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct RecordSet {
    pub addresses: SortedSet<IpAddr>,
    /// The highest TTL, unless the provider does not report it or does not let it be set.
    pub ttl_secs: Option<u32>,
}

/// The state of one [`Target`] during a leader's term. A new leader starts empty, which only delays additions.
#[derive(Debug)]
pub struct Controller {
    target: Target,
    nodes: NodeAddresses,
    serving_since: SortedMap<IpAddr, Timestamp>,
    impaired_since: SortedMap<IpAddr, Timestamp>,
    /// The result of the last attempt, if it succeeded.
    published: Option<RecordSet>,
    next_read_at: Timestamp,
    backoff: Backoff,
}

impl RecordSet {
    pub fn has_other_ttl(&self, ttl_secs: u32) -> bool {
        self.ttl_secs.is_some_and(|current| current != ttl_secs)
    }
}

impl Controller {
    pub fn new(target: Target) -> Controller {
        Controller {
            target,
            nodes: NodeAddresses::default(),
            serving_since: SortedMap::new(),
            impaired_since: SortedMap::new(),
            published: None,
            next_read_at: Timestamp::default(),
            backoff: RETRY_BACKOFF,
        }
    }

    /// Records the current status of the nodes.
    pub fn observe(&mut self, nodes: NodeAddresses, now: Timestamp) {
        let record_type = self.target.record_type;
        let serving = nodes.serving(record_type);
        let impaired = &nodes.select(record_type, |node| node.impairment.is_some()) - &serving;
        update_start_times(&mut self.serving_since, &serving, now);
        update_start_times(&mut self.impaired_since, &impaired, now);

        // The last error may be harmless, such as a refused TTL, so the loss of a node does not wait for the backoff.
        let available = self.nodes.select(record_type, PublicNode::is_available);
        if self.published.is_none() && available.iter().any(|address| !nodes.may_serve(*address)) {
            self.next_read_at = now;
        }
        self.nodes = nodes;
    }

    /// Whether the records must be read from the provider now.
    pub fn is_due(&self, now: Timestamp) -> bool {
        now >= self.next_read_at || self.published.as_ref().is_some_and(|records| self.plan(records, now).is_some())
    }

    /// The addresses that must replace these records, if any. The result is never empty.
    pub fn plan(&self, current: &RecordSet, now: Timestamp) -> Option<SortedSet<IpAddr>> {
        let mut desired = current.addresses.clone();
        desired.retain(|address| self.nodes.may_serve(*address));
        if !self.serving_since.is_empty() {
            desired
                .retain(|address| self.impaired_since.get(address).is_none_or(|at| now.since(*at) < IMPAIRMENT_DELAY));
        }

        // Without a working address, the delay would only extend the outage.
        let delay = if desired.is_empty() { Duration::ZERO } else { ADDITION_DELAY };
        let additions = self.serving_since.iter().filter(|(_, since)| now.since(**since) >= delay);
        desired.extend(additions.map(|(address, _)| *address));
        if desired.is_empty() {
            desired = self.fallback_addresses(current);
        }

        let is_serving = desired.iter().any(|address| self.serving_since.contains_key(address));
        let needs_ttl = is_serving && current.has_other_ttl(self.target.ttl_secs);
        (!desired.is_empty() && (desired != current.addresses || needs_ttl)).then_some(desired)
    }

    /// The addresses of running nodes for the case that none serves. Those that are already published are preferred.
    fn fallback_addresses(&self, current: &RecordSet) -> SortedSet<IpAddr> {
        let record_type = self.target.record_type;
        let running = self.nodes.select(record_type, |node| node.fallback != Fallback::Unavailable);
        let kept = &running & &current.addresses;
        if kept.is_empty() { self.nodes.select(record_type, |node| node.fallback == Fallback::Ready) } else { kept }
    }

    pub fn handle_success(&mut self, published: RecordSet, now: Timestamp) {
        self.published = Some(published);
        self.next_read_at = now + READ_INTERVAL;
        self.backoff = RETRY_BACKOFF;
    }

    pub fn handle_failure(&mut self, now: Timestamp) {
        self.published = None;
        self.next_read_at = now + self.backoff.next_delay();
    }
}

fn update_start_times(times: &mut SortedMap<IpAddr, Timestamp>, addresses: &SortedSet<IpAddr>, now: Timestamp) {
    times.retain(|address, _| addresses.contains(address));
    for address in addresses {
        times.entry(*address).or_insert(now);
    }
}
