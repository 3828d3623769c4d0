//! The node's work for backups. The leader decides what is backed up or restored, and requests each task. A child
//! process, the [`worker`], reads and writes the repository. This module manages the volumes and containers, and passes
//! the data of the cluster's [`state`] and of an [`image`] between the request and the worker.
//!
//! To [`create`] a consistent backup, the worker uses PostgreSQL's [backup mode](crate::postgres::backup_mode), or has the
//! writing containers paused briefly. A separate process resumes them if Orca is killed.
//!
//! A restore takes two requests, so that no volume is modified until all data is available. The first *stages* the
//! backup: it writes it next to the volume, on the same file system. The second exchanges the two directories
//! atomically. The requests are `StageCopies` and `Commit` for a restore into [new copies](copies), or `Stage` and
//! [`Swap`](swap) for volumes without a record. A *drill* is a test restore, whose data is deleted afterwards.
//!
//! An *operation*, such as one restore, consists of one or more requests, and several operations can run at once. A
//! request therefore *claims* a volume in its [`Workspace`] before it writes temporary data there, and a cleanup
//! deletes only the temporary data that nobody claims.
//!
//! A request responds with a stream of *steps* ([`BackupStep`]), which report its progress and its results.

mod check_container;
mod cleanup;
mod copies;
mod create;
mod drill;
mod error;
mod find;
mod image;
mod partial;
mod replay;
mod repository;
mod state;
mod swap;
mod worker;
mod workspace;

use std::path::{Path, PathBuf};
use std::time::Duration;
use std::{fs, io};

use orca_backup::{Access, CreateRequest, Outcome, Secret, Task};
use orca_model::backup::repository::RepositoryReport;
use orca_model::secret::OpaqueBytes;
use orca_model::spec::BackupSettings;
use orca_model::volume::Location;
use orca_task::spawn_blocking;
use orca_wire::Stream;
use orca_wire::cause::error_chain;
use orca_wire::message::backup as message;
use orca_wire::message::backup::{BackupRpc, BackupStep, BackupTask};
use orca_wire::stream::StreamError;
use rustix::fs::{CWD, RenameFlags, renameat_with};
use tokio::sync::mpsc;
use tokio::time::timeout;

pub use self::cleanup::resume_paused_containers;
use self::cleanup::{remove_temporary_data, remove_unclaimed_data};
use self::error::BackupError;
use self::workspace::{CLEANUP_LOCK, Workspace};
use crate::docker::Docker;
use crate::postgres::wal::WalArchiver;

/// The number of steps that may wait to be sent.
const QUEUED_STEPS_MAX: usize = 16;
/// A longer listing is split into several messages.
const SNAPSHOTS_PER_MESSAGE_MAX: usize = 1_000;
/// A pre-backup command may dump a large database, which is slow. It needs a limit, because other operations on the
/// same volumes wait for it.
const PRE_BACKUP_TIMEOUT: Duration = Duration::from_secs(60 * 60);
/// The directory next to a volume that stages its replacement.
const STAGING_DIRECTORY: &str = ".orca-restore";

/// The interval between heartbeats to the control node while there is no other progress to report.
const HEARTBEAT_INTERVAL: Duration = Duration::from_secs(60);

type StepSender = mpsc::Sender<BackupStep>;

/// Executes one request for as long as the client is connected.
pub async fn run(docker: &Docker, wal: &WalArchiver, rpc: BackupRpc, mut stream: Stream) -> Result<(), StreamError> {
    let (steps, mut step_receiver) = mpsc::channel(QUEUED_STEPS_MAX);
    let BackupRpc { access, task, operation } = rpc;

    // These tasks use the stream themselves. All others only report steps, which are forwarded below.
    let task = match task {
        BackupTask::CreateState { host, at, images, bytes } => {
            return state::create(decode_access(docker, access), Task::CreateState { host, at, images, bytes }, stream)
                .await;
        }
        BackupTask::ReadState { id } => {
            return state::read(decode_access(docker, access), Task::ReadState { id }, stream).await;
        }
        BackupTask::Export { volume, snapshot, path } => {
            return state::read(decode_access(docker, access), Task::Export { volume, snapshot, path }, stream).await;
        }
        BackupTask::CreateImage { host, at, image } => {
            return image::create(decode_access(docker, access), host, at, image, stream).await;
        }
        BackupTask::ReadImage { content } => return image::read(decode_access(docker, access), content, stream).await,
        BackupTask::ArchiveWal { host, volumes, flushes } => {
            return Box::pin(wal.archive(docker, decode_access(docker, access), host, volumes, flushes, stream)).await;
        }
        BackupTask::StopWalUploads => {
            wal.stop();
            return stream.finish().await;
        }
        task => task,
    };

    let uses_staging_directories = uses_staging_directories(&task);
    // Staged data is kept for the request that swaps it in. Nothing else is needed after its request.
    let keeps_staged_data = matches!(task, BackupTask::Stage { .. } | BackupTask::StageCopies { .. });

    let workspace = if uses_staging_directories { Some(Workspace::open(operation).await) } else { None };
    let backups = Backups { docker, access: decode_access(docker, access), steps, workspace: workspace.as_ref() };
    let disconnected = stream.closed();
    let forward_steps = async {
        while let Some(step) = step_receiver.recv().await {
            stream.send(&step).await?;
        }
        stream.finish().await
    };

    // `execute` consumes the sender of the steps, so the forwarding ends after it. The result is `None` if the client
    // disconnects first, which cancels both.
    let result = tokio::select! {
        ((), sent) = async { tokio::join!(backups.execute(task), forward_steps) } => Some(sent),
        () = disconnected => None,
    };

    // If the client has not received the result, no request for the staged data will follow.
    let is_delivered = matches!(result, Some(Ok(())));
    let awaits_next_request = keeps_staged_data && is_delivered;
    if !awaits_next_request && let Some(workspace) = &workspace {
        workspace.release_claims();
        let docker = docker.clone();
        // Deleting the data that a restore replaced may take long.
        orca_task::spawn(async move { remove_temporary_data(&docker).await });
    }

    result.unwrap_or(Ok(()))
}

