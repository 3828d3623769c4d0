//! Private key files: created with mode 0600, replaced atomically, and rejected if other users can read them.

use std::fs::{self, File};
use std::io::{self, Read as _};
use std::os::unix::fs::{DirBuilderExt as _, PermissionsExt as _};
use std::path::{Path, PathBuf};

use zeroize::Zeroizing;

/// Maximum size of a key file. A chain of certificates is a few KiB.
const FILE_LENGTH_MAX: u64 = 256 * 1024;

#[derive(Debug, thiserror::Error)]
pub enum PrivateFileError {
    #[error("{} does not exist", path.display())]
    Missing { path: PathBuf },
    #[error("{} already exists and is not replaced", path.display())]
    Exists { path: PathBuf },
    #[error("{} contains a key, and other users can read it (mode {mode:o}); run: chmod 600 {}", path.display(), path.display())]
    ReadableByOthers { path: PathBuf, mode: u32 },
    #[error("{} exceeds the size limit of {max} bytes", path.display())]
    TooLarge { path: PathBuf, max: u64 },
    #[error("cannot read {}", path.display())]
    Read {
        path: PathBuf,
        #[source]
        source: io::Error,
    },
    #[error("cannot write {}", path.display())]
    Write {
        path: PathBuf,
        #[source]
        source: io::Error,
    },
}

/// Reads a key file.
pub fn read(path: &Path) -> Result<Zeroizing<Vec<u8>>, PrivateFileError> {
    read_with_limit(path, FILE_LENGTH_MAX)
}

/// Reads a file that may be larger than a key file.
pub fn read_with_limit(path: &Path, max: u64) -> Result<Zeroizing<Vec<u8>>, PrivateFileError> {
    let file = File::open(path).map_err(|source| read_error(path, source))?;
    // Checks the open file, because the path may be replaced in between.
    let mode = file.metadata().map_err(|source| read_error(path, source))?.permissions().mode() & 0o7777;
    if mode & 0o077 != 0 {
        return Err(PrivateFileError::ReadableByOthers { path: path.to_owned(), mode });
    }

    let mut bytes = Zeroizing::new(Vec::new());
    file.take(max.saturating_add(1)).read_to_end(&mut bytes).map_err(|source| read_error(path, source))?;
    if bytes.len() as u64 > max {
        return Err(PrivateFileError::TooLarge { path: path.to_owned(), max });
    }
    Ok(bytes)
}

fn read_error(path: &Path, source: io::Error) -> PrivateFileError {
    match source.kind() {
        io::ErrorKind::NotFound => PrivateFileError::Missing { path: path.to_owned() },
        _ => PrivateFileError::Read { path: path.to_owned(), source },
    }
}

/// Creates or replaces the file atomically. Concurrently or after a crash, a reader sees either the old or the new
/// file.
pub fn replace(path: &Path, bytes: &[u8]) -> Result<(), PrivateFileError> {
    create_parent(path)
        .and_then(|()| orca_files::replace(path, orca_files::PRIVATE, bytes))
        .map_err(|source| write_error(path, source))
}

/// Writes a file that must not exist yet: replacing a key would make the data that it sealed unreadable.
pub fn create(path: &Path, bytes: &[u8]) -> Result<(), PrivateFileError> {
    create_parent(path)
        .and_then(|()| orca_files::create(path, orca_files::PRIVATE, bytes))
        .map_err(|source| write_error(path, source))
}

/// Creates the parent directories, which are private too.
fn create_parent(path: &Path) -> io::Result<()> {
    match path.parent() {
        Some(parent) => fs::DirBuilder::new().recursive(true).mode(0o700).create(parent),
        None => Ok(()),
    }
}

fn write_error(path: &Path, source: io::Error) -> PrivateFileError {
    match source.kind() {
        io::ErrorKind::AlreadyExists => PrivateFileError::Exists { path: path.to_owned() },
        _ => PrivateFileError::Write { path: path.to_owned(), source },
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_key_file_is_private_and_written_atomically() {
        let directory = tempfile::tempdir().unwrap();
        let path = directory.path().join("keys/one");
        assert!(matches!(read(&path), Err(PrivateFileError::Missing { .. })));

        create(&path, b"first").unwrap();
        assert_eq!(fs::metadata(&path).unwrap().permissions().mode() & 0o777, 0o600);
        assert_eq!(fs::metadata(path.parent().unwrap()).unwrap().permissions().mode() & 0o777, 0o700);
        assert!(matches!(create(&path, b"second"), Err(PrivateFileError::Exists { .. })));
        assert_eq!(read(&path).unwrap().as_slice(), b"first");

        replace(&path, b"second").unwrap();
        assert_eq!(read(&path).unwrap().as_slice(), b"second");
        assert_eq!(fs::metadata(&path).unwrap().permissions().mode() & 0o777, 0o600);
        assert_eq!(fs::read_dir(path.parent().unwrap()).unwrap().count(), 1, "no temporary file stays");

        fs::set_permissions(&path, fs::Permissions::from_mode(0o640)).unwrap();
        assert!(read(&path).unwrap_err().to_string().contains("chmod 600"));
    }
}
