//! Volumes as records in the cluster state. A record outlives its service and names the one copy of the data that services
//! may use and backups may read. Every other copy is kept under [`VolumeRecord::retained`] and is used only after it has been selected.
//!
//! Records exist from cluster version 2. Before that, the node of a service's volumes is known only from
//! `DeployedService::data_node`.

pub mod command;
pub mod copy_history;
pub mod history;
pub mod host_directory;
pub mod label;
pub mod mount;
pub mod moving;
pub mod nfs;
mod replication;
pub mod scan;
pub mod status;
pub mod step;

use std::time::Duration;

use serde::{Deserialize, Serialize};

use self::copy_history::CopyHistory;
use self::scan::DesiredCopy;
use crate::backup::VolumeName;
pub use crate::id::VolumeId;
use crate::id::{LABEL_LENGTH_MAX, Label, NodeId, ServiceName};
pub use crate::location::Location;
use crate::postgres::standby::StandbyRecord;
use crate::time::Timestamp;

/// How long the image volume of a replaced replica is kept.
pub const REPLACED_VOLUME_RETENTION: Duration = Duration::from_secs(7 * 24 * 60 * 60);

/// The generation of a volume that was filled with existing data, until a service mounts it. Until then, it may be
/// filled again.
pub const UNUSED_SEED_GENERATION: u32 = 0;

/// A volume: its identity, its current copy and its retained copies.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct VolumeRecord {
    /// Never reused: a volume that is deleted and created again under the same name has another ID.
    pub id: VolumeId,
    pub kind: VolumeKind,
    pub node: NodeId,
    pub location: Location,
    /// Starts at 1, and increases when another copy becomes the current one. See also [`UNUSED_SEED_GENERATION`].
    pub generation: u32,
    pub status: VolumeStatus,
    pub created: Timestamp,
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub retained: Vec<RetainedCopy>,
    #[serde(default, skip_serializing_if = "CopyHistory::is_empty")]
    pub copy_history: CopyHistory,
    #[serde(default, skip_serializing_if = "StandbyRecord::is_empty")]
    pub standby: StandbyRecord,
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
#[cfg_attr(feature = "openapi", derive(schemars::JsonSchema))]
pub enum VolumeKind {
    /// Declared by name in a service file.
    Named,
    /// A `VOLUME` path of the service's image.
    Image { service: Label, path: String },
    /// A writable host directory, mounted at `path` in the service's container.
    Host { service: Label, path: String },
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
#[cfg_attr(feature = "openapi", derive(schemars::JsonSchema))]
pub enum VolumeStatus {
    /// Assigned to a node, which may create it empty.
    New,
    /// Its node has reported it. It is never created again implicitly.
    Ready,
    /// Its node reports that it no longer exists. Its services wait for a restore or for `orca volume rm`.
    Missing,
    /// Its node was removed from the cluster. Its services wait as for a missing volume.
    Lost,
    /// A user has requested its deletion, which its node has not confirmed yet.
    Deleting,
    /// Only retained copies remain; `node` and `location` are those of the last current copy. A service that needs the
    /// volume gets a new one.
    Absent,
}

/// A complete copy of another volume, which no record names yet.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct CopiedVolume {
    pub kind: VolumeKind,
    pub node: NodeId,
    pub location: Location,
}

/// A copy that is no longer the current one.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct RetainedCopy {
    pub node: NodeId,
    pub location: Location,
    pub generation: u32,
    pub reason: RetainedReason,
    pub since: Timestamp,
    /// The wall-clock time of its deletion, which is announced when the copy is retained. If absent, only a user
    /// deletes it.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub expires: Option<Timestamp>,
    /// The node has been instructed to delete the copy.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub deleting: bool,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
#[cfg_attr(feature = "openapi", derive(schemars::JsonSchema))]
pub enum RetainedReason {
    /// The volume was moved to, or restored on, another node.
    Superseded,
    /// A restore replaced this data.
    Restored,
    /// An image volume of a replica that was replaced.
    Replaced,
    /// A move has not finished writing it.
    Incomplete,
}

impl VolumeRecord {
    /// Whether the volume has only the data that it was filled with, so that replacing it loses nothing.
    pub fn is_unused_seed(&self) -> bool {
        self.generation == UNUSED_SEED_GENERATION && self.status == VolumeStatus::Ready
    }

