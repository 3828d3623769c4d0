//! Why a service waits for a volume, and the commands that end the wait.

use orca_cluster::backup::restore::node::{RestoreSubject, restore_instructions, unreachable_node_instructions};
use orca_cluster::view::View;
use orca_model::backup::{Snapshot, VolumeName};
use orca_model::diagnosis::Code;
use orca_model::human::age;
use orca_model::id::ServiceName;
use orca_model::spec::Service;
use orca_model::state::{DeployedService, RolloutFailure, State};
use orca_model::volume::scan::Presence;
use orca_model::volume::{Location, VolumeRecord, VolumeStatus};

use crate::finding::Finding;

/// The failure of a rollout that cannot start a replica without this volume.
pub fn volume_failure(
    view: View<'_>,
    name: &ServiceName,
    volume: &VolumeName,
    record: &VolumeRecord,
) -> RolloutFailure {
    diagnose(view, name, volume, record).into_failure()
}

pub(crate) fn diagnose_unavailable(view: View<'_>, name: &ServiceName, deployed: &DeployedService) -> Option<Finding> {
    match view.state.unavailable_volume(name, deployed.spec()) {
        Some((volume, record)) => Some(diagnose(view, name, volume, record)),
        None => super::copies::diagnose_scattered(view, name, deployed),
    }
}

/// Explains that a node could not create a container because `location` does not exist. The volume's status in the
/// cluster state may not reflect that yet.
pub(crate) fn diagnose_not_found(view: View<'_>, name: &ServiceName, spec: &Service, location: &Location) -> Finding {
    match view.state.mounted_volumes(name, spec).find(|(_, record)| record.location == *location) {
        Some((volume, record)) => diagnose(view, name, volume, record),
        None => Finding::new(Code::VolumeMissing, format!("its node has no {location}"), "orca volume ls"),
    }
}

/// Adds the newest backup and the commands that restore it, if the service waits for a dead node that has its volume.
pub(crate) fn with_restore_advice(
    view: View<'_>,
    name: &ServiceName,
    deployed: &DeployedService,
    diagnosis: Finding,
) -> Finding {
    let state = view.state;
    let backed_up = state.mounted_volumes(name, deployed.spec()).find_map(|(volume, record)| {
        let node = state.nodes.get(&record.node).filter(|node| node.dead)?;
        Some((volume, node, state.backups.volumes.get(volume)?.last.as_ref()?))
    });
    let Some((volume, node, snapshot)) = backed_up.filter(|_| diagnosis.code == Code::NodeUnreachable) else {
        return diagnosis;
    };

    let dead_node = &node.name;
    let fix = match is_backup_unreachable(state, volume) {
        true => format!("bring {dead_node} back: no other node has the data or can read its backup"),
        false => unreachable_node_instructions(view, &RestoreSubject::of_mount(state, name, volume), dead_node),
    };
    Finding { fix: Some(fix), ..diagnosis }.with_observations([newest_backup(view, snapshot)])
}

/// Why the deletion of a copy of this volume fails, if it does.
pub(crate) fn diagnose_failed_deletion(view: View<'_>, volume: &VolumeName) -> Option<Finding> {
    let record = view.state.volumes.get(volume)?;
    let retained = record.retained.iter().map(|copy| (copy.node, copy.desired(record.id)));
    [(record.node, record.desired_current_copy())].into_iter().chain(retained).find_map(|(node, copy)| {
        let Presence::Undeletable(reason) = view.inventory.node_report(node)?.volumes.presence(&copy)? else {
            return None;
        };
        let cause = format!("volume {volume} cannot be deleted on {}: {reason}", view.state.node_name(node));
        let fix = "if the volume's data may be deleted, remove the container that uses it; Orca keeps trying";
        Some(Finding::new(Code::VolumeBusy, cause, fix))
    })
}

fn diagnose(view: View<'_>, name: &ServiceName, volume: &VolumeName, record: &VolumeRecord) -> Finding {
    let state = view.state;
    if record.status == VolumeStatus::Deleting {
        let fix = "wait until the deletion has finished; the service then starts with an empty volume";
        return diagnose_failed_deletion(view, volume).unwrap_or_else(|| {
            Finding::new(Code::VolumeMissing, format!("its volume {volume} is being deleted"), fix)
        });
    }

    if let Some(diagnosis) = super::copies::diagnose_wait(view, volume, record) {
        return diagnosis;
    }

    let node = state.node_name(record.node);
    let cause = match state.nodes.contains_key(&record.node) && record.status != VolumeStatus::Lost {
        true => format!("its volume {volume} is missing: {node} has no {}", record.location),
        false => format!("its volume {volume} was on a node that is no longer in the cluster"),
    };

    let restore = restore_advice(view, name, volume);
    let mut start_empty = format!("to start with an empty volume: orca volume rm {volume}");
    if state.is_lost_seed(volume) {
        start_empty = format!("to copy a directory of a Compose project again: orca deploy; {start_empty}");
    }
    let (backup, fix) =
        match (state.backups.volumes.get(volume).and_then(|backups| backups.last.as_ref()), &record.location) {
            (Some(last), _) => (newest_backup(view, last), format!("{restore}; or, {start_empty}")),
            (None, Location::Host(path)) if record.status == VolumeStatus::Missing => {
                ("no backup of it is recorded".to_owned(), format!("mount or restore {path} on {node}"))
            }
            (None, _) if state.settings.backup.is_some() => (
                "no backup of it is recorded, but the repository may have one".to_owned(),
                format!("orca backup list {name}, then {restore}; or, {start_empty}"),
            ),
            (None, _) => ("it has no backup".to_owned(), start_empty),
        };
    let diagnosis = Finding::new(Code::VolumeMissing, cause, fix).with_observations([backup]);
    super::copies::with_copy_advice(view, volume, record, diagnosis)
}

/// The steps that restore a volume of this service.
fn restore_advice(view: View<'_>, name: &ServiceName, volume: &VolumeName) -> String {
    let state = view.state;
    let subject = RestoreSubject::of_mount(state, name, volume);

    match state.settings.backup.as_ref().filter(|_| is_backup_unreachable(state, volume)) {
        Some(settings) => format!(
            "no remaining node has found its backup; mount or copy the lost node's {} on another node, then {}",
            settings.repository,
            subject.lost_node_command(state).unwrap_or_else(|| subject.command())
        ),
        None => restore_instructions(view, &subject),
    }
}

/// Whether the newest backup is in a repository directory that only dead or removed nodes could read.
fn is_backup_unreachable(state: &State, volume: &VolumeName) -> bool {
    state.backups.volumes.get(volume).is_some_and(|record| {
        let mut readers = record.readers.iter().filter_map(|node| state.nodes.get(node));
        !record.lost && !record.readers.is_empty() && readers.all(|node| node.dead)
    })
}

fn newest_backup(view: View<'_>, last: &Snapshot) -> String {
    let age = age(view.wall_time().since(last.at));
    format!("its newest backup is {}, from {} ({age} ago)", last.short_id(), last.at.format_utc_minute())
}
