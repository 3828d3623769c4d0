//! Redeploys a service whose image is built elsewhere: the nodes pull its tag again, and all replicas are replaced.

use orca_cluster::git::plan::{PullResult, pull_result};
use orca_cluster::image;
use orca_model::collections::SortedSet;
use orca_model::command::CommandDetail;
use orca_model::command::put::ServiceOutcome;
use orca_model::git::webhook::delivery::Commit;
use orca_model::git::webhook::{PushOutcome, PushResult};
use orca_model::id::{Revision, ServiceName};
use orca_model::operation::deploy::DeployOrigin;
use orca_model::state::State;
use orca_wire::message::client::{Reason, Refused, Response};
use tokio::time::{Instant, timeout};

use super::outcome::{DeployResults, PushReport, wait_for_later_push};
use super::record::PushRun;
use super::{ROLLOUT_TIMEOUT, push_result, report_refusal, retry_while_unavailable};
use crate::api::deploy::update;
use crate::auth::Caller;
use crate::core::{ApiResult, Core};
use crate::operation::deploy::AppliedDeploy;
use crate::refusal::no_service;

/// Replaces the replicas with the image that the name resolves to now. Waits for a rollout in progress, which may have
/// started before the push.
pub async fn redeploy(core: &Core, run: &PushRun, name: &ServiceName, commit: Option<&Commit>) -> PushResult {
    let caller = run.caller(commit);
    let deadline = Instant::now() + ROLLOUT_TIMEOUT;

    loop {
        match retry_while_unavailable(|| apply(core, &caller, name)).await {
            Ok(Response::Deployed { generation, outcome, .. }) => {
                let applied = AppliedDeploy { project: name.project.clone(), generation, outcome };
                let report = Box::pin(wait_for_redeploy(core, run, name, applied)).await;
                return report.into_result(commit);
            }
            Ok(_) => {
                let (status, outcome) = redeploy_outcome(name, PullResult::Unchanged);
                return push_result(commit, status, outcome);
            }
            Err(Refused { reason: Reason::Conflict, .. })
                if Instant::now() < deadline && is_rolling(&core.raft.state(), name) =>
            {
                wait_for_rollout(core, name).await;
            }
            Err(refused) => {
                let outcome = format!("{name} was not redeployed: {}", report_refusal(run, name, &refused));
                return push_result(commit, PushOutcome::Failed, outcome);
            }
        }
    }
}

/// Responds as a deploy does, if the redeploy has created a revision.
async fn apply(core: &Core, caller: &Caller, name: &ServiceName) -> ApiResult {
    let changed = Box::pin(update::commit_redeploy(core, caller, name, &SortedSet::new(), DeployOrigin::Git)).await?;

    Ok(match changed.detail {
        Some(CommandDetail::Put(outcome)) => {
            Response::Deployed { generation: changed.generation, outcome: *outcome, result: None }
        }
        _ => Response::Unchanged { generation: changed.generation },
    })
}

/// A later push could not start before the rollout has finished, so it interrupts only the wait for a job.
async fn wait_for_redeploy(core: &Core, run: &PushRun, name: &ServiceName, applied: AppliedDeploy) -> PushReport {
    let pulled = match applied.outcome.services.get(name) {
        Some(ServiceOutcome::Changed { revision, .. }) => wait_for_pull(core, name, *revision).await,
        _ => PullResult::Unchanged,
    };
    let (status, summary) = redeploy_outcome(name, pulled);
    let report = PushReport::new(status, summary);
    if status == PushOutcome::Failed {
        return report;
    }

    let interruption = async {
        wait_for_later_push(core, run).await;
        wait_for_rollout(core, name).await;
    };
    DeployResults::of(core, run, &applied, interruption).await.report(report)
}

async fn wait_for_rollout(core: &Core, name: &ServiceName) {
    let mut states = core.raft.watch();
    let finished = states.wait_for(|state| !is_rolling(state, name));
    // The caller detects whether the rollout has finished.
    let _ = timeout(ROLLOUT_TIMEOUT, finished).await;
}

/// Checks that the caller may redeploy the service.
pub async fn dry_run(core: &Core, caller: &Caller, name: &ServiceName) -> ApiResult {
    if core.read().await?.services.get(name).is_none_or(|deployed| deployed.removal.is_some()) {
        return Err(no_service(name));
    }
    let update = update::plan_redeploy(core, caller, name, &SortedSet::new()).await?;

    let planned_changes =
        update.service_names().map(|name| format!("{name}: pulls the image again and replaces all replicas")).collect();
    Ok(Response::WebhookTested { commit: None, planned_changes, operation: None })
}

/// Waits until the revision has resolved its tag, or its rollout has finished without doing so.
async fn wait_for_pull(core: &Core, name: &ServiceName, revision: Revision) -> PullResult {
    let mut states = core.raft.watch();
    let pulled = states.wait_for(|state| current_pull_result(state, name, revision) != PullResult::Pending);
    // After a timeout, the result is still pending.
    let _ = timeout(ROLLOUT_TIMEOUT, pulled).await;

    current_pull_result(&core.raft.state(), name, revision)
}

fn current_pull_result(state: &State, name: &ServiceName, revision: Revision) -> PullResult {
    match state.services.get(name) {
        // The revision is committed, but this state precedes it.
        Some(deployed) if deployed.revisions.range(revision..).next().is_none() => PullResult::Pending,
        Some(deployed) => pull_result(deployed, revision),
        None => PullResult::Unresolved,
    }
}

/// Only [`PushOutcome::Done`] completes a commit that awaits its image.
fn redeploy_outcome(name: &ServiceName, result: PullResult) -> (PushOutcome, String) {
    match result {
        PullResult::Immutable => (PushOutcome::Done, format!("redeployed {name}")),
        PullResult::New => (PushOutcome::Done, format!("redeployed {name} with a new image")),
        PullResult::Unchanged => (PushOutcome::Ignored, format!("redeployed {name}, but its tag has no new image yet")),
        PullResult::Pending | PullResult::Unresolved => {
            (PushOutcome::Ignored, format!("redeployed {name}; its image is pulled when it next starts"))
        }
        PullResult::Failed(cause) => (PushOutcome::Failed, format!("{name} was not redeployed: {cause}")),
    }
}

/// Whether the service, or one that is redeployed with it, has a rollout.
fn is_rolling(state: &State, name: &ServiceName) -> bool {
    let update = image::update::redeploy(state, name, &SortedSet::new());
    update.service_names().any(|member| state.services.get(&member).is_some_and(|deployed| deployed.rollout.is_some()))
}
