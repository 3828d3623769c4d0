//! Derives the status of each commit from a webhook's progress, and detects which ones have changed.
//!
//! A repository may be public, so a status has no text from a result: that can quote files and the output of builds.

use std::time::Duration;

use orca_cluster::git::record::project_results;
use orca_model::collections::SortedMap;
use orca_model::git::webhook::pull_request::PullRequest;
use orca_model::git::webhook::{POLLED_REPO_NAME, PushOutcome, Webhook, WebhookTarget};
use orca_model::id::Label;
use orca_model::state::State;
use orca_model::state::preview::Preview;
use orca_model::state::work::WorkSource;
use orca_model::time::Timestamp;

use crate::preview;

/// A new leader repeats a result of at most this age, which its predecessor may not have reported.
const REPEATED_RESULT_AGE_MAX: Duration = Duration::from_secs(15 * 60);

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum CommitState {
    Pending,
    Deployed,
    /// The commit was processed, and had no new version to deploy.
    Unchanged,
    Failed,
    /// A later event replaced the commit before it had a result.
    Superseded,
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub struct CommitStatus {
    pub commit: String,
    pub state: CommitState,
    pub pull_request: Option<u64>,
    pub failed_projects: Vec<Label>,
    /// The time of the webhook's last result, if this is that result. A commit that is deployed again is reported again.
    result_at: Option<Timestamp>,
}

/// The statuses that were reported, by commit.
#[derive(Debug, Default)]
pub struct StatusTracker {
    reported: SortedMap<String, CommitStatus>,
    /// The time of the webhook's last result when a commit last became pending.
    result_before_pending: Option<Timestamp>,
}

impl CommitStatus {
    pub fn new(commit: &str, state: CommitState) -> CommitStatus {
        CommitStatus {
            commit: commit.to_owned(),
            state,
            pull_request: None,
            failed_projects: Vec::new(),
            result_at: None,
        }
    }
}

impl StatusTracker {
    /// Assumes that all results but a recent last one were reported.
    pub fn for_new_leader(state: &State, webhook: &Webhook, now: Timestamp) -> StatusTracker {
        let mut reported = StatusTracker::default().current_statuses(state, webhook);
        reported.retain(|_, status| status.state != CommitState::Pending);

        let recent = webhook.progress.last.as_ref().filter(|last| now.since(last.at) < REPEATED_RESULT_AGE_MAX);
        if let Some(commit) = recent.and_then(|last| last.commit.as_ref()) {
            reported.remove(&commit.id);
        }
        StatusTracker { reported, result_before_pending: None }
    }

    /// The statuses to report now. They count as reported afterwards.
    pub fn take_changes(&mut self, state: &State, webhook: &Webhook) -> Vec<CommitStatus> {
        let mut current = self.current_statuses(state, webhook);
        let last_result_at = webhook.progress.last.as_ref().map(|last| last.at);

        let changed = current.values().filter(|status| self.reported.get(&status.commit) != Some(*status));
        let mut changes: Vec<CommitStatus> = changed.cloned().collect();
        if changes.iter().any(|status| status.state == CommitState::Pending) {
            self.result_before_pending = last_result_at;
        }

        // A commit that a later push has replaced may still be deploying, and then gets a result of its own.
        let is_finished = webhook.progress.pending.is_none() && last_result_at != self.result_before_pending;
        for (commit, status) in std::mem::take(&mut self.reported) {
            if status.state != CommitState::Pending || current.contains_key(&commit) {
                continue;
            }
            if is_finished {
                changes.push(CommitStatus { state: state_without_result(webhook), ..status });
            } else {
                current.insert(commit, status);
            }
        }

        self.reported = current;
        changes
    }

    fn current_statuses(&self, state: &State, webhook: &Webhook) -> SortedMap<String, CommitStatus> {
        let requests = webhook.progress.pull_requests.records().iter();
        let statuses: Vec<CommitStatus> = match webhook.target.targets_previews() {
            true => requests.filter_map(|request| self.pull_request_status(state, webhook, request)).collect(),
            // The pending status comes last, so that it replaces an earlier result of the same commit.
            false => result_status(state, webhook).into_iter().chain(pending_status(state, webhook)).collect(),
        };
        statuses.into_iter().map(|status| (status.commit.clone(), status)).collect()
    }

    fn pull_request_status(&self, state: &State, webhook: &Webhook, request: &PullRequest) -> Option<CommitStatus> {
        let commit = &request.head.as_ref()?.commit.id;
        let reported = self.reported.get(commit).map(|status| status.state);

        let commit_state = match reported.filter(|reported| *reported != CommitState::Pending) {
            _ if request.pending.is_some() => CommitState::Pending,
            _ if request.failed => CommitState::Failed,
            // Later rollouts of the preview, and its expiry, are not results of the commit.
            Some(result) => result,
            None => rollout_state(state, find_preview(state, webhook, request.number)?.0),
        };
        Some(CommitStatus { pull_request: Some(request.number), ..CommitStatus::new(commit, commit_state) })
    }
}

/// The project and the record of a pull request's preview.
pub fn find_preview<'a>(state: &'a State, webhook: &Webhook, number: u64) -> Option<(&'a Label, &'a Preview)> {
    let WebhookTarget::Previews { project, rules, .. } = &webhook.target else { return None };
    preview::find(state, project, &rules.preview_name(number).ok()?)
}

