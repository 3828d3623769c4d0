//! Deletes the archived WAL that continues none of the remaining backups.

use std::time::Duration;

use orca_model::backup::repository::RetentionRequest;
use orca_model::collections::{SortedMap, SortedSet, StableSort as _};
use orca_model::postgres::wal::{ArchiveId, WalBase};
use orca_model::time::Timestamp;
use rustic_core::repofile::{SnapshotFile, SnapshotId};

use super::file::{WalFile, WalFileKind, host_directory};
use super::index::ArchiveIndex;
use crate::corruption::SnapshotListing;
use crate::repository::{OpenRepository, Result};
use crate::retention::select_unkept;
use crate::{quarantine, tags};

/// WAL that no base reaches is kept this long, because a base may be in progress, or another node may fill the gap.
const UNREACHED_AGE_MIN: Duration = Duration::from_secs(48 * 60 * 60);

impl OpenRepository {
    /// Needs no lock: a new base needs only segments that are newer than every existing base.
    pub fn delete_unneeded_wal(&self, request: &RetentionRequest) -> Result<()> {
        if request.keep.keeps_everything() {
            return Ok(());
        }

        let mut archives = SortedMap::<ArchiveId, Vec<WalFile>>::new();
        for file in self.list_wal_files(&host_directory(&request.host))? {
            archives.entry(file.archive).or_default().push(file);
        }
        if archives.is_empty() {
            return Ok(());
        }

        // The node's copy could hide that the base which replaces the older ones is corrupt.
        if self.unneeded_wal(self.cached_listing()?, &archives, request)?.is_empty() {
            return Ok(());
        }
        let listing = SnapshotListing::read(&*self.store, &self.cipher())?;
        for file in self.unneeded_wal(listing, &archives, request)? {
            self.store.remove_file(&file.path(&request.host))?;
        }
        Ok(())
    }

    fn unneeded_wal(
        &self,
        listing: SnapshotListing,
        archives: &SortedMap<ArchiveId, Vec<WalFile>>,
        request: &RetentionRequest,
    ) -> Result<Vec<WalFile>> {
        let SnapshotListing { mut snapshots, bad_files } = listing;
        // The WAL of an unreadable snapshot would appear unneeded.
        if !bad_files.is_empty() {
            return Ok(Vec::new());
        }
        drop_outdated_bases(&mut snapshots, request)?;
        snapshots.extend(quarantine::read_backups(&*self.store, &self.cipher())?);

        let mut unneeded = Vec::new();
        for (archive, files) in archives {
            let bases =
                Vec::from_iter(snapshots.iter().filter_map(tags::wal_base).filter(|base| base.archive == *archive));
            unneeded.extend(select_unneeded(files, &bases, request.now));
        }
        Ok(unneeded)
    }
}

/// The last backup before each move of a volume is never deleted, and its archive continues. It would keep all later WAL
/// forever, so a base that the policy does not keep counts only if it is the newest of its archive.
fn drop_outdated_bases(snapshots: &mut Vec<SnapshotFile>, request: &RetentionRequest) -> Result<()> {
    snapshots.stable_sort_by_key(|snapshot| snapshot.time.timestamp());
    let bases = snapshots.iter().filter_map(|snapshot| Some((tags::wal_base(snapshot)?.archive, snapshot.id)));
    let mut by_archive = SortedMap::<ArchiveId, SnapshotId>::new();
    by_archive.extend(bases);
    let newest = SortedSet::from_iter(by_archive.values().map(|id| id.to_hex().as_str().to_owned()));

    let outdated = SortedSet::from_iter(select_unkept(snapshots, request, &newest)?.iter().map(|snapshot| snapshot.id));
    snapshots.retain(|snapshot| !outdated.contains(&snapshot.id));
    Ok(())
}

/// The files of one archive that its bases do not need.
fn select_unneeded(files: &[WalFile], bases: &[WalBase], now: Timestamp) -> Vec<WalFile> {
    let index = ArchiveIndex::new(files.iter().copied());
    let mut needed = SortedSet::new();
    for base in bases {
        for copies in index.segments_from(base.segment) {
            // The rest is shared with another base.
            if !needed.insert(copies[0].server_name()) {
                break;
            }
        }
    }

    let first_needed = bases.iter().map(|base| base.segment.number).min();
    let unneeded = files.iter().filter(|file| {
        let is_old = now.since(file.closed_at) >= UNREACHED_AGE_MIN;
        match (file.kind, first_needed) {
            (WalFileKind::Segment { name, .. }, Some(first)) => {
                name.number < first || is_old && !needed.contains(&file.server_name())
            }
            (WalFileKind::History { .. }, Some(_)) => false,
            (WalFileKind::Segment { .. } | WalFileKind::History { .. }, None) => is_old,
        }
    });
    unneeded.copied().collect()
}

#[cfg(test)]
mod tests {
    use orca_model::postgres::wal::SegmentName;

    use super::*;
    use crate::wal::index::tests::files;

    fn base(number: u64) -> WalBase {
        WalBase { archive: ArchiveId(1), segment: SegmentName { timeline: 1, number }, until: None }
    }

    #[test]
    fn only_wal_that_continues_no_base_is_deleted() {
        let archive = files("1:1 1:2 1:3 1:5 1:6 1:7 2:h 2:8");
        let later = Timestamp(0) + UNREACHED_AGE_MIN;

        assert_eq!(select_unneeded(&archive, &[base(6), base(2), base(7)], Timestamp(0)), files("1:1"));
        assert_eq!(select_unneeded(&archive, &[base(7), base(2), base(6)], later), files("1:1 1:5"));
        assert_eq!(select_unneeded(&archive, &[], Timestamp(0)), []);
        assert_eq!(select_unneeded(&archive, &[], later), archive);
    }
}
