//! Decides what a deploy waits for, and its result. The leader stores that result, and the CLI reaches the same one
//! from the same [verdicts](crate::verdict) and [job runs](jobs) while it shows the progress.

pub mod jobs;
pub mod rollback;
#[cfg(test)]
mod tests;

use std::time::Duration;

use orca_model::collections::SortedMap;
use orca_model::command::put::{PutOutcome, ServiceOutcome};
use orca_model::id::{Label, ServiceName};
use orca_model::operation::deploy::{AwaitedJob, DeployResult, DeployStatus, DeployWork, ServiceChange, bounded_line};
use orca_model::state::{DeployedService, State};
use orca_model::status::ServiceStatus;
use orca_model::status::attempt::ServiceAttempts;
use orca_model::time::Timestamp;

use self::jobs::{REQUEST_WAIT_MAX, RunState, awaited_jobs, run_state};
use crate::verdict::trace::rescale_of;
use crate::verdict::{AwaitedChange, Verdict, verdicts};
use crate::warning::{Warning, render};

/// The age at which a deploy fails. Rollouts and jobs have their own timeouts, so this only ends a wait that needs an
/// operator, such as that for a dependency that never becomes ready.
pub const DEPLOY_TIMEOUT: Duration = Duration::from_secs(24 * 60 * 60);

/// The services and jobs of a deploy at one moment. Those that no longer exist are absent.
#[derive(Debug)]
pub struct Observation<'a> {
    pub state: &'a State,
    pub services: Vec<ServiceStatus>,
    pub jobs: Vec<ServiceAttempts>,
    /// The monotonic time.
    pub now: Timestamp,
    /// The time since the deploy was applied.
    pub elapsed: Duration,
}

/// The work of a deploy with this outcome. `state` includes the deploy, and none of its rollouts has progressed.
pub fn work_of(state: &State, project: &Label, outcome: &PutOutcome) -> DeployWork {
    let mut services = SortedMap::new();
    for (name, service_outcome) in &outcome.services {
        if let Some(change) = change_of(service_outcome, state.services.get(name)) {
            services.insert(name.clone(), change);
        }
    }

    let in_project = state.services.iter().filter(|(name, _)| name.project == *project);
    let specs = in_project.map(|(name, deployed)| (name.clone(), deployed.spec())).collect();
    DeployWork { services, jobs: awaited_jobs(&specs, &outcome.services) }
}

/// The condition to wait for after a deploy, or `None` if there is none.
pub fn awaited_condition(outcome: &ServiceOutcome) -> Option<AwaitedChange> {
    change_of(outcome, None).map(condition_of)
}

fn change_of(outcome: &ServiceOutcome, deployed: Option<&DeployedService>) -> Option<ServiceChange> {
    match outcome {
        ServiceOutcome::Created { revision, .. } | ServiceOutcome::Changed { revision, .. } => {
            let previous = deployed.and_then(|deployed| deployed.settled);
            Some(ServiceChange::Revised { revision: *revision, previous })
        }
        ServiceOutcome::Unchanged { revision, rolling_out: true, .. } => Some(ServiceChange::RollingOut(*revision)),
        // Repeating a failed first deploy changes nothing, but must not count as a success.
        ServiceOutcome::Unchanged { rolling_out: false, is_known_to_become_ready: false, .. } => {
            Some(ServiceChange::NotReady)
        }
        ServiceOutcome::Unchanged { rolling_out: false, is_known_to_become_ready: true, .. } => None,
        ServiceOutcome::Removed => Some(ServiceChange::Removed),
    }
}

fn condition_of(change: ServiceChange) -> AwaitedChange {
    match change {
        ServiceChange::Revised { revision, .. } | ServiceChange::RollingOut(revision) => {
            AwaitedChange::Revision(revision)
        }
        ServiceChange::NotReady => AwaitedChange::Settled,
        ServiceChange::Removed => AwaitedChange::Removed,
    }
}

/// The result of a deploy, or `None` while it is in progress.
pub fn decide(work: &DeployWork, mut observation: Observation<'_>) -> Option<DeployResult> {
    let conditions = trace_conditions(work, &mut observation);
    let verdicts = verdicts(conditions, &observation.services);

    let mut blocking_jobs = work.jobs.iter().filter(|job| job.is_blocking);
    if let Some(failure) = blocking_jobs.find_map(|job| observation.job_failure(job)) {
        return Some(failure);
    }
    if let Some((name, _)) = verdicts.iter().find(|(_, verdict)| **verdict == Verdict::InProgress) {
        return observation.timeout_failure(name);
    }

    let results = verdicts.iter().filter_map(|(name, verdict)| observation.rollout_failure(name, *verdict));
    if let Some(failure) = results.reduce(combine_failures) {
        return Some(failure);
    }

    let canaries = verdicts.iter().filter(|(_, verdict)| **verdict == Verdict::Canary);
    let mut warnings = Vec::from_iter(canaries.map(|(name, _)| Warning::AwaitsPromotion((*name).clone())));
    for job in &work.jobs {
        match observation.run_state(job) {
            RunState::Succeeded => {}
            RunState::Failed(_) => return observation.job_failure(job),
            RunState::NotRequested if job.revision.is_none() => {}
            RunState::NotRequested if observation.time_since_rollouts() >= REQUEST_WAIT_MAX => {
                warnings.push(Warning::JobNotRun(job.name.clone()));
            }
            RunState::NotRequested | RunState::Running => return observation.timeout_failure(&job.name),
        }
    }
    Some(DeployResult::succeeded(render(&warnings)))
}

