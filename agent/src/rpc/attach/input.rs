//! Passes the input of a client to its container, each byte once and in order.
//!
//! A client's stream can break, for example at a leader change. The node therefore confirms what it has received, and
//! the client repeats the rest on its next stream. Input is held until the container runs, because a failed start
//! closes the connection to Docker and may be repeated.

use std::convert::Infallible;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use orca_model::id::ReplicaId;
use orca_model::secret::OpaqueBytes;
use orca_wire::message::agent::{AttachInput, InputProgress};
use orca_wire::stream::{Receiver, StreamError};
use tokio::io::AsyncWriteExt as _;
use tokio::sync::{Mutex, mpsc, watch};
use tokio::time::sleep;
use tracing::debug;

use crate::docker::{AttachedInput, Docker, RunState, Size};

/// The number of messages queued between the client's stream and Docker. A process that does not read blocks the
/// client.
const QUEUE_LENGTH: usize = 8;
/// The interval between checks of whether the container has started.
const START_POLL_INTERVAL: Duration = Duration::from_millis(50);

/// The input of one container. It outlives the client's streams.
#[derive(Debug)]
pub struct InputQueue {
    sender: mpsc::Sender<AttachInput>,
    receiver: Mutex<mpsc::Receiver<AttachInput>>,
    progress: watch::Sender<InputProgress>,
    is_in_use: AtomicBool,
}

impl Default for InputQueue {
    fn default() -> InputQueue {
        let (sender, receiver) = mpsc::channel(QUEUE_LENGTH);
        let progress = watch::Sender::default();
        let is_in_use = AtomicBool::new(false);
        InputQueue { sender, receiver: Mutex::new(receiver), progress, is_in_use }
    }
}

impl InputQueue {
    /// Subscribes a new stream to the amount of input received. Earlier input counts as a change, so that it is
    /// confirmed again. A client without input never sees a change.
    pub fn subscribe(&self) -> watch::Receiver<InputProgress> {
        let mut progress = self.progress.subscribe();
        if *progress.borrow() != InputProgress::default() {
            progress.mark_changed();
        }
        progress
    }

    /// Whether the container has started with input.
    pub fn is_in_use(&self) -> bool {
        self.is_in_use.load(Ordering::Relaxed)
    }

    pub fn is_complete(&self) -> bool {
        self.progress.borrow().is_complete
    }

    /// Queues the input of one stream, and returns only if that fails. Cancel safe.
    pub async fn receive(&self, stream: &mut Receiver) -> StreamError {
        loop {
            // The slot is reserved first, so that no cancellation can occur between reading a message and queuing it.
            let permit = self.sender.reserve().await.expect("the queue owns its receiver");
            let message = match stream.next::<AttachInput>().await {
                Ok(Some(message)) => message,
                // The client has closed only its sending side, and may still be reading the output.
                Ok(None) => return std::future::pending().await,
                Err(error) => return error,
            };

            let mut progress = *self.progress.borrow();
            match accept(&mut progress, message) {
                Ok(Some(message)) => permit.send(message),
                Ok(None) => {}
                Err(error) => return error,
            }
            self.progress.send_replace(progress);
        }
    }

    /// Writes the input to the container once it runs, until dropped.
    pub async fn write(&self, docker: &Docker, replica: ReplicaId, input: Option<AttachedInput>) -> Infallible {
        let Some(AttachedInput { mut writer, is_terminal }) = input else { return std::future::pending().await };
        while matches!(docker.containers().run_state(replica).await, Ok(RunState::NotStarted) | Err(_)) {
            sleep(START_POLL_INTERVAL).await;
        }

        self.is_in_use.store(true, Ordering::Relaxed);
        let mut queued = self.receiver.lock().await;
        loop {
            let written = match queued.recv().await.expect("the queue owns its sender") {
                AttachInput::Bytes { offset: _, bytes } => writer.write_all(&bytes.0).await,
                // A terminal's input stays open, because Docker would close its output along with it.
                AttachInput::End if is_terminal => Ok(()),
                AttachInput::End => writer.shutdown().await,
                AttachInput::Resize(size) => {
                    // A command that has just exited no longer has a terminal.
                    let _ = docker.containers().resize(replica, Size { columns: size.columns, rows: size.rows }).await;
                    Ok(())
                }
            };
            // A command may exit without reading all of its input. The reader of the output reports a failure of
            // Docker.
            if let Err(error) = written {
                debug!(%replica, %error, "cannot write the input of a container");
            }
        }
    }
}

/// Counts a message, and returns the part of it that was not received before.
fn accept(progress: &mut InputProgress, message: AttachInput) -> Result<Option<AttachInput>, StreamError> {
    match message {
        AttachInput::Resize(_) => Ok(Some(message)),
        AttachInput::Bytes { .. } | AttachInput::End if progress.is_complete => Ok(None),
        AttachInput::End => {
            progress.is_complete = true;
            Ok(Some(AttachInput::End))
        }
        AttachInput::Bytes { offset, bytes } => {
            let gap = StreamError::Unexpected { got: "input after a gap", expected: "the next input" };
            // The message starts at `offset`, and everything before `progress.bytes` has been received already.
            let duplicate_length = progress.bytes.checked_sub(offset).ok_or(gap)?;
            let duplicate_length = usize::try_from(duplicate_length).unwrap_or(usize::MAX);
            let new_bytes = bytes.0.get(duplicate_length..).unwrap_or_default();
            if new_bytes.is_empty() {
                return Ok(None);
            }

            let new_offset = progress.bytes;
            progress.bytes += new_bytes.len() as u64;
            Ok(Some(AttachInput::Bytes { offset: new_offset, bytes: OpaqueBytes(new_bytes.to_vec()) }))
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn bytes(offset: u64, text: &str) -> AttachInput {
        AttachInput::Bytes { offset, bytes: OpaqueBytes(text.as_bytes().to_vec()) }
    }

    #[test]
    fn repeated_input_is_written_once_and_a_gap_is_refused() {
        let mut progress = InputProgress::default();
        let mut written = Vec::new();
        assert!(accept(&mut progress, bytes(1, "b")).is_err(), "byte 0 is missing");

        // The second stream overlaps the first, and repeats its own end. A dot in `written` stands for the end.
        let first = [bytes(0, "ab"), bytes(2, "c")];
        let repeated = [bytes(0, "a"), bytes(1, "bcde"), AttachInput::End, bytes(3, "de"), AttachInput::End];
        for message in first.into_iter().chain(repeated) {
            match accept(&mut progress, message).unwrap() {
                Some(AttachInput::Bytes { bytes, .. }) => written.extend_from_slice(&bytes.0),
                Some(AttachInput::End) => written.push(b'.'),
                Some(AttachInput::Resize(_)) | None => {}
            }
        }
        assert_eq!(written, b"abcde.");
        assert_eq!(progress, InputProgress { bytes: 5, is_complete: true });
    }
}
