//! The repository as [`rustic_core`] sees it. The library fails on the first bad index file, and reads any copy of a
//! blob that the index lists. This backend gives it an index of exactly the blobs that can be read.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use bytes::Bytes;
use parking_lot::Mutex;
use rustic_core::{FileType, Id, RusticResult};

use crate::catalog::Catalog;
use crate::codec::{Cipher, encoding_error};
use crate::corruption::warn_about;
use crate::key::UnlockedKey;
use crate::pack::NewIndexFile;
use crate::store::Store;
use crate::store::layer::Layer;

pub struct RepositoryView {
    store: Arc<dyn Store>,
    cipher: Cipher,
    config_file: Bytes,
    /// The index files of the last listing that have not been read yet. They exist only here.
    index_files: Mutex<BTreeMap<Id, NewIndexFile>>,
    /// The packs that the library has read from. It does not report which one made it fail.
    pub accessed_packs: Mutex<BTreeSet<Id>>,
    /// The packs that this process has found to be bad. A read-only repository has no markers for them.
    pub bad_packs: Mutex<BTreeSet<Id>>,
}

impl RepositoryView {
    pub fn new(store: Arc<dyn Store>, key: &UnlockedKey) -> RepositoryView {
        RepositoryView {
            store,
            cipher: Cipher::new(&key.master_key),
            config_file: key.config_file.clone(),
            index_files: Mutex::default(),
            accessed_packs: Mutex::default(),
            bad_packs: Mutex::default(),
        }
    }

    fn build_index(&self) -> RusticResult<Vec<(Id, u32)>> {
        let mut catalog = Catalog::load(&*self.store, &self.cipher)?;
        catalog.stored.marked.extend(self.bad_packs.lock().iter().copied());
        catalog.bad_index_files.iter().for_each(warn_about);

        let mut index_files = self.index_files.lock();
        let files = NewIndexFile::split(catalog.readable_packs()?);
        *index_files = files.into_iter().map(|file| (Id::random(), file)).collect();
        Ok(index_files.keys().map(|id| (*id, 0)).collect())
    }

    fn read_index_file(&self, id: &Id) -> RusticResult<Bytes> {
        let file = self.index_files.lock().remove(id).ok_or_else(|| encoding_error("an index file was read twice"))?;
        Ok(self.cipher.encrypt(&serde_json::to_vec(&file).map_err(encoding_error)?).into())
    }
}

impl Layer for RepositoryView {
    fn inner(&self) -> &dyn Store {
        &*self.store
    }

    fn list_with_size(&self, file_type: FileType) -> RusticResult<Vec<(Id, u32)>> {
        match file_type {
            FileType::Config => Ok(vec![(Id::default(), 0)]),
            FileType::Index => self.build_index(),
            FileType::Key | FileType::Pack | FileType::Snapshot => self.store.list_with_size(file_type),
        }
    }

    fn read_full(&self, file_type: FileType, id: &Id) -> RusticResult<Bytes> {
        match file_type {
            FileType::Config => Ok(self.config_file.clone()),
            FileType::Index => self.read_index_file(id),
            FileType::Key | FileType::Pack | FileType::Snapshot => self.store.read_full(file_type, id),
        }
    }

    fn record_partial_read(&self, file_type: FileType, id: &Id) {
        if file_type == FileType::Pack {
            self.accessed_packs.lock().insert(*id);
        }
    }
}
