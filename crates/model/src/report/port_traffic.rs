//! Traffic counters for the exposed ports of one node. They are separate from the proxy's counters, which each process
//! passes to its successor: the kernel's counters persist across a handover, so they must not be added to the
//! predecessor's.
//!
//! In a *handover*, a new Orca process takes over the sockets of the running one.

use std::fmt;
use std::time::Duration;

use serde::{Deserialize, Serialize};

use crate::collections::SortedMap;
use crate::spec::ExposedPort;
use crate::time::Timestamp;

/// The counters of each port. Ports that have had no client are omitted.
pub type PortsTraffic = SortedMap<ExposedPort, PortTraffic>;

/// The counters of one exposed port.
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(schemars::JsonSchema))]
#[serde(default)]
pub struct PortTraffic {
    /// Connections that the kernel passed to containers since the port was exposed. For UDP, each new client address
    /// and port counts as one.
    pub connections: u64,
    /// Packets that the kernel passed from clients to containers.
    pub packets: u64,
    pub bytes: u64,
    /// Connections that the Orca process forwarded since it started. The other counters exclude them.
    pub forwarded: u64,
    /// Packets that were dropped or delayed, by reason.
    #[serde(skip_serializing_if = "SortedMap::is_empty")]
    pub drops: SortedMap<DropReason, u64>,
    /// When a client last exceeded a limit of the service, by the node's clock.
    #[serde(skip_serializing_if = "Option::is_none")]
    #[serde(rename = "limited")]
    pub last_limited_at: Option<Timestamp>,
}

/// Why a client's packet was dropped.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum DropReason {
    Malformed,
    /// The client's address is not in the exposed port's `from` list.
    NotAllowed,
    OverPacketLimit,
    OverConnectionLimit,
}

impl DropReason {
    /// The `rate_limit` key of the limit that was exceeded, if any.
    pub fn limit(self) -> Option<&'static str> {
        match self {
            DropReason::Malformed | DropReason::NotAllowed => None,
            DropReason::OverPacketLimit => Some("packets_per_second"),
            DropReason::OverConnectionLimit => Some("connections_per_second"),
        }
    }

    /// The machine-readable name, as in metric labels.
    pub fn as_str(self) -> &'static str {
        match self {
            DropReason::Malformed => "malformed",
            DropReason::NotAllowed => "not_allowed",
            DropReason::OverPacketLimit => "over_packet_limit",
            DropReason::OverConnectionLimit => "over_connection_limit",
        }
    }
}

impl fmt::Display for DropReason {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            DropReason::Malformed => "malformed",
            DropReason::NotAllowed => "from addresses that are not allowed",
            DropReason::OverPacketLimit => "over the packet limit",
            DropReason::OverConnectionLimit => "over the connection limit",
        })
    }
}

impl PortTraffic {
    /// Adds the counters of the same port on another node.
    pub fn add(&mut self, other: &PortTraffic) {
        // The clocks of two nodes are not compared.
        let PortTraffic { connections, packets, bytes, forwarded, drops, last_limited_at: _ } = other;
        self.connections += connections;
        self.packets += packets;
        self.bytes += bytes;
        self.forwarded += forwarded;
        for (reason, count) in drops {
            *self.drops.entry(*reason).or_default() += count;
        }
    }

    /// Sets `last_limited_at` by comparing this reading with the previous one, to detect whether a client exceeded a
    /// limit in between.
    pub fn after(mut self, before: Option<&PortTraffic>, now: Timestamp) -> PortTraffic {
        self.last_limited_at = match before {
            // Drops from before this process's first reading may be old.
            Some(before) if self.rate_limit_drops() > before.rate_limit_drops() => Some(now),
            Some(before) => before.last_limited_at,
            None => None,
        };
        self
    }

    /// The number of packets that were dropped because of a rate limit.
    fn rate_limit_drops(&self) -> u64 {
        self.drops.iter().filter(|(reason, _)| reason.limit().is_some()).map(|(_, count)| count).sum()
    }

    /// The limit that has dropped the most packets, with their number, if a limit was exceeded in the last `within`.
    pub fn over_limit(&self, now: Timestamp, within: Duration) -> Option<(&'static str, u64)> {
        self.last_limited_at.filter(|last| now.since(*last) < within)?;
        let limits = self.drops.iter().filter_map(|(reason, count)| Some((reason.limit()?, *count)));
        limits.filter(|(_, count)| *count > 0).max_by_key(|(_, count)| *count)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn traffic(packets_over_limit: u64) -> PortTraffic {
        PortTraffic {
            drops: [(DropReason::NotAllowed, 900), (DropReason::OverPacketLimit, packets_over_limit)].into(),
            ..PortTraffic::default()
        }
    }

    #[test]
    fn a_limit_is_reported_while_clients_exceed_it() {
        let minute = Duration::from_secs(60);
        let first = traffic(5).after(None, Timestamp(0));
        assert_eq!(first.over_limit(Timestamp(0), minute), None, "the drops of the first reading may be old");

        let second = traffic(7).after(Some(&first), Timestamp(1_000));
        let third = traffic(7).after(Some(&second), Timestamp(2_000));
        assert_eq!(third.over_limit(Timestamp(60_999), minute), Some(("packets_per_second", 7)));
        assert_eq!(third.over_limit(Timestamp(61_000), minute), None);
    }
}
