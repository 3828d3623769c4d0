//! The durable storage of a control node: one redb file with the Raft log, the vote and the last snapshot.
//!
//! The applied state has no table. It is rebuilt at start-up from the snapshot and the later log entries, so the
//! applied index and the data cannot disagree. This costs a periodic snapshot and a replay of at most two snapshot
//! intervals, which is cheaper than maintaining a second copy of a few megabytes. It requires one invariant, enforced
//! here: **the log is never purged beyond the snapshot**.
//!
//! One thread performs all writes in order ([`writer`]). A failed write is fatal: the thread accepts no more, and
//! [`Store::failure`] notifies the owner. Nothing is retried, because the contents of the file are unknown after a
//! failed fsync until it is reopened.
//!
//! The store handles only indexes and [frames](frame), not openraft's types. It uses only `u64` or `u8` keys and byte
//! values, so that no other crate's encoding becomes part of the disk format.

#![expect(clippy::disallowed_types, reason = "entries are removed from the front of a large map")]

pub mod blob;
pub(crate) mod disk;
pub mod frame;
mod reserve;
mod writer;

use std::collections::BTreeMap;
use std::fs::{self, OpenOptions};
use std::io;
use std::ops::Range;
use std::os::unix::fs::{DirBuilderExt, OpenOptionsExt};
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::path::{Path, PathBuf};
use std::sync::Arc;

use parking_lot::Mutex;
use redb::backends::FileBackend;
use redb::{Database, ReadOnlyTable, ReadableDatabase, ReadableTable, StorageBackend, TableDefinition};
use tokio::sync::{mpsc, oneshot, watch};

use self::frame::{FrameError, Kind};
use self::reserve::Reserve;
use self::writer::{Job, Write};

/// The store's file inside the data directory.
pub const FILE_NAME: &str = "raft.redb";

/// Memory redb may use to cache pages. The cache fills as the log grows, but only recent entries are read again, and the
/// kernel caches the file too.
const CACHE_BYTES: usize = 2 << 20;

/// Smaller files are not worth compacting.
const COMPACT_BYTES_MIN: u64 = 64 << 20;

/// Jobs waiting for the writer. Openraft awaits all but appends, so few are ever queued; a full queue makes the
/// sender wait, which is the back-pressure a slow disk should cause.
const QUEUE_MAX: usize = 256;

const LOG: TableDefinition<'static, u64, &'static [u8]> = TableDefinition::new("log");
const RECORDS: TableDefinition<'static, u8, &'static [u8]> = TableDefinition::new("records");
const SNAPSHOT: TableDefinition<'static, u64, &'static [u8]> = TableDefinition::new("snapshot");

/// The key of [`SNAPSHOT`] when nothing had been applied yet. Otherwise the key is the last applied index plus 1.
const EMPTY_SNAPSHOT_KEY: u64 = 0;

/// The keys of the individual records that are stored beside the log. The numbers are on disk: never reuse one.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
#[repr(u8)]
pub enum RecordKey {
    Identity = 1,
    Vote = 2,
    Committed = 3,
    Purged = 4,
}

impl RecordKey {
    const ALL: [RecordKey; 4] = [RecordKey::Identity, RecordKey::Vote, RecordKey::Committed, RecordKey::Purged];

    fn kind(self) -> Kind {
        match self {
            RecordKey::Identity => Kind::Identity,
            RecordKey::Vote => Kind::Vote,
            RecordKey::Committed => Kind::Committed,
            RecordKey::Purged => Kind::Purged,
        }
    }
}

/// The reason why the store cannot be opened. Each variant has a different remedy.
#[derive(Debug, thiserror::Error)]
pub enum OpenError {
    #[error("{} is in use by another process; is orca already running?", path.display())]
    InUse { path: PathBuf },
    #[error(
        "{} is corrupt ({reason}); if this is the only server, restore the last cluster snapshot",
        path.display()
    )]
    Corrupt { path: PathBuf, reason: String },
    #[error("{} was written by a newer orca (format {found}); start that version again", path.display())]
    NewerFormat { path: PathBuf, found: u8 },
    #[error("no space left on the control node's disk, which holds {}; free some space, and Orca resumes \
             automatically", path.display())]
    Full { path: PathBuf },
    #[error("cannot open {}", path.display())]
    Io {
        path: PathBuf,
        #[source]
        source: io::Error,
    },
}

