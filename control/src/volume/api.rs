//! Requests about volumes. Moving one needs the right to operate its project, renaming one the right to deploy it, and
//! deleting one the right to remove its services.
//!
//! A volume has one *current* copy, which its services use. It may also have *retained* copies, such as the data that a
//! restore has replaced. An *unrecorded* copy exists on a node, but not in the cluster state.

use std::sync::Arc;

use orca_cluster::deletion::{DeletionScope, SelectedCopies};
use orca_model::backup::VolumeName;
use orca_model::command::Command;
use orca_model::id::Label;
use orca_model::volume::command::{Deletion, VolumeUpdate};
use orca_model::volume::status::ListedVolume;
use orca_wire::message::client::{Refused, Response};
use orca_wire::message::volume::MoveStep;
use tokio::sync::mpsc;

use super::copies;
use crate::auth::{Action, Caller, Object, Verb};
use crate::core::{ApiResult, Core, ItemStream, STREAM_QUEUE_CAPACITY};
use crate::host_access;
use crate::refusal::{conflict, not_found};
use crate::volume::{mover, plan};

pub async fn list(core: &Core, caller: &Caller) -> ApiResult {
    Ok(Response::Volumes { volumes: list_visible(core, caller).await? })
}

pub async fn list_visible(core: &Core, caller: &Caller) -> Result<Vec<ListedVolume>, Refused> {
    core.authorize(caller, Verb::See, caller.scope())?;
    let state = core.read().await?;
    let mut volumes = copies::list(core, &state).await?;
    volumes.retain(|volume| caller.can_see(state.owner(&volume.name.project)));
    Ok(volumes)
}

pub async fn remove(core: &Core, caller: &Caller, deletion: Deletion) -> ApiResult {
    core.authorize(caller, Action::REMOVE_VOLUMES, Object::Project(&deletion.volume.project))?;
    // Deleting the current copy affects the services that use it, which may have host access.
    if deletion.current.is_some() {
        host_access::authorize_volume_changes(core, caller, &*core.read().await?, [&deletion.volume])?;
    }

    let update = match copies::find_unrecorded(core, &deletion).await? {
        Some(copy) => VolumeUpdate::DeleteUnrecorded(copy),
        None => VolumeUpdate::Delete(deletion),
    };
    Ok(core.propose(caller, Command::Volume(update)).await?.response())
}

pub async fn rename(core: &Core, caller: &Caller, volume: VolumeName, to: Label) -> ApiResult {
    core.authorize(caller, Action::RENAME_VOLUMES, Object::Project(&volume.project))?;
    let renamed = VolumeName { project: volume.project.clone(), volume: to.clone() };
    host_access::authorize_volume_changes(core, caller, &*core.read().await?, [&volume, &renamed])?;

    // Until the rename is applied, no deploy may add a mount and no operation may start. An operation records its
    // results under the names with which it started, so an active one prevents the rename.
    let _mounts = core.locks.mount_change.lock().await;
    let _operations = core.operations.update_lock.lock().await;
    if core
        .raft
        .state()
        .operations
        .active()
        .any(|operation| operation.volume_sets.iter().any(|set| set.contains(&volume)))
    {
        let message = format!("volume {volume} cannot be renamed during a backup, a restore or a volume move");
        return Err(conflict(message, "try again when it has finished"));
    }

    Ok(core.propose(caller, Command::Volume(VolumeUpdate::Rename { volume, to })).await?.response())
}

/// Lists the copies that [`remove`] must delete for `scope`, such as all retained copies on one node. This serves the
/// HTTP API. The CLI makes the selection itself, because it shows the copies before it asks for confirmation.
pub async fn select_copies(
    core: &Core,
    caller: &Caller,
    volume: &VolumeName,
    scope: DeletionScope<'_>,
) -> Result<Deletion, Refused> {
    core.authorize(caller, Action::REMOVE_VOLUMES, Object::Project(&volume.project))?;

    let volumes = copies::list(core, &*core.read().await?).await?;
    let missing = |message: String| not_found(message, Some("`orca volume ls` lists all volumes and their copies"));
    let listed = volumes.iter().find(|listed| listed.name == *volume);
    let listed = listed.ok_or_else(|| missing(format!("there is no volume {volume}")))?;
    let selected = SelectedCopies::new(listed, scope);
    let selected = selected.ok_or_else(|| missing(format!("volume {volume} has no such retained copy")))?;

    Ok(selected.deletion())
}

pub async fn plan_move(core: &Core, caller: &Caller, volume: &VolumeName, to: Option<&str>) -> ApiResult {
    core.authorize(caller, Action::MOVE_VOLUMES, Object::Project(&volume.project))?;
    Ok(Response::MovePlan(Box::new(plan(core, volume, to).await?)))
}

pub fn start_move(
    core: &Arc<Core>,
    caller: &Caller,
    volume: VolumeName,
    to: String,
) -> Result<ItemStream<MoveStep>, Refused> {
    core.authorize(caller, Action::MOVE_VOLUMES, Object::Project(&volume.project))?;

    let (steps, items) = mpsc::channel(STREAM_QUEUE_CAPACITY);
    let core = core.clone();
    let caller = caller.clone();

    // The move has its own task, so that a client that disconnects leaves no service stopped.
    orca_task::spawn(async move {
        let moved = Box::pin(mover::run(&core, &caller, &volume, &to, &steps)).await;
        // The client may have disconnected.
        let _ = steps.send(moved.map(MoveStep::Moved)).await;
    });
    Ok(items)
}
