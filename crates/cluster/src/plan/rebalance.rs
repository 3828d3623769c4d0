//! The plan of `orca rebalance`: which replicas move to which nodes, and why others cannot move.
//!
//! A replica moves if the scheduler ranks another node clearly better than the present one. Moves that spread a service
//! come first; then replicas leave the most loaded node one at a time. Planning ends when no replica has a better node,
//! so the plan after a successful rebalance is empty. `rollout/moves.rs` carries out the moves.

use std::cmp::Reverse;

use orca_model::collections::StableSort as _;
use orca_model::id::{NodeId, ReplicaId, ServiceName};
use orca_model::report::replica::Phase;
use orca_model::spec::{PlacementStrategy, Service, VolumeSource};
use orca_model::state::{Availability, DeployedService, Placement, PlacementState};
use orca_model::status::rebalance::{NodeReplicas, PlannedMove, Rebalance, RebalanceBlocker, UnmovableReplica};

use super::job;
use crate::schedule::{Capacity, RelocationReason};
use crate::view::View;

/// A replica that may move, and its node in the plan so far.
struct MovableReplica<'a> {
    replica: ReplicaId,
    placement: &'a Placement,
    spec: &'a Service,
    node: NodeId,
}

pub fn plan(view: View<'_>) -> Rebalance {
    let state = view.state;
    let mut movable = Vec::new();
    let mut fixed = Vec::new();

    for (name, deployed) in &state.services {
        let blocker = service_blocker(view, name, deployed);
        for (replica, placement) in state.placements_of(name).filter(|(_, placement)| is_serving(placement)) {
            let is_drained =
                state.nodes.get(&placement.node).is_none_or(|node| node.availability != Availability::Serve);
            match blocker.clone().or(is_drained.then_some(RebalanceBlocker::NodeDrained)) {
                Some(reason) => fixed.push(unmovable(view, replica, placement, reason)),
                None => {
                    movable.push(MovableReplica { replica, placement, spec: deployed.spec(), node: placement.node })
                }
            }
        }
    }

    let mut capacity = Capacity::without_transient_load(view);
    relocate_until_balanced(&mut capacity, &mut movable, state.nodes.len());

    let mut moves = Vec::new();
    for &MovableReplica { replica, placement, spec, node } in &movable {
        if node != placement.node {
            let from = state.node_name(placement.node);
            let to = state.node_name(node);
            moves.push(PlannedMove { replica, service: placement.service.clone(), from, to, to_id: node });
        } else if let Some(refused) = capacity.refused_elsewhere(&placement.service, spec, node) {
            let refused = refused.into_iter().map(|(node, rejection)| (state.node_name(node), rejection)).collect();
            fixed.push(unmovable(view, replica, placement, RebalanceBlocker::NoOtherNode(refused)));
        }
    }

    let nodes = state.nodes.keys().filter(|id| !state.is_witness(**id)).map(|id| {
        let before = state.placements.values().filter(|placement| placement.node == *id && is_serving(placement));
        let before = before.count();
        let movable_before = movable.iter().filter(|candidate| candidate.placement.node == *id).count();
        let movable_after = movable.iter().filter(|candidate| candidate.node == *id).count();
        NodeReplicas { name: state.node_name(*id), before, after: before - movable_before + movable_after }
    });
    Rebalance { moves, unmovable: fixed, nodes: nodes.collect() }
}

fn unmovable(view: View<'_>, replica: ReplicaId, placement: &Placement, reason: RebalanceBlocker) -> UnmovableReplica {
    UnmovableReplica { replica, service: placement.service.clone(), node: view.state.node_name(placement.node), reason }
}

fn is_serving(placement: &Placement) -> bool {
    placement.state == PlacementState::Serve
}

/// Why no replica of this service can move.
pub(super) fn service_blocker(
    view: View<'_>,
    name: &ServiceName,
    deployed: &DeployedService,
) -> Option<RebalanceBlocker> {
    let spec = deployed.spec();
    let local_mount = spec.volumes.iter().find_map(|volume| match &volume.source {
        VolumeSource::Named(name) => Some(RebalanceBlocker::Volume(name.clone())),
        VolumeSource::Host(path) => Some(RebalanceBlocker::HostPath(path.clone())),
        VolumeSource::Nfs(_) => None,
    });
    if local_mount.is_some() {
        return local_mount;
    }

    if let Some((volume, _)) = view.state.detected_volumes(name, spec).next() {
        return Some(RebalanceBlocker::Volume(volume.volume.clone()));
    }

    let serving: Vec<_> = view.state.placements_of(name).filter(|(_, placement)| is_serving(placement)).collect();
    let blockers = [
        (spec.placement.node.is_some(), RebalanceBlocker::Pinned),
        // `binpack` replicas would follow the replicas that leave their node, and planning would not terminate.
        (spec.placement.strategy == PlacementStrategy::Binpack, RebalanceBlocker::Binpack),
        (spec.stops_before_replacement(), RebalanceBlocker::Recreate),
        (deployed.removal.is_some(), RebalanceBlocker::Removal),
        (deployed.rollout.is_some(), RebalanceBlocker::Rollout),
        (
            serving.len() != deployed.desired_replicas() as usize
                || !serving.iter().all(|(id, placement)| is_ready(view, deployed, *id, placement)),
            RebalanceBlocker::NotReady,
        ),
    ];

    let first = blockers.into_iter().find_map(|(applies, blocker)| applies.then_some(blocker));
    first.or_else(|| job::missing_dependency(view, name, deployed).map(RebalanceBlocker::Dependency))
}

fn is_ready(view: View<'_>, deployed: &DeployedService, id: ReplicaId, placement: &Placement) -> bool {
    placement.revision == deployed.template()
        && !view.inventory.is_unreachable(placement.node, view.now)
        && view.inventory.replica(placement.node, id).is_some_and(|report| report.phase == Phase::Ready)
}

/// Relocates replicas until none has a better node. Each move improves the spread of one service, or keeps it and
/// lowers the higher load of its two nodes, so this terminates long before the iteration limit.
fn relocate_until_balanced<'a>(capacity: &mut Capacity<'a>, movable: &mut [MovableReplica<'a>], node_count: usize) {
    for candidate in movable.iter_mut().rev() {
        relocate(capacity, candidate, RelocationReason::Spread);
    }

    for _ in 0..movable.len() * node_count {
        // The newest replica moves first, because it has the fewest sessions and the coldest caches.
        movable.stable_sort_by_cached_key(|candidate| Reverse((capacity.load(candidate.node), candidate.replica)));
        if !movable.iter_mut().any(|candidate| relocate(capacity, candidate, RelocationReason::SpreadOrLoad)) {
            break;
        }
    }

    movable.stable_sort_by(|a, b| (&a.placement.service, a.replica).cmp(&(&b.placement.service, b.replica)));
}

/// Moves a replica to a better node in the plan. Returns whether there was one.
fn relocate<'a>(capacity: &mut Capacity<'a>, candidate: &mut MovableReplica<'a>, reason: RelocationReason) -> bool {
    let placement: &'a Placement = candidate.placement;
    let better = capacity.relocate(&placement.service, candidate.spec, candidate.node, reason);
    candidate.node = better.unwrap_or(candidate.node);
    better.is_some()
}
