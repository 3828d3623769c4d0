//! Bounds the kernel memory of a download. The kernel enlarges socket buffers while data moves quickly, and they stay full
//! for as long as the client is slow.

use std::io;
use std::net::SocketAddr;
use std::os::fd::AsFd;

use rustix::net::sockopt::{set_socket_recv_buffer_size, set_socket_recv_buffer_size_force};
use socket2::SockRef;
use tokio::net::{TcpSocket, TcpStream};

/// The kernel doubles this size for its overhead. With half of it, large responses take more CPU time.
const REPLICA_RECEIVE_BYTES: usize = 1 << 20;
/// The output that may wait for a client's window. Bytes in transit do not count, so distance does not slow a client.
const CLIENT_UNSENT_BYTES_MAX: u32 = 512 << 10;

/// Connects to a replica, with a receive buffer of a fixed size.
pub async fn connect_to_replica(address: SocketAddr) -> io::Result<TcpStream> {
    socket_for_replica(address)?.connect(address).await
}

/// The socket of [`connect_to_replica`], before it connects.
pub fn socket_for_replica(address: SocketAddr) -> io::Result<TcpSocket> {
    let socket = if address.is_ipv4() { TcpSocket::new_v4()? } else { TcpSocket::new_v6()? };
    // The handshake determines the largest window, so the size is set first. Without CAP_NET_ADMIN, `net.core.rmem_max`
    // limits it.
    set_socket_recv_buffer_size_force(&socket, REPLICA_RECEIVE_BYTES)
        .or_else(|_| set_socket_recv_buffer_size(&socket, REPLICA_RECEIVE_BYTES))?;
    Ok(socket)
}

/// Limits the unsent output of a client's socket. The connections of a listener inherit the limit.
pub fn limit_unsent_output(socket: &impl AsFd) {
    // On failure, the kernel's own limit applies.
    let _ = SockRef::from(socket).set_tcp_notsent_lowat(CLIENT_UNSENT_BYTES_MAX);
}
