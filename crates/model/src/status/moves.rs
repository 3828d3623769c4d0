//! The plan of a volume move, and the status of the moves of a rebalance.

use serde::{Deserialize, Serialize};

use crate::backup::VolumeName;
use crate::collections::SortedSet;
use crate::id::{NodeId, ReplicaId, ServiceName};

/// The progress of one replica's move in a rebalance.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct MoveStatus {
    pub replica: ReplicaId,
    pub service: ServiceName,
    /// `from` and `to` are node names.
    pub from: String,
    pub to: String,
    pub state: MoveState,
    pub successor: Option<ReplicaId>,
    /// Why the move failed.
    pub reason: Option<String>,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum MoveState {
    Pending,
    Starting,
    /// The successor serves, and the old replica has not been removed yet.
    Draining,
    Done,
    Failed,
}

impl MoveStatus {
    pub fn is_running(&self) -> bool {
        match self.state {
            MoveState::Pending | MoveState::Starting | MoveState::Draining => true,
            MoveState::Done | MoveState::Failed => false,
        }
    }
}

/// The volumes and services that a volume move would transfer between two nodes.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct MovePlan {
    pub volumes: SortedSet<VolumeName>,
    pub services: SortedSet<ServiceName>,
    pub from: String,
    pub to: String,
    pub from_id: NodeId,
    /// Equal to `from_id` if there is nothing to do.
    pub to_id: NodeId,
}
