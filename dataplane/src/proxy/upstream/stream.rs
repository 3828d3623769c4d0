//! The byte stream to a replica: a local TCP socket, or a stream to another node through the kernel's tunnel or through
//! the mesh, in which the Orca processes of both nodes relay it. Only a local socket supports splicing of large bodies.

use std::cell::{Ref, RefCell};
use std::fmt;
use std::io::{self, IoSlice};
use std::net::SocketAddr;
use std::pin::Pin;
use std::rc::Rc;
use std::sync::Arc;
use std::task::{Context, Poll, Waker};
use std::time::Duration;

use orca_model::id::{NodeId, ReplicaId};
use socket2::SockRef;
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};
use tokio::net::TcpStream;

use crate::mesh::{Channel, Duplex, Lease, MeshConnector};
use crate::proxy::transport::tcp::{TcpReader, TcpSocket, TcpWriter};
use crate::proxy::upstream::routed::RoutedReplicas;
use crate::proxy::upstream::target::Target;
use crate::proxy::upstream::tls::ReplicaTls;

/// Detects a replica's host that becomes unreachable during a long response.
const TCP_KEEPALIVE: Duration = Duration::from_secs(30);

/// The information needed to connect to a replica.
#[derive(Debug, Clone)]
pub struct Destination {
    pub replica: ReplicaId,
    pub target: Target,
    /// Replaces the port of `target`.
    pub port: Option<u16>,
    /// `None` for a connection without TLS.
    pub tls: Option<ReplicaTls>,
    pub mesh: Arc<dyn MeshConnector>,
    pub routed: RoutedReplicas,
}

pub enum Stream {
    Socket(TcpSocket),
    /// A stream to another node, or a TLS stream.
    Remote(Box<dyn Duplex>),
}

/// Used by one task, which never reads and writes concurrently.
type Shared = Rc<RefCell<Box<dyn Duplex>>>;

pub enum ReadHalf {
    Socket(TcpReader),
    Remote(Shared),
}

/// The write half of a stream. Dropping it signals the end of the stream to the replica.
pub enum WriteHalf {
    Socket(TcpWriter),
    Remote(RemoteWriter),
}

/// Holds `None` after the halves are reunited.
pub struct RemoteWriter(Option<Shared>);

impl Destination {
    /// Also returns the lease of a mesh stream, which is revoked when the other node's Orca process stops. Other
    /// streams do not depend on the Orca process of another node.
    pub async fn connect(&self) -> io::Result<(Stream, Option<Lease>)> {
        let (stream, lease) = self.connect_transport().await?;
        let Some(tls) = &self.tls else { return Ok((stream, lease)) };
        // Boxed, to keep the future small for other requests.
        Ok((Stream::Remote(Box::pin(tls.connect(stream)).await?), lease))
    }

    async fn connect_transport(&self) -> io::Result<(Stream, Option<Lease>)> {
        let at_port = |address: SocketAddr| SocketAddr::new(address.ip(), self.port.unwrap_or(address.port()));
        match self.target {
            Target::Address(address) => {
                let stream = TcpStream::connect(at_port(address)).await?;
                stream.set_nodelay(true)?;
                SockRef::from(&stream).set_tcp_keepalive(&socket2::TcpKeepalive::new().with_time(TCP_KEEPALIVE))?;
                // `write_directly` cannot reach a socket below TLS.
                let socket = if self.tls.is_some() { TcpSocket::Epoll(stream) } else { TcpSocket::from_tokio(stream)? };
                Ok((Stream::Socket(socket), None))
            }
            // Boxed, to keep the future small for other requests.
            Target::Tunnel(node, address) => match Box::pin(self.routed.connect(at_port(address))).await {
                Some(stream) => Ok((Stream::Remote(stream), None)),
                None => self.connect_through_mesh(node).await,
            },
            Target::Mesh(node) => self.connect_through_mesh(node).await,
            Target::Module => Err(io::ErrorKind::Unsupported.into()),
        }
    }

