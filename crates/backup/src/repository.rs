//! Repository operations. They block without a timeout and run on the library's own threads.

use std::collections::HashSet;
use std::fs;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use orca_model::backup::path::VolumePath;
use orca_model::backup::{CopyConsistency, Snapshot, VolumeName};
use orca_model::resource::Memory;
use orca_model::spec::backup::{Repository as RepositoryLocation, RetentionPolicy};
use orca_model::time::Timestamp;
use rustic_core::jiff::Zoned;
use rustic_core::repofile::{MasterKey, Node, SnapshotFile};
use rustic_core::{
    CheckOptions, ConfigOptions, Credentials, DataId, FileType, IndexedFullStatus, KeepOptions, KeyOptions,
    LocalDestination, LsOptions, OpenStatus, PruneOptions, Repository, RepositoryBackends, RepositoryOptions,
    RestoreOptions, RusticError, RusticResult,
};
use tokio::runtime::Handle;

use crate::chunker::SIZE_MIN;
use crate::codec::{self, Cipher};
use crate::lock::{Lock, LockError, Mode};
use crate::progress::ProgressReporter;
use crate::source::IncompleteBackup;
use crate::store::directory::Directory;
use crate::store::s3::S3;
use crate::store::{DATA_FILE_TYPES, Store, reserved_space, s3, short_message, unix_millis};
use crate::tags::ORCA_TAG;
use crate::{Access, frozen};

/// The target size of a pack file. A few packs are held in memory at a time. This is restic's default.
const PACK_SIZE: &str = "16MiB";
const TREE_PACK_SIZE: &str = "4MiB";
/// Attempts to read all snapshots while other processes delete some.
const LISTINGS_MAX: usize = 5;
/// Limits the size of the message that names files with a wrong recorded size.
const RESIZED_FILE_NAMES_MAX: usize = 100;

#[derive(Debug, thiserror::Error)]
pub enum BackupError {
    #[error("{0}")]
    Repository(String),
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

        // A cache would keep the names of files on the node, and help little: each process reads the index once.
        let options = RepositoryOptions::default().no_cache(true);
        let backends = RepositoryBackends::new(store.clone(), None);
        Ok(RepositoryHandle {
            repository: Repository::new_with_progress(&options, &backends, reporter)?,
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
                return Err(BackupError::NoConfig(location.clone()));
            }
        }
        if self.access.repository_must_exist { Err(BackupError::Disappeared(location.clone())) } else { Ok(false) }
    }

    fn credentials(&self) -> Credentials {
        Credentials::password(self.access.password.expose())
    }

    pub fn open(self) -> Result<OpenRepository> {
        let location = self.access.repository.clone();
        if !self.exists()? {
            return Err(BackupError::Missing(location));
        }
        let credentials = self.credentials();
        match self.repository.open(&credentials) {
            Ok(repository) => Ok(OpenRepository { repository, store: self.store }),
            Err(error) if error.is_incorrect_password() => Err(BackupError::WrongKey(location)),
            Err(error) => Err(error.into()),
        }
    }

    pub fn open_or_create(self) -> Result<OpenRepository> {
        if self.exists()? {
            return self.open();
        }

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

        let key = MasterKey::new();
        let key_file = codec::key_file(&key, self.access.password.expose())?;
        self.store.write_bytes(FileType::Key, &codec::hash(&key_file), false, key_file.into())?;

        let repository = self.repository.init(&Credentials::Masterkey(key), &KeyOptions::default(), &config)?;
        Ok(OpenRepository { repository, store: self.store })
    }
}

pub struct OpenRepository {
    pub(crate) repository: Repository<OpenStatus>,
    pub(crate) store: Arc<dyn Store>,
}

