//! A node's copy of the repository's snapshot files, with which a listing reads only the new ones. A snapshot file never
//! changes, because its name is the hash of its content.
//!
//! The copy is one file, encrypted with the repository's key. It is ignored if it cannot be read, for example because it
//! belongs to another repository. A file whose size or version has changed is read again. The copy still hides corruption
//! that changes neither, so a restore reads the file that it uses from the repository, and checks, repairs and deletions
//! read all.

use std::collections::{HashMap, HashSet};
use std::path::Path;

use rustic_core::repofile::SnapshotFile;
use rustic_core::{FileType, Id, RusticResult};

use crate::codec::{Cipher, Encoder};
use crate::corruption::SnapshotListing;
use crate::store::Store;

const COMPRESSION_LEVEL: i32 = 1;

/// The size and the [version](crate::store::ListedFile::version) of a snapshot's file, and its content.
type Entry = ((u32, String), SnapshotFile);

/// Lists the snapshots, and updates the copy at `path`.
pub fn list(store: &dyn Store, cipher: &Cipher, path: &Path) -> RusticResult<SnapshotListing> {
    let files = store.list_directory(FileType::Snapshot.dirname())?;
    let listed: HashMap<Id, _> = files.into_iter().map(|file| (file.id, (file.size, file.version))).collect();
    let mut entries = read(cipher, path).unwrap_or_default();
    let stored_count = entries.len();
    entries.retain(|(metadata, snapshot)| listed.get(&snapshot.id) == Some(metadata));

    let mut unknown: HashSet<Id> = listed.keys().copied().collect();
    for (_, snapshot) in &entries {
        unknown.remove(&snapshot.id);
    }
    let SnapshotListing { snapshots: new, bad_files } =
        SnapshotListing::read_these(store, cipher, unknown.iter().copied().collect())?;

    // If a file was removed meanwhile, all files have been listed and read again.
    let has_changed = entries.len() != stored_count || !new.is_empty();
    let new = new.into_iter().filter(|snapshot| unknown.contains(&snapshot.id) || !listed.contains_key(&snapshot.id));
    entries.extend(new.map(|snapshot| (listed.get(&snapshot.id).cloned().unwrap_or_default(), snapshot)));
    if has_changed {
        let content = Encoder::new(cipher.clone(), Some(COMPRESSION_LEVEL))?.encode_file(&entries)?;
        // The next listing is only slower without the copy, and a full disk must not prevent a backup.
        let _ = orca_files::replace(path, orca_files::PRIVATE, &content);
    }

    Ok(SnapshotListing { snapshots: entries.into_iter().map(|(_, snapshot)| snapshot).collect(), bad_files })
}

fn read(cipher: &Cipher, path: &Path) -> Option<Vec<Entry>> {
    let json = cipher.decode_file(&std::fs::read(path).ok()?).ok()?;
    serde_json::from_slice(&json).ok()
}
