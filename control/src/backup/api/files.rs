//! Requests for the backup of a single volume.
//!
//! Files that leave their volume need the permission to run commands in its project, which can read the same data. A
//! volume that receives files needs the permission to restore it. Both need a cluster admin if a service with host
//! access uses the volume. [`selection`](crate::backup::selection) checks the owner of the backup itself.

use std::sync::Arc;

use orca_cluster::warning::render;
use orca_model::backup::VolumeName;
use orca_model::id::ServiceName;
use orca_model::state::State;
use orca_model::volume::VolumeKind;
use orca_wire::Stream;
use orca_wire::cause::error_chain;
use orca_wire::message::backup::BackupStep;
use orca_wire::message::client::{Refused, Response};
use orca_wire::message::restore::{BackupSource, DownloadMessage, VolumeRestore};
use orca_wire::stream::StreamError;

use super::spawn_steps;
use crate::auth::{Action, Caller, Object};
use crate::backup::restore::{restore_volume, volume};
use crate::backup::{ProgressSender, download};
use crate::core::{Core, ItemStream};
use crate::refusal::operation_failed;
use crate::{audit, host_access};

pub fn restore(core: &Arc<Core>, caller: &Caller, request: VolumeRestore) -> Result<ItemStream<BackupStep>, Refused> {
    core.authorize(caller, Action::RESTORE_BACKUPS, Object::Project(&request.into.project))?;
    core.authorize(caller, Action::READ_BACKUPS, Object::Project(&request.source.volume.project))?;

    Ok(spawn_steps(core, caller, move |core, caller, progress| async move {
        Box::pin(run_restore(&core, &caller, request, &progress)).await
    }))
}

async fn run_restore(
    core: &Core,
    caller: &Caller,
    request: VolumeRestore,
    progress: &ProgressSender,
) -> Result<(), Refused> {
    let state = core.read().await?;
    authorize_host_data(core, caller, &state, &request.into)?;
    authorize_host_data(core, caller, &state, &request.source.volume)?;

    let prepared = Box::pin(volume::prepare(core, caller, request)).await?;
    let service = state.services_using(&prepared.request.into).pop_first();
    let description = format!("restore of volume {}", prepared.request.into);
    audit::record_backup_request(core, caller, service.as_ref(), &description).await?;

    Box::pin(restore_volume(core, caller, &prepared, progress)).await
}

pub async fn download(
    core: &Core,
    caller: &Caller,
    source: BackupSource,
    mut client: Stream,
) -> Result<(), StreamError> {
    client.allow_long_pauses();
    let disconnected = client.closed();
    let result = tokio::select! {
        result = Box::pin(send_files(core, caller, source, &mut client)) => result,
        () = disconnected => return Ok(()),
    };

    match result {
        Ok(()) => client.finish().await,
        Err(refused) => client.respond(&Response::Refused(refused)).await,
    }
}

async fn send_files(core: &Core, caller: &Caller, source: BackupSource, client: &mut Stream) -> Result<(), Refused> {
    core.authorize(caller, Action::READ_BACKUPS, Object::Project(&source.volume.project))?;
    authorize_host_data(core, caller, &*core.read().await?, &source.volume)?;

    let backup = download::locate(core, caller, &source, None, None).await?;
    let description = format!("download of backup {} of {}", backup.snapshot.short_id(), source.volume);
    audit::record_backup_request(core, caller, None, &description).await?;

    let started = DownloadMessage::Started { snapshot: backup.snapshot.clone(), warnings: render(&backup.warnings) };
    client.send(&started).await.map_err(|error| operation_failed(error_chain(&error)))?;
    download::relay(core, &backup, source.path, client).await
}

/// Requires a cluster admin if the volume belongs to a service with host access, or was a directory of a host.
fn authorize_host_data(core: &Core, caller: &Caller, state: &State, volume: &VolumeName) -> Result<(), Refused> {
    host_access::authorize_volume_changes(core, caller, state, [volume])?;

    let kind = state.volume_kind(volume);
    let is_used = !state.services_using(volume).is_empty();
    if matches!(kind, VolumeKind::Host { .. }) && !is_used {
        core.authorize(caller, Action::CONTROL_HOST_SERVICE, Object::Cluster)?;
    }

    match kind.service() {
        Some(service) => {
            let owner = ServiceName::new(volume.project.clone(), service.clone());
            host_access::authorize_code_change(core, caller, state, &owner)
        }
        None => Ok(()),
    }
}
