//! Runs backup and restore tasks for this node's volumes at the request of a control node. A child process, the
//! *worker* from [`orca_backup`], reads and writes the repository. This module manages the volumes and containers.
//!
//! A restore takes two requests, so that no volume is modified until all data is available. The first *stages* the
//! backup: it writes it next to the volume, on the same file system. The second exchanges the two directories
//! atomically. The requests are `Stage` and `Swap`, or `StageCopies` and `Commit` for a restore into
//! [new copies](copies). A *drill* is a test restore, whose data is deleted afterwards.
//!
//! An *operation*, such as one restore, consists of one or more requests, and several operations can run at once. A
//! request therefore *claims* a volume in its [`Workspace`] before it writes temporary data there, and a cleanup
//! deletes only the temporary data that nobody claims.
//!
//! A request responds with a stream of *steps* ([`BackupStep`]), which report its progress and its results.

mod copies;
mod error;
mod find;
mod image;
mod partial;
pub(crate) mod postgres;
mod replay;
mod repository;
mod state;
mod wal;
mod workspace;

use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};
use std::{fs, io};

use orca_backup::{
    Access, CreateRequest, Job, Outcome, RunningJob, Secret, SetMember, Task, WorkerInput, WorkerMessage,
};
use orca_model::backup::{CopyConsistency, Drill, Lineage, Snapshot, VolumeName};
use orca_model::collections::{SortedMap, SortedSet};
use orca_model::id::ReplicaId;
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
use tokio::time::{sleep, timeout, timeout_at};
use tracing::warn;

use self::error::{BackupError, unexpected_outcome};
use self::postgres::BackupMode;
pub use self::wal::{WalArchiver, remove_unused_spools};
use self::workspace::{CLEANUP_LOCK, Workspace, is_claimed};
use crate::clock::now;
use crate::docker::storage::renames;
use crate::docker::storage::renames::Rename;
use crate::docker::{self, Docker, PauseError, PausedContainers};

/// This process's binary, even if the file on disk has since been replaced.
const OWN_BINARY: &str = "/proc/self/exe";
/// The number of steps that may wait to be sent.
const QUEUED_STEPS_MAX: usize = 16;
/// A longer listing is split into several messages.
const SNAPSHOTS_PER_MESSAGE_MAX: usize = 1_000;
/// A pre-backup command may dump a large database, which is slow. It needs a limit, because other operations on the
/// same volumes wait for it.
const PRE_BACKUP_TIMEOUT: Duration = Duration::from_secs(60 * 60);
/// The directory next to a volume that stages its replacement.
const STAGING_DIRECTORY: &str = ".orca-restore";
/// The directory next to a volume that holds a test restore.
const DRILL_DIRECTORY: &str = ".orca-drill";

/// The interval between heartbeats to the control node while there is no other progress to report.
const HEARTBEAT_INTERVAL: Duration = Duration::from_secs(60);
/// A process that was killed may write a last file within this time.
const KILLED_PROCESS_GRACE: Duration = Duration::from_secs(2);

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
        | BackupTask::Forget { .. }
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
        | BackupTask::Discard
        | BackupTask::Drill { .. } => true,
    }
}

