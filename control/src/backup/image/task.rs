//! Starts a restore when a node needs a local image that no reachable node has. Requests for one image share a restore.

use std::convert::Infallible;
use std::sync::Arc;

use futures_util::StreamExt as _;
use futures_util::stream::FuturesUnordered;
use orca_model::collections::SortedMap;
use orca_model::id::NodeId;
use tokio::sync::oneshot;

use crate::backup::image::restore::restore;
use crate::core::Core;
use crate::session::image::missing::MissingImage;

/// Runs on every server, so that a follower refuses requests instead of leaving them in the queue.
pub async fn run(core: Arc<Core>) -> Infallible {
    let mut waiting = SortedMap::<String, Vec<oneshot::Sender<bool>>>::new();
    let mut restores = FuturesUnordered::new();

    loop {
        tokio::select! {
            MissingImage { content, node, result } = core.sessions.missing_images.next() => {
                let senders = waiting.entry(content.clone()).or_default();
                if senders.is_empty() {
                    restores.push(Box::pin(restore_image(&core, content, node)));
                }
                senders.retain(|sender| !sender.is_closed());
                senders.push(result);
            }
            Some((content, is_loaded)) = restores.next() => {
                let senders = waiting.remove(&content).unwrap_or_default();
                if let Some(is_loaded) = is_loaded {
                    // The node may have disconnected.
                    senders.into_iter().for_each(|sender| _ = sender.send(is_loaded));
                }
            }
        }
    }
}

async fn restore_image(core: &Core, content: String, node: NodeId) -> (String, Option<bool>) {
    let is_loaded = restore(core, &content, node).await;
    (content, is_loaded)
}
