//! The progress of the last `orca rebalance`.

use orca_cluster::view::View;
use orca_model::id::{ReplicaId, ServiceName};
use orca_model::report::replica::Phase;
use orca_model::state::PlacementState;
use orca_model::state::moves::{Move, MovePhase};
use orca_model::status::moves::{MoveState, MoveStatus};

pub fn moves(view: View<'_>) -> Vec<MoveStatus> {
    let all = view.state.moves.iter().flat_map(|(service, moves)| moves.iter().map(move |record| (service, record)));
    all.map(|(service, record)| status(view, service, record)).collect()
}

fn status(view: View<'_>, service: &ServiceName, record: &Move) -> MoveStatus {
    let (state, successor, reason) = match record.phase {
        MovePhase::Pending => (MoveState::Pending, None, None),
        MovePhase::Starting { successor } => (MoveState::Starting, Some(successor), None),
        MovePhase::Done { successor } if view.state.placements.contains_key(&record.replica) => {
            (MoveState::Draining, Some(successor), None)
        }
        MovePhase::Done { successor } if is_unready(view, record, successor) => {
            (MoveState::Failed, Some(successor), Some(format!("its successor {successor} is no longer ready")))
        }
        MovePhase::Done { successor } => (MoveState::Done, Some(successor), None),
        MovePhase::Failed { ref reason } => (MoveState::Failed, None, Some(reason.clone())),
    };

    let from = view.state.node_name(record.from);
    let to = view.state.node_name(record.to);
    MoveStatus { replica: record.replica, service: service.clone(), from, to, state, successor, reason }
}

/// Whether the replica should serve, but the move's destination reports that it is not ready.
fn is_unready(view: View<'_>, record: &Move, id: ReplicaId) -> bool {
    view.state.placements.get(&id).is_some_and(|placement| placement.state == PlacementState::Serve)
        && view.inventory.replica(record.to, id).is_some_and(|report| report.phase != Phase::Ready)
}
