//! Streams cluster state snapshots to and from a backup repository. The data is not stored on this node.

use std::path::Path;

use orca_backup::{Access, Job, Outcome, RunningJob, Task, WorkerMessage};
use orca_wire::Stream;
use orca_wire::cause::error_chain;
use orca_wire::message::backup::BackupStep;
use orca_wire::stream::StreamError;

use super::error::{BackupError, unexpected_outcome};
use crate::OWN_BINARY;

/// Stores the cluster state that follows on the stream. If the client disconnects, the backup process exits.
pub async fn create(access: Access, task: Task, mut stream: Stream) -> Result<(), StreamError> {
    let disconnected = stream.closed();
    let work = async {
        let step = match run_create_job(access, task, &mut stream).await? {
            Ok(Outcome::StateCreated(backup)) => BackupStep::StateCreated(backup),
            Ok(other) => BackupStep::Failed { volume: None, reason: error_chain(&unexpected_outcome(other)) },
            Err(error) => BackupStep::Failed { volume: None, reason: error_chain(&error) },
        };
        stream.respond(&step).await
    };

    tokio::select! {
        result = work => result,
        () = disconnected => Ok(()),
    }
}

/// The inner error is a failure of the backup process.
async fn run_create_job(
    access: Access,
    task: Task,
    stream: &mut Stream,
) -> Result<Result<Outcome, BackupError>, StreamError> {
    let job = Job { access, task };
    let mut worker = match RunningJob::start(Path::new(OWN_BINARY), &job).await {
        Ok(worker) => worker,
        Err(error) => return Ok(Err(error.into())),
    };

    let mut accepts_input = true;
    while let Some(bytes) = stream.next_bytes().await? {
        // The remaining input is still read after the process has failed; the outcome reports the cause.
        accepts_input = accepts_input && worker.feed(&bytes).await.is_ok();
    }

    loop {
        match worker.next().await {
            Ok(WorkerMessage::Ended(outcome)) => return Ok(Ok(outcome)),
            Ok(WorkerMessage::Failed(reason)) => return Ok(Err(BackupError::JobFailed(reason))),
            Ok(_) => {}
            Err(error) => return Ok(Err(error.into())),
        }
    }
}

/// Sends the output of the task on the stream: a cluster state, or the files of a volume's backup.
pub async fn read(access: Access, task: Task, mut stream: Stream) -> Result<(), StreamError> {
    // A download can be as slow as the client's disk.
    stream.allow_long_pauses();
    let disconnected = stream.closed();
    let work = async {
        let job = Job { access, task };
        let failure = match RunningJob::start(Path::new(OWN_BINARY), &job).await {
            Ok(worker) => forward_state(worker, &mut stream).await?,
            Err(error) => Some(error_chain(&error)),
        };
        match failure {
            None => stream.finish().await,
            Some(reason) => stream.respond(&BackupStep::Failed { volume: None, reason }).await,
        }
    };

    tokio::select! {
        result = work => result,
        () = disconnected => Ok(()),
    }
}

/// Forwards the state from the backup process to the stream, and returns the reason if it is incomplete.
async fn forward_state(mut worker: RunningJob, stream: &mut Stream) -> Result<Option<String>, StreamError> {
    loop {
        match worker.next().await {
            Ok(WorkerMessage::Bytes(bytes)) => stream.send_bytes(&bytes.0).await?,
            Ok(WorkerMessage::Ended(_)) => return Ok(None),
            Ok(
                WorkerMessage::Progress { .. }
                | WorkerMessage::Working
                | WorkerMessage::Warning(_)
                | WorkerMessage::Reading(_)
                | WorkerMessage::BackupMode(_)
                | WorkerMessage::Pause
                | WorkerMessage::Resume
                | WorkerMessage::CheckIdle,
            ) => {}
            Ok(WorkerMessage::Failed(reason)) => return Ok(Some(reason)),
            Err(error) => return Ok(Some(error_chain(&error))),
        }
    }
}
