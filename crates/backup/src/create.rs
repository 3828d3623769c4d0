//! Backs up a set of volumes. Volumes in use take two passes: the first runs while services write, and the second
//! stores the files that [changed](crate::frozen) up to a single point in time. The files of a
//! [PostgreSQL server](crate::postgres) are read in the first pass only.
//!
//! The snapshots of a set have the same time, and either all of them are stored or none. A snapshot of the first pass
//! lacks Orca's tag, so an interrupted run leaves nothing that could be restored by mistake.
//!
//! The snapshots are written last, and only if all their packs exist and are not known to be corrupt, the lock was held
//! throughout, and no volume's directory was replaced. Containers are paused only if a trial of the second pass took less
//! than three quarters of `pause_secs`.

mod capture;
pub(crate) mod changes;

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use orca_model::backup::{CopyConsistency, Lineage, Snapshot, VolumeName};
use orca_model::postgres::wal::{WalBase, WalSource};
use rustic_core::jiff::Zoned;
use rustic_core::repofile::{Node, SnapshotFile, SnapshotSummary};
use rustic_core::{ReadSource, SnapshotOptions};
use serde::{Deserialize, Serialize};

use self::capture::{RecoveryPoint, SetCapture, StoredSet};
use self::changes::LiveRead;
use crate::archive::{Archiver, Draft};
use crate::first_pass::FirstPassFiles;
use crate::postgres::{AddedFiles, BackupModeResult, BaseBackup, MergedSource, PostgresDirectories, StartedBackup};
use crate::progress::send_message;
use crate::repository::{BackupError, OpenRepository, Result, parse_snapshot, snapshot_path};
use crate::source::{ReadSummary, Volume};
use crate::wal::{MARKER_FILES, Marker};
use crate::{WorkerMessage, tags};

const PAUSE_DISABLED: &str = "`pause_secs` is 0";

/// The containers that write to the volumes.
pub trait Writers {
    /// Returns when the containers are paused.
    fn pause(&mut self) -> Result<()>;
    /// Fails if the containers did not stay paused until now.
    fn resume(&mut self) -> Result<()>;
    /// Whether no container can write to the volumes.
    fn are_absent(&mut self) -> bool;

    /// Starts backup mode in the PostgreSQL servers that support it, and returns their directories.
    fn start_backup_mode(&mut self) -> Vec<PostgresDirectories> {
        Vec::new()
    }

    /// Ends backup mode, and returns a result for each server, in the same order. The servers still keep their WAL.
    fn stop_backup_mode(&mut self) -> Result<Vec<BackupModeResult>> {
        Ok(Vec::new())
    }

    /// Lets the servers remove their WAL. With a `failure`, the backup is repeated without backup mode.
    fn close_sessions(&mut self, _failure: Option<String>) {}
}

/// A request to back up a set of volumes.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub struct CreateRequest {
    pub volumes: Vec<SetMember>,
    /// The cluster's name, which is the host name for `restic`.
    pub host: String,
    /// The consistency that is recorded for the snapshots, unless pausing the writers succeeds and makes them
    /// [`Frozen`](CopyConsistency::Frozen), which means point-in-time copies.
    #[serde(rename = "copied")]
    pub consistency: CopyConsistency,
    pub exclude: Vec<String>,
    /// How long the containers that write to the volumes may be paused. With zero they are never paused.
    pub pause: Duration,
    /// Whether the volumes belong to a preview.
    pub is_preview: bool,
    /// Whether a pre-backup command has failed or could not run.
    pub has_failed_command: bool,
    /// Whether the backup succeeds even if files are rewritten or deleted while they are copied.
    #[serde(default)]
    pub allow_inconsistent: bool,
    /// Whether a directory of a PostgreSQL server is in none of the volumes. The snapshots are then never recorded as
    /// point-in-time copies.
    #[serde(default)]
    pub lacks_database_files: bool,
    /// The volumes whose WAL is archived.
    #[serde(default)]
    pub wal_sources: Vec<WalSource>,
}

