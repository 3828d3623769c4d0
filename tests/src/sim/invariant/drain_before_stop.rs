//! Simulator invariant: a replica is stopped only after its requests have finished or its drain timeout has expired.

use std::time::Duration;

use orca_cluster::reconciler::Task;
use orca_model::command::Command;
use orca_model::command::step::Step;
use orca_model::id::{NodeId, ReplicaId};
use orca_model::report::traffic::InFlight;
use orca_model::state::{Placement, PlacementState};

use super::rollout_availability::ready_count;
use crate::sim::{Node, World};

/// A decision that the leader made before a node became reachable again may still be executed this much later.
const DECISION_DELAY_MAX: Duration = Duration::from_secs(1);

/// When a replica that served is stopped, no proxy has a request in flight to it, or none could send it a new one
/// for the whole drain time. The same holds for TCP connections, unless no other replica was ready.
pub fn check(world: &World, node_id: NodeId, task: &Task) {
    let Task::Stop { replica, .. } = task else { return };
    // A replica that is restarted for failing liveness, or that is no longer in the state, was not drained.
    let Some(placement) = world.state.placements.get(replica) else { return };
    if !matches!(placement.state, PlacementState::Stop { .. }) {
        return;
    }

    // One-off runs never get requests, so they are not drained either.
    let service = world.state.services.get(&placement.service);
    if service.is_some_and(|deployed| deployed.attempts.of(*replica).is_some()) {
        return;
    }

    let Some(last_routed) = world.invariants.last_routed_at.get(replica) else {
        world.fail(&format!("{replica} on {node_id} is stopped and was never drained"));
    };

    let deployed = world.state.services.get(&placement.service);
    let timeout = deployed.map(|deployed| deployed.spec().deploy.drain_timeout).unwrap_or_default();
    let has_no_replacement = world.invariants.stopped_without_replacement.contains(replica);
    let per_node = world.nodes.values().filter_map(|node| node.runtime.in_flight().remove(replica));
    let in_flight: u32 = per_node.map(|in_flight| awaited_requests(&in_flight, has_no_replacement)).sum();
    let is_exempt = world.invariants.unawaited_drains.contains(replica)
        || world.now.since(world.invariants.last_outage) < DECISION_DELAY_MAX;

    if in_flight > 0 && world.now.since(*last_routed) < timeout && !is_exempt {
        let since = world.now.since(*last_routed).as_secs_f64();
        world.fail(&format!(
            "{replica} on {node_id} is stopped with {in_flight} requests in flight, {since:.1} s after it could get a new one"
        ));
    }
}

/// The requests that a drain waits for. Open connections do not count if no other replica could take them.
fn awaited_requests(in_flight: &InFlight, has_no_replacement: bool) -> u32 {
    if has_no_replacement { in_flight.requests - in_flight.connections } else { in_flight.requests }
}

/// Records the replicas that a proposal stops while the leader sees no other replica that can serve.
pub fn record_stops_without_replacement(world: &mut World, command: &Command) {
    let Command::ApplyPlan { steps, .. } = command else { return };
    for step in steps {
        let Step::Stop { replica, .. } = step else { continue };
        let Some(Placement { service, .. }) = world.state.placements.get(replica) else { continue };
        if world.state.services[service].desired_replicas() == 0 || ready_count(world, &world.state, service) == 0 {
            world.invariants.stopped_without_replacement.insert(*replica);
        }
    }
}

/// Records the last time at which the proxy of an available node could send new requests to each draining replica.
pub fn record_drains(world: &mut World) {
    if !world.nodes.values().all(|node| is_available(world, node)) {
        world.invariants.last_outage = world.now;
    }

    for (id, placement) in &world.state.placements {
        if matches!(placement.state, PlacementState::Serve | PlacementState::Prepare) {
            continue;
        }

        let is_routed = world.nodes.values().filter(|node| is_available(world, node)).any(|node| routes_to(node, *id));
        let last_routed = world.invariants.last_routed_at.entry(*id).or_insert(world.now);
        if is_routed {
            *last_routed = world.now;
        }

        // A failed engine delays the stop, possibly until the proxy that the leader could not wait for has returned.
        let is_delayed_during_outage = matches!(placement.state, PlacementState::Stop { .. })
            && world.nodes[&placement.node].runtime.engine_down
            && world.invariants.last_outage == world.now;
        if is_delayed_during_outage || world.state.nodes.get(&placement.node).is_none_or(|node| node.dead) {
            world.invariants.unawaited_drains.insert(*id);
        }
    }
}

/// Whether the node's agent runs, and is connected to the leader.
fn is_available(world: &World, node: &Node) -> bool {
    !node.cut_off
        && node.reconciler.is_some()
        && !world.leader.as_ref().is_some_and(|leader| leader.inventory().is_unreachable(node.id, world.now))
}

fn routes_to(node: &Node, replica: ReplicaId) -> bool {
    let mut backends = node.tables.services.values().flat_map(|upstream| &upstream.backends);
    backends.any(|backend| backend.replica == replica)
}
