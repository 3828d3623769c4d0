//! Durable, atomic writes of files.
//!
//! The content is written to a temporary file in the same directory, synchronized, and then given its name. A reader
//! sees the old file or the new one, also after a crash. Once a function has returned, the new file survives a power
//! failure. A crash can leave a temporary file behind, so code that lists a directory must skip [temporary](is_temporary)
//! names.

use std::fs::{self, File, OpenOptions, Permissions};
use std::io::{self, Write as _};
use std::os::unix::fs::{OpenOptionsExt as _, PermissionsExt as _};
use std::path::Path;

use tempfile::NamedTempFile;

/// The mode of a file that only its owner may read.
pub const PRIVATE: u32 = 0o600;
/// The mode of a file that every user may read.
pub const PUBLIC: u32 = 0o644;

const TEMPORARY_PREFIX: &str = ".orca-";
const TEMPORARY_SUFFIX: &str = ".new";

/// Creates or replaces a file. It has exactly `mode`, regardless of the umask.
pub fn replace(path: &Path, mode: u32, bytes: &[u8]) -> io::Result<()> {
    replace_with(path, mode, |file| file.write_all(bytes))
}

/// Like [`replace`], for content that `write` produces. If `write` fails, the old file stays.
pub fn replace_with(path: &Path, mode: u32, write: impl FnOnce(&mut File) -> io::Result<()>) -> io::Result<()> {
    let mut temporary = create_temporary(path)?;
    write(temporary.as_file_mut())?;
    finish(temporary.as_file(), mode)?;

    temporary.persist(path)?;
    sync_parent(path)
}

/// Writes a file that must not exist yet. Fails with [`io::ErrorKind::AlreadyExists`] if it does.
pub fn create(path: &Path, mode: u32, bytes: &[u8]) -> io::Result<()> {
    let mut temporary = create_temporary(path)?;
    temporary.as_file_mut().write_all(bytes)?;
    finish(temporary.as_file(), mode)?;

    temporary.persist_noclobber(path)?;
    sync_parent(path)
}

/// Makes the creation, renaming or removal of `path` durable.
pub fn sync_parent(path: &Path) -> io::Result<()> {
    File::open(parent(path))?.sync_all()
}

/// Removes the temporary files that interrupted writes left beside `path`. No other write in that directory may be in
/// progress.
pub fn remove_leftovers(path: &Path) -> io::Result<()> {
    for entry in fs::read_dir(parent(path))? {
        let entry = entry?;
        if entry.file_name().to_str().is_some_and(is_temporary) {
            fs::remove_file(entry.path())?;
        }
    }
    Ok(())
}

/// Whether this is the name of a temporary file of this crate.
pub fn is_temporary(name: &str) -> bool {
    name.starts_with(TEMPORARY_PREFIX) && name.ends_with(TEMPORARY_SUFFIX)
}

/// Creates a private file beside `path`, which is removed when it is dropped. Its name does not contain that of `path`,
/// which may be of maximum length.
fn create_temporary(path: &Path) -> io::Result<NamedTempFile> {
    // `tempfile_in` would wrap an error, which hides the error number from the callers.
    let open = |path: &Path| OpenOptions::new().read(true).write(true).create_new(true).mode(PRIVATE).open(path);
    tempfile::Builder::new().prefix(TEMPORARY_PREFIX).suffix(TEMPORARY_SUFFIX).make_in(parent(path), open)
}

fn finish(file: &File, mode: u32) -> io::Result<()> {
    // Some network and removable file systems refuse every change of mode, so only a necessary one is made.
    if mode != PRIVATE {
        file.set_permissions(Permissions::from_mode(mode))?;
    }
    file.sync_all()
}

fn parent(path: &Path) -> &Path {
    path.parent().filter(|parent| !parent.as_os_str().is_empty()).unwrap_or(Path::new("."))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn names(directory: &Path) -> Vec<String> {
        fs::read_dir(directory).unwrap().map(|entry| entry.unwrap().file_name().into_string().unwrap()).collect()
    }

    #[test]
    fn a_replaced_file_has_the_new_content_and_mode() {
        let directory = tempfile::tempdir().unwrap();
        let path = directory.path().join("n".repeat(255));

        for (mode, content) in [(PUBLIC, "first"), (PRIVATE, "second")] {
            replace(&path, mode, content.as_bytes()).unwrap();
            assert_eq!(fs::read_to_string(&path).unwrap(), content);
            assert_eq!(fs::metadata(&path).unwrap().permissions().mode() & 0o777, mode);
        }
        assert_eq!(names(directory.path()).len(), 1);
    }

    #[test]
    fn a_failed_write_keeps_the_old_file_and_leaves_no_temporary_file() {
        let directory = tempfile::tempdir().unwrap();
        let path = directory.path().join("file");
        replace(&path, PRIVATE, b"old").unwrap();

        let result = replace_with(&path, PRIVATE, |file| {
            file.write_all(b"ne")?;
            assert_eq!(names(directory.path()).iter().filter(|name| is_temporary(name)).count(), 1);
            Err(io::ErrorKind::StorageFull.into())
        });

        assert_eq!(result.unwrap_err().kind(), io::ErrorKind::StorageFull);
        assert_eq!(fs::read(&path).unwrap(), b"old");
        assert_eq!(names(directory.path()), ["file"]);
    }

    #[test]
    fn an_error_keeps_its_number() {
        let directory = tempfile::tempdir().unwrap();
        let error = replace(&directory.path().join("missing/file"), PRIVATE, b"new").unwrap_err();
        assert!(error.kind() == io::ErrorKind::NotFound && error.raw_os_error().is_some(), "{error:?}");
    }

    #[test]
    fn only_temporary_files_are_leftovers() {
        let directory = tempfile::tempdir().unwrap();
        let path = directory.path().join("orca.new");
        replace(&path, PRIVATE, b"kept").unwrap();
        std::mem::forget(create_temporary(&path).unwrap());
        assert_eq!(names(directory.path()).len(), 2);

        remove_leftovers(&path).unwrap();
        assert_eq!(names(directory.path()), ["orca.new"]);
    }

    #[test]
    fn create_does_not_replace_a_file() {
        let directory = tempfile::tempdir().unwrap();
        let path = directory.path().join("file");
        create(&path, PRIVATE, b"first").unwrap();

        assert_eq!(create(&path, PRIVATE, b"second").unwrap_err().kind(), io::ErrorKind::AlreadyExists);
        assert_eq!(fs::read(&path).unwrap(), b"first");
        assert_eq!(names(directory.path()), ["file"]);
    }

    #[test]
    fn concurrent_writers_never_mix_their_content() {
        let directory = tempfile::tempdir().unwrap();
        let path = &directory.path().join("file");

        std::thread::scope(|scope| {
            for byte in 0..4 {
                scope.spawn(move || {
                    replace(path, PRIVATE, &[byte; 100_000]).unwrap();
                    let content = fs::read(path).unwrap();
                    assert_eq!(content, [content[0]; 100_000]);
                });
            }
        });
    }
}