impl OpenRepository {
    pub fn cipher(&self) -> Cipher {
        Cipher::new(&self.repository.key())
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

    /// All snapshots, including those of other programs. The listing is retried, because a backup deletes the snapshot
    /// of its first pass under a shared lock, so a listed snapshot may no longer exist when it is read.
    pub fn all_snapshots(&self) -> Result<Vec<SnapshotFile>> {
        let mut result = self.repository.get_all_snapshots();
        for _ in 1..LISTINGS_MAX {
            result = result.or_else(|_| self.repository.get_all_snapshots());
        }
        Ok(result?)
    }

    /// The snapshots that Orca created, oldest first.
    pub fn list(&self) -> Result<Vec<Snapshot>> {
        Ok(self.snapshots()?.iter().filter_map(parse_snapshot).collect())
    }

    fn snapshots(&self) -> Result<Vec<SnapshotFile>> {
        let mut snapshots = self.all_snapshots()?;
        snapshots.retain(|snapshot| parse_snapshot(snapshot).is_some());
        snapshots.sort_by(|left, right| left.time.cmp(&right.time));
        Ok(snapshots)
    }

    /// The snapshot whose ID starts with `id`, or else the newest one, preferably of `host`.
    pub fn select_snapshot(&self, volume: &VolumeName, id: Option<&str>, host: &str) -> Result<SnapshotFile> {
        let mut candidates = self.snapshots()?;
        candidates.retain(|snapshot| may_restore(snapshot, volume, id));

        if let Some(id) = id {
            candidates.retain(|snapshot| snapshot.id.to_hex().as_str().starts_with(id));
            let only_match = candidates.pop().filter(|_| candidates.is_empty());
            return only_match
                .ok_or_else(|| BackupError::UnknownSnapshot { volume: volume.clone(), id: id.to_owned() });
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
            crate::export::find_path(&repository, &selected, path)?;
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

    pub fn check(&self) -> Result<()> {
        let _lock = self.lock_for_reading()?;
        let report = self.repository.check(CheckOptions::default().read_data(true))?;
        if report.is_ok().is_ok() {
            return Ok(());
        }
        let errors: Vec<String> = report.0.iter().map(|(_, error)| error.to_string()).collect();
        Err(BackupError::Repository(crate::store::summarize_findings(&errors)))
    }

    /// Deletes the backups of `host` that the policy does not keep, and prunes their data. The newest backup of each
    /// volume, and of the cluster state, is always kept.
    pub fn forget(&self, policy: RetentionPolicy, host: &str) -> Result<()> {
        if policy.keeps_everything() {
            return Ok(());
        }

        let mut options = KeepOptions::default();
        options.keep_last = Some(keep_count(policy.last).unwrap_or(1));
        options.keep_daily = keep_count(policy.daily);
        options.keep_weekly = keep_count(policy.weekly);
        options.keep_monthly = keep_count(policy.monthly);
        options.keep_yearly = keep_count(policy.yearly);

        let mut by_path = std::collections::BTreeMap::<String, Vec<SnapshotFile>>::new();
        // Other clusters that share the repository may have volumes of the same name.
        let backups = self.snapshots()?.into_iter().chain(self.state_snapshots()?);
        for snapshot in backups.filter(|snapshot| snapshot.hostname == host) {
            by_path.entry(snapshot.paths.to_string()).or_default().push(snapshot);
        }

        let mut expired = Vec::new();
        for snapshots in by_path.into_values() {
            let decisions = options.apply(snapshots, &Zoned::now())?;
            expired
                .extend(decisions.into_iter().filter(|decision| !decision.keep).map(|decision| decision.snapshot.id));
        }

        let mut own_snapshots = self.all_snapshots()?;
        own_snapshots.retain(|snapshot| snapshot.hostname == host);
        let protected = orca_model::backup::set::protected_snapshot_ids(&Vec::from_iter(
            own_snapshots.iter().filter_map(parse_snapshot),
        ));
        expired.retain(|id| !protected.contains(id.to_hex().as_str()));

        // A cluster runs one backup at a time, so these are from interrupted runs.
        expired.extend(
            own_snapshots
                .iter()
                .filter(|snapshot| snapshot.tags.contains(crate::tags::PARTIAL_TAG))
                .map(|snapshot| snapshot.id),
        );

        if expired.is_empty() {
            return Ok(());
        }

        let lock = self.lock(Mode::Exclusive)?;
        let backends = RepositoryBackends::new(lock.guarded_store(), None);
        let repository = Repository::new(&RepositoryOptions::default().no_cache(true), &backends)?;
        let repository = repository.open(&Credentials::Masterkey(self.repository.key()))?;
        repository.delete_snapshots(&expired)?;

        // Unused packs are deleted a day later: an earlier release of Orca may be writing a backup without a lock.
        let options = PruneOptions::default();
        let plan = repository.prune_plan(&options)?;
        repository.prune(&options, plan)?;
        Ok(())
    }
}

/// Converts a count of a retention policy, in which zero disables the rule.
fn keep_count(count: u32) -> Option<i32> {
    (count > 0).then(|| i32::try_from(count).unwrap_or(i32::MAX))
}

/// A snapshot of another volume, or from before a rename, is restored only if `id` is its complete ID.
fn may_restore(snapshot: &SnapshotFile, volume: &VolumeName, id: Option<&str>) -> bool {
    parse_snapshot(snapshot).is_some_and(|backup| backup.volume == *volume || id == Some(backup.id.as_str()))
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
        consistency: CopyConsistency::ALL.into_iter().find(|copied| snapshot.tags.contains(copied.as_str()))?,
        reason: None,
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
