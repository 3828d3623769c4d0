//! The workload that updates a service whose replicas have all GPUs of the cluster, or all but one.
//!
//! Some revisions fail. Every second seed also injects faults, and the others check that at most one replica is missing.

use std::time::Duration;

use orca_model::gpu::{Gpu, GpuId};
use orca_model::resource::{GpuVendor, Memory};
use orca_model::spec::Source;
use rand::Rng;

use super::invariant::availability::ready;
use super::{Faults, Happening, Setup, World, workload};

const TICK: Duration = Duration::from_millis(100);
/// Several times the duration of a rollout.
const WAIT_MAX: Duration = Duration::from_secs(600);
const FAULTS: Faults = Faults {
    leaders: true,
    agents: true,
    hosts: true,
    containers: true,
    network: true,
    engines: false,
    disks: false,
    clocks: false,
};

/// Panics with the story if an invariant is violated.
pub fn run_seed(seed: u64) -> World {
    let mut world = World::new(Setup { seed, nodes: 1 + seed % 3, faults: Faults::default() });
    world.workload = "gpus";
    let mut total = 0;
    for node in world.nodes.values_mut() {
        let count: u32 = world.rng.random_range(1..=2);
        node.gpus = (0..count).map(|index| gpu(&format!("GPU-{}-{index}", node.name))).collect();
        total += count;
    }
    let replicas = (total - world.rng.random_range(0..=1_u32)).max(1);
    deploy(&mut world, "ok:0", replicas);
    settle(&mut world);

    let (name, has_faults) = (world.service("app/model"), seed % 2 == 1);
    if has_faults {
        world.faults = FAULTS;
        world.at(1_000, Happening::Fault);
    }
    let mut served = "ok:0".to_owned();
    for tag in 1..=3 {
        let kind = ["ok", "slow", "crash", "missing", "unstable"][world.rng.random_range(0..5)];
        let image = format!("{kind}:{tag}");
        deploy(&mut world, &image, replicas);
        if has_faults {
            let span = Duration::from_secs(world.rng.random_range(1..30));
            world.advance(span);
            continue;
        }
        // An image that cannot be pulled fails before any replica is stopped.
        let is_exchanged = replicas == total && kind != "missing";
        await_rollout(&mut world, replicas - u32::from(is_exchanged));
        if matches!(kind, "ok" | "slow") {
            served = image;
        }
        if world.state.services[&name].spec().source != Source::Image(served.clone()) {
            world.broken(&format!("{served} should serve:\n{}", world.describe()));
        }
    }
    if has_faults {
        world.faults = Faults::default();
        // Faults may have made a rollback fail, which only a deploy repairs.
        world.settle(WAIT_MAX);
        deploy(&mut world, "ok:4", replicas);
    }
    settle(&mut world);
    if world.state.placements.values().any(|placement| placement.gpus.len() != 1) {
        world.broken(&format!("a replica does not have one GPU:\n{}", world.describe()));
    }
    world
}

/// An NVIDIA device with 16 GiB.
pub fn gpu(id: &str) -> Gpu {
    Gpu { id: GpuId(id.to_owned()), vendor: GpuVendor::Nvidia, model: "T4".to_owned(), vram: Some(Memory(16 << 30)) }
}

/// The memory of two replicas fills a node, so a successor also needs the memory of the replica that it replaces.
fn deploy(world: &mut World, image: &str, replicas: u32) {
    let text = format!(
        "[[service]]\nname = \"model\"\nimage = \"{image}\"\nport = 80\nreplicas = {replicas}\nroutes = [\"/*\"]\n\
         resources = {{ memory = \"4Gi\", gpu = {{ count = 1 }} }}\ndeploy.ready_timeout_secs = 20\n"
    );
    world.command(workload::put(workload::project(&text), false, true));
}

fn await_rollout(world: &mut World, ready_min: u32) {
    let (name, deadline) = (world.service("app/model"), world.now + WAIT_MAX);
    while world.state.services[&name].rollout.is_some() {
        if world.now >= deadline {
            world.broken(&format!("the rollout does not finish:\n{}", world.describe()));
        }
        if ready(world, &world.state, &name) < ready_min {
            world.broken(&format!("fewer than {ready_min} replicas are ready:\n{}", world.describe()));
        }
        world.advance(TICK);
    }
}

fn settle(world: &mut World) {
    if !world.settle(WAIT_MAX) {
        world.broken(&format!("the cluster does not settle:\n{}", world.describe()));
    }
    world.check_settled();
}