/// A pull request is processed once its preview is stored, but it is deployed only when the rollouts have succeeded.
fn rollout_state(state: &State, project: &Label) -> CommitState {
    let in_project = state.services.iter().filter(|(name, _)| name.project == *project);
    let services: Vec<_> =
        in_project.map(|(_, deployed)| deployed).filter(|service| service.removal.is_none()).collect();

    if services.iter().any(|service| service.rollout.is_some()) {
        return CommitState::Pending;
    }
    match services.iter().filter_map(|service| service.receipts.back()).any(|receipt| receipt.failure.is_some()) {
        true => CommitState::Failed,
        false => CommitState::Deployed,
    }
}

fn result_status(state: &State, webhook: &Webhook) -> Option<CommitStatus> {
    let last = webhook.progress.last.as_ref()?;
    let commit_state = match last.status {
        PushOutcome::Done => CommitState::Deployed,
        PushOutcome::Ignored => CommitState::Unchanged,
        PushOutcome::Failed => CommitState::Failed,
    };
    let commit = &last.commit.as_ref()?.id;
    let has_projects = matches!(webhook.target, WebhookTarget::Infra { .. });
    let results = project_results(state, &webhook.name, commit).filter(|_| has_projects);
    let failed = results.into_iter().flatten().filter(|(_, result)| result.status == PushOutcome::Failed);
    let failed_projects = failed.map(|(name, _)| name.clone()).collect();
    Some(CommitStatus { result_at: Some(last.at), failed_projects, ..CommitStatus::new(commit, commit_state) })
}

fn pending_status(state: &State, webhook: &Webhook) -> Option<CommitStatus> {
    let progress = &webhook.progress;
    let commit = match webhook.name == POLLED_REPO_NAME {
        // Every poll retries a failed commit, and a Git host limits the number of statuses for one commit.
        true => state
            .started_work
            .input_of(&WorkSource::PolledRepo)
            .filter(|commit| progress.head.as_deref() != Some(*commit))?,
        false => progress.pending.as_ref()?.commit.as_ref()?.id.as_str(),
    };
    Some(CommitStatus::new(commit, CommitState::Pending))
}

/// The final state of a pending commit that no result names. A push that is refused, as after a force push, has a
/// result without a commit.
fn state_without_result(webhook: &Webhook) -> CommitState {
    let last = webhook.progress.last.as_ref();
    match last.is_some_and(|last| last.status == PushOutcome::Failed && last.commit.is_none()) {
        true => CommitState::Failed,
        false => CommitState::Superseded,
    }
}

#[cfg(test)]
mod tests {
    use orca_model::event::Actor;
    use orca_model::git::webhook::delivery::Commit;
    use orca_model::git::webhook::{PendingPush, PushResult};
    use orca_model::secret::{Ciphertext, DataKeyId, OpaqueBytes, Role, Scope, SealedValue};
    use orca_model::state::work::{ProcessId, WorkUpdate};
    use orca_model::version::ClusterVersion;
    use serde_json::json;

    use super::CommitState::{Deployed, Failed, Pending, Superseded};
    use super::*;

