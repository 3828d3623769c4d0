//! Takes over the operations that no task runs, because their leader was lost or their request was dropped.

use std::convert::Infallible;
use std::sync::Arc;
use std::time::Duration;

use futures_util::StreamExt as _;
use futures_util::future::BoxFuture;
use futures_util::stream::FuturesUnordered;
use orca_model::id::OperationId;
use orca_model::operation::OperationKind;
use orca_wire::message::client::Refused;
use tokio::time::sleep;
use tracing::warn;

use crate::backup::create::BackupSteps;
use crate::backup::discarded_progress;
use crate::backup::drill::DrillSteps;
use crate::backup::repair::RepairSteps;
use crate::backup::restore::RestoreSteps;
use crate::core::Core;
use crate::operation::driver::drive;
use crate::operation::table::{self, Changes, Registration};
use crate::operation::{StepContext, Steps};
use crate::postgres::upgrade::UpgradeSteps;
use crate::refusal::operation_failed;

/// The delay before an operation is taken over again after its record could not be changed.
const RETRY_PAUSE: Duration = Duration::from_secs(1);

/// The steps of a kind that never resumes, and whose cleanup the driver executes itself.
struct CleanupOnly;

impl Steps for CleanupOnly {
    fn execute<'a>(&'a mut self, context: &'a StepContext<'a>) -> BoxFuture<'a, Result<(), Refused>> {
        let message = format!("{} cannot continue on another server", context.operation.kind);
        Box::pin(std::future::ready(Err(operation_failed(message))))
    }
}

pub async fn run(core: Arc<Core>) -> Infallible {
    core.raft.while_leading(|| lead(&core)).await
}

/// Runs for one term. Stops when dropped or when Raft stops.
async fn lead(core: &Core) {
    let mut changes = Changes::subscribe(core);
    // The loop awaits nothing else, because these futures can hold the update lock.
    let mut drivers = FuturesUnordered::<BoxFuture<'_, ()>>::new();
    drivers.push(Box::pin(adopt_stopped_services(core)));

    loop {
        for id in abandoned_operations(core) {
            drivers.push(Box::pin(take_over(Registration::new(core, id))));
        }

        tokio::select! {
            Some(()) = drivers.next() => {}
            changed = changes.wait() => if changed.is_err() {
                return;
            },
        }
    }
}

fn abandoned_operations(core: &Core) -> Vec<OperationId> {
    let state = core.raft.state();
    let running = core.operations.running.borrow();
    state.operations.active().map(|operation| operation.id).filter(|id| !running.contains_key(id)).collect()
}

async fn take_over(registration: Registration<'_>) {
    // Its own task may have finished it since the table was read.
    let interrupted = table::update(registration.core, registration.id, &|planner, operation| {
        Ok(if operation.status.is_finished() { operation.clone() } else { planner.interrupt(operation) })
    })
    .await;

    match interrupted {
        Ok(operation) => resume(registration, &operation.kind).await,
        Err(refused) => pause_after(refused).await,
    }
}

/// Cleans up after an interrupted restore that has no operation, which the state of an earlier release can contain.
async fn adopt_stopped_services(core: &Core) {
    match table::insert(core, &|planner, id| planner.adopt_stopped_services(id)).await {
        Ok(Some(registration)) => {
            let progress = discarded_progress();
            // The record has the result.
            let _ = drive(registration, &mut RestoreSteps::for_recovery(&progress)).await;
        }
        Ok(None) => {}
        Err(refused) => pause_after(refused).await,
    }
}

async fn resume(registration: Registration<'_>, kind: &OperationKind) {
    let progress = discarded_progress();
    let mut steps: Box<dyn Steps + '_> = match kind {
        OperationKind::Backup { .. } => Box::new(BackupSteps::new(&progress)),
        OperationKind::Drill { .. } => Box::new(DrillSteps::new(&progress)),
        OperationKind::Repair => Box::new(RepairSteps::new(&progress)),
        OperationKind::Restore { .. } | OperationKind::RestoreVolume { .. } => {
            Box::new(RestoreSteps::for_recovery(&progress))
        }
        OperationKind::PostgresUpgrade { .. } => Box::new(UpgradeSteps::for_takeover(&progress)),
        _ => Box::new(CleanupOnly),
    };

    // The record has the result.
    let _ = drive(registration, steps.as_mut()).await;
}

async fn pause_after(refused: Refused) {
    warn!(error = refused.message, "cannot take over an operation; retrying");
    sleep(RETRY_PAUSE).await;
}
