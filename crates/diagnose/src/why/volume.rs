//! Why a service waits for a volume, and the commands that end the wait.

use orca_cluster::view::View;
use orca_model::backup::{Snapshot, VolumeName};
use orca_model::diagnosis::{Code, Diagnosis};
use orca_model::human::age;
use orca_model::id::ServiceName;
use orca_model::spec::Service;
use orca_model::state::{Availability, DeployedService, RolloutFailure};
use orca_model::volume::scan::Presence;
use orca_model::volume::{Location, VolumeRecord, VolumeStatus};

/// The failure of a rollout that cannot start a replica without this volume.
pub fn volume_failure(
    view: View<'_>,
    name: &ServiceName,
    volume: &VolumeName,
    record: &VolumeRecord,
) -> RolloutFailure {
    let Diagnosis { cause, evidence, fix, .. } = diagnose(view, name, volume, record);
    RolloutFailure { cause, evidence, fix, is_user_requested: false }
}

pub(super) fn diagnose_unavailable(
    view: View<'_>,
    name: &ServiceName,
    deployed: &DeployedService,
) -> Option<Diagnosis> {
    let (volume, record) = view.state.unavailable_volume(name, deployed.spec())?;
    Some(diagnose(view, name, volume, record))
}

/// Explains that a node could not create a container because `location` does not exist. The volume's status in the
/// cluster state may not reflect that yet.
pub(super) fn diagnose_not_found(view: View<'_>, name: &ServiceName, spec: &Service, location: &Location) -> Diagnosis {
    match view.state.mounted_volumes(name, spec).find(|(_, record)| record.location == *location) {
        Some((volume, record)) => diagnose(view, name, volume, record),
        None => Diagnosis::new(Code::VolumeMissing, format!("its node has no {location}"), "orca volume ls"),
    }
}

/// Adds the newest backup and the commands that restore it, if the service waits for a dead node that has its volume.
pub(super) fn with_restore_advice(
    view: View<'_>,
    name: &ServiceName,
    deployed: &DeployedService,
    diagnosis: Diagnosis,
) -> Diagnosis {
    let state = view.state;
    let backed_up = state.mounted_volumes(name, deployed.spec()).find_map(|(volume, record)| {
        let node = state.nodes.get(&record.node).filter(|node| node.dead)?;
        Some((node, state.backups.volumes.get(volume)?.last.as_ref()?))
    });
    let Some((node, snapshot)) = backed_up.filter(|_| diagnosis.code == Code::NodeUnreachable) else {
        return diagnosis;
    };

    let dead_node = &node.name;
    let target = restore_target(view, name);
    let fix = format!(
        "bring {dead_node} back; only if it is lost: orca node rm {dead_node} --force, then orca backup restore \
         {name} --node {target}"
    );
    Diagnosis { fix: Some(fix), ..diagnosis }.with_observations([newest_backup(view, snapshot)])
}

/// Why the deletion of a copy of this volume fails, if it does.
pub(super) fn diagnose_failed_deletion(view: View<'_>, volume: &VolumeName) -> Option<Diagnosis> {
    let record = view.state.volumes.get(volume)?;
    let retained = record.retained.iter().map(|copy| (copy.node, copy.desired(record.id)));
    [(record.node, record.desired_current_copy())].into_iter().chain(retained).find_map(|(node, copy)| {
        let Presence::Undeletable(reason) = view.inventory.node_report(node)?.volumes.presence(&copy)? else {
            return None;
        };
        let cause = format!("volume {volume} cannot be deleted on {}: {reason}", view.state.node_name(node));
        let fix = "if the volume's data may be deleted, remove the container that uses it; Orca keeps trying";
        Some(Diagnosis::new(Code::VolumeBusy, cause, fix))
    })
}

fn diagnose(view: View<'_>, name: &ServiceName, volume: &VolumeName, record: &VolumeRecord) -> Diagnosis {
    let state = view.state;
    if record.status == VolumeStatus::Deleting {
        let fix = "wait until the deletion has finished; the service then starts with an empty volume";
        return diagnose_failed_deletion(view, volume).unwrap_or_else(|| {
            Diagnosis::new(Code::VolumeMissing, format!("its volume {volume} is being deleted"), fix)
        });
    }

    let (cause, node) = match state.nodes.get(&record.node).filter(|_| record.status != VolumeStatus::Lost) {
        Some(node) => {
            (format!("its volume {volume} is missing: {} has no {}", node.name, record.location), node.name.as_str())
        }
        None => {
            (format!("its volume {volume} was on a node that is no longer in the cluster"), restore_target(view, name))
        }
    };

    let restore = format!("orca backup restore {name} --node {node}");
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
    Diagnosis::new(Code::VolumeMissing, cause, fix).with_observations([backup])
}

/// The name of a node that can take the restored volumes, or a placeholder.
fn restore_target<'a>(view: View<'a>, name: &ServiceName) -> &'a str {
    let state = view.state;
    let usable = state.nodes.values().filter(|node| !node.dead && node.availability == Availability::Serve);
    let pinned = state.services.get(name).and_then(|deployed| deployed.spec().placement.node.as_ref());
    usable.min_by_key(|node| Some(&node.name) != pinned).map_or("NODE", |node| node.name.as_str())
}

fn newest_backup(view: View<'_>, last: &Snapshot) -> String {
    let age = age(view.wall_time().since(last.at));
    format!("its newest backup is {}, from {} ({age} ago)", last.short_id(), last.at.format_utc_minute())
}
