//! Keeps a prune from deleting or rewriting the packs that a quarantined snapshot may need.
//!
//! They cannot be found by following the snapshot, whose trees may be among the missing files. The hold therefore covers
//! every pack that is not known to be newer than the repair, which includes the packs that are copied back later. The
//! library keeps a pack whose time is in the future, so this layer gives the held packs such a time.

use std::collections::BTreeSet;
use std::sync::Arc;

use bytes::Bytes;
use rustic_core::jiff::Timestamp;
use rustic_core::repofile::IndexFile;
use rustic_core::{FileType, Id, RusticResult};

use crate::catalog::Catalog;
use crate::codec::{Cipher, encoding_error};
use crate::store::Store;
use crate::store::layer::Layer;

/// The start of the year 3000. A prune copies it into its index files, where it means that the real time is unknown.
const HELD_PACK_TIME: Timestamp = Timestamp::constant(32_503_680_000, 0);

pub struct PackHold {
    store: Arc<dyn Store>,
    cipher: Cipher,
    /// Packs up to this time are held. Absent if none is.
    cutoff: Option<Timestamp>,
    /// The held packs that no index file lists. The library would delete them if it saw them.
    hidden_packs: BTreeSet<Id>,
}

impl PackHold {
    pub fn new(store: Arc<dyn Store>, cipher: Cipher, catalog: &Catalog<'_>, cutoff: Option<Timestamp>) -> PackHold {
        let hidden_packs = catalog.unindexed_packs().copied().filter(|_| cutoff.is_some()).collect();
        PackHold { store, cipher, cutoff, hidden_packs }
    }

    fn rewrite_index_file(&self, content: &[u8]) -> RusticResult<Bytes> {
        let json = self.cipher.decode_file(content).map_err(encoding_error)?;
        let mut file: IndexFile = serde_json::from_slice(&json).map_err(encoding_error)?;

        for pack in &mut file.packs {
            let written_at = pack.time.filter(|time| *time != HELD_PACK_TIME);
            let is_held = self.cutoff.is_some_and(|cutoff| written_at.is_none_or(|time| time <= cutoff));
            pack.time = if is_held { Some(HELD_PACK_TIME) } else { written_at };
        }

        Ok(self.cipher.encrypt(&serde_json::to_vec(&file).map_err(encoding_error)?).into())
    }
}

impl Layer for PackHold {
    fn inner(&self) -> &dyn Store {
        &*self.store
    }

    fn list_with_size(&self, file_type: FileType) -> RusticResult<Vec<(Id, u32)>> {
        let mut files = self.store.list_with_size(file_type)?;
        files.retain(|(id, _)| !self.hidden_packs.contains(id));
        Ok(files)
    }

    fn read_full(&self, file_type: FileType, id: &Id) -> RusticResult<Bytes> {
        let content = self.store.read_full(file_type, id)?;
        if file_type == FileType::Index { self.rewrite_index_file(&content) } else { Ok(content) }
    }
}
