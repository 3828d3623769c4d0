//! Backup messages: requests from a control node to the node that has a volume, and progress reports.
//!
//! A *drill* is a test restore of the newest backup. A restore first writes a *staged* copy next to the volume, and
//! replaces the volume only after verifying that copy.

use std::time::Duration;

use orca_model::backup::image::ImageBackup;
use orca_model::backup::path::VolumePath;
use orca_model::backup::repository::{BackupReference, RepositoryReport, RetentionRequest};
use orca_model::backup::spec::Repository;
use orca_model::backup::state::StateBackup;
use orca_model::backup::status::{ImageBackups, StateBackups, VolumeBackups};
use orca_model::backup::{CopyConsistency, Drill, Lineage, Snapshot, VolumeName};
use orca_model::collections::{SortedMap, SortedSet};
use orca_model::desired::{DesiredReplica, DrillCheck};
use orca_model::id::{OperationId, ReplicaId, VolumeId};
use orca_model::postgres::wal::{WalArchiving, WalReport, WalSource};
use orca_model::secret::OpaqueBytes;
use orca_model::time::Timestamp;
use orca_model::volume::Location;
use serde::{Deserialize, Serialize};

/// A repository and its credentials. Sent to a node but never written to its disk.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub struct Access {
    pub repository: Repository,
    pub region: String,
    pub password: OpaqueBytes,
    pub access_key: OpaqueBytes,
    pub secret_key: OpaqueBytes,
    /// This node has written to the repository before, so a missing one is not recreated.
    #[serde(default)]
    #[serde(rename = "expected")]
    pub repository_must_exist: bool,
    /// The task belongs to a run of the default schedule, which marks the backups that it stores.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub is_default_schedule: bool,
}

#[derive(Debug, Clone, Serialize, Deserialize)]
pub struct BackupRpc {
    pub access: Access,
    pub task: BackupTask,
    /// The node keeps the temporary data of each operation apart, and runs their tasks concurrently.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub operation: Option<OperationId>,
}

