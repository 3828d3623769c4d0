//! Aborts a build or an image transfer before it fills a disk. Volumes and the node's state are usually on the engine's
//! disk, and the engine has no quota, so the free space is polled while the work runs. The *reserve* is the
//! space that the work must leave free for them.

use std::collections::VecDeque;
use std::path::{Path, PathBuf};
use std::time::Duration;

use orca_model::report::replica::Cause;
use orca_model::resource::Memory;
use orca_task::spawn_blocking;
use orca_transfer::image::TransferError;
use tokio::time::{Instant, sleep, timeout};

use super::Images;

const POLL_INTERVAL: Duration = Duration::from_millis(50);
/// The work continues to write while the engine stops it. The space that it used in this many intervals is therefore
/// added to the reserve.
const RECENT_INTERVALS: usize = 6;
const RESERVE_MIN: u64 = 256 << 20;
const RESERVE_MAX: u64 = 1 << 30;
/// Work that uses less space is never aborted, so that a node with a nearly full disk can still start a small image.
const USAGE_MIN: u64 = 32 << 20;
/// The engine's directories change only with its configuration, and it takes tens of milliseconds to report them.
const DIRECTORIES_AGE_MAX: Duration = Duration::from_secs(5 * 60);
const DIRECTORIES_TIMEOUT: Duration = Duration::from_secs(10);

/// The containerd store keeps images here, and not in Docker's data directory.
const CONTAINERD_ROOT: &str = "/var/lib/containerd";

/// The space that must stay free.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Reserve {
    /// 256 MiB, for work without which a service cannot start.
    Minimal,
    /// 5 % of the disk, between 256 MiB and 1 GiB.
    Full,
}

#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("the disk of {} is nearly full: {free} are free, and {reserve} are reserved for volumes", directory.display())]
pub struct LowDiskSpace {
    directory: PathBuf,
    free: Memory,
    reserve: Memory,
}

/// The free space of one disk since the work started.
#[derive(Debug, Default)]
struct FreeSpaceHistory {
    /// The most free space that was measured. The work's total usage is counted from it.
    highest: u64,
    /// The latest measurements, oldest first.
    recent: VecDeque<u64>,
}

impl Reserve {
    fn bytes(self, disk_size: u64) -> u64 {
        match self {
            Reserve::Minimal => RESERVE_MIN,
            Reserve::Full => (disk_size / 20).clamp(RESERVE_MIN, RESERVE_MAX),
        }
    }

    /// Fails unless `needed` bytes can be written to the disk of `directory`. A disk that cannot be measured passes.
    pub fn check(self, directory: &Path, needed: u64) -> Result<(), LowDiskSpace> {
        match self.measure(directory) {
            Some(space) if space.free.0 < space.reserve.0.saturating_add(needed) => Err(space),
            Some(_) | None => Ok(()),
        }
    }

    /// The free space and the reserve of the disk, whether or not it is low on space.
    fn measure(self, directory: &Path) -> Option<LowDiskSpace> {
        let disk = rustix::fs::statvfs(directory).ok().filter(|disk| disk.f_blocks > 0)?;
        let free = Memory(disk.f_bavail.saturating_mul(disk.f_frsize));
        let reserve = Memory(self.bytes(disk.f_blocks.saturating_mul(disk.f_frsize)));
        Some(LowDiskSpace { directory: directory.to_owned(), free, reserve })
    }
}

impl FreeSpaceHistory {
    /// Adds a measurement. Returns whether the work must be aborted.
    fn record(&mut self, free: u64, reserve: u64) -> bool {
        let recent_usage = self.recent.front().map_or(0, |earlier| earlier.saturating_sub(free));
        self.recent.push_back(free);
        if self.recent.len() > RECENT_INTERVALS {
            self.recent.pop_front();
        }

        self.highest = self.highest.max(free);
        let total_usage = self.highest - free;
        let is_near_reserve = free < reserve.saturating_add(recent_usage);
        total_usage >= USAGE_MIN && is_near_reserve
    }
}

impl From<LowDiskSpace> for Cause {
    fn from(error: LowDiskSpace) -> Cause {
        Cause::DiskFull { reason: error.to_string() }
    }
}

impl From<LowDiskSpace> for TransferError {
    fn from(error: LowDiskSpace) -> TransferError {
        TransferError::Engine(error.into())
    }
}

