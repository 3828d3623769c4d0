//! A rolling update without a spare GPU. A successor cannot start beside the replica whose GPU it needs, so the two are
//! exchanged stop-first: the successor is prepared with the same devices, the old replica drains once the preparation
//! has succeeded, and the successor starts when the old replica is gone. The devices stay assigned throughout, so no
//! other service takes them.
//!
//! A serving replica releases its GPUs only while every new replica is ready. A revision that fails therefore costs one
//! exchange, which the rollback reverses.

use orca_model::collections::{SortedMap, StableSort as _};
use orca_model::command::step::Step;
use orca_model::id::NodeId;
use orca_model::report::waiting::{NodeRejection, WaitReason};

use super::{Capacity, PlacedReplica, RolloutPass};

impl<'a> RolloutPass<'a> {
    /// Whether another replica still has one of this replica's GPUs.
    pub(super) fn awaits_gpus(&self, replica: &PlacedReplica<'_>) -> bool {
        self.outdated.iter().chain(&self.terminating).any(|other| other.placement.shares_gpu_with(replica.placement))
    }

    /// Drains the old replicas whose successors are prepared.
    pub(super) fn release_gpus(&mut self) {
        if self.is_stop_first()
            || self.retains_old_replicas()
            || !self.updated.iter().all(|replica| replica.is_ready() || replica.is_prepared())
        {
            return;
        }

        let released = self.outdated.extract_if(.., |old| {
            self.updated.iter().any(|new| new.could_start() && new.placement.shares_gpu_with(old.placement))
        });
        let released: Vec<PlacedReplica<'a>> = released.collect();
        self.plan.steps.extend(released.iter().map(|old| Step::Drain { replica: old.id }));
        self.terminating.extend(released);
    }

    /// Prepares one successor with the GPUs of old replicas, if the last placement failed and that would let it
    /// succeed.
    pub(super) fn take_over_gpus(&mut self, capacity: &mut Capacity<'a>) {
        if self.spec.resources.gpu.is_none() || self.is_stop_first() {
            return;
        }

        let Some(WaitReason::ForCapacity { refused }) = self.plan.waiting.last() else { return };
        let mut outdated = self.outdated.clone();
        outdated.stable_sort_by_key(|replica| (replica.is_ready(), replica.id));
        let after_terminating = self.place_successor(&self.terminating, refused, capacity);
        let replaces_terminating = after_terminating.is_some();
        let Some((node, simulated)) = after_terminating.or_else(|| self.place_successor(&outdated, refused, capacity))
        else {
            // The placement may succeed once the terminating replicas have released their GPUs.
            if self.terminating.iter().any(|replica| !replica.placement.gpus.is_empty()) {
                self.plan.waiting.pop();
            }
            return;
        };
        // The rollout can continue, so the lack of capacity is not reported.
        self.plan.waiting.pop();
        let moves_replicas = self.plan.steps.iter().any(Step::moves_replicas);
        let is_steady = self.terminating.is_empty() && self.updated.iter().all(PlacedReplica::is_ready);
        if !moves_replicas && (replaces_terminating || is_steady) {
            capacity.repeat_reservation(&simulated, node, self.name, self.spec);
            self.place(Step::Prepare { service: self.name.clone(), node }, capacity);
        }
    }

    /// The node for a successor of the first of these replicas that can have one, and the simulated capacity with that
    /// reservation. The successor may need the GPUs of several replicas on that node.
    fn place_successor(
        &self,
        holders: &[PlacedReplica<'a>],
        refused: &SortedMap<NodeId, NodeRejection>,
        capacity: &Capacity<'a>,
    ) -> Option<(NodeId, Capacity<'a>)> {
        holders.iter().enumerate().find_map(|(index, first)| {
            let node = first.placement.node;
            if !matches!(refused.get(&node), Some(NodeRejection::Gpu(shortage)) if shortage.is_in_use()) {
                return None;
            }
            let same_node: Vec<_> = holders[index..].iter().filter(|holder| holder.placement.node == node).collect();
            let mut simulated = capacity.clone();
            let last = same_node.iter().position(|holder| {
                simulated.release_replica(holder.placement);
                simulated.place_on(node, self.name, self.spec).is_ok()
            })?;
            // The successor waits only for replicas whose GPU it gets. Counting on the memory and CPU of any other
            // replica would overcommit the node.
            same_node[..=last]
                .iter()
                .all(|holder| simulated.has_assigned_gpu_of(holder.placement))
                .then_some((node, simulated))
        })
    }
}
