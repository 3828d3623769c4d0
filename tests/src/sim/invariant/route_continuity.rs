//! Simulator invariant: a route stays served during deploys, and while it moves between services.

use orca_model::collections::SortedMap;
use orca_model::command::Command;
use orca_model::command::step::Step;
use orca_model::id::ServiceName;
use orca_model::report::replica::Phase;
use orca_model::route::{RouteKey, Tables};
use orca_model::state::PlacementState;

use crate::sim::World;

/// A served route stays served while its service has a ready replica, old or new, regardless of any deploy and
/// whether it becomes ready.
pub fn check(world: &mut World) {
    let Some(tables) = newest_tables(world) else { return };

    let served: SortedMap<RouteKey, ServiceName> = tables
        .routes
        .iter()
        .filter(|(_, service)| tables.services.get(*service).is_some_and(|upstream| !upstream.backends.is_empty()))
        .map(|(route, service)| (route.clone(), service.clone()))
        .collect();

    for (route, previous_owner) in &world.invariants.served_routes {
        // A more general route may serve it instead.
        let is_served = served.keys().any(|other| other.0.covers(&route.0));
        // The requests of a service that falls asleep are held, which the workload `sleep` checks.
        let is_held = world.state.services.get(previous_owner).is_some_and(|deployed| deployed.sleep_phase().is_some());
        if !is_served && !is_held && can_serve(world, previous_owner) && is_route_desired(world, route, previous_owner)
        {
            let new_owner = tables.routes.get(route).map_or("nobody".to_owned(), ServiceName::to_string);
            world.fail(&format!(
                "{} was answered by {previous_owner}, which could, and is left to {new_owner}",
                route.0
            ));
        }
    }

    world.invariants.served_routes = served;
}

/// A service whose routes have moved to another is not removed before that one is ready, unless
/// a service needs its volume in order to start.
pub fn check_drains(world: &World, command: &Command) {
    let Command::ApplyPlan { steps, .. } = command else { return };
    let Some(tables) = newest_tables(world) else { return };
    for step in steps {
        let Step::Drain { replica } = step else { continue };
        let Some(name) = world.state.placements.get(replica).map(|placement| &placement.service) else { continue };
        let is_handing_over = world.state.services[name].removal.is_some_and(|removal| removal.awaits_route_handover)
            && world.state.waiting_writers(name).next().is_none();
        let awaited =
            tables.routes.iter().find(|(route, owner)| *owner == name && is_route_desired(world, route, name));

        if is_handing_over && let Some((route, _)) = awaited {
            world.fail(&format!("{replica} drains, and nobody else answers {} yet", route.0));
        }
    }
}

/// The leader's newest routing tables, if they were built from the newest state.
fn newest_tables(world: &World) -> Option<&Tables> {
    let leader = world.leader.as_ref().filter(|leader| leader.state().generation == world.state.generation)?;
    leader.desired_states().values().map(|desired| &desired.tables).max_by_key(|tables| tables.number)
}

/// Whether the service has a replica that may get requests, and is neither scaled to zero nor being removed outright.
fn can_serve(world: &World, service: &ServiceName) -> bool {
    let Some(leader) = &world.leader else { return false };
    let Some(deployed) = world.state.services.get(service) else { return false };
    let should_serve = match deployed.removal {
        Some(removal) => removal.awaits_route_handover,
        None => deployed.desired_replicas() > 0,
    };

    should_serve
        && world.state.placements_of(service).any(|(id, placement)| {
            placement.state == PlacementState::Serve
                && !leader.inventory().is_unreachable(placement.node, world.now)
                && leader
                    .inventory()
                    .replica(placement.node, id)
                    .is_some_and(|report| report.phase == Phase::Ready && report.service_address().is_some())
        })
}

/// Whether a service has the route, another service's newest revision requests it, or its previous owner may return to
/// a revision that has it. A route that only an abandoned revision requested is dropped with that revision.
fn is_route_desired(world: &World, RouteKey(route): &RouteKey, previous_owner: &ServiceName) -> bool {
    world.state.services.iter().filter(|(_, deployed)| deployed.removal.is_none()).any(|(name, deployed)| {
        let other = match name == previous_owner {
            true => deployed.settled.filter(|_| deployed.rollout.is_some()),
            false => deployed.revisions.keys().next_back().copied(),
        };
        let revisions = [Some(deployed.target), other].into_iter().flatten();
        let mut records = revisions.filter_map(|revision| deployed.revisions.get(&revision));
        records.any(|record| record.spec.routes.contains(route))
    })
}
