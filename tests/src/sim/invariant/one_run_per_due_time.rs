//! Simulator invariant: each due time of a schedule starts one run, or has a recorded reason why it did not.

use std::time::Duration;

use orca_cluster::reconciler::Task;
use orca_model::id::{NodeId, ServiceName};
use orca_model::state::{DeployedService, RunOutcome};

use crate::sim::World;

/// The time that the leader may take to start or skip a due run. The check can happen at the moment when one is due.
const DECISION_DELAY_MAX: Duration = Duration::from_secs(1);

/// The run for a due time starts at most once in the whole cluster.
pub fn check(world: &mut World, node_id: NodeId, task: &Task) {
    let Task::Run { replica, cron, due, until: _ } = task else { return };
    let desired =
        world.nodes.get(&node_id).and_then(|node| node.reconciler.as_ref()).map(|reconciler| reconciler.desired());
    let Some(service) =
        desired.and_then(|desired| desired.replicas.get(replica)).map(|desired| desired.service.clone())
    else {
        world.fail(&format!("{replica} on {node_id} runs `{cron}` and is in no goal"));
    };

    let earlier_replica = world.invariants.runs.insert((service.clone(), cron.clone(), *due), *replica);
    if let Some(earlier_replica) = earlier_replica {
        world.fail(&format!(
            "{service} runs `{cron}` of {} on {earlier_replica}, and again on {replica}",
            due.format_utc_minute()
        ));
    }
}

/// A skipped run was not started on any node.
pub fn check_skipped(world: &World) {
    for (name, deployed) in &world.state.services {
        for (cron, record) in &deployed.schedules {
            let Some(last) = &record.last else { continue };
            let key = (name.clone(), cron.clone(), last.due);
            if matches!(last.end_reason, RunOutcome::Skipped { .. }) && world.invariants.runs.contains_key(&key) {
                world.fail(&format!(
                    "{name} ran `{cron}` of {}, which is told to be skipped",
                    last.due.format_utc_minute()
                ));
            }
        }
    }
}

/// In an idle cluster in which the service has a ready replica, the last due run was started, or the reason was
/// reported.
pub fn check_settled(world: &World, name: &ServiceName, deployed: &DeployedService) {
    for (cron, record) in &deployed.schedules {
        if record.next.is_some_and(|next| next + DECISION_DELAY_MAX <= world.wall_clock()) {
            world.fail(&format!("{name} is ready, and nobody decided what becomes of `{cron}`"));
        }

        let decided = [record.run.map(|run| run.due), record.last.as_ref().map(|last| last.due)];
        let Some(due) = decided.into_iter().flatten().max() else { continue };
        // The clock has been set back, so the due time is in the future.
        if due > world.wall_clock() {
            continue;
        }

        let has_started = world.invariants.runs.contains_key(&(name.clone(), cron.clone(), due));
        let is_explained = record.last.as_ref().is_some_and(|last| {
            last.due == due && matches!(last.end_reason, RunOutcome::Skipped { .. } | RunOutcome::Unknown { .. })
        });
        if !has_started && !is_explained {
            world.fail(&format!("{name} did not run `{cron}` of {}, and nothing says why", due.format_utc_minute()));
        }
    }
}
