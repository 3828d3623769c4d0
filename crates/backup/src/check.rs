//! Finds the bad files of a repository and the backups that need them: all of them for a drill, or the cause of a failed
//! read. A corrupt pack is [marked](crate::corruption) as soon as it is found.

use std::cmp::Reverse;
use std::collections::BTreeSet;
use std::fs;
use std::panic::{AssertUnwindSafe, catch_unwind, resume_unwind};
use std::path::Path;

use orca_model::backup::repository::{BackupReference, BadFile, FileProblem, LostBackup, RepositoryReport};
use orca_model::collections::StableSort as _;
use orca_model::id::Label;
use orca_model::time::Timestamp;
use rustic_core::Id;
use rustic_core::repofile::SnapshotFile;

use crate::catalog::Catalog;
use crate::corruption::{SnapshotListing, warn_about};
use crate::image::parse_image_backup;
use crate::lock;
use crate::repository::{BackupError, OpenRepository, Result, parse_snapshot};
use crate::state::parse_state_backup;
use crate::store::{lock_path, unix_millis};
use crate::tags::PARTIAL_TAG;
use crate::trees::TreeReader;

/// Limits each list of a report, which is sent as one message.
pub const REPORT_ENTRIES_MAX: usize = 500;

/// The packs that an inspection reads.
pub enum PackSelection {
    All,
    Only(BTreeSet<Id>),
}

/// What a task reads, and where it writes.
#[derive(Clone, Copy, Default)]
pub struct ReadTarget<'a> {
    /// A prefix of the snapshot's ID. It is empty if the task selects the snapshot itself.
    pub snapshot: &'a str,
    /// The project whose members see the error.
    pub project: Option<&'a Label>,
    /// The directory that the task creates. A task without one streams its output, and cannot be repeated.
    pub directory: Option<&'a Path>,
}

impl OpenRepository {
    /// Reads the whole repository.
    pub fn check(&self) -> Result<RepositoryReport> {
        let _lock = self.lock_for_reading()?;
        let mut report = self.inspect(PackSelection::All)?;

        report.bad_files.extend(self.key.bad_files.iter().cloned());
        report.bad_files.extend(self.find_corrupt_locks()?);
        report.truncate(REPORT_ENTRIES_MAX);
        Ok(report)
    }

    /// Runs a task that reads a backup. If corruption makes it fail, the error names the files and the affected backups.
    /// A restore runs a second time if the repository has good copies of the corrupt blobs.
    pub fn read_with_diagnosis<T>(
        &self,
        target: ReadTarget<'_>,
        read: impl Fn(OpenRepository) -> Result<T>,
    ) -> Result<T> {
        let new_directory = target.directory.filter(|directory| directory.symlink_metadata().is_err());
        // The library panics when it restores unreadable data.
        let failure = match catch_unwind(AssertUnwindSafe(|| read(self.reopen()?))) {
            Ok(Err(error @ BackupError::Repository(_))) => Ok(error),
            Ok(result) => return result,
            Err(panic) => Err(panic),
        };

        let report = self.inspect_accessed_packs();
        let message = report.describe_corruption(target.project);
        if report.lost_backups.iter().any(|lost| lost.backup.id.starts_with(target.snapshot)) {
            return Err(BackupError::Corrupt(message));
        }
        if self.view.bad_packs.lock().is_empty() {
            return Err(failure.unwrap_or_else(|panic| resume_unwind(panic)));
        }

        let Some(directory) = new_directory else {
            return Err(BackupError::Corrupt(format!(
                "{message}, or repeat this command, which then uses a good copy"
            )));
        };
        report.bad_files.iter().for_each(warn_about);
        // The restore reports a directory that still exists.
        let _ = fs::remove_dir_all(directory);
        read(self.reopen()?)
    }

