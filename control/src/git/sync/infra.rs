//! Deploys the projects that are defined in a repository, as `orca deploy` would in a checkout of its branch. If the
//! repository cannot be read, the push is retried until it can.
//!
//! Such a repository is called an *infra* repository. It either has a webhook, or is named in the `[gitops]` settings
//! and *polled* at an interval. A polled repository is represented as a webhook with a fixed ID.
//!
//! A *sync* has these steps. [`dry_run`] stops after the plan, and builds nothing.
//!
//! 1. Fetch the branch, and decide whether its head must be deployed.
//! 2. Read the projects in the checkout, and store their modules.
//! 3. Build, plan and deploy each [`project`] by itself, so that a broken one blocks only those that depend on it.
//! 4. Wait for the rollouts of these [`projects`]. A later push ends the wait, and *supersedes* this one.
//!
//! The webhook's `progress` in the cluster state has three fields that matter here. `pending` is the push that awaits a
//! sync, `head` is the last commit whose files were applied, and `last` is the result that was last reported.

mod project;
mod projects;

use std::time::Duration;

use orca_model::git::gitops::GitOps;
use orca_model::git::webhook::delivery::Commit;
use orca_model::git::webhook::projects::RepositoryProjects;
use orca_model::git::webhook::record::FailureKind;
use orca_model::git::webhook::{
    CommitRelation, POLLED_REPO_NAME, PushOutcome, PushResult, SyncTrigger, Webhook, WebhookTarget, check_deploy_needed,
};
use orca_model::secret::TokenId;
use orca_model::state::State;
use orca_model::state::work::WorkSource;
use orca_model::time::Timestamp;
use orca_wire::cause::error_chain;
use orca_wire::message::client::Refused;
use tokio::time::{sleep, timeout};

use self::project::Push;
use super::compose::ComposeError;
use super::outcome::{self, PushReport};
use super::record::{PushRun, Synced, failure_kind};
use super::{READ_PAUSES, open_credential, push_result, suspension};
use crate::auth::Caller;
use crate::checkout::{FetchRequest, FetchedHead, GitError, Mirror, ScratchDir, Tree, mirrors_directory};
use crate::core::Core;
use crate::reader::ReadError;
use crate::work;

/// The delays between retries of a push whose repository stayed unreadable. The last delay repeats. A host may be down
/// for hours, and one that never recovers costs only an occasional request.
const UNREADABLE_PAUSES: [Duration; 4] =
    [Duration::from_secs(30), Duration::from_secs(60), Duration::from_secs(120), Duration::from_secs(300)];
const UNREADABLE_PAUSE_MAX: Duration = Duration::from_secs(600);

