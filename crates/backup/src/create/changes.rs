//! Finds out whether a service has rewritten or deleted files while its volume was read without a pause. A database in
//! such a copy can be corrupt. Files that were only added or appended to, such as uploads and logs, are as they were at
//! some moment, and do not count.

use std::collections::HashMap;
use std::hash::{BuildHasher as _, RandomState};
use std::io::Read as _;
use std::path::Path;
use std::sync::Arc;

use rustic_core::jiff::Timestamp;
use rustic_core::repofile::Node;
use rustic_core::{ReadSource as _, ReadSourceEntry, ReadSourceOpen as _};

use crate::archive::Archiver;
use crate::first_pass::FirstPassFiles;
use crate::source::{UnopenedFile, Volume};

/// One volume, from before its first file is read until all volumes of its set have been read.
pub struct LiveRead {
    volume: Volume,
    first_pass: Arc<FirstPassFiles>,
    /// Paths and lists of chunks are hashed, so that a file takes little memory.
    hasher: RandomState,
    /// The files at the start.
    listed: HashMap<u64, ListedFile>,
    stored: HashMap<u64, StoredFile>,
}

struct ListedFile {
    inode: u64,
    size: u64,
    modified: Option<Timestamp>,
}

struct StoredFile {
    size: u64,
    chunks: u64,
}

impl LiveRead {
    pub fn start(volume: Volume, first_pass: Arc<FirstPassFiles>) -> LiveRead {
        let hasher = RandomState::new();
        let listed = files_of(&volume).map(|ReadSourceEntry { path, node, .. }| {
            let file = ListedFile { inode: node.meta.inode, size: node.meta.size, modified: node.meta.mtime };
            (hasher.hash_one(path), file)
        });
        LiveRead { listed: listed.collect(), stored: HashMap::new(), volume, first_pass, hasher }
    }

    /// Records a file of the snapshot.
    pub fn record(&mut self, path: &Path, node: &Node) {
        let chunks = self.hasher.hash_one(node.content.as_deref().unwrap_or_default());
        self.stored.insert(self.hasher.hash_one(path), StoredFile { size: node.meta.size, chunks });
    }

    pub fn has_rewritten_or_deleted_files(mut self, archiver: &Archiver) -> bool {
        for entry in files_of(&self.volume) {
            let key = self.hasher.hash_one(&entry.path);
            let is_rewritten = self.listed.remove(&key).is_some_and(|listed| listed.is_rewritten_as(&entry.node));
            // The size does not show a file that was both rewritten and extended.
            let stored = self.stored.get(&key).filter(|_| self.first_pass.is_changed(&entry));
            if is_rewritten || stored.is_some_and(|stored| !self.starts_with(entry, stored, archiver)) {
                return true;
            }
        }
        !self.listed.is_empty()
    }

    fn starts_with(&self, entry: ReadSourceEntry<UnopenedFile>, stored: &StoredFile, archiver: &Archiver) -> bool {
        let file = entry.open.and_then(|file| file.open().ok());
        let chunks = file.and_then(|file| archiver.chunk_ids(&mut file.take(stored.size)).ok());
        chunks.is_some_and(|chunks| self.hasher.hash_one(chunks.as_slice()) == stored.chunks)
    }
}

impl ListedFile {
    /// An empty file, such as a lock or a heartbeat, has no content to rewrite.
    fn is_rewritten_as(&self, node: &Node) -> bool {
        let meta = &node.meta;
        let is_written_in_place = meta.size == self.size && meta.mtime != self.modified;
        self.size > 0 && (meta.inode != self.inode || meta.size < self.size || is_written_in_place)
    }
}

fn files_of(volume: &Volume) -> impl Iterator<Item = ReadSourceEntry<UnopenedFile>> + use<> {
    volume.entries().flatten().filter(|entry| entry.node.is_file())
}