impl OpenError {
    fn from_io(path: &Path, source: io::Error) -> OpenError {
        let path = path.to_owned();
        match source.kind() {
            io::ErrorKind::StorageFull => OpenError::Full { path },
            _ => OpenError::Io { path, source },
        }
    }
}

/// A failed read or write. The store cannot be used afterwards.
#[derive(Debug, Clone, thiserror::Error)]
pub enum StoreError {
    #[error("no space left on the control node's disk; free some space, and Orca resumes automatically")]
    Full,
    #[error("the store is corrupt: {0}")]
    Corrupt(Arc<str>),
    #[error("a write would have corrupted the store: {0}; this is a bug in Orca")]
    Refused(&'static str),
    #[error("the store failed: {0}")]
    Io(Arc<str>),
    #[error("the store is closed")]
    Closed,
}

impl From<StoreError> for io::Error {
    fn from(error: StoreError) -> io::Error {
        let kind = match error {
            StoreError::Full => io::ErrorKind::StorageFull,
            StoreError::Corrupt(_) => io::ErrorKind::InvalidData,
            StoreError::Refused(_) | StoreError::Io(_) | StoreError::Closed => io::ErrorKind::Other,
        };
        io::Error::new(kind, error)
    }
}

impl From<redb::Error> for StoreError {
    fn from(error: redb::Error) -> StoreError {
        match error {
            redb::Error::Corrupted(reason) => StoreError::Corrupt(reason.into()),
            redb::Error::Io(source) if source.kind() == io::ErrorKind::StorageFull => StoreError::Full,
            other => StoreError::Io(other.to_string().into()),
        }
    }
}

/// A handle to the open store; clones share it. The file is released when the last one is gone.
#[derive(Debug, Clone)]
pub struct Store {
    shared: Arc<Shared>,
}

#[derive(Debug)]
struct Shared {
    db: Arc<Database>,
    queue: mpsc::Sender<Job>,
    pending: Arc<Mutex<PendingWrites>>,
    failure: watch::Sender<Option<StoreError>>,
}

/// Writes that are queued and may not be in the file yet. Reads check these too, so that an entry is readable as soon
/// as [`Store::append`] returns.
#[derive(Debug, Default)]
struct PendingWrites {
    entries: BTreeMap<u64, Arc<[u8]>>,
    /// The record of [`RecordKey::Committed`], if it has changed.
    committed: Option<Arc<[u8]>>,
}

/// Log entries as checksummed frames, each with its index.
pub type Entries = Vec<(u64, Arc<[u8]>)>;

/// A stored snapshot: the last index that it covers (none if nothing had been applied) and its checksummed frame.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct StoredSnapshot {
    pub up_to: Option<u64>,
    pub frame: Vec<u8>,
}

