//! Simulator invariant: a GPU is assigned to one container at a time.

use orca_model::collections::SortedMap;

use crate::sim::World;

/// Two running containers of one node never have the same GPU, and a container has only GPUs of its node.
pub fn check(world: &World) {
    for (id, node) in &world.nodes {
        let mut replica_by_gpu = SortedMap::new();
        for (replica, container) in
            node.runtime.containers.iter().filter(|(_, container)| container.running_since.is_some())
        {
            for gpu in &container.gpus {
                if node.gpus.iter().all(|installed| installed.id != *gpu) {
                    world.fail(&format!("{replica} has GPU {gpu}, which is not on {id}"));
                }
                if let Some(other) = replica_by_gpu.insert(gpu, replica) {
                    world.fail(&format!("{replica} and {other} on {id} both have GPU {gpu}"));
                }
            }
        }
    }
}
