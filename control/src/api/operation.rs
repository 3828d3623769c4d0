//! Requests about long operations. A token that is limited to a project gets the same response for an operation of
//! another project, or of the whole cluster, as for one that does not exist.

use std::sync::Arc;

use orca_model::id::OperationId;
use orca_model::operation::OperationStatus;
use orca_model::state::State;
use orca_model::status::operation::OperationSummary;
use orca_wire::message::client::{Refused, Response};

use crate::audit;
use crate::auth::{Action, Caller, Verb};
use crate::core::{ApiResult, Core, ItemStream};
use crate::operation::table::no_operation;
use crate::operation::{push, status};

pub async fn list(core: &Core, caller: &Caller) -> ApiResult {
    core.authorize(caller, Verb::See, caller.scope())?;
    let mut operations = status::list(core, caller).await?;

    let state = core.raft.state();
    operations.retain(|operation| is_visible(&state, caller, operation));
    operations.reverse();
    Ok(Response::Operations { operations })
}

pub async fn watch(
    core: &Arc<Core>,
    caller: &Caller,
    id: OperationId,
) -> Result<ItemStream<OperationSummary>, Refused> {
    core.authorize(caller, Verb::See, caller.scope())?;
    find_visible(core, caller, id).await?;

    Ok(status::watch(core, id, caller))
}

pub async fn cancel(core: &Core, caller: &Caller, id: OperationId) -> ApiResult {
    core.authorize(caller, Action::CANCEL_OPERATIONS, caller.scope())?;
    let operation = find_visible(core, caller, id).await?;
    if operation.status == OperationStatus::Cancelling {
        return Ok(Response::Unchanged { generation: core.raft.state().generation });
    }

    status::cancel(core, id, &caller.actor()).await?;
    Ok(audit::record_cancellation(core, caller, &operation).await?.response())
}

async fn find_visible(core: &Core, caller: &Caller, id: OperationId) -> Result<OperationSummary, Refused> {
    let state = core.read().await?;
    let operation = status::get(core, id, caller)?;
    if is_visible(&state, caller, &operation) { Ok(operation) } else { Err(no_operation(id)) }
}

fn is_visible(state: &State, caller: &Caller, operation: &OperationSummary) -> bool {
    if let Some(record) = state.operations.pushes.get(&operation.id) {
        return push::is_visible(state, caller, record);
    }
    match &operation.project {
        Some(project) => caller.can_see(state.owner(project)),
        None => caller.projects.is_none(),
    }
}
