//! Maintains replica counts while a rollout waits for a canary, a release command, a dependency or a blue-green switch.
//! The settled (last successful) revision still gets the requests then, possibly for days. Its lost replicas are
//! replaced, it follows `orca scale`, and it leaves drained nodes. A canary is maintained in the same way, with a count
//! that matches its share of the requests.

use orca_model::collections::StableSort as _;
use orca_model::command::step::Step;
use orca_model::report::waiting::WaitReason;
use orca_model::state::RevisionRecord;
use orca_model::state::attempt::AttemptPurpose;

use super::{Capacity, PlacedReplica, RolloutPass};
use crate::plan::job::unready_dependency;

impl<'a> RolloutPass<'a> {
    /// The settled revision, if more of its replicas may start beside the target's. Data that is on one node, or that
    /// only one container may use, rules that out.
    fn replaceable_settled(&self) -> Option<&'a RevisionRecord> {
        let state = self.view.state;
        let deployed = self.deployed;
        let record = deployed.settled_record()?;
        let spec = &record.spec;
        let has_data = self.is_pinned
            || self.is_exclusive
            || spec.is_exclusive()
            || state.detected_volumes(self.name, spec).next().is_some()
            || state.unavailable_volume(self.name, spec).is_some()
            || self.spec.exclusive_host_paths().any(|path| spec.written_host_paths().any(|written| written == path));

        let is_rollout_pending =
            !deployed.target_uses_settled_template() && deployed.desired_replicas() > 0 && spec.job.is_none();
        (is_rollout_pending && !has_data).then_some(record)
    }

    /// Maintains the replicas of a canary that gets `weight` per cent of the requests.
    pub(super) fn maintain_canary_replicas(&mut self, weight: u8, capacity: &mut Capacity<'a>) {
        if self.replaceable_settled().is_none() {
            // The new replicas make up for missing old ones.
            let desired = self.deployed.desired_replicas() as usize;
            return self.place_up_to(desired.saturating_sub(self.outdated.len()).max(1), usize::MAX, capacity);
        }
        let (obsolete, retained) = self.updated.iter().copied().partition(|replica| replica.is_node_drained);
        let missing = self.retire_surplus(retained, obsolete, self.replicas_for_share(weight));
        self.place_up_to(self.updated.len() + missing, usize::MAX, capacity);
    }

    /// Maintains the replicas of the settled revision. It keeps its own count, so that a rollback needs no new
    /// replicas.
    pub(super) fn maintain_settled_replicas(&mut self, canary_weight: Option<u8>, capacity: &mut Capacity<'a>) {
        let is_aborted = self.plan.steps.iter().any(|step| matches!(step, Step::AbortRollout { .. }));
        let is_scaled_from_zero =
            canary_weight.is_none() && self.deployed.rollout.as_ref().is_some_and(|rollout| rollout.had_no_replicas);
        let Some(settled) = self.replaceable_settled().filter(|_| !is_aborted && !is_scaled_from_zero) else { return };

        let (retained, obsolete) = self.partition_outdated(settled);
        let min_ready = match canary_weight {
            Some(weight) => self.replicas_for_share(100 - weight),
            // A ready replica is drained only while the desired number of replicas remains ready.
            None if !self.is_stop_first() && obsolete.iter().any(|replica| replica.is_node_drained) => {
                self.deployed.desired_replicas() as usize
            }
            None => 0,
        };

        let can_start = unready_dependency(self.view, self.name, &settled.spec).is_none();
        if self.is_stop_first() && !(obsolete.is_empty() && self.terminating.is_empty()) {
            // The old replicas must stop before their successors start, so drain them only if those can be placed.
            if can_start && capacity.clone().place_old(self.name, &settled.spec).is_ok() {
                self.plan.steps.extend(obsolete.iter().map(|replica| Step::Drain { replica: replica.id }));
            }
            return;
        }

        let finished = self.deployed.finished_replicas(settled.template) as usize;
        let desired = min_ready.max(self.deployed.replicas_of(&settled.spec) as usize).saturating_sub(finished);
        let missing = self.retire_surplus(retained, obsolete, desired);
        if can_start {
            self.place_settled(settled, missing, capacity);
        }
    }

    /// The old replicas that count as capacity, and those that are to be replaced. Replicas of a rollout that was
    /// superseded count while they are ready, except those of a canary: they would get the old revision's share.
    fn partition_outdated(&self, settled: &RevisionRecord) -> (Vec<PlacedReplica<'a>>, Vec<PlacedReplica<'a>>) {
        let mut retained = Vec::new();
        let mut obsolete = Vec::new();
        for replica in &self.outdated {
            let Some(record) = self.deployed.revision_for_template(replica.placement.revision) else { continue };
            // A replica with a route that the settled revision lacks is kept, because it may be the only one to serve
            // it.
            if record.spec.routes.iter().any(|route| !settled.spec.routes.contains(route)) {
                continue;
            }
            let counts_as_capacity = record.template == settled.template
                || replica.is_ready() && !self.deployed.is_unpromoted_canary(record);
            if counts_as_capacity && !replica.is_node_drained {
                retained.push(*replica)
            } else {
                obsolete.push(*replica)
            }
        }

        (retained, obsolete)
    }

    /// Drains the `obsolete` replicas of a group, and those beyond `desired`, as long as `desired` ready ones remain.
    /// Returns the number of replicas that the group lacks.
    fn retire_surplus(
        &mut self,
        mut retained: Vec<PlacedReplica<'a>>,
        obsolete: Vec<PlacedReplica<'a>>,
        desired: usize,
    ) -> usize {
        let mut ready = retained.iter().chain(&obsolete).filter(|replica| replica.is_ready()).count();
        let settled = self.settled_template();
        retained.stable_sort_by_key(|replica| (!replica.is_ready(), replica.placement.revision != settled, replica.id));
        let excess = retained.split_off(desired.min(retained.len()));
        let guaranteed =
            if self.is_stop_first() { 0 } else { self.min_available(self.deployed.desired_replicas() as usize) };
        let candidates =
            obsolete.iter().map(|replica| (replica, false)).chain(excess.iter().map(|replica| (replica, true)));

        for (replica, is_excess) in candidates {
            let may_retire = match replica.is_ready() {
                true => ready > desired && self.remaining_ready() > guaranteed,
                false => is_excess || ready >= desired,
            };
            if may_retire {
                ready -= usize::from(replica.is_ready());
                self.step(Step::Drain { replica: replica.id });
            }
        }

        desired - retained.len()
    }

    fn place_settled(&mut self, settled: &RevisionRecord, count: usize, capacity: &mut Capacity<'a>) {
        for _ in 0..count {
            match capacity.place_old(self.name, &settled.spec) {
                Ok(node) => self.place(Step::PlaceSettled { service: self.name.clone(), node }, capacity),
                // `orca why` explains the first reason, which is the release command while there is one.
                Err(_) if self.deployed.attempts.active().any(|attempt| attempt.purpose == AttemptPurpose::Release) => {
                    return;
                }
                Err(refused) => return self.wait(WaitReason::ForCapacity { refused }),
            }
        }
    }

    /// The ready replicas of all revisions that this plan does not drain.
    fn remaining_ready(&self) -> usize {
        let ready = self.updated.iter().chain(&self.outdated).filter(|replica| replica.is_ready());
        ready.filter(|replica| !self.plan.steps.contains(&Step::Drain { replica: replica.id })).count()
    }

    /// The replicas that this percentage of the requests needs.
    fn replicas_for_share(&self, percent: u8) -> usize {
        (self.deployed.desired_replicas() as usize * usize::from(percent)).div_ceil(100)
    }
}
