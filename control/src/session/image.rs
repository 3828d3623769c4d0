//! Relays [image transfers](orca_wire::message::image), one chunk at a time. The sender is found by querying the nodes,
//! so an image is available as long as any node has its content.

pub mod missing;

use std::time::Duration;

use futures_util::StreamExt as _;
use futures_util::stream::FuturesUnordered;
use orca_cluster::backup::image::can_restore;
use orca_cluster::image::deleted::deleted_image_sources;
use orca_model::desired::{DesiredReplica, Workload};
use orca_model::id::NodeId;
use orca_model::report::replica::PullProgress;
use orca_model::state::State;
use orca_wire::Stream;
use orca_wire::cause::error_chain;
use orca_wire::message::agent::AgentRpc;
use orca_wire::message::image::{DeletedImage, ImageMessage, ImageOffer, ImageRpc, TRANSFER_IDLE_TIMEOUT};
use orca_wire::stream::{Item, StreamError};
use tokio::time::timeout;

use super::Sessions;

/// How long a node may search its images.
const OFFER_WAIT_MAX: Duration = Duration::from_secs(30);
/// How long a receiver that stopped reading may take to send the reason.
const REASON_WAIT_MAX: Duration = Duration::from_secs(2);

/// A node that has offered an image.
#[derive(Debug)]
pub struct ImageHolder {
    pub node: NodeId,
    pub offer: ImageOffer,
    pub stream: Stream,
}

impl Sessions {
    /// Up to `count` nodes that have the image, the fastest first. Empty only if every node lacks it.
    pub async fn find_holders(&self, state: &State, content: &str, count: usize) -> Result<Vec<ImageHolder>, String> {
        let mut offers = FuturesUnordered::new();
        for (node, _) in state.nodes.iter().filter(|(_, node)| !node.witness) {
            offers.push(self.offer(*node, state.node_name(*node), content));
        }

        let mut holders = Vec::new();
        let mut error = None;
        while holders.len() < count {
            match offers.next().await {
                Some(Ok(holder)) => holders.extend(holder),
                Some(Err(reason)) => error = Some(reason),
                None => break,
            }
        }

        match error {
            Some(reason) if holders.is_empty() => Err(format!("no reachable node has the image ({reason})")),
            Some(_) | None => Ok(holders),
        }
    }

    /// Copies those images of the replicas that are in no registry to a node, unless it has them.
    pub async fn copy_local_images(
        &self,
        state: &State,
        node: NodeId,
        replicas: &[DesiredReplica],
    ) -> Result<(), String> {
        for replica in replicas {
            let Workload::Container(container) = &replica.workload else { continue };
            let Some(content) = &container.content else { continue };

            // As for a replica, a failure is not final if a registry may have an image of that name.
            let may_pull = container.pull && container.digest.is_none();
            if let Err(reason) = self.copy_image(state, node, content).await
                && !may_pull
            {
                let name = state.node_name(node);
                return Err(format!("{name} cannot get the image {}: {reason}", container.image));
            }
        }
        Ok(())
    }

    async fn copy_image(&self, state: &State, node: NodeId, content: &str) -> Result<(), String> {
        let name = state.node_name(node);
        if self.offer(node, name.clone(), content).await?.is_some() {
            return Ok(());
        }

        let Some(mut holder) = self.find_or_restore(state, node, content).await? else {
            return Err("no node has it, and it could not be restored from a backup; `orca operation ls` shows the \
                        attempts, and `orca push` uploads the image again"
                .to_owned());
        };
        // It was restored on this node.
        if holder.node == node {
            return Ok(());
        }

        let rpc = AgentRpc::Image(ImageRpc::Receive { name: None, owner: None });
        let mut receiver = self.rpc(node, &name, &rpc).await.map_err(|error| error_chain(&error))?;
        relay(holder.offer, &mut holder.stream, &mut receiver).await
    }

    /// A node that has the image. If no reachable node has it, it is first restored on `node` from a backup.
    async fn find_or_restore(&self, state: &State, node: NodeId, content: &str) -> Result<Option<ImageHolder>, String> {
        let mut holders = self.find_holders(state, content, 1).await;
        if !holders.as_ref().is_ok_and(|holders| !holders.is_empty()) && can_restore(state) {
            match self.missing_images.restore(content, node).await {
                Some(true) => holders = self.find_holders(state, content, 1).await,
                Some(false) => {}
                None => return Err("no node has the image, and only the leader can load it from a backup".to_owned()),
            }
        }
        Ok(holders?.pop())
    }

    /// [`None`] if the node lacks the image.
    pub async fn offer(&self, node: NodeId, name: String, content: &str) -> Result<Option<ImageHolder>, String> {
        self.request_offer(node, name, ImageRpc::Send { content_id: content.to_owned() }).await
    }

    /// Copies an image that its registry has deleted to a node. Returns false if no other node has it.
    pub async fn copy_deleted_image(&self, state: &State, node: NodeId, image: &DeletedImage) -> Result<bool, String> {
        let Some(mut holder) = self.find_deleted_image(state, node, image).await else { return Ok(false) };
        let rpc = AgentRpc::Image(ImageRpc::ReceiveDeleted(image.clone()));
        let mut receiver = self.rpc(node, &state.node_name(node), &rpc).await.map_err(|error| error_chain(&error))?;
        relay(holder.offer, &mut holder.stream, &mut receiver).await.map(|()| true)
    }

