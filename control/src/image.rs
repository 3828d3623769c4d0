//! Container images: which image a name stands for, and how it gets to the nodes.
//!
//! A *local* image is in no registry, because it comes from a [`build`] or from `orca push`. It is identified by a SHA-256
//! of its platform, layers and runtime configuration, because Docker's image ID differs between the classic and
//! containerd stores. Nodes record an image's owners as tags, so that they are removed with it. [`transfer`] keeps each
//! local image on two nodes, [`cleanup`] removes unused images, and [`maintenance`] runs both on the leader. A node that
//! lacks an image requests it through its [session](crate::session::image).
//!
//! This file looks up names on the nodes. From the responses, [`selection`] chooses the images of a deploy among those
//! that its project may use.
//!
//! For an image in a [`registry`], [`outdated`] reports that its tag has moved, and [`auto_update`] follows the tag: on
//! the service's schedule, a server requests the digest. When a digest is old enough, an operation pulls it, checks it,
//! backs up the data that it may change, and starts the rollouts. All progress is in the replicated state. A new leader
//! repeats an interrupted query, pull or backup, none of which changes the service.

pub mod auto_update;
pub mod build;
pub mod cleanup;
pub mod maintenance;
pub mod outdated;
pub mod registry;
pub mod selection;
pub mod transfer;

use std::time::Duration;

use futures_util::future::join_all;
use orca_model::collections::{SortedMap, SortedSet};
use orca_model::id::{NodeId, ServiceName};
use orca_model::image::command::ResolvedImage;
use orca_model::image::{ImageAccess, LocalImage, is_mutable_tag};
use orca_model::spec::Source;
use orca_model::state::State;
use orca_model::state::image::replacement_image;
use orca_wire::cause::error_chain;
use orca_wire::message::agent::{AgentRpc, Images};
use orca_wire::message::client::Refused;
use orca_wire::stream::StreamError;
use tokio::time::timeout;
use tracing::warn;

use crate::core::Core;
use crate::session::AgentRpcError;

/// The timeout for nodes to resolve image names. Docker does so in milliseconds.
const IMAGES_WAIT_MAX: Duration = Duration::from_secs(5);

type NodeImages = SortedMap<String, LocalImage>;

/// The failure to list the images of a node, or to copy one to it.
#[derive(Debug, thiserror::Error)]
enum ImageError {
    #[error(transparent)]
    Request(#[from] AgentRpcError),
    #[error(transparent)]
    Stream(#[from] StreamError),
    #[error("the stream closed without a response")]
    NoResponse,
    /// The error message of a node or of its session.
    #[error("{0}")]
    Failed(String),
    #[error("the image was removed from its node")]
    Removed,
    #[error("{node}: {reason}")]
    Relay { node: String, reason: String },
}

/// The images that these names refer to on each node. Nodes that do not respond are omitted.
pub async fn look_up(core: &Core, state: &State, names: &SortedSet<String>) -> SortedMap<NodeId, NodeImages> {
    let requests = core.sessions.workers().await.into_iter().map(|node| {
        let names = names.clone();
        async move { (node, timeout(IMAGES_WAIT_MAX, images_on(core, node, names)).await) }
    });

    let mut node_images = SortedMap::new();
    for (node, result) in join_all(requests).await {
        match result {
            Ok(Ok(images)) => drop(node_images.insert(node, images)),
            Ok(Err(error)) => {
                warn!(node = %state.node_name(node), reason = error_chain(&error), "cannot list the node's images")
            }
            Err(_) => warn!(node = %state.node_name(node), "cannot list the node's images: the request timed out"),
        }
    }

    let is_complete = state.nodes.iter().all(|(id, node)| node.witness || node_images.contains_key(id));
    for (name, image) in node_images.values_mut().flatten() {
        if !is_complete && let Some(local) = replacement_image(state, name, image) {
            let content = Some(local.content.clone());
            let architecture = Some(local.architecture.clone());
            // The replacement may be another project's image, so only the projects that run it may select it.
            let access = ImageAccess::Restricted(SortedSet::new());
            *image = LocalImage { id: local.content.clone(), content, architecture, access, ..LocalImage::default() };
        }
    }
    node_images
}

async fn images_on(core: &Core, node: NodeId, names: SortedSet<String>) -> Result<NodeImages, ImageError> {
    let mut stream = core.call_agent(node, &AgentRpc::Images(names)).await?;
    match stream.next::<Images>().await? {
        Some(Images::Found(images)) => Ok(images),
        Some(Images::Failed { reason: failed }) => Err(ImageError::Failed(failed)),
        None => Err(ImageError::NoResponse),
    }
}

/// The image of a redeploy if it has no registry, which is the newest build. Otherwise the nodes pull the name.
pub async fn redeployed_image(
    core: &Core,
    state: &State,
    service: &ServiceName,
) -> Result<Option<ResolvedImage>, Refused> {
    let Some(deployed) = state.services.get(service) else {
        return Ok(None);
    };
    let Source::Image(name) = &deployed.spec().source else { return Ok(None) };

    if !is_mutable_tag(name) {
        return Ok(None);
    }

    let image = Box::pin(selection::select_for_redeploy(core, state, service, deployed, name)).await?;
    Ok(image.filter(|image| matches!(image, ResolvedImage::Local(_) | ResolvedImage::Pinned(_))))
}
