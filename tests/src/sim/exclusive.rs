//! The simulator workload that deploys, drains, restarts, rolls back and removes a service with `exclusive = true`, and adds
//! and removes the key.
//!
//! Besides the random faults, the node of a replica is often cut off for long enough to be declared dead. For the leader,
//! that is the same as a hang of Orca.

use std::time::Duration;

use orca_model::command::Command;
use orca_model::id::{NodeId, ServiceName};
use orca_model::state::Availability;
use rand::Rng;

use super::{Faults, Setup, SimEvent, World, invariant, workload};

const ACTIONS: usize = 30;
/// Several times the duration of a rollout.
const SETTLE_TIMEOUT: Duration = Duration::from_secs(900);
const FAULTS: Faults = Faults {
    leaders: true,
    agents: true,
    hosts: true,
    containers: true,
    network: true,
    engines: true,
    disks: true,
    clocks: false,
};

/// Panics with the event trace if an invariant is violated.
pub fn run_seed(seed: u64) -> World {
    let mut world = World::new(Setup { seed, nodes: 3 + seed % 3, faults: Faults::default() });
    world.workload = "exclusive";
    let name = world.service("app/bot");
    deploy(&mut world, "ok:0", true);
    world.advance(Duration::from_secs(15));

    if seed % 2 == 1 {
        world.faults = FAULTS;
        world.schedule(1_000, SimEvent::Fault);
    }
    for tag in 1..=ACTIONS {
        perform_random_action(&mut world, &name, tag);
        // A short pause lets the next action interrupt this one.
        let pause_max = if world.rng.random_bool(0.4) { 600 } else { 15_000 };
        let pause = Duration::from_millis(world.rng.random_range(10..pause_max));
        world.advance(pause);
    }

    world.record("the faults are over".to_owned());
    world.faults = Faults::default();
    world.undrain_nodes();
    // Faults may have made a rollback fail, which only a deploy repairs.
    world.settle(SETTLE_TIMEOUT);
    deploy(&mut world, "ok:last", true);
    world.command(Command::Start { service: name });
    if !world.settle(SETTLE_TIMEOUT) {
        world.fail(&format!("the cluster does not settle:\n{}", world.describe()));
    }

    world.check_settled();
    invariant::lossless_node_drain::check(&mut world);
    world
}

fn perform_random_action(world: &mut World, name: &ServiceName, tag: usize) {
    // The image name selects the simulated container's behaviour.
    let kind = ["ok", "ok", "ok", "slow", "crash", "missing"][world.rng.random_range(0..6)];
    let image = format!("{kind}:{tag}");
    if !world.state.services.contains_key(name) {
        return deploy(world, &image, true);
    }

    let service = name.clone();
    let node = select_node(world, name);
    let command = match world.rng.random_range(0..18) {
        0..=2 => return deploy(world, &image, true),
        3 | 4 => return deploy(world, &image, false),
        5..=7 => {
            world.cut_off(node);
            let duration_millis = world.rng.random_range(1_000..40_000);
            return world.schedule(duration_millis, SimEvent::Heal { node });
        }
        8 | 9 => Command::SetNodeAvailability { node, availability: Availability::Drain },
        10 => return world.undrain_nodes(),
        11 => Command::Restart { service, pull: false },
        12 | 13 => workload::rollback(world, service),
        14 => Command::Scale { service, replicas: world.rng.random_range(0..4) },
        15 => Command::Remove { service, volumes: false },
        16 if world.rng.random_bool(0.5) => {
            world.command(Command::Stop { service: service.clone() });
            world.advance(Duration::from_secs(1));
            Command::Start { service }
        }
        _ => world.rebalance_command(),
    };
    world.command(command);
}

/// The node of one of the service's replicas, or any node if it has none.
fn select_node(world: &mut World, name: &ServiceName) -> NodeId {
    let mut nodes: Vec<NodeId> = world.state.placements_of(name).map(|(_, placement)| placement.node).collect();
    if nodes.is_empty() {
        nodes.extend(world.nodes.keys());
    }
    nodes[world.rng.random_range(0..nodes.len())]
}

fn deploy(world: &mut World, image: &str, is_exclusive: bool) {
    let replicas = if is_exclusive { 1 } else { world.rng.random_range(1..=3) };
    let release = if world.rng.random_bool(0.15) { "release.command = [\"ok\"]" } else { "" };
    let text = format!(
        "[[service]]\nname = \"bot\"\nimage = \"{image}\"\nport = 80\nroutes = [\"/*\"]\nreplicas = {replicas}\n\
         exclusive = {is_exclusive}\ndeploy = {{ ready_timeout_secs = 20, drain_timeout_secs = 5 }}\n{release}\n"
    );
    world.command(workload::deploy_command(workload::project(&text), false, true));
}
