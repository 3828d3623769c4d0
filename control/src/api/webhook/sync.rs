//! Synchronizes the cluster with a Git repository after a push or a poll. [`orca_model::webhook`] decides which
//! commits are new or due and which services may be pruned. The deploy is an ordinary one, authorized by the webhook's
//! role. If the repository cannot be read, the push is retried until it can.

pub mod preview;

use std::net::{IpAddr, Ipv4Addr, SocketAddr};
use std::path::Path;
use std::slice;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use orca_cluster::plan::webhook::{PullResult, may_prune, pull_result};
use orca_config::files::{ConfigLoadError, LoadedConfig, ReadOptions};
use orca_model::command::Command;
use orca_model::command::put::{PutOutcome, ServiceOutcome};
use orca_model::event::Actor;
use orca_model::id::{Revision, ServiceName};
use orca_model::secret::{SecretName, TokenId};
use orca_model::spec::gitops::GitOps;
use orca_model::spec::{self, Project, Service};
use orca_model::state::{Role, State};
use orca_model::time::Timestamp;
use orca_model::webhook::delivery::Commit;
use orca_model::webhook::{
    Handled, POLLED, Pending, PushOutcome, Relation, SyncTrigger, Webhook, WebhookTarget, WebhookUpdate, is_due,
};
use orca_wire::cause::chain;
use orca_wire::message::client::{Deploy, Reason, Refused, Response};
use tokio::time::{Instant, sleep, timeout};
use tracing::{debug, info, warn};

use super::caller;
use crate::api::build::{Build, WantedCommit};
use crate::api::git::{FetchRequest, Fetched, GitError, Mirror, Scratch, Tree, directory};
use crate::api::volume::image_warnings;
use crate::api::{ApiResult, Core, deploy, invalid, no_service, service};
use crate::auth::Caller;
use crate::pki::vault::{SealContext, Secret};

/// The delay before retrying a failed proposal.
const PROPOSAL_PAUSE: Duration = Duration::from_millis(300);
/// The delays before rereading a repository that was unreadable or does not have the pushed commit yet.
const READ_PAUSES: [Duration; 3] = [Duration::from_secs(1), Duration::from_secs(5), Duration::from_secs(20)];
/// The delays between retries of a push whose repository stayed unreadable. The last delay repeats. A host may be down
/// for hours, and one that never recovers costs only an occasional request.
const AWAY_PAUSES: [Duration; 4] =
    [Duration::from_secs(30), Duration::from_secs(60), Duration::from_secs(120), Duration::from_secs(300)];
const AWAY_PAUSE_MAX: Duration = Duration::from_secs(600);
/// How long a push waits for its service's current rollout. A stuck rollout times out sooner.
const ROLLOUT_MAX: Duration = Duration::from_secs(30 * 60);
/// Maximum file errors to report. `orca plan` shows all.
const PROBLEMS_MAX: usize = 3;

/// A repository with projects, and the permissions for deploying them.
struct Source {
    /// Acts on behalf of the user who pushed.
    hook: Webhook,
    id: TokenId,
    path: Option<String>,
    mirror: Mirror,
    cause: SyncTrigger,
}

/// Handles one push that a webhook has accepted.
pub async fn push(core: Arc<Core>, id: TokenId, hook: Webhook, pending: Pending) {
    let original = hook.clone();
    let cause = if pending.commit.is_some() { SyncTrigger::Push } else { SyncTrigger::Person };
    let handled = match &hook.target {
        WebhookTarget::Redeploy(service) if has_build(&core.raft.state(), service) => {
            Box::pin(rebuild(&core, &id, &hook, service, pending.commit.as_ref())).await
        }
        WebhookTarget::Redeploy(service) => redeploy(&core, &id, &hook, service, pending.commit.as_ref()).await,
        WebhookTarget::Previews { .. } => return Box::pin(preview::update_next(&core, &id, &hook)).await,
        WebhookTarget::Infra { path } => {
            let mirror = Mirror::at(directory(&core).join(id.as_str()));
            let source = Source { path: path.clone(), id: id.clone(), mirror, cause, hook };
            let Some(handled) = source.follow_patiently(&core, pending.commit.as_ref()).await else { return };
            handled
        }
    };
    info!(webhook = %id, outcome = handled.outcome, "push processed");
    // After an edit, the commit belongs to another source, and its successors must not be compared with it.
    if core.raft.state().webhooks.hooks.get(&id).is_some_and(|current| !current.has_source_of(&original)) {
        return;
    }
    finish(&core, Some(id), Some(pending.since), handled).await;
}

