//! Backups in restic's repository format, version 2. `restic` can read, check and restore everything written here.
//!
//! Each job runs in a low-priority child process, which is this binary started as [`run_worker`]: memory use grows with
//! the size of the repository, and [`rustic_core`] panics on some errors. The worker reads one [`Job`] from its
//! standard input and writes progress and requests to its standard output.

#![cfg_attr(not(test), warn(clippy::disallowed_methods))]

mod archive;
mod catalog;
mod check;
mod chunker;
mod codec;
mod corruption;
mod create;
mod export;
mod first_pass;
mod frozen;
mod image;
mod key;
mod lock;
mod pack;
mod path_lookup;
mod postgres;
mod process;
mod progress;
mod quarantine;
mod read_only;
mod reflink;
mod repair;
mod repository;
mod retention;
mod snapshot_cache;
mod source;
mod state;
mod store;
mod tags;
mod tar_parts;
#[cfg(test)]
mod tests;
mod trees;
mod view;
pub mod wal;
mod worker;

use std::fmt;
use std::path::PathBuf;

use orca_model::backup::image::ImageBackup;
use orca_model::backup::path::VolumePath;
use orca_model::backup::repository::{BackupReference, BadFile, RepositoryReport, RetentionRequest};
use orca_model::backup::spec::Repository;
use orca_model::backup::state::StateBackup;
use orca_model::backup::{Snapshot, VolumeName};
use orca_model::collections::SortedSet;
use orca_model::secret::OpaqueBytes;
use orca_model::time::Timestamp;
use serde::{Deserialize, Serialize};
use zeroize::Zeroizing;

pub use self::create::{CreateRequest, SetMember};
pub use self::image::{CheckedImage, NewImage};
pub use self::postgres::{BackupModeRequest, BackupModeResult, PostgresDirectories, WalRange, open_server_file};
pub use self::process::{ProcessError, RunningJob};
pub use self::read_only::make_workers_read_only;
pub use self::repository::check_free_space;
pub use self::source::is_excluded;
use self::wal::{ArchiveTail, FetchedWal, UploadRequest};
pub use self::worker::run_worker;

/// The command-line argument that starts the binary as a backup worker.
pub const WORKER_ARGUMENT: &str = "back-up";

/// The worker's niceness, which gives other processes priority.
const NICE: i32 = 10;

/// A repository and its credentials.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub struct Access {
    pub repository: Repository,
    pub password: Secret,
    /// The S3 region.
    pub region: String,
    pub access_key: Secret,
    pub secret_key: Secret,
    /// The repository existed before. If it is missing now, it is not re-created.
    #[serde(rename = "expected")]
    pub repository_must_exist: bool,
    /// Marks the new backups as those of the default schedule.
    #[serde(default)]
    pub is_default_schedule: bool,
    /// The file in which this machine keeps a copy of the list of snapshots.
    #[serde(default)]
    pub snapshot_cache: Option<PathBuf>,
}

#[derive(Debug, Clone, Serialize, Deserialize)]
pub struct Job {
    pub access: Access,
    pub task: Task,
}

