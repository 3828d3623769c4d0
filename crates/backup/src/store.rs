//! The storage backend of a repository. Directories and buckets both use restic's default layout.

pub(crate) mod directory;
pub(crate) mod layer;
pub(crate) mod s3;

use bytes::Bytes;
use orca_model::backup::repository::REPAIR_ADVICE;
use rustic_core::{ErrorKind, FileType, Id, RusticError, RusticResult, WriteBackend};

/// The types of files that backups add to a repository, as opposed to its config and its keys.
pub const DATA_FILE_TYPES: [FileType; 3] = [FileType::Snapshot, FileType::Index, FileType::Pack];
pub const LOCKS: &str = "locks";
/// A substring that identifies the messages of [`access_error`].
const ACCESS_ERROR_MARKER: &str = "of the repository cannot be";
/// The error text of [`rustic_core`] for corrupt data.
const DECRYPTION_ERROR: &str = "MAC check failed";

/// A file in the listing of a directory.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ListedFile {
    pub id: Id,
    pub size: u32,
    /// Changes when the file is written: its modification time, and in a bucket also its ETag.
    pub version: String,
}

/// A backend that also has the files that [`FileType`] does not cover, such as locks. Paths are relative to the
/// repository.
pub trait Store: WriteBackend {
    /// The files of a directory whose names are IDs.
    fn list_directory(&self, directory: &str) -> RusticResult<Vec<ListedFile>>;
    /// `None` if the file does not exist.
    fn read_file(&self, path: &str) -> RusticResult<Option<Bytes>>;
    fn write_file(&self, path: &str, content: Bytes) -> RusticResult<()>;
    /// Succeeds if the file does not exist.
    fn remove_file(&self, path: &str) -> RusticResult<()>;

    /// The files of a directory whose names are IDs, and their sizes.
    fn list_files(&self, directory: &str) -> RusticResult<Vec<(Id, u32)>> {
        Ok(self.list_directory(directory)?.into_iter().map(|file| (file.id, file.size)).collect())
    }

    fn list_locks(&self) -> RusticResult<Vec<(Id, u32)>> {
        self.list_files(LOCKS)
    }

    fn read_lock(&self, id: &Id) -> RusticResult<Option<Bytes>> {
        self.read_file(&lock_path(id))
    }

    fn write_lock(&self, id: &Id, content: Bytes) -> RusticResult<()> {
        self.write_file(&lock_path(id), content)
    }

    fn remove_lock(&self, id: &Id) -> RusticResult<()> {
        self.remove_file(&lock_path(id))
    }
}

pub fn lock_path(id: &Id) -> String {
    file_path(LOCKS, id)
}

pub fn file_path(directory: &str, id: &Id) -> String {
    format!("{directory}/{}", id.to_hex().as_str())
}

/// The file's path within the repository.
pub fn path(file_type: FileType, id: &Id) -> String {
    let name = id.to_hex();
    let name = name.as_str();
    match file_type {
        FileType::Config => "config".to_owned(),
        FileType::Pack => format!("data/{}/{name}", &name[..2]),
        FileType::Key | FileType::Snapshot | FileType::Index => format!("{}/{name}", file_type.dirname()),
    }
}

/// The error for a file that could not be accessed. `operation` is a past participle, such as "read".
pub fn access_error(
    operation: &str,
    path: &str,
    error: impl std::error::Error + Send + Sync + 'static,
) -> Box<RusticError> {
    let mut causes = String::new();
    let mut source = error.source();
    while let Some(cause) = source {
        causes.push_str(&format!(": {cause}"));
        source = cause.source();
    }
    let text = format!("{path} {ACCESS_ERROR_MARKER} {operation}: {error}{causes}");
    RusticError::new(ErrorKind::Backend, text)
}

/// The cause of an [`access_error`] of a read, without the file's name.
pub fn access_failure(error: &RusticError) -> String {
    let message = short_message(error);
    message.split_once(" be read: ").map_or(message.as_str(), |(_, cause)| cause).to_owned()
}

/// A short form of the error. The messages of [`rustic_core`] are a page long.
pub fn short_message(error: &RusticError) -> String {
    let text = error.display_log();
    if let Some(file) = corrupt_file(&text) {
        return corruption_message(&file);
    }

    let text = text.strip_prefix("Error: ").unwrap_or(&text);
    // "(kind: related to …)" is not useful to users.
    match (text.find(" (kind: related to "), text.find("): caused by: ")) {
        (Some(kind), Some(cause)) if kind < cause => {
            format!("{}: {}", &text[..kind], &text[cause + "): caused by: ".len()..])
        }
        (Some(kind), _) => text[..kind].to_owned(),
        (None, _) => text.to_owned(),
    }
}

/// The file that a library error refers to, if it is corrupt.
fn corrupt_file(text: &str) -> Option<String> {
    /// The text that precedes a file's ID prefix.
    const ID_MARKERS: [(&str, FileType); 4] = [
        ("error processing Config:", FileType::Config),
        ("error processing Index:", FileType::Index),
        ("error processing Snapshot:", FileType::Snapshot),
        ("error processing Pack:", FileType::Pack),
    ];

    // An unreadable file is not necessarily corrupt.
    if text.contains(ACCESS_ERROR_MARKER) {
        return None;
    }

    ID_MARKERS.into_iter().find_map(|(marker, file_type)| {
        let (_, rest) = text.split_once(marker)?;
        let id = rest.split(|c: char| !c.is_ascii_hexdigit()).next()?;
        Some(match file_type {
            FileType::Config => "config".to_owned(),
            FileType::Pack => format!("data/{}/{id}…", id.get(..2)?),
            FileType::Key | FileType::Snapshot | FileType::Index => format!("{}/{id}…", file_type.dirname()),
        })
    })
}

fn corruption_message(file: &str) -> String {
    format!("the repository is corrupt: {file}; {REPAIR_ADVICE}")
}

/// A plain description of a panic of [`rustic_core`] during a restore. `guidance` is the message field of its error.
pub fn describe_panic(guidance: &str) -> String {
    match guidance.contains(DECRYPTION_ERROR) {
        true => corruption_message("a file in data/"),
        false => guidance.to_owned(),
    }
}

/// The time of a snapshot, in milliseconds.
pub fn unix_millis(time: &rustic_core::jiff::Zoned) -> u64 {
    u64::try_from(time.timestamp().as_millisecond()).unwrap_or(0)
}

/// The space that restores and temporary copies leave free on a disk of this size.
pub fn reserved_space(size: u64) -> u64 {
    const RESERVE_MAX: u64 = 1 << 30;
    (size / 20).min(RESERVE_MAX)
}
