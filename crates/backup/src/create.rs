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
use crate::frozen::{self, Captured, Copies};
use crate::progress::tell;
use crate::repository::{BackupError, OpenRepository, Result, known, path_of};
use crate::source::{ReadSummary, Volume};
use crate::{NICE, WorkerMessage, tags};

/// For one copy of the changed files while services write. The first one may have to read them from disk.
const PRECOPY_MAX: Duration = Duration::from_secs(5 * 60);
/// Copies without a pause. Each one leaves less work for the next.
const PRECOPIES_MAX: u32 = 5;
/// A failed pause is repeated once: it has delayed requests, and the next one may fail too.
const PAUSES_MAX: u32 = 2;

/// The containers that write to the volumes.
pub trait Writers {
    /// Returns when they are paused.
    fn pause(&mut self) -> std::result::Result<(), String>;
    /// Fails if they were not paused all the time.
    fn resume(&mut self) -> std::result::Result<(), String>;
    /// Whether no container can write to the volumes.
    fn are_absent(&mut self) -> bool;
}

#[derive(Debug, Clone, Serialize, Deserialize)]
pub struct Creation {
    pub volumes: Vec<Member>,
    /// The cluster's name, which is the host name for `restic`.
    pub host: String,
    /// The label of the snapshots unless they are [frozen](CopyConsistency::Frozen).
    pub copied: CopyConsistency,
    pub exclude: Vec<String>,
    /// The longest pause of the writers. With zero they are never paused.
    pub pause: Duration,
}

/// One volume of a set.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub struct Member {
    pub volume: VolumeName,
    pub directory: PathBuf,
    pub lineage: Option<Lineage>,
}

/// The result of the first pass over a volume.
struct FirstPass<'a> {
    member: &'a Member,
    noted: Arc<FirstPassFiles>,
    snapshot: SnapshotFile,
}

impl OpenRepository {
    pub fn create(self, asked: &Creation, writers: &mut dyn Writers) -> Result<Vec<Snapshot>> {
        let repository = self.archiver()?;
        let mut copied = asked.copied;
        if copied == CopyConsistency::AtRest {
            let made = asked.in_one_pass(&repository, copied)?;
            if writers.are_absent() {
                return described(&made, None);
            }
            // A service was started meanwhile.
            repository.delete_snapshots(&Vec::from_iter(made.iter().map(|snapshot| snapshot.id)))?;
            copied = CopyConsistency::InUse;
        }
        if asked.pause.is_zero() {
            return described(&asked.in_one_pass(&repository, copied)?, Some("`pause_secs` is 0"));
        }

        let mut noted = Vec::new();
        let partial = all_or_none(&repository, &asked.volumes, |member| {
            let known = Arc::new(FirstPassFiles::begin(&member.directory));
            noted.push(known.clone());
            asked.archive_live(&repository, member, known, asked.snapshot(tags::PARTIAL, &Zoned::now())?, None)
        })?;
        let first = asked.volumes.iter().zip(noted).zip(partial);
        let first: Vec<_> = first.map(|((member, noted), snapshot)| FirstPass { member, noted, snapshot }).collect();
        let made = match asked.frozen_pass(&repository, &first, writers) {
            Ok(made) => described(&made, None),
            Err(why) => {
                asked.live_pass(&repository, &first, copied).and_then(|made| described(&made, Some(&why.to_string())))
            }
        };
        // Retention deletes any that remain.
        let _ = repository.delete_snapshots(&Vec::from_iter(first.iter().map(|first| first.snapshot.id)));
        made
    }
}

impl Creation {
    fn in_one_pass(&self, repository: &Archiver, copied: CopyConsistency) -> Result<Vec<SnapshotFile>> {
        let at = Zoned::now();
        all_or_none(repository, &self.volumes, |member| {
            let snapshot = self.snapshot(&tags::of(copied, member.lineage, self.volumes.len()), &at)?;
            self.archive_live(repository, member, Arc::new(FirstPassFiles::begin(&member.directory)), snapshot, None)
        })
    }

