//! Scheduled backups and drills (test restores).

use std::convert::Infallible;
use std::sync::Arc;
use std::time::Duration;

use orca_cluster::backup::image::next_interim_backup;
use orca_model::backup::{BackupUpdate, ScheduledOperation, VolumeName};
use orca_model::event::Actor;
use orca_model::state::backup::RETRY_MIN;
use orca_model::state::work::WorkSource;
use orca_model::time::Timestamp;
use tokio::time::sleep;
use tokio_util::sync::CancellationToken;
use tracing::warn;

use crate::backup::create::{BackupScope, create, create_interim};
use crate::backup::drill::{drill, untested};
use crate::backup::{RETRY_PAUSE, discarded_progress, plan_batches, record_update};
use crate::clock::now;
use crate::core::Core;
use crate::operation::OperationFailure;
use crate::work::{SUSPENSION_CAUSE, run_counted};

/// The longest sleep, which limits how long a change of the system clock goes unnoticed.
const SLEEP_MAX: Duration = Duration::from_secs(60 * 60);

/// Runs the schedules in `[backup]` whenever this node is the leader.
pub async fn run(core: Arc<Core>) -> Infallible {
    core.raft.while_leading(|| lead(&core)).await
}

/// Runs for one term. Stops when dropped or when Raft stops.
async fn lead(core: &Core) {
    let mut states = core.raft.watch();
    // A retry that records no result is not repeated immediately.
    let mut retried_at = Timestamp::default();
    loop {
        let state = states.borrow_and_update().clone();
        let wall_time = now();
        if let Some(operation) = state.unstarted_schedule(wall_time) {
            if !record_update(core, BackupUpdate::MarkHandled { operation, at: wall_time }).await {
                sleep(RETRY_PAUSE).await;
            }
            continue;
        }

        if let Some(due) = state.due_backup(wall_time) {
            run_with_interim_backups(core, due, false).await;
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
                run_with_interim_backups(core, ScheduledOperation::Backup, true).await;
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

/// Storing an image can take longer than the interval of the schedule, and the volumes must not wait for it.
async fn run_with_interim_backups(core: &Core, due: ScheduledOperation, is_retry: bool) {
    let last_start = (due == ScheduledOperation::Backup && !is_retry).then(now);
    let finished = CancellationToken::new();
    let run = async {
        run_scheduled(core, due, is_retry).await;
        finished.cancel();
    };

    tokio::join!(run, run_interim_backups(core, last_start, &finished));
}

async fn run_interim_backups(core: &Core, mut last_start: Option<Timestamp>, finished: &CancellationToken) {
    let mut states = core.raft.watch();
    while !finished.is_cancelled() {
        let state = states.borrow_and_update().clone();
        let wall_time = now();
        let due_at = next_interim_backup(&state, last_start);
        if due_at.is_some_and(|at| at <= wall_time) {
            last_start = Some(wall_time);
            // A complete run is due when the current one has finished.
            if let Err(OperationFailure::Failed(refused)) = Box::pin(create_interim(core)).await {
                warn!(error = refused.message, "a scheduled backup of the volumes failed");
            }
            continue;
        }

        tokio::select! {
            changed = states.changed() => if changed.is_err() {
                return;
            },
            () = sleep(due_at.map_or(SLEEP_MAX, |at| at.since(wall_time).min(SLEEP_MAX))) => {}
            () = finished.cancelled() => {}
        }
    }
}

async fn run_scheduled(core: &Core, due: ScheduledOperation, is_retry: bool) {
    let progress = discarded_progress();
    let scope = BackupScope { is_retry, ..BackupScope::default() };
    let operation = Box::pin(async {
        match due {
            ScheduledOperation::Backup => Box::pin(create(core, Actor::Orca, scope, &progress)).await,
            ScheduledOperation::Drill => Box::pin(drill(core, Actor::Orca, None, &progress)).await,
        }
    });

    let previous_run = core.raft.state().backups.handled_until.get(&due).copied().unwrap_or_default();
    // The crashes of a retry must not count against the next scheduled run, which follows the same previous run.
    let input = format!("{} after {}", if is_retry { "retry" } else { "run" }, previous_run.0);
    let result = run_counted(core, WorkSource::Schedule(due), input, operation).await;
    let reason = match result {
        // A cancelled run is not a failure, which would be retried.
        Some(Ok(()) | Err(OperationFailure::Cancelled(_))) => return,
        Some(Err(OperationFailure::Failed(refused))) => refused.message,
        None => {
            let command = match due {
                ScheduledOperation::Backup => "orca backup create",
                ScheduledOperation::Drill => "orca backup drill",
            };
            format!(
                "the scheduled run was set aside, because {SUSPENSION_CAUSE}; check the logs of the servers, then run \
                 `{command}`"
            )
        }
    };

    warn!(error = reason, ?due, "a scheduled run failed");
    let mut volumes = Vec::new();
    for batch in plan_batches(core, None).await.unwrap_or_default() {
        volumes.extend(batch.volumes);
    }
    for update in failure_updates(due, volumes, &reason) {
        record_update(core, update).await;
    }
    sleep(RETRY_PAUSE).await;
}

/// The records of a run that has failed entirely.
fn failure_updates(due: ScheduledOperation, volumes: Vec<VolumeName>, reason: &str) -> Vec<BackupUpdate> {
    let mut updates = Vec::new();
    for volume in volumes {
        updates.push(match due {
            ScheduledOperation::Backup => BackupUpdate::Failed { volume, reason: reason.to_owned() },
            ScheduledOperation::Drill => BackupUpdate::Drilled { volume, drill: untested(reason.to_owned()) },
        });
    }

    updates.push(match due {
        ScheduledOperation::Backup => BackupUpdate::StateFailed { reason: reason.to_owned() },
        ScheduledOperation::Drill => BackupUpdate::StateDrilled(untested(reason.to_owned())),
    });
    updates
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_failed_drill_is_not_recorded_as_a_failed_backup() {
        let updates = failure_updates(ScheduledOperation::Drill, vec!["shop/data".parse().unwrap()], "no key");

        let [BackupUpdate::Drilled { drill, .. }, BackupUpdate::StateDrilled(state_drill)] = &updates[..] else {
            panic!("{updates:?}");
        };
        assert_eq!(drill.reason.as_deref(), Some("no key"));
        assert_eq!(state_drill.reason.as_deref(), Some("no key"));
    }
}
