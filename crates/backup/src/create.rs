//! Backs up a set of volumes. Volumes in use take two passes: the first runs while services write, and the second
//! stores the files that [changed](crate::frozen) up to a single point in time.
//!
//! The snapshots of a set have the same time, and either all of them are stored or none. A snapshot of the first pass
//! lacks Orca's tag, so an interrupted run leaves nothing that could be restored by mistake.

use std::path::PathBuf;
use std::sync::Arc;
use std::time::{Duration, Instant};

use orca_model::backup::{CopyConsistency, Lineage, Snapshot, VolumeName};
use orca_model::resource::Memory;
use rustic_core::jiff::Zoned;
use rustic_core::repofile::{SnapshotFile, SnapshotSummary};
use rustic_core::{ReadSource, SnapshotOptions};
use serde::{Deserialize, Serialize};

use crate::archive::Archiver;
use crate::first_pass::FirstPassFiles;
use crate::frozen::{self, Copies, VolumeCapture};
use crate::progress::send_message;
use crate::repository::{BackupError, OpenRepository, Result, parse_snapshot, snapshot_path};
use crate::source::{ReadSummary, Volume};
use crate::{NICE, WorkerMessage, tags};

/// The time limit for one copy of the changed files while services write. The first copy may have to read them from
/// disk.
const PRECOPY_TIMEOUT: Duration = Duration::from_secs(5 * 60);
/// The maximum number of copies without a pause. Each one leaves less work for the next.
const PRECOPIES_MAX: u32 = 5;
/// A failed pause is repeated only once, because it has delayed requests, and the next one may fail too.
const PAUSES_MAX: u32 = 2;

/// The containers that write to the volumes.
pub trait Writers {
    /// Returns when the containers are paused.
    fn pause(&mut self) -> Result<()>;
    /// Fails if the containers did not stay paused until now.
    fn resume(&mut self) -> Result<()>;
    /// Whether no container can write to the volumes.
    fn are_absent(&mut self) -> bool;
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

        if request.pause.is_zero() {
            return describe_snapshots(&request.single_pass(&archiver, consistency)?, Some("`pause_secs` is 0"));
        }

        let mut tracked_files = Vec::new();
        let partial = store_all_or_none(&archiver, &request.volumes, |member| {
            let files = Arc::new(FirstPassFiles::start(&member.directory));
            tracked_files.push(files.clone());
            request.archive_live(&archiver, member, files, request.snapshot(tags::PARTIAL_TAG, &Zoned::now())?, None)
        })?;

        let passes = request.volumes.iter().zip(tracked_files).zip(partial);
        let first_passes: Vec<_> =
            passes.map(|((member, files), snapshot)| FirstPass { member, files, snapshot }).collect();
        let result = match request.frozen_pass(&archiver, &first_passes, writers) {
            Ok(snapshots) => describe_snapshots(&snapshots, None),
            Err(error) => request
                .live_pass(&archiver, &first_passes, consistency)
                .and_then(|snapshots| describe_snapshots(&snapshots, Some(&error.to_string()))),
        };

        // If the snapshots of the first pass cannot be deleted now, retention deletes them later.
        let _ = archiver.delete_snapshots(&Vec::from_iter(first_passes.iter().map(|pass| pass.snapshot.id)));
        result
    }
}

impl CreateRequest {
    fn single_pass(&self, archiver: &Archiver, consistency: CopyConsistency) -> Result<Vec<SnapshotFile>> {
        let time = Zoned::now();
        store_all_or_none(archiver, &self.volumes, |member| {
            let snapshot = self.snapshot(&tags::encode(consistency, member.lineage, self.volumes.len()), &time)?;
            self.archive_live(archiver, member, Arc::new(FirstPassFiles::start(&member.directory)), snapshot, None)
        })
    }

