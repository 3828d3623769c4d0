//! The routes of backups and volumes. A long operation responds with one line for each step, and its response is complete
//! only if it succeeded. A drill is a test restore that changes no volume.

use std::sync::Arc;

use axum::extract::State;
use axum::response::Response;
use orca_cluster::deletion::DeletionScope;
use orca_model::backup::VolumeName;
use orca_model::backup::path::VolumePath;
use orca_model::id::Label;
use orca_model::volume::label::CopyId;
use orca_wire::message::backup::BackupStep;
use orca_wire::message::client::Refused;
use orca_wire::message::restore::{BackupSource, VolumeRestore};
use orca_wire::message::volume::RestoreTarget;
use serde::{Deserialize, Serialize};
use tokio::sync::mpsc;

use super::{JsonResult, ServicePath, json_response, ndjson_response, optional_json, service_name};
use crate::api::{backup, volume};
use crate::auth::Caller;
use crate::backup::restore::RestorePoint;
use crate::core::{Core, ItemStream};
use crate::http::body::{BufferedBody, JsonBody};
use crate::http::problem::{Authenticated, PathParams, Problem, QueryParams};
use crate::refusal::{invalid_request, operation_failed};

type StepsResult = Result<Response, Problem>;
type VolumePathParams = PathParams<(Label, Label)>;

#[derive(Deserialize, Default)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
#[serde(deny_unknown_fields)]
pub struct NewBackup {
    /// Volumes to skip, as `VOLUME` or `PROJECT/VOLUME`.
    #[serde(default)]
    exclude: Vec<String>,
}

#[derive(Deserialize, Default)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
#[serde(deny_unknown_fields)]
pub struct NewRestore {
    /// The ID of the backup, or a prefix of it. The default is the newest backup.
    snapshot: Option<String>,
    /// The node to restore on. The default is the node that has the volumes.
    node: Option<String>,
    /// Restore on `node` even if the volumes are on another node that is still a member.
    #[serde(default)]
    force: bool,
}

#[derive(Deserialize, Default)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
#[serde(deny_unknown_fields)]
pub struct NewVolumeRestore {
    /// The ID of the backup, or a prefix of it. The default is the newest backup.
    snapshot: Option<String>,
    /// The only file or directory to restore, relative to the root of the volume.
    #[cfg_attr(test, schemars(with = "Option<String>"))]
    path: Option<VolumePath>,
    /// The volume that receives the files, which is created if necessary. The default is the volume itself.
    into: Option<VolumeName>,
    /// The node to restore on. The default is the node that has the volume.
    node: Option<String>,
    /// Restore on `node` even if the volume is on another node that is still a member.
    #[serde(default)]
    force: bool,
}

#[derive(Deserialize, Default)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
#[serde(deny_unknown_fields)]
pub struct NewMove {
    /// The name or ID of the target node. Without it, the server chooses one.
    to: Option<String>,
}

#[derive(Deserialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
#[serde(deny_unknown_fields)]
pub struct VolumeRename {
    /// The new name, without the project.
    to: Label,
}

#[derive(Deserialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
#[serde(deny_unknown_fields)]
pub struct CopySelection {
    /// The ID of a copy of the volume, and optionally those of other volumes that are switched with it.
    copies: Vec<CopyId>,
}

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
pub struct VolumeRemoval {
    #[serde(default)]
    retained: bool,
    node: Option<String>,
    generation: Option<u32>,
    copy: Option<String>,
}

/// The query of a route that has no parameters. A misplaced `?snapshot=ID` must not restore the newest backup.
#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
pub struct NoQuery {}

pub async fn backups(State(core): State<Arc<Core>>, Authenticated(caller): Authenticated) -> JsonResult {
    json_response(backup::list(&core, &caller).await)
}

pub async fn back_up_all(
    State(core): State<Arc<Core>>,
    Authenticated(caller): Authenticated,
    _: QueryParams<NoQuery>,
    BufferedBody(body): BufferedBody,
) -> StepsResult {
    let NewBackup { exclude } = optional_json(&body)?;
    let steps = backup::create(&core, &caller, None, exclude)?;
    stream_steps(core, caller, steps, backup_failure).await
}

pub async fn back_up(
    State(core): State<Arc<Core>>,
    Authenticated(caller): Authenticated,
    path: ServicePath,
    _: QueryParams<NoQuery>,
    BufferedBody(body): BufferedBody,
) -> StepsResult {
    let NewBackup { exclude } = optional_json(&body)?;
    let steps = backup::create(&core, &caller, Some(service_name(path)), exclude)?;
    stream_steps(core, caller, steps, backup_failure).await
}