fn decode_access(docker: &Docker, access: message::Access) -> Access {
    let message::Access {
        repository,
        region,
        password,
        access_key,
        secret_key,
        repository_must_exist,
        is_default_schedule,
    } = access;
    let password = decode_secret(password);
    let access_key = decode_secret(access_key);
    let secret_key = decode_secret(secret_key);

    let snapshot_cache = docker.storage().snapshot_cache().map(Path::to_owned);

    Access {
        repository,
        region,
        password,
        access_key,
        secret_key,
        repository_must_exist,
        is_default_schedule,
        snapshot_cache,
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
            BackupTask::Drill { volumes, check, host } => self.drill(&volumes, check, &host).await,
            BackupTask::CheckImages { host, contents, reads_data } => {
                self.check_images(host, contents, reads_data).await
            }
            BackupTask::ApplyRetention(request) => self.apply_retention(request).await,
            BackupTask::CheckRepository => self.report_findings(Task::Check).await,
            BackupTask::RepairRepository => self.report_findings(Task::Repair).await,
            BackupTask::Forget { keep, host } => self.forget(keep, host).await,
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

    async fn run_job(&self, volume: Option<&VolumeName>, task: Task) -> Result<Outcome, BackupError> {
        self.run_job_with_locations(volume.cloned(), &[], task).await
    }

    /// Runs a task in a worker, and reports its progress for `volume`, until the worker names another one.
    ///
    /// While it creates a backup, the worker can request a pause of the containers that write to `locations`, and
    /// PostgreSQL's [backup mode](postgres) for the servers among them. Each request receives one response.
    async fn run_job_with_locations(
        &self,
        mut volume: Option<VolumeName>,
        locations: &[Location],
        task: Task,
    ) -> Result<Outcome, BackupError> {
        let (pause_limit, members) = match &task {
            Task::Create(creation) => (creation.pause, creation.volumes.clone()),
            _ => (Duration::ZERO, Vec::new()),
        };
        let job = Job { access: self.access.clone(), task };
        let mut worker = RunningJob::start(Path::new(OWN_BINARY), &job).await?;

        let mut backup_mode = BackupMode::new(self.docker, members, locations);
        // A separate process that resumes the containers if this one crashes. It is started before the first pause.
        let mut crash_guard = None;
        let mut paused: Option<PausedContainers> = None;
        loop {
            let message = match &paused {
                None => tokio::select! {
                    message = worker.next() => message,
                    () = backup_mode.abort_when_disk_is_low() => continue,
                },
                Some(writers) => match timeout_at(writers.deadline, worker.next()).await {
                    Ok(message) => message,
                    Err(_late) => {
                        // The pause has reached its limit, and clients are waiting for the containers. The worker
                        // is told that the pause ended early when it sends `Resume`.
                        let _ = paused.take().expect("they are paused").resume().await;
                        continue;
                    }
                },
            };

            // Progress is sent with `try_send`, because the next report supersedes one that is dropped.
            match message? {
                WorkerMessage::Ended(outcome) => return Ok(backup_mode.add_failures_to(outcome)),
                WorkerMessage::Failed(reason) => return Err(BackupError::JobFailed(reason)),
                WorkerMessage::Progress { done, total } => {
                    let step = match volume.clone() {
                        Some(volume) => BackupStep::Progress { volume, done, total },
                        None => BackupStep::KeepAlive,
                    };
                    let _ = self.steps.try_send(step);
                }
                WorkerMessage::Working | WorkerMessage::Bytes(_) => {
                    let _ = self.steps.try_send(BackupStep::KeepAlive);
                }
                WorkerMessage::Warning(text) => self.report(BackupStep::Note(format!("warning: {text}"))).await,
                WorkerMessage::Reading(next) => volume = Some(next),
                WorkerMessage::CheckIdle => {
                    worker.respond(&worker_reply(self.docker.containers().check_no_writers(locations).await)).await;
                }
                WorkerMessage::BackupMode(request) => {
                    let response = self.with_heartbeats(Box::pin(backup_mode.execute(request))).await;
                    worker.respond(&response).await;
                    for note in backup_mode.take_notes() {
                        self.report(BackupStep::Note(note)).await;
                    }
                }
                WorkerMessage::Pause => {
                    if crash_guard.is_none() {
                        match self.docker.containers().start_guard(Path::new(OWN_BINARY)) {
                            Ok(guard) => crash_guard = Some(guard),
                            Err(error) => {
                                warn!(%error, "cannot start the process that unpauses containers if the server crashes")
                            }
                        }
                    }

                    let result = match self.docker.containers().pause_writers(locations, pause_limit).await {
                        Ok(writers) => {
                            paused = Some(writers);
                            Ok(())
                        }
                        Err(error) => Err(error),
                    };
                    worker.respond(&worker_reply(result)).await;
                }
                WorkerMessage::Resume => {
                    let result = match paused.take() {
                        Some(writers) => writers.resume().await,
                        None => Err(PauseError::LimitExceeded(pause_limit)),
                    };
                    worker.respond(&worker_reply(result)).await;
                }
            }
        }
    }

    /// Runs the pre-backup commands, and then backs up `volumes` together. `sources` has the location and the lineage
    /// of the volumes that the cluster state records; any other volume is found by its name.
    async fn create(
        &self,
        mut creation: CreateRequest,
        volumes: SortedSet<VolumeName>,
        sources: &SortedMap<VolumeName, (Location, Lineage)>,
        pre_backup_commands: Vec<(ReplicaId, Vec<String>)>,
    ) -> Result<(), BackupError> {
        // The files are stored even if a command fails, because they may be all that a restore needs.
        let mut command_errors = Vec::new();
        for (replica, command) in pre_backup_commands {
            command_errors.extend(self.run_pre_backup_command(replica, &command).await.err());
        }
        creation.has_failed_command |= !command_errors.is_empty();
        // `Prepared` means that the commands have made the files consistent, which no longer holds after a failure.
        if creation.has_failed_command && creation.consistency == CopyConsistency::Prepared {
            creation.consistency = CopyConsistency::InUse;
        }

        let mut locations = Vec::new();
        for volume in volumes {
            let source = sources.get(&volume);
            let location = source.map_or_else(|| Location::of_named_volume(&volume), |(location, _)| location.clone());
            let directory = self.directory_of(&location).await?;
            creation.volumes.push(SetMember { volume, directory, lineage: source.map(|(_, lineage)| *lineage) });
            locations.push(location);
        }

        // A backup that lacks a part of a PostgreSQL database is still stored, but is then reported as failed.
        let search = postgres::find_missing_directory(self.docker, &creation, &locations);
        let missing_directory = self.with_heartbeats(Box::pin(search)).await;
        creation.lacks_database_files = missing_directory.is_some();

        match self.run_job_with_locations(None, &locations, Task::Create(creation)).await? {
            Outcome::Created(snapshots) => {
                for snapshot in snapshots {
                    let failure =
                        failure_of_incomplete_backup(&snapshot, missing_directory.as_deref(), command_errors.first());
                    self.report(BackupStep::Created(snapshot)).await;
                    if let Some(failure) = failure {
                        self.report(failure).await;
                    }
                }
                Ok(())
            }
            other => Err(unexpected_outcome(other)),
        }
    }

    async fn run_pre_backup_command(&self, replica: ReplicaId, command: &[String]) -> Result<(), BackupError> {
        let program = command.first().cloned().unwrap_or_default();
        match self.with_heartbeats(self.docker.containers().run(replica, command, PRE_BACKUP_TIMEOUT)).await {
            Ok(docker::ExecResult { code: 0, .. }) => Ok(()),
            Ok(docker::ExecResult { code, output }) => {
                Err(BackupError::PreBackupExited { program, code, output: docker::output_tail(&output) })
            }
            Err(error @ (docker::RunError::Failed(_) | docker::RunError::EngineUnavailable(_))) => {
                Err(BackupError::PreBackupNotRun { program, error })
            }
            Err(docker::RunError::TimedOut) => Err(BackupError::PreBackupTimedOut { program }),
        }
    }

    /// The directory of a volume whose location the cluster has not recorded, and which is found by its name.
    async fn default_directory(&self, volume: &VolumeName) -> Result<PathBuf, BackupError> {
        self.directory_of(&Location::of_named_volume(volume)).await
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
        let Outcome::Listed(snapshots, states) = self.run_job(None, Task::List).await? else { return Ok(()) };

        for chunk in snapshots.chunks(SNAPSHOTS_PER_MESSAGE_MAX) {
            self.report(BackupStep::Listed(chunk.to_vec())).await;
        }
        for chunk in states.chunks(SNAPSHOTS_PER_MESSAGE_MAX) {
            self.report(BackupStep::StatesListed(chunk.to_vec())).await;
        }

        Ok(())
    }

    /// Restores a volume into the directory `sibling_name` next to its data directory, and returns that directory.
    /// Without `snapshot_id`, it restores the newest snapshot.
    async fn restore(
        &self,
        volume: &VolumeName,
        snapshot_id: Option<&str>,
        host: &str,
        sibling_name: &str,
    ) -> Result<(PathBuf, Snapshot), BackupError> {
        let directory = self.default_directory(volume).await?;
        self.with_heartbeats(self.workspace().claim_existing(docker_volume_at(&directory))).await;
        let target = sibling_path(&directory, sibling_name);
        remove_directory(target.clone()).await?;

        let snapshot = snapshot_id.map(str::to_owned);
        let host = host.to_owned();
        let task = Task::Restore { volume: volume.clone(), snapshot, host, into: target.clone() };
        match self.run_job(Some(volume), task).await {
            Ok(Outcome::Restored(snapshot)) => Ok((target, snapshot)),
            failure => {
                remove_directory(target).await?;
                let outcome = failure?;
                Err(unexpected_outcome(outcome))
            }
        }
    }

    /// Restores each volume into its staging directory. If one fails, the data of the others is deleted too.
    async fn stage(
        &self,
        volumes: &SortedSet<VolumeName>,
        snapshot_id: Option<&str>,
        host: &str,
    ) -> Result<(), BackupError> {
        let mut staged = Vec::new();
        for volume in volumes {
            match self.restore(volume, snapshot_id, host, STAGING_DIRECTORY).await {
                Ok((target, snapshot)) => {
                    staged.push(target);
                    self.report(BackupStep::Staged(snapshot)).await;
                }
                Err(error) => {
                    for target in staged {
                        remove_directory(target).await?;
                    }
                    self.report(BackupStep::Failed { volume: Some(volume.clone()), reason: error_chain(&error) }).await;
                    return Ok(());
                }
            }
        }

        Ok(())
    }

    /// Exchanges the data of each volume with its staged data. The exchanges are recorded in the *restore journal*, a
    /// file from which a swap that is interrupted halfway can be undone.
    async fn swap(&self, volumes: &SortedSet<VolumeName>) -> Result<(), BackupError> {
        let mut exchanges = Vec::new();
        for volume in volumes {
            self.docker.storage().check_volume_free(volume).await?;
            let directory = self.default_directory(volume).await?;
            let staged = sibling_path(&directory, STAGING_DIRECTORY).join(volume.volume.hyphenated());
            if !staged.is_dir() {
                return Err(BackupError::NotStaged(volume.clone()));
            }
            exchanges.push(Rename { from: staged, to: directory, is_exchange: true });
        }

        Ok(renames::apply(self.docker.storage().restore_journal(), exchanges)?)
    }

    /// Tests that each volume can be restored. With `check`, it also checks the integrity of the repository.
    async fn drill(&self, volumes: &SortedSet<VolumeName>, check: bool, host: &str) -> Result<(), BackupError> {
        let mut drills = Vec::new();
        for volume in volumes {
            let at = now();
            let started = Instant::now();
            let restored = self.restore(volume, None, host, DRILL_DIRECTORY).await;
            let took_ms = u64::try_from(started.elapsed().as_millis()).unwrap_or(u64::MAX);
            drills.push(match restored {
                Ok((target, snapshot)) => {
                    remove_directory(target).await?;
                    (volume, Drill { at, snapshot: Some((snapshot.id, snapshot.at)), took_ms, reason: None })
                }
                Err(error) => (volume, Drill { at, snapshot: None, took_ms, reason: Some(error_chain(&error)) }),
            });
        }

        let check_error = match check {
            true => self.check_for_drill(volumes.first()).await,
            false => None,
        };

        for (volume, mut drill) in drills {
            drill.reason = drill.reason.or_else(|| check_error.clone());
            self.report(BackupStep::Drilled { volume: volume.clone(), drill }).await;
        }
        Ok(())
    }
}

/// The step that reports a backup as failed although its snapshot was stored. That is the case if it lacks a directory
/// of PostgreSQL, or if its pre-backup command failed.
fn failure_of_incomplete_backup(
    snapshot: &Snapshot,
    missing_directory: Option<&str>,
    command_error: Option<&BackupError>,
) -> Option<BackupStep> {
    let directory_reason = missing_directory.map(|name| {
        format!(
            "backup {} cannot rebuild its PostgreSQL database, because {name} is in no volume of the backup; put it in \
             a volume that is backed up",
            snapshot.short_id()
        )
    });
    let command_reason = command_error.map(|error| message::command_failure_reason(snapshot, &error_chain(error)));

    let changed_files_reason = (snapshot.has_failed && missing_directory.is_none()).then(|| {
        format!(
            "backup {} is stored, but may be corrupt: {}; in [service.backup], raise `pause_secs`, write a dump with \
             `before`, or accept this with `allow_inconsistent = true`",
            snapshot.short_id(),
            snapshot.reason.as_deref().unwrap_or_default()
        )
    });

    let reasons = Vec::from_iter(directory_reason.into_iter().chain(changed_files_reason).chain(command_reason));
    (!reasons.is_empty())
        .then(|| BackupStep::Failed { volume: Some(snapshot.volume.clone()), reason: reasons.join("; ") })
}

fn worker_reply(result: Result<(), PauseError>) -> WorkerInput {
    result.map_or_else(|error| WorkerInput::Failed(error_chain(&error)), |()| WorkerInput::Done)
}

/// Resumes the containers that a backup left paused when the previous server process was killed.
pub async fn resume_paused_containers(docker: Docker) {
    let recorded_pauses = docker.containers().recorded_pauses();
    docker.containers().resume_with_retries().await;

    // An interrupted drill may have left the container of its check command. After a failure, the next backup tries
    // again.
    let _ = docker.storage().remove_check_containers(is_claimed).await;

    // Docker may complete a pause that the previous process requested only after the resume above.
    let is_needed = || true;
    docker.containers().resume_when_paused(recorded_pauses, is_needed).await;
}

/// A sibling of a volume's data directory, inside Docker's directory for that volume.
fn sibling_path(directory: &Path, name: &str) -> PathBuf {
    directory.parent().unwrap_or(directory).join(name)
}

/// The name of the Docker volume with this data directory. Docker stores a volume in `NAME/_data`.
fn docker_volume_at(directory: &Path) -> String {
    directory.parent().and_then(Path::file_name).unwrap_or_default().to_string_lossy().into_owned()
}

async fn remove_temporary_data(docker: &Docker) {
    let _cleanup = CLEANUP_LOCK.lock().await;
    remove_unclaimed_data(docker).await;
}

/// Deletes the leftovers of restores and drills next to this cluster's volumes. The caller holds [`CLEANUP_LOCK`].
async fn remove_unclaimed_data(docker: &Docker) {
    // Until an interrupted swap is undone, a staging directory may have the only copy of a volume's data.
    if let Err(reason) = renames::undo(docker.storage().restore_journal()) {
        return warn!(why = reason, "cannot delete temporary restore data");
    }

    let directories = match docker.storage().volume_directories().await {
        Ok(directories) => directories,
        Err(error) => return warn!(error = error_chain(&error), "cannot scan volumes for temporary restore data"),
    };

    copies::discard(docker, &directories).await;

    let mut leftovers = Vec::new();
    for directory in &directories {
        for path in [STAGING_DIRECTORY, DRILL_DIRECTORY].map(|name| sibling_path(directory, name)) {
            // A request claims a volume before it writes there. The claim is therefore checked after the data was
            // found; in the other order, data that was claimed and written in between would be deleted.
            let exists = path.is_absolute() && path.symlink_metadata().is_ok();
            if exists && !is_claimed(&docker_volume_at(directory)) {
                leftovers.push(path);
            }
        }
    }

    // A journal exists again if a swap is running, or has failed, since the `undo` above. That swap may have left the
    // only copy of a volume's data among the leftovers.
    if docker.storage().restore_journal().exists() {
        return;
    }

    for path in leftovers {
        let mut removed = remove_directory(path.clone()).await;
        if removed.is_err() {
            // The worker of a cancelled request may still have been writing to the directory.
            sleep(KILLED_PROCESS_GRACE).await;
            removed = remove_directory(path).await;
        }
        if let Err(error) = removed {
            warn!(error = error_chain(&error), "cannot delete temporary restore data; it still uses disk space");
        }
    }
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
