//! Decides which services need no planning. A service is *steady* if its last plan was empty and stays empty until one
//! of its [inputs](super::changes) changes: nothing about it depends on the time, on traffic or on another service. All
//! other services are *active*, and are planned in every decision.

use orca_model::id::{ReplicaId, ServiceName};
use orca_model::report::replica::Phase;
use orca_model::state::moves::Move;
use orca_model::state::{DeployedService, Placement, PlacementState};

use crate::attempts::next_retry_at;
use crate::view::View;

/// Whether a service whose plan is empty is steady.
pub fn is_steady(view: View<'_>, name: &ServiceName, deployed: &DeployedService) -> bool {
    let DeployedService {
        target,
        settled,
        rollout,
        removal,
        receipts,
        schedules,
        attempts,
        is_down,
        // These start no timer and refer to no other service.
        revisions: _,
        stopped: _,
        data_node: _,
        address_index: _,
        maintenance: _,
        autoscaled: _,
        finished: _,
        withdrawn: _,
        updates: _,
        sleep: _,
    } = deployed;

    // A revision that has settled no longer waits for dependencies, or for removed services that share its volumes.
    let is_rolled_out = *settled == Some(*target) && rollout.is_none() && removal.is_none();
    let has_open_receipt = receipts.back().is_some_and(|receipt| receipt.after.is_none());
    let has_runs = deployed.spec().job.is_some()
        || !schedules.is_empty()
        || attempts.active().next().is_some()
        || next_retry_at(deployed).is_some();
    let is_moving = view.state.moves.get(name).is_some_and(|moves| moves.iter().any(Move::is_open));
    // A standby is replaced after a delay, and waits for capacity that other services release.
    let has_standby = deployed.spec().standby;
    if !is_rolled_out || has_standby || has_open_receipt || has_runs || is_moving || *is_down {
        return false;
    }

    let mut placements = view.state.placements_of(name).peekable();
    (placements.peek().is_some() || deployed.desired_replicas() == 0)
        && placements.all(|(replica, placement)| is_healthy(view, replica, placement))
}

fn is_healthy(view: View<'_>, replica: ReplicaId, placement: &Placement) -> bool {
    let View { state, inventory, now, .. } = view;
    let node = placement.node;
    let is_node_up = state.nodes.get(&node).is_some_and(|record| !record.dead)
        && !inventory.is_unreachable(node, now)
        && !inventory.is_shutting_down(node);
    let report = inventory.replica(node, replica);

    is_node_up
        && placement.state == PlacementState::Serve
        && report.is_some_and(|report| report.phase == Phase::Ready && report.current_error.is_none())
}
