//! Keeps tests independent of the location of the clone and of the user's environment.

use std::ffi::OsStr;
use std::fs;
use std::path::Path;
use std::process::Command;

use tempfile::TempDir;

use super::node::PROXY_IO_VARIABLE;

/// Unlike `/tmp`, it is on a disk.
const SCRATCH_PARENT: &str = "/var/tmp";

/// A temporary directory outside the clone, whose path is short and has no spaces or symbolic links.
///
/// A data directory contains Unix sockets, whose paths have at most 107 bytes. Orca also treats a directory differently
/// if it is in a Git working tree, or below a path that a policy names.
pub fn scratch_directory(prefix: &str) -> TempDir {
    let parent = fs::canonicalize(SCRATCH_PARENT).unwrap();
    tempfile::Builder::new().prefix(prefix).tempdir_in(parent).unwrap()
}

/// A command with this home directory, and only the environment variables that a shell needs.
pub fn isolated_command(program: &Path, home: &Path) -> Command {
    let mut command = Command::new(program);
    command.env_clear();
    for name in ["PATH", "DOCKER_HOST", "LLVM_PROFILE_FILE", PROXY_IO_VARIABLE] {
        if let Some(value) = std::env::var_os(name) {
            command.env(name, value);
        }
    }

    command.env("HOME", home).env("TERM", "dumb").env("LC_ALL", "C.UTF-8");
    command
}

/// Quotes a word for a shell. The path of the binary under test may contain spaces.
pub fn shell_quote(word: impl AsRef<OsStr>) -> String {
    format!("'{}'", word.as_ref().to_str().unwrap().replace('\'', r"'\''"))
}
