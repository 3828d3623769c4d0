//! Replicates local images (those that are in no registry) to two nodes, and removes unused images, earlier on a
//! node that lacks space. The cluster state records which images await their second copy, so the next leader continues.

use std::convert::Infallible;
use std::sync::Arc;
use std::time::Duration;

use futures_util::StreamExt as _;
use futures_util::stream::FuturesUnordered;
use orca_model::collections::{SortedMap, SortedSet};
use orca_model::command::{Command, Entry};
use orca_model::event::Actor;
use orca_model::id::ServiceName;
use orca_model::image::LocalSource;
use orca_model::image::command::ImageCommand;
use orca_model::state::State;
use orca_model::state::image::UNUSED_IMAGE_AGE_MIN;
use orca_wire::cause::error_chain;
use orca_wire::message::image::NodeCleanup;
use tokio::time::{Instant, sleep};
use tracing::{debug, info, warn};

use super::cleanup::{CLEANUP_AGE_MIN, clean_node, cleanup_requests, remove_unused};
use super::transfer::replicate;
use crate::clock::{monotonic_now, now};
use crate::core::Core;

const RETRY_PAUSE: Duration = Duration::from_secs(5);
const MAINTENANCE_INTERVAL: Duration = Duration::from_secs(60 * 60);
/// The minimum age at which build cache is removed. It stays warm for a service that is deployed once a week.
const BUILD_AGE_MIN: Duration = Duration::from_secs(7 * 24 * 60 * 60);

const SPACE_CHECK_INTERVAL: Duration = Duration::from_secs(5);
/// The pause between two cleanups of a node that stays short of space.
const SPACE_CLEANUP_PAUSE: Duration = Duration::from_secs(60);

/// Runs whenever this node is the leader, until dropped.
pub async fn run(core: Arc<Core>) -> Infallible {
    core.raft.while_leading(|| lead(&core)).await
}

async fn lead(core: &Core) {
    tokio::select! {
        () = Box::pin(replicate_new(core)) => {}
        never = Box::pin(maintain(core)) => match never {},
        never = Box::pin(free_space(core)) => match never {},
    }
}

/// Returns when Raft stops.
async fn replicate_new(core: &Core) {
    let mut states = core.raft.watch();
    let mut started = SortedSet::new();
    let mut copies = FuturesUnordered::new();

    loop {
        let pending = local_images(&states.borrow_and_update(), false);
        for (service, local) in pending {
            if started.insert((service.clone(), local.content.clone())) {
                copies.push(copy(core, service, local));
            }
        }

        tokio::select! {
            Some(finished) = copies.next() => {
                started.remove(&finished);
            }
            changed = states.changed() => {
                if changed.is_err() {
                    return;
                }
            }
        }
    }
}

/// Makes one attempt and records its result. Returns the service and the content ID when another attempt is due.
async fn copy(core: &Core, service: ServiceName, local: LocalSource) -> (ServiceName, String) {
    let error = replicate(core, &local).await.err();
    let mut has_failed = error.is_some();
    if error.is_none() || error != local.copy_error {
        let command = ImageCommand::Replicated { service: service.clone(), content: local.content.clone(), error };
        let entry = Entry { at: monotonic_now(), actor: Actor::Orca, source: None, command: Command::Image(command) };
        if let Err(error) = core.raft.propose(entry).await {
            debug!(error = error_chain(&error), "cannot record the copy of an image");
            has_failed = true;
        }
    }

    if has_failed {
        sleep(RETRY_PAUSE).await;
    }
    (service, local.content)
}

async fn maintain(core: &Core) -> Infallible {
    loop {
        sleep(MAINTENANCE_INTERVAL).await;
        let state = core.raft.state();

        // A node that had a copy may have been removed or lost.
        for (service, local) in local_images(&state, true) {
            if let Err(reason) = replicate(core, &local).await {
                warn!(%service, reason, "cannot keep an image on two nodes");
            }
        }

        if state.has_expired_pushes(now()) {
            let command = Command::Image(ImageCommand::ExpirePushes);
            let entry = Entry { at: monotonic_now(), actor: Actor::Orca, source: None, command };
            if let Err(error) = core.raft.propose(entry).await {
                debug!(error = error_chain(&error), "cannot remove the records of expired pushes");
            }
        }

        // Without a quorum, nothing is removed until the next interval.
        for report in remove_unused(core, UNUSED_IMAGE_AGE_MIN, BUILD_AGE_MIN, false).await.unwrap_or_default() {
            log_cleanup(&report);
        }
    }
}

/// Removes what can be pulled or built again from each node whose engine is short of space.
async fn free_space(core: &Core) -> Infallible {
    let mut cleaned_at = SortedMap::new();
    loop {
        sleep(SPACE_CHECK_INTERVAL).await;
        cleaned_at.retain(|_, at: &mut Instant| at.elapsed() < SPACE_CLEANUP_PAUSE);

        let overview = Arc::clone(&core.overview.borrow());
        for id in overview.state.nodes.keys() {
            let mut disks = overview.inventory.node_report(*id).into_iter().flat_map(|report| &report.facts.disks);
            if cleaned_at.contains_key(id) || !disks.any(|disk| disk.has_containers && disk.shortage().is_some()) {
                continue;
            }

            // A former leader must not remove images that newer revisions need.
            let Ok(state) = core.read().await else { break };
            let (mut images, builds) = cleanup_requests(&state, CLEANUP_AGE_MIN, CLEANUP_AGE_MIN, false);
            // Only its user can push an image again.
            images.keep.extend(state.pushed_images.values().flatten().map(|pushed| pushed.content.clone()));
            log_cleanup(&clean_node(core, *id, images, builds).await);
            cleaned_at.insert(*id, Instant::now());
        }
    }
}

fn log_cleanup(report: &NodeCleanup) {
    if !report.removed.is_empty() || report.build_bytes > 0 {
        info!(
            node = report.node,
            images = report.removed.len(),
            report.build_bytes,
            "removed unused images and build cache"
        );
    }
    for reason in &report.errors {
        warn!(node = report.node, %reason, "cannot remove unused images");
    }
}

fn local_images(state: &State, is_replicated: bool) -> Vec<(ServiceName, LocalSource)> {
    let active = state.services.iter().filter(|(_, deployed)| deployed.removal.is_none());
    let local = active.filter_map(|(name, deployed)| Some((name, deployed.target_record().local_image.as_ref()?)));
    let matching = local.filter(|(_, local)| local.is_replicated == is_replicated);
    matching.map(|(name, local)| (name.clone(), local.clone())).collect()
}
