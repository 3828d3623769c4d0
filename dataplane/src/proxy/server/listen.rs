//! Creates listening sockets. Each worker has its own socket for every address, bound with `SO_REUSEPORT`, and the
//! kernel distributes connections among them.

use std::io;
use std::net::{SocketAddr, TcpListener};
use std::time::Duration;

use socket2::{Domain, Protocol, Socket, TcpKeepalive, Type};

/// The length of the accept queue. The kernel caps it at its own limit.
const BACKLOG: i32 = 4096;

/// The idle time before TCP keepalive probes. Without them, an unreachable client would keep its WebSocket open and
/// block every drain forever.
const KEEPALIVE_IDLE: Duration = Duration::from_secs(60);
/// The interval between keepalive probes.
const KEEPALIVE_INTERVAL: Duration = Duration::from_secs(15);
/// The number of unacknowledged probes after which the connection is closed.
const KEEPALIVE_PROBES: u32 = 4;

/// The clients that an IPv6 socket accepts.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Families {
    All,
    /// Another socket has the same port for IPv4.
    Ipv6Only,
}

/// Binds as many listeners to one address as there are workers. Port 0 is chosen once for all of them.
pub fn bind(address: SocketAddr, families: Families, workers: usize) -> io::Result<Vec<TcpListener>> {
    let first = bind_one(address, families)?;
    let actual = first.local_addr()?;
    let mut listeners = vec![first];
    for _ in 1..workers {
        listeners.push(bind_one(actual, families)?);
    }
    Ok(listeners)
}

fn new_socket(address: SocketAddr, families: Families) -> io::Result<Socket> {
    let socket = Socket::new(Domain::for_address(address), Type::STREAM, Some(Protocol::TCP))?;
    socket.set_reuse_address(true)?;
    if address.is_ipv6() {
        socket.set_only_v6(families == Families::Ipv6Only)?;
    }
    Ok(socket)
}

fn bind_one(address: SocketAddr, families: Families) -> io::Result<TcpListener> {
    let socket = new_socket(address, families)?;
    socket.set_reuse_port(true)?;
    socket.set_nonblocking(true)?;
    // Accepted sockets inherit this option.
    socket.set_tcp_keepalive(
        &TcpKeepalive::new().with_time(KEEPALIVE_IDLE).with_interval(KEEPALIVE_INTERVAL).with_retries(KEEPALIVE_PROBES),
    )?;
    socket.bind(&address.into())?;
    socket.listen(BACKLOG)?;
    Ok(socket.into())
}

/// Whether another process listens on an address. `SO_REUSEPORT` lets processes of the same user share a port without
/// an error, which would hide a second server started by mistake.
pub fn is_taken(address: SocketAddr, families: Families) -> io::Result<bool> {
    if address.port() == 0 {
        return Ok(false);
    }
    let socket = new_socket(address, families)?;
    let bound = socket.bind(&address.into()).and_then(|()| socket.listen(1));
    match bound {
        Ok(()) => Ok(false),
        Err(error) if error.kind() == io::ErrorKind::AddrInUse => Ok(true),
        Err(error) => Err(error),
    }
}

#[cfg(test)]
mod tests {
    use std::net::TcpStream;

    use socket2::SockRef;

    use super::*;

    #[test]
    fn accepted_connections_inherit_tcp_keepalive() {
        let listener = bind("127.0.0.1:0".parse().unwrap(), Families::All, 1).unwrap().remove(0);
        listener.set_nonblocking(false).unwrap();
        let _client = TcpStream::connect(listener.local_addr().unwrap()).unwrap();
        let (accepted, _) = listener.accept().unwrap();
        let accepted = SockRef::from(&accepted);
        assert!(accepted.keepalive().unwrap());
        let settings = (
            accepted.tcp_keepalive_time().unwrap(),
            accepted.tcp_keepalive_interval().unwrap(),
            accepted.tcp_keepalive_retries().unwrap(),
        );
        assert_eq!(settings, (KEEPALIVE_IDLE, KEEPALIVE_INTERVAL, KEEPALIVE_PROBES));
    }
}
