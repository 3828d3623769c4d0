//! Webhooks: deploys triggered by a push to a Git repository. The webhook of an infrastructure repository deploys the
//! projects in it. The webhook of a service replaces its replicas, using the image that its tag currently refers to.
//!
//! A *delivery* is one signed HTTP request to a webhook, from a Git host or a registry. Its ID and time are not signed,
//! so a recorded delivery can be replayed under another ID. Each webhook therefore remembers the commits that it has
//! processed, and ignores those and older ones. An accepted push stays [`pending`](Progress::pending) until a leader
//! has applied it, so it survives a change of leader and an unreachable repository. Every push with a new commit is
//! accepted, because a Git host sends it only once. Pushes in quick succession are coalesced ([`PushThrottle`]).
//!
//! A Git host announces a commit before CI has published its image. The webhook of a service therefore accepts further
//! deliveries for a commit while it [awaits its image](Progress::awaited).
//!
//! A third kind of webhook creates a preview for each [pull request](pull_request).
//!
//! The leader can also *poll* the repository that `[gitops]` names. It has the same [`Progress`] as a webhook.

pub mod delivery;
pub mod filter;
pub mod projects;
pub mod pull_request;
pub mod record;
mod rights;
pub mod settings;
pub mod status;

use std::collections::VecDeque;
use std::time::Duration;

use super::repo::{Branch, Repo};
use serde::{Deserialize, Serialize};

use self::delivery::{Commit, Push};
use self::filter::EventFilter;
use self::projects::RepositoryProjects;
use self::pull_request::{PreviewRules, PullRequestEvent, PullRequests};
use self::record::PushEnd;
use self::status::StatusReporting;
use super::gitops::GitOps;
use crate::collections::SortedMap;
use crate::event::Actor;
use crate::id::{Label, NodeId, ServiceName};
use crate::secret::{Role, SealedValue, SecretName, TokenId};
use crate::time::Timestamp;
use crate::version::ClusterVersion;

/// The maximum number of pushes that one webhook starts to apply within a [`RATE_WINDOW`].
pub const RATE_MAX: usize = 10;
const RATE_WINDOW: Duration = Duration::from_secs(60);
/// How long delivery IDs are remembered.
const DELIVERY_RETENTION: Duration = Duration::from_secs(24 * 60 * 60);
/// The maximum number of delivery IDs that are remembered for each webhook.
pub const DELIVERIES_MAX: usize = 1_000;
/// The maximum number of commits that are remembered for each webhook. Older ones are recognized by their commit time.
pub const COMMITS_MAX: usize = 300;
/// How long a commit awaits its image. Some commits never get one, and a replayed delivery must not replace replicas
/// indefinitely.
pub const IMAGE_AWAITED_FOR: Duration = Duration::from_secs(24 * 60 * 60);
/// The maximum number of webhooks in a cluster.
pub const WEBHOOKS_MAX: usize = 200;

/// The webhooks of a cluster, and the repository that it polls.
#[derive(Debug, Clone, PartialEq, Default, Serialize, Deserialize)]
pub struct Webhooks {
    #[serde(default, skip_serializing_if = "SortedMap::is_empty")]
    pub hooks: SortedMap<TokenId, Webhook>,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub polled: Option<PolledRepo>,
}

/// The repository that `[gitops]` named when it was last polled.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub struct PolledRepo {
    pub repo: Repo,
    pub branch: Branch,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub path: Option<String>,
    #[serde(default, skip_serializing_if = "StatusReporting::is_automatic")]
    pub status_reporting: StatusReporting,
    pub progress: Progress,
}

/// The name under which the polled repository is listed among the webhooks.
pub const POLLED_REPO_NAME: &str = "gitops";

impl PolledRepo {
    /// The repository of these settings, with no progress yet.
    pub fn from_settings(gitops: &GitOps) -> Option<PolledRepo> {
        Some(PolledRepo {
            repo: gitops.repo.clone()?,
            branch: gitops.branch.clone().unwrap_or_default(),
            path: gitops.path.clone(),
            status_reporting: StatusReporting::Automatic,
            progress: Progress::default(),
        })
    }