impl Store {
    /// Opens the store in `dir`, creating the directory and the file if necessary.
    ///
    /// A new file is created under another name and renamed when complete. An existing file without the store's tables
    /// therefore always indicates corruption, such as truncation, and not an interrupted start. It is never
    /// reinitialized.
    pub fn open(dir: &Path) -> Result<Store, OpenError> {
        let path = dir.join(FILE_NAME);
        let io_error = |source: io::Error| OpenError::from_io(&path, source);
        fs::DirBuilder::new().recursive(true).mode(0o700).create(dir).map_err(io_error)?;

        if !path.try_exists().map_err(io_error)? {
            let new_path = dir.join(format!("{FILE_NAME}.new"));
            // An interrupted start may have left a partial file, which was never used.
            fs::remove_file(&new_path).or_else(|error| match error.kind() {
                io::ErrorKind::NotFound => Ok(()),
                _ => Err(io_error(error)),
            })?;
            drop(open_verified(&new_path, file_backend(&new_path)?, OpenMode::Create)?);
            fs::rename(&new_path, &path).map_err(io_error)?;
            orca_files::sync_parent(&path).map_err(io_error)?;
        }

        let mut db = open_verified(&path, file_backend(&path)?, OpenMode::Existing)?;
        let length = path.metadata().map_err(io_error)?.len();
        if is_bloated(&db, length).map_err(|failure| failure.into_open_error(&path))? {
            tracing::info!(path = %path.display(), bytes = length, "compacting the store, which is mostly empty");
            db.compact().map_err(|error| OpenFailure::from(redb::Error::from(error)).into_open_error(&path))?;
        }

        Ok(Store::start(db, Some(Reserve::open(&path).map_err(io_error)?)))
    }

    /// Opens a store on a custom backend, or creates one with [`OpenMode::Create`]. `name` identifies it in messages.
    pub fn open_on(backend: impl StorageBackend, name: &str, mode: OpenMode) -> Result<Store, OpenError> {
        open_verified(Path::new(name), backend, mode).map(|db| Store::start(db, None))
    }

    fn start(db: Database, reserve: Option<Reserve>) -> Store {
        let (queue, jobs) = mpsc::channel(QUEUE_MAX);
        let db = Arc::new(db);
        let pending = Arc::new(Mutex::default());
        let failure = watch::Sender::new(None);
        writer::spawn(jobs, db.clone(), reserve, pending.clone(), failure.clone());
        Store { shared: Arc::new(Shared { db, queue, pending, failure }) }
    }

    /// Resolves when the store has failed. The handle is then unusable, and the store must be reopened to determine its
    /// contents.
    pub async fn failure(&self) -> StoreError {
        let mut failure = self.shared.failure.subscribe();
        let failed = failure.wait_for(Option::is_some).await;
        failed.ok().and_then(|error| error.clone()).unwrap_or(StoreError::Closed)
    }

    /// A receiver of [`Store::failure`] that does not keep the store open.
    pub fn failures(&self) -> watch::Receiver<Option<StoreError>> {
        self.shared.failure.subscribe()
    }

    /// Appends entries after the last one. They can be read when this returns; `done` is called, on the
    /// writer's thread, when they are on disk.
    pub async fn append(
        &self,
        entries: Vec<(u64, Vec<u8>)>,
        done: impl FnOnce(Result<(), StoreError>) + Send + 'static,
    ) -> Result<(), StoreError> {
        let entries: Entries = entries.into_iter().map(|(index, frame)| (index, frame.into())).collect();

        // Reserve the queue slot first: entries that are visible must also be queued for writing.
        let permit = self.reserve_queue_slot().await?;
        self.shared.pending.lock().entries.extend(entries.iter().cloned());
        permit.send(Job { write: Write::Append(entries), done: Box::new(done) });
        Ok(())
    }

    /// Removes all entries from `from` on. On disk when this returns.
    pub async fn truncate(&self, from: u64) -> Result<(), StoreError> {
        self.write(Write::Truncate { from }).await
    }

    /// Removes all entries up to `up_to`, which the snapshot must cover. On disk when this returns.
    pub async fn purge(&self, up_to: u64, record: Vec<u8>) -> Result<(), StoreError> {
        self.write(Write::Purge { up_to, record }).await
    }

    /// Replaces a record. On disk when this returns.
    pub async fn save(&self, record_key: RecordKey, record: Vec<u8>) -> Result<(), StoreError> {
        self.write(Write::Record { record_key, record }).await
    }

    /// Replaces the committed record, which is readable when this returns and is persisted with the next write. It is
    /// only a hint for startup, because the log determines durability, and an fsync for every hint would double the
    /// cost of a proposal.
    pub fn save_committed(&self, record: Vec<u8>) -> Result<(), StoreError> {
        if let Some(error) = &*self.shared.failure.borrow() {
            return Err(error.clone());
        }
        self.shared.pending.lock().committed = Some(record.into());
        Ok(())
    }

