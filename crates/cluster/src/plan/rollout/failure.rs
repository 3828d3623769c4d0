//! Decides when a rollout has failed: a new replica does not become ready, or the rollout has been blocked for too
//! long.
//!
//! The *settled* revision is the last one whose rollout succeeded. A *template* is the revision from which
//! containers are created; later revisions that need no new containers share it.

use std::time::Duration;

use orca_model::command::step::Step;
use orca_model::id::{Label, ReplicaId, ServiceName};
use orca_model::report::replica::{Phase, ReplicaReport};
use orca_model::report::waiting::WaitReason;
use orca_model::spec::{Condition, Strategy};
use orca_model::state::{Outcome, Placement, PlacementState, Rollout, RolloutFailure};
use orca_model::time::Timestamp;

use super::{FAILURES_MAX, PlacedReplica, RolloutPass};
use crate::attempts;
use crate::plan::cause::FailureCause;
use crate::plan::next::ready_timeout_start;
use crate::schedule::Capacity;
use crate::view::View;

impl RolloutPass<'_> {
    /// The reason to abandon the new revision, if any.
    pub(super) fn replica_failure(&self, rollout: &Rollout) -> Option<RolloutFailure> {
        let failing = self.updated.iter().find(|replica| {
            replica.fails_new_probe() || !self.predates_rollout(replica, rollout) && self.has_failed(replica)
        })?;
        Some(self.describe_failure(FailureCause::Replica { spec: self.spec, id: failing.id, report: failing.report }))
    }

    /// Whether this replica predates the rollout and belongs to the settled revision, so that its health does not
    /// reflect on the new revision.
    pub(super) fn predates_rollout(&self, replica: &PlacedReplica<'_>, rollout: &Rollout) -> bool {
        self.is_settled_template(rollout) && replica.placement.since < rollout.started
    }

    /// Whether a replica of the rollback target also fails to become ready. Pre-existing replicas that serve are
    /// exempt, regardless of past failures.
    pub(super) fn prevents_rollback(&self, replica: &PlacedReplica<'_>, rollout: &Rollout) -> bool {
        let is_preexisting_and_ready = replica.placement.since < rollout.started && replica.is_ready();
        !is_preexisting_and_ready && !self.predates_rollout(replica, rollout) && self.has_failed(replica)
    }

    /// Whether this replica, placed by the rollout, has failed to become ready.
    pub(super) fn has_failed(&self, replica: &PlacedReplica<'_>) -> bool {
        // The state of a replica on an unreachable node is unknown, and a stopped service need not become ready.
        if replica.is_node_dead || replica.is_node_unreachable || self.deployed.desired_replicas() == 0 {
            return false;
        }

        // The exit is evaluated once it has been recorded.
        if replica.report.is_some_and(|report| report.phase == Phase::Ended) {
            return false;
        }

        // Nothing starts on a machine that is shutting down.
        if self.view.inventory.is_shutting_down(replica.placement.node) {
            return false;
        }

        let fails = replica.report.is_some_and(|report| {
            report.failures >= FAILURES_MAX
                || report.phase != Phase::Ready
                    && report.current_error.as_ref().is_some_and(|error| error.cause.is_final())
        });

        fails || self.has_missed_ready_deadline(replica)
    }

    /// Whether the replica has missed its readiness deadline. The timeout is reset when a replica that ran or was ready
    /// restarts. Restarts are limited separately.
    fn has_missed_ready_deadline(&self, replica: &PlacedReplica<'_>) -> bool {
        let timeout = self.spec.deploy.ready_timeout;
        // A prepared replica is waiting for another to exit.
        if replica.is_ready() || replica.is_prepared() && replica.could_start() {
            return false;
        }

        if self.view.now.since(replica.ready_timeout_start(self.view.now)) < timeout {
            return false;
        }

        replica.report.is_none_or(|report| {
            let fails_setup = report.current_error.as_ref().is_some_and(|error| error.cause.prevents_start());
            fails_setup || self.view.now.since(report.since) >= timeout + report.start_period()
        })
    }

    /// Why the rollout is blocked, if it has been for too long: no node has capacity for the missing replicas, or a
    /// dependency does not become ready.
    pub(super) fn stall_failure(&self, rollout: &Rollout) -> Option<RolloutFailure> {
        let deploy = &self.spec.deploy;
        let moves_replicas = self.plan.steps.iter().any(Step::moves_replicas);
        let now = self.view.now;
        let release = self.deployed.attempts.latest_release_attempt(self.deployed.template());
        let released = release.and_then(|attempt| Some(attempt.ended.as_ref()?.at));
        let started = rollout.started.max(released.unwrap_or_default());
        let since = self.updated.iter().map(|replica| replica.ready_timeout_start(now)).fold(started, Timestamp::max);
        let stalled_for = self.view.now.since(since);

        // The end of `min_healthy_secs` frees the capacity of old replicas. Blue-green needs all new ones before that.
        let is_verifying = self.retains_old_replicas() && self.strategy() != Strategy::BlueGreen;
        if moves_replicas || is_verifying || !self.terminating.is_empty() || stalled_for < deploy.ready_timeout {
            return None;
        }

        self.plan.waiting.iter().find_map(|waiting| match waiting {
            WaitReason::ForCapacity { .. } if stalled_for >= deploy.ready_timeout + deploy.drain_timeout => {
                let refused = Capacity::new(self.view).place(self.name, self.spec).err();
                Some(self.describe_failure(FailureCause::NoCapacity { refused: refused.as_ref() }))
            }
            WaitReason::ForDependency { service } if !self.may_become_ready(service) => {
                Some(self.describe_failure(FailureCause::DependencyNotReady { service }))
            }
            _ => None,
        })
    }

    /// Whether another service of the project may still become ready: it is rolling out, or has a rescheduled replica
    /// whose timeout has not expired.
    fn may_become_ready(&self, service: &Label) -> bool {
        let state = self.view.state;
        let name = ServiceName::new(self.name.project.clone(), service.clone());
        let Some(other) = state.services.get(&name) else { return false };

        if other.spec().job.is_some() {
            return other.rollout.is_some() || attempts::has_unfinished_run(other);
        }

        if self.spec.conditions.get(service) == Some(&Condition::Completed) {
            let mut reports = state
                .placements_of(&name)
                .filter_map(|(id, placement)| self.view.inventory.replica(placement.node, id));
            if reports
                .any(|report| matches!(report.phase, Phase::Ready | Phase::Ended) && report.failures < FAILURES_MAX)
            {
                return true;
            }
        }

        let timeout = other.spec().deploy.ready_timeout;
        other.desired_replicas() > 0
            && (other.rollout.is_some()
                || state.placements_of(&name).any(|(id, placement)| has_time_left(self.view, id, placement, timeout)))
    }

    pub(super) fn describe_failure(&self, cause: FailureCause<'_>) -> RolloutFailure {
        (self.explain)(self.view, self.name, cause)
    }

    pub(super) fn abort(&mut self, rollout: &Rollout, failure: RolloutFailure) {
        let receipt = match self.deployed.settled {
            Some(_) => None,
            None => Some(Box::new(self.receipt(rollout, Outcome::Failed, Some(failure.clone())))),
        };
        self.step(Step::AbortRollout { service: self.name.clone(), failure, receipt });
    }
}

/// Whether a serving replica on a reachable node is still within its readiness timeout.
fn has_time_left(view: View<'_>, id: ReplicaId, placement: &Placement, timeout: Duration) -> bool {
    let View { inventory, now, .. } = view;
    let report = inventory.replica(placement.node, id);

    // A failed pull may be retried indefinitely, so it does not extend the timeout.
    let is_retrying = report.is_some_and(|report| report.current_error.is_some());
    let start_period = report.map_or(Duration::ZERO, ReplicaReport::start_period);
    let start = if is_retrying { placement.since + start_period } else { ready_timeout_start(placement, report, now) };
    placement.state == PlacementState::Serve
        && !inventory.is_unreachable(placement.node, now)
        && now.since(start) < timeout
}