impl Images<'_> {
    /// Runs `work`, and drops it if it is about to use the reserve on a disk of the engine or on that of `directory`.
    pub async fn keep_disk_reserve<T>(
        self,
        reserve: Reserve,
        directory: Option<&Path>,
        work: impl Future<Output = T>,
    ) -> Result<T, LowDiskSpace> {
        tokio::select! {
            output = work => Ok(output),
            error = Box::pin(self.wait_for_low_space(reserve, directory)) => Err(error),
        }
    }

    /// Fails if the reserve is in use on a disk of the engine.
    pub async fn check_disk_reserve(self, reserve: Reserve) -> Result<(), LowDiskSpace> {
        let directories = self.image_directories().await;
        let checking = spawn_blocking(move || directories.iter().try_for_each(|directory| reserve.check(directory, 0)));
        checking.await.unwrap_or(Ok(()))
    }

    /// Fails if the engine needs a temporary copy to export an image of this size, and has no space for it.
    pub(super) async fn check_space_for_export(self, bytes: u64) -> Result<(), Cause> {
        // Only Docker's classic image store needs the copy. It has exactly one directory; the containerd store has two.
        let Ok([directory]) = <[PathBuf; 1]>::try_from(self.image_directories().await) else { return Ok(()) };
        let result = spawn_blocking(move || Reserve::Minimal.check(&directory, bytes)).await.unwrap_or(Ok(()));
        result.map_err(|error| Cause::DiskFull {
            reason: format!("Docker needs {} to export it, but {error}; run `orca cleanup`", Memory(bytes)),
        })
    }

    async fn wait_for_low_space(self, reserve: Reserve, directory: Option<&Path>) -> LowDiskSpace {
        let mut directories = self.image_directories().await;
        directories.extend(directory.map(Path::to_owned));
        let mut histories: Vec<FreeSpaceHistory> = directories.iter().map(|_| FreeSpaceHistory::default()).collect();

        loop {
            for (directory, history) in directories.iter().zip(&mut histories) {
                let directory = directory.clone();
                let measured = spawn_blocking(move || reserve.measure(&directory)).await;
                let Ok(Some(space)) = measured else { continue };

                let must_abort = history.record(space.free.0, space.reserve.0);
                if must_abort {
                    return space;
                }
            }
            sleep(POLL_INTERVAL).await;
        }
    }

    /// The directories in which the engine stores images and build cache, starting with its data directory. Empty if it
    /// has never responded.
    pub(crate) async fn image_directories(self) -> Vec<PathBuf> {
        let known = self.state.directories.lock().clone();
        if let Some((_, directories)) = known.as_ref().filter(|(at, _)| at.elapsed() < DIRECTORIES_AGE_MAX) {
            return directories.clone();
        }

        let Ok(Some(directories)) = timeout(DIRECTORIES_TIMEOUT, self.read_image_directories()).await else {
            return known.map(|(_, directories)| directories).unwrap_or_default();
        };
        *self.state.directories.lock() = Some((Instant::now(), directories.clone()));
        directories
    }

    async fn read_image_directories(self) -> Option<Vec<PathBuf>> {
        let info = self.docker.client().ok()?.info().await.ok()?;
        let mut driver_status = info.driver_status.iter().flatten().flatten();
        let uses_containerd = driver_status.any(|text| text.starts_with("io.containerd.snapshotter"));
        let containerd_root = uses_containerd.then(|| PathBuf::from(CONTAINERD_ROOT));
        Some([PathBuf::from(info.docker_root_dir?)].into_iter().chain(containerd_root).collect())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const MIB: u64 = 1 << 20;

    /// The free space, in MiB, at which work is aborted that uses `rate` MiB in each interval.
    fn free_space_at_abort(initial: u64, rate: u64, intervals: u64) -> Option<u64> {
        let mut history = FreeSpaceHistory::default();
        let mut measurements = (0..intervals).map(|interval| initial.saturating_sub(interval * rate));
        measurements.find(|free| history.record(free * MIB, 1024 * MIB))
    }

    #[test]
    fn faster_work_is_aborted_further_from_the_reserve() {
        // The threshold is the reserve of 1,024 MiB plus the usage of six intervals: 1,030 and 1,324 MiB.
        assert_eq!(free_space_at_abort(2000, 1, 2000), Some(1029));
        assert_eq!(free_space_at_abort(2000, 50, 2000), Some(1300));
        // This work ends with about 1,100 MiB free, above the threshold.
        assert_eq!(free_space_at_abort(2000, 1, 900), None);
    }

    #[test]
    fn only_small_work_may_use_a_disk_whose_reserve_is_gone() {
        // Work is aborted once it has used `USAGE_MIN`, which is 32 MiB.
        assert_eq!(free_space_at_abort(500, 1, 30), None);
        assert_eq!(free_space_at_abort(500, 1, 100), Some(468));
    }

    #[test]
    fn the_reserve_depends_on_the_size_of_the_disk() {
        let reserves = [1, 10, 100].map(|size: u64| Reserve::Full.bytes(size << 30) / MIB);
        assert_eq!(reserves, [256, 512, 1024]);

        let directory = tempfile::tempdir().unwrap();
        assert!(Reserve::Full.check(directory.path(), u64::MAX).is_err());
    }
}
