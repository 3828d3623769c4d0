//! An HTTP/2 stream as a byte stream, for WebSockets (RFC 8441).

use std::io;
use std::pin::Pin;
use std::task::{Context, Poll, ready};

use bytes::{Buf as _, Bytes};
use h2::{Reason, SendStream};
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};

use super::window::ReceiveStream;

/// Both halves of a stream whose `CONNECT` request was accepted.
#[derive(Debug)]
pub struct H2Stream {
    receive: ReceiveStream,
    /// The remainder of the last chunk.
    unread: Bytes,
    send: SendStream<Bytes>,
    is_shut_down: bool,
}

impl H2Stream {
    pub fn new(receive: ReceiveStream, send: SendStream<Bytes>) -> H2Stream {
        H2Stream { receive, unread: Bytes::new(), send, is_shut_down: false }
    }

    fn shut_down(&mut self) -> io::Result<()> {
        if std::mem::replace(&mut self.is_shut_down, true) {
            return Ok(());
        }
        self.send.send_data(Bytes::new(), true).map_err(io::Error::other)
    }
}

impl AsyncRead for H2Stream {
    fn poll_read(self: Pin<&mut Self>, context: &mut Context<'_>, buffer: &mut ReadBuf<'_>) -> Poll<io::Result<()>> {
        let this = self.get_mut();
        while this.unread.is_empty() {
            match ready!(this.receive.poll_data(context)) {
                Some(Ok(data)) => this.unread = data,
                None => return Poll::Ready(Ok(())),
                // Browsers cancel the stream when a page is closed.
                Some(Err(error)) if matches!(error.reason(), Some(Reason::NO_ERROR | Reason::CANCEL)) => {
                    return Poll::Ready(Ok(()));
                }
                Some(Err(error)) => return Poll::Ready(Err(io::Error::other(error))),
            }
        }

        let count = this.unread.len().min(buffer.remaining());
        buffer.put_slice(&this.unread[..count]);
        this.unread.advance(count);
        Poll::Ready(Ok(()))
    }
}

impl AsyncWrite for H2Stream {
    fn poll_write(self: Pin<&mut Self>, context: &mut Context<'_>, bytes: &[u8]) -> Poll<io::Result<usize>> {
        if bytes.is_empty() {
            return Poll::Ready(Ok(0));
        }
        let send = &mut self.get_mut().send;
        ready!(poll_capacity(send, context))?;
        send.send_data(Bytes::copy_from_slice(bytes), false).map_err(io::Error::other)?;
        Poll::Ready(Ok(bytes.len()))
    }

    /// The connection's task writes queued data without being asked.
    fn poll_flush(self: Pin<&mut Self>, _: &mut Context<'_>) -> Poll<io::Result<()>> {
        Poll::Ready(Ok(()))
    }

    fn poll_shutdown(self: Pin<&mut Self>, _: &mut Context<'_>) -> Poll<io::Result<()>> {
        Poll::Ready(self.get_mut().shut_down())
    }
}

impl Drop for H2Stream {
    fn drop(&mut self) {
        // An unfinished stream would be cancelled, which discards its queued data. This fails if it was already reset.
        let _ = self.shut_down();
    }
}

/// Waits until the peer's window and the stream's buffer have room for another chunk. The reservation takes one byte of
/// window from the other streams, so with a client's window, which may be tiny, call it only with a chunk in hand.
pub fn poll_capacity(send: &mut SendStream<Bytes>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
    send.reserve_capacity(1);
    while send.capacity() == 0 {
        ready!(send.poll_capacity(context)).ok_or(io::ErrorKind::BrokenPipe)?.map_err(io::Error::other)?;
    }
    Poll::Ready(Ok(()))
}
