//! Copies the log of one container into the node's log store, from Docker's files if this process can open them, and
//! otherwise through the API.
//!
//! The container's task alternates between [`ContainerLog::catch_up`] and [`ContainerLog::follow`]. A *request* asks it
//! to catch up again, for example because the container has started or is about to be removed.
//!
//! Two Orca processes run during an upgrade. A process writes to the store only while it has the *collector lock*, a
//! file lock that the copies of all its containers share.

use std::fs::File;
use std::io;
use std::sync::{Arc, Weak};
use std::time::Duration;

use futures_util::StreamExt as _;
use orca_logs::{Batch, Logs, Source, Writer};
use orca_model::id::{ReplicaId, ServiceName};
use orca_task::spawn_blocking;
use orca_wire::cause::error_chain;
use tokio::sync::{Mutex, Semaphore, watch};
use tokio::time::{Instant, sleep};
use tracing::debug;

use super::resume::Resume;
use crate::clock::now;
use crate::docker::{self, Docker, LogAccess, LogEntry, LogRequest, LogTailer};

/// The pause before new output is read, so that the read is a batch. It doubles while the container stays busy.
const BATCH_DELAY_MIN: Duration = Duration::from_millis(5);
const BATCH_DELAY_MAX: Duration = Duration::from_millis(100);
/// The delay after a failure.
const RETRY_DELAY: Duration = Duration::from_secs(5);
/// The interval between attempts to take the collector lock while another process has it.
const LOCK_POLL_INTERVAL: Duration = Duration::from_millis(20);
/// The maximum number of logs that are copied at the same time, so that a backlog leaves CPU time to the proxy.
const COPIES_MAX: usize = 2;
/// The number of reads, of 64 KiB each, after which a copy releases its permit to other containers.
const READS_PER_STEP: usize = 16;
/// The maximum number of entries from the API that are written together. Each can have 1 MiB.
const API_BATCH_ENTRIES: usize = 16;
/// The explanation that is stored with a gap in a container's log.
const GAP_CAUSE: &str = "Docker's log is corrupt, as after a power failure, or was rotated; to keep more output, raise \
                         `log.max_size` or `log.max_files`";

/// What the copies of all containers share.
#[derive(Debug)]
pub struct Inputs {
    docker: Docker,
    logs: Logs,
    /// The store's collector lock, which is released when no copy has it. It holds `None` if the lock cannot be
    /// created.
    lock: Mutex<Weak<Option<File>>>,
    /// Has [`COPIES_MAX`] permits for work on the blocking pool.
    copies: Semaphore,
}

/// The copy of one container's log.
#[derive(Debug)]
pub struct ContainerLog {
    inputs: Arc<Inputs>,
    service: ServiceName,
    replica: ReplicaId,
    state: State,
    /// Keeps the writer open when a [`Sink`] is dropped, so that the next one appends to the same block of the store.
    writer: Option<Writer>,
    /// Keeps the collector lock when a [`Sink`] is dropped.
    lock: Option<Arc<Option<File>>>,
}

#[derive(Debug)]
enum State {
    /// There is no container.
    Absent,
    /// The container exists, but has not started yet.
    NotStarted,
    /// The last read has failed, and is retried after [`RETRY_DELAY`].
    Failed,
    /// Docker's log files are open.
    Files(Box<LogTailer>, Sink),
    /// The log is read through Docker's API, with a new stream for each read.
    Api,
}

/// Whether a read first looks for new log files and checks that the container still exists.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Rescan {
    Yes,
    No,
}

/// Appends the entries that are not stored yet.
#[derive(Debug)]
struct Sink {
    writer: Writer,
    /// Recognizes the lines that are already stored, because a reopened log repeats some of them.
    resume: Resume,
    /// The collector lock. A write on the blocking pool can outlast its task, and must finish before another process
    /// starts to write.
    _lock: Arc<Option<File>>,
}

impl Inputs {
    pub fn new(docker: Docker, logs: Logs) -> Inputs {
        Inputs { docker, logs, lock: Mutex::default(), copies: Semaphore::new(COPIES_MAX) }
    }

    /// Returns the collector lock, and waits for it if another process has it.
    async fn lock(&self) -> Arc<Option<File>> {
        let mut shared = self.lock.lock().await;
        if let Some(lock) = shared.upgrade() {
            return lock;
        }

        let lock = loop {
            match self.logs.try_lock_collector() {
                Ok(None) => sleep(LOCK_POLL_INTERVAL).await,
                Ok(Some(file)) => break Arc::new(Some(file)),
                // The store's directory cannot be used. The copy continues without a lock, and its writer reports that.
                Err(_) => break Arc::new(None),
            }
        };
        *shared = Arc::downgrade(&lock);
        lock
    }