/// One volume of a set.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub struct SetMember {
    pub volume: VolumeName,
    pub directory: PathBuf,
    /// The volume's ID and generation, which distinguish it from earlier volumes of the same name.
    pub lineage: Option<Lineage>,
}

/// The result of the first pass over a volume.
struct FirstPass<'a> {
    member: &'a SetMember,
    files: Arc<FirstPassFiles>,
    snapshot: SnapshotFile,
    /// The patterns for the second pass, which also exclude the files of PostgreSQL servers.
    exclude: Vec<String>,
}

/// A volume that is about to be read without a pause of its writers.
struct LiveVolume<'a> {
    member: &'a SetMember,
    exclude: &'a [String],
    files: Arc<FirstPassFiles>,
    /// The files of PostgreSQL servers, which are consistent.
    added: AddedFiles,
    snapshot: SnapshotFile,
    parent: Option<&'a SnapshotFile>,
}

impl SetMember {
    fn source(&self, exclude: &[String]) -> Result<Volume> {
        // With its marker, a restored database would write to the WAL archive of the original.
        let exclude = [exclude, &MARKER_FILES.map(str::to_owned)].concat();
        Ok(Volume::new(&self.directory, self.volume.volume.hyphenated(), &exclude)?)
    }
}

impl FirstPass<'_> {
    fn second_source(&self) -> Result<Volume> {
        self.member.source(&self.exclude)
    }
}

impl OpenRepository {
    pub fn create(self, request: &CreateRequest, writers: &mut dyn Writers) -> Result<Vec<Snapshot>> {
        let archiver = self.archiver()?;
        let mut consistency = request.consistency;
        if consistency == CopyConsistency::AtRest {
            let snapshots = request.single_pass(&archiver, consistency)?;
            if writers.are_absent() {
                return describe_snapshots(&snapshots, None);
            }
            // A service was started during the backup, so the volumes were not at rest.
            archiver.delete_snapshots(&Vec::from_iter(snapshots.iter().map(|snapshot| snapshot.id)))?;
            consistency = CopyConsistency::InUse;
        }

        let servers = writers.start_backup_mode();
        if !servers.is_empty() {
            match request.two_passes(&archiver, &servers, consistency, writers) {
                // A server was restarted or has removed WAL, for example. A pause may still work.
                Err(error @ (BackupError::Volume(_) | BackupError::Incomplete(_) | BackupError::File { .. })) => {
                    writers.close_sessions(Some(error.to_string()));
                }
                result => {
                    writers.close_sessions(None);
                    return result;
                }
            }
        }

        if request.pause.is_zero() {
            return describe_snapshots(&request.single_pass(&archiver, consistency)?, Some(PAUSE_DISABLED));
        }
        request.two_passes(&archiver, &[], consistency, writers)
    }
}

impl CreateRequest {
    fn single_pass(&self, archiver: &Archiver, consistency: CopyConsistency) -> Result<Vec<SnapshotFile>> {
        let time = Zoned::now();
        let mut volumes = Vec::new();
        for member in &self.volumes {
            volumes.push(LiveVolume {
                member,
                exclude: &self.exclude,
                files: Arc::new(FirstPassFiles::start(&member.directory)),
                added: AddedFiles::default(),
                snapshot: self.snapshot(&self.member_tags(member, consistency), &time)?,
                parent: None,
            });
        }
        self.store_live(archiver, volumes, consistency)
    }

