//! Stores a confirmed rebalance, and applies the leader's steps that move its replicas.

use orca_model::collections::SortedMap;
use orca_model::command::{CommandDetail, Refusal};
use orca_model::event::EventKind;
use orca_model::human::count;
use orca_model::id::{Generation, NodeId, ReplicaId, ServiceName};
use orca_model::state::PlacementState;
use orca_model::state::moves::{Move, MovePhase};
use orca_model::state::spread::SpreadRecord;

use crate::state_change::StateChange;

impl StateChange<'_> {
    /// `parent` is the generation of the state that `targets` was computed from. Changes nothing while an earlier
    /// rebalance has unfinished moves.
    pub(super) fn rebalance(
        &mut self,
        parent: Generation,
        targets: SortedMap<ReplicaId, NodeId>,
    ) -> Result<Option<CommandDetail>, Refusal> {
        if parent != self.state.generation {
            return Err(Refusal::StalePlan { planned: parent, current: self.state.generation });
        }

        let mut moves: SortedMap<ServiceName, Vec<Move>> = SortedMap::new();
        for (replica, to) in targets {
            let Some(placement) = self.state.placements.get(&replica) else { continue };
            let replica_move = Move { replica, from: placement.node, to, phase: MovePhase::Pending };
            moves.entry(placement.service.clone()).or_default().push(replica_move);
        }

        if moves.is_empty() || self.state.moves.values().flatten().any(Move::is_open) {
            return Ok(None);
        }

        let replicas = count(moves.values().flatten().count() as u64, "replica");
        let services = count(moves.len() as u64, "service");
        self.state.moves = moves;
        self.emit(EventKind::Rebalanced, None, format!("rebalance started: moving {replicas} of {services}"));
        Ok(Some(CommandDetail::None))
    }

    pub(super) fn spread(&mut self, service: ServiceName, record: SpreadRecord, moves: Vec<Move>) -> Option<()> {
        self.state.services.get(&service)?;
        if let Some(first) = moves.first() {
            let node = self.state.node_name(first.from);
            let text = format!("all replicas are on {node}; moving {}", count(moves.len() as u64, "replica"));
            self.emit(EventKind::Rebalanced, Some(&service), text);
            self.state.moves.insert(service.clone(), moves);
        }

        if record == SpreadRecord::default() {
            self.state.spread_records.remove(&service);
        } else {
            self.state.spread_records.insert(service, record);
        }
        Some(())
    }

    pub(super) fn start_move(&mut self, service: &ServiceName, replica: ReplicaId) -> Option<()> {
        let revision = self.state.placements.get(&replica)?.revision;
        let to = self.move_of(service, replica)?.to;
        let successor = self.new_replica(service, revision, to, PlacementState::Serve);
        self.move_of(service, replica)?.phase = MovePhase::Starting { successor };
        let text = format!("{successor} ({revision}) placed on {} to replace {replica}", self.state.node_name(to));
        self.emit(EventKind::RolloutStep, Some(service), text);
        Some(())
    }

    pub(super) fn end_move(
        &mut self,
        service: &ServiceName,
        replica: ReplicaId,
        failure: Option<String>,
    ) -> Option<()> {
        let Move { from, to, phase, .. } = self.move_of(service, replica)?.clone();
        let direction = format!("from {} to {}", self.state.node_name(from), self.state.node_name(to));
        let (text, phase) = match (failure, phase) {
            (Some(reason), _) => {
                (format!("{replica} was not moved {direction}: {reason}"), MovePhase::Failed { reason })
            }
            (None, MovePhase::Starting { successor }) => {
                (format!("{replica} moved {direction}, as {successor}"), MovePhase::Done { successor })
            }
            (None, MovePhase::Pending | MovePhase::Done { .. } | MovePhase::Failed { .. }) => return None,
        };
        self.move_of(service, replica)?.phase = phase;
        self.emit(EventKind::Rebalanced, Some(service), text);
        Some(())
    }

    fn move_of(&mut self, service: &ServiceName, replica: ReplicaId) -> Option<&mut Move> {
        self.state.moves.get_mut(service)?.iter_mut().find(|replica_move| replica_move.replica == replica)
    }
}