    struct Fixture {
        state: State,
        webhook: Webhook,
        tracker: StatusTracker,
    }

    fn commit(digit: char) -> Commit {
        Commit::new(&digit.to_string().repeat(40), "", "", Timestamp(0)).unwrap()
    }

    impl Fixture {
        fn new(name: &str) -> Fixture {
            let value = Ciphertext { nonce: OpaqueBytes(Vec::new()), bytes: OpaqueBytes(Vec::new()) };
            let secret = SealedValue { key: DataKeyId { scope: Scope::Cluster, version: 1 }, version: 1, value };
            let webhook = json!({
                "name": name, "repo": "myorg/infra", "branch": "main", "target": {"infra": {}}, "secret": secret,
                "role": Role::Deployer, "created": Timestamp(0), "by": Actor::Orca,
            });
            let webhook = serde_json::from_value(webhook).unwrap();
            Fixture { state: State::default(), webhook, tracker: StatusTracker::default() }
        }

        fn push(&mut self, digit: char, at: u64) {
            self.webhook.progress.pending = Some(PendingPush { since: Timestamp(at), commit: Some(commit(digit)) });
        }

        /// Finishes the push that was accepted at this time.
        fn finish(&mut self, digit: Option<char>, at: u64, status: PushOutcome) {
            let result = PushResult {
                at: Timestamp(at),
                commit: digit.map(commit),
                status,
                failed_after_apply: false,
                summary: String::new(),
            };
            self.webhook.progress.finish(Some(Timestamp(at)), result, ClusterVersion::NEWEST);
        }

        fn changes(&mut self) -> Vec<(char, CommitState)> {
            let changes = self.tracker.take_changes(&self.state, &self.webhook);
            changes.iter().map(|status| (status.commit.chars().next().unwrap(), status.state)).collect()
        }
    }

    #[test]
    fn no_commit_stays_pending_after_a_burst_of_pushes() {
        let mut fixture = Fixture::new("infra");
        for (digit, at) in [('a', 1), ('b', 2), ('c', 3)] {
            fixture.push(digit, at);
            assert_eq!(fixture.changes(), [(digit, Pending)]);
        }

        fixture.finish(Some('a'), 1, PushOutcome::Failed);
        assert_eq!(fixture.changes(), [('a', Failed)]);
        fixture.finish(Some('c'), 3, PushOutcome::Done);
        assert_eq!(fixture.changes(), [('c', Deployed), ('b', Superseded)]);
        assert_eq!(fixture.changes(), []);
    }

    #[test]
    fn a_refused_force_push_fails_its_commit() {
        let mut fixture = Fixture::new("infra");
        fixture.push('a', 1);
        fixture.changes();

        fixture.finish(None, 1, PushOutcome::Failed);
        assert_eq!(fixture.changes(), [('a', Failed)]);
    }

    #[test]
    fn the_retries_of_a_polled_commit_are_not_reported() {
        let mut fixture = Fixture::new(POLLED_REPO_NAME);
        let start = WorkUpdate::Start { source: WorkSource::PolledRepo, input: commit('a').id, process: ProcessId(1) };
        fixture.state.started_work.apply(start.clone());
        assert_eq!(fixture.changes(), [('a', Pending)]);

        fixture.state.started_work.apply(WorkUpdate::Finish { source: WorkSource::PolledRepo });
        assert_eq!(fixture.changes(), []);
        fixture.finish(Some('a'), 1, PushOutcome::Failed);
        assert_eq!(fixture.changes(), [('a', Failed)]);

        fixture.state.started_work.apply(start);
        assert_eq!(fixture.changes(), []);
    }

    #[test]
    fn a_new_leader_repeats_only_a_recent_result() {
        let mut fixture = Fixture::new("infra");
        fixture.finish(Some('a'), 1, PushOutcome::Done);

        fixture.tracker = StatusTracker::for_new_leader(&fixture.state, &fixture.webhook, Timestamp(60_000));
        assert_eq!(fixture.changes(), [('a', Deployed)]);
        fixture.tracker = StatusTracker::for_new_leader(&fixture.state, &fixture.webhook, Timestamp(3_600_000));
        assert_eq!(fixture.changes(), []);
    }
}