/// The response to each task is a stream of [`BackupStep`]s.
#[derive(Debug, Clone, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum BackupTask {
    /// Backs up the volumes. The response has a [`BackupStep::Created`] or [`BackupStep::Failed`] for each volume.
    Create {
        volumes: SortedSet<VolumeName>,
        /// The cluster's name.
        host: String,
        /// How the volumes are kept consistent while they are copied.
        #[serde(rename = "copied")]
        consistency: CopyConsistency,
        /// The command to run in a replica before the backup.
        #[serde(rename = "before")]
        pre_backup_command: Option<(ReplicaId, Vec<String>)>,
        exclude: Vec<String>,
        /// The pre-backup commands of the other services that share the volumes.
        #[serde(default, skip_serializing_if = "Vec::is_empty")]
        #[serde(rename = "more_before")]
        other_pre_backup_commands: Vec<(ReplicaId, Vec<String>)>,
        /// The recorded location and lineage of each volume. A volume without a record is in the Docker volume of its
        /// name.
        #[serde(default, skip_serializing_if = "SortedMap::is_empty")]
        sources: SortedMap<VolumeName, (Location, Lineage)>,
        /// The longest time for which containers may be paused, if it is not the default.
        #[serde(default, skip_serializing_if = "Option::is_none")]
        pause: Option<Duration>,
        /// Whether the volumes belong to a preview, whose backups are deleted after it.
        #[serde(default, skip_serializing_if = "std::ops::Not::not")]
        is_preview: bool,
        /// Whether a pre-backup command was left out because its service has no running replica.
        #[serde(default, skip_serializing_if = "std::ops::Not::not")]
        has_skipped_command: bool,
        /// Whether the backup succeeds even if files are rewritten or deleted while they are copied.
        #[serde(default, skip_serializing_if = "std::ops::Not::not")]
        allow_inconsistent: bool,
        /// The volumes whose WAL is archived.
        #[serde(default, skip_serializing_if = "Vec::is_empty")]
        wal_sources: Vec<WalSource>,
    },
    /// Lists the snapshots in the repository. A final [`BackupStep::Checked`] has the snapshot files that were skipped.
    List,
    /// Looks for the files of these snapshots in a repository directory, without opening it. The response is a
    /// [`BackupStep::Found`].
    Find { snapshots: SortedSet<String> },
    /// Restores next to the volumes and reads every byte back. Returns a [`BackupStep::Staged`] for each, or discards
    /// all staged data.
    Stage {
        volumes: SortedSet<VolumeName>,
        /// A prefix of the snapshot ID. The default is the newest snapshot, preferably of this cluster.
        snapshot: Option<String>,
        /// The cluster's name.
        #[serde(default, skip_serializing_if = "String::is_empty")]
        host: String,
    },
    /// Replaces the volumes, which no container uses at this point, with the staged data.
    Swap { volumes: SortedSet<VolumeName> },
    /// Restores each snapshot into a new copy and verifies it. The response has a [`BackupStep::Staged`] and a
    /// [`BackupStep::StagedLocation`] for each. The operation's next task deletes the copies unless it is [`BackupTask::Commit`].
    StageCopies {
        copies: SortedMap<VolumeName, StagedCopyRequest>,
        #[serde(default, skip_serializing_if = "Option::is_none")]
        replay: Option<Box<WalReplay>>,
        /// The replicas that will mount the copies. The task fails if the image of one cannot use their data.
        #[serde(default, skip_serializing_if = "Vec::is_empty")]
        users: Vec<DesiredReplica>,
    },
    /// Keeps the staged copies. Each pair is a staged copy and, for an in-place restore, the volume's current location,
    /// with which it exchanges its content.
    Commit { copies: Vec<(Location, Option<Location>)> },
    /// Restores these snapshots temporarily and runs the check command. The response has a [`BackupStep::Drilled`] for
    /// each.
    #[serde(rename = "drill_set")]
    DrillSnapshots {
        snapshots: SortedMap<VolumeName, String>,
        /// Precedes the command.
        #[serde(default, skip_serializing_if = "Option::is_none")]
        replay: Option<Box<WalReplay>>,
        command: Option<Box<DrillCheck>>,
        /// Also read the whole repository.
        check: bool,
    },
    /// Deletes staged data that is no longer needed.
    Discard,
    /// Deletes the backups that the retention policy does not keep, and reports them in [`BackupStep::Deleted`].
    ApplyRetention(RetentionRequest),
    /// Reads the whole repository. The response has a [`BackupStep::Checked`].
    CheckRepository,
    /// Reads the whole repository, and sets aside what is corrupt. The response has a [`BackupStep::Checked`].
    RepairRepository,
    /// Backs up the cluster state, which follows as raw bytes of the given length. The response is a
    /// [`BackupStep::StateCreated`].
    CreateState {
        /// The cluster's name.
        host: String,
        at: Timestamp,
        /// The content IDs of the local images that the state needs. Retention keeps them as long as the state.
        #[serde(default, skip_serializing_if = "SortedSet::is_empty")]
        images: SortedSet<String>,
        bytes: u64,
    },
    /// The response is this backup's file as raw bytes. A message follows only if the file is incomplete.
    ReadState { id: String },
    /// Looks for the backups of the images with these content IDs. With `reads_data`, each
    /// is read completely. The response has a [`BackupStep::ImageChecked`] for each backup that was found.
    /// This task and the next two go only to servers.
    CheckImages { host: String, contents: SortedSet<String>, reads_data: bool },
    /// The node is the receiver of an [image transfer](super::image), and stores the archive in the repository. A
    /// [`BackupStep::ImageCreated`] follows the transfer.
    CreateImage { host: String, at: Timestamp, image: String },
    /// The node is the sender of an [image transfer](super::image), and reads the archive from the repository.
    ReadImage { content: String },
    /// The response is the tree of a backup as raw bytes. A message follows only if the tree is incomplete.
    Export { volume: VolumeName, snapshot: String, path: Option<VolumePath> },
    /// The node uploads its WAL spools from now on, and keeps the credentials in memory until none is left. The response is
    /// a [`BackupStep::WalReported`].
    ArchiveWal {
        /// The cluster's name.
        host: String,
        /// All volumes whose WAL is archived on this node.
        volumes: Vec<ArchivedVolume>,
        /// The node responds when the repository has all commits of this volume.
        flushes: Option<VolumeId>,
    },
    /// The node forgets the credentials for WAL uploads.
    StopWalUploads,
}