    /// Reads the volumes directly. If a service has rewritten or deleted a file meanwhile, the whole set has failed.
    fn store_live(
        &self,
        archiver: &Archiver,
        volumes: Vec<LiveVolume<'_>>,
        consistency: CopyConsistency,
    ) -> Result<Vec<SnapshotFile>> {
        let is_checked = consistency == CopyConsistency::InUse && !self.allow_inconsistent;
        let mut reads = Vec::new();
        for volume in volumes.iter().filter(|_| is_checked) {
            reads.push(LiveRead::start(volume.member.source(volume.exclude)?, volume.files.clone()));
        }

        let mut drafts = Vec::new();
        for (index, LiveVolume { member, exclude, files, added, snapshot, parent }) in volumes.into_iter().enumerate() {
            send_message(&WorkerMessage::Reading(member.volume.clone()));
            let volume = member.source(exclude)?.tracked_by(files);
            let read_summary = volume.read_summary();
            let source = MergedSource::new(volume, added, read_summary.clone());
            let mut record =
                |path: &Path, node: &Node| reads.get_mut(index).into_iter().for_each(|read| read.record(path, node));

            let path = snapshot_path(&member.volume);
            let draft = archiver.write_observed(&source, &member.directory, &path, snapshot, parent, &mut record)?;
            read_summary.check_complete(draft.summary.total_files_processed)?;
            drafts.push(draft);
        }

        let has_changes = reads.into_iter().any(|read| read.has_rewritten_or_deleted_files(archiver));
        store_all_or_none(archiver, drafts, |mut draft: Draft| {
            if has_changes {
                draft.add_tag(tags::CHANGED_FILES_TAG);
            }
            archiver.commit(draft)
        })
    }

    /// `servers` are in backup mode. `consistency` is recorded if the volumes cannot be captured at one instant.
    fn two_passes(
        &self,
        archiver: &Archiver,
        servers: &[PostgresDirectories],
        consistency: CopyConsistency,
        writers: &mut dyn Writers,
    ) -> Result<Vec<Snapshot>> {
        let started_backups = servers.iter().cloned().map(StartedBackup::new).collect::<Result<Vec<_>>>()?;
        let first_passes = self.first_pass(archiver, servers)?;

        let result = finish_base_backups(archiver, started_backups, &first_passes, writers).and_then(|base_backups| {
            let set = StoredSet { first_passes: &first_passes, base_backups: &base_backups, pause_limit: self.pause };
            self.second_pass(archiver, &set, consistency, writers)
        });

        // If the snapshots of the first pass cannot be deleted now, retention deletes them later.
        let _ = archiver.delete_snapshots(&Vec::from_iter(first_passes.iter().map(|pass| pass.snapshot.id)));
        result
    }

    fn first_pass(&self, archiver: &Archiver, servers: &[PostgresDirectories]) -> Result<Vec<FirstPass<'_>>> {
        let mut tracked_files = Vec::new();
        let snapshots = store_all_or_none(archiver, &self.volumes, |member| {
            let files = Arc::new(FirstPassFiles::start(&member.directory));
            tracked_files.push(files.clone());

            let omitted = servers.iter().flat_map(|server| server.omitted_patterns(&member.directory));
            let source = member.source(&self.exclude_with(omitted))?.tracked_by(files);
            let snapshot = self.snapshot(tags::PARTIAL_TAG, &Zoned::now())?;
            archive(archiver, member, &source, &source.read_summary(), snapshot, None)
        })?;

