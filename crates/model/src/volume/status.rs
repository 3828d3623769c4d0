//! The status of volumes.
//!
//! Services mount only the *current* copy of a volume. A *retained* copy is a former one that is kept but never
//! mounted.

use serde::{Deserialize, Serialize};

use crate::backup::VolumeName;
use crate::collections::SortedSet;
use crate::id::{NodeId, ServiceName};
use crate::time::Timestamp;
use crate::volume::label::CopyId;
use crate::volume::{Location, RetainedReason, VolumeId, VolumeKind, VolumeStatus};

/// An image volume or a host directory whose data keeps a service on one node.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(schemars::JsonSchema))]
pub struct PinnedBy {
    pub volume: VolumeName,
    /// The path in the container.
    pub path: String,
    pub node: String,
    /// The configuration keys that remove the pin.
    pub hint: String,
}

/// A volume with its current and retained copies.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(schemars::JsonSchema))]
pub struct ListedVolume {
    pub name: VolumeName,
    pub id: VolumeId,
    pub kind: VolumeKind,
    #[serde(flatten)]
    pub stored: StoredAt,
    pub status: VolumeStatus,
    pub generation: u32,
    /// Empty for a volume that is unused.
    pub services: SortedSet<ServiceName>,
    pub created: Timestamp,
    /// The copy on which a PostgreSQL standby runs.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub standby: Option<StoredAt>,
    /// Whether the copy of the standby is still being made, so that it has no usable data.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub standby_incomplete: bool,
    pub retained: Vec<ListedCopy>,
    /// Copies that nodes report and that have no record, such as those of a running or interrupted operation.
    #[serde(default)]
    pub unrecorded: Vec<ListedCopy>,
    /// The copies that have changes which the cluster state lacks. `orca volume use` resolves the conflict.
    #[serde(default)]
    pub diverged: Vec<CopyId>,
    /// Its services are restarting on another copy.
    #[serde(default)]
    pub switching: bool,
}

/// A retained copy of a volume.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(schemars::JsonSchema))]
pub struct ListedCopy {
    #[serde(flatten)]
    pub stored: StoredAt,
    pub status: RetainedReason,
    pub generation: u32,
    pub since: Option<Timestamp>,
    pub expires: Option<Timestamp>,
    pub deleting: bool,
}

/// The node and the location of a copy.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(schemars::JsonSchema))]
pub struct StoredAt {
    #[serde(default)]
    pub copy_id: CopyId,
    pub node: String,
    pub node_id: NodeId,
    pub node_removed: bool,
    pub location: Location,
    /// The disk space that it used when it was last measured.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub bytes: Option<u64>,
}

impl ListedVolume {
    /// A volume that a node reports, and that the cluster state lacks.
    pub fn without_record(name: VolumeName, stored: StoredAt) -> ListedVolume {
        ListedVolume {
            name,
            id: VolumeId(0),
            kind: VolumeKind::Named,
            stored,
            status: VolumeStatus::Absent,
            generation: 0,
            services: SortedSet::new(),
            created: Timestamp::default(),
            standby: None,
            standby_incomplete: false,
            retained: Vec::new(),
            unrecorded: Vec::new(),
            diverged: Vec::new(),
            switching: false,
        }
    }

    /// The current, retained or unrecorded copy with this ID.
    pub fn find_copy(&self, id: &str) -> Option<&StoredAt> {
        let current = Some(&self.stored).filter(|_| self.status != VolumeStatus::Absent);
        let others = self.retained.iter().chain(&self.unrecorded).map(|copy| &copy.stored);
        current.into_iter().chain(others).find(|stored| !id.is_empty() && stored.copy_id.0 == id)
    }
}
