//! Runs a task in the *worker*, the child process that reads and writes the repository, and serves its requests to pause
//! containers and to use PostgreSQL's backup mode.

use orca_model::note;
use std::path::Path;
use std::time::Duration;

use orca_backup::{Job, Outcome, RunningJob, Task, WorkerInput, WorkerMessage};
use orca_model::backup::VolumeName;
use orca_model::volume::Location;
use orca_wire::cause::error_chain;
use orca_wire::message::backup::BackupStep;
use tokio::time::timeout_at;
use tracing::warn;

use super::Backups;
use super::error::BackupError;
use crate::OWN_BINARY;
use crate::docker::{PauseError, PausedContainers};
use crate::postgres::backup_mode::BackupMode;

impl Backups<'_> {
    pub(super) async fn run_job(&self, volume: Option<&VolumeName>, task: Task) -> Result<Outcome, BackupError> {
        self.run_job_with_locations(volume.cloned(), &[], task).await
    }

    /// Runs a task in a worker, and reports its progress for `volume`, until the worker names another one.
    ///
    /// While it creates a backup, the worker can request a pause of the containers that write to `locations`, and
    /// PostgreSQL's [backup mode](BackupMode) for the servers among them. Each request receives one response.
    pub(super) async fn run_job_with_locations(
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
                WorkerMessage::Warning(text) => self.report(BackupStep::Note(note::warning(text))).await,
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
}

fn worker_reply(result: Result<(), PauseError>) -> WorkerInput {
    result.map_or_else(|error| WorkerInput::Failed(error_chain(&error)), |()| WorkerInput::Done)
}
