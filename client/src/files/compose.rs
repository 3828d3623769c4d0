//! Finds and reads the files of a Compose project for `orca-compose`, which converts them.

use std::fs;
use std::io;
use std::io::Read as _;
use std::os::unix::ffi::OsStrExt as _;
use std::os::unix::fs::PermissionsExt as _;
use std::path::{Path, PathBuf};

use aws_lc_rs::digest::{Context, SHA256};
use orca_compose::{Files, ImportResult, PathKind, Request, import, listed_files, normalize_text};
use orca_config::toml::{FILE_BYTES_MAX, SourceFile};

use crate::exit::Failure;

/// The files that Compose looks for in a directory, and those that it merges into the first that it finds.
pub const COMPOSE_FILES: [&str; 4] = ["compose.yaml", "compose.yml", "docker-compose.yml", "docker-compose.yaml"];
const OVERRIDE_FILES: [&str; 4] =
    ["compose.override.yml", "compose.override.yaml", "docker-compose.override.yml", "docker-compose.override.yaml"];
/// The maximum size of a mounted file whose content is embedded in the service specification.
const CONTENT_BYTES_MAX: u64 = 256 << 10;
/// The maximum size of a read-only directory that gets a fingerprint, so that it is uploaded again after each change.
/// Its old versions stay on the node.
const FINGERPRINTED_BYTES_MAX: u64 = 256 << 20;
/// Each entry of such a directory counts as at least one disk block.
const ENTRY_BYTES: u64 = 4096;

#[derive(Debug, thiserror::Error)]
enum ReadError {
    #[error(transparent)]
    Io(#[from] io::Error),
    #[error("the file is larger than {} KiB", FILE_BYTES_MAX >> 10)]
    TooLarge,
}

/// The files that Compose would read in this directory. Empty if there are none.
pub fn find(directory: &Path) -> Vec<PathBuf> {
    let listed = listed_files(&ProjectDirectory { directory: directory.to_owned() });
    if !listed.is_empty() {
        return listed.iter().map(|name| join(directory, name)).collect();
    }

    first_existing_file(directory, &COMPOSE_FILES)
        .map(|file| std::iter::once(file).chain(first_existing_file(directory, &OVERRIDE_FILES)).collect())
        .unwrap_or_default()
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

/// Converts at least one file. `consequence` ends the message of a failure.
pub fn convert(
    paths: &[PathBuf],
    profiles: Vec<String>,
    consequence: &str,
    colour: bool,
) -> Result<ImportResult, Failure> {
    let sources = paths.iter().map(|path| read_source_file(path)).collect::<Result<Vec<SourceFile>, Failure>>()?;
    let request = Request { sources, profiles, default_name: super::default_project_name(&paths[0])?.to_string() };

    import(request, &ProjectDirectory { directory: project_directory(&paths[0]).to_owned() }).map_err(|problems| {
        let problems = problems.into_iter().map(|mut problem| {
            let mut text = normalize_text(read(Path::new(&problem.file)).unwrap_or_default());
            let name = problem.file.rsplit('/').next().unwrap_or_default();
            if name.starts_with(".env") || name.rsplit('.').next() == Some("env") {
                text = without_values(&text);
            }
            // A `.env` that cannot be read has no position.
            if problem.file.is_empty() {
                problem.file = paths[0].display().to_string();
            }
            (problem, text.into())
        });
        super::problems_failure(problems.collect(), consequence, colour)
    })
}

/// An env file for an error message, which must not show secrets. All positions stay the same.
fn without_values(text: &str) -> String {
    text.split('\n').map(mask_value).collect::<Vec<_>>().join("\n")
}

fn mask_value(line: &str) -> String {
    let shown = line.find('=').map_or(0, |at| at + 1);
    format!("{}{}", &line[..shown], "*".repeat(line.len() - shown))
}

fn read_source_file(path: &Path) -> Result<SourceFile, Failure> {
    let text = read(path).map_err(|error| {
        Failure::invalid_input(format!("{} cannot be read", path.display())).with_cause(error.to_string())
    })?;
    Ok(SourceFile { name: path.display().to_string(), text })
}

fn read(path: &Path) -> Result<String, ReadError> {
    let text = super::read_text(path)?;
    if text.len() > FILE_BYTES_MAX {
        return Err(ReadError::TooLarge);
    }
    Ok(text)
}

/// Resolves the paths in the Compose files relative to the project directory.
struct ProjectDirectory {
    directory: PathBuf,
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
}

impl Files for ProjectDirectory {
    fn read(&self, path: &str) -> Result<SourceFile, String> {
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
                pending[start..].sort();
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
    fn a_new_volume_is_filled_from_the_docker_volume_that_compose_created() {
        let root = tempfile::tempdir().unwrap();
        for (directory, volume) in [("my_shop", "my_shop_data"), ("Shop.example.com", "shopexamplecom_data")] {
            let file = root.path().join(directory).join("compose.yaml");
            fs::create_dir(root.path().join(directory)).unwrap();
            fs::write(&file, "services: {a: {image: a, volumes: ['data:/data']}}\nvolumes: {data: {}}\n").unwrap();
            let imported = convert(&[file], Vec::new(), "", false).unwrap();
            let expected = orca_compose::SeedSource::Docker { name: volume.to_owned(), subpath: String::new() };
            assert_eq!(imported.seeds["data"], expected);
        }
    }

    #[test]
    fn an_error_in_an_env_file_shows_no_value() {
        assert_eq!(without_values("A=\"secret\nmore\nB=é\n"), "A=*******\n****\nB=**\n");
    }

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
