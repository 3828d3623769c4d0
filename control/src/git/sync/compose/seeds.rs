//! Fills the new volumes of a Compose project before a push deploys it. A *seed* is the initial content of a volume.
//!
//! A push has no user who could confirm or skip a copy. A named volume therefore starts empty only if no node has
//! Compose's Docker volume, and is filled from it only if the webhook has the rights that `orca deploy` needs.

use std::fmt;

use orca_compose::SeedSource;
use orca_compose::new_volumes::{NewVolumes, colocated_services};
use orca_model::collections::{SortedMap, SortedSet};
use orca_model::spec::Project;
use orca_wire::message::client::Refused;
use orca_wire::message::volume::{FoundVolumes, NodeVolume, Seed};

use crate::auth::{self, Action, Caller, Object};
use crate::checkout::Tree;
use crate::core::Core;
use crate::reader::RepositoryConfig;
use crate::refusal::{conflict, operation_failed};
use crate::volume;
use crate::volume::relay::ServerDirectory;
use crate::volume::seed;

const MANUAL_DEPLOY_HINT: &str =
    "deploy the project once with `orca deploy` as an admin, which copies the data unless you pass --no-seed";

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

/// A submodule or an LFS file that could not be fetched would be copied as an empty directory or as its pointer.
pub(super) fn check_complete(seeds: &SortedMap<String, SeedSource>, tree: &Tree) -> Result<(), Refused> {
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

/// Finds the data for the new volumes of a project, if it was converted from Compose files. Changes nothing.
pub async fn plan(
    core: &Core,
    caller: &Caller,
    config: &RepositoryConfig,
    project: &Project,
) -> Result<SeedPlan, Refused> {
    let Some(compose) = config.compose.get(&project.name) else { return Ok(SeedPlan::default()) };
    let mut new_volumes = NewVolumes::mounted_by(project, &[], &compose.seeds);
    if new_volumes.sources.is_empty() {
        return Ok(SeedPlan::default());
    }

    let listed = volume::api::list_visible(core, caller).await?;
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
                        return Err(conflict(format!("the external Docker volume {name} was not found"), hint));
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
    pub async fn run(&self, core: &Core, caller: &Caller) -> Result<(), Refused> {
        for planned in &self.seeds {
            let copied = Box::pin(seed::run_without_client(core, caller, &planned.request, planned.directory.as_ref()));
            copied.await.map_err(|refused| Refused {
                message: format!("cannot copy {planned}: {}", refused.message),
                ..refused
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
