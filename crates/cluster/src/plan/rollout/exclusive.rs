//! The effect of `exclusive = true`: a replica starts only when every other replica of its service is known to have stopped.
//!
//! The rollout is stop-first, and a replica on a dead node keeps its placement, as one with a volume does. The node may
//! only be cut off, and containers outlive Orca. The wait ends when the node reports, or when an operator removes it.
//!
//! Without the key, the placements on a dead node are forgotten while their containers may keep running. The state has no
//! record of those, even of a service that has been removed since. The first rollout with the key therefore needs a current
//! report from every node.

use orca_model::id::{NodeId, ReplicaId};
use orca_model::report::replica::Phase;
use orca_model::report::waiting::WaitReason;

use super::{PlacedReplica, RolloutPass};

impl RolloutPass<'_> {
    /// Whether the replica must keep its placement although its node is dead. A one-off container is not a replica.
    pub(super) fn may_run_on_dead_node(&self, replica: &PlacedReplica<'_>) -> bool {
        self.is_declared_exclusive
            && replica.is_node_dead
            && replica.report.is_none_or(|report| report.phase != Phase::Gone)
            && self.deployed.attempts.of(replica.id).is_none()
    }

    /// Whether retiring the old replicas would not let the new one start. They may still serve in the meantime.
    pub(super) fn is_successor_blocked(&self) -> bool {
        let is_unreachable = |replica: &PlacedReplica<'_>| replica.is_node_unreachable || replica.is_node_dead;
        self.awaits_unplaced_replicas || self.is_declared_exclusive && self.outdated.iter().any(is_unreachable)
    }

    /// Whether a prepared replica must not start although no old one is left. It is surplus after a cancelled drain. On an
    /// unreachable node, it can be replaced only as long as it has not been started.
    pub(super) fn defers_exclusive_start(&self) -> bool {
        self.spec.exclusive
            && (self.updated.len() > 1 || self.updated.iter().any(|replica| replica.is_node_unreachable))
    }

    /// Delays the start of an exclusive replica while one that was forgotten may be running.
    pub(super) fn wait_for_unplaced_replicas(&mut self) {
        let has_started = self.updated.iter().any(|replica| !replica.is_prepared() && !replica.is_node_drained);
        if !self.spec.exclusive || has_started {
            return;
        }

        let view = self.view;
        let is_new = self.deployed.is_becoming_exclusive();
        for (&id, node) in view.state.nodes.iter().filter(|(_, node)| !node.witness) {
            let is_unreachable =
                node.dead || view.inventory.is_unreachable(id, view.now) || view.inventory.node_report(id).is_none();
            match self.unplaced_replica(id, is_unreachable) {
                Some(replica) if !is_unreachable => self.wait(WaitReason::ForStop { replica }),
                Some(_) => self.wait_for_node(id),
                None if is_new && is_unreachable => self.wait_for_node(id),
                None => continue,
            }
            self.awaits_unplaced_replicas = true;
        }

        // The report of a node that has just returned may predate its last replica.
        if is_new && !self.awaits_unplaced_replicas && !view.all_nodes_use_latest_tables() {
            self.wait(WaitReason::ForProxies);
            self.awaits_unplaced_replicas = true;
        }
    }

    /// A replica of the service in the node's last report that has no placement, and may be running.
    fn unplaced_replica(&self, node: NodeId, is_unreachable: bool) -> Option<ReplicaId> {
        let mut reports = self.view.inventory.node_report(node)?.replicas.iter();
        let (id, _) = reports.find(|(id, report)| {
            let may_run = match report.phase {
                Phase::Starting | Phase::Ready | Phase::Unready | Phase::BackOff | Phase::Stopping | Phase::Unknown => {
                    true
                }
                // A successor that was being prepared when its node failed is never started.
                Phase::Pending | Phase::Pulling | Phase::Creating => !is_unreachable,
                Phase::Prepared | Phase::Ended | Phase::Gone => false,
            };
            may_run
                && report.service == *self.name
                && !self.view.state.placements.contains_key(id)
                && self.deployed.attempts.of(**id).is_none()
        })?;
        Some(*id)
    }
}