    /// The most trusted node, other than `receiver`, that has the image.
    async fn find_deleted_image(&self, state: &State, receiver: NodeId, image: &DeletedImage) -> Option<ImageHolder> {
        let sources = deleted_image_sources(state, &image.name, &image.digest);
        for node in sources.into_iter().filter(|node| *node != receiver) {
            let request = ImageRpc::SendDeleted(image.clone());
            if let Ok(Some(holder)) = self.request_offer(node, state.node_name(node), request).await {
                return Some(holder);
            }
        }
        None
    }

    async fn request_offer(
        &self,
        node: NodeId,
        name: String,
        request: ImageRpc,
    ) -> Result<Option<ImageHolder>, String> {
        let mut stream = self.rpc(node, &name, &AgentRpc::Image(request)).await.map_err(|error| error_chain(&error))?;
        match stream
            .next_with_timeout(OFFER_WAIT_MAX)
            .await
            .map_err(|error| format!("{name}: {}", error_chain(&error)))?
        {
            ImageMessage::Offer(offer) => Ok(Some(ImageHolder { node, offer, stream })),
            ImageMessage::Missing => Ok(None),
            other => Err(format!("{name}: {}", failure_reason(other))),
        }
    }
}

/// Serves a node that needs an image. Only the images of revisions are available. If no reachable node has the image,
/// the request waits for its restore from a backup.
pub async fn serve(
    sessions: &Sessions,
    state: &State,
    node: NodeId,
    content: &str,
    mut stream: Stream,
) -> Result<(), StreamError> {
    if !state.needed_images().contains(content) {
        // This server may not have applied the revision yet, so the node retries.
        return stream.respond(&ImageMessage::Failed { reason: "no revision uses the image".to_owned() }).await;
    }

    let result = match sessions.find_or_restore(state, node, content).await {
        Ok(Some(mut holder)) => relay(holder.offer, &mut holder.stream, &mut stream).await,
        Ok(None) => return stream.respond(&ImageMessage::Missing).await,
        Err(reason) => Err(reason),
    };
    match result {
        Ok(()) => stream.finish().await,
        Err(reason) => stream.respond(&ImageMessage::Failed { reason }).await,
    }
}

/// Serves a node whose registry has deleted the image of a revision.
pub async fn serve_deleted(
    sessions: &Sessions,
    state: &State,
    node: NodeId,
    image: &DeletedImage,
    mut stream: Stream,
) -> Result<(), StreamError> {
    let Some(mut holder) = sessions.find_deleted_image(state, node, image).await else {
        return stream.respond(&ImageMessage::Missing).await;
    };
    match relay(holder.offer, &mut holder.stream, &mut stream).await {
        Ok(()) => stream.finish().await,
        Err(reason) => stream.respond(&ImageMessage::Failed { reason }).await,
    }
}

/// Runs a transfer from the sender's offer until the receiver has loaded the image.
pub async fn relay(offer: ImageOffer, sender: &mut Stream, receiver: &mut Stream) -> Result<(), String> {
    relay_with_progress(offer, sender, receiver, &mut |_| {}).await
}

/// Like [`relay`], and reports how much of the archive was sent.
pub async fn relay_with_progress(
    offer: ImageOffer,
    sender: &mut Stream,
    receiver: &mut Stream,
    report: &mut (dyn FnMut(PullProgress) + Send),
) -> Result<(), String> {
    sender.allow_long_pauses();
    receiver.allow_long_pauses();
    receiver.send(&ImageMessage::Offer(offer)).await.map_err(interruption_message)?;

    loop {
        match receiver.next_with_timeout(TRANSFER_IDLE_TIMEOUT).await.map_err(interruption_message)? {
            request @ ImageMessage::Request { .. } => sender.send(&request).await.map_err(interruption_message)?,
            ImageMessage::Loaded => return sender.send(&ImageMessage::Loaded).await.map_err(interruption_message),
            other => return Err(failure_reason(other)),
        }

        let mut progress = PullProgress::transfer(0, None);
        let mut is_complete = false;
        while !is_complete {
            let item = timeout(TRANSFER_IDLE_TIMEOUT, sender.next_item::<ImageMessage>()).await;
            let item = item.unwrap_or(Err(StreamError::Deadline(TRANSFER_IDLE_TIMEOUT)));
            let forwarded = match item.and_then(|item| item.ok_or(StreamError::Ended)).map_err(interruption_message)? {
                Item::Bytes(bytes) => {
                    progress.bytes += bytes.len() as u64;
                    report(progress);
                    receiver.send_bytes(&bytes).await
                }
                Item::Message(ImageMessage::Archive { bytes }) => {
                    progress.total = bytes;
                    receiver.send(&ImageMessage::Archive { bytes }).await
                }
                Item::Message(ImageMessage::End) => {
                    is_complete = true;
                    receiver.send(&ImageMessage::End).await
                }
                Item::Message(other) => return Err(failure_reason(other)),
            };
            if let Err(error) = forwarded {
                let message = receiver.next_with_timeout(REASON_WAIT_MAX).await;
                return Err(message.map_or_else(|_| interruption_message(error), failure_reason));
            }
        }
    }
}

fn interruption_message(error: StreamError) -> String {
    format!("the transfer was interrupted: {}", error_chain(&error))
}

pub fn failure_reason(message: ImageMessage) -> String {
    match message {
        ImageMessage::Failed { reason } => reason,
        _ => "unexpected message in an image transfer".to_owned(),
    }
}