    /// The second pass, from a copy of all volumes at one instant.
    fn frozen_pass(
        &self,
        repository: &Archiver,
        first: &[FirstPass<'_>],
        writers: &mut dyn Writers,
    ) -> Result<Vec<SnapshotFile>> {
        // Services wait for this thread during the pause, and the copies before it have to predict its speed.
        let is_urgent = rustix::process::nice(-NICE).is_ok();
        let captured = self.capture(first, writers);
        if is_urgent {
            let _ = rustix::process::nice(NICE);
        }
        let (at, captured) = captured?;
        all_or_none(repository, first.iter().zip(captured), |(first, captured)| {
            let snapshot = self.second_snapshot(first, CopyConsistency::Frozen, &at)?;
            self.archive(repository, first.member, &captured, &captured.seen(), snapshot, Some(&first.snapshot))
        })
    }

    /// The second pass if the writers could not be paused.
    fn live_pass(
        &self,
        repository: &Archiver,
        first: &[FirstPass<'_>],
        copied: CopyConsistency,
    ) -> Result<Vec<SnapshotFile>> {
        let at = Zoned::now();
        all_or_none(repository, first, |first| {
            let snapshot = self.second_snapshot(first, copied, &at)?;
            self.archive_live(repository, first.member, first.noted.clone(), snapshot, Some(&first.snapshot))
        })
    }

    /// Copies the changed files until that is fast enough for a pause, and then once more with the writers paused.
    fn capture(&self, first: &[FirstPass<'_>], writers: &mut dyn Writers) -> Result<(Zoned, Vec<Captured>)> {
        let copies = first.iter().map(|first| Ok(Copies::beside(&first.member.directory)?));
        let mut copies = copies.collect::<Result<Vec<_>>>()?;
        let capture_all = |copies: &mut [Copies], longest: Duration| -> Result<Vec<Captured>> {
            let until = Instant::now() + longest;
            let volumes = first.iter().zip(copies);
            volumes
                .map(|(first, copies)| Ok(copies.capture(&self.source(first.member)?, &first.noted, until)?))
                .collect()
        };
        let (mut pauses, mut failure) = (0, None);
        for _ in 0..PRECOPIES_MAX {
            let started = Instant::now();
            match capture_all(&mut copies, PRECOPY_MAX.max(self.pause)) {
                Ok(_) => {}
                Err(BackupError::Capture(frozen::CaptureError::Late)) => break,
                Err(fault) => return Err(fault),
            }
            // The engine needs the rest of the limit to pause the containers.
            if started.elapsed() > self.pause * 3 / 4 {
                first.iter().zip(&mut copies).for_each(|(first, copies)| copies.skip_settled(&first.member.directory));
                continue;
            }
            let paused = writers.pause().map_err(BackupError::Volume).and_then(|()| {
                let (at, captured) = (Zoned::now(), capture_all(&mut copies, self.pause));
                let resumed = writers.resume().map_err(BackupError::Volume);
                captured.and_then(|captured| resumed.map(|()| (at, captured)))
            });
            pauses += 1;
            match paused {
                Err(fault) if pauses < PAUSES_MAX => failure = Some(fault),
                paused => return paused,
            }
        }
        Err(match failure {
            Some(fault) => fault,
            None => self.too_slow(first)?,
        })
    }

    fn too_slow(&self, first: &[FirstPass<'_>]) -> Result<BackupError> {
        let (mut files, mut bytes) = (0, 0);
        for first in first {
            let changed = frozen::changed(&first.noted, &self.source(first.member)?);
            (files, bytes) = (files + changed.0, bytes + changed.1);
        }
        Ok(BackupError::Volume(format!(
            "checking {files} files and copying {} of changed files would exceed the pause limit of {:?}",
            Memory(bytes),
            self.pause
        )))
    }

    fn source(&self, member: &Member) -> Result<Volume> {
        Ok(Volume::new(&member.directory, member.volume.volume.hyphenated(), &self.exclude)?)
    }

    fn snapshot(&self, tags: &str, at: &Zoned) -> Result<SnapshotFile> {
        let mut options = SnapshotOptions::default();
        (options.host, options.command) = (Some(self.host.clone()), Some("orca backup create".to_owned()));
        options.time = Some(at.clone());
        Ok(options.add_tags(tags)?.to_snapshot()?)
    }

    fn second_snapshot(&self, first: &FirstPass<'_>, copied: CopyConsistency, at: &Zoned) -> Result<SnapshotFile> {
        let mut snapshot = self.snapshot(&tags::of(copied, first.member.lineage, self.volumes.len()), at)?;
        // Both passes are one backup.
        if let (Some(summary), Some(before)) = (&mut snapshot.summary, &first.snapshot.summary) {
            add(summary, before);
        }
        Ok(snapshot)
    }

    /// Reads the volume itself.
    fn archive_live(
        &self,
        repository: &Archiver,
        member: &Member,
        known: Arc<FirstPassFiles>,
        snapshot: SnapshotFile,
        parent: Option<&SnapshotFile>,
    ) -> Result<SnapshotFile> {
        let source = self.source(member)?.known_to(known);
        self.archive(repository, member, &source, &source.seen(), snapshot, parent)
    }

    /// Stores all of `source`, or no snapshot.
    fn archive<S>(
        &self,
        repository: &Archiver,
        member: &Member,
        source: &S,
        seen: &ReadSummary,
        snapshot: SnapshotFile,
        parent: Option<&SnapshotFile>,
    ) -> Result<SnapshotFile>
    where
        S: ReadSource<Open: Send, Iter: Send> + 'static,
    {
        tell(&WorkerMessage::Reading(member.volume.clone()));
        repository.archive(source, seen, &member.directory, &path_of(&member.volume), snapshot, parent)
    }
}

/// Stores a snapshot for each item. If one fails, the earlier ones are deleted.
fn all_or_none<T>(
    repository: &Archiver,
    items: impl IntoIterator<Item = T>,
    mut store: impl FnMut(T) -> Result<SnapshotFile>,
) -> Result<Vec<SnapshotFile>> {
    let mut made = Vec::new();
    for item in items {
        match store(item) {
            Ok(snapshot) => made.push(snapshot),
            Err(fault) => {
                // If they remain, their tags show that the set is incomplete.
                let _ = repository.delete_snapshots(&Vec::from_iter(made.iter().map(|snapshot| snapshot.id)));
                return Err(fault);
            }
        }
    }
    Ok(made)
}

/// `why` is the reason that the snapshots are not point-in-time.
fn described(made: &[SnapshotFile], why: Option<&str>) -> Result<Vec<Snapshot>> {
    let unnamed = || BackupError::Volume("the repository did not store the snapshot's name".to_owned());
    made.iter().map(|made| Ok(Snapshot { why: why.map(str::to_owned), ..known(made).ok_or_else(unnamed)? })).collect()
}

/// Adds the growth of the repository in the first pass.
fn add(summary: &mut SnapshotSummary, before: &SnapshotSummary) {
    summary.data_blobs += before.data_blobs;
    summary.tree_blobs += before.tree_blobs;
    summary.data_added += before.data_added;
    summary.data_added_packed += before.data_added_packed;
    summary.data_added_files += before.data_added_files;
    summary.data_added_files_packed += before.data_added_files_packed;
    summary.data_added_trees += before.data_added_trees;
    summary.data_added_trees_packed += before.data_added_trees_packed;
}
