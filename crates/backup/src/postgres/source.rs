//! Merges the files of base backups with the other files of their volume, in the order that the archiver needs.

use std::collections::{BTreeMap, btree_map};
use std::io::{self, Cursor, Read};
use std::iter::{Flatten, Peekable};
use std::path::PathBuf;
use std::sync::Arc;

use parking_lot::Mutex;
use rustic_core::repofile::Node;
use rustic_core::{ErrorKind, ReadSource, ReadSourceEntry, ReadSourceOpen, RusticError, RusticResult};

use super::wal::Segment;
use crate::source::ReadSummary;

type Reader = Box<dyn Read + Send>;

/// The files of base backups in one volume.
#[derive(Debug, Default)]
pub struct AddedFiles(BTreeMap<PathBuf, AddedFile>);

#[derive(Debug)]
struct AddedFile {
    node: Node,
    content: Content,
}

#[derive(Debug)]
pub enum Content {
    /// The node equals that of the first pass, so the archiver reuses its content.
    Stored,
    Bytes(Vec<u8>),
    Segment(Segment),
}

/// The entries of `S` and the added files, which replace entries of the same path.
pub struct MergedSource<S> {
    source: S,
    added: Mutex<AddedFiles>,
    added_bytes: u64,
    read_summary: Arc<ReadSummary>,
}

pub struct MergedEntries<S: ReadSource> {
    entries: Peekable<Flatten<S::Iter>>,
    added: Peekable<btree_map::IntoIter<PathBuf, AddedFile>>,
    read_summary: Arc<ReadSummary>,
}

pub enum UnopenedFile<O> {
    InSource(O),
    Added { path: PathBuf, content: Content, read_summary: Arc<ReadSummary> },
}

impl AddedFiles {
    pub fn insert(&mut self, path: PathBuf, node: Node, content: Content) {
        self.0.insert(path, AddedFile { node, content });
    }
}

impl Content {
    fn open(self) -> io::Result<Reader> {
        match self {
            // The file in the volume is newer than the WAL in the backup.
            Content::Stored => Err(io::Error::other("its content is missing from the first pass")),
            Content::Bytes(bytes) => Ok(Box::new(Cursor::new(bytes))),
            Content::Segment(segment) => Ok(Box::new(segment.open()?)),
        }
    }
}

impl<S> MergedSource<S> {
    pub fn new(source: S, added: AddedFiles, read_summary: Arc<ReadSummary>) -> MergedSource<S> {
        let added_bytes = added.0.values().map(|file| file.node.meta.size).sum();
        MergedSource { source, added: Mutex::new(added), added_bytes, read_summary }
    }
}

impl<S: ReadSource> ReadSource for MergedSource<S> {
    type Open = UnopenedFile<S::Open>;
    type Iter = MergedEntries<S>;

    fn size(&self) -> RusticResult<Option<u64>> {
        Ok(self.source.size()?.map(|size| size + self.added_bytes))
    }

    /// The added files can be taken only once. The source records the errors of its entries itself.
    fn entries(&self) -> MergedEntries<S> {
        let added = std::mem::take(&mut *self.added.lock());
        MergedEntries {
            entries: self.source.entries().flatten().peekable(),
            added: added.0.into_iter().peekable(),
            read_summary: self.read_summary.clone(),
        }
    }
}

impl<S: ReadSource> Iterator for MergedEntries<S> {
    type Item = RusticResult<ReadSourceEntry<UnopenedFile<S::Open>>>;

    fn next(&mut self) -> Option<Self::Item> {
        let next_added = self.added.peek().map(|(path, _)| path);
        if let Some(entry) = self.entries.next_if(|entry| next_added.is_none_or(|path| entry.path < *path)) {
            let open = entry.open.map(UnopenedFile::InSource);
            return Some(Ok(ReadSourceEntry { path: entry.path, node: entry.node, open }));
        }

        let (path, AddedFile { node, content }) = self.added.next()?;
        self.entries.next_if(|entry| entry.path == path);

        let open = UnopenedFile::Added { path: path.clone(), content, read_summary: self.read_summary.clone() };
        Some(Ok(ReadSourceEntry { path, node, open: Some(open) }))
    }
}

impl<O: ReadSourceOpen> ReadSourceOpen for UnopenedFile<O> {
    type Reader = Reader;

    fn open(self) -> RusticResult<Reader> {
        match self {
            UnopenedFile::InSource(file) => Ok(Box::new(file.open()?)),
            UnopenedFile::Added { path, content, read_summary } => content.open().map_err(|error| {
                let text = format!("{} cannot be read: {error}", path.display());
                read_summary.record_error(text.clone());
                RusticError::new(ErrorKind::InputOutput, text)
            }),
        }
    }
}
