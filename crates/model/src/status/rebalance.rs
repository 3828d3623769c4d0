//! The plan of a rebalance.

use std::fmt;

use serde::{Deserialize, Serialize};

use crate::collections::SortedMap;
use crate::id::{Label, NodeId, ReplicaId, ServiceName};
use crate::report::waiting::NodeRejection;

/// The moves that would distribute replicas more evenly.
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
pub struct Rebalance {
    pub moves: Vec<PlannedMove>,
    /// Replicas that cannot move. Those that merely have no better node are not listed.
    #[serde(rename = "fixed")]
    pub unmovable: Vec<UnmovableReplica>,
    pub nodes: Vec<NodeReplicas>,
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct PlannedMove {
    pub replica: ReplicaId,
    pub service: ServiceName,
    pub from: String,
    pub to: String,
    pub to_id: NodeId,
}

/// A replica that cannot move.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct UnmovableReplica {
    pub replica: ReplicaId,
    pub service: ServiceName,
    pub node: String,
    pub reason: RebalanceBlocker,
}

/// The number of serving replicas on a node.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct NodeReplicas {
    pub name: String,
    /// The count before the planned moves.
    pub before: usize,
    /// The count after the planned moves.
    pub after: usize,
}

/// Why a replica cannot move.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum RebalanceBlocker {
    Volume(Label),
    HostPath(String),
    Pinned,
    /// Its placement strategy is `binpack`.
    #[serde(rename = "packed")]
    Binpack,
    /// The old replica would have to stop before the new one starts.
    Recreate,
    Rollout,
    Removal,
    NotReady,
    Dependency(Label),
    NodeDrained,
    /// Every other node rejects the replica. The keys are node names.
    NoOtherNode(SortedMap<String, NodeRejection>),
}

impl Rebalance {
    /// The new node of each replica that moves.
    pub fn targets(&self) -> SortedMap<ReplicaId, NodeId> {
        self.moves.iter().map(|planned| (planned.replica, planned.to_id)).collect()
    }
}

impl fmt::Display for RebalanceBlocker {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            RebalanceBlocker::Volume(name) => write!(f, "its volume `{name}` is on this node"),
            RebalanceBlocker::HostPath(path) => write!(f, "it mounts the host path {path}"),
            RebalanceBlocker::Pinned => f.write_str("it is pinned to this node"),
            RebalanceBlocker::Binpack => f.write_str("its placement strategy is \"binpack\""),
            RebalanceBlocker::Recreate => {
                f.write_str("it must stop before its successor starts, which would interrupt it")
            }
            RebalanceBlocker::Rollout => f.write_str("a rollout is in progress"),
            RebalanceBlocker::Removal => f.write_str("the service is being removed"),
            RebalanceBlocker::NotReady => f.write_str("not all replicas of the service are ready"),
            RebalanceBlocker::Dependency(name) => write!(f, "it depends on `{name}`, which is not ready"),
            RebalanceBlocker::NodeDrained => f.write_str("its node is being drained"),
            RebalanceBlocker::NoOtherNode(refused) => {
                let reasons: Vec<String> = refused.iter().map(|(node, reason)| format!("{node}: {reason}")).collect();
                write!(f, "no other node can run it ({})", reasons.join("; "))
            }
        }
    }
}
