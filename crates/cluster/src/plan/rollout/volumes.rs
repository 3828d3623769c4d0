//! The effect of volume state on a service: no replica starts without its volumes or beside a removed service that
//! writes to them, and a removal waits for their deletion.

use orca_model::command::step::Step;
use orca_model::id::{NodeId, ServiceName};
use orca_model::report::replica::Phase;
use orca_model::report::waiting::WaitReason;
use orca_model::state::{DeployedService, Direction, Outcome, PlacementState, Rollout, RolloutFailure, State};
use orca_model::volume::VolumeStatus;
use orca_model::volume::step::VolumeStep;

use super::RolloutPass;
use crate::plan::cause::FailureCause;
use crate::plan::job::missing_dependency;
use crate::view::View;
use crate::volume::plan::{awaited_scan, volumes_deleted_with};

impl RolloutPass<'_> {
    /// Whether nothing may be started because a volume is unavailable. Replicas that are not ready are removed, since a
    /// restore requires that no container uses the volume. If a conflict blocks the volume, all are removed: a node that
    /// is off would otherwise return and serve data that is known to be outdated.
    pub(super) fn waits_for_volume(&mut self) -> bool {
        let unavailable = self.view.state.unavailable_volume(self.name, self.spec);
        let Some((volume, record)) = unavailable.filter(|_| self.deployed.desired_replicas() > 0) else { return false };

        self.wait(WaitReason::ForVolume { volume: volume.clone() });
        let must_stop = record.status == VolumeStatus::Deleting || record.copy_history.selection.is_some();
        match &self.deployed.rollout {
            Some(rollout) if !must_stop => match rollout.direction {
                Direction::Forward => {
                    let failure = self.describe_failure(FailureCause::VolumeUnavailable { volume, record });
                    if self.has_settled_revision_lost_volume() {
                        self.fail_without_rollback(rollout, failure);
                    } else {
                        self.abort(rollout, failure);
                    }
                }
                Direction::Back { .. } => self.settle(rollout, Outcome::Failed),
            },
            Some(_) | None => {
                // The standby of a missing or lost volume keeps running, because it may be promoted.
                if must_stop || record.copy_history.is_blocked {
                    self.stop_standby();
                }

                for placed in self.updated.iter().chain(&self.outdated).copied().collect::<Vec<_>>() {
                    let replica = placed.id;
                    if placed.is_prepared() {
                        self.step(Step::Stop { replica, erase: false });
                    } else if must_stop
                        || record.copy_history.is_blocked
                        || !placed.is_ready() && !placed.is_node_unreachable
                    {
                        self.step(Step::Drain { replica });
                    }
                }
            }
        }

        true
    }

    /// Whether a rollback would return to a revision that cannot run either.
    fn has_settled_revision_lost_volume(&self) -> bool {
        let state = self.view.state;
        let Some(settled) = self.deployed.settled_record() else { return false };

        state.mounted_volumes(self.name, &settled.spec).any(|(_, record)| record.status == VolumeStatus::Lost)
    }

    /// Ends the rollout, and keeps its revision as the target. It may have the placement that the restore needs.
    fn fail_without_rollback(&mut self, rollout: &Rollout, failure: RolloutFailure) {
        let receipt = Some(Box::new(self.receipt(rollout, Outcome::Failed, Some(failure.clone()))));
        self.step(Step::AbortRollout { service: self.name.clone(), failure, receipt });
    }

    pub(super) fn wait_for_removed_writers(&mut self) {
        if self.deployed.desired_replicas() > 0 {
            let waiting = self.removed_writers.iter().map(|(replica, _)| WaitReason::ForStop { replica: *replica });
            self.plan.waiting.extend(waiting);
        }
    }

    /// Whether this removed service must stop before its routes are taken over, because another service is ready to
    /// start and only waits for this one to release their shared volumes.
    pub(super) fn blocks_new_writer(&self) -> bool {
        self.view.state.waiting_writers(self.name).any(|(name, deployed)| is_ready_to_start(self.view, name, deployed))
    }

    /// Whether the choice between start-first and stop-first waits for a scan of the old replica's volumes.
    pub(super) fn waits_for_scan(&mut self) -> bool {
        let has_successor = self.updated.len() + self.outdated.len() > 1 && !self.updated.is_empty();
        let awaited = awaited_scan(self.view, self.name, self.deployed).filter(|_| !has_successor);
        if let Some(node) = awaited.filter(|node| self.view.inventory.is_unreachable(*node, self.view.now)) {
            self.wait_for_node(node);
        }
        awaited.is_some()
    }

    /// Whether the removal waits for the deletion of volumes. A dead node deletes its copies when it returns.
    pub(super) fn waits_for_volume_deletion(&mut self) -> bool {
        let state = self.view.state;
        let mut must_wait = false;

        for (volume, record) in volumes_deleted_with(state, self.name, self.deployed) {
            let deleted = record.retained.iter();
            let mut deleted = deleted.filter(|copy| !record.copy_history.has_conflict_at(copy.node, &copy.location));
            let is_marked = matches!(record.status, VolumeStatus::Deleting | VolumeStatus::Absent)
                && deleted.clone().all(|copy| copy.deleting);
            let is_pending = record.status == VolumeStatus::Deleting && is_alive(state, record.node)
                || deleted.any(|copy| is_alive(state, copy.node));
            if !is_marked {
                self.step(Step::Volume { volume: volume.clone(), step: VolumeStep::Delete });
            } else if is_pending {
                self.wait(WaitReason::ForVolume { volume: volume.clone() });
            }
            must_wait |= !is_marked || is_pending;
        }

        must_wait
    }
}

fn is_alive(state: &State, node: NodeId) -> bool {
    state.nodes.get(&node).is_some_and(|node| !node.dead)
}

/// Whether a service has a prepared replica, or a job run that is due.
fn is_ready_to_start(view: View<'_>, name: &ServiceName, deployed: &DeployedService) -> bool {
    if deployed.attempts.active().any(|attempt| attempt.is_run() && attempt.replica.is_none()) {
        return missing_dependency(view, name, deployed).is_none();
    }
    // A release command runs only in a rollout.
    if deployed.desired_replicas() == 0 || deployed.is_release_pending() && deployed.rollout.is_none() {
        return false;
    }

    view.state.placements_of(name).any(|(id, placement)| {
        placement.state == PlacementState::Prepare
            && placement.revision == deployed.template()
            && view.inventory.replica(placement.node, id).is_some_and(|report| report.phase == Phase::Prepared)
    })
}
