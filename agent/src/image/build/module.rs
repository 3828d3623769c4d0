//! Takes a Wasm component from the result of a build. BuildKit exports the last stage as an archive, which is not
//! unpacked, so none of its links or devices reach the node's file system.

use std::fs::{self, File};
use std::io::{self, Read as _};
use std::path::{Component, Path, PathBuf};

use orca_model::limit::MODULE_BYTES_MAX;

use super::error::BuildError;

/// The archive in the directory of a service's builds.
pub const RESULT_FILE: &str = "result.tar";

/// Reads the file at `path` in the archive, and deletes the archive.
pub fn take_component(directory: &Path, path: &str) -> Result<Vec<u8>, BuildError> {
    let archive_path = directory.join(RESULT_FILE);
    let found = File::open(&archive_path).and_then(|archive| {
        fs::remove_file(&archive_path)?;
        read_file(archive, &normalize(Path::new(path)))
    });

    match found.map_err(BuildError::ReadResult)? {
        None => Err(BuildError::ModuleMissing(path.to_owned())),
        Some(bytes) if bytes.len() as u64 > MODULE_BYTES_MAX => Err(BuildError::ModuleTooLarge(path.to_owned())),
        Some(bytes) => Ok(bytes),
    }
}

fn read_file(archive: File, path: &Path) -> io::Result<Option<Vec<u8>>> {
    for entry in tar::Archive::new(archive).entries_with_seek()? {
        let entry = entry?;
        if entry.header().entry_type().is_file() && normalize(&entry.path()?) == path {
            let mut bytes = Vec::new();
            entry.take(MODULE_BYTES_MAX + 1).read_to_end(&mut bytes)?;
            return Ok(Some(bytes));
        }
    }
    Ok(None)
}

/// Removes a leading `/` or `./`.
fn normalize(path: &Path) -> PathBuf {
    path.components().filter(|component| !matches!(component, Component::RootDir | Component::CurDir)).collect()
}