    /// The second pass, from a copy of all volumes at one instant.
    fn frozen_pass(
        &self,
        archiver: &Archiver,
        first_passes: &[FirstPass<'_>],
        writers: &mut dyn Writers,
    ) -> Result<Vec<SnapshotFile>> {
        // The priority is raised because services wait for this thread during the pause. The copies before the pause
        // run at the same priority, so that their duration predicts that of the pause.
        let is_priority_raised = rustix::process::nice(-NICE).is_ok();
        let captured = self.capture(first_passes, writers);
        if is_priority_raised {
            let _ = rustix::process::nice(NICE);
        }

        let (time, captured) = captured?;
        store_all_or_none(archiver, first_passes.iter().zip(captured), |(pass, captured)| {
            let snapshot = self.second_snapshot(pass, CopyConsistency::Frozen, &time)?;
            self.archive(archiver, pass.member, &captured, &captured.read_summary(), snapshot, Some(&pass.snapshot))
        })
    }

    /// The second pass if the writers could not be paused.
    fn live_pass(
        &self,
        archiver: &Archiver,
        first_passes: &[FirstPass<'_>],
        consistency: CopyConsistency,
    ) -> Result<Vec<SnapshotFile>> {
        let time = Zoned::now();
        store_all_or_none(archiver, first_passes, |pass| {
            let snapshot = self.second_snapshot(pass, consistency, &time)?;
            self.archive_live(archiver, pass.member, pass.files.clone(), snapshot, Some(&pass.snapshot))
        })
    }

    /// Copies the changed files until that is fast enough for a pause, and then once more with the writers paused.
    fn capture(
        &self,
        first_passes: &[FirstPass<'_>],
        writers: &mut dyn Writers,
    ) -> Result<(Zoned, Vec<VolumeCapture>)> {
        let copies = first_passes.iter().map(|pass| Ok(Copies::for_volume(&pass.member.directory)?));
        let mut copies = copies.collect::<Result<Vec<_>>>()?;

        let mut pause_count = 0;
        let mut failure = None;
        for _ in 0..PRECOPIES_MAX {
            let started = Instant::now();
            match self.capture_all(first_passes, &mut copies, PRECOPY_TIMEOUT.max(self.pause)) {
                Ok(_) => {}
                Err(BackupError::Capture(frozen::CaptureError::Timeout)) => break,
                Err(error) => return Err(error),
            }

            // A quarter of the limit is reserved for Docker to pause the containers.
            if started.elapsed() > self.pause * 3 / 4 {
                first_passes
                    .iter()
                    .zip(&mut copies)
                    .for_each(|(pass, copies)| copies.skip_settled_files(&pass.member.directory));
                continue;
            }

            let paused = writers.pause().and_then(|()| {
                let time = Zoned::now();
                let captured = self.capture_all(first_passes, &mut copies, self.pause);
                let resumed = writers.resume();
                captured.and_then(|captured| resumed.map(|()| (time, captured)))
            });
            pause_count += 1;

            match paused {
                Err(error) if pause_count < PAUSES_MAX => failure = Some(error),
                paused => return paused,
            }
        }

        Err(match failure {
            Some(error) => error,
            None => self.pause_limit_error(first_passes)?,
        })
    }

    /// Updates the copies of all volumes, and fails if that takes longer than `timeout`.
    fn capture_all(
        &self,
        first_passes: &[FirstPass<'_>],
        copies: &mut [Copies],
        timeout: Duration,
    ) -> Result<Vec<VolumeCapture>> {
        let deadline = Instant::now() + timeout;
        let volumes = first_passes.iter().zip(copies);
        volumes.map(|(pass, copies)| Ok(copies.capture(&self.source(pass.member)?, &pass.files, deadline)?)).collect()
    }

    /// The error for changes that are too large to be copied within the pause limit.
    fn pause_limit_error(&self, first_passes: &[FirstPass<'_>]) -> Result<BackupError> {
        let mut files = 0;
        let mut bytes = 0;
        for pass in first_passes {
            let (file_count, changed_bytes) = frozen::measure_changes(&pass.files, &self.source(pass.member)?);
            files += file_count;
            bytes += changed_bytes;
        }

        Ok(BackupError::Volume(format!(
            "checking {files} files and copying {} of changed files would exceed the pause limit of {:?}",
            Memory(bytes),
            self.pause
        )))
    }

    fn source(&self, member: &SetMember) -> Result<Volume> {
        Ok(Volume::new(&member.directory, member.volume.volume.hyphenated(), &self.exclude)?)
    }

    fn snapshot(&self, tags: &str, time: &Zoned) -> Result<SnapshotFile> {
        let mut options = SnapshotOptions::default();
        options.host = Some(self.host.clone());
        options.command = Some("orca backup create".to_owned());
        options.time = Some(time.clone());
        Ok(options.add_tags(tags)?.to_snapshot()?)
    }

    fn second_snapshot(
        &self,
        pass: &FirstPass<'_>,
        consistency: CopyConsistency,
        time: &Zoned,
    ) -> Result<SnapshotFile> {
        let mut snapshot = self.snapshot(&tags::encode(consistency, pass.member.lineage, self.volumes.len()), time)?;
        // Both passes belong to one backup, so its statistics include the data that the first pass added.
        if let Some(summary) = &mut snapshot.summary
            && let Some(first_summary) = &pass.snapshot.summary
        {
            add_growth(summary, first_summary);
        }
        Ok(snapshot)
    }

    /// Stores a snapshot by reading the volume directly instead of a point-in-time copy.
    fn archive_live(
        &self,
        archiver: &Archiver,
        member: &SetMember,
        files: Arc<FirstPassFiles>,
        snapshot: SnapshotFile,
        parent: Option<&SnapshotFile>,
    ) -> Result<SnapshotFile> {
        let source = self.source(member)?.tracked_by(files);
        self.archive(archiver, member, &source, &source.read_summary(), snapshot, parent)
    }

    /// Stores all of `source`, or no snapshot.
    fn archive<S>(
        &self,
        archiver: &Archiver,
        member: &SetMember,
        source: &S,
        read_summary: &ReadSummary,
        snapshot: SnapshotFile,
        parent: Option<&SnapshotFile>,
    ) -> Result<SnapshotFile>
    where
        S: ReadSource<Open: Send, Iter: Send> + 'static,
    {
        send_message(&WorkerMessage::Reading(member.volume.clone()));
        archiver.archive(source, read_summary, &member.directory, &snapshot_path(&member.volume), snapshot, parent)
    }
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
        snapshots.push(Snapshot { reason: reason.map(str::to_owned), ..snapshot });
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
