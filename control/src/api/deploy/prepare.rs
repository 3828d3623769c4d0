//! The stage that provides the code of the services. It can take minutes, so it runs once, before the deploy reads the
//! state that it is checked against.

use orca_cluster::warning::Warning;
use orca_model::collections::SortedSet;
use orca_model::command::put::PutServices;
use orca_model::state::State;
use orca_wire::message::client::Refused;

use super::parse::{Deployment, Draft};
use super::replication;
use super::warnings::Topic;
use crate::image::build;
use crate::module;
use crate::store::blob::referenced_modules;

/// Gives each Wasm module that is named by a registry reference its digest.
pub async fn pull_modules(deployment: &Deployment<'_>, mut draft: Draft) -> Result<Draft, Refused> {
    let pull = module::pull::resolve_modules(deployment.core, deployment.caller, &mut draft.put);
    Box::pin(pull).await?;
    Ok(draft)
}

/// Builds the services that have a Git repository, but no image or module yet.
pub async fn build_images(deployment: &Deployment<'_>, mut draft: Draft) -> Result<Draft, Refused> {
    let Deployment { core, caller, settings, .. } = deployment;
    let warnings = Box::pin(build::build_missing_images(core, caller, &mut draft.put, settings.as_ref())).await?;
    draft.warnings.add(Topic::Builds, warnings.into_iter().map(|description| Warning::KeptImage { description }));
    Ok(draft)
}

/// Copies the new modules to a majority of the servers, so that an acknowledged deploy survives the loss of the leader.
pub async fn replicate_modules(deployment: &Deployment<'_>, draft: &Draft) -> Result<(), Refused> {
    let core = deployment.core;
    module::check_modules(core, &draft.put.services)?;
    Box::pin(module::check_build_time_variables(core, &draft.put.services)).await?;

    let new_modules = new_modules(&core.raft.state(), &draft.put);
    replication::replicate_to_majority(core, &new_modules).await
}

fn new_modules(state: &State, put: &PutServices) -> SortedSet<String> {
    // A module that a revision references was replicated before that revision was acknowledged.
    let replicated = referenced_modules(state);
    let mut new_modules = SortedSet::new();
    for service in put.services.values() {
        for digest in service.source.module_digests() {
            if !replicated.contains(digest) {
                new_modules.insert(digest.to_owned());
            }
        }
    }
    new_modules
}
