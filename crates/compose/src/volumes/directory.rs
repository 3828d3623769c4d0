//! Names the volumes of mounted paths, and finds the directories that are small enough to be part of a specification.

use orca_model::collections::StableSort as _;
use orca_rules::check::FILES_MAX;
use orca_rules::size::FILE_CONTENT_BYTES_MAX;

use super::content::{DIRECTORIES_MAX, PLACEHOLDERS};
use crate::load::join;
use crate::{Files, PathKind};

/// The longest part of a volume's name that is derived from the path. It leaves space for a checksum and a digest.
const STEM_LENGTH_MAX: usize = 40;

/// Whether the directories below this one share its volume. The project's own directory and its parents hold source
/// code.
pub fn can_be_volume_root(path: &str) -> bool {
    !path.is_empty() && !path.ends_with("..")
}

/// The name of a directory's volume. Data is stored under it, so the derivation must never change.
pub fn volume_name(path: &str) -> String {
    // The checksum is FNV-1a, folded to 24 bits.
    let hash = path.bytes().fold(0x811c_9dc5_u32, |hash, byte| (hash ^ u32::from(byte)).wrapping_mul(0x0100_0193));
    let words: Vec<&str> = path.split(|c: char| !c.is_ascii_alphanumeric()).filter(|word| !word.is_empty()).collect();
    let mut stem = if words.is_empty() { "project".to_owned() } else { words.join("-").to_ascii_lowercase() };
    stem.truncate(STEM_LENGTH_MAX);
    format!("{}-{:06x}", stem.trim_end_matches('-'), (hash >> 24) ^ (hash & 0x00ff_ffff))
}

/// All files below a directory, or `None` unless they are readable text within the limits of `[[service.file]]`.
pub fn text_files(root: &str, files: &dyn Files) -> Option<Vec<String>> {
    if files.kind(root) == PathKind::Missing {
        return Some(Vec::new());
    }

    let mut names = Vec::new();
    let mut bytes = 0;
    let mut pending = vec![String::new()];
    for _ in 0..DIRECTORIES_MAX {
        let Some(directory) = pending.pop() else {
            names.stable_sort();
            return Some(names);
        };

        for name in
            files.list(&join(root, &directory))?.into_iter().filter(|name| !PLACEHOLDERS.contains(&name.as_str()))
        {
            let name = format!("{directory}{name}");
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
