//! Digests the files of a mounted path on disk. A digest covers what Git stores of a file: its content and whether it is
//! executable, but not its owner, times or other permissions.

use std::fs::{self, Metadata};
use std::io::Read as _;
use std::os::unix::ffi::OsStrExt as _;
use std::os::unix::fs::PermissionsExt as _;
use std::path::Path;

use aws_lc_rs::digest::{Context, SHA256};
use orca_model::collections::{SortedMap, StableSort as _};

use crate::{EntryFilter, FileDigest};

/// Each entry of a directory counts as at least one disk block.
pub const ENTRY_BYTES: u64 = 4096;

/// Implements [`Files::digest_files`](crate::Files::digest_files).
pub fn digest_files(root: &Path, bytes_max: u64, filter: EntryFilter<'_>) -> Option<SortedMap<String, FileDigest>> {
    let root = fs::canonicalize(root).ok()?;
    let metadata = fs::metadata(&root).ok()?;
    if metadata.is_file() {
        return Some(SortedMap::from([(String::new(), digest_file(&root, &metadata)?)]));
    }

    let mut files = Vec::new();
    let mut bytes = 0_u64;
    let mut pending = vec![root.clone()];
    while let Some(directory) = pending.pop() {
        let entries = fs::read_dir(directory).ok()?.map(|entry| Some(entry.ok()?.path()));
        let mut paths: Vec<_> = entries.collect::<Option<_>>()?;
        paths.stable_sort();

        for path in paths {
            let metadata = fs::symlink_metadata(&path).ok()?;
            let name = path.strip_prefix(&root).ok()?.to_string_lossy().into_owned();
            if !filter(&name, metadata.is_dir()) {
                continue;
            }

            bytes =
                bytes.saturating_add(if metadata.is_file() { metadata.len().max(ENTRY_BYTES) } else { ENTRY_BYTES });
            if bytes > bytes_max {
                return None;
            }
            if metadata.is_dir() {
                pending.push(path);
            } else if metadata.is_file() || metadata.is_symlink() {
                files.push((name, path, metadata));
            }
        }
    }

    files.into_iter().map(|(name, path, metadata)| Some((name, digest_file(&path, &metadata)?))).collect()
}

fn digest_file(path: &Path, metadata: &Metadata) -> Option<FileDigest> {
    let mut context = Context::new(&SHA256);
    if metadata.is_symlink() {
        context.update(b"l");
        context.update(fs::read_link(path).ok()?.as_os_str().as_bytes());
    } else {
        context.update(if metadata.permissions().mode() & 0o100 == 0 { b"f" } else { b"x" });
        let mut file = fs::File::open(path).ok()?;
        let mut buffer = vec![0; 64 << 10];
        while let length @ 1.. = file.read(&mut buffer).ok()? {
            context.update(&buffer[..length]);
        }
    }
    context.finish().as_ref().try_into().ok()
}
