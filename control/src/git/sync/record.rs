//! Proposes the start and the result of a push. Until every node supports records, only the result is stored, as the last
//! one of its webhook.

use orca_cluster::git::record::find_unfinished;
use orca_model::command::Command;
use orca_model::command::requirement::PUSH_RECORDS;
use orca_model::event::Actor;
use orca_model::git::webhook::delivery::Commit;
use orca_model::git::webhook::projects::RepositoryProjects;
use orca_model::git::webhook::record::{FailureKind, PushEnd};
use orca_model::git::webhook::{PushOutcome, PushResult, Webhook, WebhookUpdate};
use orca_model::id::NodeId;
use orca_model::secret::TokenId;
use orca_model::time::Timestamp;
use orca_wire::message::client::{Reason, Refused};
use orca_wire::message::push::PushEntry;
use tokio::sync::Mutex;
use tokio::time::sleep;
use tracing::warn;

use super::{PROPOSAL_PAUSE, gitops_webhook_id};
use crate::auth::Caller;
use crate::core::Core;
use crate::git::output::{PushOutput, file};
use crate::git::webhook_caller;

const RESTART_NOTICE: &str = "the push continues after a change of leader; the earlier output is not kept";

/// The work of a leader on one push or poll.
#[derive(Debug)]
pub struct PushRun {
    /// That of the polled repository is a placeholder.
    pub id: TokenId,
    /// The webhook as it was when the work started. The deploys have its permissions.
    pub webhook: Webhook,
    pub output: PushOutput,
    /// Several projects may start the record at once.
    starting: Mutex<()>,
}

/// The outcome of a push or a poll.
pub struct Synced {
    pub result: PushResult,
    /// The kind of a failure that precedes the work on the projects.
    pub failure: Option<FailureKind>,
    /// Present if the files of an infra repository were read.
    pub projects: Option<Box<RepositoryProjects>>,
}

impl From<PushResult> for Synced {
    fn from(result: PushResult) -> Synced {
        Synced { result, failure: None, projects: None }
    }
}

impl PushRun {
    pub fn new(core: &Core, id: TokenId, webhook: Webhook) -> PushRun {
        PushRun { id, webhook, output: PushOutput::new(core), starting: Mutex::default() }
    }

    pub fn is_polled(&self) -> bool {
        self.id == gitops_webhook_id()
    }

    pub fn caller(&self, commit: Option<&Commit>) -> Caller {
        webhook_caller(&self.id, &self.webhook, commit)
    }

    /// When the push was accepted. A poll that no user has requested has no such time.
    pub fn since(&self) -> Option<Timestamp> {
        self.webhook.progress.pending.as_ref().map(|pending| pending.since)
    }

    /// Marks the push as running on this server. It can be called again when the commit is known.
    pub async fn start(&self, core: &Core, commit: Option<&Commit>) {
        let _guard = self.starting.lock().await;
        let state = core.raft.state();
        let (id, since) = (self.stored_id(), self.since());
        let record = find_unfinished(&state, id.as_ref(), since, commit);
        let is_running_here = self.output.operation().is_some();
        let has_commit = record.is_some_and(|record| record.commit.as_ref() == commit);
        if PUSH_RECORDS.check(state.version).is_err() || (is_running_here && has_commit) {
            return;
        }
        if !is_running_here && record.is_some_and(|record| record.start.is_some()) {
            self.output.write(PushEntry::Notice { project: None, text: RESTART_NOTICE.to_owned() });
        }

        let server = NodeId(core.raft.id().0);
        let update = WebhookUpdate::StartPush { id: id.clone(), since, commit: commit.cloned(), server };
        propose_until_committed(core, &self.recording_caller(commit), update).await;
        let started = find_unfinished(&core.raft.state(), id.as_ref(), since, commit).map(|record| record.id);
        self.output.set_operation(started);
    }

    /// Stores the output and the result. With `since`, the push that was accepted then is no longer pending.
    pub async fn finish(&self, core: &Core, since: Option<Timestamp>, synced: Synced) {
        let Synced { result, failure, projects } = synced;
        let results = self.output.project_results();
        if self.output.operation().is_none() && !results.is_empty() {
            Box::pin(self.start(core, result.commit.as_ref())).await;
        }

        let mut end = None;
        if let Some(operation) = self.output.operation() {
            if let Err(error) = Box::pin(file::write(core, operation, &self.output)).await {
                warn!(%error, "cannot store the output of a push");
            }
            let kinds = results.values().filter_map(|result| result.failure).chain(failure);
            let failure = kinds.chain((result.status == PushOutcome::Failed).then_some(FailureKind::Other)).max();
            end = Some(Box::new(PushEnd { operation, failure, projects: results }));
        }

        let projects = projects.filter(|_| PUSH_RECORDS.check(core.raft.state().version).is_ok());
        let caller = self.recording_caller(result.commit.as_ref());
        let update = WebhookUpdate::Finish { id: self.stored_id(), since, handled: result, projects, end };
        propose_until_committed(core, &caller, update).await;
        self.output.set_operation(None);
    }

    /// Without a commit, the events of a push are attributed to Orca.
    fn recording_caller(&self, commit: Option<&Commit>) -> Caller {
        let caller = self.caller(commit);
        Caller { push: caller.push.clone().or(Some(Actor::Orca)), ..caller }
    }

    /// Commands refer to the polled repository without an ID.
    fn stored_id(&self) -> Option<TokenId> {
        (!self.is_polled()).then(|| self.id.clone())
    }
}

pub fn failure_kind(refused: &Refused) -> FailureKind {
    match refused.reason {
        Reason::Invalid => FailureKind::Invalid,
        Reason::Unauthorised => FailureKind::Unauthorised,
        Reason::NotFound => FailureKind::NotFound,
        Reason::Conflict => FailureKind::Conflict,
        Reason::NoQuorum | Reason::TimedOut | Reason::Failed => FailureKind::Other,
    }
}

/// Proposes a change of a webhook's progress, retrying as long as necessary.
pub async fn propose_until_committed(core: &Core, caller: &Caller, update: WebhookUpdate) {
    let command = Command::Webhook(Box::new(update));
    while let Err(refused) = core.propose(caller, command.clone()).await {
        warn!(%refused, "cannot record the progress of a push");
        sleep(PROPOSAL_PAUSE).await;
    }
}
