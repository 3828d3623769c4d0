//! The label that a node stores beside each copy of a volume, and the ID by which users name a copy.
//!
//! After `orca recover` or a snapshot restore, the cluster state may be older than the data on the nodes. Generation
//! numbers cannot order the two, because both may have counted on from the same number. A label therefore lists the
//! volume's *epochs*: the periods in which one copy was current. A node keeps a label whose last epoch the cluster state
//! does not include, and does not delete that copy.

use std::fmt;

use serde::{Deserialize, Serialize};

use super::{Location, VolumeId, VolumeKind};
use crate::backup::VolumeName;
use crate::id::NodeId;
use crate::time::Timestamp;

/// A period in which one copy was current. Its generation and its start identify it.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Epoch {
    pub generation: u32,
    /// Wall-clock time. The first epoch starts at the volume's creation.
    pub since: Timestamp,
    /// The name of the copy's node, for messages.
    pub node: String,
}

/// The identity and the history of a copy.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct CopyLabel {
    pub volume: VolumeName,
    pub id: VolumeId,
    /// Part of the identity, because an outdated state allocates IDs again.
    pub created: Timestamp,
    pub kind: VolumeKind,
    pub generation: u32,
    pub role: CopyRole,
    /// The volume's epochs when the label was written. The last one was current.
    pub epochs: Vec<Epoch>,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum CopyRole {
    Current,
    /// It is complete, and another copy has replaced it.
    Superseded,
    /// It was never current, and may lack data.
    Incomplete,
}

/// A copy, as its node reports it.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct FoundCopy {
    pub volume: VolumeName,
    pub location: Location,
    /// Absent if no record has named the copy since cluster version 3.
    pub label: Option<CopyLabel>,
    /// A restore or a drill has not finished with it.
    pub is_staged: bool,
}

/// A copy with the label that its node has reported.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct LabelledCopy {
    pub node: NodeId,
    pub location: Location,
    pub label: CopyLabel,
}

/// One copy of a volume.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct CopyAddress {
    pub volume: VolumeName,
    pub node: NodeId,
    pub location: Location,
}

/// The ID of a copy, such as `copy-1f3a9c07`. It is derived from the copy's node and location.
#[derive(Debug, Clone, Default, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(transparent)]
#[cfg_attr(feature = "openapi", derive(schemars::JsonSchema))]
pub struct CopyId(pub String);

impl Epoch {
    pub fn is_same(&self, other: &Epoch) -> bool {
        self.generation == other.generation && self.since == other.since
    }
}

impl CopyLabel {
    /// Whether this label was written with knowledge of the last epoch of `other`.
    pub fn includes(&self, other: &CopyLabel) -> bool {
        other.is_included_in(&self.epochs, self.id == other.id && self.created == other.created)
    }

    /// Whether a container that mounts this copy as `desired` describes it would run on superseded data.
    pub fn forbids_start(&self, desired: &CopyLabel) -> bool {
        self.role != CopyRole::Current && !desired.includes(self)
    }

    /// The list of epochs is bounded and starts at cluster version 3, so it includes all generations before its first.
    pub(super) fn is_included_in(&self, epochs: &[Epoch], is_same_volume: bool) -> bool {
        let Some(last) = self.epochs.last() else { return true };
        epochs.iter().any(|epoch| epoch.is_same(last))
            || is_same_volume && epochs.first().is_some_and(|first| last.generation < first.generation)
    }
}

impl LabelledCopy {
    pub fn is_at(&self, node: NodeId, location: &Location) -> bool {
        self.node == node && self.location == *location
    }
}

impl CopyId {
    pub fn new(node: NodeId, location: &Location) -> CopyId {
        CopyId(format!("copy-{:08x}", super::fnv1a(format!("{node}\0{location}").as_bytes())))
    }
}

impl fmt::Display for CopyId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.pad(&self.0)
    }
}
