//! Stores the result of each deploy. Its record has all that this needs, so a new leader simply continues.

use std::convert::Infallible;
use std::sync::Arc;
use std::time::Duration;

use futures_util::StreamExt as _;
use futures_util::stream::FuturesUnordered;
use orca_cluster::merge_conflicts;
use orca_cluster::warning::render;
use orca_model::collections::SortedSet;
use orca_model::command::Command;
use orca_model::event::Actor;
use orca_model::id::OperationId;
use orca_model::operation::deploy::{DeployRecord, DeployResult, bounded_warnings};
use tokio::time::{sleep, timeout};
use tracing::{info, warn};

use crate::clock::monotonic_now;
use crate::core::Core;
use crate::operation::deploy::observe_until_decided;
use crate::operation::table::commit;

/// How long a decided result waits for the scan that reports the conflicts of merged files.
const VOLUME_SCAN_TIMEOUT: Duration = Duration::from_secs(5);
/// The delay before a result that could not be stored is decided again.
const RETRY_PAUSE: Duration = Duration::from_secs(1);

pub async fn run(core: Arc<Core>) -> Infallible {
    core.raft.while_leading(|| lead(&core)).await
}

/// Runs for one term. Stops when dropped or when Raft stops.
async fn lead(core: &Core) {
    let mut states = core.raft.watch();
    let mut followed = SortedSet::new();
    let mut deploys = FuturesUnordered::new();

    loop {
        let state = Arc::clone(&states.borrow_and_update());
        for record in state.operations.deploys.values() {
            if record.result.is_none() && followed.insert(record.id) {
                deploys.push(Box::pin(finish(core, record.clone())));
            }
        }
        drop(state);

        tokio::select! {
            Some(id) = deploys.next() => {
                followed.remove(&id);
            }
            changed = states.changed() => if changed.is_err() {
                return;
            },
        }
    }
}

async fn finish(core: &Core, record: DeployRecord) -> OperationId {
    let id = record.id;
    let mut result = Box::pin(observe_until_decided(core, &record.work, record.generation, record.created_at)).await;
    result = add_warnings(result, Box::pin(collect_merge_conflicts(core, &record)).await);
    result.warnings.retain(|warning| !record.start.warnings.contains(warning));

    info!(%id, status = ?result.status, cause = result.cause, "{} has finished", record.start);
    if let Err(refused) = commit(core, Actor::Orca, Command::FinishDeploy { id, result }).await {
        warn!(%id, error = refused.message, "cannot store the result of a deploy; retrying");
        sleep(RETRY_PAUSE).await;
    }
    id
}

async fn collect_merge_conflicts(core: &Core, record: &DeployRecord) -> Vec<String> {
    let mut overviews = core.overview.clone();
    let reported = overviews.wait_for(|overview| {
        record.changed_services().all(|service| merge_conflicts::are_reported(overview.view(monotonic_now()), service))
    });
    // After the timeout, the conflicts appear in the cluster's health and in the next plan.
    let _ = timeout(VOLUME_SCAN_TIMEOUT, async { reported.await.is_ok() }).await;

    let overview = Arc::clone(&core.overview.borrow());
    let view = overview.view(monotonic_now());
    record.changed_services().flat_map(|service| render(&merge_conflicts::warnings(view, service))).collect()
}

fn add_warnings(mut result: DeployResult, warnings: Vec<String>) -> DeployResult {
    result.warnings.extend(warnings);
    DeployResult { warnings: bounded_warnings(&result.warnings), ..result }
}
