//! Simulator invariant: a node that only the leader cannot reach keeps serving its peers, and a pinned replica keeps
//! serving while the tunnel reaches it.

use orca_model::id::{NodeId, ServiceName};

use crate::sim::World;

/// While only the leader is cut off from a node, the peers that reach the node keep it among their mesh peers and keep
/// a route to each service.
pub fn check(world: &World, peers: &[NodeId], cut_node: NodeId, services: &[&ServiceName]) {
    for peer in peers {
        let tables = &world.nodes[peer].tables;
        if !tables.mesh_peers.contains_key(&cut_node) {
            world.fail(&format!("{peer} reaches {cut_node}, which is missing from its mesh"));
        }

        for service in services {
            if tables.services.get(*service).is_none_or(|upstream| upstream.backends.is_empty()) {
                world
                    .fail(&format!("{peer} reaches {cut_node} and has no replica of {service}:\n{}", world.describe()));
            }
        }
    }
}

/// While only Orca hangs on the node of a pinned service, every other node routes to it through the tunnel.
pub fn check_pinned(world: &World, hanging: NodeId, service: &ServiceName) {
    for node in world.nodes.values().filter(|node| node.id != hanging) {
        let mut backends = node.tables.services.get(service).into_iter().flat_map(|upstream| &upstream.backends);
        if !backends.any(|backend| backend.overlay_address.is_some()) {
            world.fail(&format!("{} has no route to {service} on {hanging}:\n{}", node.id, world.describe()));
        }
    }
}
