//! Reads a repository's files so that a bad one affects only what needs it, and remembers the packs that are corrupt.
//!
//! A backup does not read the packs that it reuses. Any process that finds a corrupt pack therefore writes a marker into
//! the repository, where every later backup on every node sees it. Only the marker's name matters. restic ignores it.

use std::collections::{BTreeSet, HashMap};
use std::thread;

use bytes::Bytes;
use orca_model::backup::repository::{BadFile, FileProblem, REPAIR_ADVICE};
use orca_model::collections::StableSort as _;
use rustic_core::repofile::SnapshotFile;
use rustic_core::{FileType, Id, RusticResult};
use serde::de::DeserializeOwned;

use crate::codec::{Cipher, hash};
use crate::progress::send_warning;
use crate::store::{self, Store};

const MARKER_DIRECTORY: &str = "orca/corrupt";
/// Attempts to read all files of a type while other processes replace some.
const LISTINGS_MAX: usize = 5;
/// Hides the latency of a remote server, and limits the number of files in memory.
const PARALLEL_READS_MAX: usize = 4;

/// The snapshots of a repository, including those of other programs.
pub struct SnapshotListing {
    pub snapshots: Vec<SnapshotFile>,
    pub bad_files: Vec<BadFile>,
}

/// The pack files that exist, and those that are known to be corrupt.
pub struct StoredPacks {
    pub sizes: HashMap<Id, u32>,
    pub marked: BTreeSet<Id>,
}

impl SnapshotListing {
    pub fn read(store: &dyn Store, cipher: &Cipher) -> RusticResult<SnapshotListing> {
        SnapshotListing::read_these(store, cipher, store.list(FileType::Snapshot)?)
    }

    pub fn read_these(store: &dyn Store, cipher: &Cipher, ids: Vec<Id>) -> RusticResult<SnapshotListing> {
        let mut snapshots = Vec::new();
        let bad_files = read_files(store, cipher, FileType::Snapshot, ids, |id, snapshot: SnapshotFile| {
            snapshots.push(SnapshotFile { id: id.into(), ..snapshot });
        })?;
        Ok(SnapshotListing { snapshots, bad_files })
    }
}

impl StoredPacks {
    pub fn list(store: &dyn Store) -> RusticResult<StoredPacks> {
        let sizes = store.list_with_size(FileType::Pack)?.into_iter().collect();
        let marked = store.list_files(MARKER_DIRECTORY)?.into_iter().map(|(id, _)| id).collect();
        Ok(StoredPacks { sizes, marked })
    }

    /// The known problem of a pack for which the index expects this size.
    pub fn problem(&self, id: &Id, expected_size: u32) -> Option<FileProblem> {
        match self.sizes.get(id) {
            None => Some(FileProblem::Missing),
            Some(size) => (*size != expected_size || self.marked.contains(id)).then_some(FileProblem::Corrupt),
        }
    }
}

/// Keeps later backups from depending on the pack. A failure is only a warning, because the caller has a more important
/// error to report.
pub fn mark_pack(store: &dyn Store, id: &Id) {
    let path = store::path(FileType::Pack, id);
    if let Err(error) = store.write_file(&store::file_path(MARKER_DIRECTORY, id), Bytes::from(path.clone())) {
        let reason = store::short_message(&error);
        send_warning(format!("new backups may still depend on the corrupt file {path}: {reason}; {REPAIR_ADVICE}"));
    }
}

pub fn unmark_pack(store: &dyn Store, id: &Id) -> RusticResult<()> {
    store.remove_file(&store::file_path(MARKER_DIRECTORY, id))
}

pub fn bad_file(file_type: FileType, id: &Id, problem: FileProblem) -> BadFile {
    BadFile { path: store::path(file_type, id), problem }
}

/// Reports that the job continues without a file.
pub fn warn_about(file: &BadFile) {
    let consequence =
        if file.snapshot_id().is_some() { "; this backup is skipped, and it may be the newest" } else { "" };
    send_warning(format!("the repository has a bad file: {file}{consequence}; {REPAIR_ADVICE}"));
}

/// Passes each of these snapshot or index files to `visit`, and returns the bad ones. If another process has removed a
/// file since the listing, the files that it may have written instead are read too.
pub fn read_files<T: DeserializeOwned>(
    store: &dyn Store,
    cipher: &Cipher,
    file_type: FileType,
    mut ids: Vec<Id>,
    mut visit: impl FnMut(Id, T),
) -> RusticResult<Vec<BadFile>> {
    let mut attempted = BTreeSet::new();
    let mut bad_files = Vec::new();
    for _ in 0..LISTINGS_MAX {
        ids.retain(|id| attempted.insert(*id));
        let mut read_errors = Vec::new();
        for batch in ids.chunks(PARALLEL_READS_MAX) {
            for (id, content) in batch.iter().zip(read_in_parallel(store, file_type, batch)) {
                match content.map(|content| decode_file(cipher, id, &content)) {
                    Ok(Ok(file)) => visit(*id, file),
                    Ok(Err(problem)) => bad_files.push(bad_file(file_type, id, problem)),
                    Err(error) => read_errors.push((*id, error)),
                }
            }
        }
        if read_errors.is_empty() {
            break;
        }

        // This fails if the whole repository is unreachable.
        ids = store.list(file_type)?;
        for (id, error) in read_errors.iter().filter(|(id, _)| ids.contains(id)) {
            bad_files.push(bad_file(file_type, id, FileProblem::Unreadable(store::access_failure(error))));
        }
    }

    bad_files.stable_sort();
    Ok(bad_files)
}

/// Decodes a file whose name is the hash of its content.
pub fn decode_file<T: DeserializeOwned>(cipher: &Cipher, id: &Id, content: &[u8]) -> Result<T, FileProblem> {
    if hash(content) != *id {
        return Err(FileProblem::Corrupt);
    }

    let json = cipher.decode_file(content).map_err(|_| FileProblem::Corrupt)?;
    // An authentic file is not corrupt. It may be from a newer program.
    serde_json::from_slice(&json).map_err(|error| FileProblem::Unreadable(format!("unknown format: {error}")))
}

fn read_in_parallel(store: &dyn Store, file_type: FileType, ids: &[Id]) -> Vec<RusticResult<Bytes>> {
    thread::scope(|scope| {
        let readers = Vec::from_iter(ids.iter().map(|id| scope.spawn(move || store.read_full(file_type, id))));
        readers
            .into_iter()
            .map(|reader| reader.join().unwrap_or_else(|panic| std::panic::resume_unwind(panic)))
            .collect()
    })
}