    /// The polled repository under these settings, given the one that is `stored`. Its progress is kept only for the
    /// same repository, branch and directory. Its token for commit statuses is kept only for the same repository.
    pub fn continuing(stored: Option<&PolledRepo>, gitops: &GitOps) -> Option<PolledRepo> {
        let configured = PolledRepo::from_settings(gitops)?;
        Some(match stored {
            Some(stored) if stored.is_same(&configured) => stored.clone(),
            Some(stored) if stored.repo == configured.repo => {
                PolledRepo { status_reporting: stored.status_reporting.clone(), ..configured }
            }
            Some(_) | None => configured,
        })
    }

    /// Whether both refer to the same repository, branch and directory.
    pub fn is_same(&self, other: &PolledRepo) -> bool {
        (&self.repo, &self.branch, &self.path) == (&other.repo, &other.branch, &other.path)
    }
}

impl Webhooks {
    pub fn is_empty(&self) -> bool {
        *self == Webhooks::default()
    }

    /// Finds a webhook by its ID or its name.
    pub fn find(&self, id_or_name: &str) -> Option<(&TokenId, &Webhook)> {
        self.hooks.iter().find(|(id, webhook)| id.as_str() == id_or_name || webhook.name == id_or_name)
    }
}

/// One webhook. Its secret is a credential: anyone who knows it can trigger a deploy of the repository.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub struct Webhook {
    pub name: String,
    pub repo: Repo,
    pub branch: Branch,
    pub target: WebhookTarget,
    #[serde(default, skip_serializing_if = "EventFilter::is_empty")]
    pub filter: EventFilter,
    /// The secret that signs deliveries.
    pub secret: SealedValue,
    /// The credential of a private repository: a token, or a private key for SSH.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub credential: Option<SecretName>,
    #[serde(default, skip_serializing_if = "StatusReporting::is_automatic")]
    pub status_reporting: StatusReporting,
    /// The permissions of its deploys, regardless of who pushes.
    pub role: Role,
    /// The only project in which `role` applies, if it is limited to one.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub project: Option<Label>,
    /// Whether an admin of the cluster has *confirmed* this webhook of a service. It then has the rights of such an
    /// admin, which include host access, despite `project`; see [`Webhook::rights`].
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub is_confirmed: bool,
    pub created: Timestamp,
    pub by: Actor,
    #[serde(default)]
    pub progress: Progress,
}

/// The action that a webhook performs.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum WebhookTarget {
    /// Deploy the projects of the repository, below this directory of it.
    Infra { path: Option<String> },
    /// Replace the replicas of this service.
    Redeploy(ServiceName),
    /// Create previews of a project for pull requests.
    Previews {
        project: Label,
        /// The directory of the repository to which the paths of local builds are relative.
        path: Option<String>,
        rules: PreviewRules,
    },
}

impl WebhookTarget {
    pub fn targets_previews(&self) -> bool {
        matches!(self, WebhookTarget::Previews { .. })
    }
}

/// The processed and pending commits of one repository.
///
/// Three fields describe the latest activity. Suppose that commit A was deployed, and B was then pushed while the Git
/// host is unreachable. `newest` is then B, `head` is still A, and `last` is the failed attempt to read the repository.
#[derive(Debug, Clone, PartialEq, Default, Serialize, Deserialize)]
pub struct Progress {
    /// The time and the ID of each recently accepted delivery, oldest first.
    #[serde(default, skip_serializing_if = "VecDeque::is_empty")]
    pub deliveries: VecDeque<(Timestamp, String)>,
    /// The IDs of the known commits, newest last.
    #[serde(default, skip_serializing_if = "VecDeque::is_empty")]
    pub commits: VecDeque<String>,
    /// The push that a leader has yet to apply. A later push replaces it.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub pending: Option<PendingPush>,
    /// The result of the last deploy or attempt to deploy.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub last: Option<PushResult>,
    /// The newest known commit of the branch, whether or not it has been applied.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub newest: Option<Commit>,
    /// The last commit whose files were applied, successfully or not.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub head: Option<String>,
    /// Whether applying the files of `head` failed.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub head_failed: bool,
    /// The commits whose image has not been deployed yet, oldest first, each with the wall time of its first delivery.
    #[serde(default, skip_serializing_if = "VecDeque::is_empty")]
    pub awaited: VecDeque<(Timestamp, String)>,
    /// The pull requests of a webhook that creates previews. `pending` is set while any pull request is pending.
    #[serde(default, skip_serializing_if = "PullRequests::is_empty")]
    pub pull_requests: PullRequests,
    /// Only for an infra repository. From cluster version 5.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub projects: Option<Box<RepositoryProjects>>,
}

