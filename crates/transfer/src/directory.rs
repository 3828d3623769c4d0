//! Copies a directory tree over a stream, in passes: each pass sends the changes since the previous one.
//!
//! The file system work runs on a blocking thread, which exchanges chunks with the stream through a short queue, so memory
//! does not grow with the size of a file.
//!
//! Only a node writes to volumes, so that code is limited to Linux. A client on any system sends and extracts trees.

pub mod copy;
mod digest;
mod encode;
mod extract;
mod format;
mod inode;
#[cfg(target_os = "linux")]
mod local;
#[cfg(target_os = "linux")]
mod merge;
#[cfg(target_os = "linux")]
mod receive;
mod resolve;
mod send;
#[cfg(test)]
#[cfg(target_os = "linux")]
mod tests;

use std::io::{self, Read, Write};
use std::time::{Duration, Instant};

use bytes::{Buf as _, Bytes};
use orca_task::{BlockingTask, spawn_blocking};
use orca_wire::Stream;
use orca_wire::codec::RAW_LENGTH_MAX;
use orca_wire::message::volume::TransferReply;
use orca_wire::stream::{Item, StreamError};
use tokio::sync::mpsc;

pub use self::encode::{EntryAttributes, FileEncoder, TreeEncoder};
pub use self::extract::{ExtractOptions, ExtractSummary, extract};
pub use self::format::DEPTH_MAX;
#[cfg(target_os = "linux")]
pub use self::local::{check_parents, copy_pass, replace_path};
#[cfg(target_os = "linux")]
pub use self::merge::{MergeOptions, merge};
#[cfg(target_os = "linux")]
pub use self::receive::receive_pass;
use self::send::Sink;
pub use self::send::{TreeSender, measure};

/// The number of chunks, of 64 KiB each, that may wait between the stream and the thread.
const QUEUE_LENGTH: usize = 16;
const PROGRESS_INTERVAL: Duration = Duration::from_millis(200);

/// Sends a tree as the initial content of a volume. The inner error is a failure to read it.
pub async fn upload(
    sender: TreeSender,
    stream: &mut Stream,
    progress: impl FnMut(u64),
) -> Result<io::Result<()>, StreamError> {
    match send_pass(vec![sender], true, stream, progress).await? {
        Ok(_) => stream.send(&TransferReply::PassDone).await.map(Ok),
        Err(error) => Ok(Err(error)),
    }
}

/// Sends one pass of each tree, and returns the senders for the next one.
pub async fn send_pass(
    senders: Vec<TreeSender>,
    is_final: bool,
    stream: &mut Stream,
    mut progress: impl FnMut(u64),
) -> Result<io::Result<Vec<TreeSender>>, StreamError> {
    let mut reader = PassReader::start(senders, is_final);
    while let Some(item) = reader.next_item().await {
        match item {
            Item::Bytes(bytes) => stream.send_bytes(&bytes).await?,
            Item::Message(reply) => {
                if let TransferReply::Progress { done } = &reply {
                    progress(*done);
                }
                stream.send(&reply).await?;
            }
        }
    }

    Ok(reader.finish().await)
}

/// Reads one pass of some trees on a blocking thread, which stops when this is dropped.
#[derive(Debug)]
pub struct PassReader {
    queue_receiver: mpsc::Receiver<Item<TransferReply>>,
    read_task: BlockingTask<io::Result<Vec<TreeSender>>>,
}

impl PassReader {
    pub fn start(mut senders: Vec<TreeSender>, is_final: bool) -> PassReader {
        let (queue, queue_receiver) = mpsc::channel(QUEUE_LENGTH);
        let read_task = spawn_blocking(move || {
            let mut writer = ChunkWriter { queue, chunk: Vec::new(), bytes_done: 0, reported_at: Instant::now() };
            senders.iter_mut().try_for_each(|sender| sender.pass(&mut writer, is_final))?;
            writer.report_progress().map(|()| senders)
        });
        PassReader { queue_receiver, read_task }
    }