/// Synchronizes the `[gitops]` repository if it has changed or a sync was requested.
pub async fn poll(core: Arc<Core>) {
    let Some(hook) = core.raft.state().polled() else { return };
    let (last, pending) = (hook.progress.last.clone(), hook.progress.pending.clone());
    let cause = if pending.is_some() { SyncTrigger::Person } else { SyncTrigger::Poll };
    let WebhookTarget::Infra { path } = hook.target.clone() else { return };
    let mirror = Mirror::at(directory(&core).join(POLLED));
    let source = Source { hook, id: polled_id(), path, mirror, cause };
    // An unreadable repository is polled again anyway.
    let unread = |error: GitError| handled(None, PushOutcome::Failed, chain(&error));
    let handled = Box::pin(source.follow(&core, None)).await.unwrap_or_else(unread);
    // The settings may now name another source, to which this result does not apply.
    let named = |hook: &Webhook| (hook.repo.clone(), hook.branch.clone(), hook.target.clone());
    if core.raft.state().polled().as_ref().map(named) != Some(named(&source.hook)) {
        return;
    }
    // Most polls find no change, and those create no log entry.
    let said = |handled: &Handled| (handled.ending, handled.commit.clone(), handled.outcome.clone());
    let is_same = last.as_ref().map(said) == Some(said(&handled));
    if pending.is_some() || !is_same {
        finish(&core, None, pending.map(|pending| pending.since), handled).await;
    }
}

/// The placeholder webhook ID for the `[gitops]` repository.
pub fn polled_id() -> TokenId {
    "gitops22".parse().expect("this is an ID")
}

/// Records the outcome in the cluster state.
async fn finish(core: &Core, id: Option<TokenId>, since: Option<Timestamp>, handled: Handled) {
    let by = Caller {
        token: polled_id(),
        name: POLLED.to_owned(),
        role: Role::Deployer,
        project: None,
        source: SocketAddr::new(IpAddr::V4(Ipv4Addr::LOCALHOST), 0),
        push: Some(handled.commit.as_ref().map_or(Actor::Orca, |commit| {
            Actor::Push {
                webhook: id
                    .as_ref()
                    .and_then(|id| Some(core.raft.state().webhooks.hooks.get(id)?.name.clone()))
                    .unwrap_or_else(|| POLLED.to_owned()),
                commit: commit.id.clone(),
                author: commit.author.clone(),
            }
        })),
    };
    record(core, &by, WebhookUpdate::Finish { id, since, handled }).await;
}

/// Proposes a result, retrying as long as necessary.
async fn record(core: &Core, by: &Caller, update: WebhookUpdate) {
    let command = Command::Webhook(Box::new(update));
    while let Err(refused) = core.propose(by, command.clone()).await {
        warn!(%refused, "cannot record the result of a push");
        sleep(PROPOSAL_PAUSE).await;
    }
}

fn handled(commit: Option<&Commit>, ending: PushOutcome, outcome: String) -> Handled {
    // The state machine sets the timestamp.
    Handled { at: Timestamp::default(), commit: commit.cloned(), ending, outcome }
}

