//! The I/O object through which hyper reads and writes an HTTP/1.1 client connection. [`Framing`] validates every byte
//! before hyper sees it, and output that hyper cannot produce is written here.

use std::io;
use std::mem::MaybeUninit;
use std::pin::Pin;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::task::{Context, Poll, ready};

use bytes::Bytes;
use hyper::upgrade::Upgraded;
use hyper_util::rt::TokioIo;
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};

use crate::proxy::protocol::framing::{Framing, Violation, insert_placeholders};
use crate::proxy::transport::activity::ActivityTracker;
use crate::proxy::transport::side_channel::{CONTINUE, SideChannel};
use crate::proxy::transport::socket::{PrefixedStream, Socket};
use crate::proxy::transport::splice;
use crate::proxy::transport::splice::Splicer;

/// The bytes read before hyper is started, equal to the size of its first read.
pub const READ_AHEAD_BYTES: usize = 8 << 10;

/// The client's socket. Every byte that is read goes through [`Framing`] first.
#[derive(Debug)]
pub struct H1Io {
    pub stream: Socket,
    pub framing: Framing,
    activity: Arc<ActivityTracker>,
    /// Splices large bodies, unless they have to be encrypted.
    splicer: Option<Arc<Splicer>>,
    side_channel: Arc<SideChannel>,
    pub violation: Option<Violation>,
    /// Validated bytes that hyper has not read yet.
    validated: Bytes,
    /// Bytes that were read ahead. hyper sees those that follow an upgrade request only if the connection remains HTTP.
    unvalidated: Bytes,
}

impl H1Io {
    pub fn new(
        transport: PrefixedStream<Socket>,
        framing: Framing,
        activity: Arc<ActivityTracker>,
        splicer: Option<Arc<Splicer>>,
        side_channel: Arc<SideChannel>,
    ) -> H1Io {
        H1Io {
            stream: transport.stream,
            framing,
            activity,
            splicer,
            side_channel,
            violation: None,
            validated: Bytes::new(),
            unvalidated: transport.prefix,
        }
    }

    /// The socket of an idle or upgraded connection, and the bytes that were read after its last request.
    pub fn into_prefixed_stream(self) -> PrefixedStream<Socket> {
        PrefixedStream { stream: self.stream, prefix: self.unvalidated }
    }

    /// Waits until it is known whether the next bytes are HTTP. They stay in the socket; only EOF is detected.
    fn poll_paused(&mut self, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        if !self.unvalidated.is_empty() {
            return Poll::Pending;
        }
        match ready!(self.stream.poll_peek(context))? {
            false => self.poll_eof(),
            true => Poll::Pending,
        }
    }

    /// Reads from the socket, or from buffered bytes that are not validated yet.
    fn poll_stream(&mut self, context: &mut Context<'_>, buffer: &mut ReadBuf<'_>) -> Poll<io::Result<()>> {
        if self.unvalidated.is_empty() {
            return Pin::new(&mut self.stream).poll_read(context, buffer);
        }
        let count = self.unvalidated.len().min(buffer.remaining());
        // Unlike `advance`, this releases the allocation with the last byte.
        buffer.put_slice(&self.unvalidated.split_to(count));
        Poll::Ready(Ok(()))
    }

    /// Ready when the client has disconnected. hyper cannot detect that, because it does not read between a request and
    /// the end of its response.
    fn poll_disconnect(&mut self, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        let is_busy = self.activity.busy.load(Ordering::Relaxed) && !self.activity.upgraded.load(Ordering::Relaxed);
        if !is_busy || self.framing.is_in_body() || !self.validated.is_empty() {
            return Poll::Pending;
        }

        let mut bytes = [MaybeUninit::uninit(); READ_AHEAD_BYTES];
        let mut buffer = ReadBuf::uninit(&mut bytes);
        ready!(self.poll_framed(context, &mut buffer))?;
        if buffer.filled().is_empty() {
            return Poll::Ready(Ok(()));
        }

        self.activity.is_input_consumed.store(false, Ordering::Relaxed);
        self.validated = Bytes::copy_from_slice(buffer.filled());
        Poll::Pending
    }

