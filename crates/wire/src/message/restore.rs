//! Requests that restore the backup of a single volume: into a volume, or as a download.

use orca_model::backup::path::VolumePath;
use orca_model::backup::{Snapshot, VolumeName};
use serde::{Deserialize, Serialize};

use super::volume::RestoreTarget;

/// The files to restore.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub struct BackupSource {
    /// The volume that was backed up, which need not exist any more.
    pub volume: VolumeName,
    /// A prefix of the ID of the backup. The default is the newest backup.
    pub snapshot: Option<String>,
    /// The default is all files.
    pub path: Option<VolumePath>,
}

#[derive(Debug, Clone, Serialize, Deserialize)]
pub struct VolumeRestore {
    pub source: BackupSource,
    /// The volume that receives the files. It is created if it does not exist.
    pub into: VolumeName,
    pub target: Option<RestoreTarget>,
}

/// The messages of a download. The tree follows [`DownloadMessage::Started`] as raw bytes, in the format of
/// `orca_transfer::directory`.
#[derive(Debug, Clone, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum DownloadMessage {
    Started { snapshot: Snapshot, warnings: Vec<String> },
}

impl VolumeRestore {
    /// Whether the files are written to another volume than the one that they were read from.
    pub fn is_copy(&self) -> bool {
        self.into != self.source.volume
    }

    /// The arguments of `orca backup restore` for this request, without the node.
    pub fn arguments(&self) -> String {
        let source = self.source.arguments();
        if self.is_copy() { format!("{source} --into {}", self.into) } else { source }
    }
}

impl BackupSource {
    /// The arguments of `orca backup restore` that select these files.
    pub fn arguments(&self) -> String {
        let mut arguments = format!("--volume {}", self.volume);
        if let Some(id) = &self.snapshot {
            arguments.push_str(&format!(" --snapshot {id}"));
        }
        if let Some(path) = &self.path {
            arguments.push_str(&format!(" --path='{}'", path.to_string().replace('\'', r"'\''")));
        }

        arguments
    }
}