    /// The current copy as its node's desired state lists it.
    pub fn desired_current_copy(&self) -> DesiredCopy {
        let delete = self.status == VolumeStatus::Deleting;
        DesiredCopy { id: self.id, generation: self.generation, location: self.location.clone(), delete }
    }

    /// Whether this is the current copy, a retained one or that of the standby.
    pub fn has_copy(&self, node: NodeId, location: &Location) -> bool {
        self.is_current_copy(node, location)
            || self.retained_copy(node, location).is_some()
            || self.standby.has_copy_at(node, location)
    }
}

impl RetainedCopy {
    /// The copy as its node's desired state lists it.
    pub fn desired(&self, id: VolumeId) -> DesiredCopy {
        DesiredCopy { id, generation: self.generation, location: self.location.clone(), delete: self.deleting }
    }
}

impl VolumeKind {
    /// A hint that names the setting with which an image or host volume no longer pins its service.
    pub fn unpin_hint(&self) -> Option<String> {
        match self {
            VolumeKind::Named => None,
            VolumeKind::Image { path, .. } => {
                Some(format!("if its content is disposable, set ephemeral_paths = [{path:?}]"))
            }
            VolumeKind::Host { path, .. } => Some(format!(
                "if replicas may write to it at the same time and on any node, set shared_paths = [{path:?}]"
            )),
        }
    }

    /// The service that an image or host volume belongs to.
    pub fn service(&self) -> Option<&Label> {
        match self {
            VolumeKind::Named => None,
            VolumeKind::Image { service, .. } | VolumeKind::Host { service, .. } => Some(service),
        }
    }

    /// The path of an image or host volume in the container.
    pub fn path(&self) -> Option<&str> {
        match self {
            VolumeKind::Named => None,
            VolumeKind::Image { path, .. } | VolumeKind::Host { path, .. } => Some(path),
        }
    }
}

impl VolumeName {
    /// A named volume in the project of this service.
    pub fn of(service: &ServiceName, volume: &Label) -> VolumeName {
        VolumeName { project: service.project.clone(), volume: volume.clone() }
    }

    /// The name of the volume at a `VOLUME` path of a service's image, such as `shop/db-data-1f3a9c`.
    pub fn of_image_path(service: &ServiceName, path: &str) -> VolumeName {
        VolumeName::derived(service, "image", path)
    }

    /// The name of a host directory that a service writes to.
    pub fn of_host_path(service: &ServiceName, host: &str) -> VolumeName {
        VolumeName::derived(service, "host", host)
    }

    /// Records and backups are stored under these names, so the derivation must never change.
    fn derived(service: &ServiceName, kind: &str, path: &str) -> VolumeName {
        let owner = service.service.hyphenated();
        // The suffix is an FNV-1a hash, folded to 24 bits.
        let bytes = [owner, kind, path].join("\0").into_bytes();
        let hash = fnv1a(&bytes);
        let suffix = format!("-{:06x}", (hash >> 24) ^ (hash & 0x00ff_ffff));

        let last = path.rsplit('/').next().unwrap_or_default().to_ascii_lowercase();
        let words = last.split(|c: char| !c.is_ascii_alphanumeric()).filter(|word| !word.is_empty());
        let mut stem = std::iter::once(owner).chain(words).collect::<Vec<_>>().join("-");
        stem.truncate(LABEL_LENGTH_MAX - suffix.len());
        let volume = Label::new(&(stem + &suffix)).expect("it starts like a label and has only a label's characters");
        VolumeName::of(service, &volume)
    }
}

impl Location {
    /// The Docker volume that a named volume starts in. The dot, which no label contains, keeps volume `c` of project `a-b`
    /// apart from `b-c` of project `a`.
    pub fn of_named_volume(volume: &VolumeName) -> Location {
        Location::Docker(format!("orca-{}.{}", volume.project.hyphenated(), volume.volume.hyphenated()))
    }
}

fn fnv1a(bytes: &[u8]) -> u32 {
    bytes.iter().fold(0x811c_9dc5_u32, |hash, byte| (hash ^ u32::from(*byte)).wrapping_mul(0x0100_0193))
}
