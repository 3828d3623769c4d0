//! The simulator workload that updates a service whose replicas use all GPUs of the cluster, or all but one.
//!
//! Some revisions fail. Every second seed also injects faults, and the others check that at most one replica is missing.

use std::time::Duration;

use orca_model::gpu::{Gpu, GpuId};
use orca_model::resource::{GpuVendor, Memory};
use orca_model::spec::Source;
use rand::Rng;

use super::invariant::rollout_availability::ready_count;
use super::{Faults, Setup, SimEvent, World, workload};

const TICK: Duration = Duration::from_millis(100);
/// Several times the duration of a rollout.
const WAIT_TIMEOUT: Duration = Duration::from_secs(600);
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

/// Panics with the event trace if an invariant is violated.
pub fn run_seed(seed: u64) -> World {
    let mut world = World::new(Setup { seed, nodes: 1 + seed % 3, faults: Faults::default() });
    world.workload = "gpus";
    let mut gpu_count = 0;
    for node in world.nodes.values_mut() {
        let count: u32 = world.rng.random_range(1..=2);
        node.gpus = (0..count).map(|index| gpu(&format!("GPU-{}-{index}", node.name))).collect();
        gpu_count += count;
    }

    let replicas = (gpu_count - world.rng.random_range(0..=1_u32)).max(1);
    deploy(&mut world, "ok:0", replicas);
    settle(&mut world);

    let name = world.service("app/model");
    let has_faults = seed % 2 == 1;
    if has_faults {
        world.faults = FAULTS;
        world.schedule(1_000, SimEvent::Fault);
    }

    let mut serving_image = "ok:0".to_owned();
    for tag in 1..=3 {
        // The image name selects the simulated container's behaviour. Only `ok` and `slow` stay healthy.
        let kind = ["ok", "slow", "crash", "missing", "unstable"][world.rng.random_range(0..5)];
        let image = format!("{kind}:{tag}");
        deploy(&mut world, &image, replicas);
        if has_faults {
            let duration = Duration::from_secs(world.rng.random_range(1..30));
            world.advance(duration);
            continue;
        }

        // An image that cannot be pulled fails before any replica is stopped.
        let has_no_spare_gpu = replicas == gpu_count && kind != "missing";
        await_rollout(&mut world, replicas - u32::from(has_no_spare_gpu));
        if matches!(kind, "ok" | "slow") {
            serving_image = image;
        }

        if world.state.services[&name].spec().source != Source::Image(serving_image.clone()) {
            world.fail(&format!("{serving_image} should serve:\n{}", world.describe()));
        }
    }

    if has_faults {
        world.faults = Faults::default();
        // Faults may have made a rollback fail, which only a deploy repairs.
        world.settle(WAIT_TIMEOUT);
        deploy(&mut world, "ok:4", replicas);
    }

    settle(&mut world);
    if world.state.placements.values().any(|placement| placement.gpus.len() != 1) {
        world.fail(&format!("a replica does not have one GPU:\n{}", world.describe()));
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
    world.command(workload::deploy_command(workload::project(&text), false, true));
}

fn await_rollout(world: &mut World, ready_min: u32) {
    let name = world.service("app/model");
    let deadline = world.now + WAIT_TIMEOUT;
    while world.state.services[&name].rollout.is_some() {
        if world.now >= deadline {
            world.fail(&format!("the rollout does not finish:\n{}", world.describe()));
        }
        if ready_count(world, &world.state, &name) < ready_min {
            world.fail(&format!("fewer than {ready_min} replicas are ready:\n{}", world.describe()));
        }
        world.advance(TICK);
    }
}

fn settle(world: &mut World) {
    if !world.settle(WAIT_TIMEOUT) {
        world.fail(&format!("the cluster does not settle:\n{}", world.describe()));
    }
    world.check_settled();
}