/// A volume whose WAL is archived.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub struct ArchivedVolume {
    pub archiving: WalArchiving,
    /// The location of the volume, if its server is ready.
    pub running_in: Option<Location>,
}

impl BackupRpc {
    /// A request without the credentials that its task does not use.
    pub fn new(mut access: Access, task: BackupTask) -> BackupRpc {
        if !task.opens_repository() {
            access.password.0.clear();
        }
        if !task.opens_repository() || access.repository.is_directory() {
            access.access_key.0.clear();
            access.secret_key.0.clear();
        }
        BackupRpc { access, task, operation: None }
    }
}

impl BackupTask {
    fn opens_repository(&self) -> bool {
        match self {
            BackupTask::Swap { .. } | BackupTask::Commit { .. } | BackupTask::Discard => false,
            BackupTask::Find { .. } | BackupTask::StopWalUploads => false,
            BackupTask::Create { .. }
            | BackupTask::List
            | BackupTask::Stage { .. }
            | BackupTask::StageCopies { .. }
            | BackupTask::Export { .. }
            | BackupTask::DrillSnapshots { .. }
            | BackupTask::ApplyRetention(_)
            | BackupTask::CheckRepository
            | BackupTask::RepairRepository
            | BackupTask::CreateState { .. }
            | BackupTask::CheckImages { .. }
            | BackupTask::CreateImage { .. }
            | BackupTask::ReadImage { .. }
            | BackupTask::ArchiveWal { .. }
            | BackupTask::ReadState { .. } => true,
        }
    }
}

/// The replay of archived WAL on the staged copies of a set.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub struct WalReplay {
    /// The volume whose copy has the data directory.
    pub volume: VolumeName,
    /// The complete ID of the base backup.
    pub snapshot: String,
    /// The default is the end of the archive.
    pub until: Option<Timestamp>,
    /// Its command has only the options of `postgres`.
    pub container: DrillCheck,
}

/// The source and the target of one staged copy.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub struct StagedCopyRequest {
    /// The snapshot's ID.
    pub snapshot: String,
    /// The recorded location of the volume.
    pub location: Location,
    /// Whether that location has the current data on this node.
    pub in_place: bool,
    /// The cluster state locates the volume on another node, so its default Docker volume name is free on this one, and
    /// the new copy can use it.
    #[serde(rename = "is_elsewhere")]
    pub is_recorded_on_other_node: bool,
    /// Restores only this path. With `in_place`, the copy also has the volume's other files.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub path: Option<VolumePath>,
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
#[cfg_attr(feature = "openapi", derive(schemars::JsonSchema))]
pub enum BackupStep {
    /// A human-readable message.
    Note(String),
    /// A keep-alive: the node is still working. It is not forwarded to clients.
    #[cfg_attr(feature = "openapi", schemars(skip))]
    #[serde(rename = "working")]
    KeepAlive,
    Progress {
        volume: VolumeName,
        done: u64,
        #[serde(rename = "of")]
        total: u64,
    },
    #[serde(rename = "made")]
    Created(Snapshot),
    #[cfg_attr(feature = "openapi", schemars(skip))]
    Listed(Vec<Snapshot>),
    /// The IDs of the snapshots that the node can read. It is not forwarded to clients.
    #[cfg_attr(feature = "openapi", schemars(skip))]
    Found(SortedSet<String>),
    Staged(Snapshot),
    /// The location of a staged copy. It is not forwarded to clients.
    #[cfg_attr(feature = "openapi", schemars(skip))]
    #[serde(rename = "spare")]
    StagedLocation {
        volume: VolumeName,
        location: Location,
    },
    /// The volume was restored from this snapshot.
    Restored(Snapshot),
    Drilled {
        volume: VolumeName,
        drill: Drill,
    },
    Failed {
        volume: Option<VolumeName>,
        #[serde(rename = "why")]
        reason: String,
    },
    /// Backups that retention has deleted. Clients receive notes instead.
    #[cfg_attr(feature = "openapi", schemars(skip))]
    Deleted(Vec<BackupReference>),
    /// The findings in one repository. Only the client of a repair receives them.
    Checked(RepositoryReport),
    /// The cluster's own state is backed up.
    #[serde(rename = "state_made")]
    StateCreated(StateBackup),
    /// The state backups. This follows [`BackupStep::Listed`] if there are any.
    #[cfg_attr(feature = "openapi", schemars(skip))]
    StatesListed(Vec<StateBackup>),
    StateFailed {
        #[serde(rename = "why")]
        reason: String,
    },
    StateDrilled(Drill),
    /// A local image is backed up. If the repository already had it, no bytes were added.
    #[serde(rename = "image_made")]
    ImageCreated(ImageBackup),
    ImageFailed {
        image: String,
        #[serde(rename = "why")]
        reason: String,
    },
    ImageDrilled {
        image: String,
        drill: Drill,
    },
    /// The backup of an image, and why it cannot be restored. It is not forwarded to clients.
    #[cfg_attr(feature = "openapi", schemars(skip))]
    ImageChecked {
        backup: ImageBackup,
        error: Option<String>,
    },
    /// The condition of a node's WAL archives. It is not forwarded to clients.
    #[cfg_attr(feature = "openapi", schemars(skip))]
    WalReported(Vec<WalReport>),
}