    async fn connect_through_mesh(&self, node: NodeId) -> io::Result<(Stream, Option<Lease>)> {
        // A lease taken after connecting could belong to the successor of the connected process.
        let lease = self.mesh.lease(node);
        let stream = self.mesh.connect(node, self.replica, Channel::Stream, self.port).await?;
        Ok((Stream::Remote(stream), lease))
    }
}

impl Stream {
    pub fn into_split(self) -> (ReadHalf, WriteHalf) {
        match self {
            Stream::Socket(stream) => {
                let (from, to) = stream.into_split();
                (ReadHalf::Socket(from), WriteHalf::Socket(to))
            }
            Stream::Remote(stream) => {
                let shared = Rc::new(RefCell::new(stream));
                (ReadHalf::Remote(Rc::clone(&shared)), WriteHalf::Remote(RemoteWriter(Some(shared))))
            }
        }
    }
}

impl ReadHalf {
    /// The TCP socket, if the stream is one.
    pub fn socket(&self) -> Option<Ref<'_, TcpSocket>> {
        match self {
            ReadHalf::Socket(from) => Some(from.socket()),
            ReadHalf::Remote(_) => None,
        }
    }

    /// Whether the stream is open and has no unread data. Needs no system call unless an event has occurred.
    pub fn is_open_and_idle(&mut self) -> bool {
        match self {
            ReadHalf::Socket(from) => from.socket().is_open_and_idle(),
            ReadHalf::Remote(_) => {
                let mut context = Context::from_waker(Waker::noop());
                Pin::new(self).poll_read(&mut context, &mut ReadBuf::new(&mut [0])).is_pending()
            }
        }
    }
}

impl WriteHalf {
    /// Writes as much as possible without blocking.
    pub fn try_write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        let mut context = Context::from_waker(Waker::noop());
        match Pin::new(self).poll_write(&mut context, bytes) {
            Poll::Ready(written) => written,
            Poll::Pending => Err(io::ErrorKind::WouldBlock.into()),
        }
    }
}

impl RemoteWriter {
    fn with<T>(&self, operation: impl FnOnce(Pin<&mut Box<dyn Duplex>>) -> Poll<io::Result<T>>) -> Poll<io::Result<T>> {
        match &self.0 {
            Some(shared) => operation(Pin::new(&mut *shared.borrow_mut())),
            None => Poll::Ready(Err(io::ErrorKind::BrokenPipe.into())),
        }
    }
}

impl Drop for RemoteWriter {
    fn drop(&mut self) {
        // If the shutdown cannot complete immediately, the stream is reset when the other half is dropped.
        let _ = self.with(|stream| stream.poll_shutdown(&mut Context::from_waker(Waker::noop())));
    }
}

impl AsyncRead for Stream {
    fn poll_read(self: Pin<&mut Self>, context: &mut Context<'_>, buffer: &mut ReadBuf<'_>) -> Poll<io::Result<()>> {
        match self.get_mut() {
            Stream::Socket(stream) => Pin::new(stream).poll_read(context, buffer),
            Stream::Remote(stream) => Pin::new(stream).poll_read(context, buffer),
        }
    }
}

impl AsyncWrite for Stream {
    fn poll_write(self: Pin<&mut Self>, context: &mut Context<'_>, bytes: &[u8]) -> Poll<io::Result<usize>> {
        match self.get_mut() {
            Stream::Socket(stream) => Pin::new(stream).poll_write(context, bytes),
            Stream::Remote(stream) => Pin::new(stream).poll_write(context, bytes),
        }
    }

