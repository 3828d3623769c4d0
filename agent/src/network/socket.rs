//! Listening sockets that can be shared during a handover. This process binds a free port and then allows only a
//! process that declares itself the successor to bind it too, so the port always has a listener.

mod steered;

use std::io::{self, IoSliceMut};
use std::net::{Ipv4Addr, Ipv6Addr, SocketAddr, TcpListener as StdTcpListener, UdpSocket as StdUdpSocket};
use std::os::fd::{AsFd, AsRawFd as _, BorrowedFd};

use quinn_udp::{RecvMeta, Transmit, UdpSocketState};
use rustix::net::sockopt::{self, Ipv4PathMtuDiscovery, Ipv6PathMtuDiscovery};
use socket2::{Domain, Socket, Type};
use tokio::io::Interest;
use tokio::net::{TcpListener, UdpSocket};

use self::steered::ReplySocket;

const BACKLOG: i32 = 1024;
/// The maximum size of a datagram, or of a batch that the kernel coalesces.
const BATCH_BYTES: usize = 64 << 10;

/// Specifies whether another process may already have bound the port.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum PortSharing {
    /// The port must be free.
    Exclusive,
    /// Shared with Orca sockets that allow it, such as those of the proxy and of the previous process.
    WithOtherOrcaProcess,
}

/// Binds a TCP listener and a UDP socket to one address.
pub fn bind_tcp_and_udp(address: SocketAddr, sharing: PortSharing) -> io::Result<(TcpListener, UdpSocket)> {
    Ok((bind_tcp(address, sharing)?, bind_udp(address, sharing)?))
}

pub fn bind_tcp(address: SocketAddr, sharing: PortSharing) -> io::Result<TcpListener> {
    let socket: StdTcpListener = bind(address, Type::STREAM, sharing)?.into();
    TcpListener::from_std(socket)
}

pub fn bind_udp(address: SocketAddr, sharing: PortSharing) -> io::Result<UdpSocket> {
    let socket: StdUdpSocket = bind(address, Type::DGRAM, sharing)?.into();
    UdpSocket::from_std(socket)
}

/// Opens a socket on all addresses of the node, even if it has no IPv6.
pub fn bind_wildcard<T>(port: u16, open: impl Fn(SocketAddr) -> io::Result<T>) -> io::Result<T> {
    match open((Ipv6Addr::UNSPECIFIED, port).into()) {
        Err(error) if error.kind() != io::ErrorKind::AddrInUse => open((Ipv4Addr::UNSPECIFIED, port).into()),
        opened => opened,
    }
}

/// A UDP server socket that replies from the local address at which each datagram arrived.
#[derive(Debug)]
pub struct Datagrams {
    socket: UdpSocket,
    kind: Kind,
}

#[derive(Debug)]
enum Kind {
    Bound { state: UdpSocketState, local: SocketAddr },
    Steered(ReplySocket),
}

#[derive(Debug)]
pub struct ReceivedDatagram {
    pub datagram: Vec<u8>,
    pub from: SocketAddr,
    /// The destination that the client used.
    pub to: SocketAddr,
}

impl Datagrams {
    pub fn new(socket: UdpSocket) -> io::Result<Datagrams> {
        let state = UdpSocketState::new((&socket).into())?;
        allow_fragmentation(&socket)?;
        Ok(Datagrams { kind: Kind::Bound { state, local: socket.local_addr()? }, socket })
    }

    /// Wraps an IPv4 socket that receives datagrams for [other destinations](steered). `idle_address` is a local
    /// address without traffic.
    pub fn from_steered_socket(socket: UdpSocket, idle_address: Ipv4Addr) -> io::Result<Datagrams> {
        steered::prepare(&socket)?;
        Ok(Datagrams { socket, kind: Kind::Steered(ReplySocket::open(idle_address)?) })
    }

    /// Receives the next datagrams. The kernel may return several in one batch, all from one client.
    pub async fn receive(&self) -> io::Result<Vec<ReceivedDatagram>> {
        // The buffer is allocated only when there is a datagram: most sockets receive few.
        self.socket.async_io(Interest::READABLE, || self.try_receive(&mut vec![0; BATCH_BYTES])).await
    }

