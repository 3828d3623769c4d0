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
    /// A replica on another node, reached through the mesh: the Orca processes of both nodes relay the connection.
    Mesh(NodeId),
    /// A replica on another node, reached at its address through the WireGuard or VXLAN tunnel. The mesh is the
    /// fallback.
    Tunnel(NodeId, SocketAddr),
}

impl Target {
    pub fn for_backend(backend: &route::Backend) -> Target {
        match backend.location {
            BackendLocation::Local(address) => Target::Address(address),
            BackendLocation::Module => Target::Module,
            BackendLocation::Remote(node) => {
                backend.overlay_address.map_or(Target::Mesh(node), |address| Target::Tunnel(node, address))
            }
        }
    }

    /// The replica's node, if it is remote.
    pub fn node(self) -> Option<NodeId> {
        match self {
            Target::Mesh(node) | Target::Tunnel(node, _) => Some(node),
            Target::Address(_) | Target::Module => None,
        }
    }

    /// The container's address, if packets from this node reach it.
    pub fn address(self) -> Option<SocketAddr> {
        match self {
            Target::Address(address) | Target::Tunnel(_, address) => Some(address),
            Target::Module | Target::Mesh(_) => None,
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
            Target::Mesh(_) => f.write_str("another node"),
            Target::Tunnel(_, address) => write!(f, "{address} on another node"),
        }
    }
}
