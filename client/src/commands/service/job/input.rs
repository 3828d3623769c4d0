//! Sends standard input to a one-off command. Input is kept until the node confirms it, and is repeated after a lost
//! connection, so the command receives each byte once.

use std::io::{self, IsTerminal as _};

use orca_model::input::InputMode;
use orca_model::secret::OpaqueBytes;
use orca_wire::message::agent::{AttachInput, InputProgress};
use orca_wire::stream::{Sender, StreamError};
use tokio::io::{AsyncReadExt as _, Stdin};
use tokio::signal::unix::{SignalKind, signal};
use tokio::sync::{Mutex, watch};

use crate::commands::terminal;

const CHUNK_BYTES: usize = 64 << 10;
/// Reading pauses at this many unconfirmed bytes, which is enough for a round trip through two servers.
const UNCONFIRMED_MAX: usize = 2 << 20;

#[derive(Debug)]
pub struct Input {
    pub mode: InputMode,
    /// Locked by the stream that is sending.
    source: Mutex<(Stdin, Unconfirmed)>,
    confirmed: watch::Sender<InputProgress>,
}

/// The input that was read and may have to be repeated.
#[derive(Debug, Default)]
struct Unconfirmed {
    /// The position of the first byte in the whole input.
    offset: u64,
    bytes: Vec<u8>,
    has_ended: bool,
}

enum SendError {
    Read(io::Error),
    Stream(StreamError),
}

impl Input {
    /// Returns `None` if the command gets no input. It then runs independently of this process.
    ///
    /// A pipe or a file is read only on request, because it may be the rest of a script or the input of a shell loop.
    pub fn open(is_requested: bool, may_use_terminal: bool) -> Option<Input> {
        let size = (may_use_terminal && terminal::is_interactive()).then(terminal::window_size);
        if terminal::is_in_background() || (size.is_none() && !is_requested) {
            return None;
        }
        let mode = size.map_or(InputMode::Pipe, |size| InputMode::Terminal { columns: size.columns, rows: size.rows });
        let source = Mutex::new((tokio::io::stdin(), Unconfirmed::default()));
        Some(Input { mode, source, confirmed: watch::Sender::default() })
    }

    /// Whether standard input is a pipe or a file with unread bytes. It reads none of them.
    pub fn is_available() -> bool {
        !io::stdin().is_terminal() && rustix::io::ioctl_fionread(io::stdin()).is_ok_and(|bytes| bytes > 0)
    }

    pub fn confirm(&self, progress: InputProgress) {
        self.confirmed.send_replace(progress);
    }

    /// Whether the node has all input, so that the command no longer depends on this process.
    pub fn is_complete(&self) -> bool {
        self.confirmed.borrow().is_complete
    }

    /// Sends the input on one stream, and returns only if it cannot be read. Cancel safe.
    pub async fn send(&self, stream: &mut Sender) -> io::Error {
        match self.send_all(stream).await {
            Ok(()) => {}
            Err(SendError::Read(error)) => return error,
            // The output shows whether the command has exited or the connection was lost.
            Err(SendError::Stream(error)) => tracing::debug!(%error, "stopped forwarding input"),
        }
        std::future::pending().await
    }

    async fn send_all(&self, stream: &mut Sender) -> Result<(), SendError> {
        let mut source = self.source.lock().await;
        let (stdin, unconfirmed) = &mut *source;
        let is_terminal = self.mode.is_terminal();
        let mut confirmed = self.confirmed.subscribe();
        let mut resized = signal(SignalKind::window_change()).map_err(SendError::Read)?;
        if is_terminal {
            stream.send(&AttachInput::Resize(terminal::window_size())).await.map_err(SendError::Stream)?;
        }
        unconfirmed.release(confirmed.borrow_and_update().bytes);
        for message in unconfirmed.messages() {
            stream.send(&message).await.map_err(SendError::Stream)?;
        }
        let mut chunk = vec![0; CHUNK_BYTES];
        while !unconfirmed.has_ended {
            let message = tokio::select! {
                read = stdin.read(&mut chunk), if unconfirmed.bytes.len() < UNCONFIRMED_MAX => {
                    match read.map_err(SendError::Read)? {
                        // In raw mode, Ctrl-D is an ordinary byte.
                        0 if is_terminal => return Err(SendError::Read(io::Error::other("the terminal was closed"))),
                        length => unconfirmed.push(&chunk[..length]),
                    }
                }
                Ok(()) = confirmed.changed() => {
                    unconfirmed.release(confirmed.borrow_and_update().bytes);
                    continue;
                }
                _ = resized.recv(), if is_terminal => AttachInput::Resize(terminal::window_size()),
            };
            stream.send(&message).await.map_err(SendError::Stream)?;
        }
        Ok(())
    }
}

impl Unconfirmed {
    /// Records the result of a read, which is empty at the end of the input, and returns its message.
    fn push(&mut self, read: &[u8]) -> AttachInput {
        if read.is_empty() {
            self.has_ended = true;
            return AttachInput::End;
        }
        let offset = self.offset + self.bytes.len() as u64;
        self.bytes.extend_from_slice(read);
        AttachInput::Bytes { offset, bytes: OpaqueBytes(read.to_vec()) }
    }

    /// Drops the input before this position.
    fn release(&mut self, position: u64) {
        let length = usize::try_from(position.saturating_sub(self.offset)).unwrap_or(usize::MAX).min(self.bytes.len());
        self.bytes.drain(..length);
        self.offset += length as u64;
    }

    /// The messages with which a new stream starts.
    fn messages(&self) -> Vec<AttachInput> {
        let chunks = (self.offset..).step_by(CHUNK_BYTES).zip(self.bytes.chunks(CHUNK_BYTES));
        let bytes = chunks.map(|(offset, chunk)| AttachInput::Bytes { offset, bytes: OpaqueBytes(chunk.to_vec()) });
        bytes.chain(self.has_ended.then_some(AttachInput::End)).collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_new_stream_repeats_exactly_the_unconfirmed_input() {
        let mut input = Unconfirmed::default();
        input.push(&vec![1; CHUNK_BYTES]);
        input.push(b"abcde");
        input.release(3);
        assert_eq!(resent_ranges(&input), [Some((3, CHUNK_BYTES)), Some((CHUNK_BYTES as u64 + 3, 2))]);
        input.release(CHUNK_BYTES as u64 + 4);
        input.push(b"");
        assert_eq!(resent_ranges(&input), [Some((CHUNK_BYTES as u64 + 4, 1)), None]);
        assert_eq!(input.bytes, b"e");
    }

    /// The offset and length of each message that would be sent again. `None` is a message without bytes.
    fn resent_ranges(input: &Unconfirmed) -> Vec<Option<(u64, usize)>> {
        input.messages().into_iter().map(byte_range).collect()
    }

    fn byte_range(message: AttachInput) -> Option<(u64, usize)> {
        match message {
            AttachInput::Bytes { offset, bytes } => Some((offset, bytes.0.len())),
            AttachInput::End | AttachInput::Resize(_) => None,
        }
    }
}
