//! Lists a directory as manifest entries, and opens its files. Links are recorded and never followed.

#![expect(clippy::disallowed_types, reason = "a build context can have hundreds of thousands of files")]

use std::collections::BTreeMap;
use std::fs::{self, File};
use std::io::{self, Read};
use std::os::unix::fs::PermissionsExt as _;
use std::path::Path;

use aws_lc_rs::digest;
use orca_model::image::build::{BYTES_MAX, ENTRIES_MAX, Entry};
use rustix::fs::{Mode, OFlags};

use crate::error::SourceError;
use crate::ignore::{Ignore, Matches};

/// The maximum number of paths that a walk examines, including ignored ones.
const VISITED_MAX: usize = 1_000_000;
/// The maximum depth of directories, which bounds the recursion.
const DEPTH_MAX: usize = 100;

pub type Entries = BTreeMap<String, Entry>;

/// The source of the permissions in a manifest.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum PermissionSource {
    OnDisk,
    /// Git records only whether a file is executable. The rest depends on the umask of the checkout.
    Git,
}

struct Walk<'a> {
    root: &'a Path,
    ignore: &'a Ignore,
    permission_source: PermissionSource,
    entries: Entries,
    bytes: u64,
    visited: usize,
}

/// Lists and hashes the paths below `root` that are not ignored.
///
/// No file is read until the whole tree is known to be within the limits.
pub fn list(root: &Path, ignore: &Ignore, permission_source: PermissionSource) -> Result<Entries, SourceError> {
    let mut walk = Walk { root, ignore, permission_source, entries: Entries::new(), bytes: 0, visited: 0 };
    walk.visit_directory("", &Matches::default(), 0)?;
    let mut buffer = vec![0; 64 << 10];
    for (path, entry) in &mut walk.entries {
        if let Entry::File { size, sha256, .. } = entry {
            let hashed = open(&root.join(path)).and_then(|file| hash(file.take(*size), &mut buffer));
            *sha256 = hashed.map_err(|error| unreadable(path, &error))?;
        }
    }

    Ok(walk.entries)
}

/// Opens a regular file. Fails if something else has replaced it, instead of following a link or waiting for a pipe.
pub fn open(path: &Path) -> io::Result<File> {
    let flags = OFlags::RDONLY | OFlags::NOFOLLOW | OFlags::NONBLOCK | OFlags::CLOEXEC;
    let file = File::from(rustix::fs::open(path, flags, Mode::empty())?);
    if file.metadata()?.is_file() { Ok(file) } else { Err(io::Error::other("it is not a regular file")) }
}

/// Reads a whole file of at most `limit` bytes.
pub fn read(path: &Path, limit: usize) -> io::Result<Vec<u8>> {
    let mut bytes = Vec::new();
    open(path)?.take(limit as u64 + 1).read_to_end(&mut bytes)?;
    if bytes.len() > limit {
        return Err(io::Error::other(format!("it exceeds the limit of {} KiB", limit >> 10)));
    }
    Ok(bytes)
}

/// The entry for a file that exists only in memory.
pub fn in_memory_entry(bytes: &[u8]) -> Entry {
    Entry::File { mode: 0o644, size: bytes.len() as u64, sha256: hex::encode(digest::digest(&digest::SHA256, bytes)) }
}

impl Walk<'_> {
    fn visit_directory(&mut self, directory: &str, parent: &Matches, depth: usize) -> Result<(), SourceError> {
        if depth > DEPTH_MAX {
            return Err(self.limit_error(&format!("{DEPTH_MAX} nested directories"), directory));
        }

        let display_path = if directory.is_empty() { "." } else { directory };
        for child in fs::read_dir(self.root.join(directory)).map_err(|error| unreadable(display_path, &error))? {
            let child = child.map_err(|error| unreadable(display_path, &error))?;
            self.visited += 1;
            if self.visited > VISITED_MAX {
                return Err(self.limit_error(&format!("{VISITED_MAX} examined paths"), directory));
            }

            let name = child.file_name();
            let path = Path::new(directory).join(&name).to_string_lossy().into_owned();
            let matches = self.ignore.matches(&path, parent);
            let is_ignored = self.ignore.is_ignored(&matches);
            let kind = child.file_type().map_err(|error| unreadable(display_path, &error))?;
            if is_ignored && !(kind.is_dir() && self.ignore.has_exception_below(&path, &matches)) {
                continue;
            }
            if name.to_str().is_none() {
                return Err(unreadable(&path, &io::Error::other("its name is not valid UTF-8")));
            }

            let metadata = child.metadata().map_err(|error| unreadable(&path, &error))?;
            let mode = match (self.permission_source, metadata.permissions().mode()) {
                (PermissionSource::OnDisk, mode) => mode & 0o777,
                (PermissionSource::Git, mode) if mode & 0o100 != 0 => 0o755,
                (PermissionSource::Git, _) => 0o644,
            };

            let entry = if kind.is_dir() {
                let before = self.entries.len();
                self.visit_directory(&path, &matches, depth + 1)?;
                // An ignored directory remains as the parent of the paths that an exception includes.
                if is_ignored && self.entries.len() == before {
                    continue;
                }
                Entry::Directory { mode }
            } else if kind.is_symlink() {
                let target = fs::read_link(child.path()).and_then(|target| {
                    target.to_str().map(str::to_owned).ok_or_else(|| io::Error::other("its target is not valid UTF-8"))
                });
                Entry::Link { target: target.map_err(|error| unreadable(&path, &error))? }
            } else if kind.is_file() {
                self.bytes = self.bytes.saturating_add(metadata.len());
                Entry::File { mode, size: metadata.len(), sha256: String::new() }
            } else {
                // Sockets, pipes and devices have no content.
                continue;
            };

            if self.bytes > BYTES_MAX {
                return Err(self.limit_error(&format!("{} GiB", BYTES_MAX >> 30), &path));
            }
            if self.entries.len() >= ENTRIES_MAX {
                return Err(self.limit_error(&format!("{ENTRIES_MAX} files"), &path));
            }

            self.entries.insert(path, entry);
        }

        Ok(())
    }

    fn limit_error(&self, limit: &str, path: &str) -> SourceError {
        SourceError::new(format!("the build context exceeds the limit of {limit}"))
            .why(format!("it was reached at {path}, after {} paths", self.visited))
            .fix("list dependencies, build output and data in .dockerignore, such as node_modules or target")
    }
}

fn unreadable(path: &str, error: &io::Error) -> SourceError {
    SourceError::unreadable(path, error).fix("list it in .dockerignore if the build does not need it")
}

fn hash(mut file: impl Read, buffer: &mut [u8]) -> io::Result<String> {
    let mut context = digest::Context::new(&digest::SHA256);
    loop {
        match file.read(buffer)? {
            0 => return Ok(hex::encode(context.finish())),
            length => context.update(&buffer[..length]),
        }
    }
}
