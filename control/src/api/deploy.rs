//! Plans and applies deploys. A deploy passes through these stages, each of which has a module:
//!
//! | Stage | Purpose |
//! |---|---|
//! | [`parse`] | Separates the request into the command for the Raft log and the options of the deploy. |
//! | [`prepare`] | Pulls modules, builds missing images, and copies new modules to a majority of the servers. |
//! | [`resolve`] | Completes the command for the current state, with settings, secrets and the images on the nodes. |
//! | [`check`] | Applies the command to a copy of the state, and checks permissions, certificates and volumes. |
//! | [`before_jobs`] | If the deploy runs a job, has the nodes with data pull and check their new images. |
//! | [`commit`] | Proposes the command. |
//!
//! A plan passes through the same checks, so it reports what the deploy would refuse. It never builds, replicates,
//! pulls an image or commits. An [`update`] changes only images, so it passes through the checks of the data and the
//! last two stages.

mod before_jobs;
mod check;
mod commit;
mod configuration;
mod host_directory;
pub mod ownership;
mod parse;
mod prepare;
pub mod replication;
mod resolve;
mod settings;
pub mod update;
mod warnings;

use orca_cluster::before_jobs::UncheckedImages;
use orca_cluster::postgres::upgrade::{ImageChange, image_changes, state_after};
use orca_model::command::Command;
use orca_model::state::State;
use orca_wire::message::client::{Deploy, Refused, Response};

use self::check::Checked;
pub(crate) use self::check::{authorize_put, check_inherited_secrets, check_service};
use self::commit::Commit;
use self::parse::{Deployment, Draft, Mode};
pub(crate) use self::resolve::resolve_node_images;
pub(super) use self::settings::changed_settings;
use crate::auth::{Caller, Object, Verb};
use crate::core::{ApiResult, Core};
use crate::volume::guard;

/// The number of attempts for a deploy that is valid only for the state in which it was authorized.
pub(crate) const CONFLICT_ATTEMPTS_MAX: u32 = 20;

/// A deploy that has passed the stages that do not depend on the state.
pub(crate) struct PreparedDeploy<'a> {
    deployment: Deployment<'a>,
    draft: Draft,
}

/// The services with data that a deploy would give another image.
pub(crate) struct ImageChanges {
    pub changes: Vec<ImageChange>,
    pub state_after: State,
}

impl<'a> PreparedDeploy<'a> {
    async fn new(core: &'a Core, caller: &'a Caller, request: Deploy) -> Result<PreparedDeploy<'a>, Refused> {
        core.authorize(caller, Verb::Deploy, Object::Project(&request.project.name))?;
        check_inherited_secrets(core, &request.project, &request.only).await?;

        let (deployment, parsed) = parse::parse(core, caller, Mode::Apply, request)?;
        let pulled = prepare::pull_modules(&deployment, parsed).await?;
        let draft = prepare::build_images(&deployment, pulled).await?;
        prepare::replicate_modules(&deployment, &draft).await?;
        Ok(PreparedDeploy { deployment, draft })
    }

    /// A deploy that is committed together with the converted data of a PostgreSQL database.
    pub async fn for_upgrade(
        core: &'a Core,
        caller: &'a Caller,
        request: Deploy,
    ) -> Result<PreparedDeploy<'a>, Refused> {
        let mut prepared = Box::pin(PreparedDeploy::new(core, caller, request)).await?;
        prepared.deployment.intent.upgrades_postgres = true;
        Ok(prepared)
    }

    pub fn caller(&self) -> &'a Caller {
        self.deployment.caller
    }

    /// Fails if the deploy would be refused now.
    pub async fn image_changes(&self) -> Result<ImageChanges, Refused> {
        let Deployment { core, intent, .. } = &self.deployment;
        let state = core.read().await?;
        let command = Command::PutServices(self.check(&state).await?.put);
        guard::check_dry_run(core, &command, intent).await?;

        let state_after = state_after(&state, &command).unwrap_or_else(|| State::clone(&state));
        Ok(ImageChanges { changes: image_changes(&state, &state_after), state_after })
    }

    /// `preceding` is applied first, in the same log entry. If the state changes before the commit, the stages that depend
    /// on it are repeated.
    pub async fn commit(&self, preceding: Option<&Command>) -> ApiResult {
        let deployment = &self.deployment;
        let mut attempts = 0;
        let mut has_pulled = false;
        loop {
            let state = deployment.core.read().await?;
            let checked = self.check(&state).await?;
            if !has_pulled && let Some(images) = UncheckedImages::of_deploy(&state, &checked.put) {
                Box::pin(before_jobs::check(deployment.core, images, &deployment.intent)).await?;
                // A pull can take minutes, so the checks are repeated in the current state.
                has_pulled = true;
                continue;
            }

            attempts += 1;
            match Box::pin(commit::commit(deployment, &state, checked, preceding)).await? {
                Commit::Applied { generation, outcome } => {
                    let outcome = deployment.keep_selected_services(*outcome);
                    return Ok(Response::Deployed { generation, outcome, result: None });
                }
                Commit::StateChanged(_) if attempts < CONFLICT_ATTEMPTS_MAX => {}
                Commit::StateChanged(refused) => return Err(refused),
            }
        }
    }

    async fn check(&self, state: &State) -> Result<Checked, Refused> {
        let resolved = Box::pin(resolve::resolve(&self.deployment, state, self.draft.clone())).await?;
        Box::pin(check::check(&self.deployment, state, resolved)).await
    }
}

pub async fn deploy(core: &Core, caller: &Caller, request: Deploy) -> ApiResult {
    PreparedDeploy::new(core, caller, request).await?.commit(None).await
}

pub async fn plan(core: &Core, caller: &Caller, request: Deploy) -> ApiResult {
    core.authorize(caller, Verb::Plan, Object::Project(&request.project.name))?;
    check::check_cluster_version(core, &request).await?;
    check_inherited_secrets(core, &request.project, &request.only).await?;

    let (deployment, parsed) = parse::parse(core, caller, Mode::Plan, request)?;
    let pulled = prepare::pull_modules(&deployment, parsed).await?;

    let state = core.read().await?;
    let resolved = Box::pin(resolve::resolve(&deployment, &state, pulled)).await?;
    let checked = Box::pin(check::check(&deployment, &state, resolved)).await?;
    let outcome = check::check_capacity(&deployment, &state, checked).await?;

    Ok(Response::Planned { generation: state.generation, outcome: deployment.keep_selected_services(outcome) })
}
