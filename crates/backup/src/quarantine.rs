//! The files that a repair has set aside. A snapshot may be there only because the repository was incomplete for a while,
//! so [retention](crate::retention) keeps its data, and a later repair can return it.

use bytes::Bytes;
use rustic_core::jiff::Timestamp;
use rustic_core::repofile::SnapshotFile;
use rustic_core::{FileType, Id, RusticResult};

use crate::codec::Cipher;
use crate::corruption::decode_file;
use crate::store::{self, Store};
use crate::tags::{PARTIAL_TAG, SALVAGED_TAG};

/// A file that is set aside keeps its path below this directory.
const DIRECTORY: &str = "orca/quarantine";
/// Has a file for each quarantined snapshot, which contains the time of the repair.
const TIME_DIRECTORY: &str = "orca/quarantine/times";

pub struct QuarantinedSnapshot {
    /// Absent if the file is corrupt, or if the snapshot is a temporary or salvaged one.
    pub backup: Option<SnapshotFile>,
    pub quarantined_at: Timestamp,
}

/// Moves a file of the repository into the quarantine.
pub fn add_file(store: &dyn Store, path: &str) -> RusticResult<()> {
    move_file(store, path, &quarantine_path(path))
}

/// Reads the snapshots, and records the current time for those that have none. The caller holds the exclusive lock.
pub fn load_snapshots(store: &dyn Store, cipher: &Cipher) -> RusticResult<Vec<QuarantinedSnapshot>> {
    let mut snapshots = Vec::new();
    for (id, _) in store.list_files(&quarantine_path(FileType::Snapshot.dirname()))? {
        let backup = read_backup(store, cipher, id)?;
        snapshots.push(QuarantinedSnapshot { backup, quarantined_at: read_or_record_time(store, &id)? });
    }
    Ok(snapshots)
}

/// The backups whose snapshot files are intact.
pub fn read_backups(store: &dyn Store, cipher: &Cipher) -> RusticResult<Vec<SnapshotFile>> {
    let files = store.list_files(&quarantine_path(FileType::Snapshot.dirname()))?;
    files.into_iter().filter_map(|(id, _)| read_backup(store, cipher, id).transpose()).collect()
}

fn read_backup(store: &dyn Store, cipher: &Cipher, id: Id) -> RusticResult<Option<SnapshotFile>> {
    let content = store.read_file(&quarantine_path(&store::path(FileType::Snapshot, &id)))?.unwrap_or_default();
    Ok(decode_file::<SnapshotFile>(cipher, &id, &content)
        .ok()
        .filter(|snapshot| !snapshot.tags.contains(PARTIAL_TAG) && !snapshot.tags.contains(SALVAGED_TAG))
        .map(|snapshot| SnapshotFile { id: id.into(), ..snapshot }))
}

/// Moves a snapshot back into the repository.
pub fn recover_snapshot(store: &dyn Store, id: &Id) -> RusticResult<()> {
    let path = store::path(FileType::Snapshot, id);
    store.remove_file(&store::file_path(TIME_DIRECTORY, id))?;
    move_file(store, &quarantine_path(&path), &path)
}

pub fn delete_snapshot(store: &dyn Store, id: &Id) -> RusticResult<()> {
    store.remove_file(&quarantine_path(&store::path(FileType::Snapshot, id)))?;
    store.remove_file(&store::file_path(TIME_DIRECTORY, id))
}

fn read_or_record_time(store: &dyn Store, id: &Id) -> RusticResult<Timestamp> {
    let path = store::file_path(TIME_DIRECTORY, id);
    let content = store.read_file(&path)?.unwrap_or_default();
    if let Some(time) = str::from_utf8(&content).ok().and_then(|text| text.parse::<Timestamp>().ok()) {
        return Ok(time);
    }

    let now = Timestamp::now();
    store.write_file(&path, Bytes::from(now.to_string()))?;
    Ok(now)
}

fn quarantine_path(path: &str) -> String {
    format!("{DIRECTORY}/{path}")
}

fn move_file(store: &dyn Store, from: &str, to: &str) -> RusticResult<()> {
    if let Some(content) = store.read_file(from)? {
        store.write_file(to, content)?;
        store.remove_file(from)?;
    }
    Ok(())
}
