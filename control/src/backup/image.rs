//! Backups of local images. As for the cluster state, only servers write to the repository, and each server's own
//! directory gets a copy. The leader relays the archive from a node that has the image, which gets no credentials.

pub mod create;
pub mod drill;
pub mod restore;
pub mod task;

use orca_model::backup::BackupUpdate;
use orca_model::backup::image::{ImageBackup, ImageUpdate};
use orca_model::collections::{SortedMap, SortedSet};
use orca_model::id::NodeId;
use orca_model::report::replica::PullProgress;
use orca_wire::Stream;
use orca_wire::message::backup::{Access, BackupStep, BackupTask};
use orca_wire::message::image::{ImageMessage, ImageOffer};
use orca_wire::stream::StreamError;

use super::{IDLE_TIMEOUT, TaskError, call_node, cluster_name, record_update};
use crate::core::Core;
use crate::operation::StepContext;
use crate::session::AgentRpcError;
use crate::session::image::{failure_reason, relay_with_progress};

/// Progress is published once for this many bytes.
const PROGRESS_STEP: u64 = 4 << 20;

#[derive(Debug, thiserror::Error)]
enum ImageError {
    #[error(transparent)]
    Task(#[from] TaskError),
    #[error(transparent)]
    Request(#[from] AgentRpcError),
    #[error("the transfer was interrupted")]
    Interrupted(#[from] StreamError),
    /// The sender does not have the image.
    #[error("the image does not exist")]
    Missing,
    /// The message of a node or of the relay.
    #[error("{0}")]
    Failed(String),
}

/// The backup of an image in one repository, and why it cannot be restored.
struct CheckedBackup {
    backup: ImageBackup,
    error: Option<String>,
}

/// The backups of these images in a node's repository, by content ID.
async fn check_backups(
    core: &Core,
    node: NodeId,
    access: &Access,
    contents: SortedSet<String>,
    reads_data: bool,
) -> Result<SortedMap<String, CheckedBackup>, TaskError> {
    let task = BackupTask::CheckImages { host: cluster_name(&core.raft.state()), contents, reads_data };
    let mut call = call_node(core, node, access, task).await;

    let mut checked = SortedMap::new();
    while let Some(step) = call.next().await {
        if let BackupStep::ImageChecked { backup, error } = step {
            checked.insert(backup.content.clone(), CheckedBackup { backup, error });
        }
    }
    call.finish().await.map(|()| checked)
}

/// Starts a task in which the node's repository takes part in an image transfer.
async fn open_repository(core: &Core, node: NodeId, access: &Access, task: BackupTask) -> Result<Stream, ImageError> {
    let call = call_node(core, node, access, task).await;
    call.result?;
    call.stream.ok_or(ImageError::Interrupted(StreamError::Ended))
}

/// Waits for the sender's first message, which must offer this image.
async fn receive_offer(sender: &mut Stream, content: &str) -> Result<ImageOffer, ImageError> {
    sender.allow_long_pauses();
    match sender.next_with_timeout(IDLE_TIMEOUT).await? {
        ImageMessage::Offer(offer) if offer.content_id == content => Ok(offer),
        ImageMessage::Missing => Err(ImageError::Missing),
        other => Err(ImageError::Failed(failure_reason(other))),
    }
}

async fn transfer(
    context: &StepContext<'_>,
    offer: ImageOffer,
    sender: &mut Stream,
    receiver: &mut Stream,
) -> Result<(), ImageError> {
    let mut reported_bytes = 0;
    let result = relay_with_progress(offer, sender, receiver, &mut |PullProgress { bytes, total, .. }| {
        if bytes >= reported_bytes + PROGRESS_STEP {
            reported_bytes = bytes;
            context.report_progress(bytes, total.unwrap_or_default());
        }
    })
    .await;
    result.map_err(ImageError::Failed)
}

async fn record(core: &Core, update: ImageUpdate) {
    record_update(core, BackupUpdate::Image(update)).await;
}
