//! `orca df`: asks each node what uses its disks.

use futures_util::future::join_all;
use orca_model::command::requirement::DISK_USAGE;
use orca_model::id::{Label, NodeId};
use orca_model::state::State;
use orca_model::status::disk::NodeDiskUsage;
use orca_wire::cause::error_chain;
use orca_wire::message::agent::AgentRpc;
use orca_wire::message::client::Response;
use orca_wire::message::disk::{DiskUsageRpc, MEASURE_TIMEOUT, MeasuredUsage};

use crate::auth::{Caller, Object, Verb};
use crate::core::{ApiResult, Core, find_node, version};
use crate::image::cleanup::{CLEANUP_AGE_MIN, cleanup_requests};
use crate::refusal::not_found;

pub async fn usage(core: &Core, caller: &Caller, project: Option<Label>, node: Option<String>) -> ApiResult {
    core.authorize(caller, Verb::See, project.as_ref().map_or(caller.scope(), Object::Project))?;
    version::require(core, DISK_USAGE).await?;
    let state = core.read().await?;

    let only_node = node.map(|name| find_node(&state, &name)).transpose()?;
    if let Some(project) = project.as_ref().filter(|project| !has_project(&state, project)) {
        return Err(not_found(format!("there is no project {project}"), Some("`orca ls` lists all projects")));
    }

    let (images, builds) = cleanup_requests(&state, CLEANUP_AGE_MIN, CLEANUP_AGE_MIN, /* dry_run */ true);
    let repository = state.settings.backup.as_ref().and_then(|backup| backup.repository.directory()).map(str::to_owned);
    let rpc = AgentRpc::DiskUsage(Box::new(DiskUsageRpc { images, builds, repository }));
    let selected = state.nodes.keys().filter(|id| only_node.is_none_or(|only| only == **id));
    let mut nodes = join_all(selected.map(|id| usage_of(core, &state, *id, &rpc))).await;

    if project.is_some() || caller.projects.is_some() {
        for usage in &mut nodes {
            usage.items.retain(|item| {
                let owner = item.project.as_ref().filter(|owner| caller.can_see(state.owner(owner)));
                owner.is_some_and(|owner| project.as_ref().is_none_or(|project| project == owner))
            });
            // The other disks have the host directories of other projects.
            usage.disks.retain(|disk| usage.items.iter().any(|item| item.disk == disk.path));
        }
        nodes.retain(|usage| !usage.items.is_empty() || !usage.errors.is_empty());
    }
    Ok(Response::DiskUsage { nodes })
}

/// A project without services can still have volumes.
fn has_project(state: &State, project: &Label) -> bool {
    state.services.projects().chain(state.volumes.keys().map(|name| &name.project)).any(|other| other == project)
}

async fn usage_of(core: &Core, state: &State, node: NodeId, rpc: &AgentRpc) -> NodeDiskUsage {
    let response = match core.call_agent(node, rpc).await {
        Ok(mut stream) => stream.next_with_timeout(MEASURE_TIMEOUT * 4).await.map_err(|error| error_chain(&error)),
        Err(error) => Err(error_chain(&error)),
    };

    let MeasuredUsage { disks, consumers, errors } =
        response.unwrap_or_else(|error| MeasuredUsage { errors: vec![error], ..MeasuredUsage::default() });
    let items = orca_diagnose::status::disk::items(state, node, &consumers);
    NodeDiskUsage { node: state.node_name(node), disks, items, errors }
}
