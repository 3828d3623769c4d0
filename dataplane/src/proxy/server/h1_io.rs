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

use crate::proxy::protocol::framing::{Framing, Violation, put_stand_ins};
use crate::proxy::transport::activity::ActivityTracker;
use crate::proxy::transport::side_channel::{CONTINUE, SideChannel};
use crate::proxy::transport::socket::{End, Socket};
use crate::proxy::transport::splice;
use crate::proxy::transport::splice::Bypass;

/// The bytes read before hyper is started, equal to the size of its first read.
const READ_AHEAD_BYTES: usize = 8 << 10;

/// The client's socket. Every byte that is read goes through [`Framing`] first.
#[derive(Debug)]
pub struct H1Io {
    pub stream: Socket,
    pub framing: Framing,
    pulse: Arc<ActivityTracker>,
    /// For large bodies, unless they have to be encrypted.
    bypass: Option<Arc<Bypass>>,
    aside: Arc<SideChannel>,
    pub violation: Option<Violation>,
    /// Validated bytes that hyper has not read yet.
    ahead: Bytes,
    /// Bytes that followed an upgrade request in the same read. hyper sees them only if the connection remains HTTP.
    behind: Bytes,
}

impl H1Io {
    pub fn new(
        stream: Socket,
        framing: Framing,
        pulse: Arc<ActivityTracker>,
        bypass: Option<Arc<Bypass>>,
        aside: Arc<SideChannel>,
    ) -> H1Io {
        let (ahead, behind) = Default::default();
        H1Io { stream, framing, pulse, bypass, aside, violation: None, ahead, behind }
    }

    /// The socket of an upgraded connection and the bytes read since the upgrade request.
    pub fn into_end(self) -> End<Socket> {
        End { stream: self.stream, early: self.behind }
    }

    /// Waits until it is known whether the next bytes are HTTP. They stay in the socket; only EOF is detected.
    fn poll_paused(&mut self, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        if !self.behind.is_empty() {
            return Poll::Pending;
        }
        match ready!(self.stream.poll_peek(context))? {
            false => self.poll_end(),
            true => Poll::Pending,
        }
    }

    /// Reads from the socket, or from buffered bytes that are not validated yet.
    fn poll_stream(&mut self, context: &mut Context<'_>, buffer: &mut ReadBuf<'_>) -> Poll<io::Result<()>> {
        if self.behind.is_empty() {
            return Pin::new(&mut self.stream).poll_read(context, buffer);
        }
        let count = self.behind.len().min(buffer.remaining());
        // Unlike `advance`, this releases the allocation with the last byte.
        buffer.put_slice(&self.behind.split_to(count));
        Poll::Ready(Ok(()))
    }

    /// Waits for bytes on an idle connection and returns how many arrived.
    pub fn poll_behind(&mut self, context: &mut Context<'_>) -> Poll<io::Result<usize>> {
        if !self.behind.is_empty() {
            return Poll::Ready(Ok(self.behind.len()));
        }
        let mut bytes = [MaybeUninit::uninit(); READ_AHEAD_BYTES];
        let mut buffer = ReadBuf::uninit(&mut bytes);
        ready!(Pin::new(&mut self.stream).poll_read(context, &mut buffer))?;
        self.behind = Bytes::copy_from_slice(buffer.filled());
        Poll::Ready(Ok(self.behind.len()))
    }

    /// Ready when the client has disconnected. hyper cannot detect that, because it does not read between a request and
    /// the end of its response.
    fn look_ahead(&mut self, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        let is_busy = self.pulse.busy.load(Ordering::Relaxed) && !self.pulse.upgraded.load(Ordering::Relaxed);
        if !is_busy || self.framing.is_in_body() || !self.ahead.is_empty() {
            return Poll::Pending;
        }
        let mut bytes = [MaybeUninit::uninit(); READ_AHEAD_BYTES];
        let mut buffer = ReadBuf::uninit(&mut bytes);
        ready!(self.poll_framed(context, &mut buffer))?;
        if buffer.filled().is_empty() {
            return Poll::Ready(Ok(()));
        }
        self.pulse.drained.store(false, Ordering::Relaxed);
        self.ahead = Bytes::copy_from_slice(buffer.filled());
        Poll::Pending
    }

