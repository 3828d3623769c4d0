//! Accepts the connections that wait on a listener.
//!
//! The kernel creates a socket and a file before it finds that the queue is empty, so a failed `accept` is expensive. The
//! length of the queue is read instead. Each connection that arrives after that causes another epoll event.

use std::io;
use std::net::{SocketAddr, TcpListener};
use std::os::fd::AsRawFd as _;

use rustix::net::{SocketFlags, acceptfrom_with};

use crate::proxy::transport::tcp::TcpSocket;

/// The most connections that are accepted before other tasks run.
const BATCH_MAX: u32 = 128;

/// The state of a listener's queue after a batch.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Backlog {
    /// No connection remains that arrived before the batch.
    Drained,
    Remaining,
}

/// Passes the waiting connections of a non-blocking listener to `admit`.
pub fn accept_batch(listener: &TcpListener, mut admit: impl FnMut(TcpSocket, SocketAddr)) -> io::Result<Backlog> {
    let length = queue_length(listener).unwrap_or(u32::MAX);

    for _ in 0..length.min(BATCH_MAX) {
        match accept_one(listener) {
            Ok((stream, peer)) => admit(stream, peer),
            Err(error) if error.kind() == io::ErrorKind::WouldBlock => return Ok(Backlog::Drained),
            // The connection may still be in the queue.
            Err(error) if is_connection_error(&error) => return Ok(Backlog::Remaining),
            Err(error) => return Err(error),
        }
    }

    Ok(if length <= BATCH_MAX { Backlog::Drained } else { Backlog::Remaining })
}

/// `None` also for an empty queue, because an emulation of Linux may not report the length.
fn queue_length(listener: &TcpListener) -> Option<u32> {
    // The start of `struct tcp_info`, up to `tcpi_unacked`, which is the length of the queue for a listener.
    let mut info = [0_u32; 7];
    let mut size = size_of_val(&info) as libc::socklen_t;
    let descriptor = listener.as_raw_fd();
    let buffer = info.as_mut_ptr().cast();
    // SAFETY: the descriptor is open while `listener` is borrowed, and the kernel writes at most `size` bytes to `info`.
    let result = unsafe { libc::getsockopt(descriptor, libc::IPPROTO_TCP, libc::TCP_INFO, buffer, &raw mut size) };

    let [.., length] = info;
    (result == 0 && length > 0).then_some(length)
}

/// tokio's listener would add the socket to epoll, which a worker with a ring does not need.
fn accept_one(listener: &TcpListener) -> io::Result<(TcpSocket, SocketAddr)> {
    let (stream, peer) = acceptfrom_with(listener, SocketFlags::NONBLOCK | SocketFlags::CLOEXEC)?;
    let peer = peer.and_then(|peer| SocketAddr::try_from(peer).ok()).ok_or(io::ErrorKind::ConnectionAborted)?;

    Ok((TcpSocket::from_std(stream.into())?, peer))
}

fn is_connection_error(error: &io::Error) -> bool {
    use io::ErrorKind::{ConnectionAborted, ConnectionRefused, ConnectionReset, Interrupted};
    matches!(error.kind(), ConnectionAborted | ConnectionRefused | ConnectionReset | Interrupted)
}

#[cfg(test)]
mod tests {
    use std::net::TcpStream;
    use std::time::{Duration, Instant};

    use super::*;
    use crate::proxy::server::listen::{Families, bind};

    #[tokio::test]
    async fn the_queue_is_drained_only_when_every_waiting_connection_is_accepted() {
        let listener = bind("127.0.0.1:0".parse().unwrap(), Families::All, 1).unwrap().remove(0);
        let address = listener.local_addr().unwrap();
        let _clients: Vec<_> = (0..BATCH_MAX + 3).map(|_| TcpStream::connect(address).unwrap()).collect();

        // A client is connected before the listener has processed its last packet.
        let started = Instant::now();
        while queue_length(&listener) != Some(BATCH_MAX + 3) {
            assert!(started.elapsed() < Duration::from_secs(60), "the length is {:?}", queue_length(&listener));
            std::thread::yield_now();
        }

        for expected in [(Backlog::Remaining, BATCH_MAX), (Backlog::Drained, 3), (Backlog::Drained, 0)] {
            let mut count = 0;
            let backlog = accept_batch(&listener, |_, _| count += 1).unwrap();
            assert_eq!((backlog, count), expected);
        }
    }
}
