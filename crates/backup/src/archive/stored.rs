//! Lists the entries of a snapshot that this archiver has written, so that a later snapshot can include them again.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};

use rustic_core::TreeId;
use rustic_core::repofile::{Node, SnapshotFile, Tree};

use super::Archiver;
use crate::repository::{BackupError, Result};

impl Archiver {
    /// The entries of the source whose directory `root` is `path` in the snapshot, without their content. A directory
    /// that is not selected is not entered.
    pub fn list_stored(
        &self,
        snapshot: &SnapshotFile,
        root: &Path,
        path: &Path,
        is_selected: impl Fn(&Path) -> bool,
    ) -> Result<BTreeMap<PathBuf, Node>> {
        let mut entries = BTreeMap::new();
        let mut pending = vec![(PathBuf::from("/"), snapshot.tree)];

        while let Some((directory, tree)) = pending.pop() {
            for node in self.read_nodes(tree)? {
                let stored_path = directory.join(node.name());
                let source_path = stored_path.strip_prefix(path).ok().map(|relative| root.join(relative));
                if source_path.as_deref().is_some_and(|source_path| !is_selected(source_path)) {
                    continue;
                }

                pending.extend(node.subtree.map(|subtree| (stored_path, subtree)));
                entries.extend(source_path.map(|source_path| (source_path, Node { content: None, ..node })));
            }
        }

        Ok(entries)
    }

    fn read_nodes(&self, id: TreeId) -> Result<Vec<Node>> {
        let json = self.writer.borrow_mut().0.read_tree(&id);
        let tree = json.and_then(|json| serde_json::from_slice::<Tree>(&json).ok());
        let tree = tree.ok_or_else(|| BackupError::Repository("the first pass cannot be read back".to_owned()))?;
        Ok(tree.nodes)
    }
}
