//! The index of a restic repository, which maps blobs to the pack files that contain them. A backup refers to indexed
//! blobs instead of storing them again.
//!
//! The blobs of a pack that is missing or [known to be corrupt](crate::corruption), and those of a bad index file, count
//! as absent, so the backup stores them again. Every pack that the backup refers to is recorded, and checked once more
//! before the snapshot is written.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::{Duration, Instant};

use orca_model::backup::repository::FileProblem;
use rustic_core::repofile::{BlobType, IndexFile, IndexPack};
use rustic_core::{ErrorKind, FileType, Id, RusticError, RusticResult};

use crate::codec::{Cipher, Encoder, hash};
use crate::corruption::{self, StoredPacks, bad_file, warn_about};
use crate::pack::{Extent, NewIndexFile, Pack};
use crate::progress::send_warning;
use crate::store::{self, Store};

/// An index file is written at least this often, because a backup reuses only the indexed packs of an interrupted one.
const UNSAVED_AGE_MAX: Duration = Duration::from_secs(5 * 60);

pub struct Index {
    store: Arc<dyn Store>,
    cipher: Cipher,
    /// The index files that were read or written.
    files: BTreeSet<Id>,
    packs: Vec<PackState>,
    /// For each data blob, the position of its pack in `packs`.
    data_blobs: BTreeMap<Id, u32>,
    tree_blobs: BTreeMap<Id, (u32, Extent)>,
    /// The listed packs that are missing or corrupt.
    bad_packs: BTreeSet<Id>,
    unsaved_index_file: NewIndexFile,
    saved_at: Instant,
}

struct PackState {
    id: Id,
    size: u32,
    is_referenced: bool,
    /// Whether this backup has written the pack, or read all of it.
    is_verified: bool,
}

impl Index {
    pub fn load(store: Arc<dyn Store>, cipher: Cipher) -> RusticResult<Index> {
        // A pack is written before its index file. In the other order, a concurrent backup's packs could appear lost.
        let files = store.list(FileType::Index)?;
        let stored = StoredPacks::list(&*store)?;
        let mut index = Index {
            store: store.clone(),
            cipher: cipher.clone(),
            files: BTreeSet::new(),
            packs: Vec::new(),
            data_blobs: BTreeMap::new(),
            tree_blobs: BTreeMap::new(),
            bad_packs: BTreeSet::new(),
            unsaved_index_file: NewIndexFile::default(),
            saved_at: Instant::now(),
        };

        let bad_files = corruption::read_files(&*store, &cipher, FileType::Index, files, |id, file: IndexFile| {
            index.files.insert(id);
            for pack in file.packs.iter().map(Pack::from) {
                match stored.problem(&pack.id, pack.size) {
                    None => index.insert(&pack, false),
                    Some(problem) => index.add_bad_pack(pack.id, problem),
                }
            }
        })?;

        bad_files.iter().for_each(warn_about);
        Ok(index)
    }

    /// Records that the backup needs this blob. Returns false if it has to be stored.
    pub fn reference(&mut self, kind: BlobType, id: &Id) -> bool {
        let pack = match kind {
            BlobType::Data => self.data_blobs.get(id).copied(),
            BlobType::Tree => self.locate_tree(id).map(|(pack, _)| pack),
        };
        pack.map(|pack| self.packs[pack as usize].is_referenced = true).is_some()
    }

    /// The content of a tree, or `None` if it is absent, corrupt or unreadable.
    pub fn read_tree(&mut self, id: &Id) -> Option<Vec<u8>> {
        let (pack, extent) = self.locate_tree(id)?;
        let pack = self.packs[pack as usize].id;
        let message = self.store.read_partial(FileType::Pack, &pack, false, extent.offset, extent.length).ok()?;
        self.cipher.decode_blob(&message, extent.uncompressed_length).ok()
    }

    /// The position of a tree in an intact pack. The whole pack is verified before its first use: if a later read found
    /// it corrupt, the backup would already depend on it.
    fn locate_tree(&mut self, id: &Id) -> Option<(u32, Extent)> {
        let &(position, extent) = self.tree_blobs.get(id)?;
        let pack = &mut self.packs[position as usize];
        if std::mem::replace(&mut pack.is_verified, true) {
            return Some((position, extent));
        }

        let pack_id = pack.id;
        match self.store.read_full(FileType::Pack, &pack_id) {
            Ok(content) if hash(&content) == pack_id => return Some((position, extent)),
            Ok(_) => {
                corruption::mark_pack(&*self.store, &pack_id);
                self.add_bad_pack(pack_id, FileProblem::Corrupt);
            }
            // The pack may be intact, so it gets no marker and stays in the index files. Only this backup avoids it.
            Err(error) => send_warning(format!("{}; this backup does not use it", store::short_message(&error))),
        }

        self.tree_blobs.retain(|_, (other, _)| *other != position);
        self.data_blobs.retain(|_, other| *other != position);
        None
    }

