//! Moves a large body from a replica's socket to the client's through a pipe, without copying it to userspace
//! (splice(2)). The two extra system calls pay off from about 32 KiB.
//!
//! hyper sits between the sockets and needs bytes to count and frame. It is given [`PLACEHOLDERS`] placeholder bytes, which
//! it never reads. The client's socket recognizes them by their address and moves the same number of bytes out of the
//! pipe instead. hyper preserves order, so one pipe for each connection is enough. It does not copy the placeholders as
//! long as the socket supports vectored writes (`is_write_vectored`).

use std::io::{self, IoSlice};
use std::sync::atomic::{AtomicUsize, Ordering};
use std::sync::{Arc, LazyLock};
use std::task::{Context, Poll, Waker, ready};

use bytes::Bytes;
use parking_lot::Mutex;
use rustix::net::{SendAncillaryBuffer, SendFlags, sendmsg};
use tokio::io::Interest;

use crate::splice::{NonBlocking, Pipe, UrgentData};

/// A body with fewer remaining bytes is copied instead of spliced.
pub const SPLICE_BYTES_MIN: u64 = 32 << 10;
/// The pipe capacity. It is small relative to socket buffers and keeps one worker's pipes below the kernel's limit for
/// unprivileged users (`/proc/sys/fs/pipe-user-pages-soft`).
const PIPE_BYTES: usize = 256 << 10;
/// The maximum number of pipes per worker, with two descriptors each. Further bodies are copied.
pub const PIPES_MAX: usize = 32;

/// Placeholders for bytes in a pipe. They are never accessed, so the kernel allocates no memory for them.
static PLACEHOLDERS: LazyLock<&[u8]> = LazyLock::new(|| vec![0; PIPE_BYTES].leak());

/// Whether a slice stands for bytes in a pipe.
fn is_placeholder(slice: &[u8]) -> bool {
    PLACEHOLDERS.as_ptr_range().contains(&slice.as_ptr())
}

/// The pipes of one worker that are not in use. They are empty.
#[derive(Debug, Default)]
pub struct Pipes {
    idle: Mutex<Vec<Pipe>>,
    /// The total number of pipes, including those in use.
    count: AtomicUsize,
}

impl Pipes {
    fn take(&self) -> Option<Pipe> {
        if let Some(pipe) = self.idle.lock().pop() {
            return Some(pipe);
        }

        if self.count.fetch_add(1, Ordering::Relaxed) >= PIPES_MAX {
            self.count.fetch_sub(1, Ordering::Relaxed);
            return None;
        }

        match Pipe::open(PIPE_BYTES) {
            Ok(pipe) => Some(pipe),
            Err(error) => {
                tracing::debug!(%error, "no pipe is available for splice; copying the body instead");
                self.count.fetch_sub(1, Ordering::Relaxed);
                None
            }
        }
    }

    fn put(&self, pipe: Pipe) {
        self.idle.lock().push(pipe);
    }
}

/// The splice state of a client connection. Only the connection's task uses it.
#[derive(Debug)]
pub struct Splicer {
    pipes: Arc<Pipes>,
    transfer: Mutex<Transfer>,
}

#[derive(Debug, Default)]
struct Transfer {
    pipe: Option<Pipe>,
    /// Bytes in the pipe.
    buffered_bytes: usize,
    /// Woken when the pipe is empty.
    waker: Option<Waker>,
}

/// The result of filling a [`Splicer`].
#[derive(Debug)]
pub enum FillResult {
    /// Placeholders for the pipe's current contents.
    Data(Bytes),
    /// The source has ended.
    Ended,
    /// No pipe is available.
    Unavailable,
}

impl Splicer {
    pub fn new(pipes: Arc<Pipes>) -> Splicer {
        Splicer { pipes, transfer: Mutex::default() }
    }

    /// Moves up to `bytes_max` received bytes into the pipe once it is empty.
    pub fn poll_fill(
        &self,
        from: &impl NonBlocking,
        bytes_max: u64,
        context: &mut Context<'_>,
    ) -> Poll<io::Result<FillResult>> {
        let mut transfer = self.transfer.lock();
        // Fill only an empty pipe, because a full pipe is indistinguishable from an empty socket.
        if transfer.buffered_bytes > 0 {
            transfer.waker = Some(context.waker().clone());
            return Poll::Pending;
        }

        let pipe = match transfer.pipe.take().or_else(|| self.pipes.take()) {
            Some(pipe) => transfer.pipe.insert(pipe),
            None => return Poll::Ready(Ok(FillResult::Unavailable)),
        };

        let bytes_max = usize::try_from(bytes_max).unwrap_or(usize::MAX).min(PLACEHOLDERS.len());
        let moved = ready!(pipe.poll_fill(from, bytes_max, UrgentData::Stop, context))?;

        transfer.buffered_bytes = moved;
        Poll::Ready(Ok(if moved == 0 {
            FillResult::Ended
        } else {
            FillResult::Data(Bytes::from_static(&PLACEHOLDERS[..moved]))
        }))
    }

