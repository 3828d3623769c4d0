//! Synchronizes the cluster with a Git repository after a push or a poll. [`orca_model::git::webhook`] decides which
//! commits are new or due, and [`orca_cluster::git`] which services may be pruned. The deploy is an ordinary one,
//! authorized by the webhook's role.
//!
//! Each kind of deploy has a submodule; this module selects it and records the outcome.

mod compose;
mod infra;
mod outcome;
pub mod preview;
mod rebuild;
mod record;
mod redeploy;
pub mod suspension;

use std::sync::Arc;
use std::time::Duration;

use orca_model::git::repo::{Branch, Repo};
use orca_model::git::webhook::delivery::Commit;
use orca_model::git::webhook::record::{FailureKind, ProjectResult};
use orca_model::git::webhook::{POLLED_REPO_NAME, PushOutcome, PushResult, SyncTrigger, Webhook, WebhookTarget};
use orca_model::id::ServiceName;
use orca_model::image::build::image_name;
use orca_model::secret::{SecretName, TokenId};
use orca_model::state::State;
use orca_model::time::Timestamp;
use orca_wire::cause::error_chain;
use orca_wire::message::client::{Reason, Refused, Response};
use tokio::time::{Instant, sleep};
use tracing::{debug, info, instrument};

use self::infra::InfraSource;
use self::rebuild::rebuild;
use self::record::{PushRun, Synced, failure_kind};
use self::redeploy::redeploy;
use super::confirmation::rights_hint;
use super::webhook_caller;
use crate::checkout::{GitError, Mirror, mirrors_directory};
use crate::core::{ApiResult, Core};
use crate::pki::vault::Secret;
use crate::refusal::invalid_request;

/// The delay before retrying a failed proposal.
const PROPOSAL_PAUSE: Duration = Duration::from_millis(300);
/// The delays before rereading a repository that was unreadable or does not have the pushed commit yet.
const READ_PAUSES: [Duration; 3] = [Duration::from_secs(1), Duration::from_secs(5), Duration::from_secs(20)];
/// How long a push waits for its service's current rollout. A stuck rollout times out sooner.
const ROLLOUT_TIMEOUT: Duration = Duration::from_secs(30 * 60);

/// Handles the pending push of a webhook.
#[instrument(name = "operation", skip_all, fields(kind = "git_sync", webhook = %run.webhook.name))]
async fn push(core: &Arc<Core>, run: &PushRun) {
    let PushRun { id, webhook, .. } = run;
    let commit = webhook.progress.pending.as_ref().and_then(|pending| pending.commit.as_ref());
    let synced = match &webhook.target {
        WebhookTarget::Previews { .. } => return Box::pin(preview::update_next(core, id, webhook)).await,
        WebhookTarget::Redeploy(service) => Box::pin(update_service(core, run, service, commit)).await.into(),
        WebhookTarget::Infra { path } => {
            Box::pin(run.start(core, commit)).await;
            let mirror = Mirror::new(mirrors_directory(core).join(id.as_str()));
            let trigger = if commit.is_some() { SyncTrigger::Push } else { SyncTrigger::Manual };
            let source = InfraSource { run, path: path.clone(), mirror, trigger };
            let Some(synced) = source.sync_with_retries(core, commit).await else { return };
            synced
        }
    };

    info!(webhook = %id, outcome = synced.result.summary, "push processed");
    // If the webhook now follows another repository or branch, later pushes must not be compared with this commit.
    if core.raft.state().webhooks.hooks.get(id).is_some_and(|current| !current.has_source_of(webhook)) {
        return;
    }
    Box::pin(run.finish(core, run.since(), synced)).await;
}

async fn update_service(core: &Core, run: &PushRun, service: &ServiceName, commit: Option<&Commit>) -> PushResult {
    Box::pin(run.start(core, commit)).await;
    let result = match has_build(&core.raft.state(), service) {
        true => Box::pin(rebuild(core, run, service, commit)).await,
        false => Box::pin(redeploy(core, run, service, commit)).await,
    };

    // A refusal and an unsuccessful deploy have written their own result.
    if run.output.project_results().is_empty() {
        let project_result = match result.status {
            PushOutcome::Done | PushOutcome::Ignored => ProjectResult::done(result.summary.clone()),
            PushOutcome::Failed => ProjectResult::failed(FailureKind::Other, result.summary.clone(), None),
        };
        run.output.finish_project(&service.project, project_result);
    }
    result
}

/// Runs the checks of a push with the webhook's rights, and describes its changes. Nothing is built or deployed.
pub async fn dry_run(core: &Core, id: &TokenId, webhook: &Webhook) -> ApiResult {
    let caller = webhook_caller(id, webhook, None);
    match &webhook.target {
        WebhookTarget::Redeploy(service) if has_build(&core.raft.state(), service) => {
            Box::pin(rebuild::dry_run(core, &caller, service)).await
        }
        WebhookTarget::Redeploy(service) => Box::pin(redeploy::dry_run(core, &caller, service)).await,
        WebhookTarget::Previews { project, path, rules } => {
            Box::pin(preview::dry_run::run(core, &caller, webhook, project, path.as_deref(), rules)).await
        }
        WebhookTarget::Infra { .. } => {
            let (commit, planned_changes) = Box::pin(infra::dry_run(core, id, webhook))
                .await
                .map_err(|error| invalid_request(error_chain(&error), None))?;
            Ok(Response::WebhookTested { commit: Some(commit), planned_changes, operation: None })
        }
    }
}

