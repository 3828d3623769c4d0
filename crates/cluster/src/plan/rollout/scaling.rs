//! Places new replicas and retires old or surplus ones, within the limits on surge and unavailability.
//!
//! A *prepared* replica has a container that is created but not started yet.

use std::cmp::Reverse;

use orca_model::collections::StableSort as _;
use orca_model::command::step::Step;
use orca_model::report::replica::Cause;
use orca_model::report::waiting::WaitReason;
use orca_model::spec::PlacementStrategy;
use orca_model::state::Direction;

use super::{PlacedReplica, RolloutPass};
use crate::schedule::Capacity;

impl<'a> RolloutPass<'a> {
    /// Places up to `desired` new replicas while the total number of serving replicas is below `limit`.
    pub(super) fn place_up_to(&mut self, desired: usize, limit: usize, capacity: &mut Capacity<'a>) {
        if self.updated.len() >= desired {
            return;
        }

        if let Some(dependency) = self.missing_dependency() {
            self.wait(WaitReason::ForDependency { service: dependency });
            return;
        }

        // Only one container may use the volumes at a time, so the old one must have exited, not merely be stopping.
        if self.awaits_old_replicas() {
            self.prepare_up_to(desired, capacity);
            return;
        }

        let draining = self.plan.steps.iter().filter(|step| matches!(step, Step::Drain { .. })).count();
        let serving = self.updated.len() + self.outdated.len() - draining.min(self.outdated.len());
        let missing = desired - self.updated.len();

        for _ in 0..missing.min(limit.saturating_sub(serving)) {
            match capacity.place(self.name, self.spec) {
                Ok(node) => self.place(Step::Place { service: self.name.clone(), node }, capacity),
                Err(refused) => {
                    self.wait(WaitReason::ForCapacity { refused });
                    return;
                }
            }
        }
    }

    /// Retires the replicas that cannot start because the disk of their node is full, if another node has space. Returns
    /// whether there are any. The next pass replaces them.
    pub(super) fn leaves_full_disks(&mut self, capacity: &Capacity<'a>) -> bool {
        let mut blocked = self.updated.clone();
        blocked.retain(|replica| {
            let error = replica.report.and_then(|report| report.current_error.as_ref());
            let node_report = self.view.inventory.node_report(replica.placement.node);
            error.is_some_and(|error| matches!(error.cause, Cause::DiskFull { .. }))
                && !replica.is_ready()
                && node_report.is_some_and(|report| report.facts.has_full_disk())
        });
        if blocked.is_empty() || self.is_pinned || !capacity.has_node_with_space(self.name, self.spec) {
            return false;
        }

        blocked.iter().for_each(|replica| self.retire_updated(replica));
        true
    }

    fn retire_updated(&mut self, replica: &PlacedReplica<'a>) {
        self.step(match replica.is_prepared() {
            true => Step::Stop { replica: replica.id, erase: false },
            false => Step::Drain { replica: replica.id },
        });
    }

    /// Whether new replicas must wait until the existing ones are gone.
    pub(super) fn awaits_old_replicas(&self) -> bool {
        let are_gone = self.outdated.is_empty() && self.terminating.is_empty() && self.removed_writers.is_empty();
        self.is_stop_first() && !are_gone || self.awaits_unplaced_replicas
    }

    /// Places prepared replicas, which start after the existing ones have exited and reuse their capacity.
    fn prepare_up_to(&mut self, desired: usize, capacity: &mut Capacity<'a>) {
        let mut after_exit = capacity.clone();
        for replica in self.outdated.iter().chain(&self.terminating) {
            after_exit.release_replica(replica.placement);
        }

        for (_, placement) in &self.removed_writers {
            after_exit.release_replica(placement);
        }

        for _ in self.updated.len()..desired {
            match after_exit.place(self.name, self.spec) {
                Ok(node) => {
                    capacity.repeat_reservation(&after_exit, node, self.name, self.spec);
                    self.place(Step::Prepare { service: self.name.clone(), node }, capacity);
                }
                Err(refused) => {
                    self.wait(WaitReason::ForCapacity { refused });
                    return;
                }
            }
        }
    }

    /// Whether the new replicas are only waiting for the old ones to exit.
    pub(super) fn could_replace(&self, desired: usize) -> bool {
        self.updated.len() >= desired
            && self.updated.iter().all(PlacedReplica::could_start)
            && (desired == 0 || !self.is_successor_blocked())
    }

