//! The progress of the last `orca rebalance`.

use serde::{Deserialize, Serialize};

use crate::id::{ReplicaId, ServiceName};
use crate::replica::Phase;
use crate::state::PlacementState;
use crate::state::moves::{Move, MovePhase};
use crate::view::View;

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct MoveStatus {
    pub replica: ReplicaId,
    pub service: ServiceName,
    pub from: String,
    pub to: String,
    pub state: MoveState,
    pub successor: Option<ReplicaId>,
    /// Why it failed.
    pub reason: Option<String>,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum MoveState {
    Pending,
    Starting,
    /// The successor serves, and the old replica is not gone yet.
    Draining,
    Done,
    Failed,
}

impl MoveStatus {
    pub fn is_running(&self) -> bool {
        match self.state {
            MoveState::Pending | MoveState::Starting | MoveState::Draining => true,
            MoveState::Done | MoveState::Failed => false,
        }
    }
}

pub fn moves(view: View<'_>) -> Vec<MoveStatus> {
    let all = view.state.moves.iter().flat_map(|(service, moves)| moves.iter().map(move |one| (service, one)));
    all.map(|(service, one)| status(view, service, one)).collect()
}

fn status(view: View<'_>, service: &ServiceName, one: &Move) -> MoveStatus {
    let is_unready = |id: ReplicaId| {
        view.state.placements.get(&id).is_some_and(|placement| placement.state == PlacementState::Serve)
            && view.inventory.replica(one.to, id).is_some_and(|report| report.phase != Phase::Ready)
    };
    let (state, successor, reason) = match one.phase {
        MovePhase::Pending => (MoveState::Pending, None, None),
        MovePhase::Starting { successor } => (MoveState::Starting, Some(successor), None),
        MovePhase::Done { successor } if view.state.placements.contains_key(&one.replica) => {
            (MoveState::Draining, Some(successor), None)
        }
        MovePhase::Done { successor } if is_unready(successor) => {
            (MoveState::Failed, Some(successor), Some(format!("its successor {successor} is no longer ready")))
        }
        MovePhase::Done { successor } => (MoveState::Done, Some(successor), None),
        MovePhase::Failed { ref reason } => (MoveState::Failed, None, Some(reason.clone())),
    };
    let (from, to) = (view.state.node_name(one.from), view.state.node_name(one.to));
    MoveStatus { replica: one.replica, service: service.clone(), from, to, state, successor, reason }
}
