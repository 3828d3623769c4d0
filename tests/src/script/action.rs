//! The scenario commands that advance time, inject faults or change the simulated machines. They print nothing.

use std::time::Duration;

use orca_model::collections::SortedSet;

use super::{node, service, version};
use crate::sim::{World, gpus};

/// How long a scenario may take to settle.
const SETTLE_TIMEOUT: Duration = Duration::from_secs(600);

/// Performs the action that `verb` names. Returns false if it names none.
pub(super) fn try_action(world: &mut World, verb: &str, arguments: &str) -> bool {
    match verb {
        "settle" => {
            assert!(world.settle(SETTLE_TIMEOUT), "it does not settle:\n{}", world.describe());
            world.check_settled();
        }
        "advance" => {
            let seconds: f64 = arguments.trim_end_matches('s').parse().expect("advance 2.5s");
            world.advance(Duration::from_secs_f64(seconds));
        }
        // Lets time pass in which no machine runs, which is faster than `advance` for long periods.
        "suspend" => world.now = world.now + Duration::from_secs(arguments.parse().expect("suspend 86400")),
        // Advances to just after the next due time of one of the service's schedules.
        "until-due" => {
            let next = world.state.services[&service(arguments, world)]
                .schedules
                .values()
                .filter_map(|schedule| schedule.next)
                .min();
            let due = next.expect("it has a schedule");
            world.advance(due.since(world.wall_clock()) + Duration::from_millis(80));
        }
        // Shifts the clock forward or back by this many seconds.
        "clock" => {
            world.set_clock(arguments.parse().expect("clock -3600"));
        }
        "kill" => {
            world.kill_container(arguments.parse().expect("kill r1"));
        }
        // The replicas whose probes time out from now on: `overload r1 r2`.
        "overload" => {
            let replicas: SortedSet<_> =
                arguments.split_whitespace().map(|id| id.parse().expect("overload r1")).collect();
            world.nodes.values_mut().for_each(|node| node.runtime.overloaded.clone_from(&replicas));
        }
        "connect" => {
            world.connect(&service(arguments, world));
        }
        "kill-agent" => {
            world.kill_agent(node(world, arguments));
        }
        // An announced restart that takes the given number of seconds: `restart-agent n2 12`, or `restart-agent n2 12
        // version=5`. With `reload-agent`, the node announces a handover.
        "restart-agent" | "reload-agent" => {
            let (arguments, binary) = arguments
                .split_once(" version=")
                .map_or((arguments, None), |(arguments, number)| (arguments, Some(version(number))));
            let (name, seconds) = arguments.split_once(' ').expect("restart-agent n2 12");
            let after = Duration::from_secs(seconds.parse().expect("a number of seconds"));
            world.restart_agent(node(world, name), after, binary, verb == "reload-agent");
        }
        // An orderly shutdown, after which the machine is off for the given number of seconds: `reboot n2 20`.
        "reboot" => {
            let (name, seconds) = arguments.split_once(' ').expect("reboot n2 20");
            world.reboot(node(world, name), Duration::from_secs(seconds.parse().expect("a number of seconds")));
        }
        "cut-off" => {
            world.cut_off(node(world, arguments));
        }
        "heal" => {
            world.heal(node(world, arguments));
        }
        "engine-fails" => {
            world.stop_engine(node(world, arguments));
        }
        "engine-back" => {
            world.restore_engine(node(world, arguments));
        }
        // The node cannot write its checkpoint, and applies nothing.
        "ledger-fails" => {
            world.break_checkpoint(node(world, arguments));
        }
        "disk-full" => {
            world.fill_disk(node(world, arguments));
        }
        "ledger-back" | "disk-freed" => {
            world.free_disk(node(world, arguments));
        }
        // Sets an operator's label on a node: `label n1 zone=eu`.
        "label" => {
            let (name, label) = arguments.split_once(' ').expect("label n1 zone=eu");
            let (key, value) = label.split_once('=').expect("key=value");
            let id = node(world, name);
            let node = world.nodes.get_mut(&id).expect("it was found by its name");
            node.labels.insert(key.to_owned(), value.to_owned());
        }
        // Gives a node a GPU: `gpu n1 GPU-a`.
        "gpu" => {
            let (name, gpu) = arguments.split_once(' ').expect("gpu n1 GPU-a");
            let id = node(world, name);
            world.nodes.get_mut(&id).expect("it was found by its name").gpus.push(gpus::gpu(gpu));
        }
        // The voting servers, as the control plane would report them.
        "voters" => {
            let voters = arguments.split(' ').map(|name| node(world, name)).collect();
            let now = world.now;
            world.leader.as_mut().expect("there is a leader").handle_voters(voters, now);
        }
        "change-leader" => {
            world.change_leader();
        }
        // Each running container of the service writes a row to its data directory.
        "write" => {
            let name = service(arguments, world);
            world.write_rows(&name);
        }
        // `docker system prune --volumes`.
        "prune-volumes" => {
            let id = node(world, arguments);
            world.nodes.get_mut(&id).expect("it was found by its name").runtime.storage.prune();
        }
        // Faults of the nodes' storage, which show that the data-safety invariants notice a violation.
        "delete-anonymous-volumes" => {
            world.nodes.values_mut().for_each(|node| node.runtime.storage.deletes_anonymous = true);
        }
        "empty-volumes" => world.nodes.values_mut().for_each(|node| node.runtime.storage.empty_all()),
        "link-directories" => {
            world.nodes.values_mut().for_each(|node| node.runtime.storage.are_directories_linked = true);
        }
        // Enables the invariants about promotions, scaling and rollbacks. They identify a configuration by its image,
        // so every deploy must use a new one.
        "check-intent" => {
            world.invariants.intent.is_enforced = true;
        }
        // Allows the service to start without the rows that it has written so far.
        "release-rows" => {
            let name = service(arguments, world);
            world.invariants.data.allow_start_without_rows(&name);
        }
        _ => return false,
    }

    true
}
