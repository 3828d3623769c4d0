//! The moves of the last `orca rebalance`, and those that spread a service after a node has returned. They are stored, so
//! that a new leader continues them, and they stay until the next rebalance, so that the client can read each result.

use serde::{Deserialize, Serialize};

use crate::id::{NodeId, ReplicaId};

/// One replica that is to be replaced by a successor on another node.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Move {
    pub replica: ReplicaId,
    pub from: NodeId,
    pub to: NodeId,
    pub phase: MovePhase,
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum MovePhase {
    /// A service moves one replica at a time.
    Pending,
    /// The successor is placed, and the replica serves until the successor is ready.
    Starting {
        successor: ReplicaId,
    },
    /// The successor became ready, and the replica was instructed to drain.
    Done {
        successor: ReplicaId,
    },
    Failed {
        reason: String,
    },
}

impl Move {
    /// Whether the leader still has to decide its result.
    pub fn is_open(&self) -> bool {
        match self.phase {
            MovePhase::Pending | MovePhase::Starting { .. } => true,
            MovePhase::Done { .. } | MovePhase::Failed { .. } => false,
        }
    }
}
