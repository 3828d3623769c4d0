//! Traffic counters for the exposed ports of one node. They are separate from the proxy's counters, which each process
//! passes to its successor: the kernel's counters persist across a handover, so they must not be added to the
//! predecessor's.

use std::collections::BTreeMap;
use std::fmt;
use std::time::Duration;

use serde::{Deserialize, Serialize};

use crate::spec::ExposedPort;
use crate::time::Timestamp;

/// The counters of each port. Ports that have had no client are omitted.
pub type PortsTraffic = BTreeMap<ExposedPort, PortTraffic>;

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
    #[serde(skip_serializing_if = "BTreeMap::is_empty")]
    pub drops: BTreeMap<DropReason, u64>,
    /// When a client last exceeded a limit of the service, by the node's clock.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub limited: Option<Timestamp>,
}

/// Why a client's packet was dropped.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum DropReason {
    Malformed,
    /// The client is not in `from`.
    NotAllowed,
    OverPacketLimit,
    OverConnectionLimit,
}

impl DropReason {
    /// The key of `rate_limit` that it goes by.
    pub fn limit(self) -> Option<&'static str> {
        match self {
            DropReason::Malformed | DropReason::NotAllowed => None,
            DropReason::OverPacketLimit => Some("packets_per_second"),
            DropReason::OverConnectionLimit => Some("connections_per_second"),
        }
    }

    /// As programs read it.
    pub fn word(self) -> &'static str {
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
    /// Adds what came to the same port of another node.
    pub fn add(&mut self, other: &PortTraffic) {
        // The clocks of two nodes are not compared.
        let PortTraffic { connections, packets, bytes, forwarded, drops, limited: _ } = other;
        self.connections += connections;
        self.packets += packets;
        self.bytes += bytes;
        self.forwarded += forwarded;
        for (reason, count) in drops {
            *self.drops.entry(*reason).or_default() += count;
        }
    }

    /// The same a moment later: notes whether a client was over a limit in between.
    pub fn after(mut self, before: Option<&PortTraffic>, now: Timestamp) -> PortTraffic {
        let over = |traffic: &PortTraffic| {
            traffic.drops.iter().filter(|(reason, _)| reason.limit().is_some()).map(|(_, count)| count).sum::<u64>()
        };
        self.limited = match before {
            // Drops from before this process's first reading may be old.
            Some(before) if over(&self) > over(before) => Some(now),
            Some(before) => before.limited,
            None => None,
        };
        self
    }

    /// The limit that most of its clients' packets were over, and how many were, if that is so now.
    pub fn over_limit(&self, now: Timestamp, within: Duration) -> Option<(&'static str, u64)> {
        self.limited.filter(|last| now.since(*last) < within)?;
        let limits = self.drops.iter().filter_map(|(reason, count)| Some((reason.limit()?, *count)));
        limits.filter(|(_, count)| *count > 0).max_by_key(|(_, count)| *count)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_limit_is_told_while_clients_are_over_it() {
        let counted = |packets| PortTraffic {
            drops: [(DropReason::NotAllowed, 900), (DropReason::OverPacketLimit, packets)].into(),
            ..PortTraffic::default()
        };
        let minute = Duration::from_secs(60);
        let told = |traffic: &PortTraffic, now| traffic.over_limit(Timestamp(now), minute);
        let first = counted(5).after(None, Timestamp(0));
        assert_eq!(told(&first, 0), None, "it may have been yesterday");
        let second = counted(7).after(Some(&first), Timestamp(1_000));
        let third = counted(7).after(Some(&second), Timestamp(2_000));
        assert_eq!(told(&third, 60_999), Some(("packets_per_second", 7)));
        assert_eq!(told(&third, 61_000), None);
    }
}
