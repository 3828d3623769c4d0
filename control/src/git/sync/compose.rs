//! Prepares the Compose project of a repository for a push, in the order in which `orca deploy` does:
//!
//! 1. [`read_config`] converts the Compose file. The result depends on what the cluster has deployed under its name.
//! 2. [`prepare_builds`] stores the secrets that the builds need.
//! 3. After the builds, [`seeds`] fills the new volumes.

pub mod seeds;

use std::sync::Arc;

use orca_model::collections::SortedSet;
use orca_model::id::Label;
use orca_model::project::DeployedProject;
use orca_model::project::inputs::{SecretInputs, SecretValue};
use orca_model::secret::SecretName;
use orca_model::spec::{Project, Service};
use orca_model::state::State;
use orca_wire::message::client::{Refused, SetSecret};

use crate::api::project;
use crate::auth::{Caller, Object, Verb};
use crate::checkout::Tree;
use crate::core::Core;
use crate::reader::{CheckoutFiles, ReadError, RepositoryConfig};
use crate::secret;

#[derive(Debug, thiserror::Error)]
pub enum ComposeError {
    #[error(transparent)]
    Read(#[from] ReadError),
    #[error("nothing was deployed: {0}")]
    Refused(Refused),
}

/// Reads the projects of a checkout, as `orca deploy` would in a clone.
pub async fn read_config(
    core: &Core,
    caller: &Caller,
    checkout: Arc<dyn CheckoutFiles>,
    path: Option<String>,
) -> Result<RepositoryConfig, ComposeError> {
    let config = core.checkout_reader.read_config(Arc::clone(&checkout), path.clone()).await?;
    let Some(name) = &config.compose_project_name else { return Ok(config) };

    let deployed = super::retry_while_unavailable(|| read_deployed(core, caller, name)).await;
    let mut deployed = deployed.map_err(ComposeError::Refused)?;
    if let Some(settings) = config.settings.as_ref().filter(|_| caller.rights().is_cluster_admin()) {
        deployed.apps_domain.clone_from(&settings.apps_domain);
    }
    let converted = core.checkout_reader.convert_compose(checkout, path, deployed).await?;
    Ok(RepositoryConfig { settings: config.settings, ..converted })
}

async fn read_deployed(core: &Core, caller: &Caller, name: &Label) -> Result<DeployedProject, Refused> {
    core.authorize(caller, Verb::Deploy, Object::Project(name))?;
    Ok(project::deployed(&*core.read().await?, name))
}

/// Runs the steps that precede the builds. A dry run stores nothing.
pub async fn prepare_builds(
    core: &Core,
    caller: &Caller,
    config: &RepositoryConfig,
    tree: &Tree,
    dry_run: bool,
) -> Result<(), Refused> {
    let Some((project, compose)) = config.compose_project() else { return Ok(()) };
    seeds::check_complete(&compose.seeds, tree)?;

    let secrets = missing_build_secrets(&core.raft.state(), project, &compose.inputs.secrets);
    if !dry_run && !secrets.is_empty() {
        secret::set(core, caller, secrets, /* only_new */ false).await?;
    }
    Ok(())
}

/// The secrets that builds need before the deploy stores its own. A stored value is never replaced.
fn missing_build_secrets(state: &State, project: &Project, inputs: &SecretInputs) -> Vec<SetSecret> {
    let names: SortedSet<&str> = project.services.values().flat_map(Service::build_secrets).collect();
    let missing = names.into_iter().filter(|name| state.secret(&project.name, name).is_none());

    let secrets = missing.filter_map(|name| {
        let input = &inputs.values.get(name)?.value;
        let value = input.text().or((*input == SecretValue::Unset).then_some(""))?;
        Some(SetSecret { name: SecretName::new(Some(project.name.clone()), name).ok()?, value: value.to_owned() })
    });
    secrets.collect()
}
