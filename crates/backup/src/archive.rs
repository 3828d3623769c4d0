//! Writes files into a repository as a snapshot.
//!
//! The archiver of [`rustic_core`] is not used. It records a file's size from before it was read, continues after
//! errors, trusts the index, and writes the snapshot before a caller can check anything. Here the snapshot file is
//! written last, under a lock, and only if every pack that it needs exists.

mod encoding;
pub(crate) mod index;
pub(crate) mod pack;
mod stored;
mod stream;

use std::cell::RefCell;
use std::collections::HashMap;
use std::ffi::{OsStr, OsString};
use std::io::Read;
use std::path::Path;
use std::sync::Arc;
use std::thread;

use orca_model::collections::StableSort as _;
use rustic_core::jiff::{Timestamp, Zoned};
use rustic_core::repofile::{BlobType, Metadata, Node, NodeType, SnapshotFile, SnapshotId, SnapshotSummary};
use rustic_core::{
    DataId, FileType, Id, OpenStatus, Progress, ReadSource, ReadSourceEntry, ReadSourceOpen, Repository, TreeId,
};
use serde::Deserialize;

use self::encoding::{BackgroundEncoder, EncodedBlob};
use self::index::Index;
use self::pack::{BlobSizes, Packer};
use crate::chunker::Chunker;
use crate::codec::{Encoder, encoding_error, hash};
use crate::lock::{Lock, Mode};
use crate::repository::{BackupError, OpenRepository, Result};
use crate::source::ReadSummary;
use crate::store::Store;
use crate::tags::DEFAULT_SCHEDULE_TAG;

/// Writes any number of snapshots, and holds a shared lock until it is dropped.
pub struct Archiver {
    repository: OpenRepository,
    lock: Lock,
    writer: RefCell<(Index, Encoder)>,
    /// The repository's polynomial for content-defined chunking.
    polynomial: u64,
}

/// A snapshot whose content is in the repository. It is not a backup until [`Archiver::commit`] succeeds.
pub struct Draft {
    snapshot: SnapshotFile,
    pub summary: SnapshotSummary,
}

/// The state of one pass over a source.
struct Pass<'a> {
    index: &'a mut Index,
    encoder: &'a mut Encoder,
    data_encoder: BackgroundEncoder,
    data: Packer,
    trees: Packer,
    summary: SnapshotSummary,
    progress: Progress,
    /// The directories from the snapshot's root to the current entry.
    stack: Vec<Directory>,
    /// The content of files with several names, by device and inode.
    hard_links: HashMap<(u64, u64), Option<Vec<DataId>>>,
}

/// A directory whose entries are being added.
struct Directory {
    name: OsString,
    node: Node,
    /// The tree so far, without its closing brackets.
    json: Vec<u8>,
    /// The same directory in the parent snapshot.
    previous_id: Option<TreeId>,
    previous: Vec<PreviousNode>,
}

#[derive(Deserialize)]
struct PreviousTree {
    nodes: Option<Vec<PreviousNode>>,
}

/// The fields of a [`Node`] that decide whether its content can be reused.
#[derive(Deserialize)]
struct PreviousNode {
    name: Box<str>,
    #[serde(default)]
    size: u64,
    #[serde(default)]
    inode: u64,
    mtime: Option<Timestamp>,
    ctime: Option<Timestamp>,
    content: Option<Box<[DataId]>>,
    subtree: Option<Box<TreeId>>,
}

const TREE_START: &[u8] = b"{\"nodes\":[";
const TREE_END: &[u8] = b"]}\n";

impl Draft {
    pub fn add_tag(&mut self, tag: &str) {
        self.snapshot.tags.add(tag.to_owned());
    }
}

impl OpenRepository {
    pub fn archiver(self) -> Result<Archiver> {
        let lock = self.lock(Mode::Shared)?;
        let config = self.repository.config();
        let encoder = Encoder::new(self.cipher(), config.zstd()?)?;
        let polynomial = config.poly()?;
        let index = Index::load(self.store.clone(), self.cipher())?;
        Ok(Archiver { repository: self, lock, writer: RefCell::new((index, encoder)), polynomial })
    }
}

