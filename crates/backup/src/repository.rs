//! Repository operations. They block without a timeout and run on the library's own threads.

use std::collections::HashSet;
use std::fs;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use bytes::Bytes;
use orca_model::backup::path::VolumePath;
use orca_model::backup::repository::{BadFile, REPAIR_ADVICE};
use orca_model::backup::spec::Repository as RepositoryLocation;
use orca_model::backup::{CopyConsistency, Snapshot, VolumeName};
use orca_model::collections::{SortedSet, StableSort as _};
use orca_model::resource::Memory;
use orca_model::time::Timestamp;
use parking_lot::Mutex;
use rustic_core::repofile::{MasterKey, Node, SnapshotFile};
use rustic_core::{
    ConfigOptions, Credentials, DataId, FileType, Id, IndexedFullStatus, KeyOptions, LocalDestination, LsOptions,
    OpenStatus, Repository, RepositoryBackends, RepositoryOptions, RestoreOptions, RusticError, RusticResult,
};
use tokio::runtime::Handle;

use crate::chunker::SIZE_MIN;
use crate::codec::{self, Cipher};
use crate::corruption::{SnapshotListing, warn_about};
use crate::key::{UnlockError, UnlockedKey, has_spare_config};
use crate::lock::{Lock, LockError, Mode};
use crate::path_lookup::{PathError, find_path};
use crate::progress::{ProgressReporter, send_warning};
use crate::source::IncompleteBackup;
use crate::store::directory::Directory;
use crate::store::layer::layered_store;
use crate::store::s3::S3;
use crate::store::{DATA_FILE_TYPES, Store, reserved_space, s3, short_message, unix_millis};
use crate::tags::ORCA_TAG;
use crate::view::RepositoryView;
use crate::{Access, frozen, snapshot_cache};

/// The target size of a pack file. A few packs are held in memory at a time. This is restic's default.
const PACK_SIZE: &str = "16MiB";
const TREE_PACK_SIZE: &str = "4MiB";
/// Limits the size of the message that names files with a wrong recorded size.
const RESIZED_FILE_NAMES_MAX: usize = 100;

