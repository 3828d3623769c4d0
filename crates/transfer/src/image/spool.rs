//! Saves an image to a temporary file that all its receivers share. `docker save` always reads every layer, and lists
//! the layers' files only at the end.

use std::fs::File;
use std::io;
use std::os::unix::fs::FileExt as _;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use futures_util::StreamExt as _;
use orca_model::resource::Memory;
use orca_task::spawn_blocking;
use orca_wire::message::image::TRANSFER_IDLE_TIMEOUT;
use tokio::io::{AsyncWriteExt as _, BufWriter};
use tracing::debug;

use super::archive::{Index, Part};
use super::error::TransferError;
use crate::docker::DockerApi;

const WRITE_BUFFER_BYTES: usize = 1 << 20;
/// The space that stays free for Orca's state, which is on the same file system.
const FREE_BYTES_MIN: u64 = 256 << 20;

#[derive(Debug)]
pub struct Spool {
    /// The file is unlinked, so even a crash does not leave it behind.
    file: Arc<File>,
    length: u64,
    /// [`None`] if the archive cannot be parsed. It is then sent whole.
    index: Option<Index>,
}

impl Spool {
    /// The parts of the archive to send to a receiver that already has the first `skipped_layers` layers.
    pub fn select(&self, skipped_layers: usize) -> Vec<Part> {
        match &self.index {
            Some(index) => index.select(skipped_layers),
            None => vec![Part::Saved(0..self.length)],
        }
    }

    pub async fn read(&self, offset: u64, length: usize) -> io::Result<Vec<u8>> {
        let file = Arc::clone(&self.file);
        let mut bytes = vec![0; length];
        spawn_blocking(move || file.read_exact_at(&mut bytes, offset).map(|()| bytes)).await?
    }

    /// Saves an image by its ID. The archive then contains no tags, so loading it changes no tag on the receiver.
    pub async fn save(
        api: &DockerApi,
        directory: &Path,
        id: &str,
        size: u64,
        layers: Vec<String>,
    ) -> Result<Spool, TransferError> {
        let write_error = |error: io::Error| {
            TransferError::Failed(format!(
                "cannot write a temporary copy of the image to {}: {error}",
                directory.display()
            ))
        };

        let mut writer = BufWriter::with_capacity(
            WRITE_BUFFER_BYTES,
            create_unlinked_file(directory, size).await.map_err(write_error)?,
        );
        let client = api.client_with_timeout(TRANSFER_IDLE_TIMEOUT)?;
        let mut chunks = Box::pin(client.export_image(id));
        let mut length = 0;
        while let Some(chunk) = chunks.next().await {
            let chunk = chunk.map_err(|error| api.cause(error))?;
            writer.write_all(&chunk).await.map_err(write_error)?;
            length += chunk.len() as u64;
        }
        writer.flush().await.map_err(write_error)?;

        let file = writer.into_inner().into_std().await;
        let indexing = spawn_blocking(move || {
            let index = Index::read(&file, &layers).inspect_err(|error| debug!(%error, "sending all layers")).ok();
            Spool { file: Arc::new(file), length, index }
        });
        indexing.await.map_err(|error| write_error(error.into()))
    }
}

/// The directory for temporary files. The default is not `/tmp`, which can be in memory.
pub fn temporary_directory() -> PathBuf {
    std::env::var_os("TMPDIR").map_or_else(|| PathBuf::from("/var/tmp"), PathBuf::from)
}

/// Creates an unlinked file, if the file system has room for `size` bytes.
async fn create_unlinked_file(directory: &Path, size: u64) -> io::Result<tokio::fs::File> {
    let owned_directory = directory.to_owned();
    let disk = spawn_blocking(move || rustix::fs::statvfs(&owned_directory)).await??;
    let needed = size.saturating_add(FREE_BYTES_MIN);
    if disk.f_bavail.saturating_mul(disk.f_frsize) < needed {
        return Err(io::Error::other(format!("it needs {} of free space", Memory(needed))));
    }

    let path = directory.join(format!("orca-image-{:x}", rand::random::<u64>()));
    let file = tokio::fs::OpenOptions::new().read(true).write(true).create_new(true).mode(0o600).open(&path).await?;
    tokio::fs::remove_file(&path).await?;
    Ok(file)
}
