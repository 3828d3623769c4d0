//! Holds PostgreSQL servers in *backup mode* while the backup process reads their files. In that mode, the files can be
//! copied while the server runs, because the write-ahead log (WAL) of that period makes the copy consistent. One backup
//! covers a set of volumes, its *members*, which may contain several servers.
//!
//! Backup mode and the temporary replication slot, which keeps the WAL, belong to a `psql` session in the server's
//! container. `psql` exits when its input closes, so nothing remains in a server if the backup is cancelled or this
//! process is killed. If a server cannot use backup mode, its files are backed up like any others.

mod completeness;

use std::path::{Path, PathBuf};
use std::time::Duration;

use orca_backup::{BackupModeRequest, CreateRequest, Outcome, SetMember, WorkerInput};
use orca_model::backup::VolumeName;
use orca_model::volume::Location;
use orca_wire::cause::error_chain;
use tokio::time::sleep;
use tracing::warn;

use super::server::session::Session;
use super::server::{ServerError, discovery};
use crate::docker::Docker;
use crate::in_span;

/// The WAL that a backup retains must leave this much free disk space, or half of the space that was free at its start
/// if that is less.
const FREE_BYTES_MIN: u64 = 1 << 30;
const DISK_CHECK_INTERVAL: Duration = Duration::from_secs(1);

/// The sessions of one backup.
pub struct BackupMode<'a> {
    docker: &'a Docker,
    members: Vec<SetMember>,
    /// The locations of the members, by which Docker finds the containers that write to them.
    locations: &'a [Location],
    servers: Vec<ServerInBackup>,
    /// Whether the sessions were closed because the retained WAL was filling a disk.
    is_disk_low: bool,
    /// Why backup mode was unavailable or has failed, as messages for the user.
    failures: Vec<String>,
    /// The number of `failures` that [`BackupMode::take_notes`] has returned.
    reported_failure_count: usize,
}

struct ServerInBackup {
    session: Session,
    wal_directory: PathBuf,
    /// The free space on the disk of `wal_directory` below which backup mode is abandoned.
    free_bytes_min: u64,
}

impl<'a> BackupMode<'a> {
    pub fn new(docker: &'a Docker, members: Vec<SetMember>, locations: &'a [Location]) -> BackupMode<'a> {
        BackupMode {
            docker,
            members,
            locations,
            servers: Vec::new(),
            is_disk_low: false,
            failures: Vec::new(),
            reported_failure_count: 0,
        }
    }

    /// Executes a request of the backup process, and returns the response to it.
    pub async fn execute(&mut self, request: BackupModeRequest) -> WorkerInput {
        match request {
            BackupModeRequest::Start => self.start().await,
            BackupModeRequest::Stop => self.stop().await,
            BackupModeRequest::Close { failure } => {
                self.servers.clear();
                if let Some(reason) = failure {
                    warn!(why = reason, "PostgreSQL's backup mode failed");
                    self.failures.push(format!("PostgreSQL's backup mode failed: {reason}"));
                }
                WorkerInput::Done
            }
        }
    }

    /// Starts backup mode on every server in the members. The response lists those for which it has succeeded.
    async fn start(&mut self) -> WorkerInput {
        // An unavailable Docker is not reported here, because the backup process's request to pause the containers
        // fails too and reports it.
        let replicas = self.docker.containers().writing_replicas(self.locations).await.unwrap_or_default();
        let members = self.members.clone();
        let found = in_span::spawn_blocking(move || discovery::find_servers(&members, &replicas)).await;

        let mut directories = Vec::new();
        for discovery::DataDirectory { volume, server } in found.unwrap_or_default() {
            let server = match server {
                Ok(server) => server,
                Err(error) => {
                    self.record_unavailable(&volume, &error);
                    continue;
                }
            };

            match Session::start_backup(self.docker, &server).await {
                Ok(session) => {
                    let wal_directory = server.directories.wal.clone();
                    let free_bytes_min = (free_bytes(&wal_directory).unwrap_or(0) / 2).min(FREE_BYTES_MIN);
                    self.servers.push(ServerInBackup { session, wal_directory, free_bytes_min });
                    directories.push(server.directories);
                }
                Err(error) => self.record_unavailable(&volume, &error),
            }
        }

        WorkerInput::BackupModeStarted(directories)
    }

    fn record_unavailable(&mut self, volume: &VolumeName, error: &ServerError) {
        let reason = error_chain(error);
        warn!(%volume, why = reason, "PostgreSQL's backup mode is unavailable");
        self.failures.push(format!("PostgreSQL's backup mode is unavailable for {volume}: {reason}"));
    }

    async fn stop(&mut self) -> WorkerInput {
        if self.is_disk_low {
            return WorkerInput::Failed("the WAL that the backup needs was filling the disk".to_owned());
        }

        let mut results = Vec::new();
        for server in &mut self.servers {
            match server.session.stop_backup().await {
                Ok(result) => results.push(result),
                Err(error) => return WorkerInput::Failed(error_chain(&error)),
            }
        }

        WorkerInput::BackupModeStopped(results)
    }

    /// Closes the sessions when a disk with retained WAL is nearly full, because a server stops if it cannot write WAL.
    /// Never returns otherwise. Cancel-safe.
    pub async fn abort_when_disk_is_low(&mut self) {
        if self.servers.is_empty() {
            return std::future::pending().await;
        }

        while !self.servers.iter().any(ServerInBackup::is_disk_low) {
            sleep(DISK_CHECK_INTERVAL).await;
        }
        self.servers.clear();
        self.is_disk_low = true;
    }

    /// The failures that the user has not seen yet.
    pub fn take_notes(&mut self) -> Vec<String> {
        let first_new = std::mem::replace(&mut self.reported_failure_count, self.failures.len());
        let failures = self.failures[first_new..].iter();
        failures.map(|failure| format!("{failure}; its files are copied like those of any other service")).collect()
    }

    /// Appends the failures to each snapshot's reason for not being a point-in-time copy. They are recorded there
    /// because nobody sees the notes of a scheduled backup.
    pub fn add_failures_to(&self, mut outcome: Outcome) -> Outcome {
        if let Outcome::Created(snapshots) = &mut outcome
            && !self.failures.is_empty()
        {
            let failures = self.failures.join("; ");
            for snapshot in snapshots {
                if let Some(reason) = &mut snapshot.reason {
                    *reason = format!("{reason}; {failures}");
                }
            }
        }

        outcome
    }
}

impl ServerInBackup {
    fn is_disk_low(&self) -> bool {
        free_bytes(&self.wal_directory).is_some_and(|free_bytes| free_bytes < self.free_bytes_min)
    }
}

/// Names a directory of a PostgreSQL server that is in none of the volumes, so that no backup of them can rebuild it.
pub async fn find_missing_directory(
    docker: &Docker,
    request: &CreateRequest,
    locations: &[Location],
) -> Option<String> {
    let members = request.volumes.clone();
    let exclude = request.exclude.clone();

    // If Docker is unavailable, the servers are checked like stopped ones.
    let replicas = docker.containers().writing_replicas(locations).await.unwrap_or_default();
    in_span::spawn_blocking(move || completeness::find_missing_directory(&members, &exclude, &replicas)).await.ok()?
}

fn free_bytes(path: &Path) -> Option<u64> {
    let disk = rustix::fs::statvfs(path).ok()?;
    Some(disk.f_bavail.saturating_mul(disk.f_frsize))
}
