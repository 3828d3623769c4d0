//! Finds and reads the files of a Compose project in a directory.

pub mod choice;
mod digests;
mod git;

use std::io::Read as _;
use std::os::unix::ffi::OsStrExt as _;
use std::os::unix::fs::{MetadataExt as _, PermissionsExt as _};
use std::path::{Path, PathBuf};
use std::{fs, io};

use aws_lc_rs::digest::{Context, SHA256};
use orca_config::files::{SERVICE_FILE, SERVICES_DIRECTORY};
use orca_config::text::{self, EncodingError};
use orca_config::toml::{FILE_BYTES_MAX, FileReadError, SourceFile, VARIABLES_FILE};
use orca_model::collections::{SortedMap, StableSort as _};
use orca_model::project::mounts::FilePermissions;
use orca_model::spec::container::Owner;

use self::digests::ENTRY_BYTES;
use crate::{EntryFilter, FileDigest, Files, PathKind, WorkingDirectory, listed_files};

/// The files that Compose looks for in a directory, and those that it merges into the first that it finds.
pub const COMPOSE_FILES: [&str; 4] = ["compose.yaml", "compose.yml", "docker-compose.yml", "docker-compose.yaml"];
pub(crate) const OVERRIDE_FILES: [&str; 4] =
    ["compose.override.yml", "compose.override.yaml", "docker-compose.override.yml", "docker-compose.override.yaml"];
/// The maximum size of a mounted file whose content is embedded in the service specification.
const CONTENT_BYTES_MAX: u64 = 256 << 10;
/// The maximum size of a directory whose edits are uploaded by default. Its node keeps a copy for each revision.
pub(crate) const FINGERPRINTED_BYTES_MAX: u64 = 256 << 20;

