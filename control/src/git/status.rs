//! Reports the results of pushes and pull requests to the Git host, as commit statuses.
//!
//! The statuses are derived from the cluster state by a task of their own, so no deploy waits for a Git host, and a
//! new leader completes the statuses of its predecessor. [`tracker`] decides what to report, [`api`] describes the
//! requests, [`host`] decides who may receive a token, and [`sender`] sends the requests.

mod api;
mod host;
mod sender;
mod tracker;

use std::convert::Infallible;
use std::sync::Arc;

use orca_model::collections::SortedMap;
use orca_model::git::repo::Repo;
use orca_model::git::webhook::status::StatusReporting;
use orca_model::git::webhook::{Webhook, WebhookUpdate};
use orca_model::secret::TokenId;
use orca_model::state::State;
use orca_model::time::Timestamp;
use orca_task::SpawnBoxed as _;
use tokio::sync::mpsc;
use tokio::task::JoinSet;
use tracing::warn;

use self::sender::StatusSender;
use self::tracker::{CommitStatus, StatusTracker};
use super::manage::{check_credential, find};
use super::sync::gitops_webhook_id;
use super::{check_encryption, propose_update};
use crate::auth::{Action, Caller};
use crate::clock::now;
use crate::core::{ApiResult, Core};

/// The statuses of one webhook that may wait for its Git host: two for every pull request that it can have.
const QUEUE_CAPACITY: usize = 400;

/// The reporting of one webhook. Its sender stops when this is dropped.
struct Reporter {
    settings: ReporterSettings,
    tracker: StatusTracker,
    queue: mpsc::Sender<CommitStatus>,
    _sender_task: JoinSet<()>,
}

/// A change of any of these replaces the reporter.
#[derive(PartialEq)]
struct ReporterSettings {
    repo: Repo,
    context: String,
    reporting: StatusReporting,
    /// The version and the time of the token's secret.
    token_version: Option<(u32, Timestamp)>,
}

/// Selects the token with which a webhook reports statuses, or turns them off.
pub async fn configure(
    core: &Core,
    caller: &Caller,
    name_or_id: &str,
    reporting: StatusReporting,
    named_host: Option<&str>,
) -> ApiResult {
    core.authorize(caller, Action::CHANGE_WEBHOOKS, caller.scope())?;

    let state = core.read().await?;
    let (id, webhook) = find(&state, caller, name_or_id)?;
    if let Some(name) = reporting.credential() {
        check_credential(core, caller, &state, name)?;
        check_encryption(&state, &webhook.repo)?;
        host::check_token_host(&state, &webhook, named_host)?;
    }

    let id = Some(id).filter(|id| *id != gitops_webhook_id());
    Ok(propose_update(core, caller, WebhookUpdate::SetStatusReporting { id, reporting }).await?.response())
}

/// Runs whenever this node is the leader, until dropped.
pub async fn run(core: Arc<Core>) -> Infallible {
    core.raft.while_leading(|| report_while_leading(&core)).await
}

async fn report_while_leading(core: &Arc<Core>) {
    let mut states = core.raft.watch();
    let mut reporters: SortedMap<TokenId, Reporter> = SortedMap::new();
    let mut is_term_start = true;

    loop {
        let state = states.borrow_and_update().clone();
        reporters = update_reporters(core, &state, reporters, is_term_start);
        is_term_start = false;

        drop(state);
        if states.changed().await.is_err() {
            return;
        }
    }
}

/// Queues the statuses that have changed. Returns the reporters of the webhooks that still have a token.
fn update_reporters(
    core: &Arc<Core>,
    state: &State,
    mut previous: SortedMap<TokenId, Reporter>,
    is_term_start: bool,
) -> SortedMap<TokenId, Reporter> {
    let polled = state.gitops_webhook();
    let polled_id = gitops_webhook_id();
    let webhooks = state.webhooks.hooks.iter().chain(polled.iter().map(|webhook| (&polled_id, webhook)));

    let mut reporters = SortedMap::new();
    for (id, webhook) in webhooks {
        let Some(settings) = reporter_settings(state, webhook) else { continue };
        let mut reporter = match previous.remove(id).filter(|reporter| reporter.settings == settings) {
            Some(reporter) => reporter,
            None => {
                let tracker = match is_term_start {
                    true => StatusTracker::for_new_leader(state, webhook, now()),
                    false => StatusTracker::default(),
                };
                start_reporter(core, id, webhook, settings, tracker)
            }
        };

        for status in reporter.tracker.take_changes(state, webhook) {
            if reporter.queue.try_send(status).is_err() {
                warn!(webhook = webhook.name, "a commit status is dropped, because too many are waiting");
            }
        }
        reporters.insert(id.clone(), reporter);
    }

    core.caches.commit_status_errors.lock().retain(|id, _| reporters.contains_key(id));
    reporters
}

fn reporter_settings(state: &State, webhook: &Webhook) -> Option<ReporterSettings> {
    let name = webhook.status_credential()?;
    if webhook.status_reporting.is_automatic() && !host::is_host_known(state, webhook) {
        return None;
    }

    let secret = state.credential(name);
    Some(ReporterSettings {
        repo: webhook.repo.clone(),
        context: api::status_context(webhook),
        reporting: webhook.status_reporting.clone(),
        token_version: secret.map(|(_, record)| (record.version, record.at)),
    })
}

fn start_reporter(
    core: &Arc<Core>,
    id: &TokenId,
    webhook: &Webhook,
    settings: ReporterSettings,
    tracker: StatusTracker,
) -> Reporter {
    core.caches.commit_status_errors.lock().remove(id);

    let (queue, statuses) = mpsc::channel(QUEUE_CAPACITY);
    let mut sender_task = JoinSet::new();
    sender_task.spawn_boxed(StatusSender::new(Arc::clone(core), id.clone(), webhook.clone()).run(statuses));
    Reporter { settings, tracker, queue, _sender_task: sender_task }
}
