//! The plan of `orca rebalance`: which replicas move to which nodes, and why others cannot move.
//!
//! A replica moves if the scheduler ranks another node clearly better than the present one. Moves that spread a service come
//! first; then the most loaded node gives up one replica at a time. Planning ends when no replica has a better node, so
//! the plan after a successful rebalance is empty. `rollout/moves.rs` carries out the moves.

use std::cmp::Reverse;
use std::collections::BTreeMap;
use std::fmt;

use serde::{Deserialize, Serialize};

use super::job;
use super::schedule::RelocationReason;
use super::schedule::Capacity;
use crate::id::{Label, NodeId, ReplicaId, ServiceName};
use crate::replica::Phase;
use crate::spec::{Service, VolumeSource};
use crate::state::Deployed;
use crate::state::Availability;
use crate::state::Placement;
use crate::state::PlacementState;
use crate::view::View;
use crate::waiting::NodeRejection;

#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
pub struct Rebalance {
    pub moves: Vec<PlannedMove>,
    /// Replicas that cannot move. Those that merely have no better node are not listed.
    pub fixed: Vec<Fixed>,
    pub nodes: Vec<NodeReplicas>,
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct PlannedMove {
    pub replica: ReplicaId,
    pub service: ServiceName,
    pub from: String,
    pub to: String,
    pub to_id: NodeId,
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Fixed {
    pub replica: ReplicaId,
    pub service: ServiceName,
    pub node: String,
    pub reason: RebalanceObstacle,
}

/// The number of serving replicas on a node.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct NodeReplicas {
    pub name: String,
    pub before: usize,
    pub after: usize,
}

/// Why a replica cannot move.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum RebalanceObstacle {
    Volume(Label),
    HostPath(String),
    Pinned,
    /// The old replica would have to stop before the new one starts.
    Recreate,
    Rollout,
    Removal,
    NotReady,
    Dependency(Label),
    NodeDrained,
    /// Every other node refuses it; by node name.
    NoOtherNode(BTreeMap<String, NodeRejection>),
}

/// A replica that may move, and its node in the plan so far.
struct Movable<'a> {
    replica: ReplicaId,
    placement: &'a Placement,
    spec: &'a Service,
    node: NodeId,
}

impl Rebalance {
    /// The new node of each replica that moves.
    pub fn targets(&self) -> BTreeMap<ReplicaId, NodeId> {
        self.moves.iter().map(|planned| (planned.replica, planned.to_id)).collect()
    }
}

impl fmt::Display for RebalanceObstacle {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            RebalanceObstacle::Volume(name) => write!(f, "its volume `{name}` is on this node"),
            RebalanceObstacle::HostPath(path) => write!(f, "it mounts the host path {path}"),
            RebalanceObstacle::Pinned => f.write_str("it is pinned to this node"),
            RebalanceObstacle::Recreate => f.write_str("it must stop before its successor starts, which would interrupt it"),
            RebalanceObstacle::Rollout => f.write_str("a rollout is in progress"),
            RebalanceObstacle::Removal => f.write_str("the service is being removed"),
            RebalanceObstacle::NotReady => f.write_str("not all replicas of the service are ready"),
            RebalanceObstacle::Dependency(name) => write!(f, "it depends on `{name}`, which is not ready"),
            RebalanceObstacle::NodeDrained => f.write_str("its node is being drained"),
            RebalanceObstacle::NoOtherNode(refused) => {
                let reasons: Vec<String> = refused.iter().map(|(node, why)| format!("{node}: {why}")).collect();
                write!(f, "no other node can run it ({})", reasons.join("; "))
            }
        }
    }
}

