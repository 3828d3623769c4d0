//! Simulator invariant: one-off runs start once and do not overlap.

use orca_model::collections::SortedMap;
use orca_model::id::ReplicaId;
use orca_model::state::attempt::AttemptPurpose;

use crate::sim::World;

/// A one-off run starts only once, despite any crash. No two attempts of one job, or of one service's release
/// command, run concurrently anywhere.
pub fn check(world: &World) {
    let mut running: SortedMap<_, ReplicaId> = SortedMap::new();
    for (id, node) in &world.nodes {
        for (replica, container) in
            node.runtime.containers.iter().filter(|(_, container)| container.one_off_exit_code.is_some())
        {
            if container.start_count > 1 {
                world.fail(&format!(
                    "{replica} on {id} was to run once, and was started {} times",
                    container.start_count
                ));
            }

            let deployed = world.state.services.get(&container.service);
            let purpose = deployed.and_then(|deployed| deployed.attempts.of(*replica)).map(|attempt| &attempt.purpose);
            let is_exclusive = matches!(purpose, Some(AttemptPurpose::Release | AttemptPurpose::Job { .. }));
            if container.running_since.is_some()
                && is_exclusive
                && let Some(other) = running.insert(&container.service, *replica)
            {
                world.fail(&format!("{replica} and {other} of {} run at the same time", container.service));
            }
        }
    }
}
