//! The failure of a backup task.

use std::io;
use std::path::{Path, PathBuf};

use orca_backup::{Outcome, ProcessError};
use orca_model::backup::VolumeName;
use orca_model::id::ServiceName;
use orca_model::report::replica::Cause;
use tokio::task::JoinError;
use tracing::warn;

use super::PRE_BACKUP_TIMEOUT;
use crate::docker::{self, PauseError, RunError, cause_message};
use crate::postgres::replay::ReplayError;
use crate::volume::renames::RenameError;

#[derive(Debug, thiserror::Error)]
pub enum BackupError {
    /// Names the volume that another error concerns.
    #[error("{volume}")]
    InVolume { volume: VolumeName, source: Box<BackupError> },

    #[error(transparent)]
    Process(#[from] ProcessError),
    /// The failure that the backup process reported.
    #[error("{0}")]
    JobFailed(String),
    #[error("unexpected response from the backup process; the node's log has it")]
    UnexpectedOutcome,

    #[error("the pre-backup command `{program}` exited with {code}: {output}")]
    PreBackupExited { program: String, code: i64, output: String },
    #[error("the pre-backup command `{program}` did not run: {error}")]
    PreBackupNotRun { program: String, error: RunError },
    #[error("the pre-backup command `{program}` took longer than {} minutes", PRE_BACKUP_TIMEOUT.as_secs() / 60)]
    PreBackupTimedOut { program: String },

    #[error(transparent)]
    Docker(#[from] docker::Error),
    #[error("{}", cause_message(.0))]
    Engine(Cause),
    #[error(transparent)]
    Pause(#[from] PauseError),

    #[error(
        "backup {backup} needs {needed}, but {service} has another image; to use it, run `orca backup restore --volume \
         {volume} --snapshot {backup} --into NEW`, and deploy {service} with the volume NEW, an image of {needed}, and \
         --allow-empty-volumes"
    )]
    OtherPostgres { service: ServiceName, volume: VolumeName, backup: String, needed: String },
    #[error("no restored data is staged for {0}")]
    NotStaged(VolumeName),
    #[error("the restored data for {0} was discarded")]
    Discarded(String),
    #[error("{0} is a mount point and cannot be replaced; restore its files with `--to DIR`, and copy them there")]
    MountPoint(String),
    #[error("{0} is not empty on this node; move it away first")]
    NotEmpty(String),
    #[error("the other files of the volume cannot be kept: {0}")]
    Copy(io::Error),
    #[error("the WAL cannot be replayed: {0}")]
    Replay(String),
    #[error("the WAL cannot be replayed")]
    BaseBackup(#[from] ReplayError),
    #[error(transparent)]
    Rename(#[from] RenameError),

    #[error("{} can only be read by root: run the server as root", .0.display())]
    RootRequired(PathBuf),
    #[error("{} cannot be read", path.display())]
    Read { path: PathBuf, source: io::Error },
    #[error("{} cannot be deleted", path.display())]
    Delete { path: PathBuf, source: io::Error },
    #[error("{}", path.display())]
    Io { path: PathBuf, source: io::Error },
    #[error(transparent)]
    Task(#[from] JoinError),
}

pub fn unexpected_outcome(outcome: Outcome) -> BackupError {
    warn!(?outcome, "unexpected response from the backup process");
    BackupError::UnexpectedOutcome
}

pub fn path_error(path: &Path) -> impl FnOnce(io::Error) -> BackupError + use<> {
    let path = path.to_owned();
    move |source| BackupError::Io { path, source }
}