        let passes = self.volumes.iter().zip(tracked_files).zip(snapshots).map(|((member, files), snapshot)| {
            let server_files = servers.iter().flat_map(|server| server.server_patterns(&member.directory));
            FirstPass { member, files, snapshot, exclude: self.exclude_with(server_files) }
        });
        Ok(passes.collect())
    }

    fn exclude_with(&self, patterns: impl Iterator<Item = String>) -> Vec<String> {
        self.exclude.iter().cloned().chain(patterns).collect()
    }

    fn second_pass(
        &self,
        archiver: &Archiver,
        set: &StoredSet<'_>,
        consistency: CopyConsistency,
        writers: &mut dyn Writers,
    ) -> Result<Vec<Snapshot>> {
        let error = match set.capture(writers).and_then(|captured| self.frozen_pass(archiver, set, captured)) {
            Ok(snapshots) => return describe_snapshots(&snapshots, None),
            Err(error) => error,
        };

        let reason = match set.base_backups {
            [] => error.to_string(),
            _ => format!("{error} (PostgreSQL's own files are consistent)"),
        };
        describe_snapshots(&self.live_pass(archiver, set, consistency)?, Some(&reason))
    }

    /// The second pass, from a copy of all volumes at one instant.
    fn frozen_pass(&self, archiver: &Archiver, set: &StoredSet<'_>, captured: SetCapture) -> Result<Vec<SnapshotFile>> {
        let SetCapture { recovery_point, volumes } = captured;
        store_all_or_none(archiver, set.first_passes.iter().zip(volumes), |(pass, volume)| {
            let snapshot = self.second_snapshot(set, pass, CopyConsistency::Frozen, &recovery_point)?;
            let read_summary = volume.read_summary();
            let source = MergedSource::new(volume, server_files(set, pass, &recovery_point), read_summary.clone());
            archive(archiver, pass.member, &source, &read_summary, snapshot, Some(&pass.snapshot))
        })
    }

    /// The second pass if the writers could not be paused. It reads the volumes directly.
    fn live_pass(
        &self,
        archiver: &Archiver,
        set: &StoredSet<'_>,
        consistency: CopyConsistency,
    ) -> Result<Vec<SnapshotFile>> {
        let recovery_point = set.current_recovery_point()?;
        let mut volumes = Vec::new();
        for pass in set.first_passes {
            volumes.push(LiveVolume {
                member: pass.member,
                exclude: &pass.exclude,
                files: pass.files.clone(),
                added: server_files(set, pass, &recovery_point),
                snapshot: self.second_snapshot(set, pass, consistency, &recovery_point)?,
                parent: Some(&pass.snapshot),
            });
        }
        self.store_live(archiver, volumes, consistency)
    }

    fn member_tags(&self, member: &SetMember, consistency: CopyConsistency) -> String {
        let consistency = if self.lacks_database_files { CopyConsistency::InUse } else { consistency };
        tags::encode(consistency, member.lineage, self.volumes.len())
    }

    fn snapshot(&self, tags: &str, time: &Zoned) -> Result<SnapshotFile> {
        let mut options = SnapshotOptions::default();
        options.host = Some(self.host.clone());
        options.command = Some("orca backup create".to_owned());
        options.time = Some(time.clone());
        if self.is_preview {
            options = options.add_tags(tags::PREVIEW_TAG)?;
        }
        if self.lacks_database_files {
            options = options.add_tags(tags::MISSING_DATABASE_FILES_TAG)?;
        }
        if self.has_failed_command {
            options = options.add_tags(tags::FAILED_COMMAND_TAG)?;
        }
        Ok(options.add_tags(tags)?.to_snapshot()?)
    }

    fn second_snapshot(
        &self,
        set: &StoredSet<'_>,
        pass: &FirstPass<'_>,
        consistency: CopyConsistency,
        recovery_point: &RecoveryPoint,
    ) -> Result<SnapshotFile> {
        let mut snapshot = self.snapshot(&self.member_tags(pass.member, consistency), &recovery_point.time)?;
        if let Some(base) = self.wal_base(set, pass.member, recovery_point) {
            snapshot.tags.add(tags::encode_wal_base(&base));
        }

        // Both passes belong to one backup, so its statistics include the data that the first pass added.
        if let Some(summary) = &mut snapshot.summary
            && let Some(first_summary) = &pass.snapshot.summary
        {
            add_growth(summary, first_summary);
        }
        Ok(snapshot)
    }

    /// The place of the backup in the WAL archive, if the volume has the data directory of a server that writes to one.
    fn wal_base(&self, set: &StoredSet<'_>, member: &SetMember, recovery_point: &RecoveryPoint) -> Option<WalBase> {
        let volume = member.lineage.filter(|_| !self.lacks_database_files)?.id;
        let source = self.wal_sources.iter().find(|source| source.volume == volume)?;

        set.base_backups.iter().zip(&recovery_point.wal_ends).find_map(|(backup, wal_end)| {
            let data = Some(&backup.directories().data).filter(|data| data.starts_with(&member.directory))?;
            let archive = Marker::read(data, &self.host, *source)?.archive;
            Some(WalBase { archive, segment: backup.last_segment(wal_end), until: None })
        })
    }
}

