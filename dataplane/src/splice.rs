//! Moves bytes from one TCP socket to another through a pipe, without copying them to userspace (splice(2)). The proxy uses
//! this for large response bodies, and the agent for connections that survive its restart.
//!
//! The caller counts the bytes in the pipe, fills only an empty pipe, and drains no more than the pipe contains. `EAGAIN`
//! then always refers to the socket, so the pipe needs no readiness events. Whenever a method returns, every byte is in a
//! socket or in the pipe, so a transfer can be cancelled there and continued by another process.

use std::fs::File;
use std::io;
use std::os::fd::{AsFd, AsRawFd as _, BorrowedFd, OwnedFd};
use std::task::{Context, Poll, ready};

use rustix::io::{Errno, ioctl_fionread, write};
use rustix::net::{RecvFlags, recv};
use rustix::pipe::{PipeFlags, SpliceFlags, fcntl_setpipe_size, pipe_with, splice};
use tokio::io::Interest;
use tokio::net::TcpStream;

const FLAGS: SpliceFlags = SpliceFlags::NONBLOCK.union(SpliceFlags::MOVE);

/// A kernel buffer between two sockets.
#[derive(Debug)]
pub struct Pipe {
    reader: OwnedFd,
    /// `None` if `reader` is also open for writing.
    writer: Option<OwnedFd>,
}

/// What [`Pipe::poll_fill`] does at TCP urgent data (`MSG_OOB`), which splice(2) never gets past.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum UrgentData {
    /// Discards the urgent byte and continues. This costs a system call whenever the socket is empty.
    Skip,
    /// Delivers nothing after the urgent byte. This is for protocols that have no urgent data, such as HTTP.
    Stop,
}

/// A socket that can be spliced.
pub trait NonBlocking: AsFd {
    /// Runs a non-blocking system call once the socket is readable or writable, and waits again after `EAGAIN`. Only one
    /// task at a time may wait for each direction of a socket.
    fn poll_io(
        &self,
        interest: Interest,
        context: &mut Context<'_>,
        system_call: impl FnMut() -> Result<usize, Errno>,
    ) -> Poll<io::Result<usize>>;
}

impl Pipe {
    /// Opens a pipe that holds `capacity` bytes, if the kernel allows that size.
    pub fn open(capacity: usize) -> io::Result<Pipe> {
        let (reader, writer) = pipe_with(PipeFlags::CLOEXEC | PipeFlags::NONBLOCK)?;
        // If resizing is not allowed, a transfer only takes a different number of rounds.
        let _ = fcntl_setpipe_size(&writer, capacity);
        Ok(Pipe { reader, writer: Some(writer) })
    }

    /// Like [`open`](Pipe::open), but with one descriptor for both ends, which another process can [adopt](Pipe::adopt).
    pub fn open_adoptable(capacity: usize) -> io::Result<Pipe> {
        let pipe = Pipe::open(capacity)?;
        let path = format!("/proc/self/fd/{}", pipe.reader.as_raw_fd());
        let both_ends = File::options().read(true).write(true).open(path)?;
        Ok(Pipe::adopt(both_ends.into()))
    }

    /// Takes the descriptor of an [adoptable](Pipe::open_adoptable) pipe, which may still contain bytes.
    pub fn adopt(descriptor: OwnedFd) -> Pipe {
        Pipe { reader: descriptor, writer: None }
    }

    /// Queries the kernel for the number of bytes in the pipe.
    pub fn buffered_bytes(&self) -> io::Result<usize> {
        usize::try_from(ioctl_fionread(&self.reader)?).map_err(io::Error::other)
    }

    /// Moves up to `bytes_max` received bytes into the pipe, which must be empty. Returns 0 at the end of the stream.
    pub fn poll_fill(
        &self,
        from: &impl NonBlocking,
        bytes_max: usize,
        urgent_data: UrgentData,
        context: &mut Context<'_>,
    ) -> Poll<io::Result<usize>> {
        from.poll_io(Interest::READABLE, context, || match urgent_data {
            UrgentData::Skip => self.fill_past_urgent_data(from, bytes_max),
            UrgentData::Stop => self.fill(from, bytes_max),
        })
    }

    /// Sends between 1 and `bytes_max` bytes from the pipe, which must contain at least `bytes_max`.
    pub fn poll_drain(
        &self,
        to: &impl NonBlocking,
        bytes_max: usize,
        context: &mut Context<'_>,
    ) -> Poll<io::Result<usize>> {
        let sent = to.poll_io(Interest::WRITABLE, context, || splice(&self.reader, None, to, None, bytes_max, FLAGS));
        Poll::Ready(match ready!(sent) {
            Ok(0) => Err(io::ErrorKind::WriteZero.into()),
            result => result,
        })
    }

    fn fill(&self, from: &impl NonBlocking, bytes_max: usize) -> Result<usize, Errno> {
        splice(from, None, self.writer(), None, bytes_max, FLAGS)
    }

    fn fill_past_urgent_data(&self, from: &impl NonBlocking, bytes_max: usize) -> Result<usize, Errno> {
        // At urgent data, splice(2) reports an empty socket or the end of the stream. Peeking shows whether that is true.
        let moved = zero_if_blocked(self.fill(from, bytes_max))?;
        let mut byte = [0_u8; 1];
        if moved > 0 || recv(from, &mut byte[..], RecvFlags::PEEK)?.0 == 0 {
            return Ok(moved);
        }

        // Ordinary data may have arrived since the first attempt.
        match zero_if_blocked(self.fill(from, bytes_max))? {
            // recv(2) skips the urgent byte and returns the next one.
            0 => {
                let (length, _) = recv(from, &mut byte[..], RecvFlags::empty())?;
                write(self.writer(), &byte[..length])
            }
            moved => Ok(moved),
        }
    }

    fn writer(&self) -> &OwnedFd {
        self.writer.as_ref().unwrap_or(&self.reader)
    }
}

/// The reading end, which for an adoptable pipe is also the writing end.
impl AsFd for Pipe {
    fn as_fd(&self) -> BorrowedFd<'_> {
        self.reader.as_fd()
    }
}

impl NonBlocking for TcpStream {
    fn poll_io(
        &self,
        interest: Interest,
        context: &mut Context<'_>,
        mut system_call: impl FnMut() -> Result<usize, Errno>,
    ) -> Poll<io::Result<usize>> {
        loop {
            match interest.is_readable() {
                true => ready!(self.poll_read_ready(context))?,
                false => ready!(self.poll_write_ready(context))?,
            }

            match self.try_io(interest, || system_call().map_err(io::Error::from)) {
                Err(error) if error.kind() == io::ErrorKind::WouldBlock => {}
                result => return Poll::Ready(result),
            }
        }
    }
}

fn zero_if_blocked(result: Result<usize, Errno>) -> Result<usize, Errno> {
    match result {
        Err(Errno::AGAIN) => Ok(0),
        other => other,
    }
}
