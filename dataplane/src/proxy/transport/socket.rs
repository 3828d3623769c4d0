//! A client socket, with or without TLS. Only a plain socket supports splicing of large bodies.

use std::io;
use std::os::fd::{AsFd as _, AsRawFd as _};
use std::pin::Pin;
use std::task::{Context, Poll, ready};

use bytes::Bytes;
use tokio::io::{AsyncBufRead as _, AsyncRead, ReadBuf};
use tokio_rustls::server::TlsStream;

use super::forwarding::forward_async_write;
use super::h2_stream::H2Stream;
use super::tcp::TcpSocket;

#[derive(Debug)]
pub enum Socket {
    Plain(TcpSocket),
    /// Boxed, to keep connections without TLS small.
    Tls(Box<TlsStream<TcpSocket>>),
    /// An upgraded HTTP/2 stream.
    Stream(Box<H2Stream>),
}

/// A socket and the bytes that were read from it after the head.
#[derive(Debug)]
pub struct PrefixedStream<S> {
    pub stream: S,
    pub prefix: Bytes,
}

impl Socket {
    /// Waits until the socket is readable, without consuming data. Returns `false` at EOF.
    pub fn poll_peek(&mut self, context: &mut Context<'_>) -> Poll<io::Result<bool>> {
        match self {
            Socket::Plain(stream) => stream.poll_peek(context).map_ok(|byte| byte.is_some()),
            Socket::Tls(stream) => match ready!(Pin::new(&mut **stream).poll_fill_buf(context)) {
                Ok(read) => Poll::Ready(Ok(!read.is_empty())),
                Err(error) => Poll::Ready(ignore_unexpected_eof(error).map(|()| false)),
            },
            Socket::Stream(_) => Poll::Ready(Err(io::ErrorKind::Unsupported.into())),
        }
    }

    /// Whether the kernel may still have to send or retransmit data. `true` if that is unknown.
    pub fn has_unacknowledged_output(&self) -> bool {
        let stream = match self {
            Socket::Plain(stream) => stream,
            Socket::Tls(stream) => stream.get_ref().0,
            Socket::Stream(_) => return true,
        };

        let mut bytes: libc::c_int = 0;
        // SAFETY: the descriptor is open while `stream` is borrowed, and TIOCOUTQ writes one `int` through the pointer.
        let result = unsafe { libc::ioctl(stream.as_fd().as_raw_fd(), libc::TIOCOUTQ, &raw mut bytes) };

        result != 0 || bytes > 0 || stream.has_unsent_output()
    }

    /// Takes the pending socket error, if any.
    pub fn take_error(&self) -> io::Result<Option<io::Error>> {
        match self {
            Socket::Plain(stream) => stream.take_error(),
            Socket::Tls(stream) => stream.get_ref().0.take_error(),
            Socket::Stream(_) => Ok(None),
        }
    }
}

/// Most clients close without a TLS `close_notify`. It is not needed to detect an incomplete message.
fn ignore_unexpected_eof(error: io::Error) -> io::Result<()> {
    if error.kind() == io::ErrorKind::UnexpectedEof { Ok(()) } else { Err(error) }
}

impl AsyncRead for Socket {
    fn poll_read(self: Pin<&mut Self>, context: &mut Context<'_>, buffer: &mut ReadBuf<'_>) -> Poll<io::Result<()>> {
        match self.get_mut() {
            Socket::Plain(stream) => Pin::new(stream).poll_read(context, buffer),
            Socket::Tls(stream) => {
                Poll::Ready(ready!(Pin::new(&mut **stream).poll_read(context, buffer)).or_else(ignore_unexpected_eof))
            }
            Socket::Stream(stream) => Pin::new(stream).poll_read(context, buffer),
        }
    }
}

forward_async_write!(Socket: Plain, Tls, Stream);
