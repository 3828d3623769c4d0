//! The refusals of a restore, each with a next step that names real services, volumes and nodes.

use orca_cluster::backup::BackupBlocker;
use orca_cluster::backup::restore::volume::VolumeBlocker;
use orca_model::backup::VolumeName;
use orca_model::id::{NodeId, ServiceName};
use orca_model::state::State;
use orca_wire::message::client::Refused;
use orca_wire::message::restore::VolumeRestore;

use crate::backup::blocker_to_error;
use crate::refusal::{conflict, operation_failed};

pub(super) fn of_service(state: &State, blocker: BackupBlocker) -> Refused {
    let hint = match &blocker {
        BackupBlocker::NoService(service) => {
            let recorded = state.backups.volumes.keys().filter(|volume| volume.project == service.project);
            let unused = recorded.filter(|volume| state.services_using(volume).is_empty());
            volume_commands(unused).map(|commands| format!("if it was removed: {commands}"))
        }
        BackupBlocker::NoVolume(service) => Some(no_volume_hint(state, service)),
        BackupBlocker::NeverPlaced(service) => volume_commands(&state.backed_up_volumes(service)),
        BackupBlocker::RolloutInProgress(service) => Some(format!(
            "repeat the command when `orca status {service}` shows that the rollout has ended; `orca rollback {service}` \
             cancels it"
        )),
        BackupBlocker::Immovable(volume) | BackupBlocker::SharedVolume(volume) => separation_hint(state, volume),
        BackupBlocker::NoNode(_) => None,
    };

    let refused = blocker_to_error(blocker);
    Refused { hint: hint.or(refused.hint), ..refused }
}

pub(super) fn of_volume(state: &State, request: &VolumeRestore, blocker: &VolumeBlocker) -> Refused {
    let source = request.source.arguments();
    let hint = match blocker {
        VolumeBlocker::Deleting(_) => "repeat the command when `orca volume ls` no longer lists it".to_owned(),
        VolumeBlocker::FormerHostDirectory(_) => {
            format!("download its files: orca backup restore {source} --to restored")
        }
        VolumeBlocker::NoData { .. } => {
            format!(
                "omit `--path` to restore all files, or download the path: orca backup restore {source} --to restored"
            )
        }
        VolumeBlocker::Separated { other, .. } => separation_hint(state, other).unwrap_or_default(),
    };

    conflict(blocker.to_string(), &hint)
}

fn no_volume_hint(state: &State, service: &ServiceName) -> String {
    let volumes = state.volumes_of(service);
    let with_backups = volumes.iter().filter(|volume| state.backups.volumes.contains_key(*volume));

    match volume_commands(with_backups) {
        Some(commands) => format!("to restore an earlier backup: {commands}"),
        None => format!("`orca status {service}` shows its volumes, and `orca backup list` shows those with backups"),
    }
}

/// The commands that restore these volumes one at a time, if there are any.
fn volume_commands<'a>(volumes: impl IntoIterator<Item = &'a VolumeName>) -> Option<String> {
    let commands: Vec<String> =
        volumes.into_iter().map(|volume| format!("orca backup restore --volume {volume}")).collect();

    (!commands.is_empty()).then(|| commands.join("; "))
}

/// The next step if `volume` would stay on another node than the restored ones.
fn separation_hint(state: &State, volume: &VolumeName) -> Option<String> {
    let node = state.nodes.get(&state.node_of_volume(&volume.project, &volume.volume)?)?;
    let name = &node.name;

    Some(match node.dead {
        true => format!("bring {name} back; only if it is lost: orca node rm {name} --force, then repeat the command"),
        false => {
            format!("repeat the command with `--node {name}`; `orca volume move` can then move all volumes together")
        }
    })
}

/// The node that has the volumes is not connected. `command` restores them.
pub(super) fn disconnected_node(state: &State, node: NodeId, command: &str) -> Refused {
    let name = state.node_name(node);
    let hint = format!(
        "bring {name} back; only if it is lost: orca node rm {name} --force, then {command}; or, for all its volumes: \
         orca backup restore --lost-node {name}"
    );

    Refused { hint: Some(hint), ..operation_failed(format!("{name} is not connected, so nothing was restored")) }
}