/// The reason why the projects of a repository were not deployed.
#[derive(Debug, thiserror::Error)]
pub enum InfraError {
    #[error("the webhook does not read a repository")]
    NoRepository,
    #[error(transparent)]
    Git(#[from] GitError),
    #[error(transparent)]
    Read(#[from] ComposeError),
    #[error("{}", suspension::describe(POLLED_REPO_NAME))]
    Suspended,
    #[error("a push would fail: {}", .errors.join("; "))]
    Plan { errors: Vec<String> },
    #[error("nothing was deployed: {0}")]
    ModuleUpload(Refused),
}

/// A repository with projects, and the permissions for deploying them.
pub struct InfraSource<'a> {
    pub run: &'a PushRun,
    /// The directory with the projects, or `None` for the root of the repository.
    pub path: Option<String>,
    pub mirror: Mirror,
    pub trigger: SyncTrigger,
}

/// Everything, besides the Git host, that determines whether a fetch succeeds. After a change, a retry need not wait.
#[derive(PartialEq)]
struct FetchInputs {
    /// The time of the push that is waiting to be deployed.
    pending_since: Option<Timestamp>,
    /// The `[gitops]` settings, which apply to every fetch.
    gitops: Option<GitOps>,
    /// The version of the secret that holds the credential, and the time at which it was set.
    credential_version: Option<(u32, Timestamp)>,
}

impl InfraError {
    fn kind(&self) -> FailureKind {
        match self {
            InfraError::Read(ComposeError::Read(ReadError::Invalid(_))) => FailureKind::Invalid,
            InfraError::Read(ComposeError::Refused(refused)) | InfraError::ModuleUpload(refused) => {
                failure_kind(refused)
            }
            InfraError::NoRepository
            | InfraError::Git(_)
            | InfraError::Read(ComposeError::Read(_))
            | InfraError::Suspended
            | InfraError::Plan { .. } => FailureKind::Other,
        }
    }
}

/// Plans a push to the webhook's repository without deploying it. Returns the commit and a line for each change.
pub async fn dry_run(core: &Core, id: &TokenId, webhook: &Webhook) -> Result<(Commit, Vec<String>), InfraError> {
    let WebhookTarget::Infra { path } = &webhook.target else {
        return Err(InfraError::NoRepository);
    };

    // A dry run fetches into a temporary mirror, which is removed when `scratch` is dropped.
    let directory = mirrors_directory(core).join(format!("test-{id}-{:x}", rand::random::<u64>()));
    let scratch = ScratchDir(directory);
    let mirror = Mirror::new(scratch.0.clone());
    let run = PushRun::new(core, id.clone(), webhook.clone());
    let source = InfraSource { run: &run, path: path.clone(), mirror, trigger: SyncTrigger::Manual };

    let FetchedHead { commit, .. } = source.fetch(core, None).await?;
    let tree = source.mirror.check_out(&commit, &webhook.repo).await?;
    let caller = run.caller(Some(&commit));
    let push = Box::pin(Push::read(core, &caller, &source, &commit, tree)).await?;
    let actions = Box::pin(projects::dry_run(&push)).await.map_err(|errors| InfraError::Plan { errors })?;
    Ok((commit, actions))
}

impl InfraSource<'_> {
    /// Syncs as soon as the repository can be read. Returns `None` if the [`FetchInputs`] change while it waits to
    /// retry. The push then remains pending, and is started again with the new inputs.
    pub async fn sync_with_retries(&self, core: &Core, pushed: Option<&Commit>) -> Option<Synced> {
        let mut states = core.raft.watch();
        let initial_inputs = self.fetch_inputs(&core.raft.state());
        // The user who has requested a sync waits for a result, even if that repeats the last one.
        let last = self.run.webhook.progress.last.as_ref().filter(|_| self.trigger != SyncTrigger::Manual);
        let mut last_recorded = last.map(|last| last.summary.clone());
        let mut pauses = UNREADABLE_PAUSES.into_iter();

        loop {
            let error = match Box::pin(self.sync(core, pushed)).await {
                Ok(result) => return Some(result),
                Err(error) => error,
            };

            // The error is recorded only when it changes, so that the retries do not fill the Raft log.
            let outcome = format!("the push is pending and will be retried: {}", error_chain(&error));
            if last_recorded.as_ref() != Some(&outcome) || self.run.output.operation().is_some() {
                last_recorded = Some(outcome.clone());
                let result = push_result(None, PushOutcome::Failed, outcome);
                Box::pin(self.run.finish(core, None, result.into())).await;
            }

            let pause = pauses.next().unwrap_or(UNREADABLE_PAUSE_MAX);
            let inputs_change = states.wait_for(|state| self.fetch_inputs(state) != initial_inputs);
            let have_inputs_changed = timeout(pause, inputs_change).await.is_ok();
            if have_inputs_changed {
                return None;
            }
        }
    }

    fn fetch_inputs(&self, state: &State) -> FetchInputs {
        let pending = state.webhooks.hooks.get(&self.run.id).and_then(|webhook| webhook.progress.pending.as_ref());
        let credential = self.run.webhook.credential.as_ref().and_then(|name| state.credential(name));
        FetchInputs {
            pending_since: pending.map(|pending| pending.since),
            gitops: state.settings.gitops.clone(),
            credential_version: credential.map(|(_, record)| (record.version, record.at)),
        }
    }

    /// Deploys the head of the branch, unless it needs no deploy. `pushed` is the commit that the Git host announced.
    /// Fails if the repository cannot be read.
    pub async fn sync(&self, core: &Core, pushed: Option<&Commit>) -> Result<Synced, GitError> {
        // `commit` is the head of the branch, and `relation` compares it with `progress.head`.
        let FetchedHead { commit, relation, contains_pushed_commit } = self.fetch_pushed(core, pushed).await?;

        // A superseded push changes the cluster, but not `progress.head`. If the branch is then reset to that commit,
        // it seems to be deployed already. It is treated as a new commit instead, so that the push is undone.
        let is_reset = relation == CommitRelation::Same && outcome::is_last_push_superseded(&self.run.webhook);
        let relation = if is_reset { CommitRelation::Follows } else { relation };

        if let Err(reason) = check_deploy_needed(self.trigger, relation, self.run.webhook.progress.has_failed()) {
            let missing_commit = if contains_pushed_commit { None } else { pushed };
            return Ok(self.result_without_deploy(&commit, relation, missing_commit, reason).into());
        }

        // Every poll retries a commit that was refused. It gets another record only if its result changes.
        if self.trigger != SyncTrigger::Poll || relation != CommitRelation::Same {
            Box::pin(self.run.start(core, Some(&commit))).await;
        }

        let caller = self.run.caller(Some(&commit));
        let deployed = match self.mirror.check_out(&commit, &self.run.webhook.repo).await {
            // `run_counted` suspends work that repeatedly crashes the leader. For a webhook, the whole sync already
            // runs inside it. It writes to the Raft log, so a poll uses it only when there is something to deploy.
            Ok(tree) if self.run.is_polled() => {
                let deploying = Box::pin(self.deploy(core, &caller, &commit, tree));
                let counted = work::run_counted(core, WorkSource::PolledRepo, commit.id.clone(), deploying).await;
                counted.unwrap_or(Err(InfraError::Suspended))
            }
            Ok(tree) => Box::pin(self.deploy(core, &caller, &commit, tree)).await,
            // A retry would not help, so this fails the push instead of leaving it pending.
            Err(error @ GitError::TooLarge) => Err(InfraError::Git(error)),
            Err(error) => return Err(error),
        };

        let (report, failure, projects) = match deployed {
            Ok((report, projects)) => (report, None, Some(Box::new(projects))),
            Err(error) => (PushReport::new(PushOutcome::Failed, error_chain(&error)), Some(error.kind()), None),
        };
        Ok(Synced { result: report.into_prefixed_result(Some(&commit)), failure, projects })
    }