    /// Whether the received bytes start an HTTP/2 connection (RFC 9113, section 3.4). No HTTP/1.1 request has that
    /// prefix.
    pub fn begins_http2(&self) -> bool {
        self.behind.starts_with(b"PRI * HTTP/2")
    }

    /// Frees state that only the last request needed.
    pub fn rest(&mut self) {
        self.framing.rest();
        self.aside.rest();
    }

    /// Handles EOF from the client. A client that awaits a response may only have half-closed. hyper would abort, so it
    /// sees the EOF only when no response is pending.
    fn poll_end(&mut self) -> Poll<io::Result<()>> {
        // The end of a response may still be unsent after its request has finished.
        let is_asking = self.pulse.busy.load(Ordering::Relaxed)
            || self.pulse.is_blocked()
            || self.framing.arrived().0 > self.aside.request();
        let is_waiting = is_asking && !self.framing.is_in_body();
        if !is_waiting || self.pulse.upgraded.load(Ordering::Relaxed) {
            return Poll::Ready(Ok(()));
        }
        // From here on, only the worker's tick wakes this task.
        self.pulse.half_closed.store(true, Ordering::Relaxed);
        match self.stream.take_error() {
            Ok(Some(error)) | Err(error) => Poll::Ready(Err(error)),
            Ok(None) => Poll::Pending,
        }
    }

    /// Writes output that bypasses hyper, which has nothing left to write.
    fn poll_aside(&mut self, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        ready!(self.poll_interim(context))?;
        ready!(self.poll_flush_stream(context))?;
        self.aside.flushed();
        // The future that waits for this write is polled earlier in the same task.
        context.waker().wake_by_ref();
        Poll::Ready(Ok(()))
    }

    /// Writes an interim response or its remainder.
    fn poll_interim(&mut self, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        let mut interim = self.aside.interim();
        self.aside.begun(!interim.is_empty());
        while !interim.is_empty() {
            let result = Pin::new(&mut self.stream).poll_write(context, &interim);
            self.note_write(&result);
            match ready!(result)? {
                0 => return Poll::Ready(Err(io::ErrorKind::WriteZero.into())),
                written => drop(interim.drain(..written)),
            }
        }
        self.aside.begun(false);
        Poll::Ready(Ok(()))
    }

    /// Checks whether an announced body arrives before it is requested. hyper does not read it until then.
    fn look_for_body(&mut self, context: &mut Context<'_>) {
        let (heads, body_of) = self.framing.arrived();
        let peeked = self.stream.poll_peek(context);
        if body_of < heads && peeked.is_ready() {
            self.aside.arrived(heads, heads);
            context.waker().wake_by_ref();
        }
    }

    /// With TLS, written data may stay buffered until the client reads.
    fn poll_flush_stream(&mut self, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        if let Socket::Plain(_) = self.stream {
            return Poll::Ready(Ok(()));
        }
        let result = Pin::new(&mut self.stream).poll_flush(context);
        self.note_write(&result);
        result
    }

    fn note_write<T>(&self, result: &Poll<io::Result<T>>) {
        let blocked = result.is_pending();
        self.pulse.blocked.store(blocked, Ordering::Relaxed);
        if !blocked {
            self.pulse.moved.store(self.pulse.now(), Ordering::Relaxed);
        }
    }

