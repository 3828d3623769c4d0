//! Plans one-off attempts from request to completion, and decides when a job runs.
//! [`attempt`](orca_model::state::attempt) describes the invariants.
//!
//! The state of an attempt on an unreachable node is unknown, so no replacement starts until the node returns or an
//! operator removes it. A cancelled attempt counts as running until its node reports that it has stopped.
//!
//! A job runs on its schedule (`plan/cron.rs`), on request, and once after each change if it has `run_on_deploy` or a
//! service depends on it. A failed run is retried with a growing delay, up to the job's retry limit.

use std::borrow::Cow;
use std::time::Duration;

use orca_model::command::step::Step;
use orca_model::desired::RUN_START_DELAY_MAX;
use orca_model::id::{Label, ReplicaId, ServiceName};
use orca_model::report::replica::{Exit, Phase, ReplicaError, ReplicaReport};
use orca_model::report::waiting::WaitReason;
use orca_model::spec::{Condition, Job, Release, Service};
use orca_model::state::attempt::{Attempt, AttemptPurpose, AttemptResult, CancelReason};
use orca_model::state::{DeployedService, Direction, Placement, PlacementState};
use orca_model::time::Timestamp;

use super::ServiceList;
use super::cause::{Explain, FailureCause};
use super::next::{ServicePlan, ready_timeout_start};
use crate::attempts::next_retry_at;
use crate::schedule::Capacity;
use crate::view::View;
use crate::volume::plan::{awaited_scan, awaits_volume_scan};

/// The next steps for this service's one-off attempts.
pub fn next<'a>(
    view: View<'a>,
    name: &'a ServiceName,
    deployed: &'a DeployedService,
    capacity: &mut Capacity<'a>,
    explain: Explain,
) -> ServicePlan {
    let mut pass = JobPass { view, explain, name, deployed, plan: ServicePlan::default() };
    for attempt in deployed.attempts.active() {
        match attempt.replica {
            None => pass.place(attempt, capacity),
            Some(replica) => pass.monitor(attempt, replica),
        }
    }

    let is_job = deployed.spec().job.is_some() && deployed.is_scheduled();
    if is_job && !deployed.attempts.active().any(Attempt::is_run) {
        pass.plan_run();
    }

    pass.plan
}

/// One planning pass over the attempts of one service.
struct JobPass<'a> {
    view: View<'a>,
    name: &'a ServiceName,
    deployed: &'a DeployedService,
    explain: Explain,
    plan: ServicePlan,
}

impl<'a> JobPass<'a> {
    fn place(&mut self, attempt: &Attempt, capacity: &mut Capacity<'a>) {
        let service = self.name.clone();
        let number = attempt.number;
        if let Some(reason) = self.obsolete_reason(attempt) {
            return self.cancel(attempt, CancelReason::Aborted { reason });
        }

        let Some(record) = self.deployed.revisions.get(&attempt.revision) else {
            return self
                .finish(attempt, AttemptResult::NotStarted { reason: "its revision no longer exists".to_owned() });
        };
        let follows_others = !record.awaited_dependencies.is_empty() || !record.update_group.is_empty();
        if attempt.is_run() && follows_others && attempt.revision != self.deployed.template() {
            // Its dependency, or its update, may have been rolled back.
            let reason = format!("{} is no longer being deployed", attempt.revision);
            return self.finish(attempt, AttemptResult::NotStarted { reason });
        }

        let is_late = placement_deadline(attempt).is_some_and(|at| self.view.now >= at);
        if attempt.is_run()
            && !is_late
            && let Some(dependency) = missing_dependency(self.view, self.name, self.deployed)
        {
            return self.plan.waiting.push(WaitReason::ForDependency { service: dependency });
        }

        if is_late {
            // The caller expects the command to run now, not at an arbitrary later time.
            let reason = "no node had capacity for it in time, or a dependency was not ready".to_owned();
            return self.finish(attempt, AttemptResult::NotStarted { reason });
        }

        if let Some((volume, _)) = self.view.state.unavailable_volume(self.name, &record.spec) {
            return self.plan.waiting.push(WaitReason::ForVolume { volume: volume.clone() });
        }

        if let Some((replica, _)) = self.view.state.removed_writers(self.name, &record.spec).first() {
            return self.plan.waiting.push(WaitReason::ForStop { replica: *replica });
        }

        if attempt.is_command()
            && let Some(node) = awaited_scan(self.view, self.name, self.deployed)
        {
            let last_contact_at = self.view.inventory.last_contact_at(node);
            return self.plan.waiting.push(WaitReason::ForNode { node, last_contact_at });
        }

        let mut spec = Cow::Borrowed(&record.spec);
        // A release command or a one-off command would wait forever for the GPUs that the service's replicas have.
        if spec.job.is_none() && spec.resources.gpu.is_some() {
            spec.to_mut().resources.gpu = None;
        }

        match capacity.place(self.name, &spec) {
            Ok(node) => {
                self.plan.steps.push(Step::PlaceAttempt { service, number, node });
                self.plan.steps.extend(capacity.gpu_step());
            }
            Err(refused) => self.plan.waiting.push(WaitReason::ForCapacity { refused }),
        }
    }

