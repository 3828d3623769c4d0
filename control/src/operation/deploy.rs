//! Records deploys and waits for their results. [`orca_cluster::deploy`] decides the result from the leader's overview.

use std::sync::Arc;
use std::time::Duration;

use orca_cluster::deploy::{Observation, decide, work_of};
use orca_diagnose::status;
use orca_model::command::Command;
use orca_model::command::put::PutOutcome;
use orca_model::event::Actor;
use orca_model::id::{Generation, Label};
use orca_model::operation::deploy::{
    DeployOrigin, DeployResult, DeployStart, DeployWork, SourceCommit, bounded_warnings,
};
use orca_model::time::Timestamp;
use orca_wire::message::client::{DeployContext, Refused};
use tokio::time::{sleep, timeout};

use super::table::no_operation;
use crate::auth::Caller;
use crate::clock::{monotonic_now, now};
use crate::core::Core;
use crate::leader::Overview;
use crate::refusal::operation_failed;

/// The pause between evaluations, per awaited service. When hundreds are rolling out, changes are continuous.
const PAUSE_PER_SERVICE: Duration = Duration::from_millis(1);
/// The longest time between evaluations, because a result can also depend on the time.
const EVALUATION_INTERVAL_MAX: Duration = Duration::from_secs(1);

/// A deploy that the cluster has acknowledged.
#[derive(Debug, Clone)]
pub struct AppliedDeploy {
    pub project: Label,
    pub generation: Generation,
    pub outcome: PutOutcome,
}

/// The start of a deploy by this caller. That of a push takes its commit from the caller.
pub fn describe_start(caller: &Caller, project: &Label, context: &DeployContext, warnings: &[String]) -> DeployStart {
    let pushed_commit = match &caller.push {
        Some(Actor::Push { commit, .. }) => Some(SourceCommit { id: commit.clone(), is_dirty: false }),
        Some(Actor::Token { .. } | Actor::Orca) | None => None,
    };

    DeployStart {
        project: project.clone(),
        origin: if caller.push.is_some() { DeployOrigin::Git } else { context.origin },
        commit: pushed_commit.filter(SourceCommit::is_valid).or_else(|| context.commit.clone()),
        is_rollback: false,
        warnings: bounded_warnings(warnings),
        has_cluster_warnings: !caller.rights().is_limited(),
    }
}

/// The command that also creates the record.
pub fn with_record(start: DeployStart, command: Command) -> Command {
    Command::StartDeploy { start: Box::new(start), commands: vec![command] }
}

/// Waits for the result of a deploy. One without a record, such as the repetition of a failed deploy, is decided in
/// the same way, but its result is not stored.
pub async fn wait_for_result(core: &Core, deploy: &AppliedDeploy) -> Result<DeployResult, Refused> {
    let Some(id) = deploy.outcome.operation else {
        let work = work_of(&core.raft.state(), &deploy.project, &deploy.outcome);
        return Ok(observe_until_decided(core, &work, deploy.generation, now()).await);
    };

    let mut states = core.raft.watch();
    let finished = states.wait_for(|state| {
        state.generation >= deploy.generation
            && state.operations.deploys.get(&id).is_none_or(|record| record.result.is_some())
    });
    let state = finished.await.map_err(|_| operation_failed("the control plane has stopped".to_owned()))?;
    state.operations.deploys.get(&id).and_then(|record| record.result.clone()).ok_or_else(|| no_operation(id))
}

/// Evaluates the work whenever the overview changes. It makes no progress while this server is not the leader.
pub async fn observe_until_decided(
    core: &Core,
    work: &DeployWork,
    generation: Generation,
    created_at: Timestamp,
) -> DeployResult {
    if *work == DeployWork::default() {
        return DeployResult::succeeded(Vec::new());
    }

    let pause = PAUSE_PER_SERVICE.saturating_mul(u32::try_from(work.services.len()).unwrap_or(u32::MAX));
    let mut overviews = core.overview.clone();
    loop {
        let overview = Arc::clone(&overviews.borrow_and_update());
        if overview.state.generation >= generation
            && let Some(result) = evaluate(&overview, work, now().since(created_at))
        {
            return result;
        }

        sleep(pause).await;
        if let Ok(Err(_)) = timeout(EVALUATION_INTERVAL_MAX, overviews.changed()).await {
            // The server is shutting down, which drops this future.
            std::future::pending::<()>().await;
        }
    }
}

fn evaluate(overview: &Overview, work: &DeployWork, elapsed: Duration) -> Option<DeployResult> {
    let view = overview.view(monotonic_now());
    // A new leader would mistake the replicas of nodes that have not reported yet for failed ones.
    if overview.term.is_none() || !view.has_initial_reports() {
        return None;
    }

    let services = work.services.keys().filter_map(|name| {
        let waiting = overview.waiting.get(name).map_or(&[][..], Vec::as_slice);
        Some(status::service(view, name, view.state.services.get(name)?, waiting))
    });
    let jobs = work
        .jobs
        .iter()
        .filter_map(|job| Some(status::attempt::attempts(view, &job.name, view.state.services.get(&job.name)?)));

    let observation =
        Observation { state: view.state, services: services.collect(), jobs: jobs.collect(), now: view.now, elapsed };
    decide(work, observation)
}
