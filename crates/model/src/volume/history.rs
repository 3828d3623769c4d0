//! Facts about volumes that no current specification or record has: their former names, under which a repository still
//! stores their backups, and the paths at which removed services mounted them.

use serde::{Deserialize, Serialize};

use super::mount::Volume;
use crate::backup::Snapshot;
use crate::collections::{SortedMap, SortedSet};
use crate::id::{Label, NodeId, ServiceName, VolumeId, VolumeName};
use crate::location::Location;
use crate::time::Timestamp;
use crate::volume::VolumeKind;

/// The maximum number of renames that are stored for one project. Backups from before an evicted rename are listed
/// under their original name.
const RENAMES_MAX: usize = 100;
/// The maximum length of [`VolumeHistory::on_removed_nodes`] and of [`VolumeHistory::locations_on_removed_nodes`]. The
/// oldest entries are evicted first.
const ON_REMOVED_NODES_MAX: usize = 1_000;

#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
pub struct VolumeHistory {
    /// By project, oldest first.
    #[serde(default, skip_serializing_if = "SortedMap::is_empty")]
    pub renames: SortedMap<Label, Vec<Rename>>,
    /// The last mounts of services that were removed without their volumes.
    #[serde(default, skip_serializing_if = "SortedMap::is_empty")]
    pub removed_mounts: SortedMap<ServiceName, Vec<Volume>>,
    /// The deleted volumes that have backups.
    #[serde(default, skip_serializing_if = "SortedMap::is_empty")]
    pub deleted: SortedMap<VolumeName, DeletedVolume>,
    /// The projects that reuse the name of a removed project with backups.
    #[serde(default, skip_serializing_if = "SortedMap::is_empty")]
    pub project_starts: SortedMap<Label, ProjectStart>,
    /// The names of lost nodes. A service of the volume that is pinned to one of them runs on the volume's node.
    #[serde(default, skip_serializing_if = "SortedMap::is_empty")]
    pub overridden_pins: SortedMap<VolumeId, SortedSet<String>>,
    /// The creation time of each volume that had a copy on a removed node. A deletion does not reach that copy, and its
    /// machine may join again.
    #[serde(default, skip_serializing_if = "SortedMap::is_empty")]
    pub on_removed_nodes: SortedMap<VolumeId, Timestamp>,
    /// The locations of the copies of named volumes on removed nodes, oldest first. A new volume gets none of them,
    /// because it can be placed on a rejoined machine before that machine has reported its copies.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub locations_on_removed_nodes: Vec<Location>,
    /// The host names under which services have written their data; see
    /// [`State::host_name`](crate::state::State::host_name).
    #[serde(default, skip_serializing_if = "SortedMap::is_empty")]
    pub host_names: SortedMap<ServiceName, Label>,
}

/// The facts with which a restore creates a volume again.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct DeletedVolume {
    pub kind: VolumeKind,
    pub node: NodeId,
}

/// The first deploy of a project.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct ProjectStart {
    /// Wall-clock time.
    pub at: Timestamp,
    /// The last ID that had been allocated by then.
    pub last_volume: VolumeId,
}

/// One rename of a volume.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Rename {
    pub id: VolumeId,
    pub from: Label,
    pub to: Label,
    /// Wall-clock time.
    pub at: Timestamp,
}

impl VolumeHistory {
    pub fn is_empty(&self) -> bool {
        *self == VolumeHistory::default()
    }

    pub fn record_rename(&mut self, project: &Label, rename: Rename) {
        let renames = self.renames.entry(project.clone()).or_default();
        renames.push(rename);
        if renames.len() > RENAMES_MAX {
            renames.remove(0);
        }
    }

    pub fn record_copy_on_removed_node(&mut self, id: VolumeId, created: Timestamp) {
        self.on_removed_nodes.insert(id, created);
        if self.on_removed_nodes.len() > ON_REMOVED_NODES_MAX {
            self.on_removed_nodes.pop_first();
        }
    }

    pub fn record_location_on_removed_node(&mut self, location: &Location) {
        let locations = &mut self.locations_on_removed_nodes;
        locations.retain(|recorded| recorded != location);
        locations.push(location.clone());
        if locations.len() > ON_REMOVED_NODES_MAX {
            locations.remove(0);
        }
    }

    pub fn renames_in(&self, project: &Label) -> &[Rename] {
        self.renames.get(project).map(Vec::as_slice).unwrap_or_default()
    }

    /// Gives a snapshot from a repository the current name of its volume.
    pub fn with_current_name(&self, mut snapshot: Snapshot) -> Snapshot {
        for rename in self.renames_in(&snapshot.volume.project) {
            if rename.applies_to(&snapshot) {
                snapshot.volume = VolumeName { volume: rename.to.clone(), ..snapshot.volume };
            }
        }
        snapshot
    }
}

impl Rename {
    /// Whether the snapshot is of the renamed volume, and not of a later volume that reuses the name. IDs take
    /// precedence over times, which come from two nodes' clocks.
    fn applies_to(&self, snapshot: &Snapshot) -> bool {
        if snapshot.volume.volume != self.from {
            return false;
        }

        match snapshot.volume_id() {
            Some(id) if id >= self.id => id == self.id,
            Some(_) | None => snapshot.at <= self.at,
        }
    }
}
