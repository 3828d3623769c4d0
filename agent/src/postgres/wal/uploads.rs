//! Uploads the WAL spools of this node. A *spool* is the directory in which the complete write-ahead log segments of
//! one volume's PostgreSQL server wait for their upload to the backup repository.
//!
//! One background task scans all spools, and starts a worker process for each upload. The leader provides the
//! repository's credentials, which stay in memory only. The task continues without a leader, and ends when the leader
//! requests no uploads and no spool is left.

use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use orca_backup::wal::{ArchiveTail, SpooledFile, UploadRequest, list_spool};
use orca_backup::{Access, Job, Outcome, RunningJob, Task, WorkerMessage};
use orca_model::collections::{SortedMap, SortedSet};
use orca_model::id::VolumeId;
use orca_wire::cause::error_chain;
use parking_lot::Mutex;
use tokio::sync::Notify;
use tokio::time::{Instant, timeout};
use tracing::{info, warn};

use super::spool::SpoolDirectory;
use crate::clock::now;
use crate::docker::Docker;
use crate::{OWN_BINARY, in_span};

const SCAN_INTERVAL: Duration = Duration::from_secs(2);
/// The pause after a failed upload. An attempt is costly, because it starts a process and derives the repository's key.
const RETRY_PAUSE: Duration = Duration::from_secs(10);
/// Ends an upload whose repository hangs. The files that it has stored by then are not uploaded again.
const UPLOAD_TIMEOUT: Duration = Duration::from_secs(5 * 60);
const SLOW_REPOSITORY: &str = "the repository does not respond, or accepts WAL more slowly than it is written";
/// A segment that waits this long is reported. It may have been open for 60 s, so its first commit is then 90 s old.
pub const STALL_MIN: Duration = Duration::from_secs(30);
/// A newer spool is never deleted as unused, because it is created shortly before the container that mounts it.
const UNUSED_AGE_MIN: Duration = Duration::from_secs(60);
/// The files of a spool that no container has are deleted after this time, even if they could not be uploaded.
const ABANDONED_AGE: Duration = Duration::from_secs(7 * 24 * 60 * 60);

/// The uploads of a node; cheap to clone.
#[derive(Debug, Clone, Default)]
pub struct WalUploads {
    state: Arc<Mutex<UploadState>>,
    wake: Arc<Notify>,
}

/// Where to upload, and the volumes that the leader expects to be archived here.
#[derive(Debug, Clone)]
pub struct UploadTarget {
    pub access: Access,
    /// The name under which the repository stores the archives.
    pub host: String,
    pub volumes: SortedSet<VolumeId>,
}

#[derive(Debug, Default)]
struct UploadState {
    target: Option<UploadTarget>,
    /// Whether the background task exists.
    is_running: bool,
    spools: SortedMap<VolumeId, SpoolState>,
}

/// The results of the uploads from one spool.
#[derive(Debug, Clone, Default)]
pub struct SpoolState {
    /// The consecutive segments with which the archive ends, as of the last upload.
    pub tail: Option<ArchiveTail>,
    /// The time and the cause of the last upload, if it failed.
    pub failure: Option<(Instant, String)>,
    /// When this process first saw files in the spool. Waits are counted from this time at the earliest, because files
    /// that accumulated while Orca was stopped do not mean that the uploads have stalled.
    nonempty_since: Option<Instant>,
}

impl WalUploads {
    /// Sets the target, and starts the background task unless it is running.
    pub fn set_target(&self, docker: &Docker, target: UploadTarget) {
        let mut state = self.state.lock();
        // The results of earlier uploads do not describe the archives of another repository or host.
        if state.target.as_ref().is_none_or(|previous| !previous.has_same_archives(&target)) {
            state.spools.clear();
        }
        state.target = Some(target);

        if !state.is_running {
            state.is_running = true;
            orca_task::spawn(self.clone().run(docker.clone()));
        }
    }

    /// Forgets the credentials. The spools are kept.
    pub fn stop(&self) {
        self.state.lock().target = None;
    }

    /// Starts the next upload without a delay. Forgetting the last failure skips the [`RETRY_PAUSE`].
    pub fn expedite(&self, volume: VolumeId) {
        self.update_spool(volume, |spool| spool.failure = None);
        self.wake.notify_one();
    }

    pub fn spool_state(&self, volume: VolumeId) -> SpoolState {
        self.state.lock().spools.get(&volume).cloned().unwrap_or_default()
    }

    /// Records whether a spool is empty, and returns why its oldest file is overdue, if it is.
    pub fn find_stall(&self, volume: VolumeId, files: &[SpooledFile]) -> Option<String> {
        let mut state = self.state.lock();
        let spool = state.spools.entry(volume).or_default();
        if files.is_empty() {
            spool.nonempty_since = None;
        } else if spool.nonempty_since.is_none() {
            spool.nonempty_since = Some(Instant::now());
        }
        spool.stall(files)
    }

    async fn run(self, docker: Docker) {
        loop {
            let thread_docker = docker.clone();
            let spools = in_span::spawn_blocking(move || list_spools(&thread_docker)).await.unwrap_or_default();
            let Some(target) = self.continue_or_finish(&spools) else { return };

            let mut has_uploaded = false;
            for (directory, files) in &spools {
                if !files.is_empty() {
                    has_uploaded |= self.upload_unless_paused(&target, directory).await;
                }
                if !target.volumes.contains(&directory.volume) {
                    remove_if_unused(&docker, directory, files).await;
                }
            }

            if !has_uploaded {
                // Wait for the next scan, or for `expedite`. The timeout is the usual case, and not an error.
                let _ = timeout(SCAN_INTERVAL, self.wake.notified()).await;
            }
        }
    }

