//! The leader's part in the shutdown of a machine. A service whose replicas may overlap and are all there has one of them
//! replaced, as in a drain. The others stay placed on the node, which stops them when the leader has seen them drain.
//!
//! Nothing is stored: the shutdown is a fact in the node's reports, and ends with the first report of its next process.

use orca_model::collections::SortedMap;
use orca_model::desired::{DesiredState, ShutdownStep};
use orca_model::id::{NodeId, ReplicaId, ServiceName};
use orca_model::report::replica::Phase;
use orca_model::route::Tables;
use orca_model::spec::{Service, Strategy};
use orca_model::state::{DeployedService, Placement, PlacementState};

use super::removal::awaited_requests;
use super::standby::delays_shutdown;
use super::{Capacity, PlacedReplica, RolloutPass, is_exclusive};
use crate::plan::job;
use crate::view::View;

impl<'a> RolloutPass<'a> {
    /// Treats one replica on a machine that is shutting down as outdated, so that its successor starts on another node.
    pub(super) fn replace_before_shutdown(&mut self, desired: usize, capacity: &Capacity<'a>) {
        let inventory = self.view.inventory;
        let Some(index) = self.updated.iter().position(|replica| inventory.is_shutting_down(replica.placement.node))
        else {
            return;
        };

        // Once the successor is placed, it would otherwise be retired as the surplus replica.
        let has_successor = self.updated.len() > desired && !self.is_pinned && !self.is_stop_first();
        if !has_successor && !needs_successor(self.view, self.name, self.deployed, capacity) {
            return;
        }

        // While no replica is ready, this one is neither counted nor retired: it starts again after the boot, whereas
        // its successor may never work.
        let may_retire = desired == 0 || self.updated.iter().any(PlacedReplica::is_ready);
        let replica = self.updated.remove(index);
        if may_retire {
            self.outdated.push(replica);
        }
    }
}

/// The step of each replica on a machine that is shutting down. `sent` has the desired states that were last sent.
pub fn steps(
    view: View<'_>,
    tables: &Tables,
    sent: &SortedMap<NodeId, DesiredState>,
) -> SortedMap<ReplicaId, ShutdownStep> {
    let mut steps = SortedMap::new();
    if !view.state.nodes.keys().any(|node| view.inventory.is_shutting_down(*node)) {
        return steps;
    }

    let capacity = Capacity::new(view);
    for (name, deployed) in &view.state.services {
        let placements = view.state.placements_of(name);
        for (id, placement) in placements.filter(|(_, placement)| view.inventory.is_shutting_down(placement.node)) {
            let step = if view.inventory.is_withdrawn(placement.node, id) {
                if is_drained(view, id, placement, tables, sent) { ShutdownStep::Stop } else { ShutdownStep::Drain }
            } else if is_successor_starting(view, name)
                || needs_successor(view, name, deployed, &capacity)
                || delays_shutdown(view, name, placement)
            {
                ShutdownStep::AwaitSuccessor
            } else {
                ShutdownStep::Drain
            };
            steps.insert(id, step);
        }
    }

    steps
}

/// Whether every reachable proxy uses tables without the replica, and its requests have finished.
fn is_drained(
    view: View<'_>,
    id: ReplicaId,
    placement: &Placement,
    tables: &Tables,
    sent: &SortedMap<NodeId, DesiredState>,
) -> bool {
    // The step itself is a new desired state, which the node has yet to acknowledge.
    let previous = sent.get(&placement.node).and_then(|desired| desired.replicas.get(&id));
    if previous.is_some_and(|replica| replica.shutdown_step == Some(ShutdownStep::Stop)) {
        return true;
    }

    let upstreams = sent.values().filter_map(|desired| desired.tables.services.get(&placement.service));
    let is_listed = upstreams.flat_map(|upstream| &upstream.backends).any(|backend| backend.replica == id);
    let has_backends = tables.services.get(&placement.service).is_some_and(|upstream| !upstream.backends.is_empty());

    !is_listed && view.all_nodes_use_latest_tables() && awaited_requests(view, id, has_backends) == 0
}

/// Whether the service serves only on machines that are shutting down, and another node can run a replica meanwhile.
fn needs_successor<'a>(
    view: View<'a>,
    name: &'a ServiceName,
    deployed: &DeployedService,
    capacity: &Capacity<'a>,
) -> bool {
    let spec = deployed.spec();
    let is_serving = view.state.placements_of(name).any(|(id, placement)| view.serving_report(id, placement).is_some());
    let is_steady = deployed.rollout.is_none() && deployed.removal.is_none() && deployed.runnable_replicas() > 0;
    let may_overlap = !view.state.is_pinned(name)
        && !is_exclusive(view, name, deployed)
        && spec.deploy.strategy != Strategy::Recreate
        && !is_task(spec);

    is_serving
        && is_steady
        && may_overlap
        && remaining_replicas(view, name).is_empty()
        && job::missing_dependency(view, name, deployed).is_none()
        && capacity.clone().place(name, spec).is_ok()
}

/// Whether the service is meant to run to completion, so that a second copy would repeat its work.
fn is_task(spec: &Service) -> bool {
    !spec.is_server() && !spec.container.restart.is_always()
}

/// Whether no replica on the other nodes is ready, but one is starting and has not failed.
fn is_successor_starting(view: View<'_>, name: &ServiceName) -> bool {
    let mut is_starting = false;
    for (id, node) in remaining_replicas(view, name) {
        let report = view.inventory.replica(node, id);
        if report.is_some_and(|report| report.phase == Phase::Ready) {
            return false;
        }

        is_starting |= report.is_none_or(|report| {
            report.failures == 0
                && matches!(report.phase, Phase::Pending | Phase::Pulling | Phase::Creating | Phase::Starting)
        });
    }

    is_starting
}

/// The service's replicas on the reachable nodes that are not shutting down.
fn remaining_replicas(view: View<'_>, name: &ServiceName) -> SortedMap<ReplicaId, NodeId> {
    let remaining = view.state.placements_of(name).filter(|(_, placement)| {
        placement.state == PlacementState::Serve
            && !view.inventory.is_shutting_down(placement.node)
            && !view.inventory.is_unreachable(placement.node, view.now)
    });
    remaining.map(|(id, placement)| (id, placement.node)).collect()
}