pub async fn repair(State(core): State<Arc<Core>>, Authenticated(caller): Authenticated) -> StepsResult {
    let steps = backup::repair(&core, &caller)?;
    stream_steps(core, caller, steps, backup_failure).await
}

pub async fn drill_all(State(core): State<Arc<Core>>, Authenticated(caller): Authenticated) -> StepsResult {
    let steps = backup::drill(&core, &caller, None)?;
    stream_steps(core, caller, steps, backup_failure).await
}

pub async fn drill(
    State(core): State<Arc<Core>>,
    Authenticated(caller): Authenticated,
    path: ServicePath,
) -> StepsResult {
    let steps = backup::drill(&core, &caller, Some(service_name(path)))?;
    stream_steps(core, caller, steps, backup_failure).await
}

pub async fn restore(
    State(core): State<Arc<Core>>,
    Authenticated(caller): Authenticated,
    path: ServicePath,
    _: QueryParams<NoQuery>,
    BufferedBody(body): BufferedBody,
) -> StepsResult {
    let NewRestore { snapshot, node, force } = optional_json(&body)?;
    let point = RestorePoint { snapshot, at: None };
    let steps = backup::restore(&core, &caller, service_name(path), point, restore_target(node, force)?)?;
    stream_steps(core, caller, steps, backup_failure).await
}

pub async fn restore_volume(
    State(core): State<Arc<Core>>,
    Authenticated(caller): Authenticated,
    volume_path: VolumePathParams,
    _: QueryParams<NoQuery>,
    BufferedBody(body): BufferedBody,
) -> StepsResult {
    let NewVolumeRestore { snapshot, path, into, node, force } = optional_json(&body)?;
    let volume = volume_name(volume_path);
    let into = into.unwrap_or_else(|| volume.clone());

    let source = BackupSource { volume, snapshot, path };
    let request = VolumeRestore { source, into, target: restore_target(node, force)?, at: None };
    let steps = backup::files::restore(&core, &caller, request)?;
    stream_steps(core, caller, steps, backup_failure).await
}

fn volume_name(PathParams((project, volume)): VolumePathParams) -> VolumeName {
    VolumeName { project, volume }
}

fn restore_target(node: Option<String>, force: bool) -> Result<Option<RestoreTarget>, Refused> {
    if force && node.is_none() {
        return Err(invalid_request("`force` requires `node`".to_owned(), None));
    }
    Ok(node.map(|node| RestoreTarget { node, force }))
}

pub async fn volumes(State(core): State<Arc<Core>>, Authenticated(caller): Authenticated) -> JsonResult {
    json_response(volume::list(&core, &caller).await)
}

pub async fn remove_volume(
    State(core): State<Arc<Core>>,
    Authenticated(caller): Authenticated,
    volume_path: VolumePathParams,
    QueryParams(VolumeRemoval { retained, node, generation, copy }): QueryParams<VolumeRemoval>,
) -> JsonResult {
    if !retained && (node.is_some() || generation.is_some()) {
        let message = "`node` and `generation` select retained copies".to_owned();
        return Err(invalid_request(message, Some("add `retained=true`")).into());
    }
    let scope = match (retained, &copy) {
        (true, Some(_)) => {
            let message = "`copy` and `retained` both select copies".to_owned();
            return Err(invalid_request(message, Some("omit one of them")).into());
        }
        (true, None) => DeletionScope::Retained { node: node.as_deref(), generation },
        (false, Some(id)) => DeletionScope::Copy(id),
        (false, None) => DeletionScope::Volume,
    };
    json_response(volume::remove_scope(&core, &caller, &volume_name(volume_path), scope).await)
}

pub async fn use_copies(
    State(core): State<Arc<Core>>,
    Authenticated(caller): Authenticated,
    volume_path: VolumePathParams,
    _: QueryParams<NoQuery>,
    JsonBody(CopySelection { copies }): JsonBody<CopySelection>,
) -> JsonResult {
    json_response(volume::copies::use_copies(&core, &caller, &volume_name(volume_path), &copies).await)
}

pub async fn rename_volume(
    State(core): State<Arc<Core>>,
    Authenticated(caller): Authenticated,
    volume_path: VolumePathParams,
    _: QueryParams<NoQuery>,
    JsonBody(VolumeRename { to }): JsonBody<VolumeRename>,
) -> JsonResult {
    json_response(volume::rename(&core, &caller, volume_name(volume_path), to).await)
}

