//! The status of backups.

use serde::{Deserialize, Serialize};

use crate::backup::state::StateBackup;
use crate::backup::{Record, Snapshot, VolumeName};
use crate::id::ServiceName;

/// The backup status of a service's volume, if the cluster has a repository.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub struct VolumeBackup {
    pub volume: VolumeName,
    /// The service runs a command before it is read.
    pub prepared: bool,
    /// Why backups do not include it.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub skipped: Option<String>,
    #[serde(flatten)]
    pub record: Record,
}

#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub struct VolumeBackups {
    #[serde(flatten)]
    pub backup: VolumeBackup,
    /// Those that write to it; none if it is of another time, or of another cluster.
    pub services: Vec<ServiceName>,
    /// On which node it is.
    pub node: Option<String>,
    /// All that the repository has of it, the newest first.
    pub snapshots: Vec<Snapshot>,
}

/// The state backups of one cluster.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub struct StateBackups {
    /// Its name. Others may have theirs in the same repository.
    pub cluster: String,
    #[serde(flatten)]
    pub record: Record<StateBackup>,
    /// All that the repository has of it, the newest first. Copies of the same moment count once.
    pub backups: Vec<StateBackup>,
}
