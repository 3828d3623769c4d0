//! The decisions about backups: which are due, which node reads which volumes, and which services must stop for a
//! [`restore`]. Each backup, drill and restore runs as an [operation](crate::operation), and [`apply`] records its result.

pub(crate) mod apply;
pub mod drill_node;
pub mod image;
pub mod readers;
pub mod restore;

use std::time::Duration;

use orca_model::backup::{CopyConsistency, VolumeName};
use orca_model::collections::{SortedSet, StableSort as _};
use orca_model::id::{NodeId, ReplicaId, ServiceName};
use orca_model::report::replica::Phase;
use orca_model::spec::BackupSettings;
use orca_model::state::{PlacementState, State};
use orca_model::volume::VolumeStatus;

use crate::view::View;

/// The volumes of one service and of those that share a volume with it, which are copied at one instant.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Batch {
    pub service: ServiceName,
    pub node: NodeId,
    pub volumes: SortedSet<VolumeName>,
    pub consistency: CopyConsistency,
    pub pre_backup_commands: Vec<PreBackupCommand>,
    /// The longest time for which containers may be paused for the copy.
    pub pause: Duration,
    /// Whether every service that writes to the volumes accepts files that change while they are copied.
    pub allow_inconsistent: bool,
}

/// A command that runs before the volumes are read.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct PreBackupCommand {
    pub service: ServiceName,
    /// Absent if no replica is running.
    pub replica: Option<ReplicaId>,
    pub command: Vec<String>,
}

/// Why a service cannot be backed up or restored.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum BackupBlocker {
    #[error("there is no service {0}")]
    NoService(ServiceName),
    #[error("{0} has no volume with backups enabled")]
    NoVolume(ServiceName),
    #[error("{0} has never run, so its volumes do not exist yet")]
    NeverPlaced(ServiceName),
    #[error("{0} is being rolled out")]
    RolloutInProgress(ServiceName),
    #[error("the node with the volumes of {0} is no longer in the cluster")]
    NoNode(ServiceName),
    #[error("{0} cannot be restored on another node, because it has no record yet or is excluded from backups")]
    Immovable(VolumeName),
    #[error("{0} would stay on its node, and it belongs to a service that shares a volume with this one")]
    SharedVolume(VolumeName),
}

/// The volumes to back up that exist or have existed, and their node.
fn placed_volumes(state: &State, name: &ServiceName) -> Option<(NodeId, SortedSet<VolumeName>)> {
    let has_run = state.placements_of(name).next().is_some();
    let mut volumes = state.backed_up_volumes(name);
    volumes.retain(|volume| volume_node(state, volume).is_some() && (has_run || !is_new(state, volume)));
    let node = volume_node(state, volumes.iter().min_by_key(|volume| state.backup_skip_reason(volume).is_some())?)?;
    Some((node, volumes))
}

/// The node that stores this volume.
fn volume_node(state: &State, volume: &VolumeName) -> Option<NodeId> {
    state.node_of_volume(&volume.project, &volume.volume)
}

/// Whether the volume has a record, but its node has not created it yet.
fn is_new(state: &State, volume: &VolumeName) -> bool {
    state.volumes.get(volume).is_some_and(|record| record.status == VolumeStatus::New)
}

/// The batches of all services, or the one that has this service's volumes.
pub fn batches(view: View<'_>, only: Option<&ServiceName>) -> Result<Vec<Batch>, BackupBlocker> {
    let state = view.state;
    // A service with a local image has something to back up, even without a batch.
    if let Some(name) = only.filter(|_| state.backed_up_images(only).is_empty()) {
        state.services.get(name).ok_or_else(|| BackupBlocker::NoService(name.clone()))?;
        if state.backed_up_volumes(name).is_empty() {
            return Err(BackupBlocker::NoVolume(name.clone()));
        }
        placed_volumes(state, name).ok_or_else(|| BackupBlocker::NeverPlaced(name.clone()))?;
    }

    let is_selected = |name: &ServiceName| only.is_none_or(|only| only == name);
    let mut services: Vec<_> = state.services.iter().collect();
    services.retain(|(name, deployed)| deployed.removal.is_none() || only == Some(*name));
    services.stable_sort_by_key(|(_, deployed)| deployed.spec().pre_backup_command().is_none());
    let mut groups: Vec<(Vec<&ServiceName>, NodeId, SortedSet<VolumeName>)> = Vec::new();

    for (name, _) in services {
        let Some((node, mut volumes)) = placed_volumes(state, name) else { continue };
        let mut names = vec![name];
        let (sharing, others): (Vec<_>, _) =
            groups.into_iter().partition(|(_, _, grouped)| !grouped.is_disjoint(&volumes));
        groups = others;
        for (group_names, _, group_volumes) in sharing {
            names.extend(group_names);
            volumes.extend(group_volumes);
        }
        names.stable_sort();
        groups.push((names, node, volumes));
    }

    groups.retain(|(names, _, volumes)| !volumes.is_empty() && names.iter().any(|name| is_selected(name)));
    let mut batches: Vec<_> =
        groups.into_iter().map(|(names, node, volumes)| batch(view, &names, node, volumes)).collect();
    batches.stable_sort_by(|batch, other| (batch.node, &batch.service).cmp(&(other.node, &other.service)));
    Ok(batches)
}