#[derive(Debug, thiserror::Error)]
pub enum BackupError {
    #[error("{0}")]
    Repository(String),
    /// The message names the bad files and the next step.
    #[error("{0}")]
    Corrupt(String),
    #[error(
        "{0}; make it readable, or move it out of the repository if its content is lost, and run `orca backup repair` \
         again"
    )]
    Unreadable(BadFile),
    #[error(transparent)]
    Unlock(#[from] UnlockError),
    #[error(transparent)]
    S3(#[from] s3::S3Error),
    #[error(transparent)]
    Lock(#[from] LockError),
    #[error("there is no repository at {0}; the first backup creates it")]
    Missing(RepositoryLocation),
    #[error(
        "there is no repository at {0} any more; check that its disk is mounted. To create a new repository there, \
         deploy cluster.toml once without `[backup]`"
    )]
    Disappeared(RepositoryLocation),
    #[error(
        "there is no directory for the repository {0}; check that its disk is mounted, then create the parent \
         directory"
    )]
    NoParent(RepositoryLocation),
    #[error(
        "the `config` file of the repository {0} is missing; restore it from a copy of the repository, or set \
         another `repository`"
    )]
    NoConfig(RepositoryLocation),
    #[error("the key does not open the repository {0}; set the repository's original key with `orca backup key --set`")]
    WrongKey(RepositoryLocation),
    #[error("{0}")]
    Volume(String),
    #[error(transparent)]
    Incomplete(#[from] IncompleteBackup),
    #[error(transparent)]
    Capture(#[from] frozen::CaptureError),
    #[error("there is no backup of {0}")]
    NoSnapshot(VolumeName),
    #[error("{volume} has no backup {id}")]
    UnknownSnapshot { volume: VolumeName, id: String },
    #[error("restoring needs {needed} of free disk space and a reserve of {reserve}, but only {free} are free")]
    InsufficientSpace { needed: Memory, reserve: Memory, free: Memory },
    #[error("{text}: {source}", text = .path.display())]
    File { path: PathBuf, source: std::io::Error },
}

impl From<Box<RusticError>> for BackupError {
    fn from(error: Box<RusticError>) -> BackupError {
        BackupError::Repository(short_message(&error))
    }
}

impl From<PathError> for BackupError {
    fn from(error: PathError) -> BackupError {
        match error {
            PathError::Repository(error) => error.into(),
            PathError::Missing { .. } => BackupError::Volume(error.to_string()),
        }
    }
}

pub type Result<T> = std::result::Result<T, BackupError>;

/// A repository that may not exist yet.
pub struct RepositoryHandle {
    access: Access,
    store: Arc<dyn Store>,
    repository: Repository<()>,
}

impl RepositoryHandle {
    pub fn new(access: Access, reporter: ProgressReporter, runtime: Handle) -> Result<RepositoryHandle> {
        let store: Arc<dyn Store> = match &access.repository {
            RepositoryLocation::Directory(path) => Arc::new(Directory { root: path.into() }),
            RepositoryLocation::S3 { endpoint, bucket, prefix } => {
                Arc::new(S3::new(&access, endpoint, bucket, prefix, runtime)?)
            }
        };

        let store = crate::read_only::restrict(store);
        let backends = RepositoryBackends::new(store.clone(), None);
        Ok(RepositoryHandle {
            repository: Repository::new_with_progress(&library_options(), &backends, reporter)?,
            store,
            access,
        })
    }

    /// Whether the repository exists. Fails if an expected repository is missing or only part of one exists.
    /// Neither may be mistaken for a new repository.
    pub fn exists(&self) -> Result<bool> {
        if self.repository.config_id()?.is_some() {
            return Ok(true);
        }
        let location = &self.access.repository;
        for file_type in DATA_FILE_TYPES {
            if !self.store.list_with_size(file_type)?.is_empty() {
                let has_spare = has_spare_config(&*self.store)?;
                return if has_spare { Ok(true) } else { Err(BackupError::NoConfig(location.clone())) };
            }
        }
        if self.access.repository_must_exist { Err(BackupError::Disappeared(location.clone())) } else { Ok(false) }
    }

    pub fn open(self) -> Result<OpenRepository> {
        let location = self.access.repository.clone();
        if !self.exists()? {
            return Err(BackupError::Missing(location));
        }

        let key = match UnlockedKey::unlock(&*self.store, self.access.password.expose()) {
            Err(UnlockError::WrongPassword) => return Err(BackupError::WrongKey(location)),
            unlocked => unlocked?,
        };
        key.bad_files.iter().for_each(warn_about);

        let view = Arc::new(RepositoryView::new(self.store.clone(), &key));
        OpenRepository::new(self.store, view, key, self.access)
    }

    pub fn open_or_create(self) -> Result<OpenRepository> {
        let repository = if self.exists()? { self.open()? } else { self.create()? };
        if let Err(error) = repository.key.store_spares(&*repository.store) {
            send_warning(format!("the repository has no spare copy of its key file: {}", short_message(&error)));
        }
        Ok(repository)
    }

    fn create(self) -> Result<OpenRepository> {
        if let RepositoryLocation::Directory(path) = &self.access.repository
            && !Path::new(path).parent().is_some_and(Path::is_dir)
        {
            return Err(BackupError::NoParent(self.access.repository));
        }

        // Keys left by an attempt that stopped before writing the config are useless, and would be mistaken for the
        // new key.
        for (id, _) in self.store.list_with_size(FileType::Key)? {
            self.store.remove(FileType::Key, &id, false)?;
        }

        let mut config = ConfigOptions::default();
        config.set_version = Some(2);
        config.set_datapack_size = PACK_SIZE.parse().ok();
        config.set_datapack_growfactor = Some(0);
        config.set_treepack_size = TREE_PACK_SIZE.parse().ok();
        config.set_treepack_growfactor = Some(0);

        let master_key = MasterKey::new();
        let key_file = Bytes::from(codec::key_file(&master_key, self.access.password.expose())?);
        self.store.write_bytes(FileType::Key, &codec::hash(&key_file), false, key_file.clone().into())?;
        self.repository.init(&Credentials::Masterkey(master_key.clone()), &KeyOptions::default(), &config)?;

        let config_file = self.store.read_full(FileType::Config, &Id::default())?;
        let key = UnlockedKey { master_key, key_file, config_file, bad_files: Vec::new() };
        let view = Arc::new(RepositoryView::new(self.store.clone(), &key));
        OpenRepository::new(self.store, view, key, self.access)
    }
}

fn bad_snapshot_error(file: &BadFile) -> BackupError {
    BackupError::Corrupt(format!(
        "the repository is corrupt: {file}; {REPAIR_ADVICE}, or select an older backup with `--snapshot`"
    ))
}

pub struct OpenRepository {
    /// The library's repository, which reads through `view`.
    pub(crate) repository: Repository<OpenStatus>,
    pub(crate) store: Arc<dyn Store>,
    pub(crate) view: Arc<RepositoryView>,
    pub(crate) key: UnlockedKey,
    pub(crate) access: Access,
    /// The snapshot files that any listing has skipped.
    pub(crate) skipped_files: Mutex<SortedSet<BadFile>>,
}

impl OpenRepository {
    fn new(
        store: Arc<dyn Store>,
        view: Arc<RepositoryView>,
        key: UnlockedKey,
        access: Access,
    ) -> Result<OpenRepository> {
        let backends = RepositoryBackends::new(layered_store(view.clone()), None);
        let repository = Repository::new_with_progress(&library_options(), &backends, ProgressReporter)?;
        let repository = repository.open(&Credentials::Masterkey(key.master_key.clone()))?;
        Ok(OpenRepository { repository, store, view, key, access, skipped_files: Mutex::default() })
    }

    /// Another handle, for an operation that consumes one. The key is not derived again.
    pub fn reopen(&self) -> Result<OpenRepository> {
        OpenRepository::new(self.store.clone(), self.view.clone(), self.key.clone(), self.access.clone())
    }

    pub fn cipher(&self) -> Cipher {
        Cipher::new(&self.key.master_key)
    }

    pub fn lock(&self, mode: Mode) -> Result<Lock> {
        Ok(Lock::acquire(self.store.clone(), self.cipher(), mode)?)
    }

    /// A shared lock, or none if the repository is read-only or full. Without a lock, a concurrent prune can make the
    /// read fail, but cannot make it return wrong data.
    pub fn lock_for_reading(&self) -> Result<Option<Lock>> {
        match self.lock(Mode::Shared) {
            Err(BackupError::Lock(LockError::Unwritable(_))) => Ok(None),
            locked => locked.map(Some),
        }
    }

    /// Lists the snapshots with this node's [copy](snapshot_cache) of their files.
    pub fn cached_listing(&self) -> Result<SnapshotListing> {
        Ok(match &self.access.snapshot_cache {
            Some(path) => snapshot_cache::list(&*self.store, &self.cipher(), path)?,
            None => SnapshotListing::read(&*self.store, &self.cipher())?,
        })
    }

    /// Fails unless a node without a copy of the snapshot's file could read it too.
    pub fn check_snapshot_file(&self, snapshot: &SnapshotFile) -> Result<()> {
        let listing = SnapshotListing::read_these(&*self.store, &self.cipher(), vec![*snapshot.id])?;
        listing.bad_files.first().map_or(Ok(()), |file| Err(bad_snapshot_error(file)))
    }

    /// All snapshots, including those of other programs. A bad snapshot file is skipped with a warning.
    pub fn all_snapshots(&self) -> Result<Vec<SnapshotFile>> {
        let listing = self.cached_listing()?;
        listing.bad_files.iter().for_each(warn_about);
        self.skipped_files.lock().extend(listing.bad_files);
        Ok(listing.snapshots)
    }

    /// The error for a snapshot that was not listed, if its file is bad. `id` is a prefix of its ID.
    pub fn unreadable_snapshot_error(&self, id: &str) -> Option<BackupError> {
        let bad_files = self.cached_listing().ok()?.bad_files;
        let file = bad_files.iter().find(|file| file.snapshot_id().is_some_and(|other| other.starts_with(id)))?;
        Some(bad_snapshot_error(file))
    }

    /// The snapshots that Orca created, oldest first.
    pub fn list(&self) -> Result<Vec<Snapshot>> {
        Ok(self.snapshots()?.iter().filter_map(parse_snapshot).collect())
    }

    fn snapshots(&self) -> Result<Vec<SnapshotFile>> {
        let mut snapshots = self.all_snapshots()?;
        snapshots.retain(|snapshot| parse_snapshot(snapshot).is_some());
        snapshots.stable_sort_by(|left, right| left.time.cmp(&right.time));
        Ok(snapshots)
    }

    /// The snapshot whose ID starts with `id`, or else the newest one, preferably of `host`.
    pub fn select_snapshot(&self, volume: &VolumeName, id: Option<&str>, host: &str) -> Result<SnapshotFile> {
        let snapshot = self.find_snapshot(volume, id, host)?;
        self.check_snapshot_file(&snapshot)?;
        Ok(snapshot)
    }

    fn find_snapshot(&self, volume: &VolumeName, id: Option<&str>, host: &str) -> Result<SnapshotFile> {
        let mut candidates = self.snapshots()?;
        candidates.retain(|snapshot| may_restore(snapshot, volume, id));

        if let Some(id) = id {
            candidates.retain(|snapshot| snapshot.id.to_hex().as_str().starts_with(id));
            let only_match = candidates.pop().filter(|_| candidates.is_empty());
            let unknown = BackupError::UnknownSnapshot { volume: volume.clone(), id: id.to_owned() };
            return only_match.ok_or_else(|| self.unreadable_snapshot_error(id).unwrap_or(unknown));
        }

        // Another cluster may have a newer snapshot of an unrelated volume with the same name.
        if candidates.iter().any(|snapshot| snapshot.hostname == host) {
            candidates.retain(|snapshot| snapshot.hostname == host);
        }

        candidates.pop().ok_or_else(|| BackupError::NoSnapshot(volume.clone()))
    }

    /// Restores a snapshot into the new directory `into`, and verifies the result.
    pub fn restore(self, volume: &VolumeName, id: Option<&str>, host: &str, into: &Path) -> Result<Snapshot> {
        self.restore_files(volume, id, host, None, into)
    }

    /// As [`restore`](OpenRepository::restore). `only_path` limits it to one path and its parent directories.
    pub fn restore_files(
        self,
        volume: &VolumeName,
        id: Option<&str>,
        host: &str,
        only_path: Option<&VolumePath>,
        into: &Path,
    ) -> Result<Snapshot> {
        let _lock = self.lock_for_reading()?;
        let selected = self.select_snapshot(volume, id, host)?;
        let mut snapshot = parse_snapshot(&selected).ok_or_else(|| BackupError::NoSnapshot(volume.clone()))?;

        let repository = self.repository.to_indexed()?;
        if let Some(path) = only_path {
            find_path(&repository, &find_root(&repository, &selected)?, path)?;
        }

        // The restore starts at the parent, so that the volume's own directory gets its owner and mode back.
        let parent = snapshot_path(&snapshot.volume).parent().unwrap_or(Path::new("/")).to_string_lossy().into_owned();
        let node = repository.node_from_snapshot_and_path(&selected, &parent)?;
        let recorded = repository.ls(&node, &LsOptions::default())?;
        let recorded =
            recorded.filter(move |entry| entry.as_ref().map_or(true, |(path, _)| is_on_path(path, only_path)));
        snapshot.resized_files = resized_files(&repository, recorded.clone())?;

        let files = recorded.map(|entry| {
            let (path, mut node) = entry?;
            node.meta.size = stored_size(&repository, &node)?;
            Ok((path, node))
        });

        let file_error = |source| BackupError::File { path: into.to_owned(), source };
        fs::create_dir(into).map_err(file_error)?;
        let destination = LocalDestination::new(&into.to_string_lossy(), false, false)?;
        let mut options = RestoreOptions::default().numeric_id(true);

        // This preserves holes. The library has no public name for this option.
        options.sparse = serde_json::from_str("\"ByContent\"").ok();
        let plan = repository.prepare_restore(&options, files.clone(), &destination, false)?;
        let disk = rustix::fs::statvfs(into).map_err(|error| file_error(error.into()))?;
        let free_bytes = disk.f_bavail.saturating_mul(disk.f_frsize);
        let disk_bytes = disk.f_blocks.saturating_mul(disk.f_frsize);

        // Counting the holes reads all trees again, so it is done only if the full size does not fit.
        if check_space(plan.restore_size, free_bytes, disk_bytes).is_err() {
            let needed = plan.restore_size.saturating_sub(hole_bytes(files.clone())?);
            check_space(needed, free_bytes, disk_bytes)?;
        }

        repository.restore(plan, &options, files.clone(), &destination)?;
        // Every byte is read back and verified against its hash.
        let options = options.verify_existing(true);
        let plan = repository.prepare_restore(&options, files, &destination, true)?;
        let mismatches = plan.stats.files.restore + plan.stats.files.modify + plan.stats.dirs.restore;

        if plan.restore_size > 0 || mismatches > 0 {
            return Err(BackupError::Volume(format!("{mismatches} restored files do not match the backup")));
        }

        if snapshot.volume != *volume {
            let restored = into.join(snapshot.volume.volume.hyphenated());
            fs::rename(restored, into.join(volume.volume.hyphenated())).map_err(file_error)?;
            snapshot.volume = volume.clone();
        }

        let directory = fs::File::open(into).map_err(file_error)?;
        rustix::fs::syncfs(&directory).map_err(|error| file_error(error.into()))?;
        Ok(snapshot)
    }
}

/// A cache would keep the names of files on the node, and help little: each process reads the index once.
pub fn library_options() -> RepositoryOptions {
    RepositoryOptions::default().no_cache(true)
}

/// A snapshot of another volume, or from before a rename, is restored only if `id` is its complete ID.
fn may_restore(snapshot: &SnapshotFile, volume: &VolumeName, id: Option<&str>) -> bool {
    parse_snapshot(snapshot).is_some_and(|backup| backup.volume == *volume || id == Some(backup.id.as_str()))
}

/// The directory of the volume, which is stored under the name that the volume had at that time.
pub fn find_root(repository: &Repository<IndexedFullStatus>, snapshot: &SnapshotFile) -> RusticResult<Node> {
    repository.node_from_snapshot_and_path(snapshot, &snapshot.paths.to_string())
}

/// Whether an entry, whose path starts with the name of its volume, is inside `only_path` or is one of its parents.
fn is_on_path(entry: &Path, only_path: Option<&VolumePath>) -> bool {
    only_path.is_none_or(|path| entry.iter().skip(1).zip(path.as_path()).all(|(name, component)| name == component))
}

/// The length of a file's stored content. Earlier releases recorded the size from before the file was read.
pub fn stored_size(repository: &Repository<IndexedFullStatus>, node: &Node) -> RusticResult<u64> {
    let Some(content) = node.content.as_ref().filter(|_| node.is_file()) else { return Ok(node.meta.size) };
    content.iter().map(|id| Ok(u64::from(repository.get_index_entry(id)?.data_length()))).sum()
}

/// The files whose recorded size differs from their content, relative to the volume.
fn resized_files(
    repository: &Repository<IndexedFullStatus>,
    entries: impl Iterator<Item = RusticResult<(PathBuf, Node)>>,
) -> Result<Vec<String>> {
    let mut names = Vec::new();
    let mut omitted = 0;
    for entry in entries {
        let (path, node) = entry?;
        match stored_size(repository, &node)? == node.meta.size {
            true => {}
            false if names.len() == RESIZED_FILE_NAMES_MAX => omitted += 1,
            false => names.push(path.iter().skip(1).collect::<PathBuf>().display().to_string()),
        }
    }

    names.extend((omitted > 0).then(|| format!("and {omitted} more")));
    Ok(names)
}

/// The bytes that a restore leaves as holes, which take no disk space. Hard links count once.
pub fn hole_bytes(entries: impl Iterator<Item = RusticResult<(PathBuf, Node)>>) -> Result<u64> {
    let zeros = DataId::from(codec::hash(&vec![0; SIZE_MIN]));
    let mut hard_links = HashSet::new();
    let mut blobs = 0;
    for entry in entries {
        let (_, node) = entry?;
        if node.meta.links <= 1 || hard_links.insert((node.meta.device_id, node.meta.inode)) {
            blobs += node.content.iter().flatten().filter(|id| **id == zeros).count() as u64;
        }
    }
    Ok(blobs * SIZE_MIN as u64)
}

/// Fails unless the file system of `directory` has room for this many bytes and the reserve.
pub fn check_free_space(directory: &Path, needed: u64) -> std::io::Result<()> {
    let disk = rustix::fs::statvfs(directory)?;
    let free_bytes = disk.f_bavail.saturating_mul(disk.f_frsize);
    check_space(needed, free_bytes, disk.f_blocks.saturating_mul(disk.f_frsize)).map_err(std::io::Error::other)
}

fn check_space(needed: u64, free: u64, size: u64) -> Result<()> {
    let reserve = reserved_space(size);
    if needed.saturating_add(reserve) > free {
        return Err(BackupError::InsufficientSpace {
            needed: Memory(needed),
            reserve: Memory(reserve),
            free: Memory(free),
        });
    }
    Ok(())
}

pub fn snapshot_path(volume: &VolumeName) -> PathBuf {
    Path::new("/").join(volume.project.hyphenated()).join(volume.volume.hyphenated())
}

/// Orca's metadata for a snapshot, if Orca created it.
pub fn parse_snapshot(snapshot: &SnapshotFile) -> Option<Snapshot> {
    if !snapshot.tags.contains(ORCA_TAG) {
        return None;
    }

    let path = snapshot.paths.to_string();
    let summary = snapshot.summary.as_ref();
    Some(Snapshot {
        id: snapshot.id.to_hex().as_str().to_owned(),
        volume: path.strip_prefix('/')?.parse().ok()?,
        at: Timestamp(unix_millis(&snapshot.time)),
        bytes: summary.map_or(0, |summary| summary.total_bytes_processed),
        added_bytes: summary.map_or(0, |summary| summary.data_added_packed),
        resized_files: Vec::new(),
        has_failed: crate::tags::has_failed(snapshot),
        is_misdated: false,
        consistency: CopyConsistency::ALL.into_iter().find(|copied| snapshot.tags.contains(copied.as_str()))?,
        reason: crate::tags::incompleteness_reason(snapshot).map(str::to_owned),
        origin: Some(crate::tags::origin(snapshot)),
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_restore_that_would_fill_the_disk_is_refused() {
        const GIB: u64 = 1 << 30;
        assert!(check_space(8 * GIB, 9 * GIB, 100 * GIB).is_ok());
        let refused = check_space(9 * GIB, 9 * GIB, 100 * GIB).unwrap_err().to_string();
        assert_eq!(refused, "restoring needs 9Gi of free disk space and a reserve of 1Gi, but only 9Gi are free");
        assert!(check_space(95, 100, 100).is_ok() && check_space(96, 100, 100).is_err(), "a small disk");
    }
}
