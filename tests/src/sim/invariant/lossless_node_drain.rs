//! Simulator invariant: a drained node is emptied without loss of replicas.

use std::time::Duration;

use orca_model::command::Command;
use orca_model::id::{NodeId, ReplicaId, ServiceName};
use orca_model::state::{Availability, PlacementState};

use crate::sim::World;

/// The time limit for emptying a node, which covers drain times and slow image pulls.
const SETTLE_TIMEOUT: Duration = Duration::from_secs(600);

/// Draining a node moves all its replicas to other nodes and costs no service a replica, except for services with
/// volumes there. Nothing moves when the node becomes active again.
pub fn check(world: &mut World) {
    let Some(node) = world.nodes.keys().next_back().copied().filter(|_| world.nodes.len() > 1) else { return };
    set_availability(world, node, Availability::Drain);
    world.check_settled();

    let state = &world.state;
    let pinned_services: Vec<_> = state.services_pinned_to(node).collect();

    let remaining = state.placements.iter().find(|(_, placement)| {
        let has_settled = state.services[&placement.service].settled.is_some();
        placement.node == node
            && has_settled
            && !pinned_services.contains(&&placement.service)
            && !is_waiting(world, &placement.service)
    });
    if let Some((replica, _)) = remaining {
        world.fail(&format!("{replica} is still on {node}, which is drained:\n{}", world.describe()));
    }

    let before = serving_replicas(world);
    set_availability(world, node, Availability::Serve);
    if serving_replicas(world) != before {
        world.fail(&format!("a node that takes replicas again makes others move:\n{}", world.describe()));
    }
}

/// Whether the leader reports that no replacement can start, for example because a dependency was removed.
fn is_waiting(world: &World, service: &ServiceName) -> bool {
    world.leader.as_ref().is_some_and(|leader| leader.waiting().contains_key(service))
}

/// The serving replicas and their nodes. One-off runs are excluded, because they follow their schedule.
fn serving_replicas(world: &World) -> Vec<(ReplicaId, NodeId)> {
    let serving = world.state.placements.iter().filter(|(_, placement)| placement.state == PlacementState::Serve);
    serving.map(|(id, placement)| (*id, placement.node)).collect()
}

fn set_availability(world: &mut World, node: NodeId, availability: Availability) {
    world.command(Command::SetNodeAvailability { node, availability });
    if !world.settle(SETTLE_TIMEOUT) {
        world.fail(&format!("it does not settle after {node} is to {availability:?}:\n{}", world.describe()));
    }
}
