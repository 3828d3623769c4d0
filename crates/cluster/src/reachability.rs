//! The one definition of whether a node reaches a peer. Routing, connection resets and the health path all read it.
//!
//! There are two paths to a peer, and each has its own probes. The peer's Orca process responds over the *mesh*, and its
//! kernel responds through the *tunnel*. A peer that responds only through the tunnel still runs its containers, but
//! does not supervise them.
//!
//! A node computes the value from its own probes, and the leader computes the same value from that node's report.

pub mod isolation;
pub mod primary;
#[cfg(test)]
mod tests;
pub mod withdrawal;

use std::net::SocketAddr;
use std::sync::Arc;

use orca_model::collections::{SortedMap, SortedSet};
use orca_model::id::{NodeId, ReplicaId};
use orca_model::network::overlay::TunnelPeer;
use orca_model::report::network::PeerPathKind;
use orca_model::report::peers::{LinkStatus, PeerLink};
use orca_model::report::replica::HostFacts;
use orca_model::route::{Backend, BackendLocation, Tables};

/// The result of the probes on one path.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub enum PathStatus {
    /// The path is not probed, or has no result yet.
    #[default]
    Unknown,
    Up,
    Down,
}

/// How one node reaches one peer.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub struct PeerReachability {
    pub mesh: PathStatus,
    pub tunnel: PathStatus,
}

/// How one node reaches each of its peers.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct Reachability {
    mesh: SortedMap<NodeId, PathStatus>,
    /// The peers that respond through the tunnel; `None` if the node has no tunnel.
    tunnel_peers: Option<SortedSet<NodeId>>,
}

impl PeerReachability {
    /// Whether the peer responds on neither path.
    pub fn is_down(self) -> bool {
        self.mesh == PathStatus::Down && self.tunnel != PathStatus::Up
    }
}

impl Reachability {
    /// `tunnel_peers` are the peers that respond through the tunnel, or `None` if the node has no tunnel.
    pub fn new(links: &[PeerLink], tunnel_peers: Option<SortedSet<NodeId>>) -> Reachability {
        let mesh = links.iter().map(|link| (link.node, mesh_status(&link.status))).collect();
        Reachability { mesh, tunnel_peers }
    }

    /// The value of the node that reported these facts. A report does not distinguish a closed tunnel from a blocked one.
    pub fn from_facts(facts: &HostFacts) -> Reachability {
        let tunnel_peers = facts.network.peers.iter().filter_map(|(node, path)| match path.kind {
            PeerPathKind::Wireguard | PeerPathKind::Vxlan => Some(*node),
            PeerPathKind::Mesh => None,
        });
        Reachability::new(&facts.peers, Some(tunnel_peers.collect()))
    }

    pub fn peer(&self, node: NodeId) -> PeerReachability {
        let tunnel = match &self.tunnel_peers {
            None => PathStatus::Unknown,
            Some(peers) if peers.contains(&node) => PathStatus::Up,
            Some(_) => PathStatus::Down,
        };
        PeerReachability { mesh: self.mesh.get(&node).copied().unwrap_or_default(), tunnel }
    }

    /// Selects the mesh for the replicas on peers that the tunnel does not reach, by clearing their overlay addresses.
    pub fn select_paths(&self, tables: &mut Arc<Tables>) {
        // Tables and services that need no change stay shared.
        if !tables.services.values().flat_map(|upstream| upstream.replicas()).any(|backend| self.needs_mesh(backend)) {
            return;
        }

        for upstream in Arc::make_mut(tables).services.values_mut() {
            if !upstream.replicas().any(|backend| self.needs_mesh(backend)) {
                continue;
            }
            for backend in Arc::make_mut(upstream).replicas_mut().filter(|backend| self.needs_mesh(backend)) {
                backend.overlay_address = None;
            }
        }
    }

    /// Whether a backend has an overlay address that the tunnel does not reach.
    fn needs_mesh(&self, backend: &Backend) -> bool {
        backend.overlay_address.is_some()
            && !matches!(backend.location, BackendLocation::Remote(node) if self.peer(node).tunnel == PathStatus::Up)
    }

    /// The peers that the tunnel does not reach and that have no replica in the tables.
    /// Neither condition alone is enough: connections outlast a blocked tunnel, and a restart of Orca.
    pub fn lost_peers(&self, tables: &Tables) -> Vec<TunnelPeer> {
        let peers = tables.overlay.iter().flat_map(|overlay| &overlay.peers);
        peers
            .filter(|(node, _)| self.peer(**node).tunnel == PathStatus::Down && !has_backend_on(tables, **node))
            .map(|(_, peer)| *peer)
            .collect()
    }
}

/// The overlay addresses of the ready pinned replicas on each other node. A node reports them, so that a new leader can
/// keep routing to a node from which it has no report.
pub fn pinned_addresses(tables: &Tables) -> SortedMap<NodeId, SortedMap<ReplicaId, SocketAddr>> {
    let mut addresses: SortedMap<NodeId, SortedMap<ReplicaId, SocketAddr>> = SortedMap::new();
    let pinned_services = tables.services.values().filter(|upstream| upstream.is_pinned);

    for backend in pinned_services.flat_map(|upstream| &upstream.backends) {
        if let BackendLocation::Remote(node) = backend.location
            && let Some(address) = backend.overlay_address
        {
            addresses.entry(node).or_default().insert(backend.replica, address);
        }
    }

    addresses
}

fn mesh_status(status: &LinkStatus) -> PathStatus {
    match status {
        LinkStatus::Unknown => PathStatus::Unknown,
        LinkStatus::Reachable => PathStatus::Up,
        LinkStatus::Unreachable { .. } => PathStatus::Down,
    }
}

fn has_backend_on(tables: &Tables, node: NodeId) -> bool {
    let mut backends = tables.services.values().flat_map(|upstream| &upstream.backends);
    backends.any(|backend| backend.location == BackendLocation::Remote(node))
}