    /// The next chunk or progress report, or `None` when the pass is complete or has failed.
    pub async fn next_item(&mut self) -> Option<Item<TransferReply>> {
        self.queue_receiver.recv().await
    }

    /// Call this after the last item. Returns the senders for the next pass.
    pub async fn finish(self) -> io::Result<Vec<TreeSender>> {
        self.read_task.await.unwrap_or_else(|error| Err(io::Error::other(error)))
    }
}

/// The sending thread's end of the queue.
struct ChunkWriter {
    queue: mpsc::Sender<Item<TransferReply>>,
    chunk: Vec<u8>,
    bytes_done: u64,
    reported_at: Instant,
}

impl ChunkWriter {
    fn push(&self, item: Item<TransferReply>) -> io::Result<()> {
        self.queue.blocking_send(item).map_err(|_| io::ErrorKind::BrokenPipe.into())
    }

    fn report_progress(&mut self) -> io::Result<()> {
        // The receiver verifies unchanged blocks while the next ones are read, so their short frames must not wait.
        self.flush()?;
        self.reported_at = Instant::now();
        self.push(Item::Message(TransferReply::Progress { done: self.bytes_done }))
    }
}

impl Write for ChunkWriter {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        if self.chunk.len() == RAW_LENGTH_MAX {
            self.flush()?;
        }
        let length = bytes.len().min(RAW_LENGTH_MAX - self.chunk.len());
        self.chunk.extend_from_slice(&bytes[..length]);
        Ok(length)
    }

    fn flush(&mut self) -> io::Result<()> {
        if self.chunk.is_empty() {
            return Ok(());
        }
        let chunk = std::mem::replace(&mut self.chunk, Vec::with_capacity(RAW_LENGTH_MAX));
        self.push(Item::Bytes(chunk.into()))
    }
}

impl Sink for ChunkWriter {
    fn advance(&mut self, bytes: u64) -> io::Result<()> {
        self.bytes_done += bytes;
        if self.reported_at.elapsed() >= PROGRESS_INTERVAL { self.report_progress() } else { Ok(()) }
    }
}

/// Passes received chunks to a function on a blocking thread, which reads them as one stream.
#[derive(Debug)]
pub struct ChunkConsumer<T> {
    queue: mpsc::Sender<Bytes>,
    task: BlockingTask<io::Result<T>>,
}

impl<T: Send + 'static> ChunkConsumer<T> {
    pub fn start(consume: impl FnOnce(ChunkReader) -> io::Result<T> + Send + 'static) -> ChunkConsumer<T> {
        let (queue, queue_receiver) = mpsc::channel(QUEUE_LENGTH);
        let task = spawn_blocking(move || consume(ChunkReader { queue_receiver, chunk: Bytes::new() }));
        ChunkConsumer { queue, task }
    }

    /// Returns `false` if the function has ended. [`finish`](Self::finish) then returns the reason.
    pub async fn send(&self, chunk: Bytes) -> bool {
        self.queue.send(chunk).await.is_ok()
    }

    /// Ends the function's input, and waits for its result.
    pub async fn finish(self) -> io::Result<T> {
        drop(self.queue);
        self.task.await.unwrap_or_else(|error| Err(io::Error::other(error)))
    }
}

/// The receiving thread's end of the queue.
#[derive(Debug)]
pub struct ChunkReader {
    queue_receiver: mpsc::Receiver<Bytes>,
    chunk: Bytes,
}

impl Read for ChunkReader {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        while self.chunk.is_empty() {
            let Some(chunk) = self.queue_receiver.blocking_recv() else { return Ok(0) };
            self.chunk = chunk;
        }
        let length = buffer.len().min(self.chunk.len());
        self.chunk.copy_to_slice(&mut buffer[..length]);
        Ok(length)
    }
}