/// Replaces the replicas with the image that the name resolves to now. Waits for a rollout in progress, which may have
/// started before the push.
async fn redeploy(core: &Core, id: &TokenId, hook: &Webhook, name: &ServiceName, commit: Option<&Commit>) -> Handled {
    let caller = caller(id, hook, commit);
    let until = Instant::now() + ROLLOUT_MAX;
    loop {
        match patiently(|| service::redeploy(core, &caller, name.clone())).await {
            Ok(Response::Revised { revision, .. }) => {
                let (ending, outcome) = redeploy_outcome(name, resolved(core, name, revision).await);
                return handled(commit, ending, with_image_warnings(core, outcome, slice::from_ref(name)).await);
            }
            Ok(_) => {
                let (ending, outcome) = redeploy_outcome(name, PullResult::Unchanged);
                return handled(commit, ending, outcome);
            }
            Err(Refused { reason: Reason::Conflict, .. }) if Instant::now() < until && is_rolling(core, name) => {
                let mut states = core.raft.watch();
                let over = states.wait_for(|state| state.services.get(name).is_none_or(|one| one.rollout.is_none()));
                // The next attempt detects whether the rollout has finished.
                let _ = timeout(ROLLOUT_MAX, over).await;
            }
            Err(refused) => {
                return handled(commit, PushOutcome::Failed, format!("{name} was not redeployed: {refused}"));
            }
        }
    }
}

pub fn has_build(state: &State, name: &ServiceName) -> bool {
    state.services.get(name).is_some_and(|deployed| deployed.spec().build.is_some())
}

/// Builds the latest announced commit of the service's repository, or the head of its branch, and deploys the image.
async fn rebuild(core: &Core, id: &TokenId, hook: &Webhook, name: &ServiceName, pushed: Option<&Commit>) -> Handled {
    // CI may have reported on an earlier commit again since the last push.
    let pushed = pushed.map(|pushed| hook.progress.newest.as_ref().unwrap_or(pushed));
    let builder = caller(id, hook, pushed);
    let wanted = WantedCommit { pushed: pushed.map(|pushed| (pushed, &hook.progress)), is_last_attempt: false };
    let (commit, missing, result) = match Box::pin(build_commit(core, &builder, name, wanted)).await {
        Ok((commit, missing, built)) => {
            let deployer = caller(id, hook, Some(&commit));
            (Some(commit), missing, Box::pin(deploy_image(core, &deployer, name, &built)).await)
        }
        Err(refused) => (pushed.cloned(), None, Err(refused)),
    };
    let (ending, outcome) = match result {
        Ok(true) => {
            let outcome = format!("built and deployed {name}");
            (PushOutcome::Done, with_image_warnings(core, outcome, slice::from_ref(name)).await)
        }
        Ok(false) => (PushOutcome::Done, format!("the source of {name} is unchanged")),
        Err(refused) => (PushOutcome::Failed, format!("{name} was not deployed: {}", one_line(&refused))),
    };
    let (ending, outcome) = match missing {
        Some(it) => (PushOutcome::Failed, format!("{outcome}; the branch does not have the commit {}", it.short())),
        None => (ending, outcome),
    };
    let prefix = commit.as_ref().map(|commit| format!("{}: ", commit.short())).unwrap_or_default();
    handled(commit.as_ref(), ending, format!("{prefix}{outcome}"))
}

/// Returns the commit, the announced commit if the branch lacks it, and the service's current specification with
/// the new image.
async fn build_commit(
    core: &Core,
    caller: &Caller,
    name: &ServiceName,
    wanted: WantedCommit<'_>,
) -> Result<(Commit, Option<Commit>, Service), Refused> {
    let mut service = current_spec(&core.raft.state(), name)?;
    let build = Build::of(core, caller, &name.project, &service, false).await?;
    let mut build = build.ok_or_else(|| invalid("it no longer has a build".to_owned(), None))?;
    let mut pauses = READ_PAUSES.into_iter();
    let checkout = loop {
        // A host may not serve a commit that it has just announced yet, or may be briefly unreachable.
        let pause = pauses.next();
        match (build.check_out(WantedCommit { is_last_attempt: pause.is_none(), ..wanted }).await, pause) {
            (Err(Refused { reason: Reason::Failed | Reason::NoQuorum, .. }), Some(pause)) => sleep(pause).await,
            (result, _) => break result?,
        }
    };
    service.source = spec::Source::Image(Box::pin(build.commit(&checkout)).await?.image);
    Ok((checkout.commit.clone(), checkout.missing.clone(), service))
}

