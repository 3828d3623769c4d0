//! The store's writer thread.
//!
//! Votes and entries must reach the disk in order, which neither multiple threads nor a cancellable async task can
//! guarantee. A commit can also block indefinitely, so it must not run on a thread that handles heartbeats. Queued
//! writes are combined into one transaction, so a slow disk causes larger commits instead of a longer queue.

use std::panic::{AssertUnwindSafe, catch_unwind};
use std::sync::Arc;
use std::thread;

use parking_lot::Mutex;
use redb::{Database, Durability, ReadableTable, WriteTransaction};
use tokio::sync::{mpsc, watch};

use super::reserve::Reserve;
use super::{
    LOG, PendingWrites, QUEUE_MAX, RECORDS, RecordKey, SNAPSHOT, StoreError, StoredSnapshot, record_failure,
    snapshot_key,
};

pub(super) enum Write {
    Append(Vec<(u64, Arc<[u8]>)>),
    Truncate { from: u64 },
    Purge { up_to: u64, record: Vec<u8> },
    Record { record_key: RecordKey, record: Vec<u8> },
    Snapshot(StoredSnapshot),
}

pub(super) struct Job {
    pub write: Write,
    /// Called once, after the write is on disk or has failed.
    pub done: Box<dyn FnOnce(Result<(), StoreError>) + Send>,
}

/// The thread exits when the last [`Store`](super::Store) is dropped and all queued jobs are written.
pub(super) fn spawn(
    jobs: mpsc::Receiver<Job>,
    db: Arc<Database>,
    reserve: Option<Reserve>,
    pending: Arc<Mutex<PendingWrites>>,
    failure: watch::Sender<Option<StoreError>>,
) {
    thread::Builder::new()
        .name("orca-store".into())
        .spawn(move || {
            run(jobs, &db, reserve, &pending, &failure);
            drop(db);
            // Dropped last, because closing this channel signals that the file is released.
            drop(failure);
        })
        .expect("a process that cannot start a thread cannot do anything");
}

fn run(
    mut jobs: mpsc::Receiver<Job>,
    db: &Database,
    mut reserve: Option<Reserve>,
    pending: &Mutex<PendingWrites>,
    failure: &watch::Sender<Option<StoreError>>,
) {
    let mut batch = Vec::new();
    while let Some(job) = jobs.blocking_recv() {
        batch.push(job);
        while batch.len() < QUEUE_MAX
            && let Ok(job) = jobs.try_recv()
        {
            batch.push(job);
        }

        let earlier_failure = failure.borrow().clone();
        let result = match earlier_failure {
            Some(error) => Err(error),
            None => commit(db, pending, &batch),
        };
        if let Err(error) = &result {
            record_failure(failure, error);
        } else if let Some(reserve) = &mut reserve {
            // A commit can shorten the file, which frees the reserve.
            reserve.restore();
        }

        for job in batch.drain(..) {
            (job.done)(result.clone());
        }
    }

    // No caller is left to receive an error, and a failure loses only the commit index, which Raft can recover.
    if failure.borrow().is_none() && pending.lock().committed.is_some() && commit(db, pending, &[]).is_err() {
        tracing::warn!("cannot save the commit index while closing the store");
    }
}

/// Commits the batch atomically and durably, after which it need not be held in memory.
fn commit(db: &Database, pending: &Mutex<PendingWrites>, batch: &[Job]) -> Result<(), StoreError> {
    let committed = pending.lock().committed.clone();
    let attempt = catch_unwind(AssertUnwindSafe(|| {
        let mut txn = db.begin_write().map_err(redb::Error::from)?;
        txn.set_durability(Durability::Immediate).map_err(redb::Error::from)?;
        // A one-phase commit would save a third of a millisecond, but after a crash it would mistake corruption of the
        // newest pages for a torn commit and silently roll back acknowledged writes.
        txn.set_two_phase_commit(true);

        for job in batch {
            stage(&txn, &job.write)?;
        }
        if let Some(record) = &committed {
            save(&txn, RecordKey::Committed, record).map_err(StoreError::from)?;
        }

        txn.commit().map_err(redb::Error::from)?;
        Ok(())
    }));

    let result = attempt.unwrap_or_else(|_panic| Err(StoreError::Corrupt("a page cannot be written".into())));
    if result.is_ok() {
        release_pending(pending, batch, committed.as_ref());
    }
    result
}

