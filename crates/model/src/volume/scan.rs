//! The messages about volumes between the leader and a node. The desired state lists the copies that the node should
//! keep or delete. The node scans its storage and reports those copies, the paths that its containers write to, and
//! data without a record.

use serde::{Deserialize, Serialize};

use super::label::{CopyLabel, FoundCopy};
use super::{Location, VolumeId};
use crate::backup::VolumeName;
use crate::collections::{SortedMap, SortedSet};
use crate::id::{Label, ReplicaId, Revision, ServiceName};
use crate::resource::Memory;

/// The storage behind one path of a container.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Mount {
    pub location: Location,
    /// The node may create it. Otherwise the container does not start without it.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub create: bool,
    /// Only one container of the service may run with it at a time.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub exclusive: bool,
}

/// The volume part of a node's desired state.
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
#[serde(default)]
pub struct DesiredVolumes {
    pub copies: Vec<DesiredCopy>,
    /// The label of each copy.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub labels: Vec<(Location, CopyLabel)>,
    /// Replicas that are about to be replaced, with the target revision. The report repeats the entries, which proves that
    /// its scan began after the replacement was requested.
    pub rescan: SortedMap<ReplicaId, Revision>,
}

/// A current or retained copy on the node. The report repeats it, so that a result never applies to a later copy at the
/// same location.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct DesiredCopy {
    pub id: VolumeId,
    pub generation: u32,
    pub location: Location,
    pub delete: bool,
}

/// The result of a node's scan of its storage.
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
#[serde(default)]
pub struct VolumeReport {
    pub copies: Vec<(DesiredCopy, Presence)>,
    /// By the path in the container. Replicas without such paths are omitted.
    pub paths: SortedMap<ReplicaId, SortedMap<String, DataPath>>,
    pub rescan: SortedMap<ReplicaId, Revision>,
    /// Replicas whose entries in `paths` and `leftovers` may be out of date.
    pub unscanned: SortedSet<ReplicaId>,
    pub leftovers: Vec<Leftover>,
    /// Named volumes that are not empty and that the desired state does not list, such as those of a service that was
    /// removed before the cluster had records.
    pub unrecorded: SortedSet<VolumeName>,
    /// Everything that has a label or was created as a copy, whether or not a record names it. A copy with a label
    /// is in neither `leftovers` nor `unrecorded`.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub found: Vec<FoundCopy>,
    /// The first few paths in each copy that its last merge did not update, because a container had changed them.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub merge_conflicts: Vec<(Location, Vec<String>)>,
    /// The first few such databases of each running PostgreSQL server.
    #[serde(skip_serializing_if = "SortedMap::is_empty")]
    pub collation_mismatches: SortedMap<ReplicaId, Vec<crate::postgres::collation::Mismatch>>,
    /// The host names of the containers that have been started and have a writable mount.
    #[serde(skip_serializing_if = "SortedMap::is_empty")]
    pub host_names: SortedMap<ReplicaId, Label>,
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Presence {
    Present,
    Absent,
    /// The deletion failed for this reason. It is retried.
    Undeletable(String),
}

/// A writable host mount of a container, or a volume that its service's file does not declare.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct DataPath {
    pub location: Location,
    pub content: Content,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Content {
    /// A host directory, or an image volume that has an entry or cannot be read.
    Data,
    /// An image volume without entries.
    Empty,
    /// A socket, a device or a single file.
    NotDirectory,
}

/// A non-empty anonymous volume whose container was removed. The node reports it until a record names it.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Leftover {
    pub replica: ReplicaId,
    pub service: ServiceName,
    pub path: String,
    pub location: Location,
}

/// The measurements that show whether the copy of a new standby fits on a node.
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(schemars::JsonSchema))]
#[serde(default)]
pub struct VolumeSpace {
    /// The free space on the disk with Docker's volumes. Null until it is measured.
    pub available: Option<Memory>,
    /// The volumes of the node's PostgreSQL primaries.
    pub databases: Vec<DatabaseSize>,
}

/// The size of the volume of a primary that has `standby = true`.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(schemars::JsonSchema))]
pub struct DatabaseSize {
    pub replica: ReplicaId,
    /// The epoch of the replica's role when the measurement began.
    pub epoch: u64,
    pub size: Memory,
}

impl DesiredVolumes {
    pub fn is_empty(&self) -> bool {
        *self == DesiredVolumes::default()
    }

    pub fn label(&self, location: &Location) -> Option<&CopyLabel> {
        self.labels.iter().find(|(labelled, _)| labelled == location).map(|(_, label)| label)
    }
}

impl VolumeReport {
    pub fn is_empty(&self) -> bool {
        *self == VolumeReport::default()
    }

    pub fn presence(&self, copy: &DesiredCopy) -> Option<&Presence> {
        self.copies.iter().find(|(scanned, _)| scanned == copy).map(|(_, presence)| presence)
    }

    pub fn is_labelled(&self, location: &Location) -> bool {
        self.found.iter().any(|copy| copy.location == *location && copy.label.is_some())
    }

    pub fn paths_of(&self, replica: ReplicaId) -> impl Iterator<Item = (&String, &DataPath)> {
        self.paths.get(&replica).into_iter().flatten()
    }

    /// The paths of a replica at which it has image volumes.
    pub fn image_paths_of(&self, replica: ReplicaId) -> impl Iterator<Item = (&String, &DataPath)> {
        self.paths_of(replica).filter(|(_, found)| matches!(found.location, Location::Docker(_)))
    }
}