#[derive(Debug, Clone, Serialize, Deserialize)]
pub enum Task {
    /// Creates the repository if there is none. Results in [`Outcome::Created`].
    Create(CreateRequest),
    /// Results in [`Outcome::Listed`], oldest first.
    List,
    /// Restores a backup of the volume into a directory that does not exist yet, and reads back every byte. Results in
    /// [`Outcome::Restored`].
    Restore {
        volume: VolumeName,
        /// A prefix of the snapshot ID. Defaults to the newest snapshot.
        snapshot: Option<String>,
        /// The restic host name, which is the cluster's name, whose newest snapshot is used. Snapshots of other hosts
        /// are used only if it has none.
        host: String,
        /// The directory to restore into.
        into: PathBuf,
    },
    /// As [`Task::Restore`], for one path of the volume and its parent directories.
    RestorePath { volume: VolumeName, snapshot: String, path: VolumePath, into: PathBuf },
    /// Sends the files of a backup in [`WorkerMessage::Bytes`]. Results in [`Outcome::Done`].
    Export { volume: VolumeName, snapshot: String, path: Option<VolumePath> },
    /// Reads the whole repository. Results in [`Outcome::Checked`].
    Check,
    /// Reads the whole repository, and sets aside what is corrupt. Results in [`Outcome::Checked`].
    Repair,
    /// Deletes this host's backups that the policy does not keep, and the data that only they needed. Results in
    /// [`Outcome::Deleted`].
    ApplyRetention(RetentionRequest),
    /// Backs up the cluster state, which follows on standard input. Creates the repository if there is none. Results in
    /// [`Outcome::StateCreated`].
    CreateState { host: String, at: Timestamp, images: SortedSet<String>, bytes: u64 },
    /// Sends the state in [`WorkerMessage::Bytes`]. Results in [`Outcome::Done`].
    ReadState { id: String },
    /// Backs up the image whose archive is the rest of standard input. Creates the repository if there is none. Results
    /// in [`Outcome::ImageCreated`].
    CreateImage(NewImage),
    /// Checks this host's backups of the images with these content IDs. Results in [`Outcome::ImagesChecked`].
    CheckImages { host: String, contents: SortedSet<String>, reads_data: bool },
    /// Sends the size of an image's archive in [`WorkerMessage::Progress`] and then the archive in
    /// [`WorkerMessage::Bytes`], unless the repository lacks it. Results in [`Outcome::Done`].
    ReadImage { content: String },
    /// Moves the oldest files of a spool into the repository. Results in [`Outcome::WalUploaded`].
    UploadWal(UploadRequest),
    /// Writes the WAL that continues the base with this complete ID into a directory: up to `until`, or else all of it.
    /// Results in [`Outcome::WalFetched`].
    FetchWal { snapshot: String, until: Option<Timestamp>, into: PathBuf },
}

/// A message from the worker process.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum WorkerMessage {
    /// Bytes processed, out of the total known so far.
    Progress {
        done: u64,
        #[serde(rename = "of")]
        total: u64,
    },
    /// The job is still running but has no measurable progress.
    Working,
    /// The job continues despite this problem.
    Warning(String),
    /// The next part of the requested file.
    Bytes(OpaqueBytes),
    /// The following progress messages refer to this volume.
    Reading(VolumeName),
    /// Requests a pause of the containers that write to the volumes. The worker waits for a [`WorkerInput`].
    Pause,
    /// Requests that the containers are resumed. The [`WorkerInput`] is a failure if they did not stay paused.
    Resume,
    /// Queries whether the volumes are unused. The [`WorkerInput`] is a failure if a container can write to them.
    CheckIdle,
    /// A request to the PostgreSQL servers in the volumes. The worker waits for a [`WorkerInput`].
    BackupMode(BackupModeRequest),
    Ended(Outcome),
    Failed(String),
}

/// The parent's response to a request of the worker process.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum WorkerInput {
    Done,
    BackupModeStarted(Vec<PostgresDirectories>),
    BackupModeStopped(Vec<BackupModeResult>),
    Failed(String),
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum Outcome {
    #[serde(rename = "Made")]
    Created(Vec<Snapshot>),
    /// The backups of volumes, those of the cluster state, and the snapshot files that were skipped.
    Listed(Vec<Snapshot>, Vec<StateBackup>, Vec<BadFile>),
    Restored(Snapshot),
    Checked(RepositoryReport),
    Deleted(Vec<BackupReference>),
    Done,
    #[serde(rename = "StateMade")]
    StateCreated(StateBackup),
    ImageCreated(ImageBackup),
    ImagesChecked(Vec<CheckedImage>),
    WalUploaded(Option<ArchiveTail>),
    WalFetched(FetchedWal),
}

/// Text that is never displayed and is wiped on drop.
#[derive(Clone, Default, Serialize, Deserialize)]
#[serde(from = "String", into = "String")]
pub struct Secret(Zeroizing<String>);

impl Secret {
    pub fn expose(&self) -> &str {
        &self.0
    }
}

impl From<String> for Secret {
    fn from(text: String) -> Secret {
        Secret(Zeroizing::new(text))
    }
}

impl From<Secret> for String {
    fn from(secret: Secret) -> String {
        secret.expose().to_owned()
    }
}

impl fmt::Debug for Secret {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("Secret")
    }
}