/// Services that have a volume whose data was lost with all nodes and is not restored yet.
pub fn services_without_data(state: &State) -> Vec<ServiceName> {
    let affected = state.services.iter().filter(|(name, _)| {
        state
            .volumes_of(name)
            .into_iter()
            .chain(state.read_only_volumes(name))
            .any(|volume| state.backups.volumes.get(&volume).is_some_and(|record| record.lost))
    });
    affected.map(|(name, _)| name.clone()).collect()
}

/// The volumes of a service that a restore can bring back without replacing any data. Diverged copies are data.
pub fn volumes_without_data(state: &State, service: &ServiceName) -> SortedSet<VolumeName> {
    let mut volumes = state.backed_up_volumes(service);
    volumes.retain(|volume| {
        state.volumes.get(volume).is_some_and(|record| {
            matches!(record.status, VolumeStatus::Lost | VolumeStatus::Missing) && !record.copy_history.is_blocked
        })
    });
    volumes
}

/// Removes volumes from their batches, and returns them with their services.
pub fn exclude_volumes(
    batches: &mut Vec<Batch>,
    is_excluded: impl Fn(&VolumeName) -> bool,
) -> Vec<(ServiceName, VolumeName)> {
    let mut excluded = Vec::new();
    for batch in batches.iter_mut() {
        let (removed, remaining): (SortedSet<_>, _) =
            std::mem::take(&mut batch.volumes).into_iter().partition(&is_excluded);
        batch.volumes = remaining;
        excluded.extend(removed.into_iter().map(|volume| (batch.service.clone(), volume)));
    }

    batches.retain(|batch| !batch.volumes.is_empty());
    excluded
}

fn batch(view: View<'_>, names: &[&ServiceName], node: NodeId, volumes: SortedSet<VolumeName>) -> Batch {
    let state = view.state;
    let members: Vec<_> = names.iter().filter_map(|name| Some((*name, state.services.get(name)?))).collect();
    let pause = members.iter().filter_map(|(_, deployed)| deployed.spec().backup.as_ref()?.pause).min();
    let pause =
        pause.or(state.settings.backup.as_ref().and_then(|settings| settings.pause)).unwrap_or(BackupSettings::PAUSE);
    let mut writers = members.iter().filter(|(name, _)| !state.volumes_of(name).is_empty());
    let allow_inconsistent =
        writers.all(|(_, deployed)| deployed.spec().backup.as_ref().is_some_and(|backup| backup.allow_inconsistent));
    let service = names[0].clone();
    let is_read_only = names.iter().all(|name| state.volumes_of(name).is_empty());
    if is_read_only || are_volumes_unused(state, &volumes) {
        return Batch {
            service,
            node,
            volumes,
            consistency: CopyConsistency::AtRest,
            pre_backup_commands: Vec::new(),
            pause,
            allow_inconsistent,
        };
    }

    let before = members.into_iter().filter(|(_, deployed)| !deployed.stopped).filter_map(|(name, deployed)| {
        let command = deployed.spec().pre_backup_command()?.to_vec();
        Some(PreBackupCommand { service: name.clone(), replica: running_replica(view, name, node), command })
    });

    let before: Vec<_> = before.collect();
    let copied = if before.is_empty() { CopyConsistency::InUse } else { CopyConsistency::Prepared };
    Batch { service, node, volumes, consistency: copied, pre_backup_commands: before, pause, allow_inconsistent }
}

/// A running replica on this node, a ready one if possible.
fn running_replica(view: View<'_>, name: &ServiceName, node: NodeId) -> Option<ReplicaId> {
    let placed = view.state.placements_of(name);
    let serving = placed.filter(|(_, placement)| placement.state == PlacementState::Serve && placement.node == node);
    let running = serving.filter_map(|(id, _)| {
        let phase = view.inventory.replica(node, id)?.phase;
        matches!(phase, Phase::Starting | Phase::Ready | Phase::Unready).then_some((phase != Phase::Ready, id))
    });
    running.min().map(|(_, id)| id)
}

/// Whether no current or pending container uses any of these volumes.
pub fn are_volumes_unused(state: &State, volumes: &SortedSet<VolumeName>) -> bool {
    services_using_any(state, volumes).iter().all(|name| state.placements_of(name).next().is_none())
}

/// The services that mount any of these volumes.
fn services_using_any(state: &State, volumes: &SortedSet<VolumeName>) -> SortedSet<ServiceName> {
    volumes.iter().flat_map(|volume| state.services_using(volume)).collect()
}
