//! Makes a backup. One of a volume in use is made in two passes: the first takes as long as it takes, and the second has what
//! the volume was at one moment, of which the first has nearly all.

use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::{Duration, Instant};

use orca_cluster::backup::{Copied, Snapshot, VolumeName};
use orca_cluster::resource::Memory;
use rustic_core::repofile::{SnapshotFile, SnapshotSummary};
use rustic_core::{ReadSource, SnapshotOptions};

use crate::NICE;
use crate::archive::Archiver;
use crate::frozen::{self, Captured};
use crate::known::Known;
use crate::repository::{Fault, Opened, Result, TAG, known, path_of, reserve};
use crate::source::{Seen, Volume};

/// A rehearsal may have to read from the disk what is in memory afterwards.
const REHEARSAL_MAX: Duration = Duration::from_secs(10);
/// Containers are not paused for a copy that took longer than this when it was rehearsed, and are not paused for twice as
/// long in any case.
const STILL: Duration = Duration::from_secs(if cfg!(test) { 60 } else { 1 });

/// Containers that write to a volume.
pub trait Writers {
    /// Returns when they stand still.
    fn pause(&mut self) -> std::result::Result<(), String>;
    /// Fails if they did not stand still all the time.
    fn resume(&mut self) -> std::result::Result<(), String>;
}

#[derive(Debug)]
pub struct Creation {
    pub volume: VolumeName,
    pub directory: PathBuf,
    pub host: String,
    pub copied: Copied,
    pub exclude: Vec<String>,
    pub beside: Option<PathBuf>,
}

impl Creation {
    fn source(&self) -> Result<Volume> {
        Ok(Volume::new(&self.directory, self.volume.volume.hyphenated(), &self.exclude)?)
    }

    fn snapshot(&self, copied: Copied) -> Result<SnapshotFile> {
        let mut options = SnapshotOptions::default();
        (options.host, options.command) = (Some(self.host.clone()), Some("orca backup create".to_owned()));
        Ok(options.add_tags(&format!("{TAG},{}", copied.as_str()))?.to_snapshot()?)
    }

    /// Has what `source` has, or nothing is left of it.
    fn archive<S>(
        &self,
        repository: &Archiver,
        source: &S,
        seen: &Seen,
        snapshot: SnapshotFile,
        parent: Option<&SnapshotFile>,
    ) -> Result<SnapshotFile>
    where
        S: ReadSource<Open: Send, Iter: Send> + 'static,
    {
        repository.archive(source, seen, &self.directory, &path_of(&self.volume), snapshot, parent)
    }
}

impl Opened {
    pub fn create(self, asked: &Creation, writers: &mut dyn Writers) -> Result<Snapshot> {
        let repository = self.archiver()?;
        let noted = Arc::new(Known::begin(&asked.directory));
        let source = asked.source()?.known_to(noted.clone());
        let made = asked.archive(&repository, &source, &source.seen(), asked.snapshot(asked.copied)?, None)?;
        let unnamed = || Fault::Volume("the repository lost the snapshot's name".to_owned());
        let first = known(&made).ok_or_else(unnamed)?;
        let Some(beside) = &asked.beside else { return Ok(first) };
        match freeze(repository, asked, &made, &noted, beside, writers) {
            Ok(frozen) => known(&frozen).ok_or_else(unnamed),
            Err(why) => Ok(Snapshot { why: Some(why.to_string()), ..first }),
        }
    }
}

/// Makes a backup of one moment from one of a volume in use, and puts it in its place.
fn freeze(
    repository: Archiver,
    asked: &Creation,
    first: &SnapshotFile,
    noted: &Known,
    beside: &Path,
    writers: &mut dyn Writers,
) -> Result<SnapshotFile> {
    let room = room(&asked.directory)?;
    let capture = |longest| Captured::of(&asked.source()?, noted, beside, room, longest).map_err(Fault::from);
    let rehearse = |longest| {
        let begun = Instant::now();
        match capture(longest) {
            Ok(_) => Ok(begun.elapsed() <= STILL),
            Err(Fault::Capture(frozen::Fault::Late)) => Ok(false),
            Err(fault) => Err(fault),
        }
    };
    if !rehearse(REHEARSAL_MAX)? && !rehearse(STILL)? {
        let (files, changed) = frozen::changed(noted, &asked.source()?);
        return Err(Fault::Volume(format!(
            "looking at {files} files and copying {} of changed ones takes longer than containers are paused for",
            Memory(changed)
        )));
    }

    writers.pause().map_err(Fault::Volume)?;
    // While others stand still for it, this thread is no less important than they are, if the kernel allows that.
    let is_urgent = rustix::process::nice(-NICE).is_ok();
    let captured = capture(STILL * 3 / 2);
    if is_urgent {
        let _ = rustix::process::nice(NICE);
    }
    let resumed = writers.resume();
    let captured = captured?;
    resumed.map_err(Fault::Volume)?;

    let mut snapshot = asked.snapshot(Copied::Frozen)?;
    // Both passes are one backup.
    if let (Some(summary), Some(before)) = (&mut snapshot.summary, &first.summary) {
        add(summary, before);
    }
    let made = asked.archive(&repository, &captured, &captured.seen(), snapshot, Some(first))?;
    // If it stays, it is one more backup.
    let _ = repository.delete_snapshots(&[first.id]);
    Ok(made)
}

/// What the repository grew by.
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

/// Bytes that copies beside the volume may take up.
fn room(directory: &Path) -> Result<u64> {
    let disk = rustix::fs::statvfs(directory);
    let disk = disk.map_err(|error| Fault::File { path: directory.to_owned(), source: error.into() })?;
    let bytes = |blocks: u64| blocks.saturating_mul(disk.f_frsize);
    Ok(bytes(disk.f_bavail).saturating_sub(reserve(bytes(disk.f_blocks))))
}
