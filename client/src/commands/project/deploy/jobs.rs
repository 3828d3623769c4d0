//! Waits for the job runs that a deploy starts, so that a failed run fails the deploy.

use std::time::Duration;

use orca_cluster::deploy::jobs::{self, REQUEST_WAIT_MAX, RunState, run_state};
use orca_cluster::warning::Warning;
use orca_model::collections::SortedMap;
use orca_model::command::put::ServiceOutcome;
use orca_model::id::ServiceName;
use orca_model::operation::deploy::AwaitedJob;
use orca_model::spec::Project;
use orca_model::state::attempt::AttemptResult;
use orca_model::status::attempt::ServiceAttempts;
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
const JOB_CONTINUES: &str = "the job continues in the background";

/// The jobs of these projects that a deploy with these outcomes waits for.
pub fn awaited_jobs(projects: &[Project], outcomes: &SortedMap<ServiceName, ServiceOutcome>) -> Vec<AwaitedJob> {
    let mut specs = SortedMap::new();
    for project in projects {
        specs.extend(project.services.iter().map(|(label, spec)| (project.service_name(label), spec)));
    }
    jobs::awaited_jobs(&specs, outcomes)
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
                output.warn(&Warning::JobNotRun(name.clone()).to_string());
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
