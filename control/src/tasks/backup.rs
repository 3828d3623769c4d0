//! Scheduled backups and drills (test restores).

use std::convert::Infallible;
use std::sync::Arc;
use std::time::Duration;

use orca_model::backup::{BackupUpdate, ScheduledOperation};
use orca_model::state::backups::RETRY_MIN;
use orca_model::state::work::WorkSource;
use orca_model::time::Timestamp;
use tokio::sync::mpsc;
use tokio::time::sleep;
use tracing::warn;

use crate::backup::create::{BackupScope, create};
use crate::backup::drill::drill;
use crate::backup::restore::resume;
use crate::backup::{ProgressSender, RETRY_PAUSE, plan_batches, record_update};
use crate::clock::now;
use crate::core::Core;
use crate::refusal::operation_failed;
use crate::work::{SUSPENSION_CAUSE, run_counted};

/// The longest sleep, which limits how long a change of the system clock goes unnoticed.
const SLEEP_MAX: Duration = Duration::from_secs(60 * 60);

/// Runs the schedules in `[backup]` whenever this node is the leader.
pub async fn run(core: Arc<Core>) -> Infallible {
    core.raft.while_leading(|| lead(&core)).await
}

/// Runs for one term. Stops when dropped or when Raft stops.
async fn lead(core: &Core) {
    resume(core).await;

    let mut states = core.raft.watch();
    // A retry that records no result is not repeated immediately.
    let mut retried_at = Timestamp::default();
    loop {
        let state = states.borrow_and_update().clone();
        let wall_time = now();
        if let Some(due) = state.due_backup(wall_time) {
            run_scheduled(core, due, false).await;
            // Recorded only afterwards: if this leader is lost during the run, the next one repeats it, which is
            // harmless.
            while !record_update(core, BackupUpdate::MarkHandled { operation: due, at: wall_time }).await {
                sleep(RETRY_PAUSE).await;
            }
            continue;
        }

        let retry = state.backup_retry().map(|at| at.max(retried_at.min(wall_time) + RETRY_MIN));
        if retry.is_some_and(|at| at <= wall_time) {
            // A run that was set aside would crash the leader again. The next scheduled run gets new attempts.
            if !state.started_work.is_suspended(&WorkSource::Schedule(ScheduledOperation::Backup)) {
                run_scheduled(core, ScheduledOperation::Backup, true).await;
            }
            retried_at = now();
            continue;
        }

        let delay = state
            .next_backup(wall_time)
            .into_iter()
            .chain(retry)
            .min()
            .map_or(SLEEP_MAX, |at| at.since(wall_time).min(SLEEP_MAX));
        tokio::select! {
            changed = states.changed() => if changed.is_err() {
                return;
            },
            () = sleep(delay) => {}
        }
    }
}

async fn run_scheduled(core: &Core, due: ScheduledOperation, is_retry: bool) {
    // The run has no client, but is cancelled if its channel closes, so a task discards the progress.
    let (progress, mut receiver): (ProgressSender, _) = mpsc::channel(1);
    tokio::spawn(async move { while receiver.recv().await.is_some() {} });

    let operation = Box::pin(async {
        match due {
            ScheduledOperation::Backup => {
                Box::pin(create(core, BackupScope { is_retry, ..BackupScope::default() }, &progress)).await.map(drop)
            }
            ScheduledOperation::Drill => Box::pin(drill(core, None, &progress)).await.map(drop),
        }
    });

    let previous_run = core.raft.state().backups.handled_until.get(&due).copied().unwrap_or_default();
    // The crashes of a retry must not count against the next scheduled run, which follows the same previous run.
    let input = format!("{} after {}", if is_retry { "retry" } else { "run" }, previous_run.0);
    let result = run_counted(core, WorkSource::Schedule(due), input, operation).await;
    let result = result.unwrap_or_else(|| {
        Err(operation_failed(format!(
            "the scheduled run was set aside, because {SUSPENSION_CAUSE}; check the logs of the servers, then run `orca \
             backup create`"
        )))
    });
    let Err(refused) = result else { return };

    warn!(error = refused.message, ?due, "scheduled backups failed");
    for batch in plan_batches(core, None).await.unwrap_or_default() {
        for volume in batch.volumes {
            record_update(core, BackupUpdate::Failed { volume, reason: refused.message.clone() }).await;
        }
    }
    record_update(core, BackupUpdate::StateFailed { reason: refused.message }).await;
    sleep(RETRY_PAUSE).await;
}
