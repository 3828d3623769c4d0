//! Removes unused images, build cache and build contexts from the nodes.

use std::time::Duration;

use futures_util::future::join_all;
use orca_model::id::NodeId;
use orca_model::state::State;
use orca_wire::cause::error_chain;
use orca_wire::message::agent::AgentRpc;
use orca_wire::message::build::BuildCleanup;
use orca_wire::message::client::Refused;
use orca_wire::message::image::{Cleanup, ImageRpc, NodeCleanup, TRANSFER_IDLE_TIMEOUT};
use tokio::sync::mpsc;

use crate::auth::{Action, Caller, Object};
use crate::core::{Core, ItemStream};

/// The minimum age of images that `orca cleanup` removes. A deploy may be about to use a newer one.
pub const CLEANUP_AGE_MIN: Duration = Duration::from_secs(10 * 60);

/// Handles `orca cleanup`.
pub async fn run(
    core: &Core,
    caller: &Caller,
    dry_run: bool,
    recent: bool,
) -> Result<ItemStream<NodeCleanup>, Refused> {
    core.authorize(caller, Action::CLEAN_UP, Object::Cluster)?;

    let age_min = if recent { Duration::ZERO } else { CLEANUP_AGE_MIN };
    let reports = remove_unused(core, age_min, age_min, dry_run).await?;

    let (sender, items) = mpsc::channel(reports.len().max(1));
    for report in reports {
        sender.try_send(Ok(report)).expect("the channel has room for every report");
    }
    Ok(items)
}

/// Removes unused images, build cache and build contexts from all nodes.
pub async fn remove_unused(
    core: &Core,
    age_min: Duration,
    build_age_min: Duration,
    dry_run: bool,
) -> Result<Vec<NodeCleanup>, Refused> {
    // A former leader must not remove images that newer revisions need.
    let state = core.read().await?;
    let (images, builds) = cleanup_requests(&state, age_min, build_age_min, dry_run);

    let nodes = state.nodes.iter().filter(|(_, node)| !node.witness);
    Ok(join_all(nodes.map(|(id, _)| clean_node(core, *id, images.clone(), builds.clone()))).await)
}

pub fn cleanup_requests(
    state: &State,
    age_min: Duration,
    build_age_min: Duration,
    dry_run: bool,
) -> (Cleanup, BuildCleanup) {
    let builds = BuildCleanup { keep: state.services.keys().cloned().collect(), age_min: build_age_min, dry_run };
    (Cleanup { keep: state.needed_images(), age_min, dry_run }, builds)
}

pub async fn clean_node(core: &Core, id: NodeId, images: Cleanup, builds: BuildCleanup) -> NodeCleanup {
    let node = core.raft.state().node_name(id);
    let report = match core.call_agent(id, &AgentRpc::Image(ImageRpc::Cleanup(images))).await {
        Ok(mut stream) => {
            stream.next_with_timeout::<NodeCleanup>(TRANSFER_IDLE_TIMEOUT).await.map_err(|error| error_chain(&error))
        }
        Err(error) => Err(error_chain(&error)),
    };
    let mut report = match report {
        Ok(report) => NodeCleanup { node, ..report },
        Err(error) => NodeCleanup { node, errors: vec![error], ..NodeCleanup::default() },
    };

    // After the images, so that the size includes the layers that they shared with the cache.
    core.sessions.clean_builds(id, builds, &mut report).await;
    report
}
