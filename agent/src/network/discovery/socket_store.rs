//! The sockets of service discovery that outlive a process, in systemd's file descriptor store.
//!
//! If the resolver's port is closed, Docker forwards a query to the host's resolvers, which report that the service does
//! not exist. While systemd holds the sockets, the kernel keeps steering to them, and queries and
//! connections wait in their queues for the next process.
//!
//! A stored socket that no process reads loses its traffic, so the store is replaced whenever the listeners change.

use std::io;
use std::net::SocketAddr;
use std::os::fd::{AsFd, OwnedFd};

use parking_lot::Mutex;
use socket2::{SockRef, Socket, Type};
use tokio::net::{TcpListener, UdpSocket};
use tokio::sync::mpsc;

pub(super) const RESOLVER: &str = "orca-resolver";
pub(super) const FORWARDER: &str = "orca-forwarder";

/// Descriptors with their names in the store.
pub type NamedSockets = Vec<(String, OwnedFd)>;

/// The sockets that an earlier process stored, and the channel for those of this process. The default stores nothing.
#[derive(Debug, Default)]
pub struct SocketStore {
    inherited: Mutex<NamedSockets>,
    /// Bounded in practice: the listeners change only with the range or the eBPF setting.
    updates: Option<mpsc::UnboundedSender<NamedSockets>>,
}

impl SocketStore {
    pub const NAMES: [&'static str; 2] = [RESOLVER, FORWARDER];

    /// Each message of the receiver replaces all stored sockets that have one of the [names](SocketStore::NAMES).
    pub fn new(inherited: NamedSockets) -> (SocketStore, mpsc::UnboundedReceiver<NamedSockets>) {
        let (updates, receiver) = mpsc::unbounded_channel();
        (SocketStore { inherited: Mutex::new(inherited), updates: Some(updates) }, receiver)
    }

    /// Duplicates of the inherited sockets with this name, if both exist and `is_expected` accepts their addresses.
    pub(super) fn get(&self, name: &str, is_expected: impl Fn(SocketAddr) -> bool) -> Option<(TcpListener, UdpSocket)> {
        let inherited = self.inherited.lock();
        let find = |kind: Type| {
            let (_, descriptor) = inherited.iter().find(|(stored_name, socket)| {
                stored_name == name
                    && SockRef::from(socket).r#type().ok() == Some(kind)
                    && local_address(socket).is_some_and(&is_expected)
            })?;
            let socket = Socket::from(descriptor.try_clone().ok()?);
            socket.set_nonblocking(true).ok()?;
            Some(socket)
        };
        let connections = find(Type::STREAM)?;
        let datagrams = find(Type::DGRAM)?;
        Some((TcpListener::from_std(connections.into()).ok()?, UdpSocket::from_std(datagrams.into()).ok()?))
    }

    /// Whether an inherited socket is bound to this address.
    pub(super) fn contains(&self, local: SocketAddr) -> bool {
        self.inherited.lock().iter().any(|(_, socket)| local_address(socket) == Some(local))
    }

    /// Stores these sockets and no others, and closes the inherited ones.
    pub(super) fn replace(&self, sockets: NamedSockets) {
        self.inherited.lock().clear();
        if let Some(updates) = &self.updates {
            // Without a receiver, the process is exiting.
            let _ = updates.send(sockets);
        }
    }
}

/// Duplicates a listener's TCP and UDP sockets for the store.
pub(super) fn duplicate(name: &str, (connections, datagrams): &(impl AsFd, impl AsFd)) -> io::Result<NamedSockets> {
    let sockets = [connections.as_fd(), datagrams.as_fd()];
    sockets.iter().map(|socket| Ok((name.to_owned(), socket.try_clone_to_owned()?))).collect()
}

fn local_address(socket: &OwnedFd) -> Option<SocketAddr> {
    SockRef::from(socket).local_addr().ok()?.as_socket()
}
