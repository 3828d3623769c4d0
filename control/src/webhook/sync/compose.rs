//! Prepares the Compose project of a repository: converts it for the deployed project, stores the secrets of its
//! builds, and fills its new volumes.
//!
//! A push has no user who could confirm or skip a copy. A named volume therefore starts empty only if no node has
//! Compose's Docker volume, and is filled from it only if the webhook has the rights that `orca deploy` needs.

use std::fmt;
use std::sync::Arc;

use orca_compose::SeedSource;
use orca_compose::new_volumes::{NewVolumes, colocated_services};
use orca_model::collections::{SortedMap, SortedSet};
use orca_model::id::Label;
use orca_model::project::DeployedProject;
use orca_model::project::inputs::{SecretInputs, SecretValue};
use orca_model::secret::SecretName;
use orca_model::spec::{Project, Service};
use orca_model::state::State;
use orca_model::version::{ClusterVersion, Requirement};
use orca_wire::message::client::{Refused, SetSecret};
use orca_wire::message::volume::{FoundVolumes, NodeVolume, Seed};

use crate::api::volume::{self, seed};
use crate::api::{project, secret};
use crate::auth::{self, Action, Caller, Object, Verb};
use crate::core::{Core, version};
use crate::git::Tree;
use crate::reader::{CheckoutFiles, ReadError, RepositoryConfig};
use crate::refusal::operation_failed;
use crate::volume::relay::ServerDirectory;

/// Without the record of its files, a push would remove the values of a `.env` that is not in the repository.
const COMPOSE_PUSH: Requirement = Requirement::new(ClusterVersion::V3, "deploying a Compose project from Git");
const MANUAL_DEPLOY_HINT: &str =
    "deploy the project once with `orca deploy` as an admin, which copies the data unless you pass --no-seed";

#[derive(Debug, thiserror::Error)]
pub enum ComposeError {
    #[error(transparent)]
    Read(#[from] ReadError),
    #[error("nothing was deployed: {0}")]
    Refused(Refused),
}

/// The copies that precede the deploy of a project.
#[derive(Debug, Default)]
pub struct SeedPlan {
    pub seeds: Vec<PlannedSeed>,
    pub warnings: Vec<String>,
}

#[derive(Debug)]
pub struct PlannedSeed {
    request: Seed,
    /// The directory of the checkout, unless the request names a Docker volume.
    directory: Option<ServerDirectory>,
}

impl fmt::Display for PlannedSeed {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let volume = &self.request.volume;
        match &self.request.source {
            Some(NodeVolume { node, name, .. }) => write!(f, "the Docker volume {name} on {node} to volume {volume}"),
            None => write!(f, "files of the repository to volume {volume}"),
        }
    }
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

    let mut deployed = read_deployed(core, caller, name).await.map_err(ComposeError::Refused)?;
    if let Some(settings) = config.settings.as_ref().filter(|_| caller.rights().is_cluster_admin()) {
        deployed.apps_domain.clone_from(&settings.apps_domain);
    }
    let converted = core.checkout_reader.convert_compose(checkout, path, deployed).await?;
    Ok(RepositoryConfig { settings: config.settings, ..converted })
}

async fn read_deployed(core: &Core, caller: &Caller, name: &Label) -> Result<DeployedProject, Refused> {
    core.authorize(caller, Verb::Deploy, Object::Project(name))?;
    version::require(core, COMPOSE_PUSH).await?;
    Ok(project::deployed(&*core.read().await?, name))
}

/// Runs the steps that precede the builds. A dry run stores nothing.
pub async fn prepare_builds(
    core: &Core,
    caller: &Caller,
    config: &RepositoryConfig,
    tree: &Tree,
    dry_run: bool,
) -> Result<(), ComposeError> {
    let Some(compose) = &config.compose else { return Ok(()) };
    check_seeds_complete(&compose.seeds, tree).map_err(ComposeError::Refused)?;

    let secrets = missing_build_secrets(&core.raft.state(), &config.projects[0], &compose.inputs.secrets);
    if !dry_run && !secrets.is_empty() {
        secret::set(core, caller, secrets, /* only_new */ false).await.map_err(ComposeError::Refused)?;
    }
    Ok(())
}

