//! Replaces the store of a server: with an empty one when it rejoins, or with a rebuilt one after `orca recover`.
//!
//! The new file is completed in a subdirectory and renamed into place, so an interruption never leaves a store without
//! an identity. The old file is kept beside it.

use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};
use std::{fs, io};

use openraft::storage::{RaftLogReader as _, RaftLogStorage as _};
use orca_model::collections::{SortedMap, SortedSet};
use orca_model::command::Entry;
use orca_model::time::Timestamp;
use serde::{Deserialize, Serialize};
use tokio::sync::oneshot;
use tracing::warn;

use super::codec::{self, Identity, LogId, Payload};
use super::fence::{FLOORS_FILE, RETIRED_FILE, next_epoch};
use super::log::Log;
use super::{Change, Peer, RaftId, wait_until_released};
use crate::store::{FILE_NAME, OpenError, RecordKey, Store, StoreError};

/// The file that exists beside the store from a confirmed `orca recover` until the store is rebuilt. It contains a
/// [`RecoveryRequest`].
pub(super) const RECOVER_FILE: &str = "recover";

/// How long `orca recover` waits, and its request is valid. It covers the longest pause before the control plane is
/// reopened, and the copy of the store.
pub const REBUILD_TIMEOUT: Duration = Duration::from_secs(60);

const STAGING_DIR: &str = "staging";

/// A saved request of `orca recover` to rebuild the store at the next start.
#[derive(Debug, Serialize, Deserialize)]
pub(super) struct RecoveryRequest {
    /// The new ID of this server.
    pub id: RaftId,
    /// The dropped servers stay as learners, so that the leader contacts them and they discard their stores.
    pub nodes: SortedMap<RaftId, Peer>,
    /// The event that records the recovery. Its timestamp is the time of the request.
    pub event: Entry,
    /// The kernel's boot ID when the request was written. After a reboot, the clock does not prove the age of the request.
    #[serde(default)]
    pub boot: String,
}

pub(super) fn boot_id() -> String {
    fs::read_to_string("/proc/sys/kernel/random/boot_id").unwrap_or_default()
}

