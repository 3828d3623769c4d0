//! Reads the free space and inodes of the file systems of some directories.

use std::os::unix::fs::MetadataExt as _;
use std::path::{Path, PathBuf};
use std::time::Duration;

use orca_cluster::disk_forecast::Forecast;
use orca_model::collections::SortedMap;
use orca_model::report::disk::Disk;
use orca_model::resource::Memory;
use orca_task::{BlockingTask, spawn_blocking};
use tokio::time::timeout;

use crate::clock::monotonic_now;

/// A directory that does not respond within this time is omitted until it does.
const READ_TIMEOUT: Duration = Duration::from_secs(1);
/// A smaller change of a disk does not cause a new measurement of its users.
const CHANGED_BYTES_MIN: u64 = 8 << 20;
const CHANGED_INODES_MIN: u64 = 1_000;

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Purpose {
    State,
    Containers,
    Other,
}

#[derive(Debug, Clone)]
pub struct FileSystem {
    pub device: u64,
    pub disk: Disk,
}

#[derive(Debug, Default)]
pub struct FileSystems {
    /// The forecasts of the space and of the inodes, by device.
    forecasts: SortedMap<u64, [Forecast; 2]>,
    /// The reads that have not returned. Each occupies a thread, so it is not repeated.
    blocked: SortedMap<PathBuf, BlockingTask<Option<FileSystem>>>,
}

impl FileSystems {
    /// Returns each file system once, under the mount point of the first of its directories.
    pub async fn read(&mut self, directories: Vec<(PathBuf, Purpose)>) -> Vec<FileSystem> {
        let mut found: Vec<FileSystem> = Vec::new();
        for (directory, purpose) in directories {
            let Some(file_system) = self.read_directory(directory).await else { continue };
            let index = found.iter().position(|known| known.device == file_system.device).unwrap_or_else(|| {
                found.push(file_system);
                found.len() - 1
            });
            found[index].disk.has_state |= purpose == Purpose::State;
            found[index].disk.has_containers |= purpose == Purpose::Containers;
        }

        let now = monotonic_now();
        self.forecasts.retain(|device, _| found.iter().any(|file_system| file_system.device == *device));
        for FileSystem { device, disk } in &mut found {
            let [space, inodes] = self.forecasts.entry(*device).or_default();
            let without_inodes = disk.inodes_available.and_then(|available| inodes.record(available, now));
            let soonest = space.record(disk.available.0, now).into_iter().chain(without_inodes).min();
            disk.full_in_secs = soonest.map(|remaining| remaining.as_secs());
        }
        found
    }

    async fn read_directory(&mut self, directory: PathBuf) -> Option<FileSystem> {
        let (mut task, limit) = match self.blocked.remove(&directory) {
            Some(task) => (task, Duration::ZERO),
            None => {
                let path = directory.clone();
                (spawn_blocking(move || read(&path)), READ_TIMEOUT)
            }
        };

        let Ok(joined) = timeout(limit, &mut task).await else {
            self.blocked.insert(directory, task);
            return None;
        };
        joined.ok().flatten()
    }
}

/// `None` for a mounted file or socket, and for a file system without storage, such as `/proc`.
fn read(directory: &Path) -> Option<FileSystem> {
    let device = directory.metadata().ok().filter(std::fs::Metadata::is_dir)?.dev();
    let counts = rustix::fs::statvfs(directory).ok().filter(|counts| counts.f_blocks > 0)?;
    let directory = directory.canonicalize().ok()?;
    let on_device =
        directory.ancestors().take_while(|path| path.metadata().is_ok_and(|metadata| metadata.dev() == device));
    let disk = Disk {
        path: on_device.last()?.to_string_lossy().into_owned(),
        used: Memory(counts.f_blocks.saturating_sub(counts.f_bfree).saturating_mul(counts.f_frsize)),
        available: Memory(counts.f_bavail.saturating_mul(counts.f_frsize)),
        inodes_used: counts.f_files.saturating_sub(counts.f_ffree),
        inodes_available: (counts.f_files > 0).then_some(counts.f_favail),
        ..Disk::default()
    };
    Some(FileSystem { device, disk })
}

/// Whether the use of the disks differs enough that their users should be measured again.
pub fn have_changed(before: &[Disk], after: &[Disk]) -> bool {
    before.len() != after.len()
        || before.iter().zip(after).any(|(before, after)| {
            before.used.0.abs_diff(after.used.0) >= CHANGED_BYTES_MIN
                || before.inodes_used.abs_diff(after.inodes_used) >= CHANGED_INODES_MIN
        })
}