/// All known backups.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(schemars::JsonSchema))]
pub struct BackupList {
    /// The repository in `restic` syntax. It is absent without `[backup]`.
    pub repository: Option<String>,
    pub volumes: Vec<VolumeBackups>,
    /// State backups of this cluster, then of other clusters that share the repository.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub states: Vec<StateBackups>,
    /// The local images that services need.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub images: Vec<ImageBackups>,
    /// One message for each place where a repository could not be read, with the reason.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    #[serde(rename = "unread")]
    pub read_errors: Vec<String>,
    /// One message for each bad file of a repository that was read without it.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub warnings: Vec<String>,
}

impl BackupStep {
    /// The description of a step that reports a failure.
    pub fn failure(&self) -> Option<String> {
        let (subject, reason) = match self {
            BackupStep::Failed { volume: None, reason } => return Some(reason.clone()),
            BackupStep::Failed { volume: Some(volume), reason } => (volume.to_string(), reason),
            BackupStep::Drilled { volume, drill } => (volume.to_string(), drill.reason.as_ref()?),
            BackupStep::StateFailed { reason } => ("the cluster state".to_owned(), reason),
            BackupStep::StateDrilled(drill) => ("the cluster state".to_owned(), drill.reason.as_ref()?),
            BackupStep::ImageFailed { image, reason } => (format!("image {image}"), reason),
            BackupStep::ImageDrilled { image, drill } => (format!("image {image}"), drill.reason.as_ref()?),
            _ => return None,
        };
        Some(format!("{subject}: {reason}"))
    }
}

/// The reason that a backup fails although its files were stored. `cause` is the failure of its pre-backup command.
pub fn command_failure_reason(snapshot: &Snapshot, cause: &str) -> String {
    let id = snapshot.short_id();
    format!("backup {id} has the files, but its pre-backup output may be missing or incomplete: {cause}")
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Whether the request has the password, the access key and the secret key.
    fn sent_credentials(repository: &str, task: BackupTask) -> [bool; 3] {
        let access = Access {
            repository: Repository::try_from(repository.to_owned()).unwrap(),
            region: String::new(),
            password: OpaqueBytes(vec![1]),
            access_key: OpaqueBytes(vec![2]),
            secret_key: OpaqueBytes(vec![3]),
            repository_must_exist: false,
            is_default_schedule: false,
        };

        let Access { password, access_key, secret_key, .. } = BackupRpc::new(access, task).access;
        [password, access_key, secret_key].map(|credential| !credential.0.is_empty())
    }

    #[test]
    fn a_node_receives_only_the_credentials_that_its_task_uses() {
        let bucket = "s3:https://s3.example.com/backups";

        assert_eq!(sent_credentials(bucket, BackupTask::List), [true, true, true]);
        assert_eq!(sent_credentials("/mnt/backups", BackupTask::List), [true, false, false]);
        assert_eq!(sent_credentials(bucket, BackupTask::Discard), [false, false, false]);
    }
}
