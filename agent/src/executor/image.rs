//! Fetches a container's image: from another node if no registry has it, otherwise through the engine.

use std::time::Instant;

use orca_cluster::reconciler::ActionResult;
use orca_model::desired::{Container, DesiredReplica};
use orca_model::image::PEER_COPY_FAILURE;
use orca_model::report::replica::{Cause, PullProgress, PullSummary};
use orca_wire::cause::error_chain;
use orca_wire::message::agent::AgentRequest;
use orca_wire::message::image::DeletedImage;
use tracing::debug;

use crate::docker::{Docker, TransferError, UnsealSecret};
use crate::session::Session;

/// Makes the container's image available on this node. The engine's fetch runs after a copy from another node too,
/// because its result identifies the image.
pub async fn fetch(
    docker: &Docker,
    session: &Session,
    (desired, container): (&DesiredReplica, &Container),
    unseal: UnsealSecret<'_>,
    mut progress: impl FnMut(PullProgress) + Send,
) -> ActionResult {
    let peer_transfer = copy_from_peer(docker, session, container, &mut progress).await;
    // A failed copy is not final if the image may be pulled, because a registry may have an image under that name.
    let may_pull = container.pull && container.digest.is_none();
    let peer_transfer = match peer_transfer {
        Ok(summary) => summary,
        Err(_) if may_pull => None,
        Err(cause) => return ActionResult::Failed(cause),
    };

    let mut fetched = docker.images().fetch(desired, unseal, &mut progress).await;
    if let ActionResult::Failed(Cause::ImageGone { image, digest }) = &fetched {
        let deleted = DeletedImage { name: image.clone(), digest: digest.clone() };
        match Box::pin(copy_deleted_image(docker, session, deleted, &mut progress)).await {
            Ok(()) => fetched = Box::pin(docker.images().fetch(desired, unseal, &mut progress)).await,
            Err(error) => debug!(image, error, "cannot copy an image that its registry has deleted"),
        }
    }

    match fetched {
        ActionResult::Fetched { image, digest, pulled } => {
            ActionResult::Fetched { image, digest, pulled: pulled.or(peer_transfer) }
        }
        other => other,
    }
}

async fn copy_deleted_image(
    docker: &Docker,
    session: &Session,
    image: DeletedImage,
    progress: &mut (dyn FnMut(PullProgress) + Send),
) -> Result<(), String> {
    let request = AgentRequest::DeletedImage(image.clone());
    let mut stream = session.open_image_stream(&request).await.map_err(|error| error_chain(&error))?;
    docker.images().receive_deleted(&image, &mut stream, progress).await.map_err(|error| error_chain(&error))?;

    // The image is loaded, whether or not the server receives the confirmation.
    let _ = stream.finish().await;
    Ok(())
}

/// Copies the image from another node; `None` if no copy is needed.
async fn copy_from_peer(
    docker: &Docker,
    session: &Session,
    container: &Container,
    progress: &mut (dyn FnMut(PullProgress) + Send),
) -> Result<Option<PullSummary>, Cause> {
    let Some(content) = docker.images().missing_content(container).await? else { return Ok(None) };
    let pull_failure = |reason: String| Cause::PullFailed {
        image: container.image.clone(),
        reason: format!("{PEER_COPY_FAILURE}: {reason}"),
        present: false,
    };

    let started_at = Instant::now();
    let mut stream = session
        .open_image_stream(&AgentRequest::Image { content: content.clone() })
        .await
        .map_err(|error| pull_failure(error_chain(&error)))?;
    match docker.images().receive_image(None, None, &mut stream, progress).await {
        Ok(bytes) => {
            // The image is loaded, whether or not the server receives the confirmation.
            let _ = stream.finish().await;
            Ok(Some(PullSummary { bytes, millis: u64::try_from(started_at.elapsed().as_millis()).unwrap_or(u64::MAX) }))
        }
        Err(TransferError::Missing) => Err(Cause::ImageGone { image: container.image.clone(), digest: content }),
        Err(TransferError::Engine(cause)) => Err(cause),
        Err(error) => Err(pull_failure(error_chain(&error))),
    }
}