/// A push that has not been applied yet.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct PendingPush {
    /// When the push was accepted. The time is unique among the pushes of one webhook.
    pub since: Timestamp,
    /// Absent if a user requested a deploy of the current head of the branch.
    pub commit: Option<Commit>,
}

/// The result of processing a push.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(schemars::JsonSchema), schemars(rename = "WebhookRun"))]
pub struct PushResult {
    pub at: Timestamp,
    /// The commit; null if the repository could not be read.
    pub commit: Option<Commit>,
    #[serde(rename = "ending")]
    pub status: PushOutcome,
    /// The result, in one sentence.
    #[serde(rename = "outcome")]
    pub summary: String,
    /// The files were applied, and a rollout or a job then failed. A poll does not repeat such a commit, because each
    /// attempt would disturb its services.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub failed_after_apply: bool,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(schemars::JsonSchema), schemars(rename = "WebhookEnding"))]
#[serde(rename_all = "snake_case")]
pub enum PushOutcome {
    Done,
    /// The commit did not require a deploy.
    Ignored,
    Failed,
}

/// A change to the webhooks, as a log entry.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum WebhookUpdate {
    Add {
        id: TokenId,
        webhook: Box<Webhook>,
    },
    Remove {
        id: TokenId,
    },
    Edit {
        id: TokenId,
        settings: Box<settings::WebhookSettings>,
        /// Set if an admin of the cluster edits a confirmed webhook.
        #[serde(default, skip_serializing_if = "std::ops::Not::not")]
        keeps_confirmation: bool,
    },
    /// Sets [`Webhook::is_confirmed`] for a service's webhook that has the role `admin`.
    Confirm {
        id: TokenId,
    },
    /// Configures the commit statuses of a webhook, or of the polled repository if `id` is `None`.
    SetStatusReporting {
        id: Option<TokenId>,
        reporting: StatusReporting,
    },
    /// Accepts a delivery, if it is still new.
    #[serde(rename = "take")]
    AcceptPush {
        id: TokenId,
        delivery: Option<String>,
        push: Push,
    },
    /// A registry has announced the image of the webhook's service.
    Publish {
        id: TokenId,
        /// A hash of the payload. Unlike the ID of a delivery, a replay cannot change it.
        fingerprint: String,
    },
    /// An event of a pull request, if it is still new.
    #[serde(rename = "take_pull_request")]
    AcceptPullRequest {
        id: TokenId,
        event: PullRequestEvent,
    },
    /// The result of the work that was pending for a pull request since this time.
    FinishPullRequest {
        id: TokenId,
        number: u64,
        since: Timestamp,
        handled: PushResult,
    },
    /// A user requests a deploy of the current head of the branch, even if it was already processed.
    #[serde(rename = "ask")]
    RequestSync {
        id: Option<TokenId>,
    },
    /// The leader `server` works on a push, which gets a [record] unless it has one.
    StartPush {
        id: Option<TokenId>,
        /// When the push was accepted. A commit that a poll has found has no such time.
        since: Option<Timestamp>,
        commit: Option<Commit>,
        server: NodeId,
    },
    /// Records the result of a push for a webhook, or for the polled repository if `id` is `None`.
    Finish {
        id: Option<TokenId>,
        /// When the finished push was accepted. `None` keeps any pending push pending.
        since: Option<Timestamp>,
        handled: PushResult,
        /// Replaces [`Progress::projects`].
        #[serde(default, skip_serializing_if = "Option::is_none")]
        projects: Option<Box<RepositoryProjects>>,
        #[serde(default, skip_serializing_if = "Option::is_none")]
        end: Option<Box<PushEnd>>,
    },
}

