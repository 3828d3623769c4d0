//! Decides how a directory that a Compose service mounts, such as `./conf:/etc/app`, can be stored in the cluster. A
//! few small text files fit into the service's specification. Other directories need a volume, which is named after the
//! path.
//!
//! Paths are relative to the project's directory, whose own path is empty.

use orca_model::collections::StableSort as _;
use orca_rules::check::FILES_MAX;
use orca_rules::size::FILE_CONTENT_BYTES_MAX;

use super::content::{DIRECTORIES_MAX, PLACEHOLDERS};
use crate::load::join;
use crate::{Files, PathKind};

/// The longest part of a volume's name that is derived from the path. It leaves space for a checksum and a digest.
const STEM_LENGTH_MAX: usize = 40;

/// Whether mounts below this directory may share its volume. That excludes the project's own directory and its parents,
/// which hold source code.
pub fn can_be_volume_root(path: &str) -> bool {
    !path.is_empty() && !path.ends_with("..")
}

/// The name of a directory's volume: the words of its path and a checksum, which distinguishes paths with the same
/// words. Data is stored under this name, so the derivation must never change.
pub fn volume_name(path: &str) -> String {
    // The checksum is FNV-1a, folded to 24 bits.
    let hash = path.bytes().fold(0x811c_9dc5_u32, |hash, byte| (hash ^ u32::from(byte)).wrapping_mul(0x0100_0193));

    let words: Vec<&str> = path.split(|c: char| !c.is_ascii_alphanumeric()).filter(|word| !word.is_empty()).collect();
    let mut stem = if words.is_empty() { "project".to_owned() } else { words.join("-").to_ascii_lowercase() };
    stem.truncate(STEM_LENGTH_MAX);
    format!("{}-{:06x}", stem.trim_end_matches('-'), (hash >> 24) ^ (hash & 0x00ff_ffff))
}

/// The sorted paths of all files below `root`, relative to it. Returns `None` if a file is not readable text, if the
/// files exceed the limits of `[[service.file]]`, or if there are too many directories.
pub fn text_files(root: &str, files: &dyn Files) -> Option<Vec<String>> {
    if files.kind(root) == PathKind::Missing {
        return Some(Vec::new());
    }

    let mut names = Vec::new();
    let mut bytes = 0;
    // The directories that remain to be listed. Each is a prefix for its entries: empty for the root, or like `conf/`.
    let mut pending = vec![String::new()];
    for _ in 0..DIRECTORIES_MAX {
        let Some(directory) = pending.pop() else {
            names.stable_sort();
            return Some(names);
        };

        for entry in files.list(&join(root, &directory))? {
            if PLACEHOLDERS.contains(&entry.as_str()) {
                continue;
            }

            let name = format!("{directory}{entry}");
            match files.kind(&join(root, &name)) {
                PathKind::Directory => pending.push(format!("{name}/")),
                PathKind::File | PathKind::Executable => {
                    bytes += files.read(&join(root, &name)).ok()?.text.len();
                    names.push(name);
                }
                PathKind::Other | PathKind::Missing => return None,
            }
            if names.len() > FILES_MAX || bytes > FILE_CONTENT_BYTES_MAX {
                return None;
            }
        }
    }

    None
}
