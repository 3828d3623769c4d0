use std::time::Duration;

use orca_diagnose::status::moves::moves;
use orca_model::command::Command;
use orca_model::command::step::Step;
use orca_model::report::replica::Phase;
use orca_model::state::moves::{Move, MovePhase};
use orca_model::status::moves::{MoveState, MoveStatus};

use crate::sim::World;

const SETTLE_MAX: Duration = Duration::from_secs(600);

/// (17) A move drains its replica only when the successor was last reported ready.
pub fn check_order(world: &World, command: &Command) {
    let (Command::Adopt { steps, .. }, Some(leader)) = (command, &world.leader) else { return };
    for step in steps {
        let Step::EndMove { service, replica, failure: None } = step else { continue };
        let is_ready = |one: &Move| {
            let MovePhase::Starting { successor } = one.phase else { return false };
            leader.inventory().replica(one.to, successor).is_some_and(|report| report.phase == Phase::Ready)
        };
        if !world.state.moves[service].iter().any(|one| one.replica == *replica && is_ready(one)) {
            world.broken(&format!("{replica} is drained before its successor is ready"));
        }
    }
}

/// (17) Every move ends. If all of them succeed, the nodes have the planned numbers of replicas and the next plan is empty.
pub fn check(world: &mut World) {
    if world.state.moves.values().flatten().any(Move::is_open) {
        world.broken(&format!("a move has not ended: {:?}", world.state.moves));
    }
    let planned = world.plan_rebalance();
    if planned.moves.is_empty() {
        return;
    }
    world.command(world.rebalance());
    if !world.settle(SETTLE_MAX) {
        world.broken(&format!("it does not settle after a rebalance:\n{}", world.describe()));
    }
    world.check_settled();
    let results = world.with_view(moves).unwrap_or_default();
    if results.iter().any(MoveStatus::is_running) {
        world.broken(&format!("a move has not ended: {results:?}"));
    }
    let next = world.plan_rebalance();
    let is_as_planned = next.nodes.iter().zip(&planned.nodes).all(|(now, planned)| now.before == planned.after);
    if results.iter().all(|one| one.state == MoveState::Done) && !(is_as_planned && next.moves.is_empty()) {
        world.broken(&format!("after {planned:?} the plan is {next:?}"));
    }
}
