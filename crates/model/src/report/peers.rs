//! The results of a node's mesh probes. They contain no measurements, so a report changes only when a result does.

use std::net::SocketAddr;

use serde::{Deserialize, Serialize};

use crate::id::NodeId;
use crate::time::Timestamp;

/// The mesh link from the reporting node to one peer.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(schemars::JsonSchema))]
pub struct PeerLink {
    pub node: NodeId,
    /// The mesh address of the peer, or of the relay. Probes and requests go to this UDP port.
    pub address: SocketAddr,
    /// The server that relays the traffic, because NAT prevents a direct connection.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub relay: Option<NodeId>,
    /// The UDP port of the reporting node, to which the peer responds. A firewall may block either port.
    pub local_port: u16,
    pub status: LinkStatus,
}

/// The result of the latest probe of a peer.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(schemars::JsonSchema))]
#[serde(rename_all = "snake_case")]
pub enum LinkStatus {
    /// The first probe of this address has not finished.
    Unknown,
    Reachable,
    /// Every probe since this time has failed.
    Unreachable {
        since: Timestamp,
        failure: LinkFailure,
    },
}

/// The reason why a probe failed.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(schemars::JsonSchema))]
#[serde(rename_all = "snake_case")]
pub enum LinkFailure {
    /// No response arrived: packets are dropped, or the peer is not running.
    Timeout,
    /// The connection was refused or closed, with this message.
    Error(String),
}

impl LinkStatus {
    /// Records the result of a probe that started at this time. Returns whether the status has changed.
    pub fn record(&mut self, result: Result<(), LinkFailure>, started_at: Timestamp) -> bool {
        let next = match (&*self, result) {
            (LinkStatus::Reachable, Ok(())) => return false,
            (LinkStatus::Unknown | LinkStatus::Unreachable { .. }, Ok(())) => LinkStatus::Reachable,
            (LinkStatus::Unknown | LinkStatus::Reachable, Err(failure)) => {
                LinkStatus::Unreachable { since: started_at, failure }
            }
            (LinkStatus::Unreachable { failure: before, .. }, Err(failure)) if *before == failure => return false,
            (LinkStatus::Unreachable { since, .. }, Err(failure)) => LinkStatus::Unreachable { since: *since, failure },
        };
        *self = next;
        true
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_status_changes_only_with_the_result_and_keeps_the_time_of_the_first_failure() {
        let mut status = LinkStatus::Unknown;
        assert!(status.record(Ok(()), Timestamp(1)));
        assert!(!status.record(Ok(()), Timestamp(2)));
        assert!(status.record(Err(LinkFailure::Error("closed".to_owned())), Timestamp(3)));
        assert!(status.record(Err(LinkFailure::Timeout), Timestamp(4)));
        assert!(!status.record(Err(LinkFailure::Timeout), Timestamp(5)));
        assert_eq!(status, LinkStatus::Unreachable { since: Timestamp(3), failure: LinkFailure::Timeout });
        assert!(status.record(Ok(()), Timestamp(6)));
        assert_eq!(status, LinkStatus::Reachable);
    }
}