    /// Replaces the snapshot, unless the stored one covers more. On disk when this returns.
    pub async fn save_snapshot(&self, snapshot: StoredSnapshot) -> Result<(), StoreError> {
        self.write(Write::Snapshot(snapshot)).await
    }

    async fn write(&self, write: Write) -> Result<(), StoreError> {
        let (done, finished) = oneshot::channel();
        // The receiver is gone only if the caller was dropped and no longer needs the result.
        let done = Box::new(move |result| drop(done.send(result)));
        self.reserve_queue_slot().await?.send(Job { write, done });
        finished.await.unwrap_or(Err(StoreError::Closed))
    }

    async fn reserve_queue_slot(&self) -> Result<mpsc::Permit<'_, Job>, StoreError> {
        if let Some(error) = &*self.shared.failure.borrow() {
            return Err(error.clone());
        }
        self.shared.queue.reserve().await.map_err(|_| StoreError::Closed)
    }

    pub fn record(&self, record_key: RecordKey) -> Result<Option<Vec<u8>>, StoreError> {
        if record_key == RecordKey::Committed
            && let Some(record) = &self.shared.pending.lock().committed
        {
            return Ok(Some(record.to_vec()));
        }

        self.read(|db| {
            let records = db.begin_read()?.open_table(RECORDS)?;
            Ok(records.get(record_key as u8)?.map(|record| record.value().to_vec()))
        })
    }

    /// The first and last index in the log.
    pub fn bounds(&self) -> Result<Option<(u64, u64)>, StoreError> {
        // Read pending entries before stored ones, here and below, so that an entry being written is at worst seen
        // twice and never missed.
        let pending = {
            let pending = self.shared.pending.lock();
            pending.entries.keys().next().copied().zip(pending.entries.keys().next_back().copied())
        };

        let stored = self.read(|db| {
            let log = db.begin_read()?.open_table(LOG)?;
            let first = log.first()?.map(|(index, _)| index.value());
            Ok(first.zip(log.last()?.map(|(index, _)| index.value())))
        })?;

        Ok(match (stored, pending) {
            (Some((first, _)), Some((_, last))) => Some((first, last)),
            (bounds, None) | (None, bounds) => bounds,
        })
    }

    /// The entries of a range that are in the log: from the start of the range until `bytes_max` is reached,
    /// but at least one.
    pub fn entries(&self, range: Range<u64>, bytes_max: usize) -> Result<Entries, StoreError> {
        if range.is_empty() {
            return Ok(Vec::new());
        }

        let pending: Entries = self
            .shared
            .pending
            .lock()
            .entries
            .range(range.clone())
            .map(|(index, frame)| (*index, frame.clone()))
            .collect();

        let stored_end = pending.first().map_or(range.end, |(index, _)| *index);
        let mut entries = Entries::new();
        let mut bytes = 0;

        self.read(|db| {
            let log = db.begin_read()?.open_table(LOG)?;
            for row in log.range(range.start..stored_end.max(range.start))? {
                let (index, frame) = row?;
                bytes += frame.value().len();
                if !fits_in_batch(&entries, bytes, bytes_max) {
                    return Ok(());
                }
                entries.push((index.value(), Arc::from(frame.value())));
            }
            Ok(())
        })?;

        for (index, frame) in pending {
            bytes += frame.len();
            if !fits_in_batch(&entries, bytes, bytes_max) {
                break;
            }
            entries.push((index, frame));
        }
        Ok(entries)
    }

    pub fn snapshot(&self) -> Result<Option<StoredSnapshot>, StoreError> {
        self.read(|db| {
            let snapshots = db.begin_read()?.open_table(SNAPSHOT)?;
            Ok(snapshots.last()?.map(|(key, frame)| stored_snapshot(key.value(), frame.value())))
        })
    }

    /// Reads everything and verifies every checksum, as opening does. Intended to run periodically.
    pub fn scrub(&self) -> Result<(), StoreError> {
        self.read(|db| {
            scrub(db).map_err(|failure| match failure {
                OpenFailure::Database(error) => error,
                OpenFailure::Value { description, error } => redb::Error::Corrupted(format!("{description}: {error}")),
                OpenFailure::Order(reason) => redb::Error::Corrupted(reason),
            })
        })
    }

    fn read<T>(&self, read: impl FnOnce(&Database) -> Result<T, redb::Error>) -> Result<T, StoreError> {
        let read = catch_unwind(AssertUnwindSafe(|| read(&self.shared.db)));
        let result = match read {
            Ok(result) => result.map_err(StoreError::from),
            Err(_panic) => Err(StoreError::Corrupt("a page cannot be read".into())),
        };

        if let Err(error) = &result {
            record_failure(&self.shared.failure, error);
        }
        result
    }
}