    /// Reads and validates the available bytes.
    fn poll_framed(&mut self, context: &mut Context<'_>, buffer: &mut ReadBuf<'_>) -> Poll<io::Result<()>> {
        let gate = self;
        if gate.pulse.is_half_closed() {
            return gate.poll_end();
        }
        if gate.framing.is_paused() {
            if !gate.aside.resumes() {
                return gate.poll_paused(context);
            }
            gate.framing.resume();
        }
        let before = buffer.filled().len();
        let result = gate.poll_stream(context, buffer);
        let read = &buffer.filled()[before..];
        if read.is_empty() {
            let is_end = matches!(result, Poll::Ready(Ok(()))) && buffer.remaining() > 0;
            return if is_end { gate.poll_end() } else { result };
        }
        let now = gate.pulse.now();
        gate.pulse.moved.store(now, Ordering::Relaxed);
        if gate.pulse.upgraded.load(Ordering::Relaxed) {
            return result;
        }
        match gate.framing.feed(read) {
            Ok(taken) if taken == read.len() => {}
            Ok(taken) => {
                let rest = &read[taken..];
                // If these bytes came from `behind`, more may remain there.
                gate.behind = if gate.behind.is_empty() {
                    Bytes::copy_from_slice(rest)
                } else {
                    [rest, &gate.behind].concat().into()
                };
                buffer.set_filled(before + taken);
            }
            Err(violation) => {
                buffer.set_filled(before);
                gate.violation = Some(violation);
                return Poll::Ready(Err(io::Error::new(io::ErrorKind::InvalidData, violation)));
            }
        }
        let (heads, body_of) = gate.framing.arrived();
        gate.aside.arrived(heads, body_of);
        if gate.framing.is_paused() {
            gate.aside.pause(heads);
        }
        let odd = gate.framing.odd();
        if !odd.places.is_empty() {
            let read = &mut buffer.filled_mut()[before..];
            odd.places.drain(..).for_each(|place| put_stand_ins(&mut read[place]));
        }
        // A target is known only at the end of its request line, possibly long after its unusual bytes arrived.
        odd.targets.drain(..).for_each(|(request, target)| gate.aside.put_target(request, target));
        gate.pulse.uploading.store(gate.framing.is_in_body(), Ordering::Relaxed);
        gate.pulse.set_in_head(gate.framing.is_in_head());
        result
    }
}

impl AsyncRead for H1Io {
    fn poll_read(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
        buffer: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        let gate = &mut *self;
        if !gate.ahead.is_empty() {
            let count = gate.ahead.len().min(buffer.remaining());
            buffer.put_slice(&gate.ahead.split_to(count));
            return Poll::Ready(Ok(()));
        }
        let result = gate.poll_framed(context, buffer);
        // hyper reads only when its buffer is empty or holds an incomplete message.
        let is_between = !gate.framing.is_in_head() && !gate.framing.is_in_body() && !gate.framing.is_paused();
        gate.pulse.drained.store(result.is_pending() && is_between, Ordering::Relaxed);
        result
    }
}

impl AsyncWrite for H1Io {
    fn poll_write(mut self: Pin<&mut Self>, context: &mut Context<'_>, bytes: &[u8]) -> Poll<io::Result<usize>> {
        if self.aside.mutes(bytes) {
            return Poll::Ready(Ok(CONTINUE.len()));
        }
        if self.aside.has_begun() {
            ready!(self.poll_interim(context))?;
        }
        let result = Pin::new(&mut self.stream).poll_write(context, bytes);
        self.note_write(&result);
        result
    }

    fn poll_write_vectored(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
        slices: &[io::IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        if slices.first().is_some_and(|first| self.aside.mutes(first)) {
            return Poll::Ready(Ok(CONTINUE.len()));
        }
        if self.aside.has_begun() {
            ready!(self.poll_interim(context))?;
        }
        let gate = &mut *self;
        // hyper has the end of the last response and shuts the socket down next, so the FIN can share its segment.
        let is_final = gate.aside.is_last() && !gate.pulse.busy.load(Ordering::Relaxed) && gate.violation.is_none();
        let result = match (&mut gate.stream, &gate.bypass) {
            (Socket::Plain(stream), Some(bypass)) => match splice::ahead_of_stand_in(slices) {
                ahead if ahead.len() == slices.len() && !is_final => {
                    Pin::new(stream).poll_write_vectored(context, slices)
                }
                [] => bypass.poll_drain(stream, &slices[0], context),
                ahead => splice::poll_write_more(stream, ahead, context),
            },
            (stream, _) => Pin::new(stream).poll_write_vectored(context, slices),
        };
        self.note_write(&result);
        result
    }

    fn is_write_vectored(&self) -> bool {
        self.stream.is_write_vectored()
    }

    fn poll_flush(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        let gate = &mut *self;
        if gate.aside.is_wanted() {
            ready!(gate.poll_aside(context))?;
        }
        if gate.pulse.is_expecting() {
            gate.look_for_body(context);
        } else if gate.look_ahead(context)?.is_ready() {
            return Poll::Ready(Err(io::ErrorKind::UnexpectedEof.into()));
        }
        gate.poll_flush_stream(context)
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
