//! A node's part in an [image transfer](orca_wire::message::image). The receiver holds only a few chunks in memory, and
//! receives an image once for all its replicas.
//!
//! The sender offers an image by its content ID and its layers. Unless the receiver has the image, it requests an
//! archive without the lowest layers that it already has, and passes that archive to the engine.

use std::io;
use std::time::{Duration, Instant};

use bollard::models::ImageInspect;
use bollard::query_parameters::ImportImageOptions;
use bytes::Bytes;
use futures_util::StreamExt as _;
use orca_model::report::replica::PullProgress;
use orca_transfer::image::{Export, ImageSender, TransferError, content_id};
use orca_wire::Stream;
use orca_wire::message::image::{DeletedImage, ImageMessage, ImageOffer, ImageOwner, TRANSFER_IDLE_TIMEOUT};
use orca_wire::stream::{Item, StreamError};
use tokio::sync::mpsc;
use tokio::time::timeout;
use tracing::{debug, info};

use super::disk_reserve::Reserve;
use super::{Images, Marker, name_digest};
use crate::docker::cause_message;
use crate::docker::reference::Reference;

/// The number of chunks, of at most 64 KiB each, that can be queued for the engine.
const QUEUE_CAPACITY: usize = 16;

/// How long the engine may take to respond to an import: 24 hours. Its response starts only when the whole archive has
/// arrived, however slow the connection is.
const IMPORT_TIMEOUT: Duration = TRANSFER_IDLE_TIMEOUT.saturating_mul(48);

/// Why the engine did not load an archive that arrived completely.
#[derive(Debug, PartialEq, Eq, thiserror::Error)]
enum LoadError {
    /// The engine's own message.
    #[error("{0}")]
    Engine(String),
    #[error("the engine reported no image ID: {0}")]
    NoId(String),
    #[error("its content ID is not {0}")]
    WrongContent(String),
}