    /// Adds a pack that this backup has uploaded.
    pub fn add(&mut self, pack: Pack, encoder: &mut Encoder) -> RusticResult<()> {
        self.insert(&pack, true);
        self.unsaved_index_file.packs.push(pack);
        if self.unsaved_index_file.is_full() || self.saved_at.elapsed() >= UNSAVED_AGE_MAX {
            self.save(encoder)?;
        }
        Ok(())
    }

    /// Writes an index file for the packs that were added.
    pub fn save(&mut self, encoder: &mut Encoder) -> RusticResult<()> {
        if !self.unsaved_index_file.packs.is_empty() {
            self.write(encoder.encode_file(&self.unsaved_index_file)?)?;
            self.unsaved_index_file.packs.clear();
        }
        self.saved_at = Instant::now();
        Ok(())
    }

    /// Removes the blobs of bad packs from the index files if another pack has them. restic could otherwise choose the bad
    /// copy. The other blobs stay listed, because older snapshots may need them.
    pub fn unlist_replaced_blobs(&mut self, encoder: &mut Encoder) -> RusticResult<()> {
        if self.bad_packs.is_empty() {
            return Ok(());
        }

        let mut outdated_files = Vec::new();
        self.read_current_files(|id, mut file| {
            let unlisted_count: usize = file.packs.iter_mut().map(|pack| self.remove_replaced_blobs(pack)).sum();
            file.packs.retain(|pack| !pack.blobs.is_empty());
            if unlisted_count > 0 {
                outdated_files.push((id, file));
            }
        })?;

        for (id, file) in outdated_files {
            self.write(encoder.encode_file(&file)?)?;
            self.store.remove(FileType::Index, &id, false)?;
            self.files.remove(&id);
        }
        Ok(())
    }

    /// Returns the number of blobs that were removed.
    fn remove_replaced_blobs(&self, pack: &mut IndexPack) -> usize {
        let count = pack.blobs.len();
        if self.bad_packs.contains(&*pack.id) {
            pack.blobs.retain(|blob| match blob.tpe {
                BlobType::Data => !self.data_blobs.contains_key(&*blob.id),
                BlobType::Tree => !self.tree_blobs.contains_key(&*blob.id),
            });
        }
        count - pack.blobs.len()
    }

    /// Fails unless every referenced pack exists, is listed in an index file, and is not known to be corrupt. Locks do not
    /// ensure this: older versions of Orca and other programs prune without them, and a drill may be running.
    pub fn verify(&self) -> RusticResult<()> {
        let stored = StoredPacks::list(&*self.store)?;
        let mut bad = self.referenced_packs().find_map(|pack| Some((pack.id, stored.problem(&pack.id, pack.size)?)));

        let files: BTreeSet<Id> = self.store.list(FileType::Index)?.into_iter().collect();
        if bad.is_none() && !self.files.is_subset(&files) {
            let mut listed = BTreeSet::new();
            self.read_current_files(|_, file| listed.extend(file.packs.iter().map(|pack| *pack.id)))?;
            let unlisted = self.referenced_packs().find(|pack| !listed.contains(&pack.id));
            bad = unlisted.map(|pack| (pack.id, FileProblem::Missing));
        }

        let Some((pack, problem)) = bad else { return Ok(()) };
        let path = store::path(FileType::Pack, &pack);
        let event = if problem == FileProblem::Missing { "removed from the repository" } else { "found to be corrupt" };
        Err(RusticError::new(
            ErrorKind::Repository,
            format!("{path} was {event} during the backup; run the backup again"),
        ))
    }

    fn referenced_packs(&self) -> impl Iterator<Item = &PackState> {
        self.packs.iter().filter(|pack| pack.is_referenced)
    }

    fn insert(&mut self, pack: &Pack, is_new: bool) {
        let position = u32::try_from(self.packs.len()).expect("memory runs out before 2^32 packs");
        self.packs.push(PackState { id: pack.id, size: pack.size, is_referenced: is_new, is_verified: is_new });
        for blob in &pack.blobs {
            match blob.kind {
                BlobType::Data => _ = self.data_blobs.insert(blob.id, position),
                BlobType::Tree => _ = self.tree_blobs.insert(blob.id, (position, blob.extent)),
            }
        }
    }

    fn add_bad_pack(&mut self, id: Id, problem: FileProblem) {
        warn_about(&bad_file(FileType::Pack, &id, problem));
        self.bad_packs.insert(id);
    }

    /// Bad files are skipped. They were reported when the index was loaded.
    fn read_current_files(&self, visit: impl FnMut(Id, IndexFile)) -> RusticResult<()> {
        let ids = self.store.list(FileType::Index)?;
        corruption::read_files(&*self.store, &self.cipher, FileType::Index, ids, visit).map(drop)
    }

    fn write(&mut self, content: Vec<u8>) -> RusticResult<()> {
        let id = hash(&content);
        self.store.write_bytes(FileType::Index, &id, false, content.into())?;
        self.files.insert(id);
        Ok(())
    }
}
