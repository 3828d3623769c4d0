//! The commands that move, rename, replace and delete volumes.
//!
//! Services mount only the *current* copy of a volume. A *retained* copy is a former one that is kept until it expires
//! or a user deletes it.

use serde::{Deserialize, Serialize};

use super::moving::Destination;
use crate::backup::VolumeName;
use crate::collections::SortedMap;
use crate::id::{Label, NodeId, ServiceName};
use crate::postgres::standby::step::StandbyRequest;
use crate::time::Timestamp;
use crate::volume::label::CopyAddress;
use crate::volume::{Location, RetainedReason, VolumeId, VolumeStatus};

/// A change to the volume records that a user has requested.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum VolumeUpdate {
    /// Makes these copies on `node` the current ones, for all of the volumes or for none.
    ///
    /// Replicas that use the volumes on another node are abandoned if that node is dead. If it is alive, the switch is
    /// refused.
    Switch {
        node: NodeId,
        copies: SortedMap<VolumeName, NewCopy>,
        /// Recorded on the previous copies, which are retained unless they were missing.
        reason: RetainedReason,
        /// Wall-clock time at which the previous copies are deleted.
        expires: Option<Timestamp>,
    },
    /// Makes a complete copy the first one of a named volume, unless the volume exists. An incomplete copy is deleted.
    Seed {
        volume: VolumeName,
        node: NodeId,
        location: Location,
        is_complete: bool,
    },
    /// Makes a restored copy the first one of a volume, unless the volume exists.
    Create {
        volume: VolumeName,
        node: NodeId,
        location: Location,
    },
    Delete(Deletion),
    /// Deletes a copy that a node reports and no record names.
    DeleteUnrecorded(CopyAddress),
    /// Makes these copies current as soon as their services have stopped.
    Use(Vec<CopyAddress>),
    /// Changes the name of a volume in its record, its backups and all revisions.
    Rename {
        volume: VolumeName,
        to: Label,
    },
    /// Records a move before its target creates any copy.
    BeginMove {
        id: u64,
        to: NodeId,
        destinations: SortedMap<VolumeName, Destination>,
    },
    /// Stops all services that use the volumes.
    StopForMove {
        id: u64,
    },
    /// Switches to the new copies and starts the services, unless a container had a volume since they stopped.
    FinishMove {
        id: u64,
    },
    /// Starts the services on the old copies, and marks the incomplete copies for deletion.
    AbortMove {
        id: u64,
        #[serde(rename = "why")]
        reason: String,
    },
    /// Drops the record of a move that has ended.
    ForgetMove {
        id: u64,
    },
    /// Changes the roles of a primary and its standby, unless the epoch has changed.
    Standby {
        volume: VolumeName,
        epoch: u64,
        request: StandbyRequest,
    },
    /// Makes the converted copy of a stopped PostgreSQL database current, and starts its service.
    Upgrade {
        service: ServiceName,
        volume: VolumeName,
        copy: NewCopy,
    },
}

/// The copies of a volume that a user has confirmed for deletion. It is refused if the volume has changed since.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Deletion {
    pub volume: VolumeName,
    pub id: VolumeId,
    pub generation: u32,
    /// The status of the current copy, if that is to be deleted.
    pub current: Option<VolumeStatus>,
    /// The retained copies to delete.
    pub copies: Vec<(NodeId, Location)>,
}

/// The copy that replaces the current one.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct NewCopy {
    /// The generation that the volume must have. It is incremented.
    pub generation: u32,
    pub location: Location,
    /// Where the replaced data is now, if it has left its recorded location: an in-place restore keeps `location` and
    /// exchanges the content with that of another Docker volume.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub previous: Option<Location>,
}

/// Why a [`VolumeUpdate`] changed nothing.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, thiserror::Error)]
#[serde(rename_all = "snake_case")]
pub enum VolumeRefusal {
    #[error("there is no volume {0}; `orca volume ls` lists all volumes")]
    NoVolume(VolumeName),
    #[error("volume {0} was moved, restored or removed in the meantime; check `orca volume ls` and try again")]
    Changed(VolumeName),
    #[error("volume {volume} is in use by {service}")]
    InUse { volume: VolumeName, service: ServiceName },
    #[error("volume {volume} is in use by {service}; remove the service, or deploy it without the volume")]
    Mounted { volume: VolumeName, service: ServiceName },
    #[error("a volume move is in progress; try again when it has finished")]
    MoveInProgress,
    #[error("the move was cancelled")]
    MoveEnded,
    #[error("a container of {0} was started during the final copy, which may therefore be incomplete")]
    Interrupted(ServiceName),
    #[error("volume {0} was added to its services during the move")]
    Added(VolumeName),
    #[error("{0} is stopped while its volumes are moved; it starts automatically when the move ends")]
    StoppedForMove(ServiceName),
    #[error("volume {volume} cannot be renamed: {reason}")]
    CannotRename { volume: VolumeName, reason: String },
    #[error("volume {volume} is in use by {operation}; try again when it has finished")]
    Held { volume: VolumeName, operation: String },
    #[error("copies of volume {0} have diverged; select one with `orca volume use` before you delete the other")]
    Diverged(VolumeName),
    #[error("volume {volume} keeps its primary: {reason}")]
    Standby { volume: VolumeName, reason: String },
}
