//! Describes a [`WorkingDirectory`](crate::WorkingDirectory) on disk. Git itself lists the committed files, so the result
//! does not depend on the reason for which another file is not committed.

use std::fs;
use std::os::unix::ffi::OsStrExt as _;
use std::os::unix::fs::MetadataExt as _;
use std::path::Path;
use std::process::{Command, Stdio};
use std::time::UNIX_EPOCH;

use aws_lc_rs::digest::{Context, SHA256};
use orca_model::collections::SortedSet;

/// A new clone at the same path has another inode or time of creation.
pub fn identify(directory: &Path) -> String {
    let path = fs::canonicalize(directory).unwrap_or_else(|_| directory.to_owned());
    let mut context = Context::new(&SHA256);
    context.update(path.as_os_str().as_bytes());

    if let Ok(metadata) = fs::metadata(&path) {
        let created = metadata.created().ok().and_then(|time| time.duration_since(UNIX_EPOCH).ok());
        context.update(&metadata.ino().to_be_bytes());
        context.update(&created.unwrap_or_default().as_nanos().to_be_bytes());
    }

    let prefix = *context.finish().as_ref().first_chunk().expect("a SHA-256 digest has 32 bytes");
    format!("{:016x}", u64::from_be_bytes(prefix))
}

/// Empty if there is no commit, or Git is not installed. The files of submodules are omitted, as in a plain clone.
pub fn committed_files(directory: &Path) -> SortedSet<String> {
    let mut git = Command::new("git");
    git.args(["ls-tree", "-r", "-z", "--name-only", "HEAD"]).current_dir(directory).stdin(Stdio::null());
    // Git sets these for its hooks, and would then take the mounted directory for the top of the repository.
    git.env_remove("GIT_DIR").env_remove("GIT_WORK_TREE");

    let Some(output) = git.output().ok().filter(|output| output.status.success()) else { return SortedSet::new() };
    String::from_utf8_lossy(&output.stdout).split_terminator('\0').map(str::to_owned).collect()
}