/// Why a delivery changes nothing.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
pub enum IgnoreReason {
    #[error("the push is to another repository")]
    OtherRepo,
    #[error("the push is to another branch")]
    OtherBranch,
    #[error("this delivery has already been received")]
    DuplicateDelivery,
    #[error("this commit has already been processed")]
    KnownCommit,
    #[error("the commit is older than the last processed commit")]
    Older,
    #[error("the service does not use this image and tag")]
    OtherImage,
    #[error("an infra webhook accepts only push events")]
    PushesOnly,
    #[error("this webhook accepts only pull request and workflow_run events")]
    PullRequestsOnly,
    #[error("the pull request is from a fork, and forks get no preview")]
    Fork,
    #[error("the pull request is for another repository or branch")]
    OtherBase,
    #[error("this event, or a later one of the pull request, has already been received")]
    Outdated,
    #[error("the event does not open, update or close a pull request")]
    NoChange,
    #[error("too many pull requests are waiting to be processed")]
    TooManyPending,
    #[error("the pull request is from a bot; to give it a preview, name the bot with `orca webhooks add --author`")]
    Bot,
    #[error("the author of the pull request is not one of this webhook's authors")]
    OtherAuthor,
    #[error("the pull request has none of this webhook's labels")]
    NoLabel,
    #[error("the workflow is not one of this webhook's workflows")]
    OtherWorkflow,
    #[error("this webhook deploys when its workflow has succeeded, not for the push")]
    AwaitsWorkflow,
    #[error("a branch name is longer than 500 bytes, starts with a hyphen or has control characters")]
    InvalidBranch,
}

impl Webhook {
    /// Checks whether a delivery with a valid signature should be accepted. `now` is the wall time.
    pub fn check_push(
        &self,
        delivery: Option<&str>,
        push: &Push,
        now: Timestamp,
        version: ClusterVersion,
    ) -> Result<(), IgnoreReason> {
        // Some hosts sign the deliveries of many repositories with one secret.
        if push.repo.as_ref().is_some_and(|name| !self.repo.has_full_name(name)) {
            return Err(IgnoreReason::OtherRepo);
        }
        if push.branch != self.branch {
            return Err(IgnoreReason::OtherBranch);
        }
        if delivery.is_some_and(|id| self.progress.has_received(id)) {
            return Err(IgnoreReason::DuplicateDelivery);
        }

        // A known commit is accepted again if its image is still awaited, or if the branch was reset to it.
        let awaits_image = self.progress.awaits(&push.commit.id, now);
        let is_reset = !version.is_replay_before(ClusterVersion::V2) && self.progress.is_reset(push);
        if awaits_image || is_reset {
            return Ok(());
        }
        if self.progress.commits.contains(&push.commit.id) {
            return Err(IgnoreReason::KnownCommit);
        }

        match &self.target {
            // The Git history determines which commits are new. Commit times depend on the committer's clock.
            WebhookTarget::Infra { .. } => Ok(()),
            WebhookTarget::Redeploy(_) if self.progress.is_older(push) => Err(IgnoreReason::Older),
            WebhookTarget::Redeploy(_) => Ok(()),
            WebhookTarget::Previews { .. } => Err(IgnoreReason::PullRequestsOnly),
        }
    }
}

impl Progress {
    /// Whether a delivery with this ID or fingerprint was accepted recently.
    pub fn has_received(&self, delivery: &str) -> bool {
        self.deliveries.iter().any(|(_, seen)| seen == delivery)
    }

    /// Whether the image of this commit is still expected at this wall time.
    pub fn awaits(&self, commit: &str, now: Timestamp) -> bool {
        self.awaited.iter().any(|(since, id)| id == commit && now.since(*since) < IMAGE_AWAITED_FOR)
    }

