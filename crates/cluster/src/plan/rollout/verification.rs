//! Enforces `min_healthy_secs`. One ready report does not show that a revision works: a process can open its port and
//! crash a second later, or respond to every request with an error.
//!
//! The period starts once per rollout, when the new replicas that have started are all ready. They receive requests,
//! and the old replicas are kept until it has passed, so a rollback needs no new container. A crash or a failing probe
//! rolls back. An interruption that the revision did not cause, such as the loss of a node, restarts the period.
//!
//! The *settled* revision is the last one whose rollout succeeded. A *template* is the revision from which
//! containers are created; later revisions that need no new containers share it.

use std::time::Duration;

use orca_model::command::step::Step;
use orca_model::report::replica::{Cause, ExitReason, Phase, ReplicaReport};
use orca_model::report::waiting::WaitReason;
use orca_model::route::Tables;
use orca_model::spec::Strategy;
use orca_model::state::verification::Verification;
use orca_model::state::{DeployedService, Direction, Rollout, RolloutFailure};
use orca_model::time::Timestamp;

use super::error_rate::{ErrorComparison, ErrorVerdict};
use super::{PlacedReplica, RolloutPass};
use crate::plan::cause::FailureCause;

/// Errors cause no rollback before this time, or the end of a shorter period, because some applications respond with
/// 503 while they warm up.
const WARM_UP: Duration = Duration::from_secs(5);
/// The longest extension of the period while the requests fail but are too few for a decision.
const EXTENSION_MAX: Duration = Duration::from_secs(30);

impl<'a> RolloutPass<'a> {
    /// The time for which the target's replicas must stay healthy. It is zero if there is nothing new to verify.
    fn min_healthy(&self) -> Duration {
        if self.deployed.target_uses_settled_template() && !self.changes_protocol() {
            return Duration::ZERO;
        }

        self.configured_period(self.deployed)
    }

    fn configured_period(&self, deployed: &DeployedService) -> Duration {
        if deployed.desired_replicas() == 0 {
            return Duration::ZERO;
        }

        deployed.spec().min_healthy(self.default_min_healthy)
    }

    /// Changing `protocol` replaces no replica, but can fail every request. Existing replicas have no readiness
    /// deadline, so the change is verified only while they are ready.
    fn changes_protocol(&self) -> bool {
        let settled = self.deployed.settled_record();

        settled.is_some_and(|settled| settled.spec.edge.protocol != self.spec.edge.protocol)
            && self.updated.iter().all(PlacedReplica::is_ready)
    }

    /// Whether the target revision has yet to pass its `min_healthy_secs` period.
    pub(super) fn is_unverified(&self) -> bool {
        !has_passed_verification(self.deployed) && !self.min_healthy().is_zero()
    }

    /// Whether old replicas are kept although a successor is ready.
    pub(super) fn retains_old_replicas(&self) -> bool {
        self.is_unverified() && self.updated.iter().any(PlacedReplica::is_ready)
    }

    /// Starts the period, waits for its end or records that it has passed.
    pub(super) fn verify(&mut self, rollout: &Rollout) {
        if rollout.direction != Direction::Forward || !self.is_unverified() {
            return;
        }

        let Some(verification) = rollout.verification.as_deref() else { return self.start_verification() };
        let monitored = self.monitored(verification);
        if monitored.is_empty() {
            return self.start_verification();
        }

        let Some(ready_since) = all_ready_since(&monitored) else { return };
        let mut until = ready_since.max(verification.started) + self.min_healthy();
        if self.view.now >= until && self.compare_errors(rollout, verification).verdict() == ErrorVerdict::Suspect {
            until = until + EXTENSION_MAX;
        }

        if self.have_reported_since(&monitored, until) {
            self.step(Step::PassVerification { service: self.name.clone() });
        } else {
            self.wait(WaitReason::ForMinHealthy { revision: rollout.to, until });
        }
    }