    /// Looks for the cause of a failed read. The report is empty if this fails too, so the first failure is reported.
    pub fn inspect_accessed_packs(&self) -> RepositoryReport {
        let accessed_packs = std::mem::take(&mut *self.view.accessed_packs.lock());
        self.inspect(PackSelection::Only(accessed_packs)).unwrap_or_default()
    }

    /// Verifies the selected packs, and determines the backups that cannot be restored.
    pub fn inspect(&self, selection: PackSelection) -> Result<RepositoryReport> {
        let cipher = self.cipher();
        // A snapshot is written after its index files, so one of a concurrent backup does not appear to be incomplete.
        let SnapshotListing { snapshots, bad_files: bad_snapshot_files } =
            SnapshotListing::read(&*self.store, &cipher)?;
        let mut catalog = Catalog::load(&*self.store, &cipher)?;

        let mut selected: Vec<Id> = catalog.stored.sizes.keys().copied().collect();
        if let PackSelection::Only(ids) = selection {
            selected.retain(|id| ids.contains(id));
        }
        for id in &selected {
            if catalog.verify_pack(id)?.is_none() {
                self.view.bad_packs.lock().insert(*id);
            }
        }

        let mut bad_files = catalog.bad_files();
        bad_files.extend(bad_snapshot_files);

        // The second reader, which also uses the packs that the index lacks, is rarely needed.
        let packs = catalog.readable_packs()?;
        let indexed_packs = packs.iter().filter(|pack| catalog.indexed.contains_key(&pack.id));
        let not_in_index = find_incomplete(&mut TreeReader::new(&*self.store, &cipher, indexed_packs), snapshots)?;
        let not_in_index_count = not_in_index.len();
        let lost = match not_in_index.is_empty() {
            true => Vec::new(),
            false => find_incomplete(&mut TreeReader::new(&*self.store, &cipher, &packs), not_in_index)?,
        };
        if lost.len() < not_in_index_count && catalog.bad_index_files.is_empty() {
            bad_files.push(missing_index_file());
        }

        let lost_backups =
            lost.iter().map(|snapshot| LostBackup { backup: reference(snapshot), salvaged_snapshot: None });
        Ok(RepositoryReport { bad_files, lost_backups: lost_backups.collect(), ..RepositoryReport::default() })
    }

    pub fn find_corrupt_locks(&self) -> Result<Vec<BadFile>> {
        let ids = lock::find_corrupt(&*self.store, &self.cipher())?;
        Ok(ids.iter().map(|id| BadFile { path: lock_path(id), problem: FileProblem::Corrupt }).collect())
    }
}

/// The snapshots that need an absent blob, newest first. The temporary snapshots of a first pass are not backups.
pub fn find_incomplete(reader: &mut TreeReader<'_>, snapshots: Vec<SnapshotFile>) -> Result<Vec<SnapshotFile>> {
    let mut incomplete = Vec::new();
    for snapshot in snapshots {
        if !snapshot.tags.contains(PARTIAL_TAG) && !reader.is_complete(&snapshot.tree)? {
            incomplete.push(snapshot);
        }
    }

    incomplete.stable_sort_by_key(|snapshot| Reverse(snapshot.time.timestamp()));
    Ok(incomplete)
}

pub fn missing_index_file() -> BadFile {
    BadFile { path: "index/".to_owned(), problem: FileProblem::Missing }
}

/// Describes a snapshot of any kind for a report.
pub fn reference(snapshot: &SnapshotFile) -> BackupReference {
    let volume = parse_snapshot(snapshot).map(|backup| backup.volume);
    let subject = match &volume {
        Some(volume) => volume.to_string(),
        None if parse_state_backup(snapshot).is_some() => "the cluster state".to_owned(),
        None => parse_image_backup(snapshot)
            .map_or_else(|| snapshot.paths.to_string(), |backup| format!("image {}", backup.image)),
    };

    let id = snapshot.id.to_hex().as_str().to_owned();
    BackupReference { id, at: Timestamp(unix_millis(&snapshot.time)), subject, volume }
}
