//! The location of a replica, as seen from this node.

use std::fmt;
use std::net::SocketAddr;

use orca_model::id::NodeId;
use orca_model::route;
use orca_model::route::BackendLocation;

/// How this node reaches a replica.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Target {
    Address(SocketAddr),
    /// A Wasm module, which runs in this process.
    Module,
    /// A replica on another node, reached through the mesh.
    Via(NodeId),
    /// A replica on another node, reached at its address through the tunnel. The mesh is the fallback.
    Routed(NodeId, SocketAddr),
}

impl Target {
    pub fn of(backend: &route::Backend) -> Target {
        match backend.reach {
            BackendLocation::Local(address) => Target::Address(address),
            BackendLocation::Module => Target::Module,
            BackendLocation::Remote(node) => {
                backend.routed.map_or(Target::Via(node), |address| Target::Routed(node, address))
            }
        }
    }

    /// The replica's node, if it is remote.
    pub fn node(self) -> Option<NodeId> {
        match self {
            Target::Via(node) | Target::Routed(node, _) => Some(node),
            Target::Address(_) | Target::Module => None,
        }
    }

    /// The container's address, if packets from this node reach it.
    pub fn address(self) -> Option<SocketAddr> {
        match self {
            Target::Address(address) | Target::Routed(_, address) => Some(address),
            Target::Module | Target::Via(_) => None,
        }
    }

    /// Whether the replica is known to declare no port, so that it cannot receive HTTP requests.
    pub fn is_portless(self) -> bool {
        self.address().is_some_and(|address| address.port() == 0)
    }
}

impl fmt::Display for Target {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Target::Address(address) => address.fmt(f),
            Target::Module => f.write_str("this process"),
            Target::Via(_) => f.write_str("another node"),
            Target::Routed(_, address) => write!(f, "{address} on another node"),
        }
    }
}