/// Whether the task uses the directories next to the volumes.
fn uses_staging_directories(task: &BackupTask) -> bool {
    match task {
        BackupTask::List
        | BackupTask::Find { .. }
        | BackupTask::Export { .. }
        | BackupTask::ApplyRetention(_)
        | BackupTask::CheckRepository
        | BackupTask::RepairRepository
        | BackupTask::CreateState { .. }
        | BackupTask::CheckImages { .. }
        | BackupTask::CreateImage { .. }
        | BackupTask::ReadImage { .. }
        | BackupTask::ArchiveWal { .. }
        | BackupTask::StopWalUploads
        | BackupTask::ReadState { .. } => false,
        BackupTask::Create { .. }
        | BackupTask::Stage { .. }
        | BackupTask::Swap { .. }
        | BackupTask::StageCopies { .. }
        | BackupTask::Commit { .. }
        | BackupTask::DrillSnapshots { .. }
        | BackupTask::Discard => true,
    }
}

fn decode_access(docker: &Docker, access: message::Access) -> Access {
    Access {
        repository: access.repository,
        region: access.region,
        password: decode_secret(access.password),
        access_key: decode_secret(access.access_key),
        secret_key: decode_secret(access.secret_key),
        repository_must_exist: access.repository_must_exist,
        is_default_schedule: access.is_default_schedule,
        snapshot_cache: docker.storage().snapshot_cache().map(Path::to_owned),
    }
}

fn decode_secret(bytes: OpaqueBytes) -> Secret {
    Secret::from(String::from_utf8_lossy(&bytes.0).into_owned())
}

/// Executes the task of one request, and reports its steps to the client.
struct Backups<'a> {
    docker: &'a Docker,
    access: Access,
    steps: StepSender,
    /// Present if the task [uses the directories next to the volumes](uses_staging_directories).
    workspace: Option<&'a Workspace>,
}

