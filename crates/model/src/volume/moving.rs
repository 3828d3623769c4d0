//! The record of a move of volumes to another node.

use serde::{Deserialize, Serialize};

use super::Location;
use crate::backup::VolumeName;
use crate::collections::{SortedMap, SortedSet};
use crate::id::{NodeId, ServiceName};

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct VolumeMove {
    /// Chosen by the leader that runs it, so that a late command cannot affect another move.
    pub id: u64,
    pub to: NodeId,
    pub destinations: SortedMap<VolumeName, Destination>,
    pub phase: VolumeMovePhase,
    /// The services that the move stopped, and that it starts again when it ends.
    #[serde(default, skip_serializing_if = "SortedSet::is_empty")]
    pub stopped: SortedSet<ServiceName>,
    /// A service that got a container with one of the volumes during the final copy, which may therefore be incomplete.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub interrupted_by: Option<ServiceName>,
}

/// The location of the new copy of one volume.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Destination {
    /// The generation of the source copy.
    pub generation: u32,
    pub location: Location,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum VolumeMovePhase {
    /// The services run while their volumes are copied.
    Copying,
    /// The services are stopped, and the remaining differences are copied.
    FinalCopy,
    /// The move succeeded or failed. Proxies still hold requests while the services start.
    Ended,
}
