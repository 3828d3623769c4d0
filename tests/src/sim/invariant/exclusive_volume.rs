//! Simulator invariant: an exclusive volume has one user at a time.

use orca_model::collections::SortedMap;

use crate::sim::World;

/// Two running containers of one node never hold the same volume, unless they are of one revision that declares it shared.
/// Two replicas in the cluster state never hold volumes of one name on two nodes: only one of them would have the data.
/// A database with a standby has two copies, which `acknowledged_commits` checks.
/// Volumes that two different services share are checked in `data_safety`.
pub fn check(world: &World) {
    let mut node_by_volume = SortedMap::new();
    for (id, node) in &world.nodes {
        let mut replica_by_volume = SortedMap::new();
        for (replica, container) in
            node.runtime.containers.iter().filter(|(_, container)| container.running_since.is_some())
        {
            for volume in &container.volumes {
                if let Some(other) = replica_by_volume.insert((&container.service, volume), replica)
                    && !(container.shares_volumes && node.runtime.containers[other].revision == container.revision)
                {
                    world.fail(&format!("{replica} and {other} on {id} both hold {volume}"));
                }

                if world.state.placements.contains_key(replica)
                    && let Some(other) = node_by_volume.insert(volume, id)
                    && other != id
                    && !has_had_standby(world, volume)
                {
                    world.fail(&format!("{replica} on {id} and a replica on {other} both hold {volume}"));
                }
            }
        }
    }
}

fn has_had_standby(world: &World, volume: &str) -> bool {
    world.state.volumes.iter().any(|(name, record)| !record.standby.is_empty() && name.to_string() == volume)
}