/// Changes only the image, so that a deploy during the build is not reverted. Returns whether it changed.
async fn deploy_image(core: &Core, caller: &Caller, name: &ServiceName, built: &Service) -> Result<bool, Refused> {
    let mut attempts = 0;
    loop {
        attempts += 1;
        let state = core.raft.state();
        let service = Service { source: built.source.clone(), ..current_spec(&state, name)? };
        if service.build != built.build {
            return Err(invalid("its build settings changed during the build".to_owned(), None));
        }
        let deploy = Deploy {
            project: Project { name: name.project.clone(), services: [(name.service.clone(), service)].into() },
            only: vec![name.service.clone()],
            prune: false,
            replace: true,
            if_generation: Some(state.generation),
            settings: None,
            allow_host: Default::default(),
            allow_empty_volumes: false,
            omitted: None,
        };
        match Box::pin(patiently(|| deploy::deploy(core, caller, deploy.clone()))).await {
            Ok(Response::Deployed { outcome, .. }) => return Ok(outcome.changes_anything()),
            Ok(_) => return Ok(false),
            Err(Refused { reason: Reason::Conflict, .. }) if attempts < deploy::LOOKS_MAX => {
                sleep(PROPOSAL_PAUSE).await
            }
            Err(refused) => return Err(refused),
        }
    }
}

async fn with_image_warnings(core: &Core, outcome: String, replaced: &[ServiceName]) -> String {
    let warnings = Box::pin(image_warnings::after_pull(core, replaced)).await;
    warnings.iter().fold(outcome, |text, warning| format!("{text}; warning: {warning}"))
}

fn current_spec(state: &State, name: &ServiceName) -> Result<Service, Refused> {
    let deployed = state.services.get(name).filter(|deployed| deployed.removal.is_none());
    deployed.map(|deployed| Service::clone(deployed.spec())).ok_or_else(|| no_service(name))
}

/// The error of a build includes its last lines of output.
fn one_line(refused: &Refused) -> String {
    refused.message.replace('\n', " | ")
}

/// Waits until the revision has resolved its tag, or its rollout has finished without doing so.
async fn resolved(core: &Core, name: &ServiceName, revision: Revision) -> PullResult {
    let result = |state: &State| match state.services.get(name) {
        // The revision is committed, but this state precedes it.
        Some(deployed) if deployed.revisions.range(revision..).next().is_none() => PullResult::Pending,
        Some(deployed) => pull_result(deployed, revision),
        None => PullResult::Unresolved,
    };
    let mut states = core.raft.watch();
    // After a timeout, the result is still pending.
    let _ = timeout(ROLLOUT_MAX, states.wait_for(|state| result(state) != PullResult::Pending)).await;
    result(&core.raft.state())
}

/// Only [`PushOutcome::Done`] completes a commit that awaits its image.
fn redeploy_outcome(name: &ServiceName, result: PullResult) -> (PushOutcome, String) {
    match result {
        PullResult::Immutable => (PushOutcome::Done, format!("redeployed {name}")),
        PullResult::New => (PushOutcome::Done, format!("redeployed {name} with a new image")),
        PullResult::Unchanged => (PushOutcome::Ignored, format!("redeployed {name}, but its tag has no new image yet")),
        PullResult::Pending | PullResult::Unresolved => {
            (PushOutcome::Ignored, format!("redeployed {name}; its image is pulled when it next starts"))
        }
        PullResult::Failed(cause) => (PushOutcome::Failed, format!("{name} was not redeployed: {cause}")),
    }
}

/// Retries while the cluster is unavailable, so that an accepted push is not lost.
async fn patiently<F: Future<Output = ApiResult>>(attempt: impl Fn() -> F) -> ApiResult {
    let until = Instant::now() + ROLLOUT_MAX;
    loop {
        match attempt().await {
            Err(Refused { reason: Reason::NoQuorum | Reason::TimedOut, message, .. }) if Instant::now() < until => {
                debug!(message, "a push is waiting for the cluster");
                sleep(PROPOSAL_PAUSE).await;
            }
            ended => return ended,
        }
    }
}

