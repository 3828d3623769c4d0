//! Collects blobs into pack files and uploads them. One pack is uploaded while the next is filled.

use std::collections::HashSet;
use std::num::NonZeroU32;
use std::sync::Arc;
use std::thread::{self, JoinHandle};

use rustic_core::jiff::Timestamp;
use rustic_core::repofile::{BlobType, ConfigFile};
use rustic_core::{FileType, Id, RusticResult};

use super::encoding::EncodedBlob;
use crate::codec::{Encoder, encoding_error, hash};
use crate::pack::{Blob, Extent, Pack, encode_header};
use crate::store::Store;

/// Limits the size of a pack's header and of its entry in the index.
const BLOBS_MAX: usize = 10_000;
/// Limits memory when another program has configured the repository for larger packs.
const BYTES_MAX: usize = 16 << 20;

/// Writes packs with blobs of one type.
pub struct Packer {
    store: Arc<dyn Store>,
    kind: BlobType,
    bytes_max: usize,
    content: Vec<u8>,
    blobs: Vec<Blob>,
    /// Blobs that were added and are not in a returned pack yet.
    pending: HashSet<Id>,
    upload: Option<JoinHandle<RusticResult<Pack>>>,
}

/// The bytes of a blob before and after its encoding.
pub struct BlobSizes {
    pub original: u32,
    pub packed: u32,
}

/// Writes blobs of both types, for a caller that writes the index itself.
pub struct PackWriter {
    data: Packer,
    trees: Packer,
    uploaded: Vec<Pack>,
}

impl Packer {
    pub fn new(store: Arc<dyn Store>, kind: BlobType, config: &ConfigFile) -> Packer {
        let bytes_max = (config.packsize(kind).0 as usize).min(BYTES_MAX);
        Packer { store, kind, bytes_max, content: Vec::new(), blobs: Vec::new(), pending: HashSet::new(), upload: None }
    }

    pub fn contains(&self, id: &Id) -> bool {
        self.pending.contains(id)
    }

    /// Encodes a blob directly into the pack, which saves a copy of a large one.
    pub fn add(&mut self, encoder: &mut Encoder, id: Id, blob: &[u8]) -> RusticResult<BlobSizes> {
        let offset = self.content.len();
        let is_compressed = encoder.encode_blob(blob, &mut self.content)?;
        self.record(id, offset, blob.len(), is_compressed)
    }

    pub fn add_encoded(&mut self, blob: &EncodedBlob) -> RusticResult<BlobSizes> {
        let offset = self.content.len();
        self.content.extend_from_slice(&blob.bytes);
        self.record(blob.id, offset, blob.length, blob.is_compressed)
    }

    /// Lists the blob that takes the pack's content from `offset` on.
    fn record(&mut self, id: Id, offset: usize, original: usize, is_compressed: bool) -> RusticResult<BlobSizes> {
        let sizes = BlobSizes { original: to_u32(original)?, packed: to_u32(self.content.len() - offset)? };
        let uncompressed_length = NonZeroU32::new(sizes.original).filter(|_| is_compressed);
        let extent = Extent { offset: to_u32(offset)?, length: sizes.packed, uncompressed_length };

        self.blobs.push(Blob { id, kind: self.kind, extent });
        self.pending.insert(id);
        Ok(sizes)
    }

    pub fn is_full(&self) -> bool {
        self.content.len() >= self.bytes_max || self.blobs.len() >= BLOBS_MAX
    }

    /// Waits for the running upload and returns its pack. Then starts to upload the current pack, unless it is empty.
    pub fn rotate(&mut self, encoder: &Encoder) -> RusticResult<Option<Pack>> {
        let uploaded: Option<Pack> = self.upload.take().map(join_upload).transpose()?;
        for blob in uploaded.iter().flat_map(|pack| &pack.blobs) {
            self.pending.remove(&blob.id);
        }

        if self.blobs.is_empty() {
            return Ok(uploaded);
        }

        let mut content = std::mem::take(&mut self.content);
        let blobs = std::mem::take(&mut self.blobs);
        let header = encoder.cipher().encrypt(&encode_header(&blobs));
        content.extend_from_slice(&header);
        content.extend_from_slice(&to_u32(header.len())?.to_le_bytes());

        let size = to_u32(content.len())?;
        let store = self.store.clone();
        self.upload = Some(thread::spawn(move || {
            let id = hash(&content);
            store.write_bytes(FileType::Pack, &id, false, content.into())?;
            Ok(Pack { id, blobs, size, written_at: Some(Timestamp::now()) })
        }));

        Ok(uploaded)
    }
}

impl PackWriter {
    pub fn new(store: &Arc<dyn Store>, config: &ConfigFile) -> PackWriter {
        let [data, trees] = [BlobType::Data, BlobType::Tree].map(|kind| Packer::new(store.clone(), kind, config));
        PackWriter { data, trees, uploaded: Vec::new() }
    }

    pub fn add(&mut self, encoder: &mut Encoder, kind: BlobType, id: Id, blob: &[u8]) -> RusticResult<()> {
        let packer = match kind {
            BlobType::Data => &mut self.data,
            BlobType::Tree => &mut self.trees,
        };

        packer.add(encoder, id, blob)?;
        if packer.is_full() {
            self.uploaded.extend(packer.rotate(encoder)?);
        }
        Ok(())
    }

    /// Returns all packs when they are uploaded.
    pub fn finish(mut self, encoder: &Encoder) -> RusticResult<Vec<Pack>> {
        // The first round starts the last uploads, and the second waits for them.
        for _ in 0..2 {
            self.uploaded.extend(self.data.rotate(encoder)?);
            self.uploaded.extend(self.trees.rotate(encoder)?);
        }
        Ok(self.uploaded)
    }
}

fn to_u32(length: usize) -> RusticResult<u32> {
    u32::try_from(length).map_err(encoding_error)
}

/// Waits for an upload, and propagates a panic of its thread.
fn join_upload(upload: JoinHandle<RusticResult<Pack>>) -> RusticResult<Pack> {
    upload.join().unwrap_or_else(|panic| std::panic::resume_unwind(panic))
}
