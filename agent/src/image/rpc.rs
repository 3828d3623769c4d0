//! Serves a control node's requests about container images: sends or receives an image, checks whether a registry
//! serves one, or deletes unused ones.

use orca_model::report::replica::PullProgress;
use orca_wire::Stream;
use orca_wire::cause::error_chain;
use orca_wire::message::image::{ImageMessage, ImageRpc};
use orca_wire::stream::StreamError;

use crate::docker::{Docker, TransferError};

pub async fn serve(docker: &Docker, rpc: ImageRpc, mut stream: Stream) -> Result<(), StreamError> {
    let mut ignore_progress = |_: PullProgress| {};

    // A transfer returns a number of bytes, which is not used here.
    let result = match rpc {
        ImageRpc::Send { content_id: content } => match docker.images().export_content(&content).await {
            Ok(export) => docker.images().image_sender().send(&export, &mut stream, &mut ignore_progress).await,
            Err(error) => Err(error),
        },
        ImageRpc::SendDeleted(image) => match docker.images().export_deleted(&image).await {
            Ok(export) => docker.images().image_sender().send(&export, &mut stream, &mut ignore_progress).await,
            Err(error) => Err(error),
        },
        ImageRpc::Stream { content } => {
            Box::pin(docker.images().stream_content(&content, &mut stream)).await.map(|()| 0)
        }
        ImageRpc::Receive { name, owner } => {
            docker.images().receive_image(name.as_deref(), owner.as_ref(), &mut stream, &mut ignore_progress).await
        }
        ImageRpc::ReceiveDeleted(image) => {
            Box::pin(docker.images().receive_deleted(&image, &mut stream, &mut ignore_progress)).await
        }
        ImageRpc::IsPublic { name } => return stream.respond(&docker.images().is_public(&name).await).await,
        ImageRpc::IsServed { name, login, passwords } => {
            let is_served = Box::pin(docker.images().is_served_to(&name, login.as_ref(), &passwords)).await;
            return stream.respond(&is_served).await;
        }
        ImageRpc::Digest { name, login, passwords } => {
            let digest = Box::pin(docker.images().query_digest(&name, login.as_ref(), &passwords)).await;
            return stream.respond(&digest).await;
        }
        ImageRpc::Cleanup(cleanup) => return stream.respond(&docker.images().clean_up(&cleanup).await).await,
    };
    match result {
        Ok(_) => stream.finish().await,
        Err(TransferError::Missing) => stream.respond(&ImageMessage::Missing).await,
        Err(TransferError::Stream(error)) => Err(error),
        Err(error) => stream.respond(&ImageMessage::Failed { reason: error_chain(&error) }).await,
    }
}
