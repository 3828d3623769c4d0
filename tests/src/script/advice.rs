//! The scenario commands that test the advice of `orca why` for a lost volume, by executing the commands in it.

use orca_cluster::backup::restore::node::{RestoreSubject, check_requested_node, suitable_nodes};
use orca_cluster::backup::restore::plan;
use orca_cluster::backup::volumes_without_data;
use orca_cluster::view::View;
use orca_diagnose::why::why;
use orca_model::backup::{BackupUpdate, CopyConsistency, Snapshot};
use orca_model::collections::SortedMap;
use orca_model::command::{Command, CommandResult};
use orca_model::id::{NodeId, ServiceName};
use orca_model::volume::command::{NewCopy, VolumeUpdate};
use orca_model::volume::{Location, RetainedReason};

use super::{node, service};
use crate::sim::World;

/// The start of each command in an advice.
const PROGRAM: &str = "orca ";

/// Runs the command that `verb` names, and returns its output. Returns `None` if it names none.
pub(super) fn try_advice(world: &mut World, verb: &str, arguments: &str) -> Option<String> {
    match verb {
        "record-backup" => {
            let name = service(arguments, world);
            Some(record_backup(world, &name))
        }
        "advice" => Some(advice(world, &service(arguments, world))),
        // Executes the commands of the advice up to its first restore, and prints them.
        "follow-advice" => {
            let advice = advice(world, &service(arguments, world));
            Some(execute_commands(world, &advice).join("; "))
        }
        _ => None,
    }
}

fn record_backup(world: &mut World, name: &ServiceName) -> String {
    let volumes = world.state.backed_up_volumes(name);
    for volume in &volumes {
        let snapshot = Snapshot {
            id: "0123456789abcdef".to_owned(),
            volume: volume.clone(),
            at: world.wall_clock(),
            bytes: 1,
            added_bytes: 1,
            resized_files: Vec::new(),
            has_failed: false,
            is_misdated: false,
            consistency: CopyConsistency::Frozen,
            reason: None,
            origin: None,
        };
        apply(world, Command::Backup(Box::new(BackupUpdate::Created(snapshot))));
    }

    volumes.iter().map(ToString::to_string).collect::<Vec<_>>().join(", ")
}

fn advice(world: &World, name: &ServiceName) -> String {
    let leader = world.leader.as_ref().expect("there is a leader");
    let waiting = leader.waiting().get(name).map_or(&[][..], Vec::as_slice);
    let diagnosis = with_view(world, |view| why(view, name, waiting));

    diagnosis.and_then(|diagnosis| diagnosis.fix).unwrap_or_else(|| "none".to_owned())
}

fn with_view<T>(world: &World, inspect: impl FnOnce(View<'_>) -> T) -> T {
    let leader = world.leader.as_ref().expect("there is a leader");
    inspect(View {
        state: &world.state,
        inventory: leader.inventory(),
        sent_versions: leader.sent_versions(),
        recent_traffic: &SortedMap::new(),
        now: world.now,
    })
}

fn execute_commands(world: &mut World, advice: &str) -> Vec<String> {
    let commands = advice.split(PROGRAM).skip(1).filter_map(|text| text.split([',', ';', '`']).next());
    let mut executed = Vec::new();

    for command in commands {
        executed.push([PROGRAM, command].concat());
        match command.split(' ').collect::<Vec<_>>().as_slice() {
            ["node", "rm", name, "--force"] => {
                let node = node(world, name);
                apply(world, Command::RemoveNode { node });
            }
            ["backup", "restore", "--lost-node", name] => {
                restore_lost_node(world, name);
                break;
            }
            ["backup", "restore", name, "--node", target] => {
                let target = node(world, target);
                restore(world, &name.parse().expect("a service"), Some(target));
                break;
            }
            ["backup", "restore", name] => {
                restore(world, &name.parse().expect("a service"), None);
                break;
            }
            _ => panic!("`{command}` cannot be executed; the advice is: {advice}"),
        }
    }

    executed
}

fn restore_lost_node(world: &mut World, name: &str) {
    let node = node(world, name);
    if world.state.nodes.contains_key(&node) {
        apply(world, Command::RemoveNode { node });
    }

    let services = Vec::from_iter(world.state.services.keys().cloned());
    for service in &services {
        if !volumes_without_data(&world.state, service).is_empty() {
            restore(world, service, None);
        }
    }
}

/// Makes the decisions of a restore as the control plane does. The backup has the last rows of the lost node.
fn restore(world: &mut World, name: &ServiceName, requested: Option<NodeId>) {
    let subject = RestoreSubject::Service(name.clone());
    let target = with_view(world, |view| match requested {
        Some(node) => check_requested_node(view, &subject, node, false).map(|()| node),
        None => suitable_nodes(view, &subject).map(|nodes| nodes[0]),
    });
    let target = target.expect("the restore accepts the node");
    let restore = plan(&world.state, name, Some(target)).expect("the restore can be planned");

    let mut copies = SortedMap::new();
    for volume in &restore.required {
        let record = &world.state.volumes[volume];
        let location = Location::Docker(format!("restored-{}-{}", record.id.0, record.generation));
        let rows = world.nodes[&record.node].runtime.storage.rows_at(&record.location);

        world.nodes.get_mut(&target).expect("it is a member").runtime.storage.restore(location.clone(), rows);
        copies.insert(volume.clone(), NewCopy { generation: record.generation, location, previous: None });
    }

    let switch = VolumeUpdate::Switch { node: target, copies, reason: RetainedReason::Superseded, expires: None };
    apply(world, Command::Stop { service: name.clone() });
    apply(world, Command::Volume(switch));
    apply(world, Command::Start { service: name.clone() });
}

fn apply(world: &mut World, command: Command) {
    let result = world.command(command);
    assert!(!matches!(result, CommandResult::Refused(_)), "{result:?}");
}
