//! The record of a service whose replicas were placed while a node was unavailable. Only such a service is spread again
//! automatically, so an upgrade, a new node or the end of a drain moves nothing.

use serde::{Deserialize, Serialize};

use crate::collections::SortedSet;
use crate::id::NodeId;
use crate::time::Timestamp;

/// The progress of spreading one service again.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct SpreadRecord {
    /// The nodes that were unavailable when a replica was placed. Empty if no further attempt is due.
    pub awaited_nodes: SortedSet<NodeId>,
    /// The number of attempts since that placement.
    pub attempt_count: u32,
    /// Includes successful attempts, so that a node that keeps failing must stay available for longer each time.
    pub recent_attempts: Vec<SpreadAttempt>,
}

/// The start of moves to a node.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct SpreadAttempt {
    pub node: NodeId,
    pub at: Timestamp,
}

impl SpreadRecord {
    /// Whether the leader will spread the service when that is possible.
    pub fn is_pending(&self) -> bool {
        !self.awaited_nodes.is_empty()
    }
}
