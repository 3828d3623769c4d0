//! Sends images. It holds only a few chunks in memory, and saves an image once for all its receivers.

use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use bollard::models::ImageInspect;
use futures_util::StreamExt as _;
use orca_model::report::replica::PullProgress;
use orca_wire::Stream;
use orca_wire::message::image::{ImageMessage, ImageOffer, TRANSFER_IDLE_TIMEOUT};
use tokio::sync::OnceCell;
use tokio::time::sleep;

use super::archive::Part;
use super::error::TransferError;
use super::identity::{content_id, layers};
use super::spool::{Spool, temporary_directory};
use super::weak_map::WeakMap;
use crate::docker::DockerApi;
use crate::docker::reference::Reference;

/// A receiver may request a partial archive, and then a complete one.
const ARCHIVES_MAX: usize = 2;
const READ_LENGTH: u64 = 512 << 10;
/// How long a saved image is kept after a transfer. The replicas of a rolling update request it one after another.
const SPOOL_RETENTION: Duration = Duration::from_secs(60);

/// An image that is ready to be sent.
#[derive(Debug)]
pub struct Export {
    id: String,
    /// The image's size in bytes, as the engine reports it.
    pub size: u64,
    pub offer: ImageOffer,
}

#[derive(Debug)]
pub struct ImageSender {
    api: DockerApi,
    /// Holds the saved images.
    directory: PathBuf,
    /// The output of `docker save` in a temporary file, by image ID.
    spools: WeakMap<OnceCell<Spool>>,
}

impl Export {
    /// Fails if the image is missing or incomplete.
    pub fn from_image(image: Option<ImageInspect>) -> Result<Export, TransferError> {
        let image = image.ok_or(TransferError::Missing)?;
        let Some(content) = content_id(&image) else {
            return Err(TransferError::Failed(
                "the engine lacks the image's layers; build or pull it again".to_owned(),
            ));
        };
        let layers = layers(&image).to_vec();

        let offer = ImageOffer { content_id: content, architecture: image.architecture.unwrap_or_default(), layers };
        let size = image.size.and_then(|size| u64::try_from(size).ok()).unwrap_or_default();
        Ok(Export { id: image.id.unwrap_or_default(), size, offer })
    }
}

impl ImageSender {
    /// Without a `directory`, images are saved in the directory for temporary files.
    pub fn new(api: DockerApi, directory: Option<PathBuf>) -> ImageSender {
        ImageSender { api, directory: directory.unwrap_or_else(temporary_directory), spools: WeakMap::default() }
    }

    pub async fn export_by_name(&self, name: &str) -> Result<Export, TransferError> {
        Export::from_image(self.api.inspect_image(&Reference::parse(name).to_normalized_string()).await?)
    }

    /// Sends an image, and returns the number of bytes sent once the receiver has loaded it.
    pub async fn send(
        &self,
        export: &Export,
        stream: &mut Stream,
        progress: &mut (dyn FnMut(PullProgress) + Send),
    ) -> Result<u64, TransferError> {
        stream.allow_long_pauses();
        stream.send(&ImageMessage::Offer(export.offer.clone())).await?;

        let mut sent = 0;
        for _ in 0..=ARCHIVES_MAX {
            match stream.next_with_timeout(TRANSFER_IDLE_TIMEOUT).await? {
                ImageMessage::Request { skipped_layers: skip } => {
                    sent += self.send_archive(export, skip, stream, progress).await?
                }
                ImageMessage::Loaded => return Ok(sent),
                other => return Err(other.into()),
            }
        }
        Err(TransferError::Failed("the receiver requested the image too often".to_owned()))
    }

    /// Sends all layers as the engine writes them, without a temporary file. The receiver can request them only once.
    pub async fn stream(&self, export: &Export, stream: &mut Stream) -> Result<(), TransferError> {
        stream.allow_long_pauses();
        stream.send(&ImageMessage::Offer(export.offer.clone())).await?;
        match stream.next_with_timeout(TRANSFER_IDLE_TIMEOUT).await? {
            ImageMessage::Request { .. } => stream.send(&ImageMessage::Archive { bytes: None }).await?,
            other => return Err(other.into()),
        }

        let client = self.api.client_with_timeout(TRANSFER_IDLE_TIMEOUT)?;
        let mut chunks = Box::pin(client.export_image(&export.id));
        while let Some(chunk) = chunks.next().await {
            stream.send_bytes(&chunk.map_err(|error| self.api.cause(error))?).await?;
        }

        stream.send(&ImageMessage::End).await?;
        match stream.next_with_timeout(TRANSFER_IDLE_TIMEOUT).await? {
            ImageMessage::Loaded => Ok(()),
            other => Err(other.into()),
        }
    }

    async fn send_archive(
        &self,
        export: &Export,
        skip: usize,
        stream: &mut Stream,
        progress: &mut (dyn FnMut(PullProgress) + Send),
    ) -> Result<u64, TransferError> {
        let cell = self.spools.get(&export.id);
        let save_image =
            || Box::pin(Spool::save(&self.api, &self.directory, &export.id, export.size, export.offer.layers.clone()));
        let spool = cell.get_or_try_init(save_image).await?;

        let parts = spool.select(skip);
        let total = Some(parts.iter().map(Part::length).sum::<u64>());
        stream.send(&ImageMessage::Archive { bytes: total }).await?;

        let mut bytes = 0;
        for part in parts {
            match part {
                Part::Added(added) => {
                    stream.send_bytes(&added).await?;
                    bytes += added.len() as u64;
                }
                Part::Saved(mut range) => {
                    while !range.is_empty() {
                        let length = READ_LENGTH.min(range.end - range.start);
                        let chunk = spool.read(range.start, length as usize).await;
                        let chunk = chunk
                            .map_err(|error| TransferError::Failed(format!("cannot read the saved image: {error}")))?;
                        stream.send_bytes(&chunk).await?;
                        range.start += length;
                        bytes += length;
                        progress(PullProgress::transfer(bytes, total));
                    }
                }
            }
        }
        stream.send(&ImageMessage::End).await?;

        let retained = Arc::clone(&cell);
        orca_task::spawn(async move {
            sleep(SPOOL_RETENTION).await;
            drop(retained);
        });
        Ok(bytes)
    }
}
