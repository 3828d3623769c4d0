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
mod redeploy;
pub mod suspension;

use orca_model::command::requirement::PROJECT_RESULTS;
use orca_model::git::webhook::projects::RepositoryProjects;
use std::net::{IpAddr, Ipv4Addr, SocketAddr};
use std::sync::Arc;
use std::time::Duration;

use orca_model::command::Command;
use orca_model::event::Actor;
use orca_model::git::repo::{Branch, Repo};
use orca_model::git::webhook::delivery::Commit;
use orca_model::git::webhook::{
    POLLED_REPO_NAME, PendingPush, PushOutcome, PushResult, SyncTrigger, Webhook, WebhookTarget, WebhookUpdate,
};
use orca_model::id::ServiceName;
use orca_model::image::build::image_name;
use orca_model::secret::{SecretName, TokenId};
use orca_model::state::{Role, State};
use orca_model::time::Timestamp;
use orca_wire::cause::error_chain;
use orca_wire::message::client::{Reason, Refused, Response};
use tokio::time::{Instant, sleep};
use tracing::{debug, info, instrument, warn};

use self::infra::{InfraSource, Synced};
use self::rebuild::rebuild;
use self::redeploy::redeploy;
use super::confirmation::rights_hint;
use super::webhook_caller;
use crate::auth::Caller;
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

/// Handles one push that a webhook has accepted.
#[instrument(name = "operation", skip_all, fields(kind = "git_sync", webhook = %webhook.name))]
pub async fn push(core: Arc<Core>, id: TokenId, webhook: Webhook, pending: PendingPush) {
    let original = webhook.clone();
    let trigger = if pending.commit.is_some() { SyncTrigger::Push } else { SyncTrigger::Manual };
    let mut projects = None;
    let result = match &webhook.target {
        WebhookTarget::Redeploy(service) if has_build(&core.raft.state(), service) => {
            Box::pin(rebuild(&core, &id, &webhook, service, pending.commit.as_ref())).await
        }
        WebhookTarget::Redeploy(service) => redeploy(&core, &id, &webhook, service, pending.commit.as_ref()).await,
        WebhookTarget::Previews { .. } => return Box::pin(preview::update_next(&core, &id, &webhook)).await,
        WebhookTarget::Infra { path } => {
            let mirror = Mirror::new(mirrors_directory(&core).join(id.as_str()));
            let source = InfraSource { path: path.clone(), id: id.clone(), mirror, trigger, webhook };
            let Some(synced) = source.sync_with_retries(&core, pending.commit.as_ref()).await else { return };
            projects = synced.projects;
            synced.result
        }
    };

    info!(webhook = %id, outcome = result.summary, "push processed");
    // If the webhook now follows another repository or branch, later pushes must not be compared with this commit.
    if core.raft.state().webhooks.hooks.get(&id).is_some_and(|current| !current.has_source_of(&original)) {
        return;
    }
    record_outcome(&core, Some(id), Some(pending.since), result, projects).await;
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
            Ok(Response::WebhookTested { commit: Some(commit), planned_changes })
        }
    }
}

/// Synchronizes the `[gitops]` repository if it has changed or a sync was requested.
#[instrument(name = "operation", skip_all, fields(kind = "git_sync", webhook = %POLLED_REPO_NAME))]
pub async fn poll(core: Arc<Core>) {
    let Some(webhook) = core.raft.state().gitops_webhook() else { return };
    let last = webhook.progress.last.clone();
    let pending = webhook.progress.pending.clone();
    let trigger = if pending.is_some() { SyncTrigger::Manual } else { SyncTrigger::Poll };
    let WebhookTarget::Infra { path } = webhook.target.clone() else { return };
    let mirror = Mirror::new(mirrors_directory(&core).join(POLLED_REPO_NAME));
    let source = InfraSource { webhook, id: gitops_webhook_id(), path, mirror, trigger };

    // An unreadable repository is polled again anyway.
    let synced = Box::pin(source.sync(&core, None)).await;
    let Synced { result, projects } =
        synced.unwrap_or_else(|error| push_result(None, PushOutcome::Failed, error_chain(&error)).into());

    // The settings may now name another source, to which this result does not apply.
    if core.raft.state().gitops_webhook().as_ref().map(source_of) != Some(source_of(&source.webhook)) {
        return;
    }

    // Most polls find no change, and those create no log entry.
    let is_same = last.is_some_and(|last| has_same_outcome(&last, &result));
    if pending.is_some() || !is_same {
        record_outcome(&core, None, pending.map(|pending| pending.since), result, projects).await;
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

/// Records the outcome in the cluster state.
async fn record_outcome(
    core: &Core,
    id: Option<TokenId>,
    since: Option<Timestamp>,
    result: PushResult,
    projects: Option<Box<RepositoryProjects>>,
) {
    let projects = projects.filter(|_| PROJECT_RESULTS.check(core.raft.state().version).is_ok());
    let actor = result.commit.as_ref().map_or(Actor::Orca, |commit| Actor::Push {
        webhook: webhook_name(core, id.as_ref()),
        commit: commit.id.clone(),
        author: commit.author.clone(),
    });
    let caller = Caller {
        token: gitops_webhook_id(),
        name: POLLED_REPO_NAME.to_owned(),
        role: Role::Deployer,
        projects: None,
        source: SocketAddr::new(IpAddr::V4(Ipv4Addr::LOCALHOST), 0),
        push: Some(actor),
    };

    propose_until_committed(core, &caller, WebhookUpdate::Finish { id, since, handled: result, projects }).await;
}

/// The name of the webhook with this ID, or else that of the `[gitops]` repository.
fn webhook_name(core: &Core, id: Option<&TokenId>) -> String {
    let name = id.and_then(|id| Some(core.raft.state().webhooks.hooks.get(id)?.name.clone()));
    name.unwrap_or_else(|| POLLED_REPO_NAME.to_owned())
}

/// Proposes a result, retrying as long as necessary.
async fn propose_until_committed(core: &Core, caller: &Caller, update: WebhookUpdate) {
    let command = Command::Webhook(Box::new(update));
    while let Err(refused) = core.propose(caller, command.clone()).await {
        warn!(%refused, "cannot record the result of a push");
        sleep(PROPOSAL_PAUSE).await;
    }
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

/// The error of a service's webhook on one line, with the next step if the webhook may lack rights.
fn describe_failure(webhook: &Webhook, refused: &Refused) -> String {
    let error = error_on_one_line(refused);
    match rights_hint(webhook, refused) {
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
