//! Waits for the job runs that a deploy starts, so that a failed run fails the deploy.

use std::collections::BTreeMap;
use std::time::Duration;

use orca_model::command::put::ServiceOutcome;
use orca_model::id::{Revision, ServiceName};
use orca_model::spec::Project;
use orca_model::state::attempt::{AttemptPurpose, AttemptResult};
use orca_model::status::attempt::{AttemptStatus, ServiceAttempts};
use orca_wire::message::call;
use orca_wire::message::client::Response;
use tokio::time::{Instant, sleep};

use crate::commands::wait::rollout::{RolloutResult, WAIT_TIMEOUT};
use crate::commands::wait::{StopReason, WaitLimit, reconnect};
use crate::exit::{Exit, Failure};
use crate::output::Output;
use crate::output::text::Text;
use crate::session::{Session, unexpected_response};

const POLL_INTERVAL: Duration = Duration::from_millis(200);
const BLOCKING_POLL_INTERVAL: Duration = Duration::from_secs(1);
/// How long the leader may take to request a run. Not every change leads to one: the job's dependents may be stopped.
const REQUEST_WAIT_MAX: Duration = Duration::from_secs(5);
const JOB_CONTINUES: &str = "the job continues in the background";

/// A job that runs once after each change.
#[derive(Debug)]
pub struct AwaitedJob {
    name: ServiceName,
    /// The revision that this deploy created, if it needs a new run.
    revision: Option<Revision>,
    /// A service of this deploy cannot start until the job succeeds.
    is_blocking: bool,
}

#[derive(Debug, PartialEq, Eq)]
enum RunState<'a> {
    NotRequested,
    Running,
    Succeeded,
    Failed(&'a AttemptResult),
}

