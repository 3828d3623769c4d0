//! Writes the archived WAL that continues a base into a directory, from which a server can replay it.

use std::fs::{self, File, Permissions};
use std::io;
use std::os::unix::fs::{FileExt as _, PermissionsExt as _};
use std::path::Path;

use orca_model::time::Timestamp;
use serde::{Deserialize, Serialize};

use super::file::{WalFile, content_digest};
use crate::repository::{BackupError, OpenRepository, Result, check_free_space, parse_snapshot};

/// Blocks of zeros of this size become holes. A day of segments that were closed after a timeout has 23 GiB otherwise.
const BLOCK_BYTES: usize = 8 << 10;

/// The WAL in the directory.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct FetchedWal {
    /// The names of the segments, in the order of their replay.
    pub segments: Vec<String>,
    /// The time at which the last one was closed.
    pub end: Timestamp,
    /// Whether the archive lacks a segment between the base and its last segment.
    pub has_gap: bool,
}

impl OpenRepository {
    /// Fetches the timeline histories, and the segments up to `until` or else up to the first gap. `snapshot` is a
    /// complete ID. Any user can read the result.
    pub fn fetch_wal(&self, snapshot: &str, until: Option<Timestamp>, into: &Path) -> Result<FetchedWal> {
        let _lock = self.lock_for_reading()?;
        let missing = || BackupError::Volume("the backup no longer exists".to_owned());
        let file = self.all_snapshots()?.into_iter().find(|file| file.id.to_hex().as_str() == snapshot);
        let file = file.ok_or_else(missing)?;
        self.check_snapshot_file(&file)?;
        let snapshot = parse_snapshot(&file).ok_or_else(missing)?;
        let Some((origin, base)) = snapshot.origin.as_ref().zip(snapshot.wal_base()) else {
            return Err(BackupError::Volume(format!("backup {} has no archived WAL", snapshot.short_id())));
        };

        let index = self.read_archive_index(&origin.cluster, base.archive)?;
        let mut segments = Vec::from_iter(index.segments_from(base.segment));
        // A commit is written shortly after its timestamp, so it can be in the following segment.
        let last_needed = until.and_then(|until| segments.iter().position(|copies| copies[0].closed_at > until));
        segments.truncate(last_needed.map_or(usize::MAX, |position| position + 2));

        let end = segments.iter().map(|copies| copies[0].closed_at).fold(snapshot.at, Timestamp::max);
        if until.is_some_and(|until| until > end) {
            let id = snapshot.short_id();
            return Err(BackupError::Volume(format!("the WAL of backup {id} ends at {}", end.format_utc_second())));
        }

        create_readable_directory(into).map_err(|source| BackupError::File { path: into.to_owned(), source })?;
        for copies in index.histories().chain(segments.iter().copied()) {
            let content = self.read_wal_file(&origin.cluster, copies)?;
            let path = into.join(copies[0].server_name());
            let written = check_free_space(into, content.len() as u64).and_then(|()| write_sparse(&path, &content));
            written.map_err(|source| BackupError::File { path, source })?;
        }

        let has_gap = index.tail().is_some_and(|tail| tail.first.number > base.segment.number);
        Ok(FetchedWal { segments: segments.iter().map(|copies| copies[0].server_name()).collect(), end, has_gap })
    }

    /// The content of the first intact copy.
    fn read_wal_file(&self, host: &str, copies: &[WalFile]) -> Result<Vec<u8>> {
        let cipher = self.cipher();
        for file in copies {
            let message = self.store.read_file(&file.path(host))?.unwrap_or_default();
            let content = cipher.decrypt(&message).and_then(|compressed| zstd::decode_all(compressed.as_slice()));
            if let Some(content) = content.ok().filter(|content| content_digest(content) == file.digest) {
                return Ok(content);
            }
        }

        Err(BackupError::Corrupt(format!(
            "the archived WAL file {} of {} is corrupt or missing; delete {} from the repository, and run `orca backup \
             create`",
            copies[0].server_name(),
            copies[0].closed_at.format_utc_second(),
            copies[0].path(host)
        )))
    }
}

fn create_readable_directory(path: &Path) -> io::Result<()> {
    fs::create_dir_all(path)?;
    fs::set_permissions(path, Permissions::from_mode(0o755))
}

fn write_sparse(path: &Path, content: &[u8]) -> io::Result<()> {
    let file = File::create_new(path)?;
    file.set_permissions(Permissions::from_mode(0o644))?;

    for (index, block) in content.chunks(BLOCK_BYTES).enumerate() {
        if *block != [0; BLOCK_BYTES][..block.len()] {
            file.write_all_at(block, (index * BLOCK_BYTES) as u64)?;
        }
    }
    file.set_len(content.len() as u64)
}
