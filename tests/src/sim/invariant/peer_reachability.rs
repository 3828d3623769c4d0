//! Simulator invariant: a node that only the leader cannot reach keeps serving its peers.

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