    fn try_receive(&self, buffer: &mut [u8]) -> io::Result<Vec<ReceivedDatagram>> {
        let Kind::Bound { state, local } = &self.kind else { return Ok(vec![steered::receive(&self.socket, buffer)?]) };
        let mut meta = [RecvMeta::default()];
        state.recv((&self.socket).into(), &mut [IoSliceMut::new(buffer)], &mut meta)?;
        let [RecvMeta { addr: from, len, stride, dst_ip, .. }] = meta;

        let to = SocketAddr::new(dst_ip.unwrap_or(local.ip()), local.port());
        let to_received = |datagram: &[u8]| ReceivedDatagram { datagram: datagram.to_vec(), from, to };
        let received = &buffer[..len];
        // An empty datagram is still a datagram.
        Ok(match received.is_empty() {
            true => vec![to_received(received)],
            false => received.chunks(stride.max(1)).map(to_received).collect(),
        })
    }

    /// Sends a reply. `source` is the destination of the request.
    pub async fn send(&self, contents: &[u8], destination: SocketAddr, source: SocketAddr) -> io::Result<()> {
        match (&self.kind, source, destination) {
            (Kind::Bound { state, .. }, ..) => {
                let src_ip = Some(source.ip()).filter(|address| !address.is_unspecified());
                let transmit = Transmit { destination, ecn: None, contents, segment_size: None, src_ip };
                self.socket.async_io(Interest::WRITABLE, || state.try_send((&self.socket).into(), &transmit)).await
            }
            (Kind::Steered(replies), SocketAddr::V4(source), SocketAddr::V4(destination)) => {
                replies.send(contents, source, destination)
            }
            (Kind::Steered(_), ..) => Err(io::ErrorKind::InvalidInput.into()),
        }
    }
}

impl AsFd for Datagrams {
    fn as_fd(&self) -> BorrowedFd<'_> {
        self.socket.as_fd()
    }
}

/// Reverts the options that `UdpSocketState` sets for QUIC, which never needs fragmentation. Other protocols do.
fn allow_fragmentation(socket: &UdpSocket) -> io::Result<()> {
    sockopt::set_ip_mtu_discover(socket, Ipv4PathMtuDiscovery::WANT)?;
    if socket.local_addr()?.is_ipv4() {
        return Ok(());
    }
    sockopt::set_ipv6_mtu_discover(socket, Ipv6PathMtuDiscovery::WANT)?;

    let off: libc::c_int = 0;
    let length = size_of::<libc::c_int>() as libc::socklen_t;
    // SAFETY: the descriptor is open while `socket` is borrowed, and the kernel reads `length` bytes, the size of `off`.
    let result = unsafe {
        libc::setsockopt(socket.as_raw_fd(), libc::IPPROTO_IPV6, libc::IPV6_DONTFRAG, (&raw const off).cast(), length)
    };
    if result == 0 { Ok(()) } else { Err(io::Error::last_os_error()) }
}

fn bind(address: SocketAddr, kind: Type, sharing: PortSharing) -> io::Result<Socket> {
    let socket = Socket::new(Domain::for_address(address), kind, None)?;
    socket.set_nonblocking(true)?;
    if kind == Type::STREAM {
        // Lingering connections of the previous process must not block the bind.
        socket.set_reuse_address(true)?;
    }

    if address.is_ipv6() {
        // A socket on all addresses also accepts IPv4.
        socket.set_only_v6(false)?;
    }

    socket.set_reuse_port(sharing == PortSharing::WithOtherOrcaProcess)?;
    socket.bind(&address.into())?;
    if kind == Type::STREAM {
        socket.listen(BACKLOG)?;
    }

    socket.set_reuse_port(true)?;
    Ok(socket)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn a_port_is_shared_only_with_a_successor() {
        let (first, _datagrams) = bind_tcp_and_udp(([127, 0, 0, 1], 0).into(), PortSharing::Exclusive).unwrap();
        let address = first.local_addr().unwrap();
        assert_eq!(bind_tcp_and_udp(address, PortSharing::Exclusive).unwrap_err().kind(), io::ErrorKind::AddrInUse);
        bind_tcp_and_udp(address, PortSharing::WithOtherOrcaProcess).unwrap();
    }

    #[tokio::test]
    async fn an_ipv6_reply_over_the_mtu_is_fragmented() {
        let socket = bind_udp((Ipv6Addr::LOCALHOST, 0).into(), PortSharing::Exclusive).unwrap();
        let source = socket.local_addr().unwrap();
        let client = UdpSocket::bind((Ipv6Addr::LOCALHOST, 0)).await.unwrap();
        // With its headers, this exceeds the loopback device's MTU of 65,536 bytes.
        let reply = vec![7; 65_500];
        Datagrams::new(socket).unwrap().send(&reply, client.local_addr().unwrap(), source).await.unwrap();
        assert_eq!(client.recv(&mut vec![0; BATCH_BYTES]).await.unwrap(), reply.len());
    }
}
