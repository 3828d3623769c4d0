//! Prepares the Compose projects of a repository for a push, in the order in which `orca deploy` does:
//!
//! 1. [`read_config`] converts the Compose files. A result depends on what the cluster has deployed under its name.
//! 2. [`prepare_builds`] stores the secrets that the builds need.
//! 3. After the builds, [`seeds`] fills the new volumes.

pub mod seeds;

use std::sync::Arc;

use futures_util::future::join_all;
use orca_model::collections::SortedSet;
use orca_model::git::webhook::filter::EventFilter;
use orca_model::id::Label;
use orca_model::project::DeployedProject;
use orca_model::project::inputs::{SecretInputs, SecretValue};
use orca_model::secret::SecretName;
use orca_model::spec::{Project, Service};
use orca_model::state::State;
use orca_wire::cause::error_chain;
use orca_wire::message::client::{Refused, SetSecret};

use crate::api::project;
use crate::auth::{Caller, Object, Verb};
use crate::checkout::Tree;
use crate::core::Core;
use crate::reader::{CheckoutFiles, ComposeConversion, ComposeSource, ReadError, RepositoryConfig};
use crate::secret;

#[derive(Debug, thiserror::Error)]
pub enum ComposeError {
    #[error(transparent)]
    Read(#[from] ReadError),
    #[error("nothing was deployed: {0}")]
    Refused(Refused),
}

/// Reads the projects of a checkout, as `orca deploy` would in a clone. Of the Compose projects, it converts only those
/// that `filter` accepts.
pub async fn read_config(
    core: &Core,
    caller: &Caller,
    checkout: Arc<dyn CheckoutFiles>,
    path: Option<String>,
    filter: &EventFilter,
) -> Result<RepositoryConfig, ComposeError> {
    let mut config = core.checkout_reader.read_config(Arc::clone(&checkout), path).await?;
    let mut sources = std::mem::take(&mut config.compose_sources);
    sources.retain(|source| filter.accepts_project(&source.name));

    let conversions = sources.iter().map(|source| convert(core, caller, Arc::clone(&checkout), &config, source));
    let conversions = join_all(conversions).await;
    for (source, conversion) in sources.into_iter().zip(conversions) {
        match conversion {
            Ok((project, conversion)) => config.add_converted(project, conversion),
            Err(error) if source.is_nested => {
                let text = format!("{}: {}", source.path.unwrap_or_default(), error_chain(&error));
                config.invalid_files.insert(source.name, text);
            }
            Err(error) => return Err(error),
        }
    }
    Ok(config)
}

async fn convert(
    core: &Core,
    caller: &Caller,
    checkout: Arc<dyn CheckoutFiles>,
    config: &RepositoryConfig,
    source: &ComposeSource,
) -> Result<(Project, ComposeConversion), ComposeError> {
    let deployed = super::retry_while_unavailable(|| read_deployed(core, caller, &source.name)).await;
    let mut deployed = deployed.map_err(ComposeError::Refused)?;
    if let Some(settings) = config.settings.as_ref().filter(|_| caller.rights().is_cluster_admin()) {
        deployed.apps_domain.clone_from(&settings.apps_domain);
    }
    Ok(core.checkout_reader.convert_compose(checkout, source.path.clone(), deployed).await?)
}

async fn read_deployed(core: &Core, caller: &Caller, name: &Label) -> Result<DeployedProject, Refused> {
    core.authorize(caller, Verb::Deploy, Object::Project(name))?;
    Ok(project::deployed(&*core.read().await?, name))
}

/// Runs the steps that precede the builds. A dry run stores nothing.
pub async fn prepare_builds(
    core: &Core,
    caller: &Caller,
    project: &Project,
    compose: &ComposeConversion,
    tree: &Tree,
    dry_run: bool,
) -> Result<(), Refused> {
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