fn is_rolling(core: &Core, name: &ServiceName) -> bool {
    core.raft.state().services.get(name).is_some_and(|deployed| deployed.rollout.is_some())
}

/// A dry run of a push to the webhook's repository.
pub async fn rehearse(core: &Core, id: &TokenId, hook: &Webhook) -> Result<(Commit, Vec<String>), String> {
    let WebhookTarget::Infra { path } = &hook.target else {
        return Err("the webhook does not read a repository".to_owned());
    };
    let directory = directory(core).join(format!("test-{id}-{:x}", rand::random::<u64>()));
    let scratch = Scratch(directory);
    let mirror = Mirror::at(scratch.0.clone());
    let source = Source { hook: hook.clone(), id: id.clone(), path: path.clone(), mirror, cause: SyncTrigger::Person };
    let Fetched { commit, .. } = source.fetch(core, None).await.map_err(|error| chain(&error))?;
    let tree = source.mirror.check_out(&commit, &hook.repo).await.map_err(|error| chain(&error))?;
    let caller = caller(id, hook, Some(&commit));
    let written = Box::pin(source.build(core, &caller, tree, true)).await?;
    let plans = source.plan(core, &caller, &written).await?;
    let mut would = plans.iter().flat_map(|(_, outcome)| described(outcome)).collect::<Vec<_>>();
    would.extend(plans.iter().filter_map(|(deploy, _)| may_prune_now(core, &deploy.project).err()));
    if would.is_empty() {
        would.push("no changes: the cluster matches the files".to_owned());
    }
    Ok((commit, would))
}

fn described(outcome: &PutOutcome) -> Vec<String> {
    let services = outcome.services.iter().filter_map(|(name, outcome)| match outcome {
        ServiceOutcome::Created { replicas: 1, .. } => Some(format!("{name}: created")),
        ServiceOutcome::Created { replicas, .. } => Some(format!("{name}: created, with {replicas} replicas")),
        ServiceOutcome::Changed { differences, .. } => Some(format!("{name}: {}", differences.join(", "))),
        ServiceOutcome::Removed => Some(format!("{name}: removed")),
        ServiceOutcome::Unchanged { .. } => None,
    });
    services.chain(outcome.settings.iter().map(|change| format!("settings: {change}"))).collect()
}

/// Whether `[gitops] prune` is set, and holds for this project now.
fn may_prune_now(core: &Core, project: &Project) -> Result<bool, String> {
    let state = core.raft.state();
    let asked = state.settings.gitops.as_ref().is_some_and(|gitops| gitops.prune);
    if asked { may_prune(&state, project) } else { Ok(false) }
}

impl Source {
    /// Follows the branch as soon as the repository can be read. Returns `None` if another push or a settings change
    /// requires an immediate restart.
    async fn follow_patiently(&self, core: &Core, pushed: Option<&Commit>) -> Option<Handled> {
        let mut states = core.raft.watch();
        let before = self.grounds(&core.raft.state());
        let mut told = self.hook.progress.last.as_ref().map(|last| last.outcome.clone());
        let mut pauses = AWAY_PAUSES.into_iter();
        loop {
            let error = match Box::pin(self.follow(core, pushed)).await {
                Ok(handled) => return Some(handled),
                Err(error) => error,
            };
            let outcome = format!("the push is pending and will be retried: {}", chain(&error));
            if told.as_ref() != Some(&outcome) {
                told = Some(outcome.clone());
                finish(core, Some(self.id.clone()), None, handled(None, PushOutcome::Failed, outcome)).await;
            }
            let pause = pauses.next().unwrap_or(AWAY_PAUSE_MAX);
            if timeout(pause, states.wait_for(|state| self.grounds(state) != before)).await.is_ok() {
                return None;
            }
        }
    }

    /// The inputs, besides the Git host, that determine whether the repository can be read: the push, the rules and the
    /// credential.
    fn grounds(&self, state: &State) -> (Option<Timestamp>, Option<GitOps>, Option<(u32, Timestamp)>) {
        let pending = state.webhooks.hooks.get(&self.id).and_then(|hook| hook.progress.pending.as_ref());
        let credential = self.hook.credential.as_ref().and_then(|name| state.credential(name));
        (
            pending.map(|pending| pending.since),
            state.settings.gitops.clone(),
            credential.map(|(_, record)| (record.version, record.at)),
        )
    }

