//! Copies a TCP connection with splice(2). Every byte is in a socket or in a pipe at all times, so any process that has the
//! four descriptors can continue the copy, wherever another one stopped.

use std::future::poll_fn;
use std::io;
use std::os::fd::{AsFd, BorrowedFd, OwnedFd};
use std::time::Duration;

use orca_dataplane::splice::{Pipe, UrgentData};
use rustix::fs::fstat;
use rustix::io::Errno;
use rustix::net::sockopt::{set_socket_linger, socket_cookie};
use rustix::net::{Shutdown, connect_unspec, shutdown};
use tokio::net::TcpStream;

/// Half the default. The capacity counts towards `fs.pipe-user-pages-soft`, which root shares with containers.
const PIPE_BYTES: usize = 32 << 10;
/// The number of descriptors of one connection.
pub const DESCRIPTORS: usize = 4;

/// Dropping it closes only this process's descriptors.
#[derive(Debug)]
pub struct SplicedConnection {
    caller: TcpStream,
    replica: TcpStream,
    pipes: Pipes,
}

/// The pipe with the lower inode number carries the caller's bytes, because systemd returns descriptors in any order.
#[derive(Debug)]
pub struct Pipes {
    to_replica: Pipe,
    to_caller: Pipe,
}

impl Pipes {
    /// Each pipe has one descriptor for both ends, which halves the pipes' share of systemd's descriptor store.
    pub fn open() -> io::Result<Pipes> {
        Pipes::assign([Pipe::open_adoptable(PIPE_BYTES)?, Pipe::open_adoptable(PIPE_BYTES)?])
    }

    fn assign([first, second]: [Pipe; 2]) -> io::Result<Pipes> {
        Ok(match fstat(&first)?.st_ino < fstat(&second)?.st_ino {
            true => Pipes { to_replica: first, to_caller: second },
            false => Pipes { to_replica: second, to_caller: first },
        })
    }
}

impl SplicedConnection {
    pub fn new(caller: TcpStream, replica: TcpStream, pipes: Pipes) -> io::Result<SplicedConnection> {
        // If no process continues the copy, the peers must not take a partial stream for a complete one.
        set_socket_linger(&caller, Some(Duration::ZERO))?;
        set_socket_linger(&replica, Some(Duration::ZERO))?;
        Ok(SplicedConnection { caller, replica, pipes })
    }

    /// Duplicates the descriptors of another process's connection. `cookie` is its [cookie](SplicedConnection::cookie).
    pub fn adopt(cookie: u64, descriptors: &[OwnedFd]) -> io::Result<SplicedConnection> {
        let mut callers = Vec::new();
        let mut replicas = Vec::new();
        let mut pipes = Vec::new();
        for descriptor in descriptors {
            let group = match socket_cookie(descriptor) {
                Ok(descriptor_cookie) if descriptor_cookie == cookie => &mut callers,
                Ok(_) => &mut replicas,
                Err(_) => &mut pipes,
            };
            group.push(descriptor.try_clone()?);
        }

        let [caller] = exactly::<1>(callers)?;
        let [replica] = exactly::<1>(replicas)?;
        let pipes = exactly::<2>(pipes)?.map(Pipe::adopt);
        Ok(SplicedConnection { caller: register(caller)?, replica: register(replica)?, pipes: Pipes::assign(pipes)? })
    }

    /// The kernel's identifier of the caller's socket, which is unique until the machine restarts.
    pub fn cookie(&self) -> io::Result<u64> {
        Ok(socket_cookie(&self.caller)?)
    }

    pub fn replica(&self) -> &TcpStream {
        &self.replica
    }

    pub fn into_pipes(self) -> Pipes {
        self.pipes
    }

    pub fn descriptors(&self) -> [BorrowedFd<'_>; DESCRIPTORS] {
        [self.caller.as_fd(), self.replica.as_fd(), self.pipes.to_replica.as_fd(), self.pipes.to_caller.as_fd()]
    }

    /// Copies until both directions are closed, and resets both peers after an error. Cancelling it loses nothing.
    pub async fn copy(&self) -> io::Result<()> {
        let SplicedConnection { caller, replica, pipes } = self;
        let copied = tokio::try_join!(
            copy_direction(caller, &pipes.to_replica, replica),
            copy_direction(replica, &pipes.to_caller, caller)
        );
        if copied.is_err() {
            reset(caller);
            reset(replica);
        }
        copied.map(drop)
    }
}

/// Resets a connection immediately. Closing would not, while systemd holds a duplicate.
pub fn reset(socket: impl AsFd) {
    // It fails for a pipe. A socket for which it fails is reset when its last descriptor is closed.
    let _ = connect_unspec(socket);
}

fn exactly<const COUNT: usize>(descriptors: Vec<OwnedFd>) -> io::Result<[OwnedFd; COUNT]> {
    descriptors.try_into().map_err(|_| io::Error::other("some of the connection's descriptors are missing"))
}

fn register(socket: OwnedFd) -> io::Result<TcpStream> {
    let socket = std::net::TcpStream::from(socket);
    socket.set_nonblocking(true)?;
    TcpStream::from_std(socket)
}

/// Copies one direction, starting with the bytes that an earlier process left in the pipe.
async fn copy_direction(from: &TcpStream, pipe: &Pipe, to: &TcpStream) -> io::Result<()> {
    let mut pending = pipe.buffered_bytes()?;
    loop {
        while pending > 0 {
            let sent = poll_fn(|context| pipe.poll_drain(to, pending, context)).await?;
            pending -= sent;
        }

        pending = poll_fn(|context| pipe.poll_fill(from, PIPE_BYTES, UrgentData::Skip, context)).await?;
        if pending == 0 {
            // The stream is complete, and a reset on close would discard its end.
            set_socket_linger(to, None)?;
            return match shutdown(to, Shutdown::Write) {
                // An earlier process may have closed this direction already.
                Ok(()) | Err(Errno::NOTCONN) => Ok(()),
                Err(error) => Err(error.into()),
            };
        }
    }
}
