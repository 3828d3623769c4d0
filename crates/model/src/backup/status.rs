//! The status of backups.

use serde::{Deserialize, Serialize};

use crate::backup::image::ImageBackup;
use crate::backup::state::StateBackup;
use crate::backup::{Record, Snapshot, VolumeName};
use crate::id::ServiceName;
use crate::postgres::wal::Period;

/// The backup status of a service's volume, if the cluster has a repository.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub struct VolumeBackup {
    pub volume: VolumeName,
    /// Whether the service runs a command before the volume is read.
    #[serde(rename = "prepared")]
    pub has_pre_backup_command: bool,
    /// Why backups do not include the volume.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[serde(rename = "skipped")]
    pub skip_reason: Option<String>,
    #[serde(flatten)]
    pub record: Record,
}

/// A volume that would be lost with its node. It is reported until the configuration accepts that.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(schemars::JsonSchema))]
pub struct UnprotectedVolume {
    pub volume: VolumeName,
    /// The kind of cause, for programs: `no-repository`, `excluded`, `no-backup` or `local-backup`. Later releases may
    /// add codes.
    pub code: String,
    /// A sentence without a full stop, which does not name the volume.
    pub cause: String,
    pub fix: String,
}

/// The backups of one volume.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub struct VolumeBackups {
    #[serde(flatten)]
    pub backup: VolumeBackup,
    /// The services that write to the volume. Empty for a former volume or one of another cluster.
    pub services: Vec<ServiceName>,
    /// The node that has the volume.
    pub node: Option<String>,
    /// All its snapshots in the repository, newest first.
    pub snapshots: Vec<Snapshot>,
    /// The periods that archived WAL covers, oldest first.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub recoverable: Vec<Period>,
}

/// The state backups of one cluster.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub struct StateBackups {
    /// The cluster's name. Several clusters may share a repository.
    pub cluster: String,
    #[serde(flatten)]
    pub record: Record<StateBackup>,
    /// All its backups in the repository, newest first. Copies with the same time count once.
    pub backups: Vec<StateBackup>,
}

/// The backup of a local image that a service runs, or that its rollback needs.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub struct ImageBackups {
    pub image: String,
    /// The image's content ID.
    pub content: String,
    pub services: Vec<ServiceName>,
    #[serde(flatten)]
    pub record: Record<ImageBackup>,
}

impl VolumeBackups {
    /// Whether the volume has backups, but no service.
    pub fn is_unused(&self) -> bool {
        self.services.is_empty() && !self.snapshots.is_empty()
    }
}
