//! Reads the files that [`ARCHIVE_SCRIPT`] writes: the spool, and the marker in the data directory. The service controls
//! both, so links are not followed, sizes are bounded, and an archive's ID also depends on the cluster and the volume.

use std::fs::{self, DirEntry};
use std::io::{self, Read as _};
use std::os::unix::fs::MetadataExt as _;
use std::path::{Path, PathBuf};

use orca_model::collections::StableSort as _;
use orca_model::id::VolumeId;
use orca_model::postgres::wal::{ArchiveId, SegmentName, WalArchiving, WalSource};
use orca_model::time::Timestamp;

use super::file::short_hash;
use crate::postgres::open_server_file;

/// The `archive_command`. Its directory must have a file `settings` and a directory `spool`.
pub const ARCHIVE_SCRIPT: &str = include_str!("archive.sh");
/// The marker and its temporary file. Backups omit them.
pub const MARKER_FILES: [&str; 2] = [".orca-wal", ".orca-wal.new"];
/// The marker has one line of three words.
const MARKER_BYTES_MAX: u64 = 256;
/// Two months of one segment a minute.
const SPOOL_ENTRIES_MAX: usize = 100_000;

/// The archive to which a data directory's server writes.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Marker {
    pub archive: ArchiveId,
    /// The last segment for which the spool had no room.
    pub discarded: Option<SegmentName>,
}

/// A complete file in a spool.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct SpooledFile {
    pub(super) path: PathBuf,
    pub(super) token: String,
    pub(super) name: SpooledName,
    pub closed_at: Timestamp,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum SpooledName {
    Segment(SegmentName),
    History { timeline: u32 },
}

impl Marker {
    /// `None` if the server has not archived a segment since its data became `source`.
    pub fn read(data_directory: &Path, host: &str, source: WalSource) -> Option<Marker> {
        let mut text = String::new();
        let file = open_server_file(&data_directory.join(MARKER_FILES[0])).ok()?;
        file.take(MARKER_BYTES_MAX).read_to_string(&mut text).ok()?;

        let mut words = text.split_whitespace();
        if words.next()? != source.to_string() {
            return None;
        }
        let archive = archive_id(host, source.volume, words.next()?);
        Some(Marker { archive, discarded: words.next().and_then(|word| word.parse().ok()) })
    }
}

impl SpooledFile {
    /// Whether it still waits.
    pub fn exists(&self) -> bool {
        self.path.symlink_metadata().is_ok()
    }

    /// Reads an entry named `TOKEN.NAME`.
    fn from_entry(entry: &DirEntry) -> Option<SpooledFile> {
        let file_name = entry.file_name();
        let (token, name) = file_name.to_str()?.split_once('.')?;
        let name = match name.strip_suffix(".history") {
            Some(timeline) => SpooledName::History { timeline: u32::from_str_radix(timeline, 16).ok()? },
            None => SpooledName::Segment(name.parse().ok()?),
        };

        let metadata = entry.metadata().ok().filter(fs::Metadata::is_file)?;
        let millis = metadata.mtime().saturating_mul(1_000).saturating_add(metadata.mtime_nsec() / 1_000_000);
        let closed_at = Timestamp(u64::try_from(millis).unwrap_or(0));
        Some(SpooledFile { path: entry.path(), token: token.to_owned(), name, closed_at })
    }
}

/// The content of the script's `settings`.
pub fn script_settings(archiving: &WalArchiving) -> String {
    format!("{} {}\n", archiving.source, archiving.spool_max.0 >> 10)
}

/// The files that wait for their upload, oldest first.
pub fn list_spool(spool: &Path) -> io::Result<Vec<SpooledFile>> {
    let entries = fs::read_dir(spool)?.take(SPOOL_ENTRIES_MAX).flatten();
    let mut files = Vec::from_iter(entries.filter_map(|entry| SpooledFile::from_entry(&entry)));
    files.stable_sort_by(|file, other| (file.closed_at, &file.path).cmp(&(other.closed_at, &other.path)));
    Ok(files)
}

pub(super) fn archive_id(host: &str, volume: VolumeId, token: &str) -> ArchiveId {
    ArchiveId(short_hash(format!("{host}\0{}\0{token}", volume.0).as_bytes()))
}