/// Synchronizes the `[gitops]` repository if it has changed or a sync was requested.
#[instrument(name = "operation", skip_all, fields(kind = "git_sync", webhook = %POLLED_REPO_NAME))]
pub async fn poll(core: Arc<Core>) {
    let Some(webhook) = core.raft.state().gitops_webhook() else { return };
    let WebhookTarget::Infra { path } = webhook.target.clone() else { return };
    let run = PushRun::new(&core, gitops_webhook_id(), webhook);
    let trigger = if run.since().is_some() { SyncTrigger::Manual } else { SyncTrigger::Poll };
    if trigger == SyncTrigger::Manual {
        Box::pin(run.start(&core, None)).await;
    }

    // An unreadable repository is polled again anyway.
    let mirror = Mirror::new(mirrors_directory(&core).join(POLLED_REPO_NAME));
    let synced = Box::pin(InfraSource { run: &run, path, mirror, trigger }.sync(&core, None)).await;
    let synced: Synced =
        synced.unwrap_or_else(|error| push_result(None, PushOutcome::Failed, error_chain(&error)).into());

    // The settings may now name another source, to which this result does not apply.
    if core.raft.state().gitops_webhook().as_ref().map(source_of) != Some(source_of(&run.webhook)) {
        return;
    }

    // Most polls find no change, and those create no log entry.
    let is_same = run.webhook.progress.last.as_ref().is_some_and(|last| has_same_outcome(last, &synced.result));
    if trigger == SyncTrigger::Manual || run.output.operation().is_some() || !is_same {
        Box::pin(run.finish(&core, run.since(), synced)).await;
    }
}

fn source_of(webhook: &Webhook) -> (&Repo, &Branch, &WebhookTarget) {
    (&webhook.repo, &webhook.branch, &webhook.target)
}

/// Whether two results differ at most in their time.
fn has_same_outcome(left: &PushResult, right: &PushResult) -> bool {
    left.status == right.status && left.commit == right.commit && left.summary == right.summary
}

/// The placeholder webhook ID for the `[gitops]` repository.
pub fn gitops_webhook_id() -> TokenId {
    "gitops22".parse().expect("this is an ID")
}

/// The record of a processed push: its commit, its status and a message for the user.
fn push_result(commit: Option<&Commit>, status: PushOutcome, outcome: String) -> PushResult {
    // The state machine sets the timestamp.
    PushResult {
        at: Timestamp::default(),
        commit: commit.cloned(),
        status,
        failed_after_apply: false,
        summary: outcome,
    }
}

/// Whether Orca builds the image of this service.
fn has_build(state: &State, name: &ServiceName) -> bool {
    state.services.get(name).is_some_and(|deployed| deployed.spec().build.is_some())
}

/// Joins the lines of an error. That of a failed build includes its last lines of output.
fn error_on_one_line(refused: &Refused) -> String {
    refused.message.replace('\n', " | ")
}

/// Writes the refusal of a service's webhook to the output, and returns it on one line, with the next step if the
/// webhook may lack rights.
fn report_refusal(run: &PushRun, service: &ServiceName, refused: &Refused) -> String {
    let hint = rights_hint(&run.webhook, refused);
    let result =
        ProjectResult::failed(failure_kind(refused), refused.message.clone(), hint.clone().or(refused.hint.clone()));
    run.output.finish_project(&service.project, result);

    let error = error_on_one_line(refused);
    match hint {
        Some(hint) => format!("{error}; {hint}"),
        None => error,
    }
}

/// A name that stands for the image of a future commit in a dry run.
fn future_image(service: &ServiceName) -> String {
    image_name(service, &"0".repeat(32))
}

/// Retries while the cluster is unavailable, so that an accepted push is not lost.
async fn retry_while_unavailable<T, F>(attempt: impl Fn() -> F) -> Result<T, Refused>
where
    F: Future<Output = Result<T, Refused>>,
{
    let deadline = Instant::now() + ROLLOUT_TIMEOUT;
    loop {
        match attempt().await {
            Err(Refused { reason: Reason::NoQuorum | Reason::TimedOut, message, .. }) if Instant::now() < deadline => {
                debug!(message, "a push is waiting for the cluster");
                sleep(PROPOSAL_PAUSE).await;
            }
            result => return result,
        }
    }
}

/// Decrypts the secret with which a repository is fetched.
pub(super) fn open_credential(core: &Core, state: &State, name: &SecretName) -> Result<Secret, GitError> {
    let opened = match state.credential(name) {
        Some((full_name, _)) => core.vault.open_secret(state, full_name),
        None => Ok(None),
    };

    let opened = opened.map_err(|error| GitError::Refused(error_chain(&error)))?;
    opened.ok_or_else(|| {
        GitError::Refused(format!("the secret {name}, which is the repository credential, does not exist"))
    })
}
