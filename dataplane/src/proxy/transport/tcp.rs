//! A TCP socket to a client or a replica. It uses its worker's [ring](super::ring) if there is one, and epoll otherwise.

use std::io::{self, IoSlice};
use std::net::SocketAddr;
use std::os::fd::{AsFd, BorrowedFd};
use std::pin::Pin;
use std::task::{Context, Poll, ready};

use rustix::io::Errno;
use rustix::net::RecvFlags;
use tokio::io::{AsyncRead, AsyncWrite, Interest, ReadBuf};
use tokio::net::TcpStream;

use super::ring::socket::RingSocket;
use super::splice::poll_write_more;
use crate::splice::NonBlocking;

#[derive(Debug)]
pub enum TcpSocket {
    Epoll(TcpStream),
    Ring(RingSocket),
}

impl TcpSocket {
    /// Takes a non-blocking socket.
    pub fn from_std(stream: std::net::TcpStream) -> io::Result<TcpSocket> {
        RingSocket::new(stream).map(TcpSocket::Ring).or_else(|stream| TcpStream::from_std(stream).map(TcpSocket::Epoll))
    }

    pub fn from_tokio(stream: TcpStream) -> io::Result<TcpSocket> {
        if RingSocket::is_available() { TcpSocket::from_std(stream.into_std()?) } else { Ok(TcpSocket::Epoll(stream)) }
    }

    /// Converts a socket that has not been read or written.
    pub fn into_tokio(self) -> io::Result<TcpStream> {
        match self {
            TcpSocket::Epoll(stream) => Ok(stream),
            TcpSocket::Ring(socket) => TcpStream::from_std(socket.into_stream().ok_or(io::ErrorKind::ResourceBusy)?),
        }
    }

    pub fn local_addr(&self) -> io::Result<SocketAddr> {
        match self {
            TcpSocket::Epoll(stream) => stream.local_addr(),
            TcpSocket::Ring(socket) => socket.stream().local_addr(),
        }
    }

    /// Takes the pending socket error, if any.
    pub fn take_error(&self) -> io::Result<Option<io::Error>> {
        match self {
            TcpSocket::Epoll(stream) => stream.take_error(),
            TcpSocket::Ring(socket) => socket.take_error(),
        }
    }

    /// Waits for the next byte without consuming it. `None` at the end of the stream.
    pub fn poll_peek(&self, context: &mut Context<'_>) -> Poll<io::Result<Option<u8>>> {
        let mut byte = [0];
        let mut buffer = ReadBuf::new(&mut byte);
        match self {
            TcpSocket::Epoll(stream) => ready!(stream.poll_peek(context, &mut buffer)).map(drop)?,
            TcpSocket::Ring(socket) => ready!(socket.poll_receive(context, &mut buffer, RecvFlags::PEEK))?,
        }

        Poll::Ready(Ok(buffer.filled().first().copied()))
    }

    /// Whether written bytes have not reached the kernel yet.
    pub fn has_unsent_output(&self) -> bool {
        matches!(self, TcpSocket::Ring(socket) if socket.has_unsent_output())
    }

    /// Whether a write was reported as successful, and then failed.
    pub fn has_lost_output(&self) -> bool {
        matches!(self, TcpSocket::Ring(socket) if socket.has_lost_output())
    }

    /// Whether the next bytes can be spliced. Otherwise they must be read.
    pub fn can_splice(&self) -> bool {
        match self {
            TcpSocket::Epoll(_) => true,
            TcpSocket::Ring(socket) => socket.can_splice(),
        }
    }

    /// A hint that data has probably arrived.
    pub fn expect_input(&self) {
        if let TcpSocket::Ring(socket) = self {
            socket.expect_input();
        }
    }

    /// Until the next read, a write succeeds only if the kernel has accepted it.
    pub fn write_directly(&self) {
        if let TcpSocket::Ring(socket) = self {
            socket.write_directly();
        }
    }

    /// Writes output that a shutdown follows immediately, so that both can share a segment.
    pub fn poll_write_last(&self, context: &mut Context<'_>, slices: &[IoSlice<'_>]) -> Poll<io::Result<usize>> {
        if let TcpSocket::Ring(socket) = self
            && let Some(length) = socket.try_write_last(slices)
        {
            return Poll::Ready(Ok(length));
        }

        poll_write_more(self, slices, context)
    }

    /// Prepares a socket that no task reads for [`is_open_and_idle`](TcpSocket::is_open_and_idle).
    pub fn watch(&self) {
        if let TcpSocket::Ring(socket) = self {
            socket.watch();
        }
    }

    /// Whether the stream is open and has no unread data. It may consume a byte.
    pub fn is_open_and_idle(&self) -> bool {
        match self {
            TcpSocket::Epoll(stream) => {
                matches!(stream.try_read(&mut [0]), Err(error) if error.kind() == io::ErrorKind::WouldBlock)
            }
            TcpSocket::Ring(socket) => socket.is_open_and_idle(),
        }
    }
}

impl AsFd for TcpSocket {
    fn as_fd(&self) -> BorrowedFd<'_> {
        match self {
            TcpSocket::Epoll(stream) => stream.as_fd(),
            TcpSocket::Ring(socket) => socket.stream().as_fd(),
        }
    }
}

impl NonBlocking for TcpSocket {
    fn poll_io(
        &self,
        interest: Interest,
        context: &mut Context<'_>,
        system_call: impl FnMut() -> Result<usize, Errno>,
    ) -> Poll<io::Result<usize>> {
        match self {
            TcpSocket::Epoll(stream) => stream.poll_io(interest, context, system_call),
            TcpSocket::Ring(socket) => socket.poll_io(interest, context, system_call),
        }
    }
}

impl AsyncRead for TcpSocket {
    fn poll_read(self: Pin<&mut Self>, context: &mut Context<'_>, buffer: &mut ReadBuf<'_>) -> Poll<io::Result<()>> {
        match self.get_mut() {
            TcpSocket::Epoll(stream) => Pin::new(stream).poll_read(context, buffer),
            TcpSocket::Ring(socket) => socket.poll_receive(context, buffer, RecvFlags::empty()),
        }
    }
}

impl AsyncWrite for TcpSocket {
    fn poll_write(self: Pin<&mut Self>, context: &mut Context<'_>, bytes: &[u8]) -> Poll<io::Result<usize>> {
        match self.get_mut() {
            TcpSocket::Epoll(stream) => Pin::new(stream).poll_write(context, bytes),
            TcpSocket::Ring(socket) => socket.poll_write(context, &[IoSlice::new(bytes)]),
        }
    }

    fn poll_write_vectored(
        self: Pin<&mut Self>,
        context: &mut Context<'_>,
        slices: &[IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        match self.get_mut() {
            TcpSocket::Epoll(stream) => Pin::new(stream).poll_write_vectored(context, slices),
            TcpSocket::Ring(socket) => socket.poll_write(context, slices),
        }
    }

    fn is_write_vectored(&self) -> bool {
        true
    }

    /// Written bytes are sent without further calls. This waits only if the peer is too slow for them.
    fn poll_flush(self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        match self.get_mut() {
            TcpSocket::Epoll(_) => Poll::Ready(Ok(())),
            TcpSocket::Ring(socket) => socket.poll_flush(context).map(Ok),
        }
    }

    fn poll_shutdown(self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        match self.get_mut() {
            TcpSocket::Epoll(stream) => Pin::new(stream).poll_shutdown(context),
            TcpSocket::Ring(socket) => socket.poll_shutdown(context),
        }
    }
}
