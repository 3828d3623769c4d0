//! Schedules GitOps work on the leader: one task for each webhook with a pending push, and one that polls the
//! `[gitops]` repository. A push stays in the cluster state until it is processed, so the next leader retries it.

use std::convert::Infallible;
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use orca_model::collections::SortedMap;
use orca_model::git::webhook::PushThrottle;
use orca_model::secret::TokenId;
use orca_task::SpawnBoxed as _;
use tokio::task::JoinSet;
use tokio::time::{Instant, sleep, sleep_until};
use tracing::{debug, error};

use super::sync::poll;
use super::sync::suspension::push_unless_suspended;
use crate::checkout::mirrors_directory;
use crate::clock::monotonic_now;
use crate::core::Core;

/// Runs whenever this node is the leader, until dropped.
pub async fn run(core: Arc<Core>) -> Infallible {
    core.raft.while_leading(|| lead(&core)).await
}

/// Runs for one term. Stops when dropped or when Raft stops.
async fn lead(core: &Arc<Core>) {
    if let Err(error) = remove_mirrors(&mirrors_directory(core)).await {
        debug!(%error, "no repository mirrors to remove");
    }

    let mut states = core.raft.watch();
    let mut tasks = JoinSet::new();
    // The webhook of each running task. The task that polls has none.
    let mut running: SortedMap<tokio::task::Id, Option<TokenId>> = SortedMap::new();
    let mut throttles: SortedMap<TokenId, PushThrottle> = SortedMap::new();
    let mut poll_at = Instant::now();

    loop {
        let state = states.borrow_and_update().clone();
        throttles.retain(|id, _| state.webhooks.hooks.contains_key(id));

        // The time until the first rate-limited task may start again.
        let mut throttle_delay: Option<Duration> = None;
        for (id, webhook) in &state.webhooks.hooks {
            let Some(pending) = webhook.progress.pending.clone() else { continue };
            if running.values().any(|task_webhook| task_webhook.as_ref() == Some(id)) {
                continue;
            }
            let throttle = throttles.entry(id.clone()).or_default();
            let now = monotonic_now();
            let wait = throttle.wait(now);
            if !wait.is_zero() {
                throttle_delay = Some(throttle_delay.map_or(wait, |delay| delay.min(wait)));
                continue;
            }

            throttle.begin(now);
            let task = push_unless_suspended(core.clone(), id.clone(), webhook.clone(), pending);
            running.insert(tasks.spawn_boxed(task).id(), Some(id.clone()));
        }

        let has_polled_repo = state.settings.gitops.as_ref().is_some_and(|gitops| gitops.repo.is_some());
        let is_sync_requested = state.gitops_webhook().is_some_and(|polled| polled.progress.pending.is_some());
        let is_polling = running.values().any(Option::is_none);
        if has_polled_repo && !is_polling && (is_sync_requested || poll_at <= Instant::now()) {
            running.insert(tasks.spawn_boxed(poll(core.clone())).id(), None);
            continue;
        }

        tokio::select! {
            changed = states.changed() => if changed.is_err() {
                return;
            },
            Some(result) = tasks.join_next_with_id() => {
                let id = match result {
                    Ok((id, ())) => id,
                    Err(failed) => {
                        error!(%failed, "processing a push panicked");
                        failed.id()
                    }
                };
                if running.remove(&id) == Some(None) {
                    poll_at = Instant::now() + state.settings.gitops.clone().unwrap_or_default().interval();
                }
            }
            () = sleep_until(poll_at), if has_polled_repo && !is_polling => {}
            () = sleep(throttle_delay.unwrap_or_default()), if throttle_delay.is_some() => {}
        }
    }
}

/// Removes stale and incomplete mirrors. The SSH host keys in the same directory are kept.
async fn remove_mirrors(directory: &Path) -> std::io::Result<()> {
    let mut entries = tokio::fs::read_dir(directory).await?;
    while let Some(entry) = entries.next_entry().await? {
        if entry.file_type().await?.is_dir() {
            tokio::fs::remove_dir_all(entry.path()).await?;
        }
    }
    Ok(())
}