    /// Whether the push is a *reset*: it moves the branch from its newest commit to an earlier one, or back to the
    /// deployed one. Its commit is known, but the push is not a replay.
    fn is_reset(&self, push: &Push) -> bool {
        let Some(newest) = &self.newest else { return false };

        // `push.before` is the commit at which the branch was before the push.
        let leaves_newest = push.before.as_ref() == Some(&newest.id) && push.commit.id != newest.id;
        let adds_no_commits = push.commit_ids.is_empty();
        let returns_to_deployed = self.head.as_ref() == Some(&push.commit.id);
        leaves_newest && (adds_no_commits || returns_to_deployed)
    }

    /// Whether the pushed commit precedes the newest accepted one, judging by their commit times.
    fn is_older(&self, push: &Push) -> bool {
        let Some(newest) = &self.newest else { return false };

        // A push that starts from the newest commit is later than it, whatever the times are.
        let follows_newest = push.before.as_ref() == Some(&newest.id);
        // Not every sender reports the commit time.
        let has_time = push.commit.at != Timestamp::default();
        !follows_newest && has_time && push.commit.at < newest.at
    }

    /// Accepts a push: records its delivery and commits, and makes it pending.
    pub fn accept(&mut self, delivery: Option<String>, push: Push, now: Timestamp) {
        self.remember_delivery(delivery.unwrap_or_else(|| push.commit.id.clone()), now);

        // A delivery from CI for one commit may arrive after the next commit was pushed. A known commit therefore
        // becomes the newest again only by a reset.
        let is_new_commit = !self.commits.contains(&push.commit.id);
        if is_new_commit || self.is_reset(&push) {
            self.newest = Some(push.commit.clone());
        }

        // The commits are remembered from oldest to newest: the previous head, and then those of the push.
        let Push { before, commit, commit_ids, .. } = push;
        for id in before.into_iter().chain(commit_ids) {
            self.remember_commit(id);
        }
        self.remember_commit(commit.id.clone());

        self.pending = Some(PendingPush { since: now, commit: Some(commit) });
    }

    /// Accepts a registry's announcement of a new image. It is coalesced with a pending push, whose commit is kept.
    pub fn publish(&mut self, fingerprint: String, now: Timestamp) {
        self.remember_delivery(fingerprint, now);
        let commit = self.pending.take().and_then(|pending| pending.commit);
        self.pending = Some(PendingPush { since: now, commit });
    }

    fn remember_delivery(&mut self, delivery: String, now: Timestamp) {
        self.deliveries.retain(|(at, _)| now.since(*at) < DELIVERY_RETENTION);
        self.deliveries.push_back((now, delivery));
        while self.deliveries.len() > DELIVERIES_MAX {
            self.deliveries.pop_front();
        }
    }

    /// Accepts further deliveries for this commit until a new image is deployed for it. `now` is the wall time.
    pub fn await_image(&mut self, commit: String, now: Timestamp) {
        self.expire_awaited(now);
        if !self.awaits(&commit, now) {
            self.awaited.push_back((now, commit));
        }
        while self.awaited.len() > COMMITS_MAX {
            self.awaited.pop_front();
        }
    }

    fn expire_awaited(&mut self, now: Timestamp) {
        self.awaited.retain(|(since, _)| now.since(*since) < IMAGE_AWAITED_FOR);
    }

    fn remember_commit(&mut self, commit: String) {
        self.commits.retain(|known| *known != commit);
        self.commits.push_back(commit);
        while self.commits.len() > COMMITS_MAX {
            self.commits.pop_front();
        }
    }

    /// Records the result of a deploy. `since` identifies the pending push that the deploy processed, if there was one.
    /// A push that has arrived in the meantime has another time, and stays pending. Returns false if the result repeats
    /// the previous one, so that there is nothing new to report.
    pub fn finish(&mut self, since: Option<Timestamp>, handled: PushResult, version: ClusterVersion) -> bool {
        let finished_push = self.pending.take_if(|pending| Some(pending.since) == since);

        self.expire_awaited(handled.at);
        // An image does not identify its commit, and the deploy for a push may pull the image of the previous commit.
        // A successful deploy therefore removes only the oldest awaited commit. Later ones still await their images.
        if handled.status == PushOutcome::Done {
            self.awaited.pop_front();
        }

        if let Some(commit) = &handled.commit {
            self.remember_commit(commit.id.clone());
            if handled.status != PushOutcome::Ignored {
                self.head = Some(commit.id.clone());
                self.head_failed = handled.status == PushOutcome::Failed && !handled.failed_after_apply;
            }

            let was_read_from_git = match finished_push {
                // The deploy used the head of the branch, because no commit or another one was delivered.
                Some(push) => push.commit.is_none_or(|delivered| delivered.id != commit.id),
                // The deploy was not for a push, as after a poll.
                None => since.is_none(),
            };
            if self.should_replace_newest(commit, was_read_from_git, version) {
                self.newest = Some(commit.clone());
            }
        }

        let is_new =
            self.last.as_ref().is_none_or(|last| last.commit != handled.commit || last.summary != handled.summary);
        self.last = Some(handled);
        is_new
    }

