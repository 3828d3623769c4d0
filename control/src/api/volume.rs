//! Requests about volumes. Moving one needs the right to operate its project, renaming one the right to deploy it, and
//! deleting one the right to remove its services.

pub mod copy;
pub mod guard;
pub mod image_warnings;
mod mover;
mod relay;
pub mod seed;

use std::sync::Arc;

use orca_cluster::deletion::{DeletionScope, SelectedCopies};
use orca_cluster::plan::volume_move;
use orca_cluster::plan::volume_move::{Unsuitable, VolumeMoveObstacle};
use orca_diagnose::status::volume_list;
use orca_model::backup::VolumeName;
use orca_model::command::Command;
use orca_model::command::requirement::VOLUME_COMMANDS;
use orca_model::command::volume::{Deletion, VolumeUpdate};
use orca_model::id::{Label, NodeId, ServiceName};
use orca_model::report::waiting::NodeRejection;
use orca_model::status::moves::MovePlan;
use orca_model::volume::VolumeStatus;
use orca_wire::message::client::{Refused, Response};
use orca_wire::message::volume::{MoveStep, RestoreTarget};
use tokio::sync::mpsc;

pub use self::mover::recover;
use super::{ApiResult, Core, Items, STREAM_QUEUE, conflict, node, not_found, version};
use crate::auth::{Caller, Object, Verb};
use crate::clock::steady;

pub async fn list(core: &Core, caller: &Caller) -> ApiResult {
    core.authorise(caller, Verb::See, Object::from(caller.project.as_ref()))?;
    let state = core.read().await?;
    // An empty list would claim that there is no data.
    VOLUME_COMMANDS.check(state.version).map_err(|error| version::unsupported(core, error))?;
    let mut volumes = volume_list::list(&state);
    volumes.retain(|volume| caller.sees(state.owner(&volume.name.project)));
    Ok(Response::Volumes { volumes })
}

pub async fn remove(core: &Core, caller: &Caller, deletion: Deletion) -> ApiResult {
    core.authorise(caller, Verb::Remove, Object::Project(&deletion.volume.project))?;
    Ok(core.propose(caller, Command::Volume(VolumeUpdate::Delete(deletion))).await?.response())
}

pub async fn rename(core: &Core, caller: &Caller, volume: VolumeName, to: Label) -> ApiResult {
    core.authorise(caller, Verb::Deploy, Object::Project(&volume.project))?;

    // These operations record their results under the names with which they started.
    let Ok(_backups) = core.backups.try_lock() else {
        let message = format!("volume {volume} cannot be renamed during a backup, a restore or a volume move");
        return Err(conflict(message, "try again when it has finished"));
    };
    let _mounts = core.mount_changes.lock().await;

    Ok(core.propose(caller, Command::Volume(VolumeUpdate::Rename { volume, to })).await?.response())
}

/// Deletes the copies that the scope covers now, for a client that has not listed them.
pub async fn remove_scope(core: &Core, caller: &Caller, volume: &VolumeName, scope: DeletionScope<'_>) -> ApiResult {
    core.authorise(caller, Verb::Remove, Object::Project(&volume.project))?;
    version::require(core, VOLUME_COMMANDS).await?;

    let volumes = volume_list::list(&*core.read().await?);
    let missing = |message: String| not_found(message, Some("`orca volume ls` lists all volumes and their copies"));
    let listed = volumes.iter().find(|listed| listed.name == *volume);
    let listed = listed.ok_or_else(|| missing(format!("there is no volume {volume}")))?;
    let selected = SelectedCopies::new(listed, scope);
    let selected = selected.ok_or_else(|| missing(format!("volume {volume} has no such retained copy")))?;

    remove(core, caller, selected.deletion()).await
}

/// The name of the node that the planner would move the volume to.
pub async fn move_target(core: &Core, caller: &Caller, volume: &VolumeName) -> Result<String, Refused> {
    core.authorise(caller, Verb::Operate, Object::Project(&volume.project))?;
    Ok(plan(core, volume, None).await?.to)
}

pub async fn plan_move(core: &Core, caller: &Caller, volume: &VolumeName, to: Option<&str>) -> ApiResult {
    core.authorise(caller, Verb::Operate, Object::Project(&volume.project))?;
    Ok(Response::MovePlan(Box::new(plan(core, volume, to).await?)))
}