/// A submodule or an LFS file that could not be fetched would be copied as an empty directory or as its pointer.
fn check_seeds_complete(seeds: &SortedMap<String, SeedSource>, tree: &Tree) -> Result<(), Refused> {
    for source in seeds.values() {
        let SeedSource::Directory { path, excluded, .. } = source else { continue };
        let Ok(directory) = std::fs::canonicalize(path) else { continue };

        for missing in &tree.missing {
            let Ok(relative_path) = missing.absolute_path.strip_prefix(&directory) else { continue };
            if !excluded.iter().any(|path| relative_path.starts_with(path)) {
                return Err(operation_failed(missing.to_string()));
            }
        }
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

/// Finds the data for the new volumes of the repository's Compose project, if it has one. Changes nothing.
pub async fn plan_seeds(core: &Core, caller: &Caller, config: &RepositoryConfig) -> Result<SeedPlan, ComposeError> {
    let Some(compose) = &config.compose else { return Ok(SeedPlan::default()) };
    plan_project_seeds(core, caller, &config.projects[0], &compose.seeds).await.map_err(ComposeError::Refused)
}

async fn plan_project_seeds(
    core: &Core,
    caller: &Caller,
    project: &Project,
    sources: &SortedMap<String, SeedSource>,
) -> Result<SeedPlan, Refused> {
    let mut new_volumes = NewVolumes::mounted_by(project, &[], sources);
    if new_volumes.sources.is_empty() {
        return Ok(SeedPlan::default());
    }

    let listed = volume::list_visible(core, caller).await?;
    let warnings = new_volumes
        .remove_existing(&listed)
        .map_err(|error| operation_failed(format!("{error}; deploy again when `orca volume ls` no longer lists it")))?;
    let found = search_nodes(core, &new_volumes.docker_names()).await?;
    let may_copy = auth::authorize(caller, Action::COPY_NODE_VOLUME, Object::Cluster).is_ok();

    let mut seeds = Vec::new();
    for (volume, source) in new_volumes.sources {
        let services = colocated_services(&project.services, &volume.volume);
        let request = Seed { volume, services, source: None };
        match source {
            SeedSource::Directory { path, excluded, permissions, .. } => {
                let directory =
                    ServerDirectory { path: path.into(), excluded: excluded.clone(), permissions: permissions.clone() };
                seeds.push(PlannedSeed { request, directory: Some(directory) });
            }
            SeedSource::Docker { name, subpath, is_external } => {
                let node = match source_node(&found, name, may_copy)? {
                    Some(node) => node,
                    None if *is_external => {
                        let hint = "create it on a node, or deploy once with `orca deploy --no-seed` to start empty";
                        return Err(crate::refusal::conflict(
                            format!("the external Docker volume {name} was not found"),
                            hint,
                        ));
                    }
                    None => continue,
                };
                let source = Some(NodeVolume { node, name: name.clone(), subpath: subpath.clone() });
                seeds.push(PlannedSeed { request: Seed { source, ..request }, directory: None });
            }
        }
    }
    Ok(SeedPlan { seeds, warnings })
}

async fn search_nodes(core: &Core, names: &SortedSet<String>) -> Result<Vec<FoundVolumes>, Refused> {
    if names.is_empty() {
        return Ok(Vec::new());
    }
    Ok(seed::search_nodes(core, &*core.read().await?, names, true).await)
}

/// The node from which a Docker volume is copied, or `None` if it is certain that no node has it.
fn source_node(found: &[FoundVolumes], name: &str, may_copy: bool) -> Result<Option<String>, Refused> {
    let holders = found.iter().filter(|found| found.names.as_ref().is_ok_and(|names| names.contains(name)));
    let nodes: Vec<&str> = holders.map(|found| found.node.as_str()).collect();
    let search_error = found.iter().find_map(|found| found.names.as_ref().err());

    let problem = match (nodes.as_slice(), search_error) {
        ([], None) => return Ok(None),
        ([], Some(error)) => format!("the search for the Docker volume {name} is incomplete: {error}"),
        _ if !may_copy => format!("a node has the Docker volume {name}, which this webhook may not copy"),
        ([node], _) => return Ok(Some((*node).to_owned())),
        (nodes, _) => format!("the Docker volume {name} exists on several nodes: {}", nodes.join(", ")),
    };
    Err(operation_failed(format!("{problem}; {MANUAL_DEPLOY_HINT}")))
}

impl SeedPlan {
    /// Creates the volumes. The checkout must still exist.
    pub async fn run(&self, core: &Core, caller: &Caller) -> Result<(), ComposeError> {
        for planned in &self.seeds {
            let copied = Box::pin(seed::run_without_client(core, caller, &planned.request, planned.directory.as_ref()));
            copied.await.map_err(|refused| {
                ComposeError::Refused(Refused {
                    message: format!("cannot copy {planned}: {}", refused.message),
                    ..refused
                })
            })?;
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn node_with(node: &str, name: &str) -> FoundVolumes {
        FoundVolumes { node: node.to_owned(), names: Ok([name.to_owned()].into()) }
    }

    fn refusal(found: &[FoundVolumes], may_copy: bool) -> String {
        source_node(found, "db", may_copy).unwrap_err().message
    }

    #[test]
    fn a_volume_starts_empty_only_if_no_node_has_its_data() {
        let unreachable = FoundVolumes { node: "n2".to_owned(), names: Err("n2 has not responded".to_owned()) };

        assert_eq!(source_node(&[node_with("n1", "other")], "db", false).unwrap(), None);
        assert_eq!(source_node(&[node_with("n1", "db")], "db", true).unwrap().unwrap(), "n1");
        assert!(refusal(&[node_with("n1", "db")], false).contains("may not copy"));
        assert!(refusal(&[node_with("n1", "db"), node_with("n2", "db")], true).contains("several nodes: n1, n2"));
        assert!(refusal(&[node_with("n1", "other"), unreachable], true).contains("n2 has not responded"));
    }
}
