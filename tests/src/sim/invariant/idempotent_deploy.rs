//! Simulator invariant: operations that change no specification leave running replicas alone.

use std::time::Duration;

use orca_cluster::attempts::awaits_release;
use orca_cluster::inventory::DEAD_AFTER;
use orca_model::collections::SortedMap;
use orca_model::command::{CommandDetail, CommandResult, Refusal};
use orca_model::id::{NodeId, ReplicaId, ServiceName};
use orca_model::report::replica::Phase;
use orca_model::state::Placements;

use crate::sim::{World, workload};

/// The time limit for settling after an operation that should have no effect.
const SETTLE_TIMEOUT: Duration = Duration::from_secs(300);

/// The part of an idle simulated cluster that must not change.
struct Baseline {
    placements: Placements,
    /// The number of actions on each ready replica.
    action_counts: SortedMap<ReplicaId, u64>,
}

impl Baseline {
    /// Performs the operation, waits until the cluster is idle and compares it with the baseline.
    fn check_after(&self, world: &mut World, description: &str, operation: impl FnOnce(&mut World)) {
        operation(world);
        settle(world);

        if world.state.placements != self.placements {
            world.fail(&format!("{description} moves replicas:\n{}", world.describe()));
        }

        if let Some((replica, _)) =
            self.action_counts.iter().find(|(replica, count)| action_count(world, **replica) != **count)
        {
            world.fail(&format!("{description} touches {replica}"));
        }
    }
}

/// The first unchanged deploy after a failed update is stored, because it ends the warning about that update.
fn only_withdraws_update(result: &CommandResult) -> bool {
    let CommandResult::Done { detail: CommandDetail::Put(outcome), .. } = result else { return false };
    !outcome.changes_anything() && !outcome.withdrawn_updates.is_empty()
}

/// No ready replica is affected by redeploying unchanged services, a secret rotation, a leader change, an agent
/// restart or a brief node outage.
pub fn check(world: &mut World) {
    world.record("nothing is to happen from here".to_owned());
    let before = action_counts_of_ready_replicas(world);

    let services: Vec<ServiceName> =
        world.state.services.keys().filter(|name| is_redeployable(world, name)).cloned().collect();
    for name in services {
        let spec = world.state.services[&name].spec().clone();
        let command = workload::put_service(&name, spec);
        let mut result = world.command(command.clone());
        if only_withdraws_update(&result) {
            result = world.command(command);
        }
        match result {
            CommandResult::Unchanged { .. } => {}
            CommandResult::Refused(Refusal::Several(refusals)) if refusals.iter().all(is_due_to_later_change) => {}
            CommandResult::Refused(refusal) if is_due_to_later_change(&refusal) => {}
            other => world.fail(&format!("{name} put again as it is: {other:?}")),
        }
    }

    let placements = world.state.placements.clone();
    let baseline = Baseline { placements, action_counts: before };

    baseline.check_after(world, "nothing", |_| {});
    baseline.check_after(world, "a rotated secret", |world| {
        world.command(workload::set_secret(world));
    });
    baseline.check_after(world, "another leader", World::change_leader);

    let nodes: Vec<NodeId> = world.nodes.keys().copied().collect();
    for node in nodes {
        baseline.check_after(world, "a node away for a moment", |world| {
            world.cut_off(node);
            world.advance(DEAD_AFTER - Duration::from_secs(2));
            world.heal(node);
        });

        let has_modules = world.nodes[&node].runtime.containers.values().any(|container| container.is_module);
        if !has_modules {
            baseline.check_after(world, "an agent that restarts", |world| world.kill_agent(node));
        }
    }
}

/// Whether deploying the service again must have no effect. A service that is being removed would come back, and a
/// deploy whose release command or dependency failed is retried.
fn is_redeployable(world: &World, name: &ServiceName) -> bool {
    let deployed = &world.state.services[name];
    deployed.removal.is_none() && !awaits_release(deployed) && !world.state.awaits_rolled_back_revision(name, deployed)
}

/// Whether something that the service needs was removed after its deploy, the service is being removed, or its file has
/// a route that another service has regained.
fn is_due_to_later_change(refusal: &Refusal) -> bool {
    matches!(
        refusal,
        Refusal::NoDependency { .. } | Refusal::Removing(_) | Refusal::RouteTaken { .. } | Refusal::PortTaken { .. }
    )
}

fn settle(world: &mut World) {
    if !world.settle(SETTLE_TIMEOUT) {
        world.fail(&format!("it does not come to rest:\n{}", world.describe()));
    }
}

/// Every ready replica, with the number of actions performed on it.
fn action_counts_of_ready_replicas(world: &World) -> SortedMap<ReplicaId, u64> {
    let Some(leader) = &world.leader else { return SortedMap::new() };
    let ready = world.state.placements.iter().filter(|(id, placement)| {
        leader.inventory().replica(placement.node, **id).is_some_and(|report| report.phase == Phase::Ready)
    });
    ready.map(|(id, _)| (*id, action_count(world, *id))).collect()
}

fn action_count(world: &World, replica: ReplicaId) -> u64 {
    world.nodes.values().filter_map(|node| node.runtime.action_counts.get(&replica)).sum()
}
