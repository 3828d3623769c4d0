//! Moves files from a spool into the repository. A file is deleted only after it is stored, and storing it again creates
//! the same name, so an upload can be interrupted at any point.

use std::fs;
use std::io::{self, Read as _};
use std::path::{Path, PathBuf};

use bytes::Bytes;
use flate2::read::GzDecoder;
use orca_model::id::VolumeId;
use serde::{Deserialize, Serialize};

use super::file::{SEGMENT_SIZE_BITS, WalFile, WalFileKind, content_digest};
use super::index::ArchiveTail;
use super::spool::{SpooledFile, SpooledName, archive_id, list_spool};
use crate::codec::Encoder;
use crate::postgres::open_server_file;
use crate::progress::send_warning;
use crate::repository::{BackupError, OpenRepository, Result};

/// Ends a job after this many files, so that the spools of other volumes get their turn.
const FILES_PER_JOB_MAX: usize = 32;
const CONTENT_BYTES_MAX: u64 = 1 << *SEGMENT_SIZE_BITS.end();
const GZIP_MAGIC: [u8; 2] = [0x1f, 0x8b];
/// The default of zstd.
const COMPRESSION_LEVEL: i32 = 3;

/// A request to upload the oldest files of a volume's spool.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub struct UploadRequest {
    /// The cluster's name.
    pub host: String,
    pub volume: VolumeId,
    pub spool: PathBuf,
    /// The result of the previous upload. The archive is listed only if the new segments do not continue it.
    pub tail: Option<ArchiveTail>,
}

impl OpenRepository {
    /// Returns the tail of the archive that received the last file.
    pub fn upload_wal(&self, request: &UploadRequest) -> Result<Option<ArchiveTail>> {
        let spooled_files = list_spool(&request.spool).map_err(|source| file_error(&request.spool, source))?;
        let mut encoder = Encoder::new(self.cipher(), Some(COMPRESSION_LEVEL))?;

        let mut tail = request.tail;
        let mut last_archive = None;
        for spooled in spooled_files.iter().take(FILES_PER_JOB_MAX) {
            if let Some(file) = self.store_spooled_file(request, spooled, &mut encoder)? {
                tail = tail.and_then(|tail| extend_tail(tail, &file));
                last_archive = Some(file.archive);
            }
            match fs::remove_file(&spooled.path) {
                Err(error) if error.kind() != io::ErrorKind::NotFound => return Err(file_error(&spooled.path, error)),
                Ok(()) | Err(_) => {}
            }
        }

        match (tail, last_archive) {
            (None, Some(archive)) => Ok(self.read_archive_index(&request.host, archive)?.tail()),
            (tail, _) => Ok(tail),
        }
    }

    /// A corrupt file is skipped, because it would block all later ones. The resulting gap causes a new base.
    fn store_spooled_file(
        &self,
        request: &UploadRequest,
        spooled: &SpooledFile,
        encoder: &mut Encoder,
    ) -> Result<Option<WalFile>> {
        let stored = match read_bounded(&spooled.path) {
            // The previous process of a handover has uploaded it.
            Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(None),
            stored => stored.map_err(|source| file_error(&spooled.path, source))?,
        };
        let content = decompress(stored).unwrap_or_default();
        if content.len() as u64 > CONTENT_BYTES_MAX {
            return Err(BackupError::Volume("WAL segments of more than 128 MiB cannot be archived".to_owned()));
        }
        let Some(kind) = classify(spooled.name, &content) else {
            send_warning(format!("{} is corrupt and is not archived", spooled.path.display()));
            return Ok(None);
        };

        let archive = archive_id(&request.host, request.volume, &spooled.token);
        let file = WalFile { archive, kind, closed_at: spooled.closed_at, digest: content_digest(&content) };
        let mut message = Vec::new();
        encoder.encode_blob(&content, &mut message)?;
        self.store.write_file(&file.path(&request.host), Bytes::from(message))?;
        Ok(Some(file))
    }
}

/// Reads enough to show that a file exceeds [`CONTENT_BYTES_MAX`], even if gzip has made it larger.
fn read_bounded(path: &Path) -> io::Result<Vec<u8>> {
    let mut bytes = Vec::new();
    open_server_file(path)?.take(CONTENT_BYTES_MAX + (1 << 20)).read_to_end(&mut bytes)?;
    Ok(bytes)
}

fn decompress(stored: Vec<u8>) -> io::Result<Vec<u8>> {
    if !stored.starts_with(&GZIP_MAGIC) {
        return Ok(stored);
    }

    let mut content = Vec::new();
    GzDecoder::new(stored.as_slice()).take(CONTENT_BYTES_MAX + 1).read_to_end(&mut content)?;
    Ok(content)
}

/// `None` if the content cannot be the file of this name.
fn classify(name: SpooledName, content: &[u8]) -> Option<WalFileKind> {
    match name {
        SpooledName::History { timeline } => (!content.is_empty()).then_some(WalFileKind::History { timeline }),
        SpooledName::Segment(name) => {
            let size_bits = SEGMENT_SIZE_BITS.into_iter().find(|bits| content.len() == 1_usize << *bits)?;
            let low = name.number & u64::from(u32::MAX);
            // The header of the first page has the segment's position in the WAL.
            let position = (name.number - low).checked_add(low << size_bits)?;
            (content[8..16] == position.to_ne_bytes()).then_some(WalFileKind::Segment { name, size_bits })
        }
    }
}

fn extend_tail(tail: ArchiveTail, file: &WalFile) -> Option<ArchiveTail> {
    let is_next = matches!(file.kind, WalFileKind::Segment { name, .. } if name == tail.next);
    let next = file.next_segment().filter(|_| is_next && file.archive == tail.archive)?;
    Some(ArchiveTail { next, ..tail })
}

fn file_error(path: &Path, source: io::Error) -> BackupError {
    BackupError::File { path: path.to_owned(), source }
}
