//! Persists each desired state before it is applied. The next process starts from the checkpoint, and would undo or
//! repeat any action that is not recorded there. If a full disk has left no checkpoint at all, the state is applied at once,
//! and its write is repeated.
//!
//! A write can take seconds, so it runs in the background. One state is written at a time; of those that arrive
//! meanwhile, only the newest is written next.

use orca_cluster::reconciler::checkpoint_for_next_boot;
use orca_model::desired::DesiredState;
use orca_model::route::Tables;
use orca_task::BlockingTask;
use orca_wire::cause::error_chain;
use tokio::time::{Duration, Instant, sleep_until};
use tracing::{error, info};

use crate::checkpoint::{Checkpoint, CheckpointError, CheckpointWriter};

/// The delay before a failed checkpoint write is retried.
const RETRY_DELAY: Duration = Duration::from_secs(1);
/// A write that takes longer is reported, within five seconds including the report interval.
const SLOW_WRITE_THRESHOLD: Duration = Duration::from_secs(3);

#[derive(Debug)]
pub struct CheckpointQueue {
    checkpoint: Checkpoint,
    /// `None` during a write.
    writer: Option<CheckpointWriter>,
    /// The newest desired state received, unless it is being written.
    waiting: Option<DesiredState>,
    writing: Option<PendingWrite>,
    /// The last write error and the time of the retry.
    last_error: Option<(String, Instant)>,
    /// Present once the machine is shutting down.
    tables_before_shutdown: Option<Tables>,
}

#[derive(Debug)]
struct PendingWrite {
    desired: DesiredState,
    started_at: Instant,
    task: BlockingTask<(CheckpointWriter, Result<(), CheckpointError>)>,
}

impl CheckpointQueue {
    pub fn new(checkpoint: Checkpoint) -> CheckpointQueue {
        CheckpointQueue {
            checkpoint,
            writer: None,
            waiting: None,
            writing: None,
            last_error: None,
            tables_before_shutdown: None,
        }
    }

    /// Queues this desired state for writing, unless one at least as new is already pending.
    pub fn enqueue(&mut self, desired: DesiredState) {
        let pending = self.waiting.as_ref().or(self.writing.as_ref().map(|writing| &writing.desired));
        if pending.is_none_or(|pending| pending.number < desired.number) {
            self.waiting = Some(desired);
        }
    }

    /// Stores the desired states after `current` in the form that the next boot needs.
    pub fn begin_shutdown(&mut self, current: &DesiredState) {
        self.tables_before_shutdown = Some(current.tables.clone());
    }

    /// Why desired states cannot currently be written: the write failed or has not returned.
    pub fn error(&self) -> Option<String> {
        let elapsed = self
            .writing
            .as_ref()
            .map(|writing| writing.started_at.elapsed())
            .filter(|elapsed| *elapsed >= SLOW_WRITE_THRESHOLD);
        let blocked =
            elapsed.map(|elapsed| format!("writing the local state file has been blocked for {} s", elapsed.as_secs()));
        blocked.or_else(|| self.last_error.as_ref().map(|(error, _)| error.clone()))
    }

    /// Waits for the next desired state that may be applied. Cancel-safe.
    pub async fn next_persisted(&mut self) -> DesiredState {
        loop {
            if self.writing.is_none() {
                if self.waiting.is_none() {
                    std::future::pending::<()>().await;
                }
                if let Some((_, retry_at)) = self.last_error {
                    sleep_until(retry_at).await;
                }
                self.writing = self.waiting.take().map(|desired| {
                    let mut writer = self.writer.take().unwrap_or_else(|| self.checkpoint.writer());
                    let to_write = match &self.tables_before_shutdown {
                        Some(tables) => checkpoint_for_next_boot(&desired, tables),
                        None => desired.clone(),
                    };
                    let task = orca_task::spawn_blocking(move || {
                        let result = writer.write(&to_write);
                        (writer, result)
                    });
                    PendingWrite { desired, started_at: Instant::now(), task }
                });
            }

            let Some(writing) = &mut self.writing else { continue };
            let result = (&mut writing.task).await;
            let Some(PendingWrite { desired, .. }) = self.writing.take() else { continue };
            let result = result.map(|(writer, result)| {
                self.writer = Some(writer);
                result
            });

            let may_be_applied = matches!(result, Ok(Err(CheckpointError::Deleted(_))));
            let message = match result {
                Ok(Ok(())) => {
                    if self.last_error.take().is_some() {
                        info!("the local state file is writable again");
                    }
                    return desired;
                }
                Ok(Err(error)) => error_chain(&error),
                Err(error) => error.to_string(),
            };

            if self.last_error.is_none() {
                error!(error = message, applies_changes = may_be_applied, "cannot write the local state file");
            }
            self.last_error = Some((message, Instant::now() + RETRY_DELAY));
            self.waiting.get_or_insert_with(|| desired.clone());
            if may_be_applied {
                return desired;
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use orca_model::id::DesiredStateVersion;

    use super::*;

    #[test]
    fn a_blocked_write_is_reported() {
        // The single blocking thread simulates the disk.
        let runtime =
            tokio::runtime::Builder::new_current_thread().enable_all().max_blocking_threads(1).build().unwrap();
        runtime.block_on(async {
            let directory = tempfile::tempdir().unwrap();
            let mut checkpoint_queue = CheckpointQueue::new(Checkpoint::in_directory(directory.path()));
            let (release, release_receiver) = std::sync::mpsc::channel::<()>();
            let disk = tokio::task::spawn_blocking(move || release_receiver.recv());

            checkpoint_queue
                .enqueue(DesiredState { number: DesiredStateVersion { term: 1, count: 1 }, ..DesiredState::default() });
            assert!(futures_util::FutureExt::now_or_never(checkpoint_queue.next_persisted()).is_none());
            assert_eq!(checkpoint_queue.error(), None);

            tokio::time::pause();
            tokio::time::advance(SLOW_WRITE_THRESHOLD).await;
            tokio::time::resume();
            assert_eq!(
                checkpoint_queue.error().as_deref(),
                Some("writing the local state file has been blocked for 3 s")
            );

            drop(release);
            checkpoint_queue.next_persisted().await;
            assert_eq!(checkpoint_queue.error(), None);
            assert!(disk.await.unwrap().is_err());
        });
    }
}
