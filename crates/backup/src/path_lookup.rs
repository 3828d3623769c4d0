//! Looks up paths in the directory tree of a snapshot.

use std::os::unix::ffi::OsStrExt as _;

use orca_model::backup::path::VolumePath;
use rustic_core::repofile::Node;
use rustic_core::{IndexedFullStatus, Repository, RusticError, RusticResult};

/// The maximum number of entries that an error lists.
const LISTED_NAMES_MAX: usize = 10;

#[derive(Debug, thiserror::Error)]
pub enum PathError {
    #[error(transparent)]
    Repository(#[from] Box<RusticError>),
    #[error(
        "the backup has no `{path}`: {parent} has {entries}. `--path` is relative to the volume, not to the container"
    )]
    Missing { path: VolumePath, parent: String, entries: String },
}

/// The nodes of a path and its parent directories below `root`, outermost first. No symbolic link is followed.
pub fn find_path(
    repository: &Repository<IndexedFullStatus>,
    root: &Node,
    path: &VolumePath,
) -> Result<Vec<Node>, PathError> {
    let mut nodes: Vec<Node> = Vec::new();
    for component in path.components() {
        let entries = read_entries(repository, nodes.last().unwrap_or(root))?;
        let Some(node) = entries.iter().find(|node| node.name().as_bytes() == component.as_bytes()) else {
            return Err(missing_path_error(path, nodes.len(), &entries));
        };
        nodes.push(node.clone());
    }

    Ok(nodes)
}

pub fn read_entries(repository: &Repository<IndexedFullStatus>, directory: &Node) -> RusticResult<Vec<Node>> {
    match directory.subtree.as_ref().filter(|_| directory.is_dir()) {
        Some(tree) => Ok(repository.get_tree(tree)?.nodes),
        None => Ok(Vec::new()),
    }
}

/// `entries` are those of the last parent that exists, which has `depth` components.
fn missing_path_error(path: &VolumePath, depth: usize, entries: &[Node]) -> PathError {
    let parent = match depth {
        0 => "the root of the volume".to_owned(),
        _ => format!("`{}`", path.components().take(depth).collect::<Vec<_>>().join("/")),
    };

    let mut names: Vec<String> =
        entries.iter().take(LISTED_NAMES_MAX).map(|node| format!("{:?}", node.name())).collect();
    if entries.len() > LISTED_NAMES_MAX {
        names.push(format!("and {} more", entries.len() - LISTED_NAMES_MAX));
    }

    let entries = if names.is_empty() { "no entries".to_owned() } else { names.join(", ") };
    PathError::Missing { path: path.clone(), parent, entries }
}
