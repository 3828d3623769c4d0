//! Sends connections to a successor, as one datagram each: its name and its descriptors. systemd passes the stored descriptors
//! only to a process that it starts itself.

use std::fs;
use std::io::{self, IoSlice, IoSliceMut};
use std::mem::MaybeUninit;
use std::net::Shutdown;
use std::os::fd::{BorrowedFd, OwnedFd};
use std::os::unix::fs::PermissionsExt as _;
use std::path::Path;
use std::time::Duration;

use rustix::net::{
    RecvAncillaryBuffer, RecvAncillaryMessage, RecvFlags, SendAncillaryBuffer, SendAncillaryMessage, SendFlags,
    recvmsg, sendmsg,
};
use tokio::io::Interest;
use tokio::net::UnixDatagram;
use tokio::time::timeout;

use super::splice::DESCRIPTORS;

/// The time to wait for space in the successor's queue. No process copies the connection meanwhile.
const SEND_TIMEOUT: Duration = Duration::from_secs(5);
/// systemd's limit for the name of a descriptor.
const NAME_BYTES_MAX: usize = 255;

/// The socket on which a successor receives connections.
#[derive(Debug)]
pub struct TransferSocket(UnixDatagram);

impl TransferSocket {
    /// Replaces the socket of the predecessor.
    pub fn bind(path: &Path) -> io::Result<TransferSocket> {
        match fs::remove_file(path) {
            Err(error) if error.kind() != io::ErrorKind::NotFound => return Err(error),
            _ => {}
        }
        let socket = UnixDatagram::bind(path)?;
        fs::set_permissions(path, fs::Permissions::from_mode(0o600))?;
        Ok(TransferSocket(socket))
    }

    pub async fn receive(&self) -> io::Result<(String, Vec<OwnedFd>)> {
        self.0.async_io(Interest::READABLE, || self.try_receive()).await
    }

    /// Refuses further connections, and returns those that were already sent.
    pub fn close(self) -> Vec<(String, Vec<OwnedFd>)> {
        // It cannot fail for an open Unix socket.
        let _ = self.0.shutdown(Shutdown::Read);
        std::iter::from_fn(|| self.try_receive().ok().filter(|(name, _)| !name.is_empty())).collect()
    }

    fn try_receive(&self) -> io::Result<(String, Vec<OwnedFd>)> {
        let mut buffer = [MaybeUninit::uninit(); rustix::cmsg_space!(ScmRights(DESCRIPTORS))];
        let mut ancillary = RecvAncillaryBuffer::new(&mut buffer);
        let mut name = [0; NAME_BYTES_MAX];
        let received = recvmsg(&self.0, &mut [IoSliceMut::new(&mut name)], &mut ancillary, RecvFlags::CMSG_CLOEXEC)?;

        let descriptors = ancillary.drain().filter_map(|message| match message {
            RecvAncillaryMessage::ScmRights(descriptors) => Some(descriptors),
            _ => None,
        });
        let descriptors: Vec<OwnedFd> = descriptors.flatten().collect();
        Ok((String::from_utf8_lossy(&name[..received.bytes]).into_owned(), descriptors))
    }
}

/// After an error, nothing was sent.
pub async fn send(path: &Path, name: &str, descriptors: &[BorrowedFd<'_>]) -> io::Result<()> {
    let socket = UnixDatagram::unbound()?;
    socket.connect(path)?;
    timeout(SEND_TIMEOUT, socket.async_io(Interest::WRITABLE, || try_send(&socket, name, descriptors))).await?
}

fn try_send(socket: &UnixDatagram, name: &str, descriptors: &[BorrowedFd<'_>]) -> io::Result<()> {
    let mut buffer = [MaybeUninit::uninit(); rustix::cmsg_space!(ScmRights(DESCRIPTORS))];
    let mut ancillary = SendAncillaryBuffer::new(&mut buffer);
    if !ancillary.push(SendAncillaryMessage::ScmRights(descriptors)) {
        return Err(io::Error::other("too many file descriptors for one message"));
    }
    sendmsg(socket, &[IoSlice::new(name.as_bytes())], &mut ancillary, SendFlags::NOSIGNAL)?;
    Ok(())
}