/// Whether a batch may grow to `bytes`. The first entry always fits.
fn fits_in_batch(batch: &Entries, bytes: usize, bytes_max: usize) -> bool {
    batch.is_empty() || bytes <= bytes_max
}

/// Whether to create a store or require an existing one.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum OpenMode {
    Create,
    Existing,
}

/// An error found while opening or scrubbing a store.
enum OpenFailure {
    Database(redb::Error),
    Value { description: String, error: FrameError },
    Order(String),
}

impl OpenFailure {
    fn into_open_error(self, path: &Path) -> OpenError {
        let path = path.to_owned();
        match self {
            OpenFailure::Value { error: FrameError::Newer { found }, .. } => OpenError::NewerFormat { path, found },
            OpenFailure::Value { description, error } => {
                OpenError::Corrupt { path, reason: format!("{description}: {error}") }
            }
            OpenFailure::Order(reason) => OpenError::Corrupt { path, reason },
            OpenFailure::Database(redb::Error::DatabaseAlreadyOpen | redb::Error::LockProtocolMismatch) => {
                OpenError::InUse { path }
            }
            OpenFailure::Database(redb::Error::UpgradeRequired(found)) => OpenError::NewerFormat { path, found },
            OpenFailure::Database(redb::Error::Io(source)) => match source.kind() {
                io::ErrorKind::StorageFull => OpenError::Full { path },
                // A short read or a wrong magic number: the file exists but is corrupt.
                io::ErrorKind::InvalidData | io::ErrorKind::UnexpectedEof => {
                    OpenError::Corrupt { path, reason: source.to_string() }
                }
                _ => OpenError::Io { path, source },
            },
            OpenFailure::Database(other) => OpenError::Corrupt { path, reason: other.to_string() },
        }
    }
}

macro_rules! impl_from_redb_error {
    ($($error:ty),*) => {$(
        impl From<$error> for OpenFailure {
            fn from(error: $error) -> OpenFailure {
                OpenFailure::Database(error.into())
            }
        }
    )*};
}

impl_from_redb_error!(
    redb::Error,
    redb::DatabaseError,
    redb::TransactionError,
    redb::TableError,
    redb::StorageError,
    redb::CommitError
);

fn file_backend(path: &Path) -> Result<FileBackend, OpenError> {
    let file = OpenOptions::new()
        .read(true)
        .write(true)
        .create(true)
        .truncate(false)
        .mode(0o600)
        .open(path)
        .map_err(|source| OpenError::from_io(path, source))?;
    FileBackend::new(file).map_err(|error| OpenFailure::from(error).into_open_error(path))
}

