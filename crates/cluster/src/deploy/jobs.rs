//! The job runs that a deploy waits for. A failed run fails the deploy.

use std::time::Duration;

use orca_model::collections::SortedMap;
use orca_model::command::put::ServiceOutcome;
use orca_model::id::{Revision, ServiceName};
use orca_model::operation::deploy::AwaitedJob;
use orca_model::spec::Service;
use orca_model::state::attempt::{AttemptPurpose, AttemptResult};
use orca_model::status::attempt::{AttemptStatus, ServiceAttempts};

/// How long the leader may take to request a run. Not every change leads to one: the job's dependents may be stopped.
pub const REQUEST_WAIT_MAX: Duration = Duration::from_secs(5);

#[derive(Debug, PartialEq, Eq)]
pub enum RunState<'a> {
    NotRequested,
    Running,
    Succeeded,
    Failed(&'a AttemptResult),
}

/// The jobs that a deploy waits for. They include unchanged jobs with `run_on_deploy`, because repeating a failed
/// deploy must not count as a success. `specs` has all services of the deployed projects.
pub fn awaited_jobs(
    specs: &SortedMap<ServiceName, &Service>,
    outcomes: &SortedMap<ServiceName, ServiceOutcome>,
) -> Vec<AwaitedJob> {
    let mut jobs = Vec::new();
    for (name, service) in specs {
        let Some(job) = &service.job else { continue };
        let revision = match outcomes.get(name) {
            None | Some(ServiceOutcome::Removed | ServiceOutcome::Changed { stopped: true, .. }) => continue,
            Some(ServiceOutcome::Unchanged { .. } | ServiceOutcome::Changed { replaces: false, .. }) => None,
            Some(ServiceOutcome::Created { revision, .. } | ServiceOutcome::Changed { revision, .. }) => {
                Some(*revision)
            }
        };

        let dependents = specs.iter().filter(|(other, spec)| {
            other.project == name.project && spec.job.is_none() && spec.depends_on.contains(&name.service)
        });
        let dependents: Vec<&ServiceName> = dependents.map(|(other, _)| other).collect();
        // An unchanged service does not wait for a new run of its dependency.
        let is_blocking = dependents.iter().any(|dependent| outcomes.get(*dependent).is_some_and(is_starting));
        if job.run_on_deploy || is_blocking || (!dependents.is_empty() && revision.is_some()) {
            jobs.push(AwaitedJob { name: name.clone(), revision, is_blocking });
        }
    }
    jobs
}

fn is_starting(outcome: &ServiceOutcome) -> bool {
    match outcome {
        ServiceOutcome::Created { replicas, .. } => *replicas > 0,
        ServiceOutcome::Changed { replaces, stopped, .. } => *replaces && !*stopped,
        ServiceOutcome::Unchanged { is_known_to_become_ready: proven, .. } => !*proven,
        ServiceOutcome::Removed => false,
    }
}

/// The state of the newest revision that has a run, if it is not older than `min_revision`. One successful run is
/// enough.
pub fn run_state(history: &ServiceAttempts, min_revision: Option<Revision>) -> RunState<'_> {
    if history.is_reverted && min_revision.is_none() {
        return RunState::Succeeded;
    }
    let Some(last) = history.attempts.iter().rfind(|attempt| is_job_run(attempt)) else {
        return RunState::NotRequested;
    };
    if min_revision.is_some_and(|min_revision| last.revision < min_revision) {
        // The new run starts after the previous one.
        return if last.result.is_none() { RunState::Running } else { RunState::NotRequested };
    }

    let mut runs = history.attempts.iter().filter(|attempt| is_job_run(attempt) && attempt.revision == last.revision);
    if runs.any(|attempt| attempt.result.as_ref().is_some_and(|result| result.exit_code() == Some(0))) {
        return RunState::Succeeded;
    }
    match &last.result {
        Some(result) if history.retry.is_none() => RunState::Failed(result),
        Some(_) | None => RunState::Running,
    }
}

fn is_job_run(attempt: &AttemptStatus) -> bool {
    matches!(attempt.purpose, AttemptPurpose::Job { .. })
}

#[cfg(test)]
mod tests {
    use orca_model::time::Timestamp;

    use super::*;
    use crate::apply::put::tests::put;

    fn exited(code: i64) -> AttemptResult {
        AttemptResult::Exited { code, out_of_memory: false, last_lines: Vec::new() }
    }

    /// A history with one run for each pair of a revision and an exit code.
    fn history(runs: &[(u64, Option<i64>)]) -> ServiceAttempts {
        let attempts = runs.iter().map(|&(number, code)| AttemptStatus {
            number: 1,
            purpose: AttemptPurpose::Job { due: None },
            revision: Revision(number),
            tries: 1,
            requested_at: Timestamp::default(),
            attached: false,
            read_only_volumes: Vec::new(),
            replica: None,
            node: None,
            ended: None,
            result: code.map(exited),
        });
        let service = ServiceName::new("shop".parse().unwrap(), "migrate".parse().unwrap());
        ServiceAttempts {
            service,
            job: true,
            schedule: None,
            retry: None,
            next: None,
            attempts: attempts.collect(),
            is_reverted: false,
        }
    }

    /// Whether each awaited job blocks, for these outcomes of a job and of the service `web` that depends on it.
    fn blocking_flags(job: &ServiceOutcome, web: &ServiceOutcome) -> Vec<bool> {
        let text = "[[job]]\nname = 'migrate'\nimage = 'a'\n[[service]]\nname = 'web'\nimage = 'a'\ndepends_on = ['migrate']\n";
        let services = put("shop", text).services;
        let specs = services.iter().map(|(label, spec)| (format!("shop/{label}").parse().unwrap(), spec)).collect();

        let outcomes =
            [("shop/migrate", job), ("shop/web", web)].map(|(name, outcome)| (name.parse().unwrap(), outcome.clone()));
        awaited_jobs(&specs, &SortedMap::from(outcomes)).iter().map(|job| job.is_blocking).collect()
    }

    #[test]
    fn a_job_blocks_only_a_dependent_service_that_starts() {
        let created = ServiceOutcome::Created { revision: Revision(1), replicas: 1 };
        let unchanged =
            ServiceOutcome::Unchanged { revision: Revision(1), rolling_out: false, is_known_to_become_ready: true };
        assert_eq!(blocking_flags(&unchanged, &created), [true]);
        assert_eq!(blocking_flags(&created, &unchanged), [false]);
        assert!(blocking_flags(&unchanged, &unchanged).is_empty());
    }

    #[test]
    fn only_a_successful_run_of_the_new_revision_is_a_success() {
        let new = Some(Revision(2));
        assert_eq!(run_state(&history(&[(1, Some(0))]), new), RunState::NotRequested);
        assert_eq!(run_state(&history(&[(1, Some(0)), (2, None)]), new), RunState::Running);
        assert_eq!(run_state(&history(&[(2, Some(3)), (2, Some(0))]), new), RunState::Succeeded);
        let mut failed = history(&[(1, Some(0)), (2, Some(3))]);
        assert_eq!(run_state(&failed, new), RunState::Failed(&exited(3)));
        assert_eq!(run_state(&failed, None), RunState::Failed(&exited(3)));
        failed.retry = Some(Timestamp::default());
        assert_eq!(run_state(&failed, new), RunState::Running);
    }
}
