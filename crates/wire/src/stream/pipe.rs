//! A stream that switches from framed messages to raw bytes. It behaves like a TCP connection: shutting down one
//! direction leaves the other open, and dropping the pipe before that is a reset, which the peer reads as an error
//! instead of EOF.

use std::io;
use std::pin::Pin;
use std::sync::atomic::Ordering;
use std::task::{Context, Poll, ready};

use bytes::{Buf as _, Bytes};
use quinn::ConnectionError;
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};

use super::{ExtraWindow, READ_LENGTH, Receiver, Sender, Stream, StreamError};

/// A bidirectional byte stream. It has no stall timeout: like a TCP connection, it stays open until one side closes it.
#[derive(Debug)]
pub struct Pipe {
    reader: PipeReader,
    writer: PipeWriter,
}

#[derive(Debug)]
pub struct PipeReader {
    /// Bytes that arrived with the last message and are read first.
    prefix: Bytes,
    receiver: Receiver,
}

#[derive(Debug)]
pub struct PipeWriter(Sender);

impl Stream {
    /// Switches both directions from messages to raw bytes. Both sides must switch at the same point.
    pub fn into_pipe(self) -> Pipe {
        let Stream { sender, mut receiver } = self;
        let prefix = receiver.decoder.take_remainder();
        receiver.shared_state.buffered_bytes.fetch_sub(std::mem::take(&mut receiver.buffered_bytes), Ordering::Relaxed);
        // An unread pipe must not consume the connection window of other streams.
        receiver.extra_window.get_or_insert_with(|| ExtraWindow::new(&receiver.shared_state));
        Pipe { reader: PipeReader { prefix, receiver }, writer: PipeWriter(sender) }
    }
}

impl Pipe {
    pub fn into_split(self) -> (PipeReader, PipeWriter) {
        (self.reader, self.writer)
    }
}

impl PipeReader {
    /// The next chunk as received; `None` at EOF. Holds no buffer while it waits.
    pub async fn chunk(&mut self) -> Result<Option<Bytes>, StreamError> {
        if !self.prefix.is_empty() {
            return Ok(Some(std::mem::take(&mut self.prefix)));
        }
        if self.receiver.is_closed {
            return Ok(None);
        }
        let chunk = self.receiver.stream.read_chunk(READ_LENGTH, true).await;
        self.receiver.is_closed = !matches!(chunk, Ok(Some(_)));
        Ok(chunk?.map(|chunk| chunk.bytes))
    }
}

impl PipeWriter {
    /// Sends these bytes without copying them.
    pub async fn write(&mut self, bytes: Bytes) -> Result<(), StreamError> {
        self.0.flush().await?;
        Ok(self.0.stream.write_chunk(bytes).await?)
    }

    /// Closes the writing direction, so that the peer reads EOF.
    pub async fn finish(&mut self) -> Result<(), StreamError> {
        self.0.finish().await
    }

    /// See [`Stream::closed`].
    pub fn closed(&self) -> impl Future<Output = ()> + Send + 'static {
        self.0.closed()
    }
}

impl AsyncRead for PipeReader {
    fn poll_read(self: Pin<&mut Self>, context: &mut Context<'_>, buffer: &mut ReadBuf<'_>) -> Poll<io::Result<()>> {
        let PipeReader { prefix, receiver } = self.get_mut();
        if !prefix.is_empty() {
            let length = prefix.len().min(buffer.remaining());
            buffer.put_slice(&prefix.split_to(length));
            return Poll::Ready(Ok(()));
        }

        if receiver.is_closed || buffer.remaining() == 0 {
            return Poll::Ready(Ok(()));
        }

        let before = buffer.filled().len();
        let read = ready!(receiver.stream.poll_read_buf(context, buffer));
        receiver.is_closed = read.is_err() || buffer.filled().len() == before;
        Poll::Ready(read.map_err(|error| to_io_error(error.into())))
    }
}

impl AsyncWrite for PipeWriter {
    fn poll_write(self: Pin<&mut Self>, context: &mut Context<'_>, bytes: &[u8]) -> Poll<io::Result<usize>> {
        let PipeWriter(sender) = self.get_mut();
        ready!(sender.poll_pending(context))?;
        Pin::new(&mut sender.stream).poll_write(context, bytes).map_err(|error| to_io_error(error.into()))
    }

    fn poll_flush(self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        // QUIC sends accepted data automatically.
        self.get_mut().0.poll_pending(context)
    }

    fn poll_shutdown(self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        let PipeWriter(sender) = self.get_mut();
        if sender.is_closed {
            return Poll::Ready(Ok(()));
        }
        ready!(sender.poll_pending(context))?;
        sender.is_closed = true;
        Poll::Ready(sender.stream.finish().map_err(|_| to_io_error(StreamError::Cancelled)))
    }
}

impl AsyncRead for Pipe {
    fn poll_read(self: Pin<&mut Self>, context: &mut Context<'_>, buffer: &mut ReadBuf<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.get_mut().reader).poll_read(context, buffer)
    }
}

impl AsyncWrite for Pipe {
    fn poll_write(self: Pin<&mut Self>, context: &mut Context<'_>, bytes: &[u8]) -> Poll<io::Result<usize>> {
        Pin::new(&mut self.get_mut().writer).poll_write(context, bytes)
    }

    fn poll_flush(self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.get_mut().writer).poll_flush(context)
    }

    fn poll_shutdown(self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.get_mut().writer).poll_shutdown(context)
    }
}

impl Sender {
    /// Sends the rest of a message whose send was cancelled.
    fn poll_pending(&mut self, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        while !self.pending.is_empty() {
            let written = ready!(Pin::new(&mut self.stream).poll_write(context, &self.pending));
            self.pending.advance(written.map_err(|error| to_io_error(error.into()))?);
        }
        Poll::Ready(Ok(()))
    }
}

/// Converts to the equivalent TCP error, wrapping the cause.
fn to_io_error(error: StreamError) -> io::Error {
    let kind = match &error {
        StreamError::Lost(ConnectionError::TimedOut) => io::ErrorKind::TimedOut,
        StreamError::Lost(_) | StreamError::Refused(_) => io::ErrorKind::ConnectionAborted,
        _ => io::ErrorKind::ConnectionReset,
    };
    io::Error::new(kind, error)
}