    /// Deploys the head of the branch if it is due. Fails if the repository cannot be read.
    async fn follow(&self, core: &Core, pushed: Option<&Commit>) -> Result<Handled, GitError> {
        let Fetched { commit, relation, has_pushed } = self.fetch_pushed(core, pushed).await?;
        if let Err(why) = is_due(self.cause, relation, self.hook.progress.has_failed()) {
            if let Some(pushed) = pushed
                && relation == Relation::Same
                && !has_pushed
            {
                let (pushed, name) = (pushed.short(), &self.hook.name);
                let why =
                    format!("the Git host does not have this commit on the branch; orca webhooks test {name} --deploy");
                return Ok(handled(None, PushOutcome::Failed, format!("{pushed}: {why}")));
            }
            if matches!(relation, Relation::Precedes | Relation::Rewritten) {
                let (commit, name) = (commit.short(), &self.hook.name);
                let outcome = format!("{commit}: {why}; to deploy it anyway: orca webhooks test {name} --deploy");
                // A failure raises an alert. With a commit, it would also accept the rewritten history.
                return Ok(handled(None, PushOutcome::Failed, outcome));
            }
            let last = self.hook.progress.last.as_ref();
            // The commit's earlier outcome is more informative than "already handled".
            if let Some(last) = last.filter(|last| last.commit.as_ref().is_some_and(|known| known.id == commit.id)) {
                return Ok(last.clone());
            }
            return Ok(handled(Some(&commit), PushOutcome::Ignored, format!("{}: {why}", commit.short())));
        }
        let caller = caller(&self.id, &self.hook, Some(&commit));
        let deployed = match self.mirror.check_out(&commit, &self.hook.repo).await {
            Ok(tree) => Box::pin(self.deploy(core, &caller, tree)).await,
            Err(error @ GitError::TooLarge) => Err(chain(&error)),
            Err(error) => return Err(error),
        };
        let (ending, outcome) = match deployed {
            Ok(outcome) => (PushOutcome::Done, outcome),
            Err(why) => (PushOutcome::Failed, why),
        };
        Ok(handled(Some(&commit), ending, format!("{}: {outcome}", commit.short())))
    }

    /// A host may not serve a commit that it has just announced yet, or may be briefly unreachable.
    async fn fetch_pushed(&self, core: &Core, pushed: Option<&Commit>) -> Result<Fetched, GitError> {
        for pause in READ_PAUSES {
            let fetched = self.fetch(core, pushed).await;
            let is_late = match &fetched {
                // After a burst of pushes, the host may have only the first ones so far.
                Ok(fetched) => !fetched.has_pushed,
                Err(GitError::Fetch { .. } | GitError::Unresolved { .. }) => self.cause != SyncTrigger::Person,
                Err(_) => false,
            };
            if !is_late {
                return fetched;
            }
            sleep(pause).await;
        }
        self.fetch(core, pushed).await
    }

    async fn fetch(&self, core: &Core, pushed: Option<&Commit>) -> Result<Fetched, GitError> {
        let state = core.raft.state();
        let rules = state.settings.gitops.clone().unwrap_or_default();
        let credential = self.hook.credential.as_ref().map(|name| opened(core, &state, name)).transpose()?;
        let (repo, branch) = (&self.hook.repo, &self.hook.branch);
        let wanted = FetchRequest { repo, branch, credential: credential.as_ref(), rules: &rules };
        // A requested deploy does not depend on the history, which may be too long to fetch.
        let last = self.hook.progress.head.as_deref().filter(|_| self.cause != SyncTrigger::Person);
        Box::pin(self.mirror.fetch(wanted, last, pushed.map(|pushed| pushed.id.as_str()))).await
    }