pub async fn move_volume(
    State(core): State<Arc<Core>>,
    Authenticated(caller): Authenticated,
    volume_path: VolumePathParams,
    _: QueryParams<NoQuery>,
    BufferedBody(body): BufferedBody,
) -> StepsResult {
    let NewMove { to } = optional_json(&body)?;
    let name = volume_name(volume_path);
    let to = match to {
        Some(to) => to,
        None => volume::move_target(&core, &caller, &name).await?,
    };
    let steps = volume::start_move(&core, &caller, name, to)?;
    // A move reports a failure only as its final error.
    stream_steps(core, caller, steps, |_| None).await
}

/// Responds with the steps of an operation. An error before the first step becomes the status of the response.
async fn stream_steps<T: Serialize + Send + 'static>(
    core: Arc<Core>,
    caller: Caller,
    mut steps: ItemStream<T>,
    failure_message: fn(&T) -> Option<String>,
) -> StepsResult {
    let first = steps.recv().await.transpose()?;
    let (sender, items) = mpsc::channel(1);
    orca_task::spawn(relay_steps(first, steps, sender, failure_message));
    ndjson_response(core, caller.token, Ok(items))
}

/// Forwards the steps until the client disconnects. A backup continues after a volume has failed, so the first failure is
/// repeated as the final error. Otherwise a script would take the response for a success.
async fn relay_steps<T>(
    first: Option<T>,
    mut rest: ItemStream<T>,
    sender: mpsc::Sender<Result<T, Refused>>,
    failure_message: fn(&T) -> Option<String>,
) {
    let mut next = first.map(Ok);
    let mut first_failure = None;
    while let Some(item) = next {
        let is_last = item.is_err();
        first_failure = first_failure.or_else(|| item.as_ref().ok().and_then(failure_message));
        if sender.send(item).await.is_err() || is_last {
            return;
        }
        next = tokio::select! {
            next = rest.recv() => next,
            () = sender.closed() => return,
        };
    }

    if let Some(message) = first_failure {
        // The client may have disconnected.
        let _ = sender.send(Err(operation_failed(message))).await;
    }
}

fn backup_failure(step: &BackupStep) -> Option<String> {
    match step {
        BackupStep::Failed { volume: Some(volume), reason } => Some(format!("{volume}: {reason}")),
        BackupStep::Failed { volume: None, reason } => Some(reason.clone()),
        BackupStep::StateFailed { reason } => Some(format!("the cluster state: {reason}")),
        BackupStep::Drilled { volume, drill } => drill.reason.as_ref().map(|reason| format!("{volume}: {reason}")),
        BackupStep::StateDrilled(drill) => drill.reason.as_ref().map(|reason| format!("the cluster state: {reason}")),
        BackupStep::ImageFailed { image, reason } => Some(format!("image {image}: {reason}")),
        BackupStep::ImageDrilled { image, drill } => {
            drill.reason.as_ref().map(|reason| format!("image {image}: {reason}"))
        }
        BackupStep::Note(_)
        | BackupStep::KeepAlive
        | BackupStep::ImageCreated(_)
        | BackupStep::ImageChecked { .. }
        | BackupStep::WalReported(_)
        | BackupStep::Progress { .. }
        | BackupStep::Created(_)
        | BackupStep::Listed(_)
        | BackupStep::Found(_)
        | BackupStep::Staged(_)
        | BackupStep::StagedLocation { .. }
        | BackupStep::Restored(_)
        | BackupStep::StateCreated(_)
        | BackupStep::Deleted(_)
        | BackupStep::Checked(_)
        | BackupStep::StatesListed(_) => None,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The message of the error with which the response ends.
    async fn final_error(first: BackupStep) -> Option<String> {
        let (operation, rest) = mpsc::channel(1);
        let (sender, mut items) = mpsc::channel(3);
        operation.send(Ok(BackupStep::Note("next".to_owned()))).await.unwrap();
        drop(operation);

        relay_steps(Some(first), rest, sender, backup_failure).await;
        for _ in 0..2 {
            items.recv().await.unwrap().unwrap();
        }
        items.recv().await.map(|last| last.unwrap_err().message)
    }

    #[tokio::test]
    async fn a_backup_with_a_failed_volume_ends_with_an_error() {
        let failure = BackupStep::Failed { volume: "shop/data".parse().ok(), reason: "the disk is full".to_owned() };
        assert_eq!(final_error(failure).await.as_deref(), Some("shop/data: the disk is full"));
        assert_eq!(final_error(BackupStep::Note("first".to_owned())).await, None);
    }
}