    /// Reports end a period instead of a timer, because a node that has just become unreachable cannot report a crash.
    fn have_reported_since(&self, replicas: &[PlacedReplica<'_>], time: Timestamp) -> bool {
        replicas.iter().all(|replica| self.view.inventory.last_report_at(replica.placement.node) >= Some(time))
    }

    fn start_verification(&mut self) {
        let started: Vec<_> = self.updated.iter().filter(|replica| !replica.is_prepared()).copied().collect();
        // The start of the period switches the traffic of a blue-green rollout.
        let required =
            if self.strategy() == Strategy::BlueGreen { self.deployed.desired_replicas() as usize } else { 1 };
        if started.len() < required || !started.iter().all(PlacedReplica::is_ready) {
            return;
        }

        // Existing replicas serve with the old `protocol` until the proxies have the new tables.
        if self.deployed.target_uses_settled_template() && !self.view.all_nodes_use_latest_tables() {
            return self.wait(WaitReason::ForProxies);
        }

        let verification = Verification {
            started: self.view.now,
            restarts: started.iter().filter_map(|replica| Some((replica.id, replica.report?.restarts))).collect(),
            new_traffic: self.view.baseline_of_template(self.name, self.deployed.template()),
            old_traffic: self.view.baseline_of_template(self.name, self.settled_template()),
            passed: false,
        };
        self.step(Step::StartVerification { service: self.name.clone(), verification: Box::new(verification) });
    }

    /// The reason to abandon a revision that was ready, if any.
    pub(super) fn verification_failure(&self, rollout: &Rollout) -> Option<RolloutFailure> {
        let verification = rollout.verification.as_deref()?;
        let period = self.min_healthy();
        if period.is_zero() {
            return None;
        }

        self.unhealthy_replica(verification, period).or_else(|| self.failing_requests(rollout, verification, period))
    }

    fn unhealthy_replica(&self, verification: &Verification, period: Duration) -> Option<RolloutFailure> {
        if verification.passed {
            return None;
        }

        // A first deploy has no rollback target, and may crash only until the other services of its project have
        // started. Its period restarts, within the limits on exits and time that apply before readiness.
        let is_first_deploy = self.deployed.settled.is_none();
        let is_within_timeout = self.view.now < verification.started + period + self.spec.deploy.ready_timeout;

        self.monitored(verification).into_iter().find_map(|replica| {
            let report = replica.report?;
            let is_unhealthy = has_crashed(report, verification.restarts[&replica.id]) || fails_probe(report);
            let is_tolerated = is_first_deploy && (is_within_timeout || replica.is_ready());

            let cause = FailureCause::Replica { spec: self.spec, id: replica.id, report: Some(report) };
            (is_unhealthy && !is_tolerated).then(|| self.describe_failure(cause))
        })
    }

    /// This check continues until the rollout ends, because the first of many replicas receives few requests.
    fn failing_requests(
        &self,
        rollout: &Rollout,
        verification: &Verification,
        period: Duration,
    ) -> Option<RolloutFailure> {
        let has_own_threshold = self.is_canary(rollout) && self.spec.deploy.auto_promote.is_some();
        if has_own_threshold || self.view.now < verification.started + period.min(WARM_UP) {
            return None;
        }

        let comparison = self.compare_errors(rollout, verification);
        let cause = FailureCause::RequestErrors { new: comparison.new, old: comparison.old };
        (comparison.verdict() == ErrorVerdict::Failing).then(|| self.describe_failure(cause))
    }

    fn compare_errors(&self, rollout: &Rollout, verification: &Verification) -> ErrorComparison {
        ErrorComparison::measure(self.view, self.name, self.deployed, rollout, verification)
    }

    fn monitored(&self, verification: &Verification) -> Vec<PlacedReplica<'a>> {
        self.updated.iter().filter(|replica| verification.restarts.contains_key(&replica.id)).copied().collect()
    }

    /// Marks a failed first deploy as successful once its replicas have stayed ready for the period. One ready report
    /// is not enough, because a crash-looping replica is briefly ready after each restart.
    pub(super) fn recover(&mut self) {
        let Some(ready_since) = all_ready_since(&self.updated) else { return };
        let period = self.min_healthy();
        let until = ready_since + period;

        if period.is_zero() || self.have_reported_since(&self.updated, until) {
            self.step(Step::Recover { service: self.name.clone() });
        } else {
            self.wait(WaitReason::ForMinHealthy { revision: self.deployed.target, until });
        }
    }

    /// A pruned service acts as the old revision of the service that takes over its route, so it is kept until that
    /// service has passed its `min_healthy_secs` period.
    pub(super) fn unverified_successor(&self, tables: &Tables) -> Option<WaitReason> {
        let awaits_route_handover = self.deployed.removal.is_some_and(|removal| removal.awaits_route_handover);
        if !awaits_route_handover || self.updated.is_empty() && self.outdated.is_empty() {
            return None;
        }

        let mut held_routes = self.view.state.routes.iter().filter(|(_, holder)| *holder == self.name);
        held_routes.find_map(|(route, _)| {
            let successor = tables.routes.get(route)?;
            let is_serving = !tables.services.get(successor)?.backends.is_empty();
            let deployed = self.view.state.services.get(successor)?;
            let is_verified = deployed.target_uses_settled_template()
                || has_passed_verification(deployed)
                || self.configured_period(deployed).is_zero();

            (is_serving && !is_verified)
                .then(|| WaitReason::ForRouteHandover { route: route.clone(), service: successor.clone() })
        })
    }
}

fn has_passed_verification(deployed: &DeployedService) -> bool {
    let verification = deployed.rollout.as_ref().and_then(|rollout| rollout.verification.as_ref());

    verification.is_some_and(|verification| verification.passed)
}

/// The time since which all of these replicas have been ready without interruption.
fn all_ready_since(replicas: &[PlacedReplica<'_>]) -> Option<Timestamp> {
    if !replicas.iter().all(PlacedReplica::is_ready) {
        return None;
    }

    replicas.iter().filter_map(|replica| Some(replica.report?.since)).max()
}

/// Whether a replica that was ready with this restart count has exited since, other than by an external cause.
fn has_crashed(report: &ReplicaReport, restarts: u32) -> bool {
    let Some(exit) = &report.last_exit else { return false };

    match exit.end_reason {
        ExitReason::ProcessExited | ExitReason::NotAlive { .. } => {
            report.restarts != restarts || matches!(report.phase, Phase::BackOff | Phase::Starting)
        }
        ExitReason::Removed | ExitReason::WithEngine => false,
    }
}

fn fails_probe(report: &ReplicaReport) -> bool {
    let cause = report.current_error.as_ref().map(|error| &error.cause);

    report.phase == Phase::Unready && matches!(cause, Some(Cause::ProbeFailing { .. }))
}
