//! The content-addressed store for Wasm modules. The SHA-256 digest is verified when a module is written, and again by
//! the node that runs it. Replication between servers is part of the API layer.

use std::os::unix::fs::{DirBuilderExt as _, OpenOptionsExt as _};
use std::path::PathBuf;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::{Duration, SystemTime};
use std::{fs, io};

use aws_lc_rs::digest::{Context, SHA256};
use bytes::Bytes;
use orca_model::collections::SortedSet;
use orca_model::limit::MODULE_BYTES_MAX;
use orca_model::state::State;
use tokio::fs::File;
use tokio::io::AsyncWriteExt as _;

/// Maximum bytes of unreferenced modules, including uploads in progress. Otherwise any caller with upload permission
/// could fill the disk.
const UNUSED_BYTES_MAX: u64 = 1 << 30;

/// How long an unreferenced module is kept, since it was uploaded for an upcoming deploy.
const UNUSED_RETENTION: Duration = Duration::from_secs(60 * 60);

#[derive(Debug, thiserror::Error)]
pub enum BlobError {
    #[error("`{0}` is not a module digest: 64 hexadecimal digits in lower case")]
    InvalidDigest(String),
    #[error("the module has {0} bytes; at most {MODULE_BYTES_MAX} are accepted")]
    TooLarge(u64),
    #[error(
        "{0} bytes of uploaded modules are not deployed yet, and the limit is {UNUSED_BYTES_MAX}; deploy them, or \
         wait: unused modules are deleted one hour after upload"
    )]
    Full(u64),
    #[error("the module upload stopped after {received} of {size} bytes; send it again")]
    Truncated { received: u64, size: u64 },
    #[error("the module has the digest {found}, not {expected}; send it again")]
    DigestMismatch { expected: String, found: String },
    #[error("{} cannot be written", path.display())]
    Write {
        path: PathBuf,
        #[source]
        source: io::Error,
    },
    #[error("{} cannot be read", path.display())]
    Read {
        path: PathBuf,
        #[source]
        source: io::Error,
    },
}

/// The modules that are stored on this server. Cheap to clone.
#[derive(Debug, Clone)]
pub struct Blobs {
    directory: PathBuf,
    upload_count: Arc<AtomicU64>,
    /// The total expected size of uploads in progress.
    incoming_bytes: Arc<AtomicU64>,
}

impl Blobs {
    pub fn open(directory: PathBuf) -> Result<Blobs, BlobError> {
        let created = fs::DirBuilder::new().recursive(true).mode(0o700).create(&directory);
        created.map_err(|source| BlobError::Write { path: directory.clone(), source })?;
        let blobs = Blobs { directory, upload_count: Arc::default(), incoming_bytes: Arc::default() };
        blobs.remove_matching(|name| name.ends_with(PARTIAL_SUFFIX))?;
        Ok(blobs)
    }

    /// Whether this server has the module with this digest.
    pub fn has(&self, digest: &str) -> Result<bool, BlobError> {
        let path = self.path(digest)?;
        path.try_exists().map_err(|source| BlobError::Read { path, source })
    }

    /// As [`has`](Blobs::has), for a module that is about to be deployed. Its retention restarts, so that no sweep removes
    /// it before a revision refers to it.
    pub fn reserve(&self, digest: &str) -> Result<bool, BlobError> {
        let path = self.path(digest)?;
        match fs::File::open(&path).and_then(|file| file.set_modified(SystemTime::now())) {
            Ok(()) => Ok(true),
            // A read-only disk has no sweeps either.
            Err(_) => self.has(digest),
        }
    }

    /// Opens the module and returns it with its size, or `None` if this server does not have it.
    pub async fn read(&self, digest: &str) -> Result<Option<(File, u64)>, BlobError> {
        let path = self.path(digest)?;
        let opened = async {
            let file = File::open(&path).await?;
            let size = file.metadata().await?.len();
            Ok::<_, io::Error>((file, size))
        };
        match opened.await {
            Ok(found) => Ok(Some(found)),
            Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(None),
            Err(source) => Err(BlobError::Read { path, source }),
        }
    }

