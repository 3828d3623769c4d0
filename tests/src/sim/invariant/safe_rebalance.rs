//! Simulator invariant: a rebalance finishes as planned, and starts each successor before it drains the old replica.

use std::time::Duration;

use orca_cluster::leader::Leader;
use orca_diagnose::status::moves::moves;
use orca_model::command::Command;
use orca_model::command::step::Step;
use orca_model::report::replica::Phase;
use orca_model::state::moves::{Move, MovePhase};
use orca_model::status::moves::{MoveState, MoveStatus};

use crate::sim::World;

const SETTLE_TIMEOUT: Duration = Duration::from_secs(600);

/// When a rebalance moves a replica to another node, it drains the old replica only if the new one was last reported
/// ready.
pub fn check_proposal(world: &World, command: &Command) {
    let Command::ApplyPlan { steps, .. } = command else { return };
    let Some(leader) = &world.leader else { return };
    for step in steps {
        let Step::EndMove { service, replica, failure: None } = step else { continue };
        if !world.state.moves[service]
            .iter()
            .any(|replica_move| replica_move.replica == *replica && has_ready_successor(leader, replica_move))
        {
            world.fail(&format!("{replica} is drained before its successor is ready"));
        }
    }
}

fn has_ready_successor(leader: &Leader, replica_move: &Move) -> bool {
    let MovePhase::Starting { successor } = replica_move.phase else { return false };
    leader.inventory().replica(replica_move.to, successor).is_some_and(|report| report.phase == Phase::Ready)
}

/// Every move ends. If all of them succeed, the nodes have the planned numbers of replicas and the next plan is empty.
pub fn check(world: &mut World) {
    if world.state.moves.values().flatten().any(Move::is_open) {
        world.fail(&format!("a move has not ended: {:?}", world.state.moves));
    }

    let planned = world.plan_rebalance();
    if planned.moves.is_empty() {
        return;
    }

    world.command(world.rebalance_command());
    if !world.settle(SETTLE_TIMEOUT) {
        world.fail(&format!("it does not settle after a rebalance:\n{}", world.describe()));
    }

    world.check_settled();
    let results = world.with_view(moves).unwrap_or_default();
    if results.iter().any(MoveStatus::is_running) {
        world.fail(&format!("a move has not ended: {results:?}"));
    }

    let next = world.plan_rebalance();
    let is_as_planned = next.nodes.iter().zip(&planned.nodes).all(|(node, planned)| node.before == planned.after);
    if results.iter().all(|result| result.state == MoveState::Done) && !(is_as_planned && next.moves.is_empty()) {
        world.fail(&format!("after {planned:?} the plan is {next:?}"));
    }
}