impl Backups<'_> {
    async fn execute(self, task: BackupTask) {
        // These tasks act on the data that the previous request has staged, so it must stay claimed.
        let follows_staging = matches!(task, BackupTask::Swap { .. } | BackupTask::Commit { .. } | BackupTask::Discard);

        // Any other task with a workspace starts with a cleanup, unless one is running. Leftovers of an aborted request
        // or a previous process may use the disk space that it needs.
        if !follows_staging && let Some(workspace) = self.workspace {
            workspace.release_claims();
            if let Ok(_cleanup) = CLEANUP_LOCK.try_lock() {
                self.with_heartbeats(remove_unclaimed_data(self.docker)).await;
            }
        }

        let result = match task {
            BackupTask::Create {
                volumes,
                host,
                consistency,
                pre_backup_command,
                exclude,
                other_pre_backup_commands,
                sources,
                pause,
                is_preview,
                has_skipped_command,
                allow_inconsistent,
                wal_sources,
            } => {
                let pause = pause.unwrap_or(BackupSettings::PAUSE);
                // `create` fills in `volumes` and `lacks_database_files`. A command that was skipped because its
                // service has no running replica counts as failed.
                let creation = CreateRequest {
                    volumes: Vec::new(),
                    host,
                    consistency,
                    exclude,
                    pause,
                    is_preview,
                    has_failed_command: has_skipped_command,
                    allow_inconsistent,
                    lacks_database_files: false,
                    wal_sources,
                };
                let commands = pre_backup_command.into_iter().chain(other_pre_backup_commands).collect();
                self.create(creation, volumes, &sources, commands).await
            }
            BackupTask::StageCopies { copies, replay, users } => {
                Box::pin(self.stage_copies(copies, replay, users)).await
            }
            BackupTask::Commit { copies } => self.commit(&copies).await,
            BackupTask::DrillSnapshots { snapshots, replay, command, check } => {
                Box::pin(self.test_restore_of_set(snapshots, replay, command, check)).await
            }
            BackupTask::List => self.list().await,
            BackupTask::Find { snapshots } => {
                self.report(BackupStep::Found(find::readable_snapshots(&self.access.repository, snapshots).await))
                    .await;
                Ok(())
            }
            BackupTask::Stage { volumes, snapshot, host } => self.stage(&volumes, snapshot.as_deref(), &host).await,
            BackupTask::Swap { volumes } => self.swap(&volumes).await,
            // `run` deletes the staged data after this request.
            BackupTask::Discard => Ok(()),
            BackupTask::CheckImages { host, contents, reads_data } => {
                self.check_images(host, contents, reads_data).await
            }
            BackupTask::ApplyRetention(request) => self.apply_retention(request).await,
            BackupTask::CheckRepository => self.report_findings(Task::Check).await,
            BackupTask::RepairRepository => self.report_findings(Task::Repair).await,
            // `run` passes these to the archiver.
            BackupTask::ArchiveWal { .. } | BackupTask::StopWalUploads => Ok(()),
            // `run` handles these itself, because they transfer data on the stream.
            BackupTask::CreateImage { .. } | BackupTask::ReadImage { .. } => Ok(()),
            BackupTask::CreateState { .. } | BackupTask::ReadState { .. } | BackupTask::Export { .. } => Ok(()),
        };

        if let Err(error) = result {
            self.report(BackupStep::Failed { volume: None, reason: error_chain(&error) }).await;
        }
    }

    fn workspace(&self) -> &Workspace {
        self.workspace.expect("a task that writes temporary data has a workspace")
    }

    /// Reports a step. It is lost if the client has disconnected, which cancels the work anyway.
    async fn report(&self, step: BackupStep) {
        let _ = self.steps.send(step).await;
    }

    /// Waits for work that reports no progress itself, and sends heartbeats in the meantime.
    async fn with_heartbeats<T>(&self, work: impl Future<Output = T>) -> T {
        let mut work = std::pin::pin!(work);
        loop {
            match timeout(HEARTBEAT_INTERVAL, &mut work).await {
                Ok(output) => return output,
                Err(_) => self.report(BackupStep::KeepAlive).await,
            }
        }
    }

    /// The directory of a volume's copy. Fails if this process cannot read it.
    async fn directory_of(&self, location: &Location) -> Result<PathBuf, BackupError> {
        let directory = self.docker.storage().directory_of(location).await?;
        match fs::read_dir(&directory) {
            Ok(_) => Ok(directory),
            Err(error) if error.kind() == io::ErrorKind::PermissionDenied => Err(BackupError::RootRequired(directory)),
            Err(source) => Err(BackupError::Read { path: directory, source }),
        }
    }

    async fn list(&self) -> Result<(), BackupError> {
        let Outcome::Listed(snapshots, states, bad_files) = self.run_job(None, Task::List).await? else {
            return Ok(());
        };
        let mut skipped = RepositoryReport { bad_files, ..RepositoryReport::default() };
        skipped.truncate(SNAPSHOTS_PER_MESSAGE_MAX);
        self.report(BackupStep::Checked(skipped)).await;

        for chunk in snapshots.chunks(SNAPSHOTS_PER_MESSAGE_MAX) {
            self.report(BackupStep::Listed(chunk.to_vec())).await;
        }
        for chunk in states.chunks(SNAPSHOTS_PER_MESSAGE_MAX) {
            self.report(BackupStep::StatesListed(chunk.to_vec())).await;
        }

        Ok(())
    }
}

/// A sibling of a volume's data directory, inside Docker's directory for that volume.
fn sibling_path(directory: &Path, name: &str) -> PathBuf {
    directory.parent().unwrap_or(directory).join(name)
}

/// The name of the Docker volume with this data directory. Docker stores a volume in `NAME/_data`.
fn docker_volume_at(directory: &Path) -> String {
    directory.parent().and_then(Path::file_name).unwrap_or_default().to_string_lossy().into_owned()
}

async fn remove_directory(directory: PathBuf) -> Result<(), BackupError> {
    let removed = spawn_blocking(move || match fs::remove_dir_all(&directory) {
        Err(source) if source.kind() != io::ErrorKind::NotFound => Err(BackupError::Delete { path: directory, source }),
        Ok(()) | Err(_) => Ok(()),
    });
    removed.await?
}

/// Exchanges two directories atomically, even across a crash.
fn exchange_directories(first: &Path, second: &Path) -> io::Result<()> {
    renameat_with(CWD, first, CWD, second, RenameFlags::EXCHANGE)?;
    orca_files::sync_parent(first)?;
    orca_files::sync_parent(second)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn two_directories_are_exchanged() {
        let root = tempfile::tempdir().unwrap();
        let [first, second] = ["first", "second"].map(|name| root.path().join(name));
        for directory in [&first, &second] {
            fs::create_dir(directory).unwrap();
            fs::write(directory.join("origin"), directory.to_str().unwrap()).unwrap();
        }

        exchange_directories(&first, &second).unwrap();
        assert_eq!(fs::read_to_string(first.join("origin")).unwrap(), second.to_str().unwrap());
        assert!(exchange_directories(&first, &root.path().join("absent")).is_err());
        assert!(first.join("origin").exists());
    }
}
