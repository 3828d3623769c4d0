//! Lists the directories of a volume in which a PostgreSQL data directory can be. A service controls the files in its
//! volumes, so the search is bounded.

use std::collections::VecDeque;
use std::fs::{self, DirEntry};
use std::path::{Path, PathBuf};

/// Images put the data directory up to three levels below the volume's root, as in `18/docker`.
const DEPTH_MAX: usize = 5;
/// Bounds the search in a volume. Directories near its root are found first.
pub const DIRECTORIES_MAX: usize = 50_000;

/// The root and the directories below it. Symbolic links are not followed.
pub fn list_directories(root: &Path) -> Vec<PathBuf> {
    let mut directories = Vec::new();
    let mut pending = VecDeque::from([(root.to_owned(), 0)]);

    while let Some((directory, depth)) = pending.pop_front() {
        if depth < DEPTH_MAX {
            let remaining = DIRECTORIES_MAX.saturating_sub(directories.len() + pending.len());
            let children = fs::read_dir(&directory).into_iter().flatten().flatten().filter(is_searchable_directory);
            pending.extend(children.take(remaining).map(|entry| (entry.path(), depth + 1)));
        }
        directories.push(directory);
    }

    directories
}

/// The backup process receives paths as text.
fn is_searchable_directory(entry: &DirEntry) -> bool {
    entry.file_type().is_ok_and(|file_type| file_type.is_dir()) && entry.file_name().to_str().is_some()
}
