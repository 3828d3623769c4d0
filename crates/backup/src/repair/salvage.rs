//! Rewrites the trees of a snapshot without the blobs that are lost. Orca never restores the result, because it is not a
//! complete backup, but `restic restore` can extract it.

use std::collections::BTreeMap;

use orca_model::collections::StableSort as _;
use rustic_core::jiff::Timestamp;
use rustic_core::jiff::tz::TimeZone;
use rustic_core::repofile::{SnapshotFile, StringList};
use rustic_core::{Id, RusticResult};
use serde::{Deserialize, Serialize};
use serde_json::{Value, json};

use crate::codec::{encoding_error, hash};
use crate::tags::SALVAGED_TAG;
use crate::trees::{NodeReferences, TreeReader};

/// Is appended to the name of a file that has lost a part of its content.
const INCOMPLETE_SUFFIX: &str = ".incomplete";

pub struct TreeSalvage<'r, 'a> {
    reader: &'r mut TreeReader<'a>,
    /// The JSON of the rewritten trees, which have to be stored.
    pub new_trees: BTreeMap<Id, Vec<u8>>,
}

/// A tree whose nodes keep all fields, including unknown ones.
#[derive(Serialize, Deserialize)]
struct Tree {
    nodes: Vec<Value>,
}

impl<'r, 'a> TreeSalvage<'r, 'a> {
    pub fn new(reader: &'r mut TreeReader<'a>) -> TreeSalvage<'r, 'a> {
        TreeSalvage { reader, new_trees: BTreeMap::new() }
    }

    /// The ID of a tree with what remains of this one, or `None` if nothing does.
    pub fn rewrite_tree(&mut self, id: &Id) -> RusticResult<Option<Id>> {
        let tree = self.reader.read_tree(id)?.and_then(|json| serde_json::from_slice::<Tree>(&json).ok());
        let Some(tree) = tree else { return Ok(None) };

        let mut nodes = Vec::new();
        for node in &tree.nodes {
            let Ok(references) = NodeReferences::deserialize(node) else { continue };
            if self.reader.is_node_complete(&references)? {
                nodes.push(node.clone());
            } else if let Some(subtree) = &references.subtree {
                nodes.extend(self.rewrite_directory(node, subtree)?);
            } else {
                nodes.extend(self.rewrite_file(node, references.content.unwrap_or_default(), &tree));
            }
        }
        if nodes.is_empty() {
            return Ok(None);
        }

        nodes.stable_sort_by(|left, right| left["name"].as_str().cmp(&right["name"].as_str()));
        let mut json = serde_json::to_vec(&Tree { nodes }).map_err(encoding_error)?;
        json.push(b'\n');

        let id = hash(&json);
        self.new_trees.insert(id, json);
        Ok(Some(id))
    }

    fn rewrite_directory(&mut self, node: &Value, subtree: &Id) -> RusticResult<Option<Value>> {
        let Some(subtree) = self.rewrite_tree(subtree)? else { return Ok(None) };
        let mut node = node.clone();
        node["subtree"] = json!(subtree);
        Ok(Some(node))
    }

    /// The file with its remaining blobs, under a name that no other node of its tree has.
    fn rewrite_file(&self, node: &Value, mut content: Vec<Id>, tree: &Tree) -> Option<Value> {
        content.retain(|id| self.reader.data_length(id).is_some());
        if content.is_empty() {
            return None;
        }

        let mut name = format!("{}{INCOMPLETE_SUFFIX}", node["name"].as_str()?);
        while tree.nodes.iter().any(|other| other["name"].as_str() == Some(name.as_str())) {
            name.push('~');
        }

        let size: u64 = content.iter().filter_map(|id| self.reader.data_length(id)).map(u64::from).sum();
        let mut node = node.clone();
        node["name"] = json!(name);
        node["size"] = json!(size);
        node["content"] = json!(content);
        Some(node)
    }
}

/// The snapshot for a rewritten tree. Its time and its path keep `restic restore latest` from selecting it.
pub fn salvaged_snapshot(original: &SnapshotFile, tree: Id) -> SnapshotFile {
    let mut paths = StringList::default();
    paths.add(format!("/salvaged{}", original.paths));
    let mut tags = StringList::default();
    tags.add(SALVAGED_TAG.to_owned());

    SnapshotFile {
        time: Timestamp::UNIX_EPOCH.to_zoned(TimeZone::UTC),
        tree: tree.into(),
        paths,
        tags,
        original: Some(original.id),
        summary: None,
        id: Id::default().into(),
        ..original.clone()
    }
}