#[derive(Debug, thiserror::Error)]
pub enum ReadError {
    #[error(transparent)]
    Io(#[from] io::Error),
    #[error("the file is larger than {} KiB", FILE_BYTES_MAX >> 10)]
    TooLarge,
    #[error(transparent)]
    Encoding(#[from] EncodingError),
}

/// The files that Compose would read in this directory. Empty if there are none.
pub fn find(directory: &Path, env_files: &[String]) -> Vec<PathBuf> {
    let listed = listed_files(&ProjectDirectory { directory: directory.to_owned() }, env_files);
    if !listed.is_empty() {
        return listed.iter().map(|name| join(directory, name)).collect();
    }

    first_existing_file(directory, &COMPOSE_FILES)
        .map(|file| std::iter::once(file).chain(first_existing_file(directory, &OVERRIDE_FILES)).collect())
        .unwrap_or_default()
}

/// The directories below `services` that have a Compose project and no service.toml, sorted by path. They are not projects
/// of their own if `directory` is deployed as one Compose project, which may include their files.
pub fn find_nested(directory: &Path) -> Vec<PathBuf> {
    let has_compose_files = |nested: &Path| {
        // A `.env` can name the files. It may be a named pipe, and reading that can block.
        first_existing_file(nested, &COMPOSE_FILES).is_some()
            || (nested.join(VARIABLES_FILE).is_file() && !find(nested, &[]).is_empty())
    };

    // The search for the service files reports a directory that cannot be read.
    let entries = fs::read_dir(join(directory, SERVICES_DIRECTORY)).into_iter().flatten().flatten();
    let paths = entries.map(|entry| entry.path());
    let mut nested = Vec::from_iter(paths.filter(|path| !path.join(SERVICE_FILE).is_file() && has_compose_files(path)));
    nested.stable_sort();
    nested
}

/// Omits a leading `./`, because the path appears in messages.
fn join(directory: &Path, name: &str) -> PathBuf {
    if directory == Path::new(".") { PathBuf::from(name) } else { directory.join(name) }
}

fn first_existing_file(directory: &Path, names: &[&str]) -> Option<PathBuf> {
    names.iter().map(|name| join(directory, name)).find(|path| path.is_file())
}

/// The project directory, if this is the first Compose file.
pub fn project_directory(file: &Path) -> &Path {
    file.parent().filter(|parent| !parent.as_os_str().is_empty()).unwrap_or(Path::new("."))
}

/// The [decoded](text::decode) text of a Compose file or an env file.
pub fn read(path: &Path) -> Result<String, ReadError> {
    Ok(text::decode(&read_bytes(path)?)?)
}

fn read_bytes(path: &Path) -> Result<Vec<u8>, ReadError> {
    let mut bytes = Vec::new();
    fs::File::open(path)?.take(FILE_BYTES_MAX as u64 + 1).read_to_end(&mut bytes)?;
    if bytes.len() > FILE_BYTES_MAX {
        return Err(ReadError::TooLarge);
    }
    Ok(bytes)
}

/// Resolves the paths in the Compose files relative to the project directory.
#[derive(Debug)]
pub struct ProjectDirectory {
    pub directory: PathBuf,
}

impl ProjectDirectory {
    fn path(&self, path: &str) -> PathBuf {
        match path.strip_prefix('~') {
            Some(rest) => {
                let home = std::env::var_os("HOME").unwrap_or_default();
                PathBuf::from(home).join(rest.trim_start_matches('/'))
            }
            None => self.directory.join(path),
        }
    }

    pub(crate) fn bytes(&self, path: &str) -> Result<Vec<u8>, String> {
        read_bytes(&self.path(path)).map_err(|error| error.to_string())
    }
}

impl Files for ProjectDirectory {
    fn read(&self, path: &str) -> Result<SourceFile, String> {
        let text = String::from_utf8(self.bytes(path)?).map_err(|_| FileReadError::NotUtf8.to_string())?;
        Ok(SourceFile { text, name: self.path(path).display().to_string() })
    }

    fn read_decoded(&self, path: &str) -> Result<SourceFile, String> {
        let path = self.path(path);
        let text = read(&path).map_err(|error| error.to_string())?;
        Ok(SourceFile { text, name: path.display().to_string() })
    }

    fn kind(&self, path: &str) -> PathKind {
        let path = self.path(path);
        let metadata = match fs::metadata(&path) {
            Ok(metadata) => metadata,
            // A path that cannot be examined may hold data.
            Err(error) if error.kind() == io::ErrorKind::PermissionDenied => return PathKind::Directory,
            Err(_) => return PathKind::Missing,
        };

        if metadata.is_dir() {
            return PathKind::Directory;
        }

        if !metadata.is_file() || metadata.len() > CONTENT_BYTES_MAX || !is_text_file(&path) {
            return PathKind::Other;
        }
        if metadata.permissions().mode() & 0o111 != 0 { PathKind::Executable } else { PathKind::File }
    }

    fn permissions(&self, path: &str) -> Option<FilePermissions> {
        let metadata = fs::metadata(self.path(path)).ok()?;
        let owner = Owner { user: metadata.uid(), group: metadata.gid() };
        Some(FilePermissions { owner, mode: metadata.mode() & 0o777 })
    }

    fn list(&self, path: &str) -> Option<Vec<String>> {
        fs::read_dir(self.path(path)).ok()?.map(|entry| entry.ok()?.file_name().into_string().ok()).collect()
    }

    fn fingerprint(&self, path: &str) -> Option<String> {
        let root = fs::canonicalize(self.path(path)).ok()?;
        let mut digest = Context::new(&SHA256);
        let mut bytes = 0;
        let mut buffer = vec![0; 64 << 10];
        let mut pending = vec![root.clone()];

        while let Some(path) = pending.pop() {
            let metadata = fs::symlink_metadata(&path).ok()?;
            let length = if metadata.is_dir() { 0 } else { metadata.len() };
            bytes += length.max(ENTRY_BYTES);
            if bytes > FINGERPRINTED_BYTES_MAX {
                return None;
            }

            digest.update(path.strip_prefix(&root).ok()?.as_os_str().as_bytes());
            digest.update(format!("\0{:o} {length}\0", metadata.permissions().mode()).as_bytes());
            if metadata.is_dir() {
                let start = pending.len();
                for entry in fs::read_dir(&path).ok()? {
                    pending.push(entry.ok()?.path());
                }
                pending[start..].stable_sort();
            } else if metadata.is_symlink() {
                digest.update(fs::read_link(&path).ok()?.as_os_str().as_bytes());
            } else if metadata.is_file() {
                let mut file = fs::File::open(&path).ok()?;
                while let read @ 1.. = file.read(&mut buffer).ok()? {
                    digest.update(&buffer[..read]);
                }
            }
        }

        Some(format!("{:012x}", u64::from_be_bytes(*digest.finish().as_ref().first_chunk()?) >> 16))
    }

    fn digest_files(
        &self,
        path: &str,
        bytes_max: u64,
        filter: EntryFilter<'_>,
    ) -> Option<SortedMap<String, FileDigest>> {
        digests::digest_files(&self.path(path), bytes_max, filter)
    }

    fn working_directory(&self, path: &str) -> Option<WorkingDirectory> {
        Some(WorkingDirectory { id: git::identify(&self.directory), committed: git::committed_files(&self.path(path)) })
    }

    fn absolute(&self, path: &str) -> String {
        let path = self.path(path);
        let full = std::path::absolute(&path).unwrap_or(path);

        // Users write paths such as `/srv/app/./data` and `/srv/app/../data`.
        let mut normalized = PathBuf::new();
        for part in full.components() {
            match part {
                std::path::Component::ParentDir => {
                    normalized.pop();
                }
                part => normalized.push(part),
            }
        }
        normalized.display().to_string()
    }

    fn directory_name(&self) -> Option<String> {
        Some(Path::new(&self.absolute(".")).file_name()?.to_string_lossy().into_owned())
    }

    fn variable(&self, name: &str) -> Option<String> {
        std::env::var(name).ok()
    }
}

fn is_text_file(path: &Path) -> bool {
    fs::read(path).is_ok_and(|bytes| String::from_utf8(bytes).is_ok())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_fingerprint_depends_only_on_the_content() {
        let root = tempfile::tempdir().unwrap();
        for (name, content) in [("a", "one"), ("b", "one"), ("c", "two")] {
            fs::create_dir_all(root.path().join(name).join("images")).unwrap();
            fs::write(root.path().join(name).join("images/logo"), content).unwrap();
        }
        let files = ProjectDirectory { directory: root.path().to_owned() };
        let [a, b, c] = ["a", "b", "c"].map(|name| files.fingerprint(name).unwrap());
        assert!(a == b && a != c, "{a} {b} {c}");
        fs::File::create(root.path().join("a/video")).unwrap().set_len(FINGERPRINTED_BYTES_MAX).unwrap();
        assert_eq!(files.fingerprint("a"), None);
    }
}
