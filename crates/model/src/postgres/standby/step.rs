//! The changes to a [`StandbyRecord`](super::StandbyRecord).

use serde::{Deserialize, Serialize};

use super::AloneReason;
use crate::id::{Label, NodeId};
use crate::location::Location;

/// Each `reason` is a clause for the step's event, such as `node n2 is drained`.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum StandbyStep {
    /// Records an empty standby copy on this node.
    Create { service: Label, node: NodeId, system_id: u64 },
    /// The standby's base backup is complete.
    MarkCopied,
    /// The primary starts to wait for the standby.
    Join,
    /// The primary has passed the barrier, so the standby has every acknowledged commit.
    Protect,
    /// The primary stops waiting for the standby, whose copy is kept.
    Detach(AloneReason),
    /// The primary stops waiting for the standby, whose replica is stopped and whose copy expires.
    Retire { reason: String },
    /// The primary shuts down.
    BeginSwitchover { reason: String },
    /// The standby has replayed the primary's shutdown. The two copies exchange their roles.
    FinishSwitchover,
    /// Promotes a standby that has every acknowledged commit, and retains the old primary's copy.
    FailOver { reason: String },
    /// Promotes a standby that may lack commits. After a restore of the state, ends the wait for the copies.
    ForcePromotion,
    /// A node has reported one of the awaited copies.
    Confirm { location: Location },
}

/// A change that a user has requested.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum StandbyRequest {
    Switchover,
    ForcePromotion,
}
