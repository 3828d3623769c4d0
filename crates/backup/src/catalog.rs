//! Compares a repository's index with its packs, and determines the blobs that can be read despite bad files.

use std::collections::{BTreeMap, BTreeSet};

use bytes::Bytes;
use orca_model::backup::repository::{BadFile, FileProblem};
use rustic_core::repofile::IndexFile;
use rustic_core::{FileType, Id, RusticResult};

use crate::codec::{Cipher, hash};
use crate::corruption::{self, StoredPacks, bad_file};
use crate::pack::{self, Blob, Pack};
use crate::store::{self, Store};

/// The content of all index files, and the known state of all packs.
pub struct Catalog<'a> {
    store: &'a dyn Store,
    cipher: &'a Cipher,
    /// The intact index files.
    pub index_files: Vec<Id>,
    pub bad_index_files: Vec<BadFile>,
    pub indexed: BTreeMap<Id, Pack>,
    /// Whether several index files list one pack, as after an interrupted repair.
    pub has_duplicates: bool,
    /// Packs that a later prune deletes.
    expiring: BTreeSet<Id>,
    pub stored: StoredPacks,
    /// The problems of the packs that this process has read and found to be bad.
    pub verified_problems: BTreeMap<Id, FileProblem>,
}

/// A pack that was read completely.
pub struct PackContent {
    pub content: Bytes,
    pub intact_blobs: Vec<Blob>,
    /// Whether the whole file is as it was written.
    pub is_intact: bool,
}

impl<'a> Catalog<'a> {
    pub fn load(store: &'a dyn Store, cipher: &'a Cipher) -> RusticResult<Catalog<'a>> {
        let mut index_files = Vec::new();
        let mut indexed = BTreeMap::new();
        let mut has_duplicates = false;
        let mut expiring = BTreeSet::new();
        let ids = store.list(FileType::Index)?;
        let bad_index_files = corruption::read_files(store, cipher, FileType::Index, ids, |id, file: IndexFile| {
            index_files.push(id);
            expiring.extend(file.packs_to_delete.iter().map(|pack| *pack.id));
            for pack in file.packs.iter().map(Pack::from) {
                has_duplicates |= indexed.insert(pack.id, pack).is_some();
            }
        })?;

        // A pack is written before its index file. In the other order, a concurrent backup's packs could appear lost.
        let stored = StoredPacks::list(store)?;
        let verified_problems = BTreeMap::new();
        Ok(Catalog {
            store,
            cipher,
            index_files,
            bad_index_files,
            indexed,
            has_duplicates,
            expiring,
            stored,
            verified_problems,
        })
    }

    /// The index files and packs that are known to be bad.
    pub fn bad_files(&self) -> Vec<BadFile> {
        let packs: BTreeSet<&Id> = self.indexed.keys().chain(self.stored.sizes.keys()).collect();
        let bad_packs = packs.into_iter().filter_map(|id| Some(bad_file(FileType::Pack, id, self.problem(id)?)));
        bad_packs.chain(self.bad_index_files.iter().cloned()).collect()
    }

    /// The packs that were removed before a prune could delete them. No backup needs them, but a prune may read them.
    pub fn missing_expiring_packs(&self) -> Vec<BadFile> {
        let missing = self.expiring.iter().filter(|id| !self.stored.sizes.contains_key(*id));
        let unindexed = missing.filter(|id| !self.indexed.contains_key(*id));
        unindexed.map(|id| bad_file(FileType::Pack, id, FileProblem::Missing)).collect()
    }

    fn problem(&self, id: &Id) -> Option<FileProblem> {
        let recorded_problem = match self.indexed.get(id) {
            Some(pack) => self.stored.problem(id, pack.size),
            None => self.stored.marked.contains(id).then_some(FileProblem::Corrupt),
        };
        self.verified_problems.get(id).cloned().or(recorded_problem)
    }

    /// The packs that no index file mentions: their index file is lost, or their backup has not finished.
    pub fn unindexed_packs(&self) -> impl Iterator<Item = &Id> {
        self.stored.sizes.keys().filter(|id| !self.indexed.contains_key(*id) && !self.expiring.contains(*id))
    }

    /// The packs from which a restore can read. A bad pack has only its intact blobs, so that a reader never chooses a
    /// corrupt copy over a good one.
    pub fn readable_packs(&self) -> RusticResult<Vec<Pack>> {
        let mut packs = Vec::new();
        for id in self.indexed.keys().chain(self.unindexed_packs()) {
            let Some(&size) = self.stored.sizes.get(id) else { continue };
            let blobs = match (self.problem(id), self.indexed.get(id)) {
                (None, Some(pack)) => pack.blobs.clone(),
                (None, None) => {
                    let header = self.tolerate_read_error(pack::read_header(self.store, self.cipher, id, size))?;
                    header.ok().flatten().unwrap_or_default()
                }
                (Some(_), _) => self.read_pack(id)?.map(|pack| pack.intact_blobs).unwrap_or_default(),
            };
            packs.push(Pack { id: *id, blobs, size, written_at: None });
        }

        packs.retain(|pack| !pack.blobs.is_empty());
        Ok(packs)
    }

    /// Reads a pack, and marks it in the repository if its content is wrong. Returns its blobs if it is intact.
    pub fn verify_pack(&mut self, id: &Id) -> RusticResult<Option<Vec<Blob>>> {
        let problem = match self.read_pack(id)? {
            Ok(pack) if pack.is_intact => return Ok(Some(pack.intact_blobs)),
            Ok(_) => FileProblem::Corrupt,
            Err(problem) => problem,
        };

        // A read error may be temporary, but a marker lasts until the next repair.
        if problem == FileProblem::Corrupt && self.stored.marked.insert(*id) {
            corruption::mark_pack(self.store, id);
        }
        self.verified_problems.insert(*id, problem);
        Ok(None)
    }

    /// Reads a pack and verifies each of its blobs. The index locates them if the header is corrupt.
    pub fn read_pack(&self, id: &Id) -> RusticResult<Result<PackContent, FileProblem>> {
        let content = self.tolerate_read_error(self.store.read_full(FileType::Pack, id))?;
        Ok(content.map(|content| {
            let header = pack::find_header(self.cipher, &content);
            let header_length = header.as_ref().map(Vec::len);

            let mut blobs = header.or_else(|| Some(self.indexed.get(id)?.blobs.clone())).unwrap_or_default();
            blobs.retain(|blob| blob.decode(self.cipher, &content).is_some());

            let is_intact = header_length == Some(blobs.len()) && hash(&content) == *id;
            PackContent { content, intact_blobs: blobs, is_intact }
        }))
    }

    /// Attributes a failed read to its file, unless the whole repository is unreachable.
    fn tolerate_read_error<T>(&self, result: RusticResult<T>) -> RusticResult<Result<T, FileProblem>> {
        if result.is_err() {
            self.store.list(FileType::Key)?;
        }
        Ok(result.map_err(|error| FileProblem::Unreadable(store::access_failure(&error))))
    }
}
