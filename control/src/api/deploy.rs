//! Plans and applies deploys. A deploy passes through these stages, each of which has a module:
//!
//! | Stage | Purpose |
//! |---|---|
//! | [`parse`] | Separates the request into the command for the Raft log and the options of the deploy. |
//! | [`prepare`] | Pulls modules, builds missing images, and copies new modules to a majority of the servers. |
//! | [`resolve`] | Completes the command for the current state, with settings, secrets and the images on the nodes. |
//! | [`check`] | Applies the command to a copy of the state, and checks permissions, certificates and volumes. |
//! | [`commit`] | Proposes the command. |
//!
//! A plan passes through the same checks, so it reports what the deploy would refuse. It never builds, replicates or
//! commits.

mod check;
mod commit;
mod configuration;
pub mod ownership;
mod parse;
mod prepare;
pub mod replication;
mod resolve;
mod settings;
mod warnings;

use orca_wire::message::client::{Deploy, Response};

pub(super) use self::check::{authorize_put, check_service};
use self::commit::Commit;
use self::parse::Mode;
pub(super) use self::resolve::resolve_node_images;
pub(super) use self::settings::changed_settings;
use crate::auth::{Caller, Object, Verb};
use crate::core::{ApiResult, Core};

/// The number of attempts for a deploy that is valid only for the state in which it was authorized.
pub(crate) const CONFLICT_ATTEMPTS_MAX: u32 = 20;

pub async fn deploy(core: &Core, caller: &Caller, request: Deploy) -> ApiResult {
    core.authorize(caller, Verb::Deploy, Object::Project(&request.project.name))?;

    let (deployment, parsed) = parse::parse(core, caller, Mode::Apply, request)?;
    let pulled = prepare::pull_modules(&deployment, parsed).await?;
    let built = prepare::build_images(&deployment, pulled).await?;
    prepare::replicate_modules(&deployment, &built).await?;

    // The remaining stages depend on the state. If it changes before the commit, they are repeated.
    let mut attempts = 0;
    loop {
        attempts += 1;
        let state = core.read().await?;
        let resolved = Box::pin(resolve::resolve(&deployment, &state, built.clone())).await?;
        let checked = Box::pin(check::check(&deployment, &state, resolved)).await?;

        match Box::pin(commit::commit(&deployment, &state, checked)).await? {
            Commit::Applied { generation, outcome } => {
                let outcome = deployment.keep_selected_services(*outcome);
                return Ok(Response::Deployed { generation, outcome, result: None });
            }
            Commit::StateChanged(_) if attempts < CONFLICT_ATTEMPTS_MAX => {}
            Commit::StateChanged(refused) => return Err(refused),
        }
    }
}

pub async fn plan(core: &Core, caller: &Caller, request: Deploy) -> ApiResult {
    core.authorize(caller, Verb::Plan, Object::Project(&request.project.name))?;
    check::check_cluster_version(core, &request).await?;

    let (deployment, parsed) = parse::parse(core, caller, Mode::Plan, request)?;
    let pulled = prepare::pull_modules(&deployment, parsed).await?;

    let state = core.read().await?;
    let resolved = Box::pin(resolve::resolve(&deployment, &state, pulled)).await?;
    let checked = Box::pin(check::check(&deployment, &state, resolved)).await?;
    let outcome = check::check_capacity(&deployment, &state, checked).await?;

    Ok(Response::Planned { generation: state.generation, outcome: deployment.keep_selected_services(outcome) })
}
