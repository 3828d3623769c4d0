//! Protects data from an automatic update. A new image may migrate the data of its service or of a dependency, which a
//! rollback does not undo, so an update needs a complete backup of both.

use orca_model::backup::{Snapshot, VolumeName};
use orca_model::collections::{SortedMap, SortedSet};
use orca_model::command::put::PutServices;
use orca_model::command::{Command, Entry};
use orca_model::event::Actor;
use orca_model::id::{Label, ServiceName};
use orca_model::spec::{Service, VolumeSource};
use orca_model::state::State;
use orca_model::time::Timestamp;
use orca_model::volume::host_directory::is_system_path;

use crate::image::update::ProjectServices;
use crate::state_change::Apply as _;
use crate::warning::Warning;

/// Why an update has no backup of some data.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum BackupError {
    #[error(
        "{0} has data, and the cluster has no backup repository; add `[backup]` to cluster.toml, or set `backup = \
         false` for the volumes that an update does not need"
    )]
    NoRepository(ServiceName),
    #[error(
        "the data of {service} at {path} is not backed up; set `backup` for that volume to true, or to false if an \
         update does not need it"
    )]
    NotBackedUp { service: ServiceName, path: String },
    #[error("the backup has no complete copy of {0}")]
    Incomplete(VolumeName),
}

/// The volumes that must be backed up before an update of these services, for each service that has any.
pub fn required_backups<'a>(
    state: &State,
    project: &ProjectServices<'_>,
    updated: impl Iterator<Item = &'a Label>,
) -> Result<SortedMap<ServiceName, SortedSet<VolumeName>>, BackupError> {
    let mut affected = SortedSet::new();
    for label in updated {
        affected.insert(project.name(label));
        affected.extend(project.dependencies(label).keys().map(|dependency| project.name(dependency)));
    }

    let mut backups = SortedMap::new();
    for name in affected {
        let volumes = required_volumes(state, &name, state.services[&name].spec())?;
        if !volumes.is_empty() {
            backups.insert(name, volumes);
        }
    }
    Ok(backups)
}

/// The volumes that a service writes, except those that its file excludes from backups.
fn required_volumes(state: &State, name: &ServiceName, spec: &Service) -> Result<SortedSet<VolumeName>, BackupError> {
    if spec.has_backups_disabled() {
        return Ok(SortedSet::new());
    }

    let written = state.volumes_of(name);
    let mut volumes = state.backed_up_volumes(name);
    volumes.retain(|volume| written.contains(volume));

    let uncovered = spec.volumes.iter().find(|mount| {
        let is_system = matches!(&mount.source, VolumeSource::Host(path) if is_system_path(path));
        let has_data = !mount.read_only && !is_system && !spec.container.ephemeral_paths.contains(&mount.path);
        has_data && mount.backup != Some(false) && !mount.is_backed_up()
    });
    if let Some(mount) = uncovered {
        return Err(BackupError::NotBackedUp { service: name.clone(), path: mount.path.clone() });
    }
    if !volumes.is_empty() && state.settings.backup.is_none() {
        return Err(BackupError::NoRepository(name.clone()));
    }
    Ok(volumes)
}

/// Checks that a backup has a complete snapshot of each volume. Returns the ID of one, which selects all in a restore.
pub fn confirm_backup(volumes: &SortedSet<VolumeName>, snapshots: &[Snapshot]) -> Result<Option<String>, BackupError> {
    let mut id = None;
    for volume in volumes {
        let snapshot = snapshots.iter().find(|snapshot| snapshot.volume == *volume && !snapshot.is_incomplete());
        id = Some(snapshot.ok_or_else(|| BackupError::Incomplete(volume.clone()))?.short_id().to_owned());
    }
    Ok(id)
}

/// The services of a deploy's project whose updates would all be cancelled.
pub fn plan_warnings(state: &State, put: &PutServices) -> Vec<Warning> {
    let applies = |spec: &Service| spec.auto_update.as_ref().is_some_and(|settings| settings.apply);
    let has_updates = put.services.values().any(applies)
        || ProjectServices::of(state, &put.project).iter().any(|(_, deployed)| applies(deployed.spec()));
    if !has_updates {
        return Vec::new();
    }

    let mut after = state.clone();
    let command = Command::PutServices(put.clone());
    after.apply(0, Entry { at: Timestamp::default(), actor: Actor::Orca, source: None, command });

    let project = ProjectServices::of(&after, &put.project);
    let updated = project.iter().filter(|(_, deployed)| applies(deployed.spec()));
    let warnings = updated.filter_map(|(label, deployed)| {
        let update = project.update(deployed.spec(), [label.clone()].into(), None);
        let cause = required_backups(&after, &project, update.services.keys()).err()?.to_string();
        Some(Warning::UpdatesCancelled { service: project.name(label), cause })
    });
    warnings.collect()
}
