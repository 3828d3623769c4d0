//! Reads the files of a volume for a backup. [`rustic_core`] ignores files that it cannot read; this module records
//! those errors, because a backup with a missing file must fail.

use std::fs::{self, File};
use std::io::{self, Read};
use std::os::unix::fs::MetadataExt as _;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use base64::prelude::{BASE64_STANDARD, Engine as _};
use parking_lot::Mutex;
use rustic_core::jiff::Timestamp;
use rustic_core::repofile::{Metadata, Node, NodeType};
use rustic_core::{
    ErrorKind, Excludes, LocalSource, LocalSourceFilterOptions, LocalSourceSaveOptions, ReadSource, ReadSourceEntry,
    ReadSourceOpen, RusticError, RusticResult,
};
use rustix::fs::{Mode, OFlags};
use rustix::io::Errno;

use crate::first_pass::FirstPassFiles;
use crate::store::short_message;

/// The mode bit of a directory. restic stores modes in the format of Go's `fs.FileMode`.
const DIRECTORY_BIT: u32 = 1 << 31;
/// Linux's limit for the value of an extended attribute, and for the list of names.
const XATTR_BYTES_MAX: usize = 64 << 10;

/// The files of a volume as a source for the archiver.
pub struct Volume {
    files: LocalSource,
    root: PathBuf,
    name: String,
    read_summary: Arc<ReadSummary>,
    first_pass: Option<Arc<FirstPassFiles>>,
}

/// The result of reading a volume.
#[derive(Debug, Default)]
pub struct ReadSummary {
    /// The number of listed entries that are not directories.
    files: AtomicU64,
    /// The number of files that the service removed before they were read.
    removed: AtomicU64,
    errors: Mutex<Vec<String>>,
}

/// A backup lacks files of the volume. The text names the cause.
#[derive(Debug, thiserror::Error)]
#[error("{0}")]
pub struct IncompleteBackup(String);

impl ReadSummary {
    pub fn record_error(&self, text: String) {
        self.errors.lock().push(text);
    }

    /// Checks that a backup with this number of files is complete.
    pub fn check_complete(&self, files: u64) -> Result<(), IncompleteBackup> {
        let errors = std::mem::take(&mut *self.errors.lock());
        if let Some(first) = errors.first() {
            let more = if errors.len() > 1 { format!(" (and {} more)", errors.len() - 1) } else { String::new() };
            return Err(IncompleteBackup(format!("{first}{more}")));
        }
        let expected = self.files.load(Ordering::Relaxed).saturating_sub(self.removed.load(Ordering::Relaxed));
        if files < expected {
            return Err(IncompleteBackup(format!("only {files} of {expected} files were stored in the repository")));
        }
        Ok(())
    }
}

impl Volume {
    /// `name` is the name of the volume's directory in the repository.
    pub fn new(root: &Path, name: &str, exclude: &[String]) -> RusticResult<Volume> {
        let excludes = exclusions(root, exclude);
        let save = LocalSourceSaveOptions::default();
        let filter = LocalSourceFilterOptions::default();
        let files = LocalSource::new(save, &excludes, &filter, &[root])?;

        Ok(Volume {
            files,
            root: root.to_owned(),
            name: name.to_owned(),
            read_summary: Arc::default(),
            first_pass: None,
        })
    }

    /// Records each entry in `first_pass`.
    pub fn tracked_by(self, first_pass: Arc<FirstPassFiles>) -> Volume {
        Volume { first_pass: Some(first_pass), ..self }
    }

    pub fn read_summary(&self) -> Arc<ReadSummary> {
        self.read_summary.clone()
    }

    /// The directory itself, which the library omits: databases check its owner and mode, and new files inherit its
    /// default ACL.
    fn directory(&self) -> RusticResult<ReadSourceEntry<UnopenedFile>> {
        let metadata = fs::metadata(&self.root).and_then(|metadata| Ok((metadata, extended_attributes(&self.root)?)));
        let (metadata, attributes) = metadata.map_err(|error| {
            let text = format!("{} cannot be read: {error}", self.root.display());
            self.read_summary.record_error(text.clone());
            RusticError::new(ErrorKind::InputOutput, text)
        })?;

        // The setuid, setgid and sticky bits, and their positions in Go's format.
        let special = [(0o4000, 23), (0o2000, 22), (0o1000, 20)];
        let special = special
            .into_iter()
            .filter(|(bit, _)| metadata.mode() & bit != 0)
            .map(|(_, position)| 1 << position)
            .sum::<u32>();

        let mtime = file_time(metadata.mtime(), metadata.mtime_nsec());
        let meta = Metadata {
            mode: Some(DIRECTORY_BIT | special | metadata.mode() & 0o777),
            mtime,
            atime: mtime,
            ctime: file_time(metadata.ctime(), metadata.ctime_nsec()),
            uid: Some(metadata.uid()),
            gid: Some(metadata.gid()),
            inode: metadata.ino(),
            links: metadata.nlink(),
            ..attributes
        };

        let node = Node::new_node(self.name.as_ref(), NodeType::Dir, meta);
        Ok(ReadSourceEntry { path: self.root.clone(), node, open: None })
    }
}

