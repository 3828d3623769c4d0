//! Copies a TCP connection with splice(2). Every byte is in a socket or in a pipe at all times, so any process that has the
//! four descriptors can continue the copy, wherever another one stopped.

use std::fs::File;
use std::io;
use std::os::fd::{AsFd, AsRawFd as _, BorrowedFd, OwnedFd};
use std::time::Duration;

use rustix::fs::fstat;
use rustix::io::{Errno, ioctl_fionread, write};
use rustix::net::sockopt::{set_socket_linger, socket_cookie};
use rustix::net::{RecvFlags, Shutdown, connect_unspec, recv, shutdown};
use rustix::pipe::{SpliceFlags, fcntl_setpipe_size, splice};
use tokio::io::Interest;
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
    to_replica: OwnedFd,
    to_caller: OwnedFd,
}

impl Pipes {
    pub fn open() -> io::Result<Pipes> {
        Pipes::assign([open_pipe()?, open_pipe()?])
    }

    fn assign([first, second]: [OwnedFd; 2]) -> io::Result<Pipes> {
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
        let pipes = exactly::<2>(pipes)?;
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

/// Opens a pipe with one descriptor for both ends, which halves the pipes' share of the store.
fn open_pipe() -> io::Result<OwnedFd> {
    let (reader, _writer) = io::pipe()?;
    let pipe_file = File::options().read(true).write(true).open(format!("/proc/self/fd/{}", reader.as_raw_fd()))?;
    // An error is ignored, because any capacity works.
    let _ = fcntl_setpipe_size(&pipe_file, PIPE_BYTES);
    Ok(pipe_file.into())
}

fn exactly<const COUNT: usize>(descriptors: Vec<OwnedFd>) -> io::Result<[OwnedFd; COUNT]> {
    descriptors.try_into().map_err(|_| io::Error::other("some of the connection's descriptors are missing"))
}

fn register(socket: OwnedFd) -> io::Result<TcpStream> {
    let socket = std::net::TcpStream::from(socket);
    socket.set_nonblocking(true)?;
    TcpStream::from_std(socket)
}

/// The pipe is filled only while it is empty, so `EAGAIN` always refers to the socket.
async fn copy_direction(from: &TcpStream, pipe: &OwnedFd, to: &TcpStream) -> io::Result<()> {
    let mut pending = usize::try_from(ioctl_fionread(pipe)?).map_err(io::Error::other)?;
    loop {
        while pending > 0 {
            let send = move || splice(pipe, None, to, None, pending, SpliceFlags::NONBLOCK).map_err(io::Error::from);
            match to.async_io(Interest::WRITABLE, send).await? {
                0 => return Err(io::ErrorKind::WriteZero.into()),
                sent => pending -= sent,
            }
        }
        pending = from.async_io(Interest::READABLE, || fill(from, pipe).map_err(io::Error::from)).await?;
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

/// Moves received bytes into the empty pipe. Returns 0 at the end of the stream.
fn fill(from: &TcpStream, pipe: &OwnedFd) -> Result<usize, Errno> {
    let receive = || match splice(from, None, pipe, None, PIPE_BYTES, SpliceFlags::NONBLOCK) {
        Err(Errno::AGAIN) => Ok(0),
        other => other,
    };

    let moved = receive()?;
    let mut byte = [0_u8; 1];
    if moved > 0 || recv(from, &mut byte[..], RecvFlags::PEEK)?.0 == 0 {
        return Ok(moved);
    }

    match receive()? {
        // splice(2) never gets past urgent data (`MSG_OOB`). recv(2) skips it.
        0 => {
            let (length, _) = recv(from, &mut byte[..], RecvFlags::empty())?;
            write(pipe, &byte[..length])
        }
        moved => Ok(moved),
    }
}
