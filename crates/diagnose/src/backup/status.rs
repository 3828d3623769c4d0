//! The status of a volume's backups.

use orca_model::backup::state::StateBackup;
use orca_model::backup::status::{ImageBackups, StateBackups, VolumeBackup, VolumeBackups};
use orca_model::backup::{Record, Snapshot, VolumeName};
use orca_model::collections::{SortedMap, StableSort as _};
use orca_model::id::ServiceName;
use orca_model::spec::VolumeSource;
use orca_model::state::backup::declared_name;
use orca_model::state::{DeployedService, State};

fn volume_backup(state: &State, volume: VolumeName) -> VolumeBackup {
    let prepared = owners(state, &volume).any(|(_, deployed)| deployed.spec().pre_backup_command().is_some());
    let skipped = skip_reason(state, &volume);
    let mut record = state.backups.volumes.get(&volume).cloned().unwrap_or_default();
    record.failure = record.failure.filter(|_| skipped.is_none());
    VolumeBackup { volume, has_pre_backup_command: prepared, skip_reason: skipped, record }
}

fn skip_reason(state: &State, volume: &VolumeName) -> Option<String> {
    if owners(state, volume).any(|(name, _)| state.backed_up_volumes(name).contains(volume)) {
        return None;
    }
    let (name, deployed) = owners(state, volume).next()?;
    if deployed.spec().has_backups_disabled() {
        return Some("its service has `enabled = false` in [service.backup]".to_owned());
    }

    let declared = deployed.spec().volumes.iter().find(|mount| declared_name(name, &mount.source) == *volume)?;
    Some(match (&declared.source, declared.backup) {
        (VolumeSource::Nfs(export), _) => format!("{export} is an NFS export; back it up on its server"),
        (VolumeSource::Host(host), None) => format!("{host} is a host path; set `backup = true` on the volume"),
        (VolumeSource::Host(host), Some(true)) => format!("{host} is not a directory that only one replica writes to"),
        (VolumeSource::Host(_), Some(false)) | (VolumeSource::Named(_), _) => "it has `backup = false`".to_owned(),
    })
}

/// The volumes that a service writes to or that have no writer, and its writable host paths even if they have no record.
fn data_volumes(state: &State, name: &ServiceName, deployed: &DeployedService) -> Vec<VolumeName> {
    let mut volumes = state.volumes_of(name);
    volumes.extend(state.read_only_volumes(name));
    for volume in deployed.spec().volumes.iter().filter(|volume| !volume.read_only) {
        let declared = declared_name(name, &volume.source);
        if !volumes.contains(&declared) {
            volumes.push(declared);
        }
    }
    volumes
}

fn owners<'a>(
    state: &'a State,
    volume: &'a VolumeName,
) -> impl Iterator<Item = (&'a ServiceName, &'a DeployedService)> {
    let in_project = state.services.iter().filter(move |(name, _)| name.project == volume.project);
    in_project.filter(move |(name, deployed)| data_volumes(state, name, deployed).contains(volume))
}

/// The backup status of one service. Empty if the cluster has no backups configured.
pub fn of_service(state: &State, name: &ServiceName, deployed: &DeployedService) -> Vec<VolumeBackup> {
    if state.settings.backup.is_none() {
        return Vec::new();
    }
    data_volumes(state, name, deployed).into_iter().map(|volume| volume_backup(state, volume)).collect()
}

/// Every volume that is backed up or has snapshots in the repository.
pub fn all(state: &State, snapshots: Vec<Snapshot>) -> Vec<VolumeBackups> {
    let volumes = state.services.keys().flat_map(|name| state.backed_up_volumes(name));
    let mut by_volume: SortedMap<VolumeName, Vec<Snapshot>> = volumes.map(|volume| (volume, Vec::new())).collect();
    for snapshot in snapshots {
        by_volume.entry(snapshot.volume.clone()).or_default().push(snapshot);
    }

    let statuses = by_volume.into_iter().map(|(volume, mut snapshots)| {
        snapshots.stable_sort_by_key(|snapshot| std::cmp::Reverse(snapshot.recency()));
        snapshots.dedup_by(|snapshot, other| snapshot.id == other.id);
        VolumeBackups {
            backup: volume_backup(state, volume.clone()),
            services: owners(state, &volume).map(|(name, _)| name.clone()).collect(),
            node: state.node_of_volume(&volume.project, &volume.volume).map(|node| state.node_name(node)),
            snapshots,
            recoverable: Vec::new(),
        }
    });
    statuses.collect()
}

/// The local images that backups include, each with the services for which `is_visible` holds.
pub fn images(state: &State, is_visible: impl Fn(&ServiceName) -> bool) -> Vec<ImageBackups> {
    let images = state.backed_up_images(None).into_values().map(|image| ImageBackups {
        record: state.backups.images.get(&image.content).cloned().unwrap_or_default(),
        services: image.services.into_iter().filter(&is_visible).collect(),
        image: image.name,
        content: image.content,
    });
    images.filter(|image| !image.services.is_empty()).collect()
}

/// The state backups of this cluster, followed by those of every other cluster in the repository.
pub fn states(state: &State, backups: Vec<StateBackup>) -> Vec<StateBackups> {
    let name = state.backup_host();
    let mut by_cluster: SortedMap<String, Vec<StateBackup>> = SortedMap::new();
    for backup in backups {
        by_cluster.entry(backup.cluster.clone()).or_default().push(backup);
    }

    let own_backups = by_cluster.remove(&name).unwrap_or_default();
    let others = by_cluster.into_iter().map(|(cluster, backups)| (cluster, Record::default(), backups));
    let all = [(name, state.backups.state.clone(), own_backups)].into_iter().chain(others);
    let statuses = all.map(|(cluster, record, mut backups)| {
        backups.stable_sort_by_key(|backup| std::cmp::Reverse(backup.at));
        backups.dedup_by_key(|backup| backup.at);
        StateBackups { cluster, record, backups }
    });
    statuses.collect()
}
