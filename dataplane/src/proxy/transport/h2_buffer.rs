//! Buffers the unread data of an HTTP/2 stream, in either direction.
//!
//! `h2` uses about 256 bytes for each unread frame, whatever its size, and closes the whole connection when small frames
//! add up. One stalled stream of short gRPC messages would be enough. A connection therefore reads a limited amount of
//! input at a time, and then moves the frames that are still unread into the buffers of their streams, which join the
//! small ones. Only flow control limits those buffers. The data of a stream that is read promptly is never copied.

use std::collections::VecDeque;
use std::io;
use std::task::{Context, Poll, Waker, ready};

use bytes::{Bytes, BytesMut};
use h2::{FlowControl, RecvStream};
use http::HeaderMap;
use tokio::io::ReadBuf;

/// Shorter frames are copied, which also frees the read buffer that they are part of.
const SMALL_FRAME_BYTES: usize = 4 << 10;
/// The size up to which frames are joined: the default maximum of a frame.
const CHUNK_BYTES_MAX: usize = 16 << 10;

/// The receiving half of a stream. Reading its data replenishes the windows of the stream and of the connection.
#[derive(Debug)]
pub struct ReceiveBuffer {
    stream: RecvStream,
    /// Precedes the data that `h2` still has.
    queue: ChunkQueue,
}

/// Bytes in their order of arrival, in memory that is proportional to their number.
#[derive(Debug, Default)]
struct ChunkQueue {
    chunks: VecDeque<Bytes>,
    /// The latest small frames, which follow the chunks.
    tail: BytesMut,
    bytes: usize,
}

/// Makes a connection's task yield after a fixed amount of input, because `h2` otherwise reads until the socket is empty.
/// The tasks of the streams run before the connection continues.
#[derive(Debug)]
pub struct ReadQuota {
    bytes_max: usize,
    used: usize,
}

impl ReceiveBuffer {
    pub fn new(stream: RecvStream) -> ReceiveBuffer {
        ReceiveBuffer { stream, queue: ChunkQueue::default() }
    }

    /// Takes the unread frames from `h2`. Their arrival has already woken the reader, if it was waiting.
    pub fn collect_frames(&mut self) {
        let unread = self.unread_bytes();
        let mut context = Context::from_waker(Waker::noop());

        // Polling beyond the data would replace the reader's waker.
        while self.queue.bytes < unread {
            let Poll::Ready(Some(Ok(data))) = self.stream.poll_data(&mut context) else { return };
            self.queue.push(data);
        }
    }

    /// The bytes that were received and not yet read.
    pub fn unread_bytes(&mut self) -> usize {
        self.flow_control().used_capacity()
    }

    pub fn flow_control(&mut self) -> &mut FlowControl {
        self.stream.flow_control()
    }

    /// The next chunk, or `None` after the last one. Trailers may follow.
    pub fn poll_data(&mut self, context: &mut Context<'_>) -> Poll<Option<Result<Bytes, h2::Error>>> {
        let data = match self.queue.pop() {
            Some(data) => data,
            None => match ready!(self.stream.poll_data(context)) {
                Some(Ok(data)) => data,
                end => return Poll::Ready(end),
            },
        };

        self.release(data.len());
        Poll::Ready(Some(Ok(data)))
    }

    pub fn poll_trailers(&mut self, context: &mut Context<'_>) -> Poll<Result<Option<HeaderMap>, h2::Error>> {
        self.stream.poll_trailers(context)
    }

    pub fn is_end_stream(&self) -> bool {
        self.queue.bytes == 0 && self.stream.is_end_stream()
    }

    /// Allows the peer to send this many more bytes. `h2` decides whether that is worth a WINDOW_UPDATE.
    pub fn release(&mut self, bytes: usize) {
        // This fails only if the stream's capacity has already been released.
        let _ = self.flow_control().release_capacity(bytes);
    }
}

impl Drop for ReceiveBuffer {
    fn drop(&mut self) {
        // Otherwise these bytes would occupy the connection's window until the other half of the stream is dropped.
        if self.queue.bytes > 0 {
            self.release(self.queue.bytes);
        }
    }
}

impl ChunkQueue {
    fn push(&mut self, data: Bytes) {
        self.bytes += data.len();

        let is_small = data.len() < SMALL_FRAME_BYTES;
        if !self.tail.is_empty() && (!is_small || self.tail.len() + data.len() > CHUNK_BYTES_MAX) {
            self.chunks.push_back(std::mem::take(&mut self.tail).freeze());
        }

        if is_small {
            self.tail.extend_from_slice(&data);
        } else {
            self.chunks.push_back(data);
        }
    }

