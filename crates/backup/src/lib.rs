//! Backups in restic's repository format, version 2. `restic` can read, check and restore everything written here.
//!
//! Each job runs in a low-priority child process, which is this binary started as [`work`]: memory use grows with the
//! size of the repository, and [`rustic_core`] panics on some errors. The worker reads one [`Job`] from its standard
//! input and writes progress and requests to its standard output.

mod archive;
mod chunker;
mod codec;
mod create;
mod first_pass;
mod frozen;
mod lock;
mod process;
mod progress;
mod repository;
mod source;
mod state;
mod store;
mod tags;
#[cfg(test)]
mod tests;
mod worker;

use std::fmt;
use std::path::PathBuf;

use orca_model::backup::state::StateBackup;
use orca_model::backup::{Snapshot, VolumeName};
use orca_model::secret::Opaque;
use orca_model::spec::backup::{Repository, RetentionPolicy};
use orca_model::time::Timestamp;
use serde::{Deserialize, Serialize};
use zeroize::Zeroizing;

pub use self::create::{Creation, Member};
pub use self::process::{ProcessError, RunningJob};
pub use self::worker::work;

/// The argument that makes the program do one job.
pub const ARGUMENT: &str = "back-up";

/// By this much others come first.
const NICE: i32 = 10;

/// A repository and its credentials.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub struct Access {
    pub repository: Repository,
    pub password: Secret,
    /// Of S3.
    pub region: String,
    pub access_key: Secret,
    pub secret_key: Secret,
    /// There was one before. If it is missing now, nobody makes another in its place.
    pub expected: bool,
}

#[derive(Debug, Clone, Serialize, Deserialize)]
pub struct Job {
    pub access: Access,
    pub task: Task,
}

#[derive(Debug, Clone, Serialize, Deserialize)]
pub enum Task {
    /// Makes the repository if there is none. Ends in [`Outcome::Made`].
    Create(Creation),
    /// Ends in [`Outcome::Listed`], the oldest first.
    List,
    /// Writes a backup of the volume into a directory that does not exist yet, and reads back every byte. Ends in
    /// [`Outcome::Restored`].
    Restore {
        volume: VolumeName,
        /// The beginning of its ID; the newest if that is not said.
        snapshot: Option<String>,
        /// Whose newest: those of others are taken only if it has none.
        host: String,
        into: PathBuf,
    },
    /// Reads the whole repository. Ends in [`Outcome::Done`].
    Check,
    /// Deletes this host's backups that are not to be kept, and what only they needed. Ends in [`Outcome::Done`].
    Forget { keep: RetentionPolicy, host: String },
    /// Makes a backup of the cluster's state, which follows on standard input. Makes the repository if there is none. Ends
    /// in [`Outcome::StateMade`].
    CreateState { host: String, at: Timestamp, bytes: u64 },
    /// Says the state in [`WorkerMessage::Bytes`]. Ends in [`Outcome::Done`].
    ReadState { id: String },
}

/// A message from the worker process.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum WorkerMessage {
    /// Bytes, of as many as are known of.
    Progress {
        done: u64,
        of: u64,
    },
    /// Goes on, although there is nothing to count.
    Working,
    /// The next part of the file that was asked for.
    Bytes(Opaque),
    /// Further progress is about this volume.
    Reading(VolumeName),
    /// The containers that write to the volumes are to be paused. Waits for an [`WorkerInput`].
    Pause,
    /// They can be resumed. Waits for an [`WorkerInput`], which fails if they were not paused until now.
    Resume,
    /// Waits for an [`WorkerInput`], which fails if a container can write to the volumes.
    CheckIdle,
    Ended(Outcome),
    Failed(String),
}

/// A message to the worker process after its job.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum WorkerInput {
    Done,
    Failed(String),
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum Outcome {
    Made(Vec<Snapshot>),
    Listed(Vec<Snapshot>, Vec<StateBackup>),
    Restored(Snapshot),
    Done,
    StateMade(StateBackup),
}

/// Text that is nowhere shown, and wiped when it is dropped.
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