    fn monitor(&mut self, attempt: &Attempt, replica: ReplicaId) {
        let View { state, inventory, now, .. } = self.view;
        let Some(placement) = state.placements.get(&replica) else {
            return self.finish(attempt, AttemptResult::Unknown { reason: "its node was removed".to_owned() });
        };
        let is_dead = state.nodes.get(&placement.node).is_none_or(|node| node.dead);
        // An exit that the node has reported is final.
        let report = inventory.replica(placement.node, replica);
        if let Some(result) = report.and_then(|report| self.result(attempt, report)) {
            // The data that it has written is recorded before the next container is planned.
            if !is_dead && awaits_volume_scan(self.view, placement.node, replica) {
                return self.plan.waiting.push(WaitReason::ForAttempt { number: attempt.number });
            }
            return self.finish(attempt, result);
        }

        self.plan.waiting.push(WaitReason::ForAttempt { number: attempt.number });
        if attempt.cancelled.is_some() {
            return;
        }

        if let Some(reason) = self.obsolete_reason(attempt) {
            self.cancel(attempt, CancelReason::Aborted { reason });
        } else if let Some(reason) = report.and_then(|report| self.persistent_start_error(attempt, placement, report)) {
            self.cancel(attempt, CancelReason::Aborted { reason });
        } else if !is_dead
            && !inventory.is_unreachable(placement.node, now)
            && now >= self.completion_deadline(attempt, placement, report)
        {
            self.cancel(attempt, CancelReason::TimedOut { after_secs: self.timeout(attempt).as_secs() });
        }
    }

    /// The error that has blocked the start for a new replica's whole readiness timeout, such as a failing image pull.
    /// The node would otherwise retry forever.
    fn persistent_start_error(
        &self,
        attempt: &Attempt,
        placement: &Placement,
        report: &ReplicaReport,
    ) -> Option<String> {
        let error = report.current_error.as_ref().filter(|error| error.cause.prevents_start())?;
        if self.view.now < start_deadline(self.deployed, placement) {
            return None;
        }
        Some(self.describe_start_error(attempt, report, error))
    }

    fn describe_start_error(&self, attempt: &Attempt, report: &ReplicaReport, error: &ReplicaError) -> String {
        let spec = self.deployed.revisions.get(&attempt.revision).map_or(self.deployed.spec(), |record| &record.spec);
        (self.explain)(self.view, self.name, FailureCause::Start { spec, report, cause: &error.cause }).cause
    }

    /// The deadline of an attempt, excluding the time to pull its image.
    fn completion_deadline(
        &self,
        attempt: &Attempt,
        placement: &Placement,
        report: Option<&ReplicaReport>,
    ) -> Timestamp {
        ready_timeout_start(placement, report, self.view.now) + self.timeout(attempt)
    }

    fn timeout(&self, attempt: &Attempt) -> Duration {
        timeout(self.deployed, attempt)
    }

    /// Why the attempt is no longer needed.
    fn obsolete_reason(&self, attempt: &Attempt) -> Option<String> {
        let DeployedService { removal, stopped, rollout, .. } = self.deployed;
        if removal.is_some() {
            return Some("its service is being removed".to_owned());
        }

        match &attempt.purpose {
            AttemptPurpose::Release => {
                let is_needed = self.deployed.desired_replicas() > 0
                    && self.deployed.template() == attempt.revision
                    && rollout.as_ref().is_some_and(|rollout| rollout.direction == Direction::Forward);
                (!is_needed).then(|| format!("{} is no longer being deployed", attempt.revision))
            }
            AttemptPurpose::Job { .. } => stopped.then(|| "the job was stopped by `orca stop`".to_owned()),
            AttemptPurpose::Command { .. } => None,
        }
    }

