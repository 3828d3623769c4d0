//! The pull requests of a webhook that creates previews. A *preview* is a temporary copy of a project.
//!
//! The Git host's events can be repeated and can arrive out of order, so each pull request has a *record* of its latest
//! state ([`PullRequest`]), by the host's own time. The record outlives the preview: a late or replayed event must not
//! create it again. An accepted event makes the record *pending*. The leader processes one pending record at a time: it
//! creates, updates or removes the preview to match the record.

use serde::{Deserialize, Serialize};

use super::IgnoreReason;
use super::delivery::Commit;
use crate::collections::SortedMap;
use crate::git::repo::{Branch, Repo};
use crate::id::{Label, LabelError};
use crate::time::Timestamp;

/// The maximum number of records per webhook: ten times the previews that a project can have. The oldest closed one is
/// dropped first.
pub const RECORDS_MAX: usize = 200;

/// The settings of the previews that a webhook creates.
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(schemars::JsonSchema))]
#[serde(deny_unknown_fields)]
pub struct PreviewRules {
    /// Precedes the number in the name of a preview. The default is `pr`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub prefix: Option<Label>,
    /// Images by service, in which `{number}`, `{commit}` and `{short_commit}` are replaced.
    #[serde(default, skip_serializing_if = "SortedMap::is_empty")]
    pub images: SortedMap<Label, String>,
    /// Start each preview with copies of the project's volumes.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub with_data: bool,
    /// The lifetime of a preview after its last update. The default is three days.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub lifetime_secs: Option<u64>,
    /// Secrets that are inherited even if they connect a preview to the project's data.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub inherit: Vec<String>,
}

/// The proposed code of an open pull request.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Head {
    pub branch: Branch,
    pub commit: Commit,
}

/// A delivery about a pull request within one repository. Those of forks are not represented.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct PullRequestEvent {
    /// The name of the repository on its host, such as `myorg/shop`.
    pub repo: String,
    /// The time of the event, by the Git host's clock.
    pub at: Timestamp,
    pub change: PullRequestChange,
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum PullRequestChange {
    /// With `head`, the pull request was opened, reopened or pushed to. Without it, it was closed or merged. `base` is
    /// the branch into which it is to be merged.
    Updated { number: u64, base: Branch, head: Option<Head> },
    /// A CI workflow has succeeded for this commit, and may have published its images.
    WorkflowSucceeded { commit: String },
}

/// The latest known state of one pull request.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct PullRequest {
    pub number: u64,
    /// Absent once it is closed.
    pub head: Option<Head>,
    /// The Git host's time of its last accepted update.
    pub updated: Timestamp,
    /// The Git host's time of the last accepted workflow for its commit.
    pub workflow: Timestamp,
    /// Since when its preview has to be created, updated or removed.
    pub pending: Option<Timestamp>,
    /// Whether the last attempt to do so failed.
    pub failed: bool,
}

/// The records of one webhook, with the least recently updated first.
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
#[serde(transparent)]
pub struct PullRequests(Vec<PullRequest>);

impl PreviewRules {
    pub fn prefix(&self) -> &str {
        self.prefix.as_ref().map_or("pr", Label::as_str)
    }

    pub fn preview_name(&self, number: u64) -> Result<Label, LabelError> {
        Label::new(&format!("{}-{number}", self.prefix()))
    }

    /// The images of one pull request.
    pub fn images_for(&self, number: u64, commit: &Commit) -> SortedMap<Label, String> {
        self.images
            .iter()
            .map(|(service, template)| (service.clone(), expand_image(template, number, commit)))
            .collect()
    }
}

impl PullRequests {
    pub fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    pub fn records(&self) -> &[PullRequest] {
        &self.0
    }

    pub fn get(&self, number: u64) -> Option<&PullRequest> {
        self.0.iter().find(|record| record.number == number)
    }

