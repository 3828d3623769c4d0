//! The cleanup steps that need only the operation's record. Each has no effect on a copy that has become current.

use futures_util::future::BoxFuture;
use orca_model::command::Command;
use orca_model::operation::{OperationKind, PendingCopy};
use orca_model::volume::command::VolumeUpdate;
use orca_wire::message::client::Refused;

use super::StepContext;
use super::table::commit;

pub fn discard_copies<'a>(context: &'a StepContext<'a>) -> BoxFuture<'a, Result<(), Refused>> {
    Box::pin(async move {
        for PendingCopy { volume, node, location } in context.operation.new_copies.clone() {
            // It is refused only if the node was removed, and with it the copy.
            let update = VolumeUpdate::Seed { volume, node, location, is_complete: false };
            commit(context.core, context.operation.caller.clone(), Command::Volume(update)).await?;
        }
        Ok(())
    })
}

pub fn abort_move<'a>(context: &'a StepContext<'a>) -> BoxFuture<'a, Result<(), Refused>> {
    Box::pin(async move {
        let operation = &context.operation;
        let OperationKind::Move { move_id, .. } = operation.kind else { return Ok(()) };

        let reason = operation.error.as_ref().map(|error| error.message.clone()).unwrap_or_default();
        let update = VolumeUpdate::AbortMove { id: move_id, reason };
        commit(context.core, operation.caller.clone(), Command::Volume(update)).await.map(drop)
    })
}