    /// The attempt's result, if its node reports that it has stopped.
    fn result(&self, attempt: &Attempt, report: &ReplicaReport) -> Option<AttemptResult> {
        if !matches!(report.phase, Phase::Ended | Phase::Gone) {
            return None;
        }

        // The container may have exited just before the stop request.
        if let Some(exit) = &report.last_exit {
            return Some(exit_result(exit));
        }

        if let Some(cancelled) = &attempt.cancelled {
            return Some(AttemptResult::Cancelled(cancelled.clone()));
        }

        let Some(error) = &report.current_error else {
            return Some(AttemptResult::Unknown { reason: "its container no longer exists".to_owned() });
        };
        let reason = self.describe_start_error(attempt, report, error);
        Some(match error.cause.prevents_start() {
            true => AttemptResult::NotStarted { reason },
            false => AttemptResult::Unknown { reason },
        })
    }

    /// Decides whether an idle job should run.
    fn plan_run(&mut self) {
        let service = self.name.clone();
        if let Some(at) = next_retry_at(self.deployed) {
            let last = self.deployed.attempts.last_run().expect("a retry follows an earlier run");
            if self.view.now >= at {
                let purpose = last.purpose.clone();
                let tries = last.tries + 1;
                self.plan.steps.push(Step::AddAttempt { service, purpose, tries });
            }
            return;
        }

        let template = self.deployed.template();
        let has_run = self.deployed.attempts.all.iter().any(|attempt| attempt.is_run() && attempt.revision == template);
        let runs_on_deploy = self.deployed.spec().job.as_ref().is_some_and(|job| job.run_on_deploy);
        if !has_run && !self.deployed.is_completed() && (runs_on_deploy || self.has_dependents()) {
            self.plan.steps.push(Step::AddAttempt { service, purpose: AttemptPurpose::Job { due: None }, tries: 1 });
        }
    }

    /// Whether a service that should run depends on this job.
    fn has_dependents(&self) -> bool {
        self.view.state.services.iter().any(|(name, other)| {
            name.project == self.name.project
                && other.spec().depends_on.contains(&self.name.service)
                && (other.desired_replicas() > 0 || other.attempts.active().any(Attempt::is_run))
        })
    }

    fn cancel(&mut self, attempt: &Attempt, cancelled: CancelReason) {
        let service = self.name.clone();
        let number = attempt.number;
        self.plan.steps.push(Step::CancelAttempt { service, number, cancelled });
    }

    fn finish(&mut self, attempt: &Attempt, result: AttemptResult) {
        let service = self.name.clone();
        let number = attempt.number;
        self.plan.steps.push(Step::EndAttempt { service, number, result });
    }
}

/// The result of an attempt whose process has exited. Many programs exit with code 0 on their stop signal.
fn exit_result(exit: &Exit) -> AttemptResult {
    if exit.code == 0 && exit.ended_by_reboot {
        let reason = "its node shut down, which may have interrupted it".to_owned();
        return AttemptResult::Unknown { reason };
    }

    let last_lines = if exit.code == 0 { Vec::new() } else { exit.last_lines.clone() };
    AttemptResult::Exited { code: exit.code, out_of_memory: exit.out_of_memory, last_lines }
}

/// The deadline for placing an attempt. An unscheduled job run, such as one that a service waits for, has none.
fn placement_deadline(attempt: &Attempt) -> Option<Timestamp> {
    match attempt.purpose {
        AttemptPurpose::Job { due: None } => None,
        AttemptPurpose::Job { due: Some(_) } | AttemptPurpose::Release | AttemptPurpose::Command { .. } => {
            Some(attempt.requested_at + RUN_START_DELAY_MAX)
        }
    }
}

fn timeout(deployed: &DeployedService, attempt: &Attempt) -> Duration {
    let spec = deployed.revisions.get(&attempt.revision).map(|record| &record.spec);
    match attempt.purpose {
        AttemptPurpose::Release => {
            spec.and_then(|spec| spec.release.as_ref()).map_or(Release::TIMEOUT, |release| release.timeout)
        }
        AttemptPurpose::Job { .. } => spec.and_then(|spec| spec.job.as_ref()).map_or(Job::TIMEOUT, |job| job.timeout),
        // A user is waiting for the command, so it gets the longest timeout.
        AttemptPurpose::Command { .. } => Job::TIMEOUT_MAX,
    }
}

