//! Builds, plans and deploys one project of an infra repository, with the checks of `orca deploy`.

use std::path::Path;
use std::sync::Arc;

use orca_cluster::git::plan::may_prune;
use orca_cluster::git::projects::earlier_failure;
use orca_model::command::put::{PutOutcome, ServiceOutcome};
use orca_model::git::webhook::SyncTrigger;
use orca_model::git::webhook::delivery::Commit;
use orca_model::git::webhook::projects::DeployFailure;
use orca_model::id::Label;
use orca_model::spec::{Project, Settings};
use orca_model::state::State;
use orca_wire::message::client::{Deploy, DeployContext, Refused, Response};
use tokio::sync::Semaphore;

use super::InfraSource;
use crate::api::deploy;
use crate::auth::Caller;
use crate::checkout::Tree;
use crate::core::Core;
use crate::git::sync::compose::{self, ComposeError};
use crate::git::sync::{outcome, retry_while_unavailable};
use crate::image::build::repository::{PushedSource, build_project};
use crate::module::{self, sha256_hex};
use crate::operation::deploy::AppliedDeploy;
use crate::reader::RepositoryConfig;
use crate::refusal::{conflict, operation_failed};

/// The number of projects that build at the same time. With two, one slow build does not delay the others.
const BUILDS_MAX: usize = 2;

/// The files of one commit, and the rights with which they are deployed.
pub struct Push<'a> {
    pub core: &'a Core,
    pub caller: &'a Caller,
    pub source: &'a InfraSource<'a>,
    pub config: RepositoryConfig,
    commit: Commit,
    tree: Arc<Tree>,
    builds: Semaphore,
}

/// A project whose files were accepted.
pub struct Started {
    /// The project with the names of its built images.
    pub project: Project,
    pub deploy: AppliedDeploy,
    /// The services that the deploy changes, for the report.
    pub changes: Vec<String>,
    /// Present if nothing was deployed, because the same files and secrets have already failed.
    pub earlier_failure: Option<DeployFailure>,
}