    /// Handles EOF from the client. A client that awaits a response may only have half-closed. hyper would abort, so it
    /// sees the EOF only when no response is pending.
    fn poll_eof(&mut self) -> Poll<io::Result<()>> {
        // The end of a response may still be unsent after its request has finished.
        let awaits_response = self.activity.busy.load(Ordering::Relaxed)
            || self.activity.is_blocked()
            || self.framing.progress().0 > self.side_channel.request();
        let is_waiting = awaits_response && !self.framing.is_in_body();
        if !is_waiting || self.activity.upgraded.load(Ordering::Relaxed) {
            return Poll::Ready(Ok(()));
        }

        // From here on, only the worker's tick wakes this task.
        self.activity.record_half_close();
        match self.stream.take_error() {
            Ok(Some(error)) | Err(error) => Poll::Ready(Err(error)),
            Ok(None) => Poll::Pending,
        }
    }

    /// Writes output that bypasses hyper, which has nothing left to write.
    fn poll_side_channel(&mut self, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        ready!(self.poll_interim(context))?;
        ready!(self.poll_flush_stream(context))?;
        self.side_channel.record_flush();
        // The future that waits for this write is polled earlier in the same task.
        context.waker().wake_by_ref();
        Poll::Ready(Ok(()))
    }

    /// Writes an interim response or its remainder.
    fn poll_interim(&mut self, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        let mut interim = self.side_channel.interim();
        self.side_channel.set_interim_partial(!interim.is_empty());

        while !interim.is_empty() {
            let result = Pin::new(&mut self.stream).poll_write(context, &interim);
            self.record_write(&result);
            match ready!(result)? {
                0 => return Poll::Ready(Err(io::ErrorKind::WriteZero.into())),
                written => drop(interim.drain(..written)),
            }
        }

        self.side_channel.set_interim_partial(false);
        Poll::Ready(Ok(()))
    }

    /// Checks whether an announced body arrives before it is requested. hyper does not read it until then.
    fn check_for_body(&mut self, context: &mut Context<'_>) {
        let (heads, last_body_request) = self.framing.progress();
        let peeked = self.stream.poll_peek(context);
        if last_body_request < heads && peeked.is_ready() {
            self.side_channel.record_progress(heads, heads);
            context.waker().wake_by_ref();
        }
    }

    /// With TLS or io_uring, written data may stay buffered until the client reads.
    fn poll_flush_stream(&mut self, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        let result = Pin::new(&mut self.stream).poll_flush(context);
        // hyper flushes whenever it is polled. Without output, that must not postpone the timeouts.
        if result.is_pending() || self.activity.is_blocked() {
            self.record_write(&result);
        }
        result
    }

    fn record_write<T>(&self, result: &Poll<io::Result<T>>) {
        let blocked = result.is_pending();
        self.activity.blocked.store(blocked, Ordering::Relaxed);
        if !blocked {
            self.activity.last_io_at.store(self.activity.now(), Ordering::Relaxed);
        }
    }

    /// Reads and validates the available bytes.
    fn poll_framed(&mut self, context: &mut Context<'_>, buffer: &mut ReadBuf<'_>) -> Poll<io::Result<()>> {
        if self.activity.is_half_closed() {
            return self.poll_eof();
        }

        if self.framing.is_paused() {
            if !self.side_channel.can_resume() {
                return self.poll_paused(context);
            }
            self.framing.resume();
        }

        let before = buffer.filled().len();
        let result = self.poll_stream(context, buffer);

        let read = &buffer.filled()[before..];
        if read.is_empty() {
            let is_end = matches!(result, Poll::Ready(Ok(()))) && buffer.remaining() > 0;
            return if is_end { self.poll_eof() } else { result };
        }

        let now = self.activity.now();
        self.activity.last_io_at.store(now, Ordering::Relaxed);
        if self.activity.upgraded.load(Ordering::Relaxed) {
            return result;
        }

        match self.framing.feed(read) {
            Ok(taken) if taken == read.len() => {}
            Ok(taken) => {
                let rest = &read[taken..];
                // If these bytes came from `unvalidated`, more may remain there.
                self.unvalidated = if self.unvalidated.is_empty() {
                    Bytes::copy_from_slice(rest)
                } else {
                    [rest, &self.unvalidated].concat().into()
                };
                buffer.set_filled(before + taken);
            }
            Err(violation) => {
                buffer.set_filled(before);
                self.violation = Some(violation);
                return Poll::Ready(Err(io::Error::new(io::ErrorKind::InvalidData, violation)));
            }
        }

        let (heads, last_body_request) = self.framing.progress();
        self.side_channel.record_progress(heads, last_body_request);
        if self.framing.is_paused() {
            self.side_channel.pause(heads);
        }

        let raw_targets = self.framing.raw_targets();
        if !raw_targets.ranges.is_empty() {
            let read = &mut buffer.filled_mut()[before..];
            raw_targets.ranges.drain(..).for_each(|range| insert_placeholders(&mut read[range]));
        }

        // A target is known only at the end of its request line, possibly long after its unusual bytes arrived.
        raw_targets.targets.drain(..).for_each(|(request, target)| self.side_channel.put_target(request, target));

        self.activity.uploading.store(self.framing.is_in_body(), Ordering::Relaxed);
        self.activity.set_in_head(self.framing.is_in_head());
        result
    }
}