pub fn plan(view: View<'_>) -> Rebalance {
    let state = view.state;
    let (mut movable, mut fixed) = (Vec::new(), Vec::new());
    let mut fix = |replica, placement: &Placement, reason| {
        let (service, node) = (placement.service.clone(), state.node_name(placement.node));
        fixed.push(Fixed { replica, service, node, reason });
    };
    for (name, deployed) in &state.services {
        let obstacle = obstacle(view, name, deployed);
        for (replica, placement) in state.placements_of(name).filter(|(_, placement)| is_serving(placement)) {
            let is_drained = state.nodes.get(&placement.node).is_none_or(|node| node.duty != Availability::Serve);
            match obstacle.clone().or(is_drained.then_some(RebalanceObstacle::NodeDrained)) {
                Some(reason) => fix(replica, placement, reason),
                None => movable.push(Movable { replica, placement, spec: deployed.spec(), node: placement.node }),
            }
        }
    }
    let mut room = Capacity::without_transient_load(view);
    improve(&mut room, &mut movable, state.nodes.len());

    let mut moves = Vec::new();
    for &Movable { replica, placement, spec, node } in &movable {
        if node != placement.node {
            let (from, to) = (state.node_name(placement.node), state.node_name(node));
            moves.push(PlannedMove { replica, service: placement.service.clone(), from, to, to_id: node });
        } else if let Some(refused) = room.refused_elsewhere(&placement.service, spec, node) {
            let refused = refused.into_iter().map(|(node, why)| (state.node_name(node), why)).collect();
            fix(replica, placement, RebalanceObstacle::NoOtherNode(refused));
        }
    }
    let counts = |id: &NodeId| {
        let before = state.placements.values().filter(|placement| placement.node == *id && is_serving(placement));
        let before = before.count();
        let movable_before = movable.iter().filter(|one| one.placement.node == *id).count();
        let movable_after = movable.iter().filter(|one| one.node == *id).count();
        NodeReplicas { name: state.node_name(*id), before, after: before - movable_before + movable_after }
    };
    Rebalance { moves, fixed, nodes: state.nodes.keys().map(counts).collect() }
}

fn is_serving(placement: &Placement) -> bool {
    placement.state == PlacementState::Serve
}

/// Why no replica of this service can move.
fn obstacle(view: View<'_>, name: &ServiceName, deployed: &Deployed) -> Option<RebalanceObstacle> {
    let spec = deployed.spec();
    if let Some(volume) = spec.volumes.first() {
        return Some(match &volume.source {
            VolumeSource::Named(name) => RebalanceObstacle::Volume(name.clone()),
            VolumeSource::Host(path) => RebalanceObstacle::HostPath(path.clone()),
        });
    }
    if let Some((volume, _)) = view.state.detected_volumes(name, spec).next() {
        return Some(RebalanceObstacle::Volume(volume.volume.clone()));
    }
    let serving: Vec<_> = view.state.placements_of(name).filter(|(_, placement)| is_serving(placement)).collect();
    let is_ready = |(id, placement): &(ReplicaId, &Placement)| {
        placement.revision == deployed.template()
            && !view.inventory.is_silent(placement.node, view.now)
            && view.inventory.replica(placement.node, *id).is_some_and(|report| report.phase == Phase::Ready)
    };
    let obstacles = [
        (spec.placement.node.is_some(), RebalanceObstacle::Pinned),
        (spec.is_swapped(), RebalanceObstacle::Recreate),
        (deployed.removal.is_some(), RebalanceObstacle::Removal),
        (deployed.rollout.is_some(), RebalanceObstacle::Rollout),
        (serving.len() != deployed.wanted() as usize || !serving.iter().all(is_ready), RebalanceObstacle::NotReady),
    ];
    let first = obstacles.into_iter().find_map(|(applies, obstacle)| applies.then_some(obstacle));
    first.or_else(|| job::missing_dependency(view, name, deployed).map(RebalanceObstacle::Dependency))
}

/// Relocates replicas until none has a better node. Each move improves the spread of one service, or keeps it and lowers
/// the higher load of its two nodes, so this ends long before the bound.
fn improve<'a>(room: &mut Capacity<'a>, movable: &mut [Movable<'a>], nodes: usize) {
    let relocate = |room: &mut Capacity<'a>, one: &mut Movable<'a>, improve| {
        let placement: &'a Placement = one.placement;
        let better = room.relocate(&placement.service, one.spec, one.node, improve);
        one.node = better.unwrap_or(one.node);
        better.is_some()
    };
    for one in movable.iter_mut().rev() {
        relocate(room, one, RelocationReason::Spread);
    }
    for _ in 0..movable.len() * nodes {
        // The youngest first: it has the fewest sessions and the coldest caches.
        movable.sort_by_cached_key(|one| Reverse((room.load(one.node), one.replica)));
        if !movable.iter_mut().any(|one| relocate(room, one, RelocationReason::SpreadOrLoad)) {
            break;
        }
    }
    movable.sort_by(|a, b| (&a.placement.service, a.replica).cmp(&(&b.placement.service, b.replica)));
}
