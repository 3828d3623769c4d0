//! Stores a tar archive as the only file of a snapshot, while it arrives.

use std::io::Read;
use std::path::Path;

use rustic_core::Progress;
use rustic_core::repofile::{BlobType, Node, SnapshotFile};

use super::{Archiver, Draft, Pass, PreviousTree, implied_directory};
use crate::chunker::Chunker;
use crate::repository::{BackupError, OpenRepository, Result};
use crate::tar_parts::TarParts;

impl Draft {
    /// Gives a new snapshot the files of `source`, for which [`Archiver::has_all_blobs`] must hold.
    pub fn with_content_of(mut snapshot: SnapshotFile, source: &SnapshotFile) -> Draft {
        snapshot.tree = source.tree;
        snapshot.paths = source.paths.clone();

        let mut summary = snapshot.summary.take().unwrap_or_default();
        summary.total_files_processed = 1;
        summary.total_bytes_processed = source.summary.as_ref().map_or(0, |summary| summary.total_bytes_processed);
        Draft { snapshot, summary }
    }
}

impl Archiver {
    pub fn repository(&self) -> &OpenRepository {
        &self.repository
    }

    /// Stores `archive` as the file `node` at `path`. No blob spans two of its parts.
    pub fn write_tar(
        &self,
        mut archive: TarParts<impl Read>,
        path: &Path,
        mut node: Node,
        mut snapshot: SnapshotFile,
    ) -> Result<Draft> {
        snapshot.paths.add(path.to_string_lossy().into_owned());
        let summary = snapshot.summary.take().unwrap_or_default();
        let (index, encoder) = &mut *self.writer.borrow_mut();
        let mut pass = Pass::new(&self.repository.repository, &self.repository.store, index, encoder, summary)?;
        // The parent process counts the bytes itself.
        pass.progress = Progress::hidden();
        pass.push(implied_directory("".as_ref()), None);
        pass.enter(path.parent().unwrap_or(path))?;

        let mut chunker = Chunker::new(self.polynomial);
        let mut content = Vec::new();
        let mut size = 0;
        while archive.next_part().map_err(|source| BackupError::File { path: path.to_owned(), source })? {
            pass.store_file(&mut archive, path, &mut node, &mut chunker)?;
            content.extend(node.content.take().unwrap_or_default());
            size += node.meta.size;
        }

        node.content = Some(content);
        node.meta.size = size;
        pass.current().append(&node)?;
        pass.summary.files_new = 1;
        pass.summary.total_files_processed = 1;
        pass.summary.total_bytes_processed = size;

        let (tree, summary) = pass.finish()?;
        snapshot.tree = tree;
        Ok(Draft { snapshot, summary })
    }

    /// Whether every blob of the snapshot is in a pack that a new backup may use. Only its trees are read.
    pub fn has_all_blobs(&self, snapshot: &SnapshotFile) -> bool {
        let (index, _) = &mut *self.writer.borrow_mut();
        let mut pending = vec![snapshot.tree];
        while let Some(id) = pending.pop() {
            let tree = index.read_tree(&id).and_then(|json| serde_json::from_slice::<PreviousTree>(&json).ok());
            let Some(tree) = tree else { return false };

            for node in tree.nodes.unwrap_or_default() {
                if !node.content.unwrap_or_default().iter().all(|id| index.reference(BlobType::Data, id)) {
                    return false;
                }
                pending.extend(node.subtree.map(|id| *id));
            }
        }
        true
    }
}