impl<'a> Images<'a> {
    pub fn image_sender(self) -> &'a ImageSender {
        &self.state.sender
    }

    pub async fn export_content(self, content: &str) -> Result<Export, TransferError> {
        Export::from_image(self.find_content(content, None).await?)
    }

    pub async fn export_deleted(self, DeletedImage { name, digest }: &DeletedImage) -> Result<Export, TransferError> {
        let api = self.docker.api();
        match api.inspect_image(&Reference::parse(name).to_string_with_digest(digest)).await? {
            Some(pulled) => Export::from_image(Some(pulled)),
            None => Export::from_image(api.inspect_image(&self.copy_name(name, digest)).await?),
        }
    }

    /// Returns the number of bytes received.
    pub async fn receive_deleted(
        self,
        DeletedImage { name, digest }: &DeletedImage,
        stream: &mut Stream,
        progress: &mut (dyn FnMut(PullProgress) + Send),
    ) -> Result<u64, TransferError> {
        let copy_name = self.copy_name(name, digest);
        let received = self.receive_image(Some(&copy_name), None, stream, progress).await?;

        // A cleanup keeps the image while a revision has this digest.
        if let Some(image) = self.docker.api().inspect_image(&copy_name).await? {
            self.mark(&image, Marker::Used, digest).await?;
        }
        Ok(received)
    }

    /// Sends an image for a backup. The free space is checked in advance, because Docker's classic image store first
    /// writes the whole archive to its own disk, and cannot be interrupted.
    pub async fn stream_content(self, content: &str, stream: &mut Stream) -> Result<(), TransferError> {
        let export = self.export_content(content).await?;
        self.check_space_for_export(export.size).await?;
        self.image_sender().stream(&export, stream).await
    }

    /// Receives an image, records its `owner` and tags it as `name`. Returns the number of bytes received.
    pub async fn receive_image(
        self,
        name: Option<&str>,
        owner: Option<&ImageOwner>,
        stream: &mut Stream,
        progress: &mut (dyn FnMut(PullProgress) + Send),
    ) -> Result<u64, TransferError> {
        stream.allow_long_pauses();
        let offer = match stream.next_with_timeout(TRANSFER_IDLE_TIMEOUT).await? {
            ImageMessage::Offer(offer) => offer,
            other => return Err(other.into()),
        };

        // Wait for any other receiver of the same image, and report its progress meanwhile. If it succeeds,
        // `find_content` below finds the image.
        let download = self.state.downloads.get(&offer.content_id);
        let mut updates = download.progress.subscribe();
        let mut acquiring = std::pin::pin!(download.lock.lock());
        let _guard = loop {
            tokio::select! {
                guard = &mut acquiring => break guard,
                Ok(()) = updates.changed() => {
                    let update = *updates.borrow_and_update();
                    if let Some(pull_progress) = update {
                        progress(pull_progress);
                    }
                }
            }
        };

        let mut report = |pull_progress: PullProgress| {
            download.progress.send_replace(Some(pull_progress));
            progress(pull_progress);
        };
        let (image, received) = match self.find_content(&offer.content_id, name).await? {
            Some(image) => (image, 0),
            None => {
                let downloading = Box::pin(self.download(&offer, stream, &mut report));
                let downloaded = self.keep_disk_reserve(Reserve::Minimal, None, downloading).await?;
                downloaded?
            }
        };

        if let Some(owner) = owner {
            self.record_push(&image, owner).await?;
        }
        if let Some(name) = name {
            let is_named = self.docker.api().inspect_image(name).await?.is_some_and(|named| named.id == image.id);
            // It is tagged even if it already has the name, because a deploy chooses the image that was tagged last.
            self.tag(&image, name).await?;
            // A cleanup may remove only the names that Orca has set, so an existing name gets no marker.
            if !is_named {
                self.mark(&image, Marker::Name, &name_digest(name)).await?;
            }
        }

        stream.send(&ImageMessage::Loaded).await?;
        Ok(received)
    }

    /// Requests the image without the layers that this node has, and once more with all layers if that fails to load.
    async fn download(
        self,
        offer: &ImageOffer,
        stream: &mut Stream,
        progress: &mut (dyn FnMut(PullProgress) + Send),
    ) -> Result<(ImageInspect, u64), TransferError> {
        let started = Instant::now();
        let mut bytes = 0_u64;
        let local = self.newest_images().await?;
        let mut skip = local.iter().map(|image| shared_layer_count(&image.layers, &offer.layers)).max().unwrap_or(0);

        let image = loop {
            stream.send(&ImageMessage::Request { skipped_layers: skip }).await?;
            match self.load(offer, stream, &mut bytes, progress).await? {
                Ok(image) => break image,
                // The containerd store needs a layer again if it has it only in another compression.
                Err(error) if skip > 0 => {
                    debug!(reason = error.to_string(), "a partial image was not loaded; requesting all layers")
                }
                Err(error) => return Err(TransferError::Failed(format!("cannot load the image: {error}"))),
            }
            skip = 0;
        };
        self.mark(&image, Marker::Content, &offer.content_id).await?;

        let content = offer.content_id.as_str();
        let layers = offer.layers.len();
        let millis = u64::try_from(started.elapsed().as_millis()).unwrap_or(u64::MAX);
        info!(content, bytes, layers, layers_skipped = skip, millis, "received an image");
        Ok((image, bytes))
    }

    /// Passes one archive to the engine. The outer error means that the transfer has failed. The inner error means that
    /// the engine did not load the image, and the stream is then ready for another archive. The size of the archive is
    /// added to `received` in that case too.
    async fn load(
        self,
        offer: &ImageOffer,
        stream: &mut Stream,
        received: &mut u64,
        progress: &mut (dyn FnMut(PullProgress) + Send),
    ) -> Result<Result<ImageInspect, LoadError>, TransferError> {
        let total = match stream.next_with_timeout(TRANSFER_IDLE_TIMEOUT).await? {
            ImageMessage::Archive { bytes } => bytes,
            other => return Err(other.into()),
        };

        // `forward` moves the chunks from the stream into this channel, which is the body of the request in `import`.
        let (sender, mut receiver) = mpsc::channel::<Bytes>(QUEUE_CAPACITY);
        let body = futures_util::stream::poll_fn(move |context| {
            receiver.poll_recv(context).map(|chunk| chunk.map(Ok::<Bytes, io::Error>))
        });

        let forward = async move {
            let mut bytes = 0;
            loop {
                let item = timeout(TRANSFER_IDLE_TIMEOUT, stream.next_item::<ImageMessage>()).await;
                let item = item.map_err(|_elapsed| StreamError::Deadline(TRANSFER_IDLE_TIMEOUT))?;
                let item = item?;
                match item.ok_or(StreamError::Ended)? {
                    Item::Bytes(chunk) => {
                        bytes += chunk.len() as u64;
                        progress(PullProgress::transfer(bytes, total));
                        // If the engine stops reading, its response contains the reason.
                        let _ = sender.send(chunk).await;
                    }
                    Item::Message(ImageMessage::End) => {
                        progress(PullProgress::transfer(bytes, Some(bytes)));
                        return Ok::<u64, TransferError>(bytes);
                    }
                    Item::Message(other) => return Err(other.into()),
                }
            }
        };

        let client = self.docker.client_with_timeout(IMPORT_TIMEOUT)?;
        // `import` has the same two errors. It returns a `LoadError` inside `Ok`, so that `try_join!` lets `forward`
        // read the rest of the archive.
        let import = async {
            let mut lines = Box::pin(client.import_image_stream(ImportImageOptions::default(), body, None));
            let mut output = String::new();
            while let Some(line) = lines.next().await {
                match line {
                    Ok(line) => output.push_str(line.stream.as_deref().unwrap_or_default()),
                    Err(error) => return Ok(Err(LoadError::Engine(cause_message(&self.docker.cause(error))))),
                }
            }
            Ok::<_, TransferError>(loaded_id(&output))
        };

        let (bytes, id) = tokio::try_join!(forward, import)?;
        *received += bytes;

        let image = match id {
            Ok(id) => self.docker.api().inspect_image(&id).await?,
            Err(error) => return Ok(Err(error)),
        };
        let verified = image.filter(|image| content_id(image).as_ref() == Some(&offer.content_id));
        Ok(verified.ok_or_else(|| LoadError::WrongContent(offer.content_id.clone())))
    }
}

