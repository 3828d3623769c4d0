//! The routes of backups and volumes. Their options are in the body, except for the removal of a volume. The other
//! routes refuse a query by parsing it as [`NoQuery`], because a misplaced `?snapshot=ID` would otherwise be ignored,
//! and the newest backup would be restored.

use orca_cluster::deletion::DeletionScope;
use orca_model::backup::VolumeName;
use orca_model::backup::path::VolumePath;
use orca_model::id::{Label, ServiceName};
use orca_model::volume::label::CopyId;
use orca_wire::message::client::{Refused, Request, Response};
use orca_wire::message::restore::{BackupSource, VolumeRestore};
use orca_wire::message::volume::{RestoreTarget, VolumeRequest};
use serde::Deserialize;

use super::RequestResult;
use crate::http::body::BufferedBody;
use crate::http::input::{Input, json, optional_json, unexpected_reply};
use crate::http::output::{HttpResult, respond};
use crate::refusal::invalid_request;
use crate::volume::api::select_copies;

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
struct VolumeRemoval {
    #[serde(default)]
    retained: bool,
    node: Option<String>,
    generation: Option<u32>,
    copy: Option<String>,
}

/// The query of a route that has no parameters.
#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
struct NoQuery {}

/// Without a service, the request backs up all volumes and the cluster state.
pub fn back_up(input: &Input, service: Option<ServiceName>, body: &[u8]) -> RequestResult {
    let NoQuery {} = input.query()?;
    let NewBackup { exclude } = optional_json(body)?;
    Ok(Request::CreateBackup { service, exclude })
}

pub fn restore(input: &Input, body: &[u8]) -> RequestResult {
    let service = input.service()?;
    let NoQuery {} = input.query()?;
    let NewRestore { snapshot, node, force } = optional_json(body)?;
    Ok(Request::RestoreBackup { service, snapshot, target: restore_target(node, force)?, at: None })
}

pub fn restore_volume(input: &Input, body: &[u8]) -> RequestResult {
    let volume = input.volume()?;
    let NoQuery {} = input.query()?;
    let NewVolumeRestore { snapshot, path, into, node, force } = optional_json(body)?;

    let into = into.unwrap_or_else(|| volume.clone());
    let source = BackupSource { volume, snapshot, path };
    let restore = VolumeRestore { source, into, target: restore_target(node, force)?, at: None };
    Ok(Request::RestoreVolume(Box::new(restore)))
}

fn restore_target(node: Option<String>, force: bool) -> Result<Option<RestoreTarget>, Refused> {
    if force && node.is_none() {
        return Err(invalid_request("`force` requires `node`".to_owned(), None));
    }
    Ok(node.map(|node| RestoreTarget { node, force }))
}

/// Deletes a volume, one of its copies, or its retained copies, which are those that are no longer current.
pub async fn remove_volume(input: Input) -> HttpResult {
    let volume = input.volume()?;
    let VolumeRemoval { retained, node, generation, copy } = input.query()?;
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

    let deletion = select_copies(&input.core, &input.caller, &volume, scope).await?;
    respond(&input, Request::Volume(VolumeRequest::Remove(deletion))).await
}

pub fn use_copies(input: &Input, body: &[u8]) -> RequestResult {
    let volume = input.volume()?;
    let NoQuery {} = input.query()?;
    let CopySelection { copies } = json(body)?;
    Ok(Request::Volume(VolumeRequest::Use { volume, copies }))
}

pub fn rename_volume(input: &Input, body: &[u8]) -> RequestResult {
    let volume = input.volume()?;
    let NoQuery {} = input.query()?;
    let VolumeRename { to } = json(body)?;
    Ok(Request::Volume(VolumeRequest::Rename { volume, to }))
}

pub async fn move_volume(input: Input, BufferedBody(body): BufferedBody) -> HttpResult {
    let volume = input.volume()?;
    let NoQuery {} = input.query()?;
    let NewMove { to } = optional_json(&body)?;

    let to = match to {
        Some(node) => node,
        None => planned_target(&input, volume.clone()).await?,
    };
    respond(&input, Request::Volume(VolumeRequest::Move { volume, to })).await
}

/// The name of the node that the planner would move the volume to.
async fn planned_target(input: &Input, volume: VolumeName) -> Result<String, Refused> {
    let response = input.call(Request::Volume(VolumeRequest::PlanMove { volume, to: None })).await?;
    let Response::MovePlan(plan) = response else { return Err(unexpected_reply()) };
    Ok(plan.to)
}
