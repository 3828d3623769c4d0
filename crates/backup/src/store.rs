//! The storage backend of a repository. Directories and buckets both use restic's default layout.

pub(crate) mod directory;
pub(crate) mod s3;

use bytes::Bytes;
use rustic_core::{ErrorKind, FileType, Id, RusticError, RusticResult, WriteBackend};

/// The types of files that backups add to a repository, as opposed to its config and its keys.
pub const DATA_FILE_TYPES: [FileType; 3] = [FileType::Snapshot, FileType::Index, FileType::Pack];
pub const LOCKS: &str = "locks";
/// A substring that identifies the messages of [`access_error`].
const ACCESS_ERROR_MARKER: &str = "of the repository cannot be";
/// The error text of [`rustic_core`] for corrupt data.
const DECRYPTION_ERROR: &str = "MAC check failed";

/// A backend that also has lock files, which [`FileType`] does not cover.
pub trait Store: WriteBackend {
    /// The locks and their sizes.
    fn list_locks(&self) -> RusticResult<Vec<(Id, u32)>>;
    /// `None` if the lock does not exist.
    fn read_lock(&self, id: &Id) -> RusticResult<Option<Bytes>>;
    fn write_lock(&self, id: &Id, content: Bytes) -> RusticResult<()>;
    /// Succeeds if the lock does not exist.
    fn remove_lock(&self, id: &Id) -> RusticResult<()>;
}

pub fn lock_path(id: &Id) -> String {
    format!("{LOCKS}/{}", id.to_hex().as_str())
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

/// The error for a file that has changed since it was written.
pub fn corruption_error(file_type: FileType, id: &Id) -> Box<RusticError> {
    RusticError::new(ErrorKind::Repository, corruption_message(&path(file_type, id)))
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
    const ID_MARKERS: [(&str, FileType); 7] = [
        ("error processing Config:", FileType::Config),
        ("error processing Index:", FileType::Index),
        ("error processing Snapshot:", FileType::Snapshot),
        ("error processing Pack:", FileType::Pack),
        ("data for key `", FileType::Key),
        ("error reading pack ", FileType::Pack),
        ("error checking pack ", FileType::Pack),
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
    format!("the repository is corrupt: {file}; restore it from a copy of the repository, or set another `repository`")
}

/// Summarizes the findings of a check. `errors` is not empty.
pub fn summarize_findings(errors: &[String]) -> String {
    let more = if errors.len() > 1 { format!(" (and {} more)", errors.len() - 1) } else { String::new() };
    if let Some(file) = errors.iter().find_map(|text| corrupt_file(text)) {
        return corruption_message(&format!("{file}{more}"));
    }
    let mut lines = errors.iter().flat_map(|text| text.lines()).filter(|line| !line.trim().is_empty());
    let line = lines.clone().find(|line| line.contains(ACCESS_ERROR_MARKER)).or_else(|| lines.next());
    format!("the repository is corrupt: {}{more}", line.unwrap_or("unknown"))
}

/// A plain description of a panic of [`rustic_core`] during a restore. `guidance` is the message field of its error.
pub fn describe_panic(guidance: &str) -> String {
    match guidance.contains(DECRYPTION_ERROR) {
        true => corruption_message("a file in data/ (run `restic check --read-data` to identify it)"),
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

#[cfg(test)]
mod tests {
    use super::*;

    /// An error in the library's multi-line format.
    fn library_error(message: &str) -> String {
        format!("error checking pack 01ab23cd : `rustic_core` has an error.\n\nMessage:\n{message}\n\nMore:\n")
    }

    #[test]
    fn a_check_names_the_file_and_reports_whether_it_is_corrupt_or_unreadable() {
        let summary =
            summarize_findings(&[library_error("Data decryption failed, MAC check failed."), "trees".to_owned()]);
        assert!(summary.contains(": data/01/01ab23cd… (and 1 more); restore it from"), "{summary}");
        let read_error = access_error("read", "data/01/01ab23cd", std::io::Error::other("the disk is gone"));
        let summary = summarize_findings(&[library_error(&short_message(&read_error))]);
        assert!(
            summary.ends_with(": data/01/01ab23cd of the repository cannot be read: the disk is gone"),
            "{summary}"
        );
    }
}