    /// The projects of a commit, as `orca deploy` would read them there.
    async fn read(&self, tree: Arc<Tree>) -> Result<LoadedConfig, String> {
        let path = self.path.clone();
        let reading = tokio::task::spawn_blocking(move || {
            let root = format!("{}/", tree.root.display());
            read_files(&tree, path.as_deref()).map_err(|fault| told(&fault).replace(&root, ""))
        });
        reading.await.map_err(|error| format!("reading the files panicked: {error}"))?
    }

    /// Reads the projects of a commit and builds their images. A dry run only determines the images' names.
    async fn build(&self, core: &Core, caller: &Caller, tree: Tree, dry_run: bool) -> Result<LoadedConfig, String> {
        let tree = Arc::new(tree);
        let mut written = self.read(Arc::clone(&tree)).await?;
        let failed = |refused: Refused| format!("nothing was deployed: {}", one_line(&refused));
        for (project, file) in written.projects.iter_mut().zip(&written.sources) {
            let directory = Path::new(&file.name).parent().unwrap_or(&tree.root);
            for service in project.services.values_mut() {
                let build = Build::of(core, caller, &project.name, service, dry_run).await.map_err(failed)?;
                let Some(mut build) = build else { continue };
                let built = match service.build.as_ref().is_some_and(|spec| spec.repo.is_some()) {
                    true => Box::pin(build.repository()).await,
                    false => Box::pin(build.directory(&tree, directory.to_owned())).await,
                };
                service.source = spec::Source::Image(built.map_err(failed)?.image);
            }
        }
        Ok(written)
    }

    /// Plans each project's deploy. If any is blocked, returns all errors, and none is deployed.
    async fn plan(
        &self,
        core: &Core,
        caller: &Caller,
        written: &LoadedConfig,
    ) -> Result<Vec<(Deploy, PutOutcome)>, String> {
        let is_admin = self.hook.role == Role::Admin && self.hook.project.is_none();
        let (mut planned, mut wrong) = (Vec::new(), Vec::new());
        for project in &written.projects {
            let deploy = Deploy {
                project: project.clone(),
                only: Vec::new(),
                prune: may_prune_now(core, project).unwrap_or(false),
                // A later push supersedes an earlier one.
                replace: true,
                if_generation: None,
                allow_host: Default::default(),
                allow_empty_volumes: false,
                omitted: None,
                settings: written.settings.clone().filter(|_| is_admin),
            };
            match patiently(|| deploy::plan(core, caller, deploy.clone())).await {
                Ok(Response::Planned { outcome, .. }) => planned.push((deploy, outcome)),
                Ok(_) => wrong.push(format!("{}: the plan has an unexpected format", project.name)),
                Err(Refused { reason: Reason::Conflict, message, hint: Some(hint), .. }) => {
                    wrong.push(format!("{}: {message}; {hint}", project.name));
                }
                Err(refused) => wrong.push(format!("{}: {refused}", project.name)),
            }
        }
        if wrong.is_empty() { Ok(planned) } else { Err(format!("nothing was deployed: {}", wrong.join("; "))) }
    }

    async fn deploy(&self, core: &Core, caller: &Caller, tree: Tree) -> Result<String, String> {
        let written = Box::pin(self.build(core, caller, tree, false)).await?;
        let planned = self.plan(core, caller, &written).await?;
        for (digest, bytes) in &written.modules {
            upload(core, caller, digest, bytes).await.map_err(|refused| format!("nothing was deployed: {refused}"))?;
        }
        let (mut done, mut wrong, mut notes) = (Vec::new(), Vec::new(), Vec::new());
        let mut replaced = Vec::new();
        for (deploy, planned) in planned {
            notes.extend(may_prune_now(core, &deploy.project).err());
            // An unchanged project creates no log entry.
            if !planned.changes_anything() {
                continue;
            }
            let name = deploy.project.name.clone();
            match patiently(|| deploy::deploy(core, caller, deploy.clone())).await {
                Ok(Response::Deployed { outcome, .. }) => {
                    done.extend(changed(&outcome));
                    replaced.extend(replaced_services(outcome));
                }
                Ok(_) => {}
                Err(refused) => wrong.push(format!("{name}: {refused}")),
            }
        }
        let differs = written.settings.as_ref().is_some_and(|settings| *settings != core.raft.state().settings);
        if differs && self.hook.role != Role::Admin {
            notes.push("cluster.toml differs from the cluster's settings; an administrator can deploy it".to_owned());
        }
        let deployed = match done.is_empty() {
            true => "nothing to change".to_owned(),
            false => format!("deployed {}", done.join(", ")),
        };
        let all = with_image_warnings(core, [vec![deployed], notes].concat().join("; "), &replaced).await;
        if wrong.is_empty() { Ok(all) } else { Err(format!("{}; {all}", wrong.join("; "))) }
    }
}