impl AsyncRead for H1Io {
    fn poll_read(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
        buffer: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        let this = &mut *self;
        if !this.validated.is_empty() {
            let count = this.validated.len().min(buffer.remaining());
            buffer.put_slice(&this.validated.split_to(count));
            return Poll::Ready(Ok(()));
        }

        let result = this.poll_framed(context, buffer);
        // hyper reads only when its buffer is empty or holds an incomplete message.
        let is_between_requests = !this.framing.is_in_head() && !this.framing.is_in_body() && !this.framing.is_paused();
        this.activity.is_input_consumed.store(result.is_pending() && is_between_requests, Ordering::Relaxed);
        result
    }
}

impl AsyncWrite for H1Io {
    fn poll_write(mut self: Pin<&mut Self>, context: &mut Context<'_>, bytes: &[u8]) -> Poll<io::Result<usize>> {
        if self.side_channel.suppresses(bytes) {
            return Poll::Ready(Ok(CONTINUE.len()));
        }
        if self.side_channel.is_interim_partial() {
            ready!(self.poll_interim(context))?;
        }
        let result = Pin::new(&mut self.stream).poll_write(context, bytes);
        self.record_write(&result);
        result
    }

    fn poll_write_vectored(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
        slices: &[io::IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        if slices.first().is_some_and(|first| self.side_channel.suppresses(first)) {
            return Poll::Ready(Ok(CONTINUE.len()));
        }

        if self.side_channel.is_interim_partial() {
            ready!(self.poll_interim(context))?;
        }

        let this = &mut *self;
        // hyper has the end of the last response and shuts the socket down next, so the FIN can share its segment.
        let is_final =
            this.side_channel.is_last() && !this.activity.busy.load(Ordering::Relaxed) && this.violation.is_none();
        let result = match (&mut this.stream, &this.splicer) {
            (Socket::Plain(stream), Some(splicer)) => match splice::before_placeholder(slices) {
                leading if leading.len() == slices.len() && is_final => stream.poll_write_last(context, slices),
                leading if leading.len() == slices.len() => Pin::new(stream).poll_write_vectored(context, slices),
                [] => splicer.poll_drain(stream, &slices[0], context),
                leading => splice::poll_write_more(stream, leading, context),
            },
            (stream, _) => Pin::new(stream).poll_write_vectored(context, slices),
        };

        self.record_write(&result);
        result
    }

    fn is_write_vectored(&self) -> bool {
        self.stream.is_write_vectored()
    }

    fn poll_flush(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        let this = &mut *self;
        if this.side_channel.needs_flush() {
            ready!(this.poll_side_channel(context))?;
        }
        if this.activity.is_awaiting_continue() {
            this.check_for_body(context);
        } else if this.poll_disconnect(context)?.is_ready() {
            return Poll::Ready(Err(io::ErrorKind::UnexpectedEof.into()));
        }
        this.poll_flush_stream(context)
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        if self.violation.is_some() {
            // The response still has to be written.
            return Poll::Ready(Ok(()));
        }
        Pin::new(&mut self.stream).poll_shutdown(context)
    }
}

/// Recovers the I/O object that hyper releases on an upgrade.
pub fn socket_of(upgraded: Upgraded) -> Option<Box<H1Io>> {
    Some(upgraded.downcast::<TokioIo<Box<H1Io>>>().ok()?.io.into_inner())
}
