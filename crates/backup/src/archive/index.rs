//! The index of a restic repository, which maps blobs to the pack files that contain them. A backup refers to indexed
//! blobs instead of storing them again.
//!
//! An index file can list a pack that no longer exists. The blobs of such a pack count as absent, so the backup stores
//! them again. Every pack that the backup refers to is recorded, and checked once more before the snapshot is written.

use std::collections::{BTreeMap, BTreeSet, HashMap};
use std::num::NonZeroU32;
use std::sync::Arc;
use std::time::{Duration, Instant};

use rustic_core::repofile::{BlobType, IndexFile, IndexPack};
use rustic_core::{ErrorKind, FileType, Id, RusticError, RusticResult};
use serde::Serialize;

use crate::codec::{Cipher, Encoder, hash};
use crate::store::{self, Store};

/// An index file is written once this many blobs are pending, because readers hold a whole file in memory.
const UNSAVED_BLOBS_MAX: usize = 30_000;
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
    /// Whether a tree is readable, for the trees that this backup has read or written.
    is_tree_readable: HashMap<Id, bool>,
    /// Pairs of a blob and a missing or truncated pack that is listed for it.
    lost_blobs: BTreeSet<(Id, Id)>,
    /// Missing or truncated packs with a blob that this backup needs. They must be removed from the index files, or a
    /// restore could choose them over the new copy.
    packs_to_unlist: BTreeSet<Id>,
    unsaved_index_file: NewIndexFile,
    saved_at: Instant,
}

struct PackState {
    id: Id,
    size: u32,
    is_referenced: bool,
}

#[derive(Default, Serialize)]
struct NewIndexFile {
    packs: Vec<Pack>,
}

/// A pack as an index file lists it.
#[derive(Serialize)]
pub struct Pack {
    pub id: Id,
    pub blobs: Vec<Blob>,
    #[serde(skip)]
    pub size: u32,
}

#[derive(Serialize)]
pub struct Blob {
    pub id: Id,
    #[serde(rename = "type")]
    pub kind: BlobType,
    #[serde(flatten)]
    pub extent: Extent,
}

/// The position of a blob in its pack.
#[derive(Clone, Copy, Serialize)]
pub struct Extent {
    pub offset: u32,
    pub length: u32,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub uncompressed_length: Option<NonZeroU32>,
}

impl Index {
    pub fn load(store: Arc<dyn Store>, cipher: Cipher) -> RusticResult<Index> {
        // A pack is written before its index file. In the other order, a concurrent backup's packs could appear lost.
        let files: BTreeSet<Id> = store.list(FileType::Index)?.into_iter().collect();
        let sizes = pack_sizes(&*store)?;
        let mut index = Index {
            store,
            cipher,
            files: files.clone(),
            packs: Vec::new(),
            data_blobs: BTreeMap::new(),
            tree_blobs: BTreeMap::new(),
            is_tree_readable: HashMap::new(),
            lost_blobs: BTreeSet::new(),
            packs_to_unlist: BTreeSet::new(),
            unsaved_index_file: NewIndexFile::default(),
            saved_at: Instant::now(),
        };

        for file in &files {
            for pack in index.read(file)?.packs.iter().map(Pack::from) {
                if is_intact(&sizes, &pack.id, pack.size) {
                    index.insert(&pack, false);
                } else {
                    index.lost_blobs.extend(pack.blobs.iter().map(|blob| (blob.id, pack.id)));
                }
            }
        }
        Ok(index)
    }

    /// Records that the backup needs this blob. Returns false if it has to be stored.
    pub fn reference(&mut self, kind: BlobType, id: &Id) -> bool {
        let lost_blobs = self.lost_blobs.range((*id, Id::default())..).take_while(|(blob, _)| blob == id);
        self.packs_to_unlist.extend(lost_blobs.map(|(_, pack)| *pack));
        let pack = match kind {
            BlobType::Data => self.data_blobs.get(id).copied(),
            BlobType::Tree => self.tree_blobs.get(id).map(|(pack, _)| *pack),
        };
        pack.map(|pack| self.packs[pack as usize].is_referenced = true).is_some()
    }

    /// The content of a tree, or `None` if it is absent, corrupt or unreadable.
    pub fn read_tree(&mut self, id: &Id) -> Option<Vec<u8>> {
        let &(pack, extent) = self.tree_blobs.get(id)?;
        let pack = self.packs[pack as usize].id;
        let message = self.store.read_partial(FileType::Pack, &pack, false, extent.offset, extent.length).ok();
        let tree = message.and_then(|message| self.cipher.decode_blob(&message, extent.uncompressed_length).ok());
        self.is_tree_readable.insert(*id, tree.is_some());
        tree
    }

