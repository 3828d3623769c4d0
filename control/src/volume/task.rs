//! Deletes the record of a volume move once its services have started again. Also aborts a move that has no operation,
//! which the state of an earlier release can contain.

use std::convert::Infallible;
use std::sync::Arc;
use std::time::Duration;

use orca_cluster::operation::transfers::abandoned_move;
use orca_model::command::Command;
use orca_model::event::Actor;
use orca_model::state::State;
use orca_model::volume::command::VolumeUpdate;
use orca_model::volume::moving::VolumeMovePhase;
use tokio::time::{sleep, timeout};
use tracing::warn;

use crate::core::Core;
use crate::operation::table::commit;

/// The interval between checks of a move's record.
const CHECK_INTERVAL: Duration = Duration::from_secs(1);

pub async fn run(core: Arc<Core>) -> Infallible {
    core.raft.while_leading(|| lead(&core)).await
}

/// Runs for one term. Stops when dropped or when Raft stops.
async fn lead(core: &Core) {
    let mut states = core.raft.watch();
    while states.wait_for(|state| state.volume_move.is_some()).await.is_ok() {
        let state = core.raft.state();
        if let Some(id) = abandoned_move(&state, &state.operations) {
            let reason = "the server that ran the move became unavailable".to_owned();
            propose(core, VolumeUpdate::AbortMove { id, reason }).await;
        }

        let state = core.raft.state();
        let Some(ended) = state.volume_move.as_ref().filter(|current| current.phase == VolumeMovePhase::Ended) else {
            sleep(CHECK_INTERVAL).await;
            continue;
        };

        let stopped = ended.stopped.iter().filter_map(|service| state.services.get(service));
        let hold = stopped.map(|deployed| deployed.spec().deploy.hold).max().unwrap_or_default();
        let replaced = async { states.wait_for(|state| !has_move(state, ended.id)).await.is_ok() };
        // While the record exists, a service may return to a node that is drained.
        if timeout(hold.max(CHECK_INTERVAL), replaced).await.is_err()
            && core.raft.state().restarting_after_move().is_empty()
        {
            propose(core, VolumeUpdate::ForgetMove { id: ended.id }).await;
        }
    }
}

fn has_move(state: &State, id: u64) -> bool {
    state.volume_move.as_ref().is_some_and(|current| current.id == id)
}

async fn propose(core: &Core, update: VolumeUpdate) {
    if let Err(refused) = commit(core, Actor::Orca, Command::Volume(update)).await {
        warn!(error = refused.message, "cannot record the end of a volume move; retrying");
    }
}
