//! The simulator workload that keeps a floating address through random faults and drains, and then loses its holder.

use std::time::Duration;

use orca_model::command::Command;
use orca_model::desired::DesiredState;
use orca_model::floating_address::{FloatingReport, FloatingRole, FloatingSettings, FloatingStatus};
use orca_model::id::NodeId;
use orca_model::spec::Settings;
use orca_model::state::Availability;
use rand::Rng;

use super::links::{advance, deploy, settle, web_toml};
use super::{Faults, Setup, SimEvent, World};

/// The time in which another node must have the address after the loss of the holder and the leader.
const FAILOVER_TIME_MAX: Duration = Duration::from_secs(12);

/// Panics with the event trace if an invariant is violated.
pub fn run_seed(seed: u64) -> World {
    let faults = Faults { leaders: true, agents: true, hosts: true, network: true, ..Faults::default() };
    let mut world = World::new(Setup { seed, nodes: 3 + seed % 3, faults });
    world.workload = "floating";

    let floating = FloatingSettings { addresses: [[10, 0, 0, 100].into()].into(), ..FloatingSettings::default() };
    let settings = Settings { floating_address: Some(Box::new(floating)), ..Settings::default() };
    world.command(Command::SetSettings(Box::new(settings)));
    deploy(&mut world, &web_toml(1, 2));
    settle(&mut world);

    world.schedule(0, SimEvent::Fault);
    for _ in 0..6 {
        let node = NodeId(world.rng.random_range(1..=world.nodes.len() as u64));
        let availability = if world.rng.random_bool(0.5) { Availability::Drain } else { Availability::Serve };
        world.command(Command::SetNodeAvailability { node, availability });
        advance(&mut world, Duration::from_secs(10), check_holder);
    }

    world.faults = Faults::default();
    world.undrain_nodes();
    settle(&mut world);
    let lost = only_holder(&world);

    world.cut_off(lost);
    if world.rng.random_bool(0.5) {
        world.leader = None;
        let delay = world.rng.random_range(300..3_000);
        world.schedule(delay, SimEvent::Elect);
    }
    advance(&mut world, FAILOVER_TIME_MAX, check_holder);
    let Some(successor) = holders(&world).into_iter().find(|node| *node != lost) else {
        world.fail(&format!("no node has taken the address over from {lost}"))
    };

    world.heal(lost);
    settle(&mut world);
    if only_holder(&world) != successor {
        world.fail(&format!("the address has not stayed on {successor}"));
    }

    world
}

/// The report of a node that has no open connections.
pub(super) fn report(desired: &DesiredState) -> Option<FloatingReport> {
    let assignment = desired.tables.ingress.as_ref()?.floating_address.as_ref()?;
    let status = match assignment.role {
        FloatingRole::Standby => FloatingStatus::Available,
        FloatingRole::Hold | FloatingRole::Retain => FloatingStatus::Held,
        FloatingRole::Release => FloatingStatus::Released,
    };

    Some(FloatingReport { addresses: assignment.addresses.clone(), status, is_stopping: false })
}

/// Checks that the address, once assigned, always has a holder.
fn check_holder(world: &World) {
    if world.state.floating_address.holder.is_none() {
        world.fail("the address has no holder");
    }
}

/// The nodes whose desired states include the address.
fn holders(world: &World) -> Vec<NodeId> {
    let holders = world.nodes.values().filter(|node| {
        let report = node.reconciler.as_ref().and_then(|reconciler| report(reconciler.desired()));
        report.is_some_and(|report| report.status == FloatingStatus::Held)
    });

    holders.map(|node| node.id).collect()
}

fn only_holder(world: &World) -> NodeId {
    let record = &world.state.floating_address;
    match holders(world)[..] {
        [holder] if record.holder == Some(holder) && record.is_active => holder,
        ref holders => world.fail(&format!("{holders:?} have the address, but the record is {record:?}")),
    }
}
