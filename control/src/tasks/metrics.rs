//! Maintains the [metric history](orca_cluster::metrics). The leader samples the nodes' reports. Every server copies
//! the leader's samples and stores them, so any server can continue the history.

use std::convert::Infallible;
use std::sync::Arc;
use std::time::Duration;

use futures_util::future::join_all;
use orca_cluster::metrics::MetricRecorder;
use orca_model::collections::SortedMap;
use orca_model::status::metrics::{MetricCursor, STEP};
use orca_task::spawn_blocking;
use orca_wire::cause::error_chain;
use tokio::sync::Notify;
use tokio::time::{sleep, timeout};
use tracing::{debug, error, info, warn};

use crate::clock::{monotonic_now, now};
use crate::config::Layout;
use crate::core::Core;
use crate::metrics::files::HistoryFiles;
use crate::metrics::peers;
use crate::raft::{LeaderLocation, Member, RaftId};

/// How often the leader requests samples that only a follower has, such as those from before the leader joined.
const COLLECT_INTERVAL: Duration = Duration::from_secs(60);
/// Enough for the history of the largest supported cluster at 2 Mbit/s.
const FETCH_TIMEOUT: Duration = Duration::from_secs(120);

/// Runs on every server, until dropped.
pub async fn run(core: Arc<Core>) -> Infallible {
    let changed = Notify::new();
    tokio::select! {
        never = core.raft.while_leading(|| sample_periodically(&core, &changed)) => never,
        never = copy_periodically(&core, &changed) => never,
        never = store_changes(&core, &changed) => never,
    }
}

async fn sample_periodically(core: &Core, changed: &Notify) {
    loop {
        let now = monotonic_now();
        sleep(MetricRecorder::next_sample(now).since(now)).await;
        let overview = Arc::clone(&core.overview.borrow());
        let view = overview.view(monotonic_now());
        if overview.term.is_some() && view.has_initial_reports() {
            core.metrics.history.lock().record(view);
            changed.notify_one();
        }
    }
}

/// A follower copies from the leader, and the leader from all followers.
async fn copy_periodically(core: &Core, changed: &Notify) -> Infallible {
    let mut cursors: SortedMap<RaftId, MetricCursor> = SortedMap::new();
    let mut leadership = core.raft.leadership();
    loop {
        leadership.mark_unchanged();
        let (sources, pause) = match core.raft.leader().await {
            Some(LeaderLocation::Local) => (core.raft.members(), COLLECT_INTERVAL),
            Some(LeaderLocation::At(leader)) => (vec![leader], STEP),
            None => (Vec::new(), STEP),
        };

        let sources = sources.iter().filter(|server| server.id != core.raft.id());
        let copies = sources.map(|server| copy_from(core, server, cursors.get(&server.id).copied(), changed));
        let results = join_all(copies).await;

        let members = core.raft.members();
        cursors.extend(results.into_iter().flatten());
        cursors.retain(|id, _| members.iter().any(|member| member.id == *id));

        tokio::select! {
            () = sleep(pause) => {}
            Ok(()) = leadership.changed() => {}
        }
    }
}

/// Returns the server's new cursor, unless the transfer failed.
async fn copy_from(
    core: &Core,
    server: &Member,
    after: Option<MetricCursor>,
    changed: &Notify,
) -> Option<(RaftId, MetricCursor)> {
    let fetched = timeout(FETCH_TIMEOUT, Box::pin(peers::fetch(core, server, after))).await;
    changed.notify_one();

    let error = match fetched {
        Ok(Ok(cursor)) => return Some((server.id, cursor)),
        Ok(Err(error)) => error_chain(&error),
        Err(elapsed) => elapsed.to_string(),
    };
    debug!(server = server.name, error, "cannot copy the metric history");
    None
}

/// Loads the stored history, and then stores each change.
async fn store_changes(core: &Arc<Core>, changed: &Notify) -> Infallible {
    let directory = Layout::new(core.disk.directory()).metrics_dir();
    let mut files = HistoryFiles::new(directory.clone(), core.identity.cluster);
    let mut is_failing = false;
    loop {
        let shared_core = Arc::clone(core);
        let task = spawn_blocking(move || {
            let result = files.synchronize(&shared_core.metrics.history, now());
            (files, result)
        });
        let result;
        (files, result) = match task.await {
            Ok(finished) => finished,
            Err(failure) => {
                if failure.is_panic() {
                    error!(%failure, "the metric history is no longer stored");
                }
                return std::future::pending().await;
            }
        };

        match (&result, is_failing) {
            (Err(error), false) => {
                warn!(path = %directory.display(), %error, "cannot store the metric history; it stays in memory");
            }
            (Ok(()), true) => info!("the metric history is stored again"),
            (Err(_), true) | (Ok(()), false) => {}
        }
        is_failing = result.is_err();

        changed.notified().await;
        core.metrics.history.lock().store.expire(&core.raft.state(), now());
    }
}
