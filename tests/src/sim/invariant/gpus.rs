use std::collections::BTreeMap;

use crate::sim::World;

/// (29) Two running containers of one node never have the same GPU, and a container has only GPUs of its node.
pub fn check(world: &World) {
    for (id, node) in &world.nodes {
        let mut holders = BTreeMap::new();
        for (replica, container) in node.runtime.containers.iter().filter(|(_, it)| it.running.is_some()) {
            for gpu in &container.gpus {
                if node.gpus.iter().all(|own| own.id != *gpu) {
                    world.broken(&format!("{replica} has GPU {gpu}, which is not on {id}"));
                }
                if let Some(other) = holders.insert(gpu, replica) {
                    world.broken(&format!("{replica} and {other} on {id} both have GPU {gpu}"));
                }
            }
        }
    }
}