    /// Writes the pipe bytes that `placeholder` represents.
    pub fn poll_drain(
        &self,
        to: &impl NonBlocking,
        placeholder: &[u8],
        context: &mut Context<'_>,
    ) -> Poll<io::Result<usize>> {
        let mut transfer = self.transfer.lock();
        let count = placeholder.len().min(transfer.buffered_bytes);
        let Some(pipe) = transfer.pipe.as_ref().filter(|_| count > 0) else {
            return Poll::Ready(Err(io::Error::other("the spliced body data is no longer available")));
        };

        let moved = ready!(pipe.poll_drain(to, count, context))?;
        transfer.buffered_bytes -= moved;
        if transfer.buffered_bytes == 0 {
            self.pipes.put(transfer.pipe.take().expect("the pipe was present for the splice above"));
            if let Some(waker) = transfer.waker.take() {
                waker.wake();
            }
        }

        Poll::Ready(Ok(moved))
    }
}

impl Drop for Splicer {
    fn drop(&mut self) {
        // The pipe still holds bytes that are no longer needed.
        if self.transfer.lock().pipe.take().is_some() {
            self.pipes.count.fetch_sub(1, Ordering::Relaxed);
        }
    }
}

/// The slices before the first placeholder.
pub fn before_placeholder<'a, 'b>(slices: &'a [IoSlice<'b>]) -> &'a [IoSlice<'b>] {
    let count = slices.iter().position(|slice| is_placeholder(slice)).unwrap_or(slices.len());
    &slices[..count]
}

/// Writes data that spliced bytes or a shutdown follow immediately, so that both can share a segment.
pub fn poll_write_more(
    to: &impl NonBlocking,
    slices: &[IoSlice<'_>],
    context: &mut Context<'_>,
) -> Poll<io::Result<usize>> {
    to.poll_io(Interest::WRITABLE, context, || {
        sendmsg(to, slices, &mut SendAncillaryBuffer::default(), SendFlags::MORE | SendFlags::NOSIGNAL)
    })
}

#[cfg(test)]
mod tests {
    use std::future::poll_fn;

    use tokio::io::{AsyncReadExt, AsyncWriteExt};
    use tokio::net::{TcpListener, TcpStream};

    use super::*;

    /// Both ends of a connection.
    async fn connection() -> (TcpStream, TcpStream) {
        let listener = TcpListener::bind("127.0.0.1:0").await.expect("a port is free");
        let client = TcpStream::connect(listener.local_addr().expect("it is bound")).await.expect("it listens");
        (client, listener.accept().await.expect("it was connected to").0)
    }

    #[tokio::test]
    async fn bytes_are_spliced_between_sockets_while_hyper_sees_placeholders() {
        let (mut server, source) = connection().await;
        let (sink, mut client) = connection().await;
        let pipes = Arc::new(Pipes::default());
        let splicer = Splicer::new(Arc::clone(&pipes));
        let body: Vec<u8> = (0..50_000_u32).map(|number| (number % 251) as u8).collect();
        server.write_all(&body).await.expect("it fits in the socket");
        drop(server);

        let mut received = Vec::new();

        while received.len() < body.len() {
            let left = (body.len() - received.len()) as u64;
            let filled = poll_fn(|context| splicer.poll_fill(&source, left, context)).await.expect("it can be read");
            let FillResult::Data(mut placeholder) = filled else { panic!("{filled:?}") };
            assert!(is_placeholder(&placeholder));
            assert!(before_placeholder(&[IoSlice::new(b"head"), IoSlice::new(&placeholder)]).len() == 1);
            let mut context = Context::from_waker(Waker::noop());
            assert!(splicer.poll_fill(&source, left, &mut context).is_pending(), "nothing is mixed");

            while !placeholder.is_empty() {
                let drained =
                    poll_fn(|context| splicer.poll_drain(&sink, &placeholder, context)).await.expect("it is open");
                bytes::Buf::advance(&mut placeholder, drained);
                let before = received.len();
                received.resize(before + drained, 0);
                client.read_exact(&mut received[before..]).await.expect("it was sent");
            }
        }

        assert!(received == body);
        let ended = poll_fn(|context| splicer.poll_fill(&source, 1, context)).await;
        assert!(matches!(ended, Ok(FillResult::Ended)));
        let nothing = poll_fn(|context| splicer.poll_drain(&sink, &PLACEHOLDERS[..1], context)).await;
        assert!(nothing.is_err(), "an empty pipe cannot be drained");
    }

    #[tokio::test]
    async fn pipes_are_bounded_and_a_non_empty_pipe_is_not_reused() {
        let pipes = Arc::new(Pipes::default());
        let mut open = Vec::new();

        for _ in 0..PIPES_MAX {
            let (mut server, source) = connection().await;
            server.write_all(b"some").await.expect("it fits in the socket");
            let splicer = Splicer::new(Arc::clone(&pipes));
            let filled = poll_fn(|context| splicer.poll_fill(&source, 4, context)).await;
            assert!(matches!(filled, Ok(FillResult::Data(_))));
            open.push((server, source, splicer));
        }

        let last = Splicer::new(Arc::clone(&pipes));
        let filled = poll_fn(|context| last.poll_fill(&open[0].1, 4, context)).await;
        assert!(matches!(filled, Ok(FillResult::Unavailable)));
        open.clear();
        assert_eq!(pipes.count.load(Ordering::Relaxed), 0);
        assert!(pipes.idle.lock().is_empty());
    }
}
