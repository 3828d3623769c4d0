//! Applies the retention policy after a backup, and reports the backups that it deletes.

use orca_model::backup::repository::{BackupReference, RetentionRequest, list_first};
use orca_model::backup::spec::RetentionPolicy;
use orca_model::collections::SortedSet;
use orca_model::event::EventKind;
use orca_model::id::NodeId;
use orca_model::state::State;
use orca_model::time::Timestamp;
use orca_wire::cause::error_chain;
use orca_wire::message::backup::{BackupStep, BackupTask};
use orca_wire::message::client::Refused;
use tracing::{info, warn};

use super::{ProgressSender, announce, backup_settings, call_node, cluster_name, report_step, repository_access};
use crate::clock::monotonic_now;
use crate::operation::StepContext;

/// Keeps the text of an event short. The server's log names every deleted backup.
const ANNOUNCED_BACKUPS_MAX: usize = 10;

/// Deletes the backups that `keep` does not retain from the repositories of these nodes.
pub async fn apply(
    context: &StepContext<'_>,
    nodes: &SortedSet<NodeId>,
    progress: &ProgressSender,
) -> Result<(), Refused> {
    let core = context.core;
    let state = core.raft.state();
    let keep = backup_settings(&state)?.keep;
    let access = repository_access(core, &state)?;
    let now = core.overview().await?.view(monotonic_now()).confirmed_time();

    for &node in nodes {
        let name = state.node_name(node);
        let task = retention_task(&state, keep, now);

        let mut deleted = Vec::new();
        let mut call = call_node(core, node, &access, task).await;
        while let Some(step) = call.next().await {
            match step {
                BackupStep::Deleted(backups) => deleted.extend(backups),
                step => report_step(progress, step).await,
            }
        }
        report_deleted(context, &deleted, progress).await;

        if let Err(error) = call.finish().await {
            let reason = error_chain(&error);
            warn!(why = reason, "old backups could not be deleted");
            let text = format!("retention failed on {name}: old backups could not be deleted: {reason}");
            announce(core, EventKind::BackupFailed, None, &text).await;
            report_step(progress, BackupStep::Note(text)).await;
        }

        // Each node has its own directory, but all nodes share a bucket.
        if !access.repository.is_directory() {
            break;
        }
    }
    Ok(())
}

fn retention_task(state: &State, keep: RetentionPolicy, now: Timestamp) -> BackupTask {
    let host = cluster_name(state);
    let previews = Some(state.previews.keys().cloned().collect());
    let images = Some(state.backed_up_images(None).into_keys().collect());
    let is_default_policy = keep.keeps_everything() && state.has_default_backup_schedule();
    let keep = if is_default_policy { RetentionPolicy::OF_DEFAULT_SCHEDULE } else { keep };
    BackupTask::ApplyRetention(RetentionRequest { keep, is_default_policy, host, previews, images, now })
}

async fn report_deleted(context: &StepContext<'_>, deleted: &[BackupReference], progress: &ProgressSender) {
    if deleted.is_empty() {
        return;
    }

    // The caller of one service's backup may be limited to its project.
    let mut hidden_count = 0;
    for backup in deleted {
        info!(%backup, "retention deleted a backup");
        if backup.is_visible_to(context.operation.kind.project()) {
            report_step(progress, BackupStep::Note(format!("retention deleted backup {backup}"))).await;
        } else {
            hidden_count += 1;
        }
    }
    if hidden_count > 0 {
        let text = format!("retention deleted {hidden_count} outside this project; `orca events` lists them");
        report_step(progress, BackupStep::Note(text)).await;
    }

    let text = format!("retention deleted {}", list_first(deleted.iter(), ANNOUNCED_BACKUPS_MAX, deleted.len()));
    announce(context.core, EventKind::BackupDeleted, None, &text).await;
}
