//! Decides whether a delivery about a pull request changes its *preview*, the temporary copy of a project that runs its
//! code. A webhook's filter can require a label, exclude authors such as bots, or name the CI workflows that count.
//!
//! The decision is made before the event is written to the Raft log, so the accounts and labels that it examines are
//! never stored.

use orca_model::git::webhook::IgnoreReason;
use orca_model::git::webhook::filter::{Account, EventFilter, WorkflowIdentity};
use orca_model::git::webhook::pull_request::{PullRequestChange, PullRequestEvent, PullRequests};

/// An event, with the facts that a filter examines.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct PullRequestDelivery {
    pub event: PullRequestEvent,
    pub cause: EventCause,
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub enum EventCause {
    Closed,
    Workflow(WorkflowIdentity),
    /// The pull request is open.
    Changed {
        kind: ChangeKind,
        /// The author of the pull request. GitLab names only the account that caused the event.
        account: Account,
        labels: Vec<String>,
    },
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum ChangeKind {
    /// The pull request was opened, reopened or pushed to.
    Code,
    /// Its target branch changed.
    Target,
    Labels,
}

impl PullRequestDelivery {
    /// Returns the event to store, or the reason to ignore it. `pull_requests` are those that the webhook knows.
    pub fn select(self, filter: &EventFilter, pull_requests: &PullRequests) -> Result<PullRequestEvent, IgnoreReason> {
        let PullRequestDelivery { mut event, cause } = self;
        if let EventCause::Workflow(identity) = &cause {
            filter.check_workflow(identity)?;
        }

        // The remaining rules apply only to a change of an open pull request.
        let EventCause::Changed { kind, account, labels } = cause else { return Ok(event) };
        let PullRequestChange::Updated { number, head, .. } = &mut event.change else { return Ok(event) };

        let has_preview = pull_requests.get(*number).is_some_and(|record| record.head.is_some());
        if !filter.accepts_labels(&labels) {
            // Removing the label removes the preview. The event is stored without a head, like that of a closed pull
            // request.
            *head = None;
            return if has_preview { Ok(event) } else { Err(IgnoreReason::NoLabel) };
        }

        let needs_update = match kind {
            ChangeKind::Code => true,
            // The pull request may now target the webhook's branch. A preview that exists already has the right code.
            ChangeKind::Target => !has_preview,
            // A label creates a preview only if the filter requires one. Otherwise a bot that labels old pull requests
            // as stale would use up the project's previews.
            ChangeKind::Labels => !has_preview && !filter.labels.is_empty(),
        };
        if !needs_update {
            return Err(IgnoreReason::NoChange);
        }

        filter.check_author(&account)?;
        Ok(event)
    }
}

#[cfg(test)]
mod tests {
    use orca_model::git::repo::Branch;
    use orca_model::time::Timestamp;
    use serde_json::{Value, json};

    use super::*;
    use crate::git::pull_request::{PayloadError, parse};

    /// A webhook for pull requests into `main`.
    struct Fixture {
        filter: EventFilter,
        pull_requests: PullRequests,
        /// The time of the last event. Each event is one second later than the previous one.
        second: u8,
        /// The `changes` field of GitHub's events. By default it says that the target branch was `next` before.
        changes: Value,
    }

    impl Fixture {
        /// A webhook whose filter requires one of these labels, or none if the list is empty.
        fn with_labels(labels: &[&str]) -> Fixture {
            let labels = labels.iter().map(ToString::to_string).collect();
            let filter = EventFilter { labels, ..EventFilter::default() };
            let changes = json!({ "base": { "ref": { "from": "next" } } });
            Fixture { filter, pull_requests: PullRequests::default(), second: 0, changes }
        }

        /// Parses, selects and stores an event of pull request 7. Returns whether it has a preview afterwards.
        fn deliver(&mut self, event_type: &str, body: &Value) -> Result<bool, IgnoreReason> {
            let header = |name: &str| (name == "x-github-event").then_some(event_type);
            let delivery = match parse(header, body.to_string().as_bytes()) {
                Err(PayloadError::Ignored(reason)) => return Err(reason),
                parsed => parsed.unwrap(),
            };
            let event = delivery.select(&self.filter, &self.pull_requests)?;

            self.pull_requests.accept((&"myorg/shop".parse().unwrap(), &Branch::default()), event, Timestamp(1))?;
            Ok(self.pull_requests.get(7).unwrap().head.is_some())
        }

        fn next_time(&mut self) -> String {
            self.second += 1;
            format!("2026-01-02T03:04:{:02}Z", self.second)
        }

        /// An event of a pull request into `base`. `label` is its only label after the event.
        fn github(&mut self, action: &str, author: &str, base: &str, label: &str) -> Result<bool, IgnoreReason> {
            let repo = json!({ "id": 1, "full_name": "myorg/shop" });
            let request = json!({
                "number": 7, "state": "open", "updated_at": self.next_time(), "user": { "login": author },
                "labels": [{ "name": label }], "base": { "ref": base, "repo": repo },
                "head": { "ref": "feat(auth)/don't-crash", "sha": "2".repeat(40), "repo": repo },
            });
            let body = json!({ "action": action, "changes": self.changes, "pull_request": request });
            self.deliver("pull_request", &body)
        }

        /// An event of a merge request whose author is account 1.
        fn gitlab(&mut self, action: &str, user: &Value, label: &str, changes: &Value) -> Result<bool, IgnoreReason> {
            let request = json!({
                "iid": 7, "action": action, "state": "opened", "updated_at": self.next_time(), "author_id": 1,
                "source_project_id": 1, "target_project_id": 1, "source_branch": "fix", "target_branch": "main",
                "last_commit": { "id": "2".repeat(40) },
            });
            let body = json!({
                "project": { "path_with_namespace": "myorg/shop" }, "user": user, "object_attributes": request,
                "labels": [{ "title": label }], "changes": changes,
            });
            self.deliver("Merge Request Hook", &body)
        }
    }

    #[test]
    fn no_event_gives_the_pull_request_of_a_bot_a_preview() {
        let mut webhook = Fixture::with_labels(&[]);
        for action in ["opened", "synchronize", "edited"] {
            assert_eq!(webhook.github(action, "dependabot[bot]", "main", "a"), Err(IgnoreReason::Bot), "{action}");
        }
        let labelled = Fixture::with_labels(&["a"]).github("labeled", "dependabot[bot]", "main", "a");
        assert_eq!(labelled, Err(IgnoreReason::Bot));

        let bot = json!({ "id": 1, "username": "project_4_bot_a1" });
        let reviewer = json!({ "id": 2, "username": "anna" });
        assert_eq!(webhook.gitlab("open", &bot, "a", &json!({})), Err(IgnoreReason::Bot));
        assert_eq!(webhook.gitlab("update", &reviewer, "a", &json!({ "labels": {} })), Err(IgnoreReason::NoChange));
        let changes = json!({ "target_branch": {} });
        assert_eq!(webhook.gitlab("update", &reviewer, "a", &changes), Err(IgnoreReason::NoChange));
    }

    #[test]
    fn a_pull_request_gets_a_preview_when_it_is_retargeted() {
        let mut webhook = Fixture::with_labels(&[]);
        assert_eq!(webhook.github("opened", "anna", "next", "a"), Err(IgnoreReason::OtherBase));
        assert_eq!(webhook.github("edited", "anna", "main", "a"), Ok(true));
        assert_eq!(webhook.github("edited", "anna", "main", "a"), Err(IgnoreReason::NoChange));

        let author = json!({ "id": 1, "username": "anna" });
        let changes = json!({ "target_branch": {} });
        assert_eq!(Fixture::with_labels(&[]).gitlab("update", &author, "a", &changes), Ok(true));

        let mut gitea = Fixture { changes: json!({ "ref": { "from": "next" } }), ..Fixture::with_labels(&[]) };
        assert_eq!(gitea.github("edited", "anna", "main", "a"), Ok(true));
    }

    #[test]
    fn an_old_pull_request_gets_no_preview_for_a_new_title_or_an_unrelated_label() {
        let mut webhook = Fixture { changes: json!({ "title": { "from": "Draft" } }), ..Fixture::with_labels(&[]) };
        for action in ["edited", "labeled", "unlabeled"] {
            assert_eq!(webhook.github(action, "anna", "main", "stale"), Err(IgnoreReason::NoChange), "{action}");
        }

        let author = json!({ "id": 1, "username": "anna" });
        let changes = json!({ "title": {}, "labels": {} });
        assert_eq!(webhook.gitlab("update", &author, "stale", &changes), Err(IgnoreReason::NoChange));
    }

    #[test]
    fn a_preview_exists_only_while_its_pull_request_has_the_label() {
        let mut webhook = Fixture::with_labels(&["Preview"]);
        assert_eq!(webhook.github("opened", "anna", "main", "bug"), Err(IgnoreReason::NoLabel));
        assert_eq!(webhook.github("labeled", "anna", "main", "preview"), Ok(true));
        assert_eq!(webhook.github("unlabeled", "anna", "main", "bug"), Ok(false));
        assert_eq!(webhook.github("synchronize", "anna", "main", "bug"), Err(IgnoreReason::NoLabel));
        assert_eq!(webhook.github("label_updated", "anna", "main", "preview"), Ok(true));
        assert_eq!(webhook.github("label_cleared", "anna", "main", "preview"), Ok(false));

        let reviewer = json!({ "id": 2, "username": "anna" });
        assert_eq!(webhook.gitlab("update", &reviewer, "preview", &json!({})), Err(IgnoreReason::NoChange));
        assert_eq!(webhook.gitlab("update", &reviewer, "preview", &json!({ "labels": {} })), Ok(true));
    }
}
