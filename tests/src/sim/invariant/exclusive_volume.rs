use std::collections::BTreeMap;

use crate::sim::World;

/// (4) Two running containers of one node never hold the same volume, and two replicas that the state knows never hold
/// volumes of one name on two nodes: only one of them would have the data. Invariant 19 covers two services.
pub fn check(world: &World) {
    let mut everywhere = BTreeMap::new();
    for (id, node) in &world.nodes {
        let mut holders = BTreeMap::new();
        for (replica, container) in node.runtime.containers.iter().filter(|(_, c)| c.running.is_some()) {
            for volume in &container.volumes {
                if let Some(other) = holders.insert((&container.service, volume), replica) {
                    world.broken(&format!("{replica} and {other} on {id} both hold {volume}"));
                }
                if world.state.placements.contains_key(replica)
                    && let Some(other) = everywhere.insert(volume, id)
                    && other != id
                {
                    world.broken(&format!("{replica} on {id} and a replica on {other} both hold {volume}"));
                }
            }
        }
    }
}
