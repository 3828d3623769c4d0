//! The byte stream to a replica: a local TCP socket, or a stream to another node through the kernel's tunnel or through
//! the mesh, in which the Orca processes of both nodes relay it. Only a local socket supports splicing of large bodies.

use std::cell::Ref;
use std::fmt;
use std::io;
use std::net::SocketAddr;
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll, Waker};
use std::time::Duration;

use orca_model::id::{NodeId, ReplicaId};
use socket2::SockRef;
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};
use tokio::net::TcpStream;

use crate::mesh::{Channel, Duplex, Lease, MeshConnector};
use crate::proxy::transport::forwarding::forward_async_write;
use crate::proxy::transport::kernel_buffers::{connect_to_replica, socket_for_replica};
use crate::proxy::transport::split::{Reader, Writer, split};
use crate::proxy::transport::tcp::TcpSocket;
use crate::proxy::upstream::routed::RoutedReplicas;
use crate::proxy::upstream::target::Target;
use crate::proxy::upstream::tls::ReplicaTls;
use crate::short_path::{Pairing, Route};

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

pub enum ReadHalf {
    Socket(Reader<TcpSocket>),
    Remote(Reader<Box<dyn Duplex>>),
}

/// The write half of a stream. Dropping it signals the end of the stream to the replica.
pub enum WriteHalf {
    Socket(Writer<TcpSocket>),
    Remote(Writer<Box<dyn Duplex>>),
}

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
            Target::Address(address) => Ok((self.local_stream(connect_to_replica(at_port(address)).await?)?, None)),
            // Boxed, to keep the future small for other requests.
            Target::Tunnel(node, address) => match Box::pin(self.routed.connect(at_port(address))).await {
                Some(stream) => Ok((Stream::Remote(stream), None)),
                None => self.connect_through_mesh(node).await,
            },
            Target::Mesh(node) => self.connect_through_mesh(node).await,
            Target::Module => Err(io::ErrorKind::Unsupported.into()),
        }
    }

    /// Connects to a local replica without TLS by the short path.
    pub async fn connect_paired(&self, route: &Arc<Route>) -> io::Result<(Stream, Option<Pairing>)> {
        let (stream, pairing) = route.connect(socket_for_replica(route.replica())?).await?;
        Ok((self.local_stream(stream)?, pairing))
    }

    fn local_stream(&self, stream: TcpStream) -> io::Result<Stream> {
        stream.set_nodelay(true)?;
        SockRef::from(&stream).set_tcp_keepalive(&socket2::TcpKeepalive::new().with_time(TCP_KEEPALIVE))?;
        // `write_directly` cannot reach a socket below TLS.
        Ok(Stream::Socket(if self.tls.is_some() { TcpSocket::Epoll(stream) } else { TcpSocket::from_tokio(stream)? }))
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
                let (from, to) = split(stream);
                (ReadHalf::Socket(from), WriteHalf::Socket(to))
            }
            Stream::Remote(stream) => {
                let (from, to) = split(stream);
                (ReadHalf::Remote(from), WriteHalf::Remote(to))
            }
        }
    }
}

impl ReadHalf {
    /// The TCP socket, if the stream is one.
    pub fn socket(&self) -> Option<Ref<'_, TcpSocket>> {
        match self {
            ReadHalf::Socket(from) => Some(from.stream()),
            ReadHalf::Remote(_) => None,
        }
    }

    /// Whether the stream is open and has no unread data. Needs no system call unless an event has occurred.
    pub fn is_open_and_idle(&mut self) -> bool {
        match self {
            ReadHalf::Socket(from) => from.stream().is_open_and_idle(),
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

impl AsyncRead for Stream {
    fn poll_read(self: Pin<&mut Self>, context: &mut Context<'_>, buffer: &mut ReadBuf<'_>) -> Poll<io::Result<()>> {
        match self.get_mut() {
            Stream::Socket(stream) => Pin::new(stream).poll_read(context, buffer),
            Stream::Remote(stream) => Pin::new(stream).poll_read(context, buffer),
        }
    }
}

forward_async_write!(Stream: Socket, Remote);

impl AsyncRead for ReadHalf {
    fn poll_read(self: Pin<&mut Self>, context: &mut Context<'_>, buffer: &mut ReadBuf<'_>) -> Poll<io::Result<()>> {
        match self.get_mut() {
            ReadHalf::Socket(from) => Pin::new(from).poll_read(context, buffer),
            ReadHalf::Remote(from) => Pin::new(from).poll_read(context, buffer),
        }
    }
}

forward_async_write!(WriteHalf: Socket, Remote);

/// Rejoins the two halves of a stream.
pub fn reunite(from: ReadHalf, to: WriteHalf) -> io::Result<Stream> {
    let stream = match (from, to) {
        (ReadHalf::Socket(from), WriteHalf::Socket(to)) => from.reunite(to).map(Stream::Socket),
        (ReadHalf::Remote(from), WriteHalf::Remote(to)) => from.reunite(to).map(Stream::Remote),
        _ => None,
    };
    stream.ok_or_else(|| io::Error::other("the halves belong to different streams"))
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