/// The number of lowest layers that two images share. An engine reuses a layer only together with all below it.
fn shared_layer_count(left: &[String], right: &[String]) -> usize {
    left.iter().zip(right).take_while(|(left, right)| left == right).count()
}

/// The image ID in the output of an import. The containerd store reports a failure to unpack as ordinary output, after
/// the line of success.
fn loaded_id(output: &str) -> Result<String, LoadError> {
    if let Some(error) = output.lines().find(|line| line.starts_with("Error unpacking image")) {
        return Err(LoadError::Engine(error.to_owned()));
    }
    let id = output.lines().find_map(|line| line.strip_prefix("Loaded image ID: "));
    id.map(|id| id.trim().to_owned()).ok_or_else(|| LoadError::NoId(output.trim().to_owned()))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_layer_is_shared_only_with_all_layers_below_it() {
        let layers = |names: [&str; 3]| names.map(str::to_owned);
        assert_eq!(shared_layer_count(&layers(["a", "b", "c"]), &layers(["a", "x", "c"])), 1);
        assert_eq!(shared_layer_count(&[], &layers(["a", "b", "c"])), 0);
    }

    #[test]
    fn a_failed_unpack_is_a_failed_load() {
        assert_eq!(loaded_id("Loaded image ID: sha256:1\n"), Ok("sha256:1".to_owned()));
        assert!(loaded_id("Loaded image ID: sha256:1\nError unpacking image sha256:1: not found\n").is_err());
        assert!(loaded_id("").is_err());
    }
}