    /// Starts prepared replicas as soon as nothing blocks them.
    pub(super) fn start_prepared(&mut self) {
        if self.awaits_old_replicas() || self.defers_exclusive_start() {
            return;
        }
        let startable = self.updated.iter().filter(|replica| replica.is_prepared() && !self.awaits_gpus(replica));
        for replica in startable.map(|replica| replica.id).collect::<Vec<_>>() {
            self.step(Step::Start { replica });
        }
    }

    pub(super) fn retire_all_outdated(&mut self) {
        for replica in self.outdated.iter().map(|replica| replica.id).collect::<Vec<_>>() {
            self.step(Step::Drain { replica });
        }
    }

    /// The guaranteed number of ready replicas during a replacement.
    pub(super) fn min_available(&self, desired: usize) -> usize {
        desired.saturating_sub(self.spec.deploy.max_unavailable as usize)
    }

    /// Retires as many old replicas as possible while `min_ready` stay ready. Unready ones go first, because they do
    /// not reduce availability.
    pub(super) fn retire_outdated_safely(&mut self, desired: usize, min_ready: usize, limit: usize) {
        let mut ready = self.updated.iter().chain(&self.outdated).filter(|replica| replica.is_ready()).count();
        let mut outdated = self.outdated.clone();
        outdated.stable_sort_by_key(|replica| (replica.is_ready(), replica.id));

        // An unready old replica may be the only one and about to recover. It is retired only when a new one is ready
        // or no replicas are desired.
        let updated_ready = self.updated.iter().filter(|replica| replica.is_ready()).count();
        let may_replace = updated_ready > 0 || desired == 0 || self.spec.deploy.max_surge == 0;

        // An unready old replica is also retired if its revision was abandoned.
        let is_forward = self.deployed.rollout.as_ref().is_some_and(|rollout| rollout.direction == Direction::Forward);
        let mut total = self.updated.len() + outdated.len();

        for replica in outdated {
            // Without surge, and if no ready replica can be retired, an unready one frees the slot.
            let frees_slot = self.updated.len() < desired && total >= limit && ready <= min_ready;
            let may_retire = match replica.is_ready() {
                true => ready > min_ready && may_replace,
                // The replica may be healthy, and its node may soon be reachable again.
                false if replica.is_node_unreachable && !replica.is_node_dead => {
                    may_replace && (ready >= min_ready.max(1) || desired == 0)
                }
                false => updated_ready > 0 || ready >= min_ready.max(1) || desired == 0 || !is_forward || frees_slot,
            };
            if !may_retire {
                continue;
            }
            total -= 1;
            if replica.is_ready() {
                ready -= 1;
            }
            self.step(Step::Drain { replica: replica.id });
        }
    }

    /// Retires surplus replicas: unready ones first, then those on a drained node or the node with the most replicas,
    /// then the newest. A `binpack` service instead empties the node with the fewest of its replicas.
    pub(super) fn retire_excess(&mut self, desired: usize) {
        if self.awaits_first_report(desired) {
            return;
        }

        let excess = self.updated.len().saturating_sub(desired);
        let mut updated = self.updated.clone();

        if self.spec.placement.strategy == PlacementStrategy::Binpack && self.spec.placement.spread.is_none() {
            updated.stable_sort_by_key(|replica| {
                (
                    replica.is_ready(),
                    !replica.is_node_drained,
                    self.updated.iter().filter(|other| other.placement.node == replica.placement.node).count(),
                    Reverse((replica.placement.node, replica.id)),
                )
            });
        } else {
            updated.stable_sort_by_key(|replica| {
                (replica.is_ready(), Reverse((replica.is_node_drained, self.older_on_same_node(replica), replica.id)))
            });
        }
        for replica in updated.into_iter().take(excess) {
            self.retire_updated(&replica);
        }
    }

    /// Whether the choice of surplus replicas depends on a node that has not reported to this leader. Its machine may be
    /// off, and a replica that is still starting may be the successor of the one there.
    fn awaits_first_report(&self, desired: usize) -> bool {
        let ready = self.updated.iter().filter(|replica| replica.is_ready()).count();
        let mut undecided = self.updated.iter().filter(|replica| !replica.is_node_dead);

        ready < desired && undecided.any(|replica| self.view.inventory.node_report(replica.placement.node).is_none())
    }

    /// The number of older target replicas on this replica's node.
    fn older_on_same_node(&self, replica: &PlacedReplica<'_>) -> usize {
        self.updated
            .iter()
            .filter(|other| other.placement.node == replica.placement.node && other.id < replica.id)
            .count()
    }
}