/// Opens the database after reading and verifying all of it.
fn open_verified(path: &Path, backend: impl StorageBackend, mode: OpenMode) -> Result<Database, OpenError> {
    // redb documents that opening an externally corrupted file may panic.
    let checked = catch_unwind(AssertUnwindSafe(|| {
        let db = redb::Builder::new()
            .set_cache_size(CACHE_BYTES)
            .set_check_integrity_on_open(true)
            .create_with_backend(backend)?;
        if mode == OpenMode::Create {
            create_tables(&db)?;
        }
        scrub(&db).map(|()| db)
    }));

    match checked {
        Ok(result) => result.map_err(|failure| failure.into_open_error(path)),
        Err(_panic) => Err(OpenError::Corrupt { path: path.into(), reason: "the file is unreadable".into() }),
    }
}

/// Whether most of the file is empty space, which redb does not release automatically.
fn is_bloated(db: &Database, length: u64) -> Result<bool, OpenFailure> {
    if length < COMPACT_BYTES_MIN {
        return Ok(false);
    }

    let txn = db.begin_write()?;
    let stats = txn.stats()?;
    txn.abort()?;
    let used = stats.allocated_pages() * stats.page_size() as u64;
    Ok(used < length / 2)
}

fn create_tables(db: &Database) -> Result<(), OpenFailure> {
    let mut txn = db.begin_write()?;
    txn.set_two_phase_commit(true);
    txn.open_table(LOG)?;
    txn.open_table(RECORDS)?;
    txn.open_table(SNAPSHOT)?;
    txn.commit()?;
    Ok(())
}

/// Checks every value, that the log has no holes, and that log and snapshot together cover everything.
fn scrub(db: &Database) -> Result<(), OpenFailure> {
    let txn = db.begin_read()?;

    let records: ReadOnlyTable<u8, &[u8]> = txn.open_table(RECORDS)?;
    for record_key in RecordKey::ALL {
        if let Some(record) = records.get(record_key as u8)? {
            check_frame(|| format!("the record of {record_key:?}"), record_key.kind(), record.value())?;
        }
    }

    let mut covered = None;
    for row in txn.open_table(SNAPSHOT)?.range::<u64>(..)? {
        let (key, frame) = row?;
        check_frame(|| "the snapshot".into(), Kind::Snapshot, frame.value())?;
        covered = Some(key.value());
    }

    let purged = records.get(RecordKey::Purged as u8)?.is_some();
    if purged && covered.is_none() {
        return Err(OpenFailure::Order("the log was purged, but there is no snapshot".into()));
    }

    let mut next = None;
    for row in txn.open_table(LOG)?.range::<u64>(..)? {
        let (index, frame) = row?;
        let index = index.value();
        check_frame(|| format!("log entry {index}"), Kind::Entry, frame.value())?;

        if next.is_none() && purged && covered.is_some_and(|covered| index > covered) {
            return Err(OpenFailure::Order(format!(
                "the log starts at {index}, but no snapshot covers the earlier entries"
            )));
        }
        if next.is_some_and(|next| next != index) {
            return Err(OpenFailure::Order(format!("the log has a gap before entry {index}")));
        }
        next = Some(index + 1);
    }
    Ok(())
}

fn check_frame(describe: impl FnOnce() -> String, kind: Kind, frame: &[u8]) -> Result<(), OpenFailure> {
    match frame::open(kind, frame) {
        Ok(_) => Ok(()),
        Err(error) => Err(OpenFailure::Value { description: describe(), error }),
    }
}

fn stored_snapshot(key: u64, frame: &[u8]) -> StoredSnapshot {
    let up_to = (key != EMPTY_SNAPSHOT_KEY).then(|| key - 1);
    StoredSnapshot { up_to, frame: frame.to_vec() }
}

fn snapshot_key(up_to: Option<u64>) -> u64 {
    up_to.map_or(EMPTY_SNAPSHOT_KEY, |index| index + 1)
}

/// Records only the first failure, because later ones are its consequences.
fn record_failure(failure: &watch::Sender<Option<StoreError>>, error: &StoreError) {
    failure.send_if_modified(|current| {
        let is_first = current.is_none();
        if is_first {
            tracing::error!(%error, "the store failed");
            *current = Some(error.clone());
        }
        is_first
    });
}