pub fn start_move(
    core: &Arc<Core>,
    caller: &Caller,
    volume: VolumeName,
    to: String,
) -> Result<Items<MoveStep>, Refused> {
    core.authorise(caller, Verb::Operate, Object::Project(&volume.project))?;

    let (steps, items) = mpsc::channel(STREAM_QUEUE);
    let core = core.clone();
    let caller = caller.clone();

    // The move has its own task, so that a client that disconnects leaves no service stopped.
    tokio::spawn(async move {
        let moved = Box::pin(mover::run(&core, &caller, &volume, &to, &steps)).await;
        // The client may have disconnected.
        let _ = steps.send(moved.map(MoveStep::Moved)).await;
    });
    Ok(items)
}

/// The node that the user chose for a restore, if it can run the service and the old node cannot keep running it.
pub async fn restore_node(
    core: &Core,
    service: &ServiceName,
    target: Option<RestoreTarget>,
) -> Result<Option<NodeId>, Refused> {
    let Some(RestoreTarget { node, force }) = target else { return Ok(None) };
    let state = core.read().await?;
    VOLUME_COMMANDS.check(state.version).map_err(|error| version::unsupported(core, error))?;
    let target = node::find_node(&state, &node)?;

    let group = state.volume_group(&state.volumes_of(service));
    let data_nodes = group.volumes.iter().map(|volume| state.volumes[volume].node);
    let other_nodes: Vec<NodeId> = data_nodes.filter(|data_node| *data_node != target).collect();
    if let Some(member) = other_nodes.iter().find(|data_node| state.nodes.contains_key(data_node) && !force) {
        let old = state.node_name(*member);
        let message = format!("the volumes of {service} are on {old}, which is still a member and may have newer data");
        let hint = format!(
            "if {old} is lost, remove it first (orca node rm {old} --force) or pass --force; otherwise: orca volume \
             move {service} --to {node}"
        );
        return Err(conflict(message, &hint));
    }

    if !other_nodes.is_empty() {
        let overview = core.overview().await?;
        volume_move::check_target(overview.view(steady()), &group, target)
            .map_err(|reason| unsuitable_target(&reason))?;
    }
    Ok(Some(target))
}

async fn plan(core: &Core, volume: &VolumeName, to: Option<&str>) -> Result<MovePlan, Refused> {
    let state = core.read().await?;
    VOLUME_COMMANDS.check(state.version).map_err(|error| version::unsupported(core, error))?;
    let to = to.map(|to| node::find_node(&state, to)).transpose()?;
    let overview = core.overview().await?;
    volume_move::plan(overview.view(steady()), volume, to).map_err(to_refused)
}

/// Fails if a node's disk has too little free space for a copy of this size.
fn check_space(node: &str, bytes: u64, free_bytes: u64) -> Result<(), Refused> {
    let needed = bytes.saturating_add(relay::FREE_BYTES_MIN);
    if free_bytes >= needed {
        return Ok(());
    }

    let free = free_bytes / 1_000_000;
    let needed = needed.div_ceil(1_000_000);
    let message = format!("{node} has {free} MB of free disk space, but {needed} MB are needed");
    Err(conflict(message, "free some space there; `orca volume ls` lists retained copies"))
}

/// Converts the reason why a move cannot be planned into a response with a hint.
fn to_refused(error: VolumeMoveObstacle) -> Refused {
    let hint = match &error {
        VolumeMoveObstacle::NoVolume(_) => {
            return not_found(error.to_string(), Some("`orca volume ls` lists all volumes"));
        }
        VolumeMoveObstacle::Target(reason) => return unsuitable_target(reason),
        VolumeMoveObstacle::HostDirectory { .. } => "see \"Moving a host directory\" in docs/moving-volumes.md",
        VolumeMoveObstacle::NoData { status: VolumeStatus::Missing | VolumeStatus::Lost, .. }
        | VolumeMoveObstacle::SourceUnreachable(_) => {
            "if the data is lost, restore it on another node: orca backup restore SERVICE --node NODE"
        }
        VolumeMoveObstacle::NoData { .. } | VolumeMoveObstacle::Scattered { .. } => {
            "`orca volume ls` shows the status of each volume"
        }
        VolumeMoveObstacle::NoTarget { .. } => "add a node, or change an existing node so that it can run the service",
    };
    conflict(error.to_string(), hint)
}

/// Converts the reason why a node cannot take the volumes into a response with a hint.
pub fn unsuitable_target(error: &Unsuitable) -> Refused {
    let hint = match &error.reason {
        NodeRejection::Pinned { .. } => "first deploy the service without `node` in `[service.placement]`".to_owned(),
        NodeRejection::ImageElsewhere { .. } => {
            format!("push the image to a registry or load it on {}, then deploy again", error.node)
        }
        other => other.next_step(&error.node).unwrap_or_else(|| "choose another node".to_owned()),
    };
    conflict(error.to_string(), &hint)
}
