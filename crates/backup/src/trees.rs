//! Follows the trees of snapshots to determine whether all of their blobs exist.

use std::collections::HashMap;

use rustic_core::repofile::BlobType;
use rustic_core::{FileType, Id, RusticResult};
use serde::Deserialize;

use crate::codec::Cipher;
use crate::pack::{Extent, Pack};
use crate::store::Store;

/// Reads trees from a set of packs. Snapshots share most trees, so the result for each is remembered.
pub struct TreeReader<'a> {
    store: &'a dyn Store,
    cipher: &'a Cipher,
    /// The length of each data blob's content.
    data_lengths: HashMap<Id, u32>,
    /// The pack of each tree, and its position there.
    trees: HashMap<Id, (Id, Extent)>,
    is_tree_complete: HashMap<Id, bool>,
}

/// The fields of a tree that refer to blobs.
#[derive(Deserialize)]
struct TreeReferences {
    nodes: Option<Vec<NodeReferences>>,
}

#[derive(Deserialize)]
pub struct NodeReferences {
    pub content: Option<Vec<Id>>,
    pub subtree: Option<Id>,
}

impl<'a> TreeReader<'a> {
    pub fn new<'p>(
        store: &'a dyn Store,
        cipher: &'a Cipher,
        packs: impl IntoIterator<Item = &'p Pack>,
    ) -> TreeReader<'a> {
        let mut data_lengths = HashMap::new();
        let mut trees = HashMap::new();
        for pack in packs {
            for blob in &pack.blobs {
                match blob.kind {
                    BlobType::Data => _ = data_lengths.insert(blob.id, blob.extent.content_length()),
                    BlobType::Tree => _ = trees.insert(blob.id, (pack.id, blob.extent)),
                }
            }
        }
        TreeReader { store, cipher, data_lengths, trees, is_tree_complete: HashMap::new() }
    }

    /// The length of a data blob's content, or `None` if it is absent.
    pub fn data_length(&self, id: &Id) -> Option<u32> {
        self.data_lengths.get(id).copied()
    }

    /// The JSON of a tree, or `None` if it is absent or corrupt.
    pub fn read_tree(&self, id: &Id) -> RusticResult<Option<Vec<u8>>> {
        let Some((pack, extent)) = self.trees.get(id) else { return Ok(None) };
        let message = self.store.read_partial(FileType::Pack, pack, false, extent.offset, extent.length)?;
        Ok(self.cipher.decode_blob(&message, extent.uncompressed_length).ok())
    }

    /// Whether the tree and everything below it exist.
    pub fn is_complete(&mut self, id: &Id) -> RusticResult<bool> {
        if let Some(is_complete) = self.is_tree_complete.get(id) {
            return Ok(*is_complete);
        }

        let tree = self.read_tree(id)?.and_then(|json| serde_json::from_slice::<TreeReferences>(&json).ok());
        let mut is_complete = tree.is_some();
        for node in tree.and_then(|tree| tree.nodes).unwrap_or_default() {
            is_complete = is_complete && self.is_node_complete(&node)?;
        }

        self.is_tree_complete.insert(*id, is_complete);
        Ok(is_complete)
    }

    pub fn is_node_complete(&mut self, node: &NodeReferences) -> RusticResult<bool> {
        match &node.subtree {
            Some(subtree) => self.is_complete(subtree),
            None => Ok(node.content.iter().flatten().all(|id| self.data_lengths.contains_key(id))),
        }
    }
}