fn file_time(secs: i64, nanos: i64) -> Option<Timestamp> {
    Timestamp::new(secs, i32::try_from(nanos).unwrap_or(0)).ok()
}

/// Metadata with only the extended attributes of `path`, which include its ACLs.
fn extended_attributes(path: &Path) -> io::Result<Metadata> {
    let mut names = vec![0_u8; XATTR_BYTES_MAX];
    let mut value = vec![0_u8; XATTR_BYTES_MAX];
    let length = match rustix::fs::listxattr(path, &mut names[..]) {
        Err(Errno::NOTSUP) => 0,
        listed => listed?,
    };

    let mut attributes = Vec::new();
    for name in names[..length].split(|byte| *byte == 0).filter(|name| !name.is_empty()) {
        let length = match rustix::fs::getxattr(path, name, &mut value[..]) {
            Err(Errno::NODATA) => continue,
            read => read?,
        };
        let name = String::from_utf8_lossy(name);
        let value = BASE64_STANDARD.encode(&value[..length]);
        attributes.push(serde_json::json!({ "name": name, "value": value }));
    }

    // The library does not export the type of an attribute.
    Ok(Metadata { extended_attributes: serde_json::from_value(attributes.into())?, ..Metadata::default() })
}

/// Whether a backup of the volume at `root` omits this path, or a directory above it.
pub fn is_excluded(root: &Path, exclude: &[String], path: &Path) -> bool {
    let Ok(matcher) = exclusions(root, exclude).as_override() else { return false };
    let mut paths = path.ancestors().take_while(|path| *path != root && path.starts_with(root));
    paths.any(|path| matcher.matched(path, path.is_dir()).is_ignore())
}

fn exclusions(root: &Path, exclude: &[String]) -> Excludes {
    let mut excludes = Excludes::default();
    excludes.globs = exclude.iter().map(|pattern| exclusion_glob(root, pattern)).collect();
    excludes
}

/// Converts an exclude pattern. One with a slash is anchored at the volume's root, as in `.gitignore`.
fn exclusion_glob(root: &Path, pattern: &str) -> String {
    let inner = pattern.trim_end_matches('/');
    if !inner.contains('/') {
        return format!("!{pattern}");
    }

    format!("!{}/{}", escape_glob(&root.to_string_lossy()), pattern.trim_start_matches('/'))
}

/// A glob that matches only this text.
pub fn escape_glob(text: &str) -> String {
    let mut escaped = String::new();
    for character in text.chars() {
        if matches!(character, '*' | '?' | '[' | ']' | '{' | '}' | '\\' | '!') {
            escaped.push('\\');
        }
        escaped.push(character);
    }

    escaped
}

impl ReadSource for Volume {
    type Open = UnopenedFile;
    type Iter = Entries;

    fn size(&self) -> RusticResult<Option<u64>> {
        self.files.size()
    }

    fn entries(&self) -> Entries {
        let read_summary = self.read_summary.clone();
        let first_pass = self.first_pass.clone();
        let flags = OFlags::RDONLY | OFlags::CLOEXEC | OFlags::DIRECTORY;
        let opened = rustix::fs::open(&self.root, flags, Mode::empty()).ok().map(File::from);
        let root = Some(Root { path: self.root.clone(), opened });
        let last = self.root.clone();
        Entries { first: Some(self.directory()), rest: self.files.entries(), root, last, read_summary, first_pass }
    }
}

pub struct Entries {
    first: Option<RusticResult<ReadSourceEntry<UnopenedFile>>>,
    rest: <LocalSource as ReadSource>::Iter,
    /// `None` once it has been checked, after the last entry.
    root: Option<Root>,
    /// The path of the previous entry. The walk is sorted by path.
    last: PathBuf,
    read_summary: Arc<ReadSummary>,
    first_pass: Option<Arc<FirstPassFiles>>,
}

/// The volume's directory. It is kept open, so that a replacement cannot reuse its inode.
struct Root {
    path: PathBuf,
    opened: Option<File>,
}

impl Root {
    fn is_still_at_path(&self) -> bool {
        let opened = self.opened.as_ref().and_then(|opened| opened.metadata().ok());
        let both = opened.zip(fs::metadata(&self.path).ok());
        both.is_some_and(|(opened, metadata)| (opened.dev(), opened.ino()) == (metadata.dev(), metadata.ino()))
    }
}

impl Iterator for Entries {
    type Item = RusticResult<ReadSourceEntry<UnopenedFile>>;

