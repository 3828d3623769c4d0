//! A store on top of another one. A [`Layer`] defines only the operations that it changes, and the others are delegated.

use std::sync::Arc;

use bytes::Bytes;
use rustic_core::{BytesList, FileType, Id, ReadBackend, RusticResult, WriteBackend};

use crate::store::{ListedFile, Store};

pub trait Layer: Send + Sync + 'static {
    fn inner(&self) -> &dyn Store;

    fn list_with_size(&self, file_type: FileType) -> RusticResult<Vec<(Id, u32)>> {
        self.inner().list_with_size(file_type)
    }

    fn read_full(&self, file_type: FileType, id: &Id) -> RusticResult<Bytes> {
        self.inner().read_full(file_type, id)
    }

    /// Runs before a part of a file is read.
    fn record_partial_read(&self, _: FileType, _: &Id) {}

    /// Runs before every write, and prevents it if it fails.
    fn check_write(&self) -> RusticResult<()> {
        Ok(())
    }

    /// Runs before every removal, and prevents it if it fails.
    fn check_removal(&self) -> RusticResult<()> {
        self.check_write()
    }
}

struct LayeredStore(Arc<dyn Layer>);

/// The layer's inner store, with the layer's changes.
pub fn layered_store(layer: Arc<dyn Layer>) -> Arc<dyn Store> {
    Arc::new(LayeredStore(layer))
}

impl ReadBackend for LayeredStore {
    fn location(&self) -> String {
        self.0.inner().location()
    }

    fn list_with_size(&self, file_type: FileType) -> RusticResult<Vec<(Id, u32)>> {
        self.0.list_with_size(file_type)
    }

    fn read_full(&self, file_type: FileType, id: &Id) -> RusticResult<Bytes> {
        self.0.read_full(file_type, id)
    }

    fn read_partial(
        &self,
        file_type: FileType,
        id: &Id,
        cacheable: bool,
        offset: u32,
        length: u32,
    ) -> RusticResult<Bytes> {
        self.0.record_partial_read(file_type, id);
        self.0.inner().read_partial(file_type, id, cacheable, offset, length)
    }

    fn warmup_path(&self, file_type: FileType, id: &Id) -> String {
        self.0.inner().warmup_path(file_type, id)
    }
}

impl WriteBackend for LayeredStore {
    fn create(&self) -> RusticResult<()> {
        self.0.check_write()?;
        self.0.inner().create()
    }

    fn write_bytes(&self, file_type: FileType, id: &Id, cacheable: bool, content: BytesList) -> RusticResult<()> {
        self.0.check_write()?;
        self.0.inner().write_bytes(file_type, id, cacheable, content)
    }

    fn remove(&self, file_type: FileType, id: &Id, cacheable: bool) -> RusticResult<()> {
        self.0.check_removal()?;
        self.0.inner().remove(file_type, id, cacheable)
    }
}

impl Store for LayeredStore {
    fn list_directory(&self, directory: &str) -> RusticResult<Vec<ListedFile>> {
        self.0.inner().list_directory(directory)
    }

    fn read_file(&self, path: &str) -> RusticResult<Option<Bytes>> {
        self.0.inner().read_file(path)
    }

    fn write_file(&self, path: &str, content: Bytes) -> RusticResult<()> {
        self.0.check_write()?;
        self.0.inner().write_file(path, content)
    }

    fn remove_file(&self, path: &str) -> RusticResult<()> {
        self.0.check_removal()?;
        self.0.inner().remove_file(path)
    }
}