    /// Runs `work` on the blocking pool, when fewer than [`COPIES_MAX`] others are running.
    async fn run_blocking<T: Send + 'static>(
        &self,
        work: impl FnOnce() -> io::Result<T> + Send + 'static,
    ) -> Result<T, docker::Error> {
        let _permit = self.copies.acquire().await;
        let result = spawn_blocking(work).await.unwrap_or_else(|panicked| Err(io::Error::other(panicked)));
        result.map_err(|error| docker::Error::LogUnreadable(error.to_string()))
    }
}

impl ContainerLog {
    pub fn new(inputs: Arc<Inputs>, service: ServiceName, replica: ReplicaId) -> ContainerLog {
        ContainerLog { inputs, service, replica, state: State::Absent, writer: None, lock: None }
    }

    pub fn is_absent(&self) -> bool {
        matches!(self.state, State::Absent)
    }

    /// Stores everything that the container has written so far.
    pub async fn catch_up(&mut self) -> Result<(), docker::Error> {
        match self.try_catch_up().await {
            Ok(()) => Ok(()),
            Err(docker::Error::NoReplica(_)) => {
                self.state = State::Absent;
                self.writer = None;
                Ok(())
            }
            Err(error) => {
                self.fail(&error);
                Err(error)
            }
        }
    }

    /// Stores new lines until there is a request, or until it is time to retry after a failure.
    pub async fn follow(&mut self, requests: &mut watch::Receiver<u64>) {
        let mut batch_delay = BATCH_DELAY_MIN;
        loop {
            let result = match &self.state {
                State::Absent | State::NotStarted => return wait_for_request(requests).await,
                State::Failed => {
                    return tokio::select! {
                        () = wait_for_request(requests) => {}
                        () = sleep(RETRY_DELAY) => {}
                    };
                }
                State::Files(tailer, _) => {
                    let changed = tailer.changed();
                    tokio::select! {
                        () = wait_for_request(requests) => return,
                        () = wait_for_batch(changed, &mut batch_delay) => {}
                    }
                    self.copy_files(Rescan::No).await
                }
                State::Api => match self.copy_from_api(Some(&mut *requests)).await {
                    Ok(()) => return,
                    Err(error) => Err(error),
                },
            };
            if let Err(error) = result {
                self.fail(&error);
            }
        }
    }

    fn fail(&mut self, error: &docker::Error) {
        debug!(replica = %self.replica, error = error_chain(error), "cannot store the replica's log");
        self.state = State::Failed;
    }

    async fn try_catch_up(&mut self) -> Result<(), docker::Error> {
        // If the files of a removed container are open, this closes them, and the log is opened again below.
        self.copy_files(Rescan::Yes).await?;
        match self.state {
            State::Files(..) => return Ok(()),
            State::Api => return self.copy_from_api(None).await,
            State::Absent | State::NotStarted | State::Failed => {}
        }

        // The log is not open. Open it at the point up to which it is already stored.
        let sink = self.open_sink().await?;
        match self.inputs.docker.containers().open_log(self.replica, sink.resume.since()).await? {
            LogAccess::NotStarted => {
                self.state = State::NotStarted;
                Ok(())
            }
            LogAccess::Files(tailer) => {
                self.state = State::Files(tailer, sink);
                self.copy_files(Rescan::No).await
            }
            LogAccess::Api => {
                self.state = State::Api;
                self.copy_from_api(None).await
            }
        }
    }

    /// Takes the collector lock, and finds the point up to which the store already has this log.
    async fn open_sink(&mut self) -> Result<Sink, docker::Error> {
        let lock = self.inputs.lock().await;
        self.lock = Some(Arc::clone(&lock));

        let logs = self.inputs.logs.clone();
        let service = self.service.clone();
        let replica = self.replica;
        let opening = self.inputs.run_blocking(move || {
            let writer = logs.writer(&service, replica);
            Ok((writer, Resume::from_store(&logs, &service, replica, now())?))
        });
        let (writer, resume) = opening.await?;

        self.writer = Some(writer.clone());
        Ok(Sink { writer, resume, _lock: lock })
    }