    /// Whether the index lists a tree with this ID that a restore could not read.
    pub fn is_unreadable_tree(&mut self, id: &Id) -> bool {
        match self.is_tree_readable.get(id).copied() {
            Some(is_readable) => !is_readable,
            None => self.tree_blobs.contains_key(id) && self.read_tree(id).is_none(),
        }
    }

    /// Adds a pack that this backup has uploaded.
    pub fn add(&mut self, pack: Pack, encoder: &mut Encoder) -> RusticResult<()> {
        self.insert(&pack, true);
        self.is_tree_readable
            .extend(pack.blobs.iter().filter(|blob| blob.kind == BlobType::Tree).map(|blob| (blob.id, true)));
        self.unsaved_index_file.packs.push(pack);
        let blobs: usize = self.unsaved_index_file.packs.iter().map(|pack| pack.blobs.len()).sum();
        if blobs >= UNSAVED_BLOBS_MAX || self.saved_at.elapsed() >= UNSAVED_AGE_MAX {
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

    /// Removes lost packs from the index files if this backup has stored one of their blobs again.
    pub fn repair(&mut self, encoder: &mut Encoder) -> RusticResult<()> {
        let packs_to_unlist = std::mem::take(&mut self.packs_to_unlist);
        if packs_to_unlist.is_empty() {
            return Ok(());
        }

        for id in self.store.list(FileType::Index)? {
            let mut file = self.read(&id)?;
            let count = file.packs.len();
            file.packs.retain(|pack| !packs_to_unlist.contains(&*pack.id));
            if file.packs.len() < count {
                self.write(encoder.encode_file(&file)?)?;
                self.store.remove(FileType::Index, &id, false)?;
                self.files.remove(&id);
            }
        }

        self.lost_blobs.retain(|(_, pack)| !packs_to_unlist.contains(pack));
        Ok(())
    }

    /// Fails unless every referenced pack exists and is listed in an index file. Locks do not ensure this: older
    /// versions of Orca and other programs prune without them.
    pub fn verify(&self) -> RusticResult<()> {
        let sizes = pack_sizes(&*self.store)?;
        let mut missing = self.referenced_packs().find(|pack| !is_intact(&sizes, &pack.id, pack.size));
        let files: BTreeSet<Id> = self.store.list(FileType::Index)?.into_iter().collect();
        if missing.is_none() && !self.files.is_subset(&files) {
            let mut listed = BTreeSet::new();
            for file in &files {
                listed.extend(self.read(file)?.packs.iter().map(|pack| *pack.id));
            }
            missing = self.referenced_packs().find(|pack| !listed.contains(&pack.id));
        }

        let Some(pack) = missing else { return Ok(()) };
        let path = store::path(FileType::Pack, &pack.id);
        let text = format!("{path} was removed from the repository during the backup; run the backup again");
        Err(RusticError::new(ErrorKind::Repository, text))
    }

    fn referenced_packs(&self) -> impl Iterator<Item = &PackState> {
        self.packs.iter().filter(|pack| pack.is_referenced)
    }

    fn insert(&mut self, pack: &Pack, is_referenced: bool) {
        let position = u32::try_from(self.packs.len()).expect("memory runs out before 2^32 packs");
        self.packs.push(PackState { id: pack.id, size: pack.size, is_referenced });
        for blob in &pack.blobs {
            match blob.kind {
                BlobType::Data => _ = self.data_blobs.insert(blob.id, position),
                BlobType::Tree => _ = self.tree_blobs.insert(blob.id, (position, blob.extent)),
            }
        }
    }

    fn read(&self, id: &Id) -> RusticResult<IndexFile> {
        let json = self.cipher.decode_file(&self.store.read_full(FileType::Index, id)?).ok();
        json.and_then(|json| serde_json::from_slice(&json).ok())
            .ok_or_else(|| store::corruption_error(FileType::Index, id))
    }

    fn write(&mut self, content: Vec<u8>) -> RusticResult<()> {
        let id = hash(&content);
        self.store.write_bytes(FileType::Index, &id, false, content.into())?;
        self.files.insert(id);
        Ok(())
    }
}

impl From<&IndexPack> for Pack {
    fn from(pack: &IndexPack) -> Pack {
        let blobs = pack.blobs.iter().map(|blob| {
            let location = blob.location;
            let extent = Extent {
                offset: location.offset,
                length: location.length,
                uncompressed_length: location.uncompressed_length,
            };
            Blob { id: *blob.id, kind: blob.tpe, extent }
        });
        Pack { id: *pack.id, blobs: blobs.collect(), size: pack.pack_size() }
    }
}

fn pack_sizes(store: &dyn Store) -> RusticResult<HashMap<Id, u32>> {
    Ok(store.list_with_size(FileType::Pack)?.into_iter().collect())
}

fn is_intact(sizes: &HashMap<Id, u32>, pack: &Id, size: u32) -> bool {
    sizes.get(pack).is_some_and(|actual_size| *actual_size >= size)
}
