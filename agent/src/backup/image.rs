//! Streams images to and from a backup repository. The repository takes the place of a node in an
//! [image transfer](orca_wire::message::image), and the archive is not stored on this node.

use std::path::Path;

use orca_backup::{Access, CheckedImage, Job, NewImage, Outcome, RunningJob, Task, WorkerMessage};
use orca_model::backup::image::ImageBackup;
use orca_model::collections::SortedSet;
use orca_model::time::Timestamp;
use orca_wire::Stream;
use orca_wire::cause::error_chain;
use orca_wire::message::backup::BackupStep;
use orca_wire::message::image::{ImageMessage, ImageOffer, TRANSFER_IDLE_TIMEOUT};
use orca_wire::stream::{Item, StreamError};

use super::Backups;
use super::error::{BackupError, unexpected_outcome};
use crate::OWN_BINARY;
use crate::docker::TransferError;

impl Backups<'_> {
    pub(super) async fn check_images(
        &self,
        host: String,
        contents: SortedSet<String>,
        reads_data: bool,
    ) -> Result<(), BackupError> {
        match self.run_job(None, Task::CheckImages { host, contents, reads_data }).await? {
            Outcome::ImagesChecked(images) => {
                for CheckedImage { backup, error } in images {
                    self.report(BackupStep::ImageChecked { backup, error }).await;
                }
                Ok(())
            }
            other => Err(unexpected_outcome(other)),
        }
    }
}

/// Stores the image that the leader offers. If the leader disconnects, the backup process exits.
pub async fn create(
    access: Access,
    host: String,
    at: Timestamp,
    name: String,
    mut stream: Stream,
) -> Result<(), StreamError> {
    stream.allow_long_pauses();
    let ImageMessage::Offer(offer) = stream.next_with_timeout(TRANSFER_IDLE_TIMEOUT).await? else {
        return Err(StreamError::Ended);
    };

    let job = Job { access, task: Task::CreateImage(NewImage { host, at, content: offer.content_id, name }) };
    let disconnected = stream.closed();
    let result = tokio::select! {
        result = Box::pin(store_archive(&job, &mut stream)) => result,
        () = disconnected => return Ok(()),
    };

    match result {
        Ok(backup) => {
            stream.send(&ImageMessage::Loaded).await?;
            stream.respond(&BackupStep::ImageCreated(backup)).await
        }
        Err(error) => stream.respond(&ImageMessage::Failed { reason: error_chain(&error) }).await,
    }
}

/// Sends the image with this content ID.
pub async fn read(access: Access, content: String, mut stream: Stream) -> Result<(), StreamError> {
    stream.allow_long_pauses();
    let job = Job { access, task: Task::ReadImage { content: content.clone() } };
    let disconnected = stream.closed();
    let result = tokio::select! {
        result = Box::pin(send_archive(&job, content, &mut stream)) => result,
        () = disconnected => return Ok(()),
    };

    match result {
        Ok(()) => stream.finish().await,
        Err(TransferError::Missing) => stream.respond(&ImageMessage::Missing).await,
        Err(error) => stream.respond(&ImageMessage::Failed { reason: error_chain(&error) }).await,
    }
}

async fn store_archive(job: &Job, stream: &mut Stream) -> Result<ImageBackup, TransferError> {
    let mut worker = start_worker(job).await?;
    stream.send(&ImageMessage::Request { skipped_layers: 0 }).await?;

    loop {
        match stream.next_item::<ImageMessage>().await?.ok_or(StreamError::Ended)? {
            Item::Message(ImageMessage::Archive { .. }) => {}
            Item::Message(ImageMessage::End) => break,
            Item::Message(other) => return Err(other.into()),
            Item::Bytes(bytes) => {
                // If the process has failed, its last message has the cause.
                if worker.feed(&bytes).await.is_err() {
                    break;
                }
            }
        }
    }

    worker.close_input();
    loop {
        match next_message(&mut worker).await? {
            WorkerMessage::Ended(Outcome::ImageCreated(backup)) => return Ok(backup),
            WorkerMessage::Ended(other) => return Err(TransferError::Failed(unexpected_outcome(other).to_string())),
            _ => {}
        }
    }
}

async fn send_archive(job: &Job, content_id: String, stream: &mut Stream) -> Result<(), TransferError> {
    let mut worker = start_worker(job).await?;
    let bytes = loop {
        match next_message(&mut worker).await? {
            WorkerMessage::Progress { total, .. } => break total,
            WorkerMessage::Ended(_) => return Err(TransferError::Missing),
            _ => {}
        }
    };

    // Without a list of layers, the receiver requests the complete archive.
    let offer = ImageOffer { content_id, architecture: String::new(), layers: Vec::new() };
    stream.send(&ImageMessage::Offer(offer)).await?;
    match stream.next_with_timeout(TRANSFER_IDLE_TIMEOUT).await? {
        ImageMessage::Request { .. } => stream.send(&ImageMessage::Archive { bytes: Some(bytes) }).await?,
        ImageMessage::Loaded => return Ok(()),
        other => return Err(other.into()),
    }

    loop {
        match next_message(&mut worker).await? {
            WorkerMessage::Bytes(bytes) => stream.send_bytes(&bytes.0).await?,
            WorkerMessage::Ended(_) => break,
            _ => {}
        }
    }

    stream.send(&ImageMessage::End).await?;
    match stream.next_with_timeout(TRANSFER_IDLE_TIMEOUT).await? {
        ImageMessage::Loaded => Ok(()),
        other => Err(other.into()),
    }
}

async fn start_worker(job: &Job) -> Result<RunningJob, TransferError> {
    RunningJob::start(Path::new(OWN_BINARY), job).await.map_err(|error| TransferError::Failed(error_chain(&error)))
}

/// The worker's next message, or its failure.
async fn next_message(worker: &mut RunningJob) -> Result<WorkerMessage, TransferError> {
    match worker.next().await {
        Ok(WorkerMessage::Failed(reason)) => Err(TransferError::Failed(reason)),
        Ok(message) => Ok(message),
        Err(error) => Err(TransferError::Failed(error_chain(&error))),
    }
}
