//! Executes the moves of `orca rebalance`, one replica of a service at a time. The successor starts on the new node as
//! an extra replica, and the old one drains only when the successor is ready. If the successor fails, it is removed and
//! the old replica keeps serving. A rollout, a removal or a drain of either node takes precedence and cancels the move.

use orca_model::command::step::Step;
use orca_model::id::{NodeId, ReplicaId};
use orca_model::report::waiting::WaitReason;
use orca_model::state::moves::{Move, MovePhase};

use super::{Capacity, PlacedReplica, RolloutPass};
use crate::plan::cause::FailureCause;

impl<'a> RolloutPass<'a> {
    /// Advances the open moves. A successor that is still starting is removed from `updated`, so that it does not count
    /// towards the desired number of replicas.
    pub(super) fn advance_moves(&mut self, capacity: &mut Capacity<'a>) {
        let state = self.view.state;
        let Some(moves) = state.moves.get(self.name) else { return };

        let mut is_busy = !self.terminating.is_empty() || !self.plan.steps.is_empty();
        // At most one move is starting, and all pending ones come after it.
        for planned_move in moves.iter().filter(|planned_move| planned_move.is_open()) {
            match (self.check_movable(planned_move), &planned_move.phase) {
                (Err(reason), _) => self.end_move(planned_move, Some(reason.to_owned())),
                (Ok(()), MovePhase::Starting { successor }) => self.await_successor(planned_move, *successor),
                (Ok(()), MovePhase::Pending) if !is_busy => self.start_move(planned_move, capacity),
                (Ok(()), MovePhase::Pending | MovePhase::Done { .. } | MovePhase::Failed { .. }) => {}
            }
            is_busy = true;
        }
    }

    /// Whether the move still applies. If not, its successor becomes an ordinary replica, which may be surplus.
    fn check_movable(&self, planned_move: &Move) -> Result<(), &'static str> {
        if self.deployed.removal.is_some() || self.deployed.desired_replicas() == 0 {
            return Err("the service was stopped or removed");
        }

        if self.deployed.rollout.is_some() {
            return Err("a rollout of the service has started");
        }

        if self.is_pinned {
            return Err("the service has data on its node");
        }

        match self.updated.iter().find(|replica| replica.id == planned_move.replica) {
            None => Err("the replica no longer exists"),
            Some(old) if old.is_node_drained => Err("its node is being drained"),
            Some(_) => Ok(()),
        }
    }

    fn start_move(&mut self, planned_move: &Move, capacity: &mut Capacity<'a>) {
        let refusal = match self.missing_dependency() {
            Some(dependency) => Some(format!("it depends on `{dependency}`, which is not ready")),
            None => capacity
                .place_on(planned_move.to, self.name, self.spec)
                .err()
                .map(|rejection| self.rejection_message(planned_move.to, &rejection)),
        };

        match refusal {
            Some(reason) => self.end_move(planned_move, Some(reason)),
            None => self.place(Step::StartMove { service: self.name.clone(), replica: planned_move.replica }, capacity),
        }
    }

    fn await_successor(&mut self, planned_move: &Move, id: ReplicaId) {
        let Some(successor) = self.take_updated(id) else {
            return self.end_move(planned_move, Some(format!("its successor {id} was lost with its node")));
        };
        let failure = if successor.is_node_drained {
            Some(self.rejection_message(planned_move.to, &"it is drained"))
        } else if successor.is_ready() {
            None
        } else if self.has_failed(&successor) {
            let cause =
                self.describe_failure(FailureCause::Replica { spec: self.spec, id, report: successor.report }).cause;
            Some(format!("its successor {id} did not become ready: {cause}"))
        } else {
            let error = successor.report.and_then(|report| report.current_error.clone());
            return self.wait(WaitReason::ForReady {
                replica: id,
                since: successor.placement.since,
                current_error: error,
            });
        };
        if failure.is_none() {
            self.take_updated(planned_move.replica);
            self.updated.push(successor);
        }

        self.step(Step::Drain { replica: if failure.is_none() { planned_move.replica } else { id } });
        self.end_move(planned_move, failure);
    }

    fn take_updated(&mut self, id: ReplicaId) -> Option<PlacedReplica<'a>> {
        let index = self.updated.iter().position(|replica| replica.id == id)?;
        Some(self.updated.remove(index))
    }

    fn rejection_message(&self, node: NodeId, rejection: &dyn std::fmt::Display) -> String {
        format!("{} cannot run it: {rejection}", self.view.state.node_name(node))
    }

    fn end_move(&mut self, planned_move: &Move, failure: Option<String>) {
        self.step(Step::EndMove { service: self.name.clone(), replica: planned_move.replica, failure });
    }
}
