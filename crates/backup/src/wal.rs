//! Stores the [archived WAL](orca_model::postgres::wal) of PostgreSQL servers.
//!
//! Each segment is one compressed and encrypted file in `orca/wal/HOST/ARCHIVE/`, which restic ignores. A snapshot for
//! each segment would make every listing read thousands of files. A [file's name](file) has all that a listing needs, and
//! no file is ever changed, so several nodes can upload to one archive without a lock.

mod fetch;
mod file;
mod index;
mod open_segment;
mod retention;
mod spool;
mod upload;

use std::collections::BTreeMap;
use std::collections::btree_map::Entry;

use orca_model::backup::Snapshot;
use orca_model::postgres::wal::ArchiveId;

pub use self::fetch::FetchedWal;
use self::file::{WalFile, archive_directory};
use self::index::ArchiveIndex;
pub use self::index::ArchiveTail;
pub use self::open_segment::oldest_open_commit;
pub use self::spool::{ARCHIVE_SCRIPT, MARKER_FILES, Marker, SpooledFile, list_spool, script_settings};
pub use self::upload::UploadRequest;
use crate::repository::{OpenRepository, Result};

impl OpenRepository {
    /// Sets the time up to which each base can be recovered.
    pub fn add_recoverable_times(&self, snapshots: &mut [Snapshot]) -> Result<()> {
        let mut indexes = BTreeMap::new();
        for origin in snapshots.iter_mut().filter_map(|snapshot| snapshot.origin.as_mut()) {
            let Some(base) = &mut origin.wal else { continue };
            let index = match indexes.entry(base.archive) {
                Entry::Occupied(entry) => entry.into_mut(),
                Entry::Vacant(entry) => entry.insert(self.read_archive_index(&origin.cluster, base.archive)?),
            };

            base.until = index.segments_from(base.segment).map(|copies| copies[0].closed_at).max();
        }
        Ok(())
    }

    fn read_archive_index(&self, host: &str, archive: ArchiveId) -> Result<ArchiveIndex> {
        let files = self.list_wal_files(&archive_directory(host, archive))?;
        Ok(ArchiveIndex::new(files.into_iter().filter(|file| file.archive == archive)))
    }

    fn list_wal_files(&self, directory: &str) -> Result<Vec<WalFile>> {
        Ok(self.store.list_files(directory)?.iter().filter_map(|(id, _)| WalFile::decode(id)).collect())
    }
}