    fn next(&mut self) -> Option<Self::Item> {
        if let Some(first) = self.first.take() {
            return Some(first);
        }

        loop {
            let Some(entry) = self.rest.next() else {
                // The files of a volume that was removed look like files that the service has deleted.
                if let Some(Root { path, .. }) = self.root.take().filter(|root| !root.is_still_at_path()) {
                    let path = path.display();
                    self.read_summary.record_error(format!(
                        "{path} is not a directory, or was removed or replaced during the backup"
                    ));
                }
                return None;
            };

            match entry {
                // A tree must not have a name twice. The walk repeats the root if that is a symbolic link, and a
                // directory can list a name twice during a rename.
                Ok(entry) if entry.path <= self.last => {}
                Ok(ReadSourceEntry { path, mut node, open }) => {
                    self.last.clone_from(&path);
                    if !node.is_dir() {
                        self.read_summary.files.fetch_add(1, Ordering::Relaxed);
                        if let Some(first_pass) = &self.first_pass {
                            first_pass.record(&path, &mut node);
                        }
                    }
                    let size = node.meta.size;
                    let inode = node.meta.inode;
                    let open = open.map(|_| UnopenedFile {
                        path: path.clone(),
                        size,
                        inode,
                        read_summary: self.read_summary.clone(),
                    });
                    return Some(Ok(ReadSourceEntry { path, node, open }));
                }
                // The walk's error does not expose its kind. 2 is ENOENT.
                Err(error) if error.to_string().contains("(os error 2)") => {}
                Err(error) => self.read_summary.record_error(short_message(&error)),
            }
        }
    }
}

/// A file that is about to be read.
#[derive(Debug)]
pub struct UnopenedFile {
    path: PathBuf,
    /// The size when it was listed. No more is read, so that a file that keeps growing cannot prolong the backup.
    size: u64,
    inode: u64,
    read_summary: Arc<ReadSummary>,
}

impl ReadSourceOpen for UnopenedFile {
    type Reader = FileReader;

    fn open(self) -> RusticResult<FileReader> {
        // The service may have replaced the file by a link to a file of the host, or by a FIFO.
        let flags = OFlags::RDONLY | OFlags::CLOEXEC | OFlags::NOFOLLOW | OFlags::NONBLOCK;
        match rustix::fs::open(&self.path, flags, Mode::empty()).map(File::from) {
            Ok(file) => {
                // Another file may have been renamed to this path. The listed size would truncate it.
                let replacement = file.metadata().ok().filter(|metadata| metadata.ino() != self.inode);
                let size = replacement.map_or(self.size, |metadata| metadata.len());
                Ok(FileReader { file: file.take(size), unopened: self })
            }
            Err(error) => {
                let text = format!("{} cannot be opened: {error}", self.path.display());
                if matches!(error, Errno::NOENT | Errno::LOOP | Errno::NOTDIR) {
                    self.read_summary.removed.fetch_add(1, Ordering::Relaxed);
                } else {
                    self.read_summary.record_error(text.clone());
                }
                Err(RusticError::new(ErrorKind::InputOutput, text))
            }
        }
    }
}

#[derive(Debug)]
pub struct FileReader {
    file: io::Take<File>,
    unopened: UnopenedFile,
}

impl Read for FileReader {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        let read = self.file.read(buffer);
        if let Err(error) = &read
            && error.kind() != io::ErrorKind::Interrupted
        {
            self.unopened
                .read_summary
                .record_error(format!("{} cannot be read: {error}", self.unopened.path.display()));
        }
        read
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_volume_that_is_replaced_during_the_backup_fails_it() {
        let parent = tempfile::tempdir().unwrap();
        let root = parent.path().join("volume");
        fs::create_dir(&root).unwrap();
        fs::write(root.join("table"), "page 1").unwrap();

        let volume = Volume::new(&root, "data", &[]).unwrap();
        let entries = volume.entries();
        fs::remove_dir_all(&root).unwrap();
        fs::create_dir(&root).unwrap();
        assert_eq!(entries.count(), 1);

        let error = volume.read_summary().check_complete(0).unwrap_err().to_string();
        assert!(error.contains("was removed or replaced during the backup"), "{error}");
    }

    #[test]
    fn every_path_is_listed_once_even_if_the_root_is_a_symbolic_link() {
        let parent = tempfile::tempdir().unwrap();
        let real = parent.path().join("real");
        let link = parent.path().join("link");
        fs::create_dir_all(real.join("a")).unwrap();

        for name in ["a/z", "a-b", "a.b", "b"] {
            fs::write(real.join(name), "").unwrap();
        }

        std::os::unix::fs::symlink(&real, &link).unwrap();
        let names =
            Vec::from_iter(Volume::new(&link, "data", &[]).unwrap().entries().map(|entry| entry.unwrap().node.name));
        assert_eq!(names, ["data", "a", "z", "a-b", "a.b", "b"]);
    }

    #[test]
    fn a_file_that_grows_during_the_backup_is_read_up_to_its_recorded_size() {
        let volume = tempfile::tempdir().unwrap();
        let table = volume.path().join("table");
        fs::write(&table, "page 1").unwrap();
        let entry = Volume::new(volume.path(), "data", &[]).unwrap().entries().last().unwrap().unwrap();
        fs::write(&table, "page 1, page 2").unwrap();
        let content = io::read_to_string(entry.open.unwrap().open().unwrap()).unwrap();
        assert_eq!((content.as_str(), entry.node.meta.size), ("page 1", 6));
    }
}