    /// Reads the open files, if any, to their end. It then closes them if the rescan found the container removed.
    ///
    /// The files are read in steps of [`READS_PER_STEP`] reads, so that other containers can proceed in between.
    async fn copy_files(&mut self, rescan: Rescan) -> Result<(), docker::Error> {
        let mut should_rescan = rescan == Rescan::Yes;
        let mut container_exists = true;
        loop {
            // The tailer and the sink move to the blocking pool for one step, and are put back afterwards.
            let (mut tailer, mut sink) = match std::mem::replace(&mut self.state, State::Absent) {
                State::Files(tailer, sink) => (tailer, sink),
                other => {
                    self.state = other;
                    return Ok(());
                }
            };

            let step = self.inputs.run_blocking(move || {
                let still_exists = if should_rescan { tailer.rescan()? } else { container_exists };
                let is_at_end = sink.copy_step(&mut tailer)?;
                if is_at_end && !still_exists {
                    // No more output can follow, so a line without a final newline is stored too.
                    sink.store(tailer.finish());
                }
                Ok((tailer, sink, still_exists, is_at_end))
            });
            let (tailer, sink, still_exists, is_at_end) = step.await?;

            // Only the first step rescans. Later steps use its result.
            should_rescan = false;
            container_exists = still_exists;

            if is_at_end && !container_exists {
                // The state stays `Absent`, and dropping the tailer closes the files.
                return Ok(());
            }
            self.state = State::Files(tailer, sink);
            if is_at_end {
                return Ok(());
            }
        }
    }

    /// Reads the log to its end. With `requests`, it follows the log and returns at the next request.
    async fn copy_from_api(&mut self, mut requests: Option<&mut watch::Receiver<u64>>) -> Result<(), docker::Error> {
        let mut sink = self.open_sink().await?;
        let request = LogRequest { since: sink.resume.since(), tail: None, follow: requests.is_some() };
        let entries = self.inputs.docker.containers().log_entries(self.replica, request).await?;
        let mut batches = Box::pin(entries.ready_chunks(API_BATCH_ENTRIES));

        loop {
            let batch = match requests.as_deref_mut() {
                Some(requests) => tokio::select! {
                    () = wait_for_request(requests) => return Ok(()),
                    batch = batches.next() => batch,
                },
                None => batches.next().await,
            };
            let Some(batch) = batch else { break };

            let entries = batch.into_iter().collect::<Result<Vec<_>, _>>()?;
            let storing = self.inputs.run_blocking(move || {
                sink.store(entries);
                Ok(sink)
            });
            sink = storing.await?;
        }

        if let Some(requests) = requests {
            // The stream has ended because the container has exited. Its next start causes a request.
            wait_for_request(requests).await;
        }
        Ok(())
    }
}

impl Sink {
    /// Stores the entries of up to [`READS_PER_STEP`] reads. Returns whether it has reached the end of the log.
    fn copy_step(&mut self, tailer: &mut LogTailer) -> io::Result<bool> {
        for _ in 0..READS_PER_STEP {
            let Some(entries) = tailer.read()? else {
                self.finish_resume();
                return Ok(true);
            };
            self.store(entries);
        }
        Ok(false)
    }

    /// Treats all further lines as new. If the clock was set back, new lines may have been mistaken for stored ones,
    /// which is recorded as a loss.
    fn finish_resume(&mut self) {
        let Some(loss) = self.resume.finish() else { return };
        let mut batch = Batch::default();
        batch.push_loss(loss, "the node's clock was set back; `docker logs` on that node may have them");
        self.writer.write(&batch);
    }

    fn store(&mut self, entries: Vec<LogEntry>) {
        let mut batch = Batch::default();
        for entry in entries {
            match entry {
                LogEntry::Line(line) => {
                    let source = match line.source {
                        docker::Source::Stdout => Source::Stdout,
                        docker::Source::Stderr => Source::Stderr,
                    };
                    if self.resume.is_new(line.at, source, &line.text) {
                        batch.push(line.at, source, &line.text);
                    }
                }
                LogEntry::Lost(loss) => {
                    if let Some(loss) = self.resume.unstored_part(loss) {
                        batch.push_loss(loss, GAP_CAUSE);
                    }
                }
            }
        }
        self.writer.write(&batch);
    }
}

async fn wait_for_batch(changed: impl Future<Output = ()>, delay: &mut Duration) {
    let idle_since = Instant::now();
    changed.await;

    let is_busy = idle_since.elapsed() < BATCH_DELAY_MAX;
    *delay = if is_busy { BATCH_DELAY_MAX.min(*delay * 2) } else { BATCH_DELAY_MIN };
    sleep(*delay).await;
}

/// Never returns if the sender is gone.
async fn wait_for_request(requests: &mut watch::Receiver<u64>) {
    if requests.changed().await.is_err() {
        std::future::pending::<()>().await;
    }
}

#[cfg(test)]
mod tests {
    use std::future::ready;

    use tokio::time::advance;

    use super::*;

    #[tokio::test(start_paused = true)]
    async fn only_a_busy_container_waits_for_large_batches() {
        let mut delay = BATCH_DELAY_MIN;
        for expected in [10, 20, 40, 80, 100, 100] {
            wait_for_batch(ready(()), &mut delay).await;
            assert_eq!(delay, Duration::from_millis(expected));
        }

        wait_for_batch(advance(BATCH_DELAY_MAX), &mut delay).await;
        assert_eq!(delay, BATCH_DELAY_MIN);
    }
}