    fn poll_write_vectored(
        self: Pin<&mut Self>,
        context: &mut Context<'_>,
        slices: &[IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        match self.get_mut() {
            Stream::Socket(stream) => Pin::new(stream).poll_write_vectored(context, slices),
            Stream::Remote(stream) => Pin::new(stream).poll_write_vectored(context, slices),
        }
    }

    fn is_write_vectored(&self) -> bool {
        match self {
            Stream::Socket(stream) => stream.is_write_vectored(),
            Stream::Remote(stream) => stream.is_write_vectored(),
        }
    }

    fn poll_flush(self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        match self.get_mut() {
            Stream::Socket(stream) => Pin::new(stream).poll_flush(context),
            Stream::Remote(stream) => Pin::new(stream).poll_flush(context),
        }
    }

    fn poll_shutdown(self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        match self.get_mut() {
            Stream::Socket(stream) => Pin::new(stream).poll_shutdown(context),
            Stream::Remote(stream) => Pin::new(stream).poll_shutdown(context),
        }
    }
}

impl AsyncRead for ReadHalf {
    fn poll_read(self: Pin<&mut Self>, context: &mut Context<'_>, buffer: &mut ReadBuf<'_>) -> Poll<io::Result<()>> {
        match self.get_mut() {
            ReadHalf::Socket(from) => Pin::new(from).poll_read(context, buffer),
            ReadHalf::Remote(shared) => Pin::new(&mut *shared.borrow_mut()).poll_read(context, buffer),
        }
    }
}

impl AsyncWrite for WriteHalf {
    fn poll_write(self: Pin<&mut Self>, context: &mut Context<'_>, bytes: &[u8]) -> Poll<io::Result<usize>> {
        match self.get_mut() {
            WriteHalf::Socket(to) => Pin::new(to).poll_write(context, bytes),
            WriteHalf::Remote(to) => to.with(|stream| stream.poll_write(context, bytes)),
        }
    }

    fn poll_write_vectored(
        self: Pin<&mut Self>,
        context: &mut Context<'_>,
        slices: &[IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        match self.get_mut() {
            WriteHalf::Socket(to) => Pin::new(to).poll_write_vectored(context, slices),
            WriteHalf::Remote(to) => to.with(|stream| stream.poll_write_vectored(context, slices)),
        }
    }

    fn is_write_vectored(&self) -> bool {
        match self {
            WriteHalf::Socket(to) => to.is_write_vectored(),
            WriteHalf::Remote(to) => to.0.as_ref().is_some_and(|stream| stream.borrow().is_write_vectored()),
        }
    }

    fn poll_flush(self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        match self.get_mut() {
            WriteHalf::Socket(to) => Pin::new(to).poll_flush(context),
            WriteHalf::Remote(to) => to.with(|stream| stream.poll_flush(context)),
        }
    }

    fn poll_shutdown(self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        match self.get_mut() {
            WriteHalf::Socket(to) => Pin::new(to).poll_shutdown(context),
            WriteHalf::Remote(to) => to.with(|stream| stream.poll_shutdown(context)),
        }
    }
}

/// Rejoins the two halves of a stream.
pub fn reunite(from: ReadHalf, to: WriteHalf) -> io::Result<Stream> {
    match (from, to) {
        (ReadHalf::Socket(from), WriteHalf::Socket(to)) => from
            .reunite(to)
            .map(Stream::Socket)
            .ok_or_else(|| io::Error::other("the halves belong to different sockets")),
        (ReadHalf::Remote(from), WriteHalf::Remote(mut to)) => {
            drop(to.0.take());
            let stream =
                Rc::try_unwrap(from).map_err(|_| io::Error::other("the other half of the stream is still in use"))?;
            Ok(Stream::Remote(stream.into_inner()))
        }
        _ => Err(io::Error::other("the halves belong to different streams")),
    }
}

impl fmt::Debug for Stream {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Stream::Socket(stream) => stream.fmt(f),
            Stream::Remote(_) => f.write_str("Remote"),
        }
    }
}

impl fmt::Debug for ReadHalf {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            ReadHalf::Socket(from) => from.fmt(f),
            ReadHalf::Remote(_) => f.write_str("Remote"),
        }
    }
}

impl fmt::Debug for WriteHalf {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            WriteHalf::Socket(to) => to.fmt(f),
            WriteHalf::Remote(_) => f.write_str("Remote"),
        }
    }
}