    /// Starts an upload, if it fits within the limit for unreferenced modules.
    pub async fn receive(&self, digest: &str, size: u64, referenced: &SortedSet<&str>) -> Result<Upload, BlobError> {
        let destination = self.path(digest)?;
        if size > MODULE_BYTES_MAX {
            return Err(BlobError::TooLarge(size));
        }

        let reservation = UploadReservation::new(self.incoming_bytes.clone(), size);
        if self.pending_bytes(referenced)? > UNUSED_BYTES_MAX {
            self.sweep(referenced)?;
            let pending = self.pending_bytes(referenced)?;
            if pending > UNUSED_BYTES_MAX {
                return Err(BlobError::Full(pending));
            }
        }

        // Two clients may upload the same module concurrently.
        let serial = self.upload_count.fetch_add(1, Ordering::Relaxed);
        let temporary = self.directory.join(format!("{digest}.{serial}{PARTIAL_SUFFIX}"));
        let mut options = fs::OpenOptions::new();
        options.write(true).create_new(true).mode(0o600);
        let file = tokio::fs::OpenOptions::from(options).open(&temporary).await;
        let file = file.map_err(|source| BlobError::Write { path: temporary.clone(), source })?;

        let hash = Context::new(&SHA256);
        Ok(Upload {
            file,
            temporary,
            destination,
            digest: digest.to_owned(),
            size,
            received: 0,
            hash,
            is_finished: false,
            _reservation: reservation,
        })
    }

    /// The total size of unreferenced modules and of uploads in progress.
    fn pending_bytes(&self, referenced: &SortedSet<&str>) -> Result<u64, BlobError> {
        Ok(self.unused_bytes(referenced)?.saturating_add(self.incoming_bytes.load(Ordering::Relaxed)))
    }

    /// The total size of complete, unreferenced modules.
    fn unused_bytes(&self, referenced: &SortedSet<&str>) -> Result<u64, BlobError> {
        let mut bytes = 0u64;
        for entry in fs::read_dir(&self.directory).map_err(|source| self.read_error(source))? {
            let entry = entry.map_err(|source| self.read_error(source))?;
            let name = entry.file_name();
            let is_used = name.to_str().is_some_and(|name| referenced.contains(name) || name.ends_with(PARTIAL_SUFFIX));
            // A file that was deleted meanwhile takes no space.
            let length = if is_used { 0 } else { entry.metadata().map_or(0, |data| data.len()) };
            bytes = bytes.saturating_add(length);
        }
        Ok(bytes)
    }

    /// Removes unreferenced modules.
    pub fn sweep(&self, referenced: &SortedSet<&str>) -> Result<(), BlobError> {
        self.remove_matching(|name| {
            !referenced.contains(name) && !name.ends_with(PARTIAL_SUFFIX) && self.is_expired(name)
        })
    }

    /// Whether the file is older than [`UNUSED_RETENTION`].
    fn is_expired(&self, name: &str) -> bool {
        let modified = fs::metadata(self.directory.join(name)).and_then(|data| data.modified());
        modified.is_ok_and(|at| SystemTime::now().duration_since(at).is_ok_and(|age| age >= UNUSED_RETENTION))
    }

    fn remove_matching(&self, matches: impl Fn(&str) -> bool) -> Result<(), BlobError> {
        for entry in fs::read_dir(&self.directory).map_err(|source| self.read_error(source))? {
            let entry = entry.map_err(|source| self.read_error(source))?;
            let name = entry.file_name();
            if name.to_str().is_some_and(&matches) {
                fs::remove_file(entry.path()).map_err(|source| BlobError::Write { path: entry.path(), source })?;
            }
        }
        Ok(())
    }

    fn read_error(&self, source: io::Error) -> BlobError {
        BlobError::Read { path: self.directory.clone(), source }
    }

    /// A digest becomes a file's name, so its form is checked first.
    fn path(&self, digest: &str) -> Result<PathBuf, BlobError> {
        let is_valid = digest.len() == 64 && digest.bytes().all(|b| matches!(b, b'0'..=b'9' | b'a'..=b'f'));
        if is_valid { Ok(self.directory.join(digest)) } else { Err(BlobError::InvalidDigest(digest.to_owned())) }
    }
}

/// The suffix of a file whose upload is not complete.
const PARTIAL_SUFFIX: &str = ".part";

/// A module upload in progress. It is discarded if dropped before [`finish`](Upload::finish).
pub struct Upload {
    file: File,
    temporary: PathBuf,
    destination: PathBuf,
    digest: String,
    size: u64,
    received: u64,
    hash: Context,
    is_finished: bool,
    _reservation: UploadReservation,
}

/// An upload's share of [`Blobs::incoming_bytes`] while it is in progress.
struct UploadReservation {
    total: Arc<AtomicU64>,
    size: u64,
}