impl Archiver {
    /// Writes and commits a snapshot of a volume, unless `read_summary` shows that it is incomplete.
    pub fn archive<S: ReadSource>(
        &self,
        source: &S,
        read_summary: &ReadSummary,
        root: &Path,
        path: &Path,
        snapshot: SnapshotFile,
        parent: Option<&SnapshotFile>,
    ) -> Result<SnapshotFile> {
        let draft = self.write(source, root, path, snapshot, parent)?;
        read_summary.check_complete(draft.summary.total_files_processed)?;
        self.commit(draft)
    }

    /// Stores the entries of `source`, which are in depth-first order, sorted by name. Its directory `root` becomes
    /// `path` in the snapshot. Unchanged files are taken from `parent`, by default the newest snapshot with the same
    /// host and path.
    ///
    /// An entry that cannot be listed or opened is left out: the source records whether that is an error.
    pub fn write<S: ReadSource>(
        &self,
        source: &S,
        root: &Path,
        path: &Path,
        snapshot: SnapshotFile,
        parent: Option<&SnapshotFile>,
    ) -> Result<Draft> {
        self.write_observed(source, root, path, snapshot, parent, &mut |_, _| {})
    }

    /// Like [`write`](Self::write), and passes each stored file to `observe`.
    pub fn write_observed<S: ReadSource>(
        &self,
        source: &S,
        root: &Path,
        path: &Path,
        mut snapshot: SnapshotFile,
        parent: Option<&SnapshotFile>,
        observe: &mut dyn FnMut(&Path, &Node),
    ) -> Result<Draft> {
        snapshot.paths.add(path.to_string_lossy().into_owned());
        let parent = match parent {
            Some(parent) => Some(parent.clone()),
            None => self.find_parent(&snapshot)?,
        };
        snapshot.parent = parent.as_ref().map(|parent| parent.id);

        let repository = &self.repository.repository;
        let store = &self.repository.store;
        let summary = snapshot.summary.take().unwrap_or_default();
        let (index, encoder) = &mut *self.writer.borrow_mut();
        let mut pass = Pass::new(repository, store, index, encoder, summary)?;
        let mut chunker = Chunker::new(self.polynomial);
        pass.push(implied_directory(OsStr::new("")), parent.map(|parent| parent.tree));

        let progress = pass.progress.clone();
        thread::scope(|scope| {
            scope.spawn(|| source.size().ok().flatten().map(|size| progress.set_length(size)));
            source.entries().flatten().try_for_each(|entry| {
                let relative_path = entry.path.strip_prefix(root).expect("a source lists only entries below its root");
                let directory = path.join(relative_path);
                pass.enter(directory.parent().unwrap_or(&directory))?;
                pass.add(entry, &mut chunker, observe)
            })
        })?;

        let (tree, summary) = pass.finish()?;
        snapshot.tree = tree;
        Ok(Draft { snapshot, summary })
    }

    /// Writes the snapshot file, if the snapshot can be restored.
    pub fn commit(&self, Draft { mut snapshot, mut summary }: Draft) -> Result<SnapshotFile> {
        self.lock.confirm()?;
        if self.repository.access.is_default_schedule {
            snapshot.tags.add(DEFAULT_SCHEDULE_TAG.to_owned());
        }

        let (index, encoder) = &mut *self.writer.borrow_mut();
        index.save(encoder)?;
        index.unlist_replaced_blobs(encoder)?;
        index.verify()?;
        summary.backup_end = Zoned::now();
        summary.backup_duration = summary.backup_end.duration_since(&summary.backup_start).as_secs_f64();
        summary.total_duration = summary.backup_end.duration_since(&snapshot.time).as_secs_f64();
        snapshot.summary = Some(summary);

        let content = encoder.encode_file(&snapshot)?;
        let id = hash(&content);
        self.repository.store.write_bytes(FileType::Snapshot, &id, false, content.into())?;
        snapshot.id = id.into();

        // This process may have been stopped since the checks. A prune that starts from now on finds the snapshot.
        if let Err(error) = self.lock.confirm() {
            // The lost lock is the error to report.
            let _ = self.delete_snapshots(&[snapshot.id]);
            return Err(error.into());
        }

        Ok(snapshot)
    }

