//! Reads the output of an attached container from Docker, a bounded amount ahead of the client.
//!
//! A slow client blocks the container. That does not work after the process has exited: Docker waits two seconds for
//! the output that is still in its pipes, and then discards it without an error. So the process is watched, and the
//! rest of its output is read into memory as soon as it has exited.

use std::convert::Infallible;
use std::io;
use std::time::Duration;

use futures_util::StreamExt as _;
use orca_model::id::ReplicaId;
use rustix::io::Errno;
use rustix::process::{Pid, test_kill_process};
use tokio::sync::{Notify, Semaphore, mpsc};
use tokio::time::{sleep, timeout};

use super::history::size;
use super::input::InputQueue;
use crate::docker::{Attachment, Docker, Error, Output, RunState};

/// Bytes that are read ahead of the client while the process runs.
pub const READ_AHEAD: usize = 256 << 10;
/// Further bytes after its exit. Docker buffers about 1 MiB for each stream, and the pipes hold much less.
const READ_AHEAD_AFTER_EXIT: usize = 4 << 20;
/// The interval between checks for the container, or for its process.
const POLL_INTERVAL: Duration = Duration::from_millis(100);
/// Docker does not respond to an inspection while it waits for the rest of the output.
const INSPECTION_TIMEOUT: Duration = Duration::from_millis(500);
/// How often the container's state is read after its output has ended. Docker may record the exit a moment later.
const EXIT_CHECKS_MAX: u32 = 20;

#[derive(Debug)]
pub enum Event {
    Attached,
    /// A chunk of output. Whoever receives it must return the chunk's [`permits`] to the read-ahead semaphore.
    Output(Output),
    /// All output was read, or reading has failed.
    Finished(Result<(), ReadError>),
}

#[derive(Debug, thiserror::Error)]
pub enum ReadError {
    #[error("the container started before the client had connected")]
    AlreadyStarted,
    #[error(transparent)]
    Docker(#[from] Error),
    #[error("the connection to Docker failed: {0}")]
    Connection(io::Error),
    #[error("Docker closed the output of a running container")]
    ClosedWhileRunning,
}

#[derive(Debug)]
pub struct Reader<'a> {
    pub docker: &'a Docker,
    pub replica: ReplicaId,
    /// Bounds `events`. It starts with [`READ_AHEAD`] permits.
    pub read_ahead: &'a Semaphore,
    pub events: mpsc::UnboundedSender<Event>,
    pub input: &'a InputQueue,
}

impl Reader<'_> {
    /// Sends all events, and then waits until it is dropped.
    pub async fn run(self) -> Infallible {
        let result = self.read().await;
        self.send(Event::Finished(result));
        std::future::pending().await
    }

    /// Attaches to the container before it starts, and copies its streams until it has finished.
    async fn read(&self) -> Result<(), ReadError> {
        loop {
            let attachment = match Box::pin(self.docker.containers().attach(self.replica)).await {
                Ok(Some(attachment)) => attachment,
                Ok(None) => return Err(ReadError::AlreadyStarted),
                // The container does not exist while its image is being pulled. If the pull fails, the client sees
                // that result and disconnects, which ends this loop.
                Err(Error::NoReplica(_)) => {
                    sleep(POLL_INTERVAL).await;
                    continue;
                }
                Err(error) => return Err(error.into()),
            };

            self.send(Event::Attached);
            self.copy(attachment).await.map_err(ReadError::Connection)?;
            match self.state_after_output().await? {
                RunState::Finished => return Ok(()),
                RunState::Running => return Err(ReadError::ClosedWhileRunning),
                // A failed start closes the output too, and may be repeated.
                RunState::NotStarted => sleep(POLL_INTERVAL).await,
            }
        }
    }

    /// Copies the output and the input until Docker closes the output.
    async fn copy(&self, mut attachment: Attachment) -> io::Result<()> {
        let has_started = Notify::new();
        let has_input = attachment.input.is_some();
        let writing = Box::pin(self.input.write(self.docker, self.replica, attachment.input.take()));

        let reading = async {
            while let Some(chunk) = attachment.output.next().await {
                let chunk = match chunk {
                    // Docker has closed the connection with unread input. All output precedes this error.
                    Err(error) if has_input && error.kind() == io::ErrorKind::ConnectionReset => break,
                    chunk => chunk?,
                };
                has_started.notify_one();
                let count = u32::try_from(permits(&chunk)).expect("at most READ_AHEAD");
                self.read_ahead.acquire_many(count).await.expect("the semaphore is never closed").forget();
                self.send(Event::Output(chunk));
            }
            Ok::<(), io::Error>(())
        };

        // The container has no process to watch until it starts, which its first output shows.
        let watching = async {
            has_started.notified().await;
            self.extend_read_ahead_at_exit().await;
            std::future::pending::<Infallible>().await
        };

        tokio::select! {
            read = reading => read,
            never = watching => match never {},
            never = writing => match never {},
        }
    }

    /// Waits for the process to exit, and then allows the rest of its output to be read into memory.
    async fn extend_read_ahead_at_exit(&self) {
        let mut inspection = Box::pin(self.docker.containers().process(self.replica));
        let process = match timeout(INSPECTION_TIMEOUT, &mut inspection).await {
            Ok(process) => process,
            // Docker may be blocked because the process has already exited, and then responds only after the rest of
            // the output has been read.
            Err(_elapsed) => {
                self.read_ahead.add_permits(READ_AHEAD_AFTER_EXIT);
                inspection.await
            }
        };

        // If the process is unknown, it is treated as having exited.
        let pid = match process {
            Ok(Some((pid, _is_on_host_network))) => i32::try_from(pid).ok().and_then(Pid::from_raw),
            Ok(None) | Err(_) => None,
        };
        // `test_kill_process` sends no signal. It fails with ESRCH when the process no longer exists.
        while pid.is_some_and(|pid| test_kill_process(pid) != Err(Errno::SRCH)) {
            sleep(POLL_INTERVAL).await;
        }
        self.read_ahead.add_permits(READ_AHEAD_AFTER_EXIT);
    }

    /// The container's state after Docker has closed its output.
    async fn state_after_output(&self) -> Result<RunState, Error> {
        for _ in 0..EXIT_CHECKS_MAX {
            let state = self.docker.containers().run_state(self.replica).await?;
            if state != RunState::Running {
                return Ok(state);
            }
            sleep(POLL_INTERVAL).await;
        }
        Ok(RunState::Running)
    }

    fn send(&self, event: Event) {
        // The reader is dropped together with the receiver.
        let _ = self.events.send(event);
    }
}

/// The part of the read-ahead that a chunk uses.
pub fn permits(chunk: &Output) -> usize {
    size(chunk).min(READ_AHEAD)
}
