//! Simulator invariant: a service with `exclusive = true` has at most one running replica.

use crate::sim::World;

/// A replica of an exclusive revision never runs beside another replica of its service, whether or not the leader knows
/// of that one. An operator who removes a node declares that it is off, so its containers do not count.
pub fn check(world: &mut World) {
    for (id, placement) in &world.state.placements {
        let record = world.state.services[&placement.service].revisions.get(&placement.revision);
        if record.is_some_and(|record| record.spec.exclusive) {
            world.invariants.exclusive_replicas.insert(*id);
        }
    }

    let members = world.nodes.values().filter(|node| world.state.nodes.contains_key(&node.id));
    let running = members
        .flat_map(|node| &node.runtime.containers)
        .filter(|(_, container)| container.running_since.is_some() && container.one_off_exit_code.is_none());

    for (id, container) in running.clone().filter(|(id, _)| world.invariants.exclusive_replicas.contains(*id)) {
        let service = &container.service;
        if let Some((other, _)) = running.clone().find(|(other, second)| *other != id && second.service == *service) {
            world.fail(&format!("{id} of {service} is exclusive, but runs beside {other}:\n{}", world.describe()));
        }
    }
}