impl UploadReservation {
    fn new(total: Arc<AtomicU64>, size: u64) -> UploadReservation {
        total.fetch_add(size, Ordering::Relaxed);
        UploadReservation { total, size }
    }
}

impl Drop for UploadReservation {
    fn drop(&mut self) {
        self.total.fetch_sub(self.size, Ordering::Relaxed);
    }
}

impl std::fmt::Debug for Upload {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Upload").field("digest", &self.digest).field("got", &self.received).finish_non_exhaustive()
    }
}

impl Upload {
    pub fn is_complete(&self) -> bool {
        self.received >= self.size
    }

    pub async fn push(&mut self, bytes: &Bytes) -> Result<(), BlobError> {
        self.received += bytes.len() as u64;
        if self.received > self.size {
            return Err(BlobError::TooLarge(self.received));
        }

        self.hash.update(bytes);
        let written = self.file.write_all(bytes).await;
        written.map_err(|source| BlobError::Write { path: self.temporary.clone(), source })
    }

    pub async fn finish(mut self) -> Result<(), BlobError> {
        if self.received < self.size {
            return Err(BlobError::Truncated { received: self.received, size: self.size });
        }
        let found = hex::encode(self.hash.clone().finish());
        if found != self.digest {
            return Err(BlobError::DigestMismatch { expected: self.digest.clone(), found });
        }

        let published = async {
            self.file.sync_all().await?;
            tokio::fs::rename(&self.temporary, &self.destination).await?;
            let destination = self.destination.clone();
            orca_task::spawn_blocking(move || orca_files::sync_parent(&destination)).await?
        };
        published.await.map_err(|source| BlobError::Write { path: self.destination.clone(), source })?;
        self.is_finished = true;
        Ok(())
    }
}

impl Drop for Upload {
    fn drop(&mut self) {
        if !self.is_finished {
            // A file that cannot be removed now is removed at the next start.
            let _ = fs::remove_file(&self.temporary);
        }
    }
}

/// The digests of all modules, and of their files, that a retained revision references.
pub fn referenced_modules(state: &State) -> SortedSet<&str> {
    let revisions = state.services.values().flat_map(|deployed| deployed.revisions.values());
    revisions.flat_map(|record| record.spec.source.module_digests()).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn unreferenced_modules_cannot_fill_the_disk() {
        let directory = tempfile::tempdir().unwrap();
        let blobs = Blobs::open(directory.path().join("modules")).unwrap();
        let no_references = SortedSet::new();
        let digest = "a".repeat(64);
        let mut uploads = Vec::new();
        for _ in 0..UNUSED_BYTES_MAX / MODULE_BYTES_MAX {
            uploads.push(blobs.receive(&digest, MODULE_BYTES_MAX, &no_references).await.unwrap());
        }
        assert!(matches!(blobs.receive(&digest, 1, &no_references).await, Err(BlobError::Full(_))));
        drop(uploads);

        let leftover = fs::File::create(directory.path().join("modules").join("b".repeat(64))).unwrap();
        leftover.set_len(UNUSED_BYTES_MAX).unwrap();
        assert!(matches!(blobs.receive(&digest, 1, &no_references).await, Err(BlobError::Full(_))));

        let used = "b".repeat(64);
        blobs.receive(&digest, 1, &SortedSet::from([used.as_str()])).await.unwrap();
        leftover.set_modified(SystemTime::now() - UNUSED_RETENTION).unwrap();
        blobs.receive(&digest, 1, &no_references).await.unwrap();
        assert!(!blobs.has(&used).unwrap(), "an expired module is deleted to free space");
    }

    #[test]
    fn a_sweep_keeps_an_old_module_that_a_deploy_has_reserved() {
        let directory = tempfile::tempdir().unwrap();
        let blobs = Blobs::open(directory.path().to_owned()).unwrap();
        let digests = ["a", "b"].map(|digit| digit.repeat(64));
        for digest in &digests {
            let file = fs::File::create(directory.path().join(digest)).unwrap();
            file.set_modified(SystemTime::now() - 2 * UNUSED_RETENTION).unwrap();
        }

        assert!(blobs.reserve(&digests[0]).unwrap());
        blobs.sweep(&SortedSet::new()).unwrap();
        assert_eq!(digests.map(|digest| blobs.reserve(&digest).unwrap()), [true, false]);
    }
}
