//! The interface for reaching replicas on other nodes. The caller of this crate provides the transport: the data plane
//! opens no connections between nodes itself.

use std::pin::Pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;
use std::{fmt, io};

use orca_model::id::{NodeId, ReplicaId};
use tokio::io::{AsyncRead, AsyncWrite};
use tokio::runtime::Handle;

/// The error of [`MeshConnector::connect`] while the other node restarts. Nothing was sent, and waiting helps.
pub const RESTARTING: io::ErrorKind = io::ErrorKind::ResourceBusy;
/// How long a request waits for a restarting node if no other node has a replica.
pub const RESTART_WAIT_MAX: Duration = Duration::from_secs(15);

/// Permission to reuse connections to one process of another node. It is revoked when that process drains or has been
/// replaced: under steady traffic, a pooled connection would otherwise be in use until the process cuts it.
#[derive(Debug, Clone, Default)]
pub struct Lease(Arc<AtomicBool>);

impl Lease {
    pub fn revoke(&self) {
        self.0.store(true, Ordering::Relaxed);
    }

    pub fn is_revoked(&self) -> bool {
        self.0.load(Ordering::Relaxed)
    }
}

/// The kind of traffic on a connection to a replica.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
pub enum Channel {
    /// The bytes of one TCP connection. An end of one direction is a half-close; an error is a reset.
    Stream,
    /// UDP datagrams of one client, each after its length (two bytes, big-endian).
    Datagrams,
}

pub trait Duplex: AsyncRead + AsyncWrite + Send + Unpin {}

impl<T: AsyncRead + AsyncWrite + Send + Unpin> Duplex for T {}

pub type Connecting<'a> = Pin<Box<dyn Future<Output = io::Result<Box<dyn Duplex>>> + Send + 'a>>;

pub trait MeshConnector: fmt::Debug + Send + Sync + 'static {
    /// Connects to a replica on another node. That node knows the replica's address, and refuses the connection if the
    /// replica is not, or no longer, there. `port` selects one of several ports; the default is the replica's primary
    /// port.
    fn connect(&self, node: NodeId, replica: ReplicaId, channel: Channel, port: Option<u16>) -> Connecting<'_>;

    /// The lease for the next connection to this node. Without one, a connection can always be reused.
    fn lease(&self, _node: NodeId) -> Option<Lease> {
        None
    }

    /// The runtime that drives the connections. A task on it reads and writes them without waking another thread.
    fn runtime(&self) -> Option<Handle> {
        None
    }
}

/// The implementation for a node without a mesh.
#[derive(Debug, Clone, Copy, Default)]
pub struct NoMesh;

impl MeshConnector for NoMesh {
    fn connect(&self, _: NodeId, _: ReplicaId, _: Channel, _: Option<u16>) -> Connecting<'_> {
        let error = io::Error::new(io::ErrorKind::HostUnreachable, "this node is not connected to other nodes");
        Box::pin(std::future::ready(Err(error)))
    }
}
