//! Keeps the [records of pushes](orca_model::git::webhook::record). A webhook works on one push at a time, and a later
//! push replaces one that waits, so it has at most two unfinished records.

use orca_model::collections::{SortedMap, SortedSet};
use orca_model::command::requirement::PUSH_RECORDS;
use orca_model::git::webhook::delivery::Commit;
use orca_model::git::webhook::record::{
    FINISHED_PUSHES_KEPT, FailureKind, ProjectResult, PushEnd, PushRecord, PushStart,
};
use orca_model::git::webhook::{POLLED_REPO_NAME, PendingPush, PushOutcome, PushResult};
use orca_model::id::{Label, NodeId, OperationId};
use orca_model::operation::deploy::bounded_line;
use orca_model::secret::TokenId;
use orca_model::state::State;
use orca_model::time::Timestamp;

use crate::state_change::StateChange;

/// The pushes of a webhook, or of the polled repository if `webhook` is `None`, newest first.
pub fn pushes_of<'a>(state: &'a State, webhook: Option<&'a TokenId>) -> impl Iterator<Item = &'a PushRecord> {
    state.operations.pushes.values().rev().filter(move |record| record.webhook_id.as_ref() == webhook)
}

/// The unfinished record of the push that was accepted at `since`. Without `since`, the commit identifies it.
pub fn find_unfinished<'a>(
    state: &'a State,
    webhook: Option<&'a TokenId>,
    since: Option<Timestamp>,
    commit: Option<&Commit>,
) -> Option<&'a PushRecord> {
    pushes_of(state, webhook).find(|record| {
        record.result.is_none() && record.since == since && (since.is_some() || record.commit.as_ref() == commit)
    })
}

/// The results of the last push that has deployed this commit.
pub fn project_results<'a>(
    state: &'a State,
    webhook_name: &str,
    commit: &str,
) -> Option<&'a SortedMap<Label, ProjectResult>> {
    let pushes = state.operations.pushes.values().rev().filter(|record| record.webhook == webhook_name);
    let of_commit = pushes.filter(|record| record.commit.as_ref().is_some_and(|pushed| pushed.id == commit));
    of_commit.map(|record| &record.projects).find(|projects| !projects.is_empty())
}

impl StateChange<'_> {
    /// Gives a push that has just become pending its record. It supersedes a push that has not started.
    pub(super) fn queue_push(&mut self, webhook: Option<&TokenId>, pending: &PendingPush) {
        if PUSH_RECORDS.check(self.state.version).is_err() {
            return;
        }
        let Some(id) = self.insert_push(webhook, Some(pending.since), pending.commit.clone()) else { return };

        let waiting = pushes_of(self.state, webhook).filter(|record| record.start.is_none() && record.id != id);
        let waiting = waiting.map(|record| record.id).collect();
        self.cancel_pushes(waiting, &format!("it was combined with the later push {id}"));
    }

    /// Any earlier push that is unfinished was interrupted by a change of leader, and will not be resumed.
    pub(super) fn start_push(
        &mut self,
        webhook: Option<&TokenId>,
        since: Option<Timestamp>,
        commit: Option<Commit>,
        server: NodeId,
    ) -> Option<OperationId> {
        let existing = find_unfinished(self.state, webhook, since, commit.as_ref()).map(|record| record.id);
        let id = existing.or_else(|| self.insert_push(webhook, since, None))?;

        let first = PushStart { at: self.wall_time(), server, last_earlier_operation: self.state.operations.last_id };
        let record = self.state.operations.pushes.get_mut(&id)?;
        record.start.get_or_insert(first).server = server;
        record.commit = commit.or(record.commit.take());

        let pending = match webhook {
            Some(id) => self.state.webhooks.hooks.get(id).and_then(|hook| hook.progress.pending.clone()),
            None => self.state.gitops_webhook().and_then(|polled| polled.progress.pending),
        };
        let is_pending = |record: &PushRecord| pending.as_ref().is_some_and(|next| Some(next.since) == record.since);
        let others = pushes_of(self.state, webhook).filter(|record| record.id != id && !is_pending(record));
        let others = others.map(|record| record.id).collect();
        self.cancel_pushes(others, &format!("the later push {id} has replaced it"));
        Some(id)
    }

    pub(super) fn end_push(&mut self, end: PushEnd, result: &PushResult) {
        let PushEnd { operation, failure, projects } = end;
        let Some(record) = self.state.operations.pushes.get_mut(&operation).filter(|record| record.result.is_none())
        else {
            return;
        };

        record.commit = result.commit.clone().or(record.commit.take());
        record.result = Some(PushResult { summary: bounded_line(&result.summary), ..result.clone() });
        record.failure = failure;
        record.projects = projects;
        self.forget_old_pushes();
    }

    /// Ends the pushes of a webhook that was removed, or that follows another source now.
    pub(super) fn cancel_pushes_of(&mut self, webhook: Option<&TokenId>) {
        let pushes = pushes_of(self.state, webhook).map(|record| record.id).collect();
        self.cancel_pushes(pushes, "its webhook or repository was changed or removed");
    }

    /// Must follow each change of the settings, which may no longer name the repository.
    pub(crate) fn cancel_pushes_of_unpolled_repo(&mut self) {
        if self.state.settings.gitops.as_ref().is_none_or(|gitops| gitops.repo.is_none()) {
            self.cancel_pushes_of(None);
        }
    }

    /// Returns `None` if the webhook no longer exists.
    fn insert_push(
        &mut self,
        webhook: Option<&TokenId>,
        since: Option<Timestamp>,
        commit: Option<Commit>,
    ) -> Option<OperationId> {
        let (name, project) = match webhook {
            Some(id) => self.state.webhooks.hooks.get(id).map(|hook| (hook.name.clone(), hook.project.clone()))?,
            None => self.state.gitops_webhook().map(|_| (POLLED_REPO_NAME.to_owned(), None))?,
        };

        let id = OperationId(self.state.operations.last_id.0 + 1);
        let record = PushRecord {
            id,
            webhook_id: webhook.cloned(),
            webhook: name,
            project,
            since,
            commit,
            created_at: self.wall_time(),
            start: None,
            result: None,
            failure: None,
            projects: SortedMap::new(),
        };
        self.state.operations.last_id = id;
        self.state.operations.pushes.insert(id, record);
        Some(id)
    }

    /// Those that have finished keep their result.
    fn cancel_pushes(&mut self, pushes: Vec<OperationId>, reason: &str) {
        let result = PushResult {
            at: self.wall_time(),
            commit: None,
            status: PushOutcome::Ignored,
            summary: reason.to_owned(),
            failed_after_apply: false,
        };
        for operation in pushes {
            let end = PushEnd { operation, failure: Some(FailureKind::Superseded), projects: SortedMap::new() };
            self.end_push(end, &result);
        }
    }

    fn forget_old_pushes(&mut self) {
        let State { operations, webhooks, .. } = &mut *self.state;
        let mut seen = SortedSet::new();
        let mut expendable = Vec::new();
        for record in operations.pushes.values().rev().filter(|record| record.result.is_some()) {
            let has_webhook = record.webhook_id.as_ref().is_none_or(|id| webhooks.hooks.contains_key(id));
            let is_last_deployed = has_webhook && !record.projects.is_empty() && seen.insert(&record.webhook_id);
            if !is_last_deployed {
                expendable.push(record.id);
            }
        }

        for id in expendable.iter().skip(FINISHED_PUSHES_KEPT) {
            operations.pushes.remove(id);
        }
    }
}