#[derive(Debug, thiserror::Error)]
pub enum ReplaceError {
    #[error(transparent)]
    Open(#[from] OpenError),
    #[error(transparent)]
    Store(#[from] StoreError),
    #[error(transparent)]
    Io(#[from] io::Error),
}

/// Installs an empty store with this identity. Returns the new path of the old store, if there was one.
pub async fn install_empty_store(
    dir: &Path,
    identity: &Identity,
    now: Timestamp,
) -> Result<Option<PathBuf>, ReplaceError> {
    let store = Store::open(&create_staging_dir(dir)?)?;
    let saved = store.save(RecordKey::Identity, codec::encode(identity)).await;
    close(store).await;
    saved?;
    Ok(install(dir, now)?)
}

/// Rebuilds the store if `orca recover` has requested it. Returns the new path of the old store in that case.
/// An expired request is deleted, because the quorum may have returned. `now` is the time of the monotonic clock.
pub async fn recover_if_requested(dir: &Path, cluster: &str, now: Timestamp) -> Result<Option<PathBuf>, ReplaceError> {
    let request: RecoveryRequest = match fs::read(dir.join(RECOVER_FILE)) {
        Ok(bytes) => serde_json::from_slice(&bytes).map_err(io::Error::from)?,
        Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(None),
        Err(error) => return Err(error.into()),
    };

    let started = Instant::now();
    let requested_at = request.event.at;
    let is_same_boot = request.boot == boot_id();
    let is_valid =
        || is_same_boot && requested_at <= now && now.since(requested_at) + started.elapsed() < REBUILD_TIMEOUT;
    if !is_valid() {
        return discard_order(dir);
    }

    let staging = create_staging_dir(dir)?;
    fs::copy(dir.join(FILE_NAME), staging.join(FILE_NAME))?;
    let store = Store::open(&staging)?;
    let rebuilt = rebuild(&store, cluster, request).await;
    close(store).await;
    rebuilt?;

    if !is_valid() {
        return discard_order(dir);
    }
    Ok(install(dir, now)?)
}

fn discard_order(dir: &Path) -> Result<Option<PathBuf>, ReplaceError> {
    let order_path = dir.join(RECOVER_FILE);
    fs::remove_file(&order_path)?;
    warn!("the request of `orca recover` has expired; run the command again if the cluster still has no quorum");
    allow_missing(fs::remove_dir_all(dir.join(STAGING_DIR)))?;
    orca_files::sync_parent(&order_path)?;
    Ok(None)
}

/// Appends the new membership in the next epoch and commits the whole log: its tail may have been acknowledged to
/// clients, although this server never learned that.
async fn rebuild(store: &Store, cluster: &str, request: RecoveryRequest) -> Result<(), ReplaceError> {
    let RecoveryRequest { id, nodes, event, .. } = request;
    let mut log = Log::new(store.clone());
    let last = log.get_log_state().await?.last_log_id.map(LogId::from);
    let last = last.ok_or_else(|| io::Error::other("the log is empty"))?;
    let vote_term = log.read_vote().await?.map_or(0, |vote| vote.leader_id.term);
    let term = next_epoch(vote_term.max(last.term));

    store.save(RecordKey::Identity, codec::encode(&Identity { cluster: cluster.to_owned(), id })).await?;
    store.save(RecordKey::Vote, codec::encode(&codec::Vote { term, node: id, committed: false })).await?;

    let membership = codec::Membership { voters: vec![SortedSet::from([id])], nodes };
    let end = LogId { term, index: last.index + 2 };
    let entries = vec![
        encode_entry(term, last.index + 1, Payload::Membership(membership)),
        encode_entry(term, end.index, Payload::Change(Change::from(event))),
    ];

    let (done, flushed) = oneshot::channel();
    store.append(entries, move |result| drop(done.send(result))).await?;
    flushed.await.unwrap_or(Err(StoreError::Closed))?;
    Ok(store.save(RecordKey::Committed, codec::encode(&codec::Committed(Some(end)))).await?)
}

fn encode_entry(term: u64, index: u64, payload: Payload) -> (u64, Vec<u8>) {
    (index, codec::encode(&codec::Entry { term, index, payload }))
}

/// Creates an empty directory for the new store.
fn create_staging_dir(dir: &Path) -> io::Result<PathBuf> {
    use std::os::unix::fs::DirBuilderExt as _;

    let staging = dir.join(STAGING_DIR);
    allow_missing(fs::remove_dir_all(&staging))?;
    fs::DirBuilder::new().recursive(true).mode(0o700).create(&staging)?;
    Ok(staging)
}

async fn close(store: Store) {
    let failures = store.failures();
    drop(store);
    wait_until_released(failures).await;
}

/// Moves the staged store into place. Returns the new path of the old store, if there was one.
fn install(dir: &Path, now: Timestamp) -> io::Result<Option<PathBuf>> {
    let current = dir.join(FILE_NAME);
    let staging = dir.join(STAGING_DIR);
    let old_store = current.try_exists()?.then(|| dir.join(format!("{FILE_NAME}.old-{}", now.0)));
    if let Some(old_store) = &old_store {
        fs::hard_link(&current, old_store)?;
    }

    remove_floors(dir)?;
    fs::rename(staging.join(FILE_NAME), &current)?;
    // The old store must not return after a power cut without its markers.
    orca_files::sync_parent(&current)?;

    allow_missing(fs::remove_file(dir.join(RETIRED_FILE)))?;
    allow_missing(fs::remove_file(dir.join(RECOVER_FILE)))?;
    fs::remove_dir_all(staging)?;
    orca_files::sync_parent(&current)?;
    Ok(old_store)
}

pub(super) fn remove_floors(dir: &Path) -> io::Result<()> {
    allow_missing(fs::remove_file(dir.join(FLOORS_FILE)))
}

fn allow_missing(result: io::Result<()>) -> io::Result<()> {
    result.or_else(|error| if error.kind() == io::ErrorKind::NotFound { Ok(()) } else { Err(error) })
}
