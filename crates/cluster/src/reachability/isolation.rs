//! Decides whether a node fails its health path because it is isolated, so that a load balancer prefers the other nodes.
//!
//! A node is isolated if it reaches no peer on any path. The loss of a quorum is no reason by itself: it affects all nodes,
//! and they keep serving. With fewer than three voters, the survivor of a failure cannot tell that it is the survivor. It
//! may be the only node left, so it fails the check only if it serves no route at all.

use orca_model::id::ServiceName;
use orca_model::route::{Backend, BackendLocation, Tables};

use super::Reachability;

/// Whether the node with these tables must fail its health path. `has_leader` is whether it has a session with the leader.
pub fn fails_health_path(tables: &Tables, reachability: &Reachability, has_leader: bool) -> bool {
    let has_health_path = tables.ingress.as_ref().is_some_and(|ingress| ingress.settings.health_path.is_some());
    has_health_path && is_isolated_from_routes(tables, reachability, has_leader)
}

/// Whether the node is isolated and its clients are better served by another node.
pub fn is_isolated_from_routes(tables: &Tables, reachability: &Reachability, has_leader: bool) -> bool {
    if tables.mesh_peers.is_empty() || !tables.mesh_peers.keys().all(|node| reachability.peer(*node).is_down()) {
        return false;
    }

    let mut services = tables.routes.values();
    if tables.ingress.as_ref().is_some_and(|ingress| ingress.has_three_voters) {
        // A firewall that blocks only the mesh would otherwise fail the check on all nodes.
        !has_leader && services.any(|service| is_only_remote(tables, service))
    } else {
        !tables.routes.is_empty() && !services.any(|service| backends(tables, service).iter().any(is_local))
    }
}

/// A service without any replica does not count, because no other node serves it either.
fn is_only_remote(tables: &Tables, service: &ServiceName) -> bool {
    let backends = backends(tables, service);
    !backends.is_empty() && !backends.iter().any(is_local)
}

fn backends<'a>(tables: &'a Tables, service: &ServiceName) -> &'a [Backend] {
    tables.services.get(service).map(|upstream| upstream.backends.as_slice()).unwrap_or_default()
}

fn is_local(backend: &Backend) -> bool {
    match backend.location {
        BackendLocation::Local(_) | BackendLocation::Module => true,
        BackendLocation::Remote(_) => false,
    }
}
