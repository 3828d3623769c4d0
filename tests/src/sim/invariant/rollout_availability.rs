//! Simulator invariant: a rollout keeps the required number of replicas ready.

use orca_cluster::apply::Apply as _;
use orca_model::command::step::Step;
use orca_model::command::{Command, Entry};
use orca_model::event::Actor;
use orca_model::id::ServiceName;
use orca_model::report::replica::Phase;
use orca_model::spec::Strategy;
use orca_model::state::{PlacementState, State};

use crate::sim::World;

/// Draining ready replicas never leaves fewer than the desired count minus `max_unavailable`, if the strategy
/// guarantees that and the service is not being removed or scaled down. Checked against the leader's reports when it
/// decides, because it cannot know which replicas become ready before the commit.
pub fn check(world: &World, command: &Command) {
    let Command::ApplyPlan { steps, .. } = command else { return };
    let drains: Vec<_> = steps.iter().filter(|step| matches!(step, Step::Drain { .. })).collect();
    if drains.is_empty() {
        return;
    }

    let before = &*world.state;
    let after = state_after(world, command);
    for step in drains {
        let Step::Drain { replica } = step else { continue };
        let Some(placement) = before.placements.get(replica) else { continue };
        let name = &placement.service;
        let Some(deployed) = after.services.get(name) else { continue };

        let spec = deployed.spec();
        // An old replica that hands its GPU to its successor must stop first, so the minimum does not apply.
        let yields_gpus = before.placements_of(name).any(|(id_a, placement_a)| {
            before
                .placements_of(name)
                .any(|(id_b, placement_b)| id_a != id_b && placement_a.shares_gpu_with(placement_b))
        });
        let is_guaranteed = !spec.is_exclusive()
            && !after.is_declared_exclusive(name)
            && !yields_gpus
            && !after.has_exclusive_data(name)
            && spec.exclusive_host_paths().next().is_none()
            && deployed.removal.is_none()
            && !deployed.stopped
            && spec.deploy.strategy != Strategy::Recreate
            && deployed.rollout.is_some();

        let ready_before = ready_count(world, before, name);
        let ready_after = ready_count(world, &after, name);
        let ready_min = deployed.desired_replicas().saturating_sub(spec.deploy.max_unavailable);
        if is_guaranteed && ready_after < ready_before && ready_after < ready_min {
            world.fail(&format!("draining {replica} leaves {name} with {ready_after} ready of {ready_min} promised"));
        }
    }
}

fn state_after(world: &World, command: &Command) -> State {
    let entry = Entry { at: world.now, actor: Actor::Orca, source: None, command: command.clone() };
    let mut after = State::clone(&world.state);
    after.apply(world.log.len() as u64 + 1, entry);
    after
}

/// The number of serving replicas that the leader considers ready, on reachable nodes.
pub fn ready_count(world: &World, state: &State, name: &ServiceName) -> u32 {
    let Some(leader) = &world.leader else { return 0 };
    let count = state
        .placements_of(name)
        .filter(|(id, placement)| {
            placement.state == PlacementState::Serve
                && !leader.inventory().is_unreachable(placement.node, world.now)
                && leader.inventory().replica(placement.node, *id).is_some_and(|report| report.phase == Phase::Ready)
        })
        .count();

    u32::try_from(count).unwrap_or(u32::MAX)
}
