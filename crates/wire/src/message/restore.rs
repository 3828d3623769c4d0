//! Requests that restore the backup of a single volume: into a volume, or as a download.

use orca_model::backup::path::VolumePath;
use orca_model::backup::{Snapshot, VolumeName};
use orca_model::time::Timestamp;
use serde::{Deserialize, Serialize};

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
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub at: Option<RecoveryTarget>,
}

/// The node that the user chose for restoring a backup.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub struct RestoreTarget {
    pub node: String,
    /// Restores there even if the volumes are on another node that is still a member.
    pub force: bool,
}

/// The moment up to which a restore replays the archived WAL of a PostgreSQL database.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum RecoveryTarget {
    /// Includes the commits of exactly this time.
    Time(Timestamp),
    /// The end of the archive.
    Latest,
}

/// The messages of a download. The tree follows [`DownloadMessage::Started`] as raw bytes, in the format of
/// `orca_transfer::directory`.
#[derive(Debug, Clone, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum DownloadMessage {
    Started { snapshot: Snapshot, warnings: Vec<String> },
}

impl RecoveryTarget {
    pub fn time(self) -> Option<Timestamp> {
        match self {
            RecoveryTarget::Time(at) => Some(at),
            RecoveryTarget::Latest => None,
        }
    }

    /// The option of `orca backup restore` that selects this target.
    pub fn argument(self) -> String {
        self.time().map_or_else(|| "--at latest".to_owned(), |at| format!("--at '{}'", at.format_utc_second()))
    }
}

impl VolumeRestore {
    /// Whether the files are written to another volume than the one that they were read from.
    pub fn is_copy(&self) -> bool {
        self.into != self.source.volume
    }

    /// The arguments of `orca backup restore` for this request, without the node.
    pub fn arguments(&self) -> String {
        let at = self.at.map(|at| format!(" {}", at.argument())).unwrap_or_default();
        let source = format!("{}{at}", self.source.arguments());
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