/// The first dependency that a service must wait for before it starts.
pub fn missing_dependency(view: View<'_>, name: &ServiceName, deployed: &DeployedService) -> Option<Label> {
    let awaited = view.state.awaited_revision(name, deployed).map(|awaited| awaited.service.clone());
    awaited.or_else(|| unready_dependency(view, name, deployed.spec()))
}

/// The first dependency of this specification that does not meet its condition.
pub(super) fn unready_dependency(view: View<'_>, name: &ServiceName, spec: &Service) -> Option<Label> {
    spec.depends_on.iter().find(|dependency| !is_dependency_met(view, name, spec, dependency)).cloned()
}

fn is_dependency_met(view: View<'_>, name: &ServiceName, spec: &Service, dependency: &Label) -> bool {
    let other = ServiceName::new(name.project.clone(), dependency.clone());
    if let Some(job) = view.state.services.get(&other).filter(|other| other.spec().job.is_some()) {
        return job.is_completed();
    }

    let condition = spec.conditions.get(dependency).copied().unwrap_or_default();
    if view.state.services.get(&other).is_some_and(|other| has_finished_as_required(other, condition)) {
        return true;
    }

    view.state.placements_of(&other).any(|(id, placement)| {
        placement.state == PlacementState::Serve
            && view.inventory.replica(placement.node, id).is_some_and(|report| meets_condition(report.phase, condition))
    })
}

fn has_finished_as_required(dependency: &DeployedService, condition: Condition) -> bool {
    match condition {
        Condition::Started => dependency.finished_replicas(dependency.template()) > 0,
        Condition::Healthy | Condition::Completed => dependency.has_completed_replicas(),
    }
}

fn meets_condition(phase: Phase, condition: Condition) -> bool {
    match condition {
        Condition::Started => matches!(phase, Phase::Starting | Phase::Ready | Phase::Unready),
        Condition::Healthy => phase == Phase::Ready,
        Condition::Completed => false,
    }
}

/// The time until which an attempt's start errors are tolerated.
fn start_deadline(deployed: &DeployedService, placement: &Placement) -> Timestamp {
    placement.since + deployed.spec().deploy.ready_timeout
}

/// When the result of [`next`] would change with time alone, and why.
pub fn deadline(view: View<'_>, services: &ServiceList<'_>) -> Option<(Timestamp, &'static str)> {
    let deadlines = services
        .iter()
        .filter(|(_, deployed)| !deployed.attempts.is_empty())
        .flat_map(|(_, deployed)| service_deadlines(view, deployed));
    deadlines.filter(|(at, _)| *at > view.now).min_by_key(|(at, _)| *at)
}

fn service_deadlines(view: View<'_>, deployed: &DeployedService) -> Vec<(Timestamp, &'static str)> {
    let retry = next_retry_at(deployed).filter(|_| deployed.is_scheduled()).map(|at| (at, "a run is retried"));
    let timeouts = deployed.attempts.active().filter_map(|attempt| {
        let Some(replica) = attempt.replica else {
            return placement_deadline(attempt).map(|at| (at, "an attempt's placement times out"));
        };
        let placement = view.state.placements.get(&replica).filter(|_| attempt.cancelled.is_none())?;
        let start_limit = start_deadline(deployed, placement);
        if start_limit > view.now {
            return Some((start_limit, "an attempt's start times out"));
        }
        let from = ready_timeout_start(placement, view.inventory.replica(placement.node, replica), view.now);
        Some((from + timeout(deployed, attempt), "an attempt times out"))
    });

    retry.into_iter().chain(timeouts).collect()
}

#[cfg(test)]
mod tests {
    use orca_model::report::replica::ExitReason;

    use super::*;

    #[test]
    fn exit_code_0_is_no_success_if_a_shutdown_ended_the_attempt() {
        let exit = Exit {
            at: Timestamp(1),
            code: 0,
            out_of_memory: false,
            after_ms: 1,
            last_lines: Vec::new(),
            end_reason: ExitReason::WithEngine,
            ended_by_reboot: true,
        };

        assert!(matches!(exit_result(&exit), AttemptResult::Unknown { .. }));
        assert_eq!(exit_result(&Exit { code: 143, ..exit.clone() }).exit_code(), Some(143));
        assert_eq!(exit_result(&Exit { ended_by_reboot: false, ..exit }).exit_code(), Some(0));
    }
}