    /// Forgets the spools that no longer exist. Returns the target for the next uploads, or `None` if the background
    /// task must exit.
    fn continue_or_finish(&self, spools: &[(SpoolDirectory, Vec<SpooledFile>)]) -> Option<UploadTarget> {
        let mut state = self.state.lock();
        state.spools.retain(|volume, _| spools.iter().any(|(directory, _)| directory.volume == *volume));

        let is_finished = spools.is_empty() && state.target.as_ref().is_some_and(|target| target.volumes.is_empty());
        if is_finished {
            state.target = None;
        }

        // `is_running` is cleared under the lock that `set_target` takes, so a later target starts a new task.
        state.is_running = state.target.is_some();
        state.target.clone()
    }

    /// Uploads the files of a spool, unless its last upload failed within [`RETRY_PAUSE`]. Returns whether files were
    /// uploaded.
    async fn upload_unless_paused(&self, target: &UploadTarget, directory: &SpoolDirectory) -> bool {
        let volume = directory.volume;
        let SpoolState { tail, failure, .. } = self.spool_state(volume);
        if failure.as_ref().is_some_and(|(at, _)| at.elapsed() < RETRY_PAUSE) {
            return false;
        }

        let request = UploadRequest { host: target.host.clone(), volume, spool: directory.spool(), tail };
        let result = match timeout(UPLOAD_TIMEOUT, Box::pin(upload(target.access.clone(), request))).await {
            Ok(result) => result,
            Err(_) => Err(SLOW_REPOSITORY.to_owned()),
        };

        // Only a change between success and failure is logged.
        match (&result, failure) {
            (Err(reason), None) => warn!(volume = volume.0, why = reason, "cannot upload WAL; retrying"),
            (Ok(_), Some(_)) => info!(volume = volume.0, "WAL uploads have resumed"),
            (Err(_), Some(_)) | (Ok(_), None) => {}
        }

        // The target may have changed during the upload. The resulting tail then belongs to another archive.
        let is_current = self.state.lock().target.as_ref().is_some_and(|current| current.has_same_archives(target));
        let new_tail = match &result {
            Ok(tail) if is_current => *tail,
            Ok(_) | Err(_) => None,
        };
        self.update_spool(volume, |spool| {
            spool.tail = new_tail;
            spool.failure = result.as_ref().err().map(|reason| (Instant::now(), reason.clone()));
        });
        result.is_ok()
    }

    fn update_spool(&self, volume: VolumeId, update: impl FnOnce(&mut SpoolState)) {
        update(self.state.lock().spools.entry(volume).or_default());
    }
}

impl UploadTarget {
    fn has_same_archives(&self, other: &UploadTarget) -> bool {
        self.access.repository == other.access.repository && self.host == other.host
    }
}

impl SpoolState {
    /// The reason to report if the oldest of `files`, which is the first, has waited too long for its upload.
    fn stall(&self, files: &[SpooledFile]) -> Option<String> {
        let waited = now().since(files.first()?.closed_at).min(self.nonempty_since?.elapsed());
        (waited >= STALL_MIN).then(|| match &self.failure {
            Some((_, reason)) => reason.clone(),
            None => SLOW_REPOSITORY.to_owned(),
        })
    }
}

fn list_spools(docker: &Docker) -> Vec<(SpoolDirectory, Vec<SpooledFile>)> {
    let mut spools = Vec::new();
    for directory in docker.storage().spool_directories() {
        // The report to the leader has the error of an unreadable spool.
        let files = list_spool(&directory.spool()).unwrap_or_default();
        spools.push((directory, files));
    }
    spools
}

async fn upload(access: Access, request: UploadRequest) -> Result<Option<ArchiveTail>, String> {
    let job = Job { access, task: Task::UploadWal(request) };
    let mut worker = RunningJob::start(Path::new(OWN_BINARY), &job).await.map_err(|error| error_chain(&error))?;
    loop {
        match worker.next().await.map_err(|error| error_chain(&error))? {
            WorkerMessage::Ended(Outcome::WalUploaded(tail)) => return Ok(tail),
            WorkerMessage::Ended(other) => {
                return Err(format!("unexpected response from the backup process: {other:?}"));
            }
            WorkerMessage::Failed(reason) => return Err(reason),
            WorkerMessage::Warning(text) => warn!(why = text, "a WAL upload had a problem"),
            _ => {}
        }
    }
}

/// Deletes the directories that a previous process has left behind.
pub async fn remove_unused_spools(docker: Docker) {
    let thread_docker = docker.clone();
    for (directory, files) in in_span::spawn_blocking(move || list_spools(&thread_docker)).await.unwrap_or_default() {
        remove_if_unused(&docker, &directory, &files).await;
    }
}

/// Deletes a spool that no container mounts, once it is empty or its files are abandoned. `files` is its last listing,
/// oldest first.
async fn remove_if_unused(docker: &Docker, directory: &SpoolDirectory, files: &[SpooledFile]) {
    let has_recent_files = files.last().is_some_and(|file| now().since(file.closed_at) < ABANDONED_AGE);
    // If Docker cannot tell whether a container mounts the spool, it is kept.
    if has_recent_files || docker.storage().is_spool_mounted(directory).await.unwrap_or(true) {
        return;
    }
    if directory.age().is_some_and(|age| age < UNUSED_AGE_MIN) {
        return;
    }

    // A server archives its last segment while it stops, which may have been after the listing.
    if list_spool(&directory.spool()).is_ok_and(|current| current != files) {
        return;
    }
    if let Err(error) = directory.remove() {
        warn!(volume = directory.volume.0, %error, "cannot delete an unused WAL spool");
    }
}
