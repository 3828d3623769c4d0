//! Warnings about a new image that stores its data at a different path from the previous image, so that the service's
//! volume may not cover it. The data paths of an image are known only to the nodes that have pulled it.

use std::time::Duration;

use orca_cluster::apply::warning::image::{ImageUpdate, deployed_update, is_awaiting_image, updates};
use orca_model::collections::SortedSet;
use orca_model::command::put::PutServices;
use orca_model::id::ServiceName;
use orca_model::state::State;
use tokio::time::timeout;

use crate::api::image;
use crate::core::Core;

/// How long to wait for a node to pull the images. A webhook handles its next push only after this wait.
const PULL_TIMEOUT: Duration = Duration::from_secs(120);

/// The warnings for a planned deploy.
pub async fn for_planned_deploy(core: &Core, state: &State, put: &PutServices) -> Vec<String> {
    collect_warnings(core, state, updates(state, put)).await
}

/// The warnings for services that were just deployed. Waits until a node has pulled the images of the stateful ones.
pub async fn collect_after_pull(core: &Core, services: &[ServiceName]) -> Vec<String> {
    // A linearizable read ensures that the state includes the deploy.
    if services.is_empty() || core.read().await.is_err() {
        return Vec::new();
    }

    let mut states = core.raft.watch();
    let pulled = states.wait_for(|state| !services.iter().any(|name| is_awaiting_image(state, name)));
    // After a timeout, the next `orca plan` shows the warnings.
    let _ = timeout(PULL_TIMEOUT, pulled).await;

    let state = core.raft.state();
    let updates = services.iter().filter_map(|name| deployed_update(&state, name)).collect();
    collect_warnings(core, &state, updates).await
}

async fn collect_warnings(core: &Core, state: &State, updates: Vec<ImageUpdate<'_>>) -> Vec<String> {
    let names: SortedSet<String> = updates.iter().flat_map(ImageUpdate::images).cloned().collect();
    if names.is_empty() {
        return Vec::new();
    }

    let images = image::look_up(core, state, &names).await;
    updates.iter().filter_map(|update| update.warning(&images)).collect()
}