fn stage(txn: &WriteTransaction, write: &Write) -> Result<(), StoreError> {
    match write {
        Write::Append(entries) => append(txn, entries).map_err(StoreError::from)?,
        Write::Truncate { from } => truncate(txn, *from).map_err(StoreError::from),
        Write::Purge { up_to, record } => purge(txn, *up_to, record).map_err(StoreError::from)?,
        Write::Record { record_key, record } => save(txn, *record_key, record).map_err(StoreError::from),
        Write::Snapshot(snapshot) => save_snapshot(txn, snapshot).map_err(StoreError::from),
    }
}

/// The outcome of a write that the store may refuse. The outer `Result` carries database errors.
type WriteOutcome = Result<(), StoreError>;

fn append(txn: &WriteTransaction, entries: &[(u64, Arc<[u8]>)]) -> Result<WriteOutcome, redb::Error> {
    let mut log = txn.open_table(LOG)?;
    let mut next = log.last()?.map(|(index, _)| index.value() + 1);
    for (index, frame) in entries {
        if next.is_some_and(|next| next != *index) {
            return Ok(Err(StoreError::Refused("an entry was appended that does not follow the last one")));
        }
        log.insert(*index, &**frame)?;
        next = Some(index + 1);
    }
    Ok(Ok(()))
}

fn truncate(txn: &WriteTransaction, from: u64) -> Result<(), redb::Error> {
    txn.open_table(LOG)?.retain_in(from.., |_, _| false)?;
    Ok(())
}

fn purge(txn: &WriteTransaction, up_to: u64, record: &[u8]) -> Result<WriteOutcome, redb::Error> {
    let covered = txn.open_table(SNAPSHOT)?.last()?.map(|(key, _)| key.value());
    if covered.is_none_or(|covered| covered < snapshot_key(Some(up_to))) {
        return Ok(Err(StoreError::Refused("attempted to purge the log beyond its snapshot")));
    }
    txn.open_table(LOG)?.retain_in(..=up_to, |_, _| false)?;
    save(txn, RecordKey::Purged, record)?;
    Ok(Ok(()))
}

fn save(txn: &WriteTransaction, record_key: RecordKey, record: &[u8]) -> Result<(), redb::Error> {
    txn.open_table(RECORDS)?.insert(record_key as u8, record)?;
    Ok(())
}

/// A snapshot being built here may finish after a newer one has come from the leader; it must not replace that.
/// Two snapshots with the same index are identical.
fn save_snapshot(txn: &WriteTransaction, snapshot: &StoredSnapshot) -> Result<(), redb::Error> {
    let mut snapshots = txn.open_table(SNAPSHOT)?;
    let key = snapshot_key(snapshot.up_to);
    if snapshots.last()?.is_some_and(|(newest, _)| newest.value() >= key) {
        return Ok(());
    }
    snapshots.insert(key, &*snapshot.frame)?;
    snapshots.retain_in(..key, |_, _| false)?;
    Ok(())
}

/// Releases the entries that are now on disk. They are compared by pointer, because an index may have been truncated
/// and appended again since.
fn release_pending(pending: &Mutex<PendingWrites>, batch: &[Job], committed: Option<&Arc<[u8]>>) {
    let mut pending = pending.lock();
    pending.committed.take_if(|queued| committed.is_some_and(|written| Arc::ptr_eq(queued, written)));
    for job in batch {
        if let Write::Append(entries) = &job.write {
            for (index, frame) in entries {
                if pending.entries.get(index).is_some_and(|queued| Arc::ptr_eq(queued, frame)) {
                    pending.entries.remove(index);
                }
            }
        }
    }
}