    /// Whether the commit of a finished deploy becomes `newest`. `was_read_from_git` means that the deploy found the
    /// commit at the head of the branch, instead of receiving it in a delivery.
    fn should_replace_newest(&self, commit: &Commit, was_read_from_git: bool, version: ClusterVersion) -> bool {
        let Some(newest) = &self.newest else { return true };

        // Cluster version 1 compares commit times, although they can tie or run backwards.
        if version.is_replay_before(ClusterVersion::V2) {
            return newest.at <= commit.at;
        }

        // The same commit is stored again, because its delivery and Git may give different details.
        if newest.id == commit.id {
            return true;
        }

        // A push that is still pending may have moved the branch since it was read.
        was_read_from_git && self.pending.is_none()
    }

    /// Sets `pending` from the pull requests, after they have changed.
    pub fn schedule_pull_requests(&mut self) {
        self.pending = self.pull_requests.next_pending().map(|(since, _)| PendingPush { since, commit: None });
    }

    /// Whether the files of `head` could not be applied. An unreachable Git host does not count as such a failure.
    pub fn has_failed(&self) -> bool {
        self.head_failed
    }
}

/// The times at which the leader started to apply the last [`RATE_MAX`] pushes of one webhook, oldest first.
#[derive(Debug, Default)]
pub struct PushThrottle(VecDeque<Timestamp>);

impl PushThrottle {
    /// How long the next push has to wait. Pushes that arrive in the meantime are coalesced with it.
    pub fn wait(&self, now: Timestamp) -> Duration {
        match self.0.front() {
            Some(first) if self.0.len() >= RATE_MAX => (*first + RATE_WINDOW).since(now),
            Some(_) | None => Duration::ZERO,
        }
    }

    /// Records that the leader starts to apply a push.
    pub fn begin(&mut self, now: Timestamp) {
        self.0.push_back(now);
        while self.0.len() > RATE_MAX {
            self.0.pop_front();
        }
    }
}

/// The relation in Git history between the head of a branch and the last commit deployed from it.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum CommitRelation {
    /// No commit has been deployed from the branch yet.
    First,
    Same,
    /// The head is a descendant of the last deployed commit.
    Follows,
    /// The branch was moved back.
    Precedes,
    /// Neither is part of the other's history.
    Rewritten,
}

/// Why the repository is read.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum SyncTrigger {
    Push,
    Poll,
    /// A user requested the deploy explicitly.
    Manual,
}

/// Checks whether the head of the branch should be deployed. The error is the reason why not.
pub fn check_deploy_needed(
    trigger: SyncTrigger,
    relation: CommitRelation,
    last_failed: bool,
) -> Result<(), &'static str> {
    match (trigger, relation) {
        (SyncTrigger::Manual, _) | (_, CommitRelation::First | CommitRelation::Follows) => Ok(()),
        // A poll retries a failed commit, because a missing dependency, such as a secret, may exist by now.
        (SyncTrigger::Poll, CommitRelation::Same) if last_failed => Ok(()),
        (_, CommitRelation::Same) => Err("the commit has already been processed"),
        (_, CommitRelation::Precedes) => Err("the branch was moved back to an older commit; nothing was deployed"),
        (_, CommitRelation::Rewritten) => Err(
            "the branch was rewritten: its head is not a descendant of the last deployed commit; nothing was deployed",
        ),
    }
}