fn replaced_services(outcome: PutOutcome) -> impl Iterator<Item = ServiceName> {
    let services = outcome.services.into_iter();
    services
        .filter(|(_, change)| matches!(change, ServiceOutcome::Changed { replaces: true, .. }))
        .map(|(name, _)| name)
}

fn changed(outcome: &PutOutcome) -> Vec<String> {
    let changes = outcome.services.iter().filter_map(|(name, outcome)| match outcome {
        ServiceOutcome::Created { .. } | ServiceOutcome::Changed { .. } => Some(name.to_string()),
        ServiceOutcome::Removed => Some(format!("{name} (removed)")),
        ServiceOutcome::Unchanged { .. } => None,
    });
    changes.chain((!outcome.settings.is_empty()).then(|| "settings".to_owned())).collect()
}

fn opened(core: &Core, state: &State, name: &SecretName) -> Result<Secret, GitError> {
    let lost = || GitError::Refused(format!("the secret {name}, which is the repository credential, does not exist"));
    let (name, record) = state.credential(name).ok_or_else(lost)?;
    let key = state.data_keys.get(&record.value.key).ok_or_else(lost)?;
    let opened = core.vault.open_value(&key.key, &SealContext::secret(name, record.version), &record.value);
    opened.map_err(|error| GitError::Refused(chain(&error)))
}

/// Loads the configuration in this directory of the repository, or in its root.
fn read_files(tree: &Tree, path: Option<&str>) -> Result<LoadedConfig, ConfigLoadError> {
    let fault = |message: String| ConfigLoadError { message, ..ConfigLoadError::default() };
    let directory = path.map_or_else(|| tree.root.clone(), |path| tree.root.join(path));
    if let Some(path) = path.filter(|_| !directory.is_dir()) {
        return Err(fault(format!("the repository has no directory {path} (set by `path`); nothing was changed")));
    }
    let not_a_module = |bytes: &[u8]| match bytes.starts_with(b"version https://git-lfs") {
        true => Some(("a Git LFS pointer, not the file itself", "commit the module itself")),
        false => Some(("not WebAssembly", "commit the .wasm file that your build produces")),
    };
    let found = orca_config::files::in_directory(&directory)?;
    if found.services.is_empty() {
        let place = path.map_or_else(|| "the repository".to_owned(), |path| format!("{path} (set by `path`)"));
        let message = format!("there is no service.toml or services/*/service.toml in {place}; nothing was changed");
        return Err(fault(message));
    }
    orca_config::files::read(&found, ReadOptions { within: Some(&tree.root), not_a_module })
}

/// Formats the error on one line.
fn told(fault: &ConfigLoadError) -> String {
    let problems = fault.problems.iter().take(PROBLEMS_MAX);
    let problems = problems.map(|(problem, _)| format!("{}:{}: {}", problem.file, problem.line, problem.message));
    let why: Vec<String> = problems.chain(fault.why.iter().cloned()).collect();
    if why.is_empty() { fault.message.clone() } else { format!("{}: {}", fault.message, why.join("; ")) }
}

async fn upload(core: &Core, caller: &Caller, digest: &str, bytes: &[u8]) -> Result<(), Refused> {
    if core.blobs.has(digest).map_err(crate::api::blob)? {
        return Ok(());
    }
    let mut upload = deploy::receive_module(core, caller, digest, bytes.len() as u64).await?;
    upload.push(&Bytes::copy_from_slice(bytes)).await.map_err(crate::api::blob)?;
    deploy::keep_module(core, upload).await.map(drop)
}