impl<'a> Push<'a> {
    pub async fn read(
        core: &'a Core,
        caller: &'a Caller,
        source: &'a InfraSource<'a>,
        commit: &Commit,
        tree: Tree,
    ) -> Result<Push<'a>, ComposeError> {
        let tree = Arc::new(tree);
        let filter = &source.run.webhook.filter;
        let mut config =
            Box::pin(compose::read_config(core, caller, tree.clone(), source.path.clone(), filter)).await?;
        // A branch that may deploy only some projects must not change the settings of the others.
        if !filter.projects.is_empty() {
            config.settings = None;
        }
        Ok(Push { core, caller, source, config, commit: commit.clone(), tree, builds: Semaphore::new(BUILDS_MAX) })
    }

    /// The projects that the webhook deploys.
    pub fn projects(&self) -> impl Iterator<Item = &Project> {
        self.config.projects.iter().filter(|project| self.source.run.webhook.filter.accepts_project(&project.name))
    }

    /// Only an admin's webhook applies the repository's cluster.toml.
    pub fn settings(&self) -> Option<&Settings> {
        self.config.settings.as_ref().filter(|_| self.caller.rights().is_cluster_admin())
    }

    pub async fn store_modules(&self) -> Result<(), Refused> {
        for (digest, bytes) in &self.config.modules {
            retry_while_unavailable(|| module::store_bytes(self.core, self.caller, digest, bytes)).await?;
        }
        Ok(())
    }

    /// Builds the images of a project, and plans its deploy. A dry run only determines the names of the images.
    pub async fn plan(&self, project: &Project, dry_run: bool) -> Result<(Deploy, PutOutcome), Refused> {
        let Push { core, caller, config, tree, .. } = self;
        // The builds receive secrets too.
        deploy::check_inherited_secrets(core, project, &[]).await?;
        let conversion = config.compose.get(&project.name);
        if let Some(conversion) = conversion {
            Box::pin(compose::prepare_builds(core, caller, project, conversion, tree, dry_run)).await?;
        }

        let mut project = project.clone();
        let has_build = project.services.values().any(|service| service.build.is_some());
        let permit = if has_build { self.builds.acquire().await.ok() } else { None };
        let source = PushedSource {
            tree,
            directory: self.directory(&project.name),
            settings: config.settings.as_ref(),
            log: &self.source.run.output,
        };
        let planned_warnings = Box::pin(build_project(core, caller, &mut project, source, dry_run)).await?;
        drop(permit);

        let deploy = Deploy {
            prune: self.may_prune(&project).unwrap_or(false),
            // A later push supersedes an earlier one.
            replace: true,
            context: Box::new(DeployContext { planned_warnings, ..DeployContext::default() }),
            inputs: conversion.map(|compose| Box::new(compose.inputs.clone())),
            settings: self.settings().cloned(),
            ..Deploy::new(project)
        };
        match deploy::plan(core, caller, deploy.clone()).await? {
            Response::Planned { outcome, .. } => Ok((deploy, outcome)),
            _ => Err(operation_failed("the plan has an unexpected format".to_owned())),
        }
    }

    /// Starts the deploy of a project, unless it needs none. `failed_dependency` prevents any change.
    pub async fn start(&self, project: &Project, failed_dependency: Option<&Label>) -> Result<Started, Refused> {
        let Push { core, caller, source, .. } = self;
        let (mut deploy, planned) = Box::pin(self.plan(project, /* dry_run */ false)).await?;
        let state = core.raft.state();
        let is_manual = source.trigger == SyncTrigger::Manual;
        let built = deploy.project.clone();

        if let Some(record) = outcome::deploy_of_push(&state, source.run, caller, &project.name) {
            let changes = record.changed_services().map(ToString::to_string).collect();
            return Ok(Started { project: built, deploy: outcome::resume(record), changes, earlier_failure: None });
        }

        let changes_services =
            planned.services.values().any(|outcome| !matches!(outcome, ServiceOutcome::Unchanged { .. }));
        let attempts = source.run.webhook.progress.projects.as_ref().map(|projects| &projects.attempts);
        let attempt =
            attempts.and_then(|attempts| attempts.get(&project.name)).filter(|_| changes_services && !is_manual);
        let earlier_failure =
            attempt.and_then(|attempt| earlier_failure(&state, attempt, &self.fingerprint(&state, &built)));

        // An unchanged project is not deployed again, but is awaited, because it may be rolling out or have failed. A
        // Compose project is always deployed, because it also has `inputs` to store, which describe its files.
        if earlier_failure.is_some() || (!planned.needs_applying() && deploy.inputs.is_none()) {
            let deploy =
                AppliedDeploy { project: project.name.clone(), generation: state.generation, outcome: planned };
            return Ok(Started { project: built, deploy, changes: Vec::new(), earlier_failure });
        }

        if let Some(dependency) = failed_dependency.filter(|_| changes_services) {
            let message = format!("it was not deployed, because it depends on {dependency}, which has failed");
            return Err(conflict(message, &format!("correct {dependency}, and push again")));
        }

        // The data of new volumes must be in the cluster before the services that use it.
        let seed_plan = Box::pin(compose::seeds::plan(core, caller, &self.config, project)).await?;
        Box::pin(seed_plan.run(core, caller)).await?;
        if let Some(inputs) = &mut deploy.inputs {
            inputs.warnings.extend_from_slice(&seed_plan.warnings);
        }

        let Response::Deployed { generation, outcome, .. } = deploy::deploy(core, caller, deploy).await? else {
            return Err(operation_failed("the response to the deploy has an unexpected format".to_owned()));
        };
        let changes = changed_names(&outcome);
        if !changes.is_empty() {
            // The retry of a poll has no record until it changes something.
            Box::pin(source.run.start(core, Some(&self.commit))).await;
        }
        let deploy = AppliedDeploy { project: project.name.clone(), generation, outcome };
        Ok(Started { project: built, deploy, changes, earlier_failure: None })
    }

    /// Whether the deploy removes the services that are no longer in the project's files, as `[gitops] prune` requests.
    /// The error is a note for the user, which explains why they are kept although pruning is enabled.
    pub fn may_prune(&self, project: &Project) -> Result<bool, String> {
        let state = self.core.raft.state();
        let is_enabled = state.settings.gitops.as_ref().is_some_and(|gitops| gitops.prune);
        if is_enabled { may_prune(&state, project) } else { Ok(false) }
    }

    /// The value of [`Attempt::fingerprint`](orca_model::git::webhook::projects::Attempt::fingerprint).
    pub fn fingerprint(&self, state: &State, project: &Project) -> String {
        let mut bytes = Vec::new();
        for service in project.services.values() {
            bytes.extend(serde_json::to_vec(service).expect("a service can be encoded"));
            for (name, record) in service.secrets().into_iter().filter_map(|name| state.secret(&project.name, name)) {
                bytes.extend(format!("{name} {} {}\n", record.version, record.at.0).into_bytes());
            }
        }
        if let Some(compose) = self.config.compose.get(&project.name) {
            bytes.extend(serde_json::to_vec(&compose.inputs.secrets).expect("secrets can be encoded"));
        }
        sha256_hex(&bytes)
    }

    /// The directory to which the paths of a project's builds are relative.
    fn directory(&self, name: &Label) -> &Path {
        let mut files = self.config.projects.iter().zip(&self.config.service_files);
        let file = files.find(|(project, _)| project.name == *name);
        file.and_then(|(_, file)| file.parent()).unwrap_or(&self.tree.root)
    }
}

fn changed_names(outcome: &PutOutcome) -> Vec<String> {
    let changes = outcome.services.iter().filter_map(|(name, outcome)| match outcome {
        ServiceOutcome::Created { .. } | ServiceOutcome::Changed { .. } => Some(name.to_string()),
        ServiceOutcome::Removed => Some(format!("{name} (removed)")),
        ServiceOutcome::Unchanged { .. } => None,
    });
    changes.chain((!outcome.settings.is_empty()).then(|| "settings".to_owned())).collect()
}