    /// The content that a file with these bytes has in a snapshot.
    pub fn chunk_ids(&self, file: &mut impl Read) -> std::io::Result<Vec<DataId>> {
        let mut chunker = Chunker::new(self.polynomial);
        let mut ids = Vec::new();
        while let Some(blob) = chunker.next_blob(file)? {
            ids.push(DataId::from(hash(blob)));
        }
        Ok(ids)
    }

    pub fn delete_snapshots(&self, ids: &[SnapshotId]) -> Result<()> {
        Ok(self.repository.repository.delete_snapshots(ids)?)
    }

    /// The newest snapshot with the same host and paths.
    fn find_parent(&self, snapshot: &SnapshotFile) -> Result<Option<SnapshotFile>> {
        let mut candidates = self.repository.all_snapshots()?;
        candidates.retain(|other| other.hostname == snapshot.hostname && other.paths == snapshot.paths);
        // One from a clock that was ahead would stay the parent, and every later change would be read each time.
        Ok(candidates.into_iter().max_by_key(|other| (other.time <= snapshot.time, other.time.timestamp())))
    }
}

impl<'a> Pass<'a> {
    fn new(
        repository: &Repository<OpenStatus>,
        store: &Arc<dyn Store>,
        index: &'a mut Index,
        encoder: &'a mut Encoder,
        mut summary: SnapshotSummary,
    ) -> Result<Pass<'a>> {
        summary.backup_start = Zoned::now();
        let [data, trees] =
            [BlobType::Data, BlobType::Tree].map(|kind| Packer::new(store.clone(), kind, repository.config()));
        let progress = repository.progress_bytes("");
        let data_encoder = BackgroundEncoder::new(Encoder::new(encoder.cipher().clone(), repository.config().zstd()?)?);
        Ok(Pass {
            index,
            encoder,
            data_encoder,
            data,
            trees,
            summary,
            progress,
            stack: Vec::new(),
            hard_links: HashMap::new(),
        })
    }

    fn current(&mut self) -> &mut Directory {
        self.stack.last_mut().expect("the root is open until the pass finishes")
    }

    /// Makes `directory`, an absolute path in the snapshot, the current one.
    fn enter(&mut self, directory: &Path) -> Result<()> {
        let names = directory.iter().skip(1);
        let common_depth =
            self.stack[1..].iter().zip(names.clone()).take_while(|(open, name)| open.name == *name).count();
        while self.stack.len() > common_depth + 1 {
            self.leave()?;
        }
        for name in names.skip(common_depth) {
            self.descend(implied_directory(name));
        }
        Ok(())
    }

    fn descend(&mut self, node: Node) {
        let previous_id = self.current().take_previous(&node).and_then(|previous| previous.subtree);
        self.push(node, previous_id.map(|id| *id));
    }

    fn push(&mut self, node: Node, previous_id: Option<TreeId>) {
        let json = previous_id.and_then(|id| self.index.read_tree(&id));
        // Without the previous entries, all files are read.
        let tree = json.and_then(|json| serde_json::from_slice::<PreviousTree>(&json).ok());
        let mut previous = tree.and_then(|tree| tree.nodes).unwrap_or_default();
        previous.stable_sort_by(|left, right| left.name.cmp(&right.name));
        let name = node.name().into_owned();
        self.stack.push(Directory { name, node, json: TREE_START.to_vec(), previous_id, previous });
    }

    /// Stores the current directory's tree, and adds the directory to its parent if it has one.
    fn leave(&mut self) -> Result<TreeId> {
        let Directory { mut node, mut json, previous_id, previous, .. } =
            self.stack.pop().expect("a directory is open");
        drop(previous);
        json.extend_from_slice(TREE_END);

        let id = hash(&json);
        self.store(BlobType::Tree, id, &json)?;
        let id = TreeId::from(id);
        self.summary.total_dirs_processed += 1;
        self.summary.total_dirsize_processed += json.len() as u64;

        match previous_id {
            None => self.summary.dirs_new += 1,
            Some(previous) if previous == id => self.summary.dirs_unmodified += 1,
            Some(_) => self.summary.dirs_changed += 1,
        }

        node.subtree = Some(id);
        if let Some(parent) = self.stack.last_mut() {
            parent.append(&node)?;
        }
        Ok(id)
    }

    fn add(
        &mut self,
        entry: ReadSourceEntry<impl ReadSourceOpen>,
        chunker: &mut Chunker,
        observe: &mut dyn FnMut(&Path, &Node),
    ) -> Result<()> {
        let ReadSourceEntry { path, mut node, open } = entry;
        if node.is_dir() {
            self.descend(node);
            return Ok(());
        }

        let previous = self.current().take_previous(&node);
        let is_new = previous.is_none();
        let unchanged = previous.filter(|previous| previous.matches(&node.meta));
        let mut is_unchanged = unchanged.is_some();

        if node.is_file() {
            let content = unchanged.and_then(|previous| previous.content);
            match content.filter(|content| content.iter().all(|id| self.contains(BlobType::Data, id))) {
                Some(content) => {
                    node.content = Some(content.into_vec());
                    self.progress.inc(node.meta.size);
                }
                None => {
                    let Some(Ok(mut file)) = open.map(ReadSourceOpen::open) else { return Ok(()) };
                    self.store_file(&mut file, &path, &mut node, chunker)?;
                    is_unchanged = false;
                }
            }
            self.split_hard_link_if_content_differs(&mut node);
            observe(&path, &node);
            self.summary.total_bytes_processed += node.meta.size;
        }

        match (is_new, is_unchanged) {
            (true, _) => self.summary.files_new += 1,
            (false, true) => self.summary.files_unmodified += 1,
            (false, false) => self.summary.files_changed += 1,
        }

        self.summary.total_files_processed += 1;
        self.current().append(&node)
    }

    /// Sets the node's content, and its size to the number of bytes read: the file may have changed since it was
    /// listed.
    fn store_file(&mut self, file: &mut impl Read, path: &Path, node: &mut Node, chunker: &mut Chunker) -> Result<()> {
        let mut content = Vec::new();
        let mut size = 0;
        let unreadable = |source| BackupError::File { path: path.to_owned(), source };
        chunker.reset();

        while let Some(blob) = chunker.next_blob(file).map_err(unreadable)? {
            let id = hash(blob);
            self.store(BlobType::Data, id, blob)?;
            content.push(DataId::from(id));
            size += blob.len() as u64;
            self.progress.inc(blob.len() as u64);
        }

        node.content = Some(content);
        node.meta.size = size;
        Ok(())
    }

    /// A restore gives all names of an inode the content of the first. If the file has changed since, or another file
    /// has reused the inode, this name is recorded as a separate file.
    fn split_hard_link_if_content_differs(&mut self, node: &mut Node) {
        if node.meta.links > 1 {
            let inode = (node.meta.device_id, node.meta.inode);
            if *self.hard_links.entry(inode).or_insert_with(|| node.content.clone()) != node.content {
                node.meta.links = 1;
                node.meta.device_id = 0;
            }
        }
    }

    /// Whether the blob is stored already. If it is in the index, its pack is recorded as referenced.
    fn contains(&mut self, kind: BlobType, id: &Id) -> bool {
        self.index.reference(kind, id)
            || match kind {
                BlobType::Data => self.data_encoder.contains(id) || self.data.contains(id),
                BlobType::Tree => self.trees.contains(id),
            }
    }

    /// Adds a blob to a pack, unless it is stored already. `id` is the hash of `blob`.
    fn store(&mut self, kind: BlobType, id: Id, blob: &[u8]) -> Result<()> {
        if self.contains(kind, &id) {
            return Ok(());
        }

        let sizes = match kind {
            BlobType::Data if blob.len() <= encoding::BLOB_BYTES_MAX => {
                let encoded = self.data_encoder.add(id, blob)?;
                return self.pack_encoded(&encoded);
            }
            BlobType::Data => self.data.add(self.encoder, id, blob)?,
            BlobType::Tree => self.trees.add(self.encoder, id, blob)?,
        };
        self.record_blob(kind, &sizes)
    }

    fn pack_encoded(&mut self, blobs: &[EncodedBlob]) -> Result<()> {
        for blob in blobs {
            let sizes = self.data.add_encoded(blob)?;
            self.record_blob(BlobType::Data, &sizes)?;
        }
        Ok(())
    }

    /// Counts a blob that was added to a pack, and uploads the pack if it is full.
    fn record_blob(&mut self, kind: BlobType, sizes: &BlobSizes) -> Result<()> {
        let totals = &mut self.summary;
        let (packer, count, added, added_packed) = match kind {
            BlobType::Data => (
                &mut self.data,
                &mut totals.data_blobs,
                &mut totals.data_added_files,
                &mut totals.data_added_files_packed,
            ),
            BlobType::Tree => (
                &mut self.trees,
                &mut totals.tree_blobs,
                &mut totals.data_added_trees,
                &mut totals.data_added_trees_packed,
            ),
        };

        let length = u64::from(sizes.original);
        let packed = u64::from(sizes.packed);
        *count += 1;
        *added += length;
        *added_packed += packed;
        totals.data_added += length;
        totals.data_added_packed += packed;

        if packer.is_full()
            && let Some(pack) = packer.rotate(self.encoder)?
        {
            self.index.add(pack, self.encoder)?;
        }
        Ok(())
    }

    /// Stores the open directories, and waits for all uploads.
    fn finish(mut self) -> Result<(TreeId, SnapshotSummary)> {
        self.enter(Path::new("/"))?;
        let root = self.leave()?;

        while !self.data_encoder.is_empty() {
            let encoded = self.data_encoder.rotate()?;
            self.pack_encoded(&encoded)?;
        }

        // The first round starts the last uploads, and the second waits for them.
        for _ in 0..2 {
            for packer in [&mut self.data, &mut self.trees] {
                if let Some(pack) = packer.rotate(self.encoder)? {
                    self.index.add(pack, self.encoder)?;
                }
            }
        }

        Ok((root, self.summary))
    }
}