    fn pop(&mut self) -> Option<Bytes> {
        if self.bytes == 0 {
            return None;
        }

        let chunk = self.chunks.pop_front().unwrap_or_else(|| std::mem::take(&mut self.tail).freeze());
        self.bytes -= chunk.len();
        Some(chunk)
    }
}

impl ReadQuota {
    pub fn new(bytes_max: usize) -> ReadQuota {
        ReadQuota { bytes_max, used: 0 }
    }

    /// Whether nothing was read since the task last yielded for the quota. Unread frames are collected then.
    pub fn is_unused(&self) -> bool {
        self.used == 0
    }

    /// Calls `read` with as much of `buffer` as the quota allows. If the quota is used up, renews it and yields instead.
    pub fn poll_read(
        &mut self,
        context: &mut Context<'_>,
        buffer: &mut ReadBuf<'_>,
        read: impl FnOnce(&mut Context<'_>, &mut ReadBuf<'_>) -> Poll<io::Result<()>>,
    ) -> Poll<io::Result<()>> {
        let allowed = self.bytes_max - self.used;
        if allowed == 0 {
            self.used = 0;
            context.waker().wake_by_ref();
            return Poll::Pending;
        }

        let before = buffer.filled().len();
        if buffer.remaining() <= allowed {
            ready!(read(context, buffer))?;
        } else {
            let mut part = buffer.take(allowed);
            let start = part.filled().as_ptr();
            ready!(read(context, &mut part))?;
            assert_eq!(start, part.filled().as_ptr(), "a reader does not replace its buffer");

            let count = part.filled().len();
            // SAFETY: `part` covers the start of the unfilled memory of `buffer`, and has initialized its filled bytes.
            unsafe { buffer.assume_init(count) };
            buffer.advance(count);
        }

        self.used += buffer.filled().len() - before;
        Poll::Ready(Ok(()))
    }
}

#[cfg(test)]
mod tests {
    use std::pin::Pin;

    use proptest::prelude::*;
    use tokio::io::AsyncRead as _;

    use super::*;

    #[test]
    fn small_frames_are_joined_and_large_ones_are_not_copied() {
        let mut queue = ChunkQueue::default();
        let large = Bytes::from(vec![7; SMALL_FRAME_BYTES]);
        for _ in 0..=CHUNK_BYTES_MAX {
            queue.push(Bytes::from_static(b"x"));
        }
        queue.push(large.clone());

        let chunks: Vec<Bytes> = std::iter::from_fn(|| queue.pop()).collect();
        assert_eq!(chunks.iter().map(Bytes::len).collect::<Vec<_>>(), [CHUNK_BYTES_MAX, 1, SMALL_FRAME_BYTES]);
        assert_eq!(chunks[2].as_ptr(), large.as_ptr());
    }

    #[test]
    fn a_reader_yields_once_after_each_quota() {
        let mut input = &b"0123456789"[..];
        let mut quota = ReadQuota::new(4);
        let mut context = Context::from_waker(Waker::noop());
        let mut reads = Vec::new();

        for _ in 0..7 {
            let mut bytes = [0; 3];
            let mut buffer = ReadBuf::new(&mut bytes);
            let read = quota.poll_read(&mut context, &mut buffer, |context, buffer| {
                Pin::new(&mut input).poll_read(context, buffer)
            });
            assert_eq!(read.is_pending(), quota.is_unused());
            reads.push(String::from_utf8(buffer.filled().to_vec()).unwrap());
        }

        assert_eq!(reads, ["012", "3", "", "456", "7", "", "89"]);
    }

    proptest! {
        #[test]
        fn bytes_leave_the_queue_in_their_order(
            steps in proptest::collection::vec((prop_oneof![0..30_usize, 0..6000_usize], 0..5_u8), 0..60),
        ) {
            let mut queue = ChunkQueue::default();
            let mut sent = Vec::new();
            let mut received = Vec::new();

            for (number, (length, choice)) in steps.into_iter().enumerate() {
                let data = vec![number as u8; length];
                sent.extend_from_slice(&data);
                queue.push(Bytes::from(data));
                if choice == 0 {
                    received.extend_from_slice(&queue.pop().unwrap_or_default());
                }
                prop_assert_eq!(queue.bytes, sent.len() - received.len());
            }

            while let Some(chunk) = queue.pop() {
                prop_assert!(!chunk.is_empty() && chunk.len() <= CHUNK_BYTES_MAX);
                received.extend_from_slice(&chunk);
            }
            prop_assert_eq!(received, sent);
        }
    }
}