/// Ends backup mode, now that the first pass has read the files of the servers.
fn finish_base_backups(
    archiver: &Archiver,
    started_backups: Vec<StartedBackup>,
    first_passes: &[FirstPass<'_>],
    writers: &mut dyn Writers,
) -> Result<Vec<BaseBackup>> {
    if started_backups.is_empty() {
        return Ok(Vec::new());
    }

    let mut results = writers.stop_backup_mode()?.into_iter();
    let mut base_backups = Vec::new();
    for started in started_backups {
        let result = results.next().ok_or_else(|| BackupError::Volume("a session was closed".to_owned()))?;

        let mut stored = BTreeMap::new();
        for FirstPass { member, snapshot, .. } in first_passes {
            let path = snapshot_path(&member.volume);
            stored.extend(archiver.list_stored(snapshot, &member.directory, &path, |path| {
                started.directories.leads_to_server_file(path)
            })?);
        }
        base_backups.push(started.finish(result, stored)?);
    }

    Ok(base_backups)
}

/// The files of the set's base backups that are in the volume of `pass`.
fn server_files(set: &StoredSet<'_>, pass: &FirstPass<'_>, recovery_point: &RecoveryPoint) -> AddedFiles {
    let mut files = AddedFiles::default();
    for (base_backup, wal_end) in set.base_backups.iter().zip(&recovery_point.wal_ends) {
        base_backup.add_files(&pass.member.directory, wal_end, &mut files);
    }

    files
}

/// Stores all of `source`, or no snapshot.
fn archive(
    archiver: &Archiver,
    member: &SetMember,
    source: &impl ReadSource,
    read_summary: &ReadSummary,
    snapshot: SnapshotFile,
    parent: Option<&SnapshotFile>,
) -> Result<SnapshotFile> {
    send_message(&WorkerMessage::Reading(member.volume.clone()));
    archiver.archive(source, read_summary, &member.directory, &snapshot_path(&member.volume), snapshot, parent)
}

/// Stores a snapshot for each item. If one fails, the earlier ones are deleted.
fn store_all_or_none<T>(
    archiver: &Archiver,
    items: impl IntoIterator<Item = T>,
    mut store: impl FnMut(T) -> Result<SnapshotFile>,
) -> Result<Vec<SnapshotFile>> {
    let mut snapshots = Vec::new();
    for item in items {
        match store(item) {
            Ok(snapshot) => snapshots.push(snapshot),
            Err(error) => {
                // If they remain, their tags show that the set is incomplete.
                let _ = archiver.delete_snapshots(&Vec::from_iter(snapshots.iter().map(|snapshot| snapshot.id)));
                return Err(error);
            }
        }
    }

    Ok(snapshots)
}

/// Converts stored snapshots to Orca's metadata. `reason` explains why they are not point-in-time copies.
fn describe_snapshots(files: &[SnapshotFile], reason: Option<&str>) -> Result<Vec<Snapshot>> {
    let mut snapshots = Vec::new();
    for file in files {
        let snapshot = parse_snapshot(file)
            .ok_or_else(|| BackupError::Volume("the repository did not store the snapshot's name".to_owned()))?;
        let reasons = Vec::from_iter(snapshot.reason.as_deref().into_iter().chain(reason));
        let reason = (!reasons.is_empty()).then(|| reasons.join("; "));
        snapshots.push(Snapshot { reason, ..snapshot });
    }
    Ok(snapshots)
}

/// Adds the growth of the repository in the first pass.
fn add_growth(summary: &mut SnapshotSummary, first_summary: &SnapshotSummary) {
    summary.data_blobs += first_summary.data_blobs;
    summary.tree_blobs += first_summary.tree_blobs;
    summary.data_added += first_summary.data_added;
    summary.data_added_packed += first_summary.data_added_packed;
    summary.data_added_files += first_summary.data_added_files;
    summary.data_added_files_packed += first_summary.data_added_files_packed;
    summary.data_added_trees += first_summary.data_added_trees;
    summary.data_added_trees_packed += first_summary.data_added_trees_packed;
}
