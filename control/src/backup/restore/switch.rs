//! Makes the staged data of a restore current, and retains the data that it replaces.

use std::time::Duration;

use orca_cluster::backup::restore::{REPLACED_DATA_RETENTION, Restore};
use orca_model::backup::{Snapshot, VolumeName};
use orca_model::collections::SortedMap;
use orca_model::command::Command;
use orca_model::id::NodeId;
use orca_model::state::State;
use orca_model::time::Timestamp;
use orca_model::volume::command::{NewCopy, VolumeUpdate};
use orca_model::volume::label::CopyId;
use orca_model::volume::{Location, RetainedReason, VolumeStatus};
use orca_wire::message::backup::{Access, BackupTask};
use orca_wire::message::client::Refused;

use crate::auth::Caller;
use crate::backup::{TaskError, call_node_for};
use crate::clock::now;
use crate::core::Core;
use crate::operation::StepContext;

/// How long services may take to stop for a restore, including draining.
pub(super) const STOP_TIMEOUT: Duration = Duration::from_secs(15 * 60);

/// The reason why staged data did not replace the volumes.
#[derive(Debug, thiserror::Error)]
pub(super) enum ReplaceError {
    #[error(transparent)]
    Task(#[from] TaskError),
    #[error("{}", .0.message)]
    Refused(Refused),
    #[error("a container is still using a volume after {} minutes", STOP_TIMEOUT.as_secs() / 60)]
    StillInUse,
}

/// Restored data that is ready to replace the volumes.
#[derive(Default)]
pub(super) struct StagedData {
    pub snapshots: Vec<Snapshot>,
    /// The location of the restored copy of each volume.
    /// Empty if the cluster state has no records of the volumes: the node then keeps the data beside them.
    pub locations: SortedMap<VolumeName, Location>,
}

/// Makes the staged data current. `state` is the one that it was staged for. Returns notices for the user.
pub(super) async fn replace_volumes(
    context: &StepContext<'_>,
    caller: &Caller,
    state: &State,
    plan: &Restore,
    staged: &StagedData,
    access: &Access,
) -> Result<Vec<String>, ReplaceError> {
    let core = context.core;
    let node = plan.node;
    if staged.locations.is_empty() {
        call_node_for(context, node, access, BackupTask::Swap { volumes: plan.volumes.clone() }).await.finish().await?;
        return Ok(Vec::new());
    }

    let expires = now() + REPLACED_DATA_RETENTION;
    let mut docker_volumes = SortedMap::<VolumeName, NewCopy>::new();
    let mut host_directories = SortedMap::<VolumeName, NewCopy>::new();
    let mut new_volumes = SortedMap::new();
    let mut creations = Vec::new();
    let mut copies_to_commit = Vec::new();
    let mut retention_notices = Vec::new();
    for (volume, staged_location) in &staged.locations {
        let Some(record) = state.current_volume(volume) else {
            creations.push(VolumeUpdate::Create { volume: volume.clone(), node, location: staged_location.clone() });
            copies_to_commit.push((staged_location.clone(), None));
            continue;
        };

        let generation = record.generation;
        if plan.required.contains(volume) {
            new_volumes
                .insert(volume.clone(), NewCopy { generation, location: staged_location.clone(), previous: None });
            copies_to_commit.push((staged_location.clone(), None));
        } else {
            let copy =
                NewCopy { generation, location: record.location.clone(), previous: Some(staged_location.clone()) };
            copies_to_commit.push((staged_location.clone(), Some(record.location.clone())));
            // Orca never deletes a host directory, so it announces no expiry for one.
            let (switched, until) = match staged_location {
                Location::Docker(_) => {
                    (&mut docker_volumes, format!("{}; `orca volume ls` lists it", expires.format_utc_minute()))
                }
                Location::Host(_) => (&mut host_directories, "you delete it".to_owned()),
            };
            switched.insert(volume.clone(), copy);
            retention_notices
                .push(format!("the replaced data of {volume} is kept in the {staged_location} until {until}"));
        }
    }

    retention_notices.extend(undo_notice(state, plan, staged));

    // The replaced data is recorded before it moves, and a new copy after it is permanent, so a crash loses neither.
    switch_copies(core, caller, node, docker_volumes, RetainedReason::Restored, Some(expires)).await?;
    switch_copies(core, caller, node, host_directories, RetainedReason::Restored, None).await?;
    call_node_for(context, node, access, BackupTask::Commit { copies: copies_to_commit }).await.finish().await?;
    switch_copies(core, caller, node, new_volumes, RetainedReason::Superseded, None).await?;
    for creation in creations {
        core.propose(caller, Command::Volume(creation)).await.map_err(ReplaceError::Refused)?;
    }

    retention_notices.extend(plan.overridden_pin_notices(&core.raft.state()));
    Ok(retention_notices)
}

/// The command that returns to the replaced data. A host directory cannot be selected under another path.
fn undo_notice(state: &State, plan: &Restore, staged: &StagedData) -> Option<String> {
    let mut ids = Vec::new();
    for (volume, staged_location) in &staged.locations {
        let record = state.volumes.get(volume).filter(|record| record.status == VolumeStatus::Ready);
        let Some(record) = record else { continue };
        if plan.required.contains(volume) {
            ids.push(CopyId::new(record.node, &record.location).to_string());
        } else if let Location::Docker(_) = staged_location {
            ids.push(CopyId::new(plan.node, staged_location).to_string());
        }
    }

    (!ids.is_empty()).then(|| format!("to undo the restore: orca volume use {}", ids.join(" ")))
}

/// Records these copies as the current ones. The previous ones are retained for `reason`.
async fn switch_copies(
    core: &Core,
    caller: &Caller,
    node: NodeId,
    copies: SortedMap<VolumeName, NewCopy>,
    reason: RetainedReason,
    expires: Option<Timestamp>,
) -> Result<(), ReplaceError> {
    if copies.is_empty() {
        return Ok(());
    }
    let update = VolumeUpdate::Switch { node, copies, reason, expires };
    core.propose(caller, Command::Volume(update)).await.map(drop).map_err(ReplaceError::Refused)
}