    /// Accepts an event for a webhook of this repository and branch. An ignored event changes nothing.
    pub fn accept(
        &mut self,
        (repo, branch): (&Repo, &Branch),
        event: PullRequestEvent,
        now: Timestamp,
    ) -> Result<(), IgnoreReason> {
        // Some hosts sign the deliveries of many repositories with one secret.
        if !repo.has_full_name(&event.repo) {
            return Err(IgnoreReason::OtherBase);
        }

        match event.change {
            // A known pull request keeps its preview if its base changes, so that closing it still removes the preview.
            PullRequestChange::Updated { number, base, .. } if base != *branch && self.get(number).is_none() => {
                Err(IgnoreReason::OtherBase)
            }
            PullRequestChange::Updated { number, base: _, head } => self.update(PullRequest {
                number,
                head,
                updated: event.at,
                workflow: Timestamp::default(),
                pending: Some(now),
                failed: false,
            }),
            PullRequestChange::WorkflowSucceeded { commit } => self.accept_workflow_success(&commit, event.at, now),
        }
    }

    /// Makes every pull request that is at this commit pending, so that its preview can get the workflow's images.
    /// `at` is the Git host's time of the event, by which a replay is recognized.
    fn accept_workflow_success(&mut self, commit: &str, at: Timestamp, now: Timestamp) -> Result<(), IgnoreReason> {
        let mut has_changed = false;
        for record in &mut self.0 {
            if record.commit() == Some(commit) && record.workflow < at {
                record.workflow = at;
                record.pending = Some(now);
                has_changed = true;
            }
        }

        if has_changed { Ok(()) } else { Err(IgnoreReason::NoChange) }
    }

    /// Stores the state of a pull request as the last record, unless a later state is known.
    fn update(&mut self, new: PullRequest) -> Result<(), IgnoreReason> {
        if let Some(index) = self.0.iter().position(|record| record.number == new.number) {
            if !new.follows(&self.0[index]) {
                return Err(IgnoreReason::Outdated);
            }
            self.0.remove(index);
        } else if self.0.len() >= RECORDS_MAX {
            let index = self.index_to_evict().ok_or(IgnoreReason::TooManyPending)?;
            self.0.remove(index);
        }

        self.0.push(new);
        Ok(())
    }

    /// The record that makes room for a new one: the oldest closed one, or else the oldest open one. A pending record
    /// is never evicted.
    fn index_to_evict(&self) -> Option<usize> {
        let oldest_closed = self.0.iter().position(|record| record.pending.is_none() && record.head.is_none());
        oldest_closed.or_else(|| self.0.iter().position(|record| record.pending.is_none()))
    }

    /// The pull request that has waited longest, and the time since which it has.
    pub fn next_pending(&self) -> Option<(Timestamp, &PullRequest)> {
        self.0.iter().filter_map(|record| Some((record.pending?, record))).min_by_key(|(since, _)| *since)
    }

    /// Completes the work that was pending since this time, unless a newer event has arrived.
    pub fn finish(&mut self, number: u64, since: Timestamp, failed: bool) {
        if let Some(record) = self.0.iter_mut().find(|record| record.number == number && record.pending == Some(since))
        {
            record.pending = None;
            record.failed = failed;
        }
    }

    /// Makes the pull requests whose last attempt failed pending again.
    pub fn retry(&mut self, now: Timestamp) {
        for record in self.0.iter_mut().filter(|record| record.failed) {
            record.pending = Some(now);
        }
    }
}

impl PullRequest {
    fn commit(&self) -> Option<&str> {
        self.head.as_ref().map(|head| head.commit.id.as_str())
    }

    /// Whether this state is newer than `earlier`. Hosts report whole seconds, and within one second an open pull
    /// request can get another commit or be closed.
    fn follows(&self, earlier: &PullRequest) -> bool {
        if self.updated != earlier.updated {
            return self.updated > earlier.updated;
        }

        let was_open = earlier.head.is_some();
        was_open && self.commit() != earlier.commit()
    }
}

/// Replaces the placeholders in an entry of [`PreviewRules::images`].
fn expand_image(template: &str, number: u64, commit: &Commit) -> String {
    let image = template.replace("{number}", &number.to_string());
    image.replace("{commit}", &commit.id).replace("{short_commit}", commit.short())
}

#[cfg(test)]
mod tests {
    use super::*;

    // The values of the `failed` argument of `finish`.
    const FAILED: bool = true;
    const SUCCEEDED: bool = false;

    fn commit(digit: char) -> Commit {
        Commit::new(&digit.to_string().repeat(40), "Anna", "Fix it", Timestamp::default()).unwrap()
    }

    /// A push of the commit whose ID repeats this digit, or a close event if it is `None`.
    fn update(number: u64, head: Option<char>) -> PullRequestChange {
        let head = head.map(|digit| Head { branch: "fix".parse().unwrap(), commit: commit(digit) });
        PullRequestChange::Updated { number, base: Branch::default(), head }
    }

