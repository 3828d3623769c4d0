//! `orca rebalance`: its plan, its start and its progress.

use orca_cluster::plan::rebalance;
use orca_diagnose::status::moves;
use orca_model::collections::SortedMap;
use orca_model::command::{Command, Refusal};
use orca_model::id::{NodeId, ReplicaId};
use orca_model::status::moves::MoveStatus;
use orca_model::status::rebalance::Rebalance;
use orca_task::spawn_blocking;
use orca_wire::message::client::{Refused, Response};

use crate::auth::{Caller, Object, Verb};
use crate::clock::monotonic_now;
use crate::core::{ApiResult, CONFLICT_ATTEMPTS_MAX, Core};
use crate::leader::Overview;
use crate::refusal::{conflict, operation_failed, refusal_to_error};

pub async fn plan(core: &Core, caller: &Caller) -> ApiResult {
    core.authorize(caller, Verb::See, Object::Cluster)?;
    Ok(Response::RebalancePlan(Box::new(compute_plan(core.overview_after_reports().await?).await?)))
}

/// Starts the replica moves that the user confirmed, unless planning again gives different ones.
pub async fn start(core: &Core, caller: &Caller, targets: SortedMap<ReplicaId, NodeId>) -> ApiResult {
    core.authorize(caller, Verb::ChangeNodes, Object::Cluster)?;
    for _ in 0..CONFLICT_ATTEMPTS_MAX {
        let overview = core.overview_after_reports().await?;
        if moves::moves(overview.view(monotonic_now())).iter().any(MoveStatus::is_running) {
            return Err(conflict("another rebalance is in progress".to_owned(), "`orca rebalance` shows its progress"));
        }

        let generation = overview.state.generation;
        if compute_plan(overview).await?.targets() != targets {
            break;
        }
        match core.apply(caller, Command::Rebalance { parent: generation, targets: targets.clone() }).await? {
            Ok(changed) => return Ok(changed.response()),
            Err(Refusal::StalePlan { .. }) => {}
            Err(refusal) => return Err(refusal_to_error(refusal)),
        }
    }

    let message = "the cluster has changed since the plan was shown; nothing was moved".to_owned();
    Err(conflict(message, "run `orca rebalance` again"))
}

pub async fn progress(core: &Core, caller: &Caller) -> ApiResult {
    core.authorize(caller, Verb::See, Object::Cluster)?;
    Ok(Response::Moves { moves: moves::moves(core.overview().await?.view(monotonic_now())) })
}

/// Planning compares every replica with every node repeatedly, so it does not run on the runtime's threads.
async fn compute_plan(overview: Overview) -> Result<Rebalance, Refused> {
    let now = monotonic_now();
    let plan = spawn_blocking(move || rebalance::plan(overview.view(now))).await;
    plan.map_err(|error| operation_failed(format!("planning failed, which is a bug in Orca: {error}")))
}
