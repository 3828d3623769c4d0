//! Finds the data that would be lost with its node: volumes without a backup, or with one that no other node can read.
//!
//! These are notes, not health findings: nothing is failing, so they send no notification. Only backups without a saved
//! key fail `orca doctor`, because the user has asked for protection and would believe that it exists.

use std::time::Duration;

use orca_model::backup::VolumeName;
use orca_model::backup::status::UnprotectedVolume;
use orca_model::collections::{SortedMap, SortedSet};
use orca_model::diagnosis::finding::Finding;
use orca_model::id::ServiceName;
use orca_model::spec::BackupSettings;
use orca_model::spec::cron::last_before;
use orca_model::state::State;
use orca_model::state::backup::declared_name;
use orca_model::time::Timestamp;
use orca_model::volume::{VolumeRecord, VolumeStatus};

/// The time that a scheduled backup may take before it counts as missed.
const BACKUP_DURATION_MAX: Duration = Duration::from_secs(60 * 60);
/// The age from which a backup is no protection if no schedule will replace it.
const UNSCHEDULED_AGE_MAX: Duration = Duration::from_secs(48 * 60 * 60);
const NO_RECOVERY_FILE: &str = "no-recovery-file";
const KEY_CAUSE: &str = "the cluster has the only key of its backups, so they would be lost with it";
const KEY_FIX: &str = "on a machine that is not a node, run `orca backup key --recovery-file FILE`";
const ACCEPT_NO_BACKUP: &str = "to accept the risk, set `enabled = false` in [service.backup]";

/// A backup from before this time has missed two scheduled runs.
pub fn overdue_before(state: &State, now: Timestamp) -> Option<Timestamp> {
    let schedule = state.backup_schedule()?;
    last_before(schedule, last_before(schedule, now - BACKUP_DURATION_MAX)?)
}

/// The unprotected volumes of a service. A preview has none, because its data is temporary.
pub fn unprotected_volumes(state: &State, service: &ServiceName, now: Timestamp) -> Vec<UnprotectedVolume> {
    let Some(deployed) = state.services.get(service) else { return Vec::new() };
    let spec = deployed.spec();
    if spec.has_backups_disabled() || deployed.removal.is_some() || state.previews.contains_key(&service.project) {
        return Vec::new();
    }

    let accepted = spec.volumes.iter().filter(|volume| volume.backup == Some(false));
    let accepted: SortedSet<VolumeName> = accepted.map(|volume| declared_name(service, &volume.source)).collect();
    let mut volumes = state.backed_up_volumes(service);
    volumes.extend(state.volumes_of(service));
    volumes.extend(state.read_only_volumes(service));

    volumes.difference(&accepted).filter_map(|volume| check_volume(state, service, volume, now)).collect()
}

/// One note for each cause, which names all of its volumes.
pub fn doctor_notes(state: &State, now: Timestamp) -> Vec<Finding> {
    let mut volumes_by_cause: SortedMap<(String, String), SortedSet<String>> = SortedMap::new();
    for service in state.services.keys() {
        for UnprotectedVolume { volume, code, cause, fix } in unprotected_volumes(state, service, now) {
            if code == NO_RECOVERY_FILE {
                continue;
            }
            volumes_by_cause.entry((cause, fix)).or_default().insert(volume.to_string());
        }
    }

    let notes = volumes_by_cause.into_iter().map(|((cause, fix), volumes)| {
        Finding::note("unprotected data", format!("{}: {cause}", Vec::from_iter(volumes).join(", ")), fix)
    });
    let missing_key =
        state.needs_recovery_file(&state.settings).then(|| Finding::failed("recovery file", KEY_CAUSE, KEY_FIX));
    missing_key.into_iter().chain(notes).collect()
}

fn check_volume(
    state: &State,
    service: &ServiceName,
    volume: &VolumeName,
    now: Timestamp,
) -> Option<UnprotectedVolume> {
    // Any other status means that there is no data yet, or that it is already reported as lost.
    let record = state.volumes.get(volume).filter(|record| record.status == VolumeStatus::Ready)?;

    let Some(settings) = &state.settings.backup else {
        let cause = "no backup exists, because the cluster has no repository".to_owned();
        let fix = format!("add [backup] to cluster.toml; {ACCEPT_NO_BACKUP}");
        return Some(unprotected(volume, "no-repository", cause, fix));
    };

    if !state.services_using(volume).iter().any(|user| state.backed_up_volumes(user).contains(volume)) {
        let cause = "a host directory is not backed up by default".to_owned();
        let fix = "set `backup = true` on the volume; to accept the risk, set `backup = false`".to_owned();
        return Some(unprotected(volume, "excluded", cause, fix));
    }

    if !has_backup(state, volume, record) {
        let cause = format!("no backup exists in {} yet", settings.repository);
        return Some(unprotected(volume, "no-backup", cause, format!("run `orca backup create {service}`")));
    }

    let last = state.backups.volumes.get(volume)?.last.as_ref()?;
    let oldest = overdue_before(state, now).unwrap_or(now - UNSCHEDULED_AGE_MAX);
    if last.at < oldest {
        let cause = format!("the newest backup is from {}", last.at.format_utc_minute());
        return Some(unprotected(volume, "old-backup", cause, format!("run `orca backup create {service}`")));
    }

    if state.needs_recovery_file(&state.settings) {
        return Some(unprotected(volume, NO_RECOVERY_FILE, KEY_CAUSE.to_owned(), KEY_FIX.to_owned()));
    }

    (!settings.allow_local && is_backup_local(state, settings, volume, record)).then(|| {
        let cause = format!(
            "no other node has found the backup in {}, so it may exist only on {}",
            settings.repository,
            state.node_name(record.node)
        );
        let fix = "use a bucket on another machine, or mount one share there on every node, and run `orca backup \
                   create`; if the backups survive the node anyway, set `allow_local = true` in [backup]";
        unprotected(volume, "local-backup", cause, fix.to_owned())
    })
}

fn unprotected(volume: &VolumeName, code: &str, cause: String, fix: String) -> UnprotectedVolume {
    UnprotectedVolume { volume: volume.clone(), code: code.to_owned(), cause, fix }
}

/// Whether the current repository has a backup of this volume, and not only of an earlier one with its name.
fn has_backup(state: &State, volume: &VolumeName, record: &VolumeRecord) -> bool {
    let last = state.backups.volumes.get(volume).and_then(|backups| backups.last.as_ref());
    let is_repository_written = !state.backups.written_repositories.is_empty();
    is_repository_written && last.is_some_and(|last| last.volume_id().is_none_or(|id| id == record.id))
}

fn is_backup_local(state: &State, settings: &BackupSettings, volume: &VolumeName, record: &VolumeRecord) -> bool {
    if !settings.repository.is_directory() {
        return settings.repository.is_loopback();
    }

    let mut readers = state.backups.volumes.get(volume).into_iter().flat_map(|backups| &backups.readers);
    !readers.any(|reader| *reader != record.node && state.nodes.contains_key(reader))
}

#[cfg(test)]
mod tests;