/// The condition for each service. The status of one that has changed again gets the receipt that decides it.
fn trace_conditions<'a>(
    work: &'a DeployWork,
    observation: &mut Observation<'_>,
) -> SortedMap<&'a ServiceName, AwaitedChange> {
    let mut conditions: SortedMap<&ServiceName, AwaitedChange> =
        work.services.iter().map(|(name, change)| (name, condition_of(*change))).collect();

    for service in &mut observation.services {
        let Some(condition) = conditions.get_mut(&service.name) else { continue };
        let Some(deployed) = observation.state.services.get(&service.name) else { continue };
        if !condition.needs_history(service) {
            continue;
        }

        let revisions = deployed.revisions.keys().copied();
        let rescales: Vec<_> = revisions.filter_map(|later| Some((rescale_of(deployed, later)?, later))).collect();
        let receipts: Vec<_> = deployed.receipts.iter().cloned().collect();
        let trace = condition.trace(service, &rescales, &receipts);
        *condition = trace.awaited;
        trace.apply(service);
    }
    conditions
}

impl Observation<'_> {
    fn run_state(&self, job: &AwaitedJob) -> RunState<'_> {
        let history = self.jobs.iter().find(|history| history.service == job.name);
        history.map_or(RunState::NotRequested, |history| run_state(history, job.revision))
    }

    fn job_failure(&self, job: &AwaitedJob) -> Option<DeployResult> {
        let RunState::Failed(result) = self.run_state(job) else { return None };
        let name = &job.name;
        let hint = format!("read its output: orca job logs {name}");
        Some(unsuccessful(DeployStatus::Failed, &format!("the job {name} {result}"), &hint))
    }

    fn timeout_failure(&self, name: &ServiceName) -> Option<DeployResult> {
        if self.elapsed < DEPLOY_TIMEOUT {
            return None;
        }
        let cause = format!("{name} has not finished within {} hours", DEPLOY_TIMEOUT.as_secs() / 3_600);
        Some(unsuccessful(DeployStatus::Failed, &cause, &format!("orca why {name}")))
    }

    fn rollout_failure(&self, name: &ServiceName, verdict: Verdict) -> Option<DeployResult> {
        let service = self.services.iter().find(|service| service.name == *name);
        let failure = service.and_then(|service| service.last_receipt.as_ref()?.failure.as_ref());
        let history_hint = format!("orca history {name}");

        let summary = match verdict {
            Verdict::InProgress | Verdict::Done | Verdict::Canary => return None,
            Verdict::Superseded => {
                let cause = format!("{name} was changed or removed before its rollout had finished");
                return Some(unsuccessful(DeployStatus::Superseded, &cause, &history_hint));
            }
            Verdict::RolledBack => format!("{name} was rolled back"),
            Verdict::Degraded => format!("{name} does not run as deployed"),
        };

        let why_hint = format!("orca why {name}");
        let Some(failure) = failure else { return Some(unsuccessful(DeployStatus::Failed, &summary, &why_hint)) };
        let status = if failure.is_user_requested { DeployStatus::Superseded } else { DeployStatus::Failed };
        let hint = failure.fix.as_ref().unwrap_or(&history_hint);
        Some(unsuccessful(status, &format!("{summary}: {}", failure.cause), hint))
    }

    /// The time since the last rollout of the deploy has finished.
    fn time_since_rollouts(&self) -> Duration {
        let receipts = self.services.iter().filter_map(|service| service.last_receipt.as_ref());
        let last_end = receipts.map(|receipt| receipt.ended).max();
        last_end.map_or(self.elapsed, |ended| self.now.since(ended).min(self.elapsed))
    }
}

fn unsuccessful(status: DeployStatus, cause: &str, hint: &str) -> DeployResult {
    DeployResult { status, cause: Some(bounded_line(cause)), hint: Some(bounded_line(hint)), warnings: Vec::new() }
}

/// A failure takes precedence over a superseded rollout. Otherwise, the first result keeps its hint.
fn combine_failures(first: DeployResult, second: DeployResult) -> DeployResult {
    if first.status != second.status {
        return if first.status == DeployStatus::Failed { first } else { second };
    }
    let causes: Vec<String> = first.cause.into_iter().chain(second.cause).collect();
    DeployResult { cause: Some(bounded_line(&causes.join("; "))), ..first }
}