impl Directory {
    /// The entry of the parent snapshot with this node's name. Each name is looked up once, so its fields are moved
    /// out.
    fn take_previous(&mut self, node: &Node) -> Option<PreviousNode> {
        let position = self.previous.binary_search_by(|previous| (*previous.name).cmp(&node.name)).ok()?;
        let entry = &mut self.previous[position];
        Some(PreviousNode {
            name: Box::default(),
            content: entry.content.take(),
            subtree: entry.subtree.take(),
            ..*entry
        })
    }

    fn append(&mut self, node: &Node) -> Result<()> {
        if self.json.len() > TREE_START.len() {
            self.json.push(b',');
        }
        Ok(serde_json::to_writer(&mut self.json, node).map_err(encoding_error)?)
    }
}

impl PreviousNode {
    fn matches(&self, meta: &Metadata) -> bool {
        // Without an inode, as for the cluster's state, equal times do not identify a file.
        meta.inode != 0
            && (self.size, self.inode, self.mtime, self.ctime) == (meta.size, meta.inode, meta.mtime, meta.ctime)
    }
}

/// A directory above the source's root, or one that the source could not list.
fn implied_directory(name: &OsStr) -> Node {
    Node::new_node(name, NodeType::Dir, Metadata { mode: Some(0o755), ..Metadata::default() })
}

#[cfg(test)]
mod tests;