/// The jobs that a deploy waits for. They include unchanged jobs with `run_on_deploy`, because repeating a failed
/// deploy must not count as a success.
pub fn awaited_jobs(projects: &[Project], outcomes: &BTreeMap<ServiceName, ServiceOutcome>) -> Vec<AwaitedJob> {
    let mut jobs = Vec::new();
    for project in projects {
        for (label, service) in &project.services {
            let Some(job) = &service.job else { continue };
            let name = project.service_name(label);
            let revision = match outcomes.get(&name) {
                None | Some(ServiceOutcome::Removed | ServiceOutcome::Changed { stopped: true, .. }) => continue,
                Some(ServiceOutcome::Unchanged { .. } | ServiceOutcome::Changed { replaces: false, .. }) => None,
                Some(ServiceOutcome::Created { revision, .. } | ServiceOutcome::Changed { revision, .. }) => {
                    Some(*revision)
                }
            };
            // An unchanged service does not wait for a new run of its dependency.
            let has_dependent_service = project
                .services
                .values()
                .any(|dependent| dependent.job.is_none() && dependent.depends_on.contains(label));
            let is_blocking = project.services.values().any(|dependent| {
                let is_starting = outcomes.get(&project.service_name(&dependent.name)).is_some_and(is_starting);
                dependent.job.is_none() && dependent.depends_on.contains(label) && is_starting
            });
            if job.run_on_deploy || is_blocking || (has_dependent_service && revision.is_some()) {
                jobs.push(AwaitedJob { name, revision, is_blocking });
            }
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

/// Waits for the rollouts, unless a job that they depend on fails first.
pub async fn wait_unless_job_fails(
    session: &Session,
    jobs: &[AwaitedJob],
    rollouts: impl Future<Output = RolloutResult>,
) -> RolloutResult {
    tokio::select! {
        result = rollouts => result,
        failure = Box::pin(first_blocking_failure(session, jobs)) => RolloutResult::failed(failure),
    }
}

async fn first_blocking_failure(session: &Session, jobs: &[AwaitedJob]) -> Failure {
    loop {
        sleep(BLOCKING_POLL_INTERVAL).await;
        for AwaitedJob { name, revision, .. } in jobs.iter().filter(|job| job.is_blocking) {
            // The wait for the rollouts handles connection errors.
            let Ok(history) = fetch_attempts(session, name).await else { continue };
            if let RunState::Failed(result) = run_state(&history, *revision) {
                return job_failure(name, result)
                    .with_cause("the services that depend on it start only after a successful run");
            }
        }
    }
}

async fn fetch_attempts(session: &Session, name: &ServiceName) -> Result<ServiceAttempts, Failure> {
    let mut services = session.call(call::Attempts { service: Some(name.clone()) }).await?;
    if services.len() != 1 {
        return Err(unexpected_response(&Response::Attempts { services }));
    }
    Ok(services.remove(0))
}

fn job_failure(name: &ServiceName, result: &AttemptResult) -> Failure {
    Failure::general(format!("the job {name} {result}"))
        .with_fix(format!("read its output: orca job logs {name}"))
        .with_fix(format!("run it again: orca job run {name}"))
}

/// Adds the failures of the jobs to a successful result.
pub async fn wait(
    session: &Session,
    output: &Output,
    jobs: &[AwaitedJob],
    result: RolloutResult,
    limit: &mut WaitLimit,
) -> RolloutResult {
    if result.has_failed() {
        return result;
    }

    let timeout = if limit.has_timeout() { Duration::MAX } else { WAIT_TIMEOUT };
    for job in jobs {
        let failure = match limit.run(Box::pin(follow(session, output, job, timeout))).await {
            Ok(Ok(())) => continue,
            Ok(Err(failure)) => failure,
            // Only the wait was interrupted.
            Err(StopReason::Interrupted) => Failure::new(Exit::TimedOut, format!("detached; {JOB_CONTINUES}")),
            Err(reason) => reason.failure(JOB_CONTINUES),
        };
        return result.with_failures(vec![failure]);
    }
    result
}

async fn follow(session: &Session, output: &Output, job: &AwaitedJob, timeout: Duration) -> Result<(), Failure> {
    let name = &job.name;
    let started = Instant::now();
    let mut is_announced = false;
    loop {
        let history = match fetch_attempts(session, name).await {
            Ok(history) => history,
            Err(failure) => {
                Box::pin(reconnect(session, output, failure)).await?;
                continue;
            }
        };

        match run_state(&history, job.revision) {
            RunState::Succeeded => return Ok(()),
            RunState::Failed(result) => return Err(job_failure(name, result)),
            RunState::NotRequested if job.revision.is_none() => return Ok(()),
            RunState::NotRequested if started.elapsed() >= REQUEST_WAIT_MAX => {
                output.warn(&format!("the job {name} has not run since this change; see `orca job history {name}`"));
                return Ok(());
            }
            RunState::Running if started.elapsed() >= timeout => {
                return Err(StopReason::TimedOut(timeout).failure(JOB_CONTINUES));
            }
            RunState::Running if !is_announced => {
                is_announced = true;
                output.print_notice(&Text::plain(format!("Waiting for the job {name}")));
            }
            RunState::NotRequested | RunState::Running => {}
        }
        sleep(POLL_INTERVAL).await;
    }
}

/// The state of the newest revision that has a run, if it is not older than `min_revision`. One successful run is
/// enough.
fn run_state(history: &ServiceAttempts, min_revision: Option<Revision>) -> RunState<'_> {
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
    use super::*;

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
            requested_at: crate::time::now(),
            attached: false,
            omitted_volumes: Vec::new(),
            replica: None,
            node: None,
            ended: None,
            result: code.map(exited),
        });
        let service = ServiceName::new("shop".parse().unwrap(), "migrate".parse().unwrap());
        ServiceAttempts { service, job: true, schedule: None, retry: None, next: None, attempts: attempts.collect() }
    }

    /// Whether each awaited job blocks, for these outcomes of a job and of the service `web` that depends on it.
    fn blocking_flags(job: &ServiceOutcome, web: &ServiceOutcome) -> Vec<bool> {
        let text = "[[job]]\nname = 'migrate'\nimage = 'a'\n[[service]]\nname = 'web'\nimage = 'a'\ndepends_on = ['migrate']\n";
        let file = orca_config::toml::SourceFile { name: "service.toml".to_owned(), text: text.to_owned() };
        let projects = [orca_config::toml::project(&file, &"shop".parse().unwrap()).unwrap()];

        let outcomes = [("migrate", job), ("web", web)]
            .map(|(name, outcome)| (projects[0].service_name(&name.parse().unwrap()), outcome.clone()));
        awaited_jobs(&projects, &BTreeMap::from(outcomes)).iter().map(|job| job.is_blocking).collect()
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
        failed.retry = Some(crate::time::now());
        assert_eq!(run_state(&failed, new), RunState::Running);
    }
}
