//! Has the nodes with data pull and check their new images [before any job runs](orca_cluster::before_jobs).

use futures_util::future::join_all;
use orca_cluster::before_jobs::UncheckedImages;
use orca_cluster::guard::Intent;
use orca_wire::message::client::Refused;

use crate::core::Core;
use crate::volume::guard;
use crate::volume::prepare::provide_image;

/// Fails if a node cannot pull its image, or refuses it.
pub async fn check(core: &Core, images: UncheckedImages, intent: &Intent) -> Result<(), Refused> {
    let UncheckedImages { changes, state_after } = images;
    let pulls = changes.iter().map(|change| provide_image(core, &state_after, change.node, change.replica.clone()));
    for pulled in join_all(pulls).await {
        pulled?;
    }
    guard::check_image_changes(core, &changes, intent).await.map(drop)
}