    /// The result of a sync that does not deploy `head`, for the given `reason`. `missing_commit` is the announced
    /// commit, if the branch does not have it.
    fn result_without_deploy(
        &self,
        head: &Commit,
        relation: CommitRelation,
        missing_commit: Option<&Commit>,
        reason: &str,
    ) -> PushResult {
        let name = &self.run.webhook.name;

        // A push was announced, but the branch has not moved.
        if relation == CommitRelation::Same
            && let Some(missing) = missing_commit
        {
            let reason =
                format!("the Git host does not have this commit on the branch; orca webhooks test {name} --deploy");
            return push_result(None, PushOutcome::Failed, format!("{}: {reason}", missing.short()));
        }

        if matches!(relation, CommitRelation::Precedes | CommitRelation::Rewritten) {
            // This is reported as a failure, so that it raises an alert. The result names no commit, because recording
            // the commit would accept the rewritten history.
            let summary =
                format!("{}: {reason}; to deploy it anyway: orca webhooks test {name} --deploy", head.short());
            return push_result(None, PushOutcome::Failed, summary);
        }

        // The commit's earlier result is more informative than "already processed".
        if let Some(last) = &self.run.webhook.progress.last
            && last.commit.as_ref().is_some_and(|known| known.id == head.id)
        {
            return last.clone();
        }
        push_result(Some(head), PushOutcome::Ignored, format!("{}: {reason}", head.short()))
    }

    /// Fetches with retries, because a host may be briefly unreachable, or may not yet serve a commit that it has just
    /// announced.
    async fn fetch_pushed(&self, core: &Core, pushed: Option<&Commit>) -> Result<FetchedHead, GitError> {
        for pause in READ_PAUSES {
            let fetched = self.fetch(core, pushed).await;
            let should_retry = match &fetched {
                // After a burst of pushes, the host may have only the first ones so far.
                Ok(fetched) => !fetched.contains_pushed_commit,
                // A manual sync reports the failure at once.
                Err(GitError::Fetch { .. } | GitError::Unresolved { .. }) => self.trigger != SyncTrigger::Manual,
                Err(_) => false,
            };
            if !should_retry {
                return fetched;
            }
            sleep(pause).await;
        }
        self.fetch(core, pushed).await
    }

    async fn fetch(&self, core: &Core, pushed: Option<&Commit>) -> Result<FetchedHead, GitError> {
        let state = core.raft.state();
        let rules = state.settings.gitops.clone().unwrap_or_default();
        let credential =
            self.run.webhook.credential.as_ref().map(|name| open_credential(core, &state, name)).transpose()?;
        let Webhook { repo, branch, .. } = &self.run.webhook;
        let request = FetchRequest { repo, branch, credential: credential.as_ref(), rules: &rules };

        // A manual deploy is not compared with the last deployed commit. It then needs none of the history in between,
        // which may be too long to fetch.
        let is_manual = self.trigger == SyncTrigger::Manual;
        let last_deployed = if is_manual { None } else { self.run.webhook.progress.head.as_deref() };
        Box::pin(self.mirror.fetch(request, last_deployed, pushed.map(|pushed| pushed.id.as_str()))).await
    }

    /// Builds, plans and deploys the projects in a checkout, and waits for their rollouts.
    async fn deploy(
        &self,
        core: &Core,
        caller: &Caller,
        commit: &Commit,
        tree: Tree,
    ) -> Result<(PushReport, RepositoryProjects), InfraError> {
        let push = Box::pin(Push::read(core, caller, self, commit, tree)).await?;
        Box::pin(push.store_modules()).await.map_err(InfraError::ModuleUpload)?;
        Ok(Box::pin(projects::deploy(&push)).await)
    }

    /// Resolves when there is a later push than that for which `caller` acts.
    async fn wait_for_later_push(&self, core: &Core, caller: &Caller) {
        if !self.run.is_polled() {
            return outcome::wait_for_later_push(core, self.run).await;
        }

        // No delivery announces a push to a polled repository, so the branch is fetched at the polling interval.
        loop {
            let interval = core.raft.state().settings.gitops.clone().unwrap_or_default().interval();
            if timeout(interval, outcome::wait_for_later_push(core, self.run)).await.is_ok() {
                return;
            }

            // `Caller::push` names the commit for which a caller acts.
            if let Ok(head) = self.fetch(core, None).await
                && self.run.caller(Some(&head.commit)).push != caller.push
            {
                return;
            }
        }
    }
}