    fn deliver(pull_requests: &mut PullRequests, at: u64, change: PullRequestChange) -> Result<(), IgnoreReason> {
        let event = PullRequestEvent { repo: "myorg/shop".to_owned(), at: Timestamp(at), change };
        pull_requests.accept((&"myorg/shop".parse().unwrap(), &Branch::default()), event, Timestamp(at))
    }

    fn workflow_success(digit: char) -> PullRequestChange {
        PullRequestChange::WorkflowSucceeded { commit: commit(digit).id }
    }

    fn pending_since(pull_requests: &PullRequests) -> Option<u64> {
        pull_requests.next_pending().map(|(since, _)| since.0)
    }

    #[test]
    fn a_closed_pull_request_stays_closed_in_any_order_of_deliveries() {
        // The time and the head of each event. The pull request is closed in the same second as its last push.
        let events = [(1, Some('a')), (2, Some('b')), (2, None)];
        for order in [[0, 1, 2], [0, 2, 1], [1, 0, 2], [1, 2, 0], [2, 0, 1], [2, 1, 0]] {
            let mut pull_requests = PullRequests::default();
            let results = order.map(|index| deliver(&mut pull_requests, events[index].0, update(7, events[index].1)));
            assert_eq!(pull_requests.get(7).unwrap().head, None, "{order:?}: {results:?}");
            for (at, head) in events {
                assert_eq!(deliver(&mut pull_requests, at, update(7, head)), Err(IgnoreReason::Outdated), "a replay");
            }
            assert_eq!(deliver(&mut pull_requests, 3, update(7, Some('b'))), Ok(()), "it is reopened");
        }
    }

    #[test]
    fn an_event_during_an_update_is_not_lost_and_a_failure_can_be_retried() {
        let mut pull_requests = PullRequests::default();

        // Commit `b` arrives while the preview of `a` is created, so the record stays pending after that has finished.
        deliver(&mut pull_requests, 1, update(7, Some('a'))).unwrap();
        deliver(&mut pull_requests, 2, update(7, Some('b'))).unwrap();
        pull_requests.finish(7, Timestamp(1), SUCCEEDED);
        assert_eq!(pending_since(&pull_requests), Some(2));

        // The update to `b` fails, and is pending again only after a retry.
        pull_requests.finish(7, Timestamp(2), FAILED);
        assert_eq!(pending_since(&pull_requests), None);
        pull_requests.retry(Timestamp(3));
        assert_eq!(pending_since(&pull_requests), Some(3));

        // A workflow counts only for the current commit, and only once.
        assert_eq!(
            deliver(&mut pull_requests, 4, workflow_success('a')),
            Err(IgnoreReason::NoChange),
            "an earlier commit"
        );
        assert_eq!(deliver(&mut pull_requests, 4, workflow_success('b')), Ok(()));
        assert_eq!(deliver(&mut pull_requests, 4, workflow_success('b')), Err(IgnoreReason::NoChange), "a replay");
        assert_eq!(pending_since(&pull_requests), Some(4));
    }

    #[test]
    fn other_branches_are_ignored_and_the_records_are_bounded() {
        let mut pull_requests = PullRequests::default();
        let other = PullRequestChange::Updated { number: 1, base: "next".parse().unwrap(), head: None };
        assert_eq!(deliver(&mut pull_requests, 1, other), Err(IgnoreReason::OtherBase));

        // Fill the table with pending records. All pull requests are open, except number 2.
        for number in 1..=RECORDS_MAX as u64 {
            deliver(&mut pull_requests, 1, update(number, (number != 2).then_some('a'))).unwrap();
        }

        assert_eq!(deliver(&mut pull_requests, 2, update(999, Some('a'))), Err(IgnoreReason::TooManyPending));

        // Once 1 and 2 are no longer pending, the closed 2 is evicted although the open 1 is older.
        pull_requests.finish(1, Timestamp(1), SUCCEEDED);
        pull_requests.finish(2, Timestamp(1), SUCCEEDED);
        assert_eq!(deliver(&mut pull_requests, 2, update(999, Some('a'))), Ok(()));
        assert!(pull_requests.get(1).is_some() && pull_requests.get(2).is_none(), "the closed one is dropped");
    }
}
