//! Compresses closed blocks and deletes old ones, on a thread of its own.
//!
//! Lines expire after 7 days. If the store exceeds its limit before that, the largest log loses its oldest block, so a
//! log that uses less than an equal share loses nothing. The limit is the budget, or less if the disk needs the space.

use std::collections::BinaryHeap;
use std::fs::{self, File};
use std::io;
use std::os::unix::fs::MetadataExt as _;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::{Duration, Instant};

use orca_model::collections::{SortedMap, SortedSet, StableSort as _};
use orca_model::time::Timestamp;
use orca_wire::clock::wall_now;
use tracing::{info, warn};

use crate::block::{self, BLOCK_BYTES, BlockFile, BlockId, Origin, Stage};
use crate::legacy::IMPORTED_SEQUENCE_MAX;
use crate::record::Period;
use crate::shared::Shared;
use crate::writer::{OpenLog, OpenLogs, RETRY_DELAY};

/// The store keeps this much even if the disk is short of its reserve, because that is when logs are needed.
const BUDGET_MIN: u64 = 16 << 20;
const RETENTION: Duration = Duration::from_secs(7 * 24 * 60 * 60);
/// A quiet log starts a new block after this long, because only whole blocks expire.
const BLOCK_AGE_MAX: Duration = Duration::from_secs(24 * 60 * 60);
/// The interval at which an idle store checks the free space.
const CHECK_INTERVAL: Duration = Duration::from_secs(60);
const SWEEP_INTERVAL: Duration = Duration::from_secs(60 * 60);
/// An empty, temporary or imported file that is younger may still have a writer that holds no lock.
const UNLOCKED_WRITE_MAX: Duration = Duration::from_secs(10 * 60);
/// A block that ends later than this after a sweep has started was written before the clock was set back.
const SWEEP_TIME_MAX: Duration = Duration::from_secs(10 * 60);
/// Before anything is evicted, the open blocks above this size are compressed.
const PLAIN_BYTES_WHEN_FULL: u64 = 64 << 10;
/// The least space that a file is counted with.
const FILE_BYTES_MIN: u64 = 4096;

#[derive(Debug)]
pub struct Retention {
    shared: Arc<Shared>,
    open: Arc<OpenLogs>,
    budget: Option<u64>,
    last_sweep: Option<Sweep>,
    /// Both clocks at the last expiry, or at the first sweep.
    last_clocks: Option<(Instant, Timestamp)>,
    is_evicting: bool,
    is_failing: bool,
}

#[derive(Debug, Clone, Copy)]
struct Sweep {
    at: Instant,
    /// The value of [`Shared::written_bytes`] before the sweep.
    written_bytes: u64,
    /// The size of the store after the sweep.
    used_bytes: u64,
}

/// The file system of the store, in bytes.
#[derive(Debug, Clone, Copy)]
pub struct Disk {
    pub size: u64,
    pub free: u64,
}

/// The files of one log.
#[derive(Debug, Default)]
struct Usage {
    directory: PathBuf,
    bytes: u64,
    /// The compressed blocks with their sizes, newest first.
    blocks: Vec<(Period, BlockId, u64)>,
    evicted: Vec<(Period, BlockId)>,
}

impl Disk {
    /// A disk that cannot be measured, for example because the directory does not exist yet, has room.
    fn measure(directory: &Path) -> Disk {
        match rustix::fs::statvfs(directory) {
            Ok(disk) if disk.f_blocks > 0 => Disk {
                size: disk.f_blocks.saturating_mul(disk.f_frsize),
                free: disk.f_bavail.saturating_mul(disk.f_frsize),
            },
            Ok(_) | Err(_) => Disk { size: u64::MAX, free: u64::MAX },
        }
    }

    /// The size that a store of `used` bytes may have.
    pub fn limit(self, budget: Option<u64>, used: u64) -> u64 {
        let budget = budget.unwrap_or((self.size / 20).clamp(256 << 20, 4 << 30));
        // It exceeds the reserve of builds and pulls, so that logs never cause one to fail.
        let reserve = (self.size / 10).clamp(512 << 20, 5 << 30);
        let available = used.saturating_add(self.free).saturating_sub(reserve);
        budget.min(available.max(BUDGET_MIN))
    }

    /// Whether the rest of the disk must be left to the cluster state and to volumes.
    pub fn is_full(self) -> bool {
        self.free < (self.size / 10).min(128 << 20)
    }
}

impl Retention {
    pub fn new(shared: Arc<Shared>, open: Arc<OpenLogs>, budget: Option<u64>) -> Retention {
        Retention { shared, open, budget, last_sweep: None, last_clocks: None, is_evicting: false, is_failing: false }
    }

    pub fn run(mut self) {
        loop {
            let has_waiting_records = self.step(Disk::measure(&self.shared.root), Instant::now(), wall_now());
            self.shared.wait_for_work(if has_waiting_records { RETRY_DELAY } else { CHECK_INTERVAL });
        }
    }

    /// Does the work that is due. Returns whether a writer has records that it could not write yet.
    pub fn step(&mut self, disk: Disk, now: Instant, time: Timestamp) -> bool {
        self.shared.is_disk_full.store(disk.is_full(), Ordering::Relaxed);
        let open = self.open.prune();
        let waiting_count = open.iter().filter(|log| log.flush(now)).count();

        let mut result = self.compress_closed_blocks();
        if self.is_sweep_due(disk, now) {
            let written_bytes = self.shared.written_bytes.load(Ordering::Relaxed);
            let cutoff = self.expiry_cutoff(now, time);
            let swept = self.sweep(&open, disk, time, cutoff);
            let used_bytes = *swept.as_ref().unwrap_or(&0);
            self.last_sweep = Some(Sweep { at: now, written_bytes, used_bytes });
            result = result.and(swept.map(drop));
        }

        if let Err(error) = &result
            && !self.is_failing
        {
            warn!(directory = %self.shared.root.display(), %error, "cannot compress or delete stored logs");
        }
        self.is_failing = result.is_err();
        waiting_count > 0
    }

    fn compress_closed_blocks(&self) -> io::Result<()> {
        let mut result = Ok(());
        for (directory, id) in self.shared.take_closed_blocks() {
            result = result.and(block::compress(&directory, id));
        }
        result
    }

    /// A sweep lists every file, so it runs only if the store may have exceeded its limit, or for expiry.
    fn is_sweep_due(&self, disk: Disk, now: Instant) -> bool {
        let Some(last) = self.last_sweep else { return true };
        let written = self.shared.written_bytes.load(Ordering::Relaxed) - last.written_bytes;
        let elapsed = now.saturating_duration_since(last.at);
        // The free space already lacks what was written, so the former size gives the lower limit.
        let may_exceed_limit = last.used_bytes + written > disk.limit(self.budget, last.used_bytes);
        elapsed >= SWEEP_INTERVAL || may_exceed_limit && (written >= BLOCK_BYTES / 2 || elapsed >= CHECK_INTERVAL)
    }

    /// The time before which blocks expire. Two readings of the clock, an hour apart, must agree on it: a machine that starts
    /// with a date in the future would otherwise delete all its logs before the clock is corrected.
    fn expiry_cutoff(&mut self, now: Instant, time: Timestamp) -> Timestamp {
        let (read_at, earlier_time) = *self.last_clocks.get_or_insert((now, time));
        let elapsed = now.saturating_duration_since(read_at);
        if elapsed < SWEEP_INTERVAL {
            return Timestamp::default();
        }

        self.last_clocks = Some((now, time));
        time.min(earlier_time + elapsed) - RETENTION
    }

    /// Returns the size of the store afterwards.
    fn sweep(&mut self, open: &[Arc<OpenLog>], disk: Disk, time: Timestamp, cutoff: Timestamp) -> io::Result<u64> {
        // Two processes that sweep at the same time would each evict the whole excess.
        let lock = match File::open(&self.shared.root) {
            Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(0),
            opened => opened?,
        };
        lock.lock()?;

        open.iter().for_each(|log| log.close_block_beyond(time - BLOCK_AGE_MAX, u64::MAX));
        let mut logs = self.scan(open, time, cutoff)?;
        let limit = disk.limit(self.budget, total_bytes(&logs));
        // The margin is the amount that can be written before the next sweep.
        let target = limit - limit / 16;
        if total_bytes(&logs) > target {
            open.iter().for_each(|log| log.close_block_beyond(Timestamp::default(), PLAIN_BYTES_WHEN_FULL));
            logs = self.scan(open, time, cutoff)?;
        }

        let counts = plan_eviction(&logs, target);
        let is_evicting = counts.iter().any(|count| *count > 0);
        if is_evicting && !std::mem::replace(&mut self.is_evicting, true) {
            info!(
                limit_mib = limit >> 20,
                "the logs have reached their disk limit; the largest lose their oldest lines"
            );
        }

        let mut result = Ok(());
        for (usage, count) in logs.iter_mut().zip(counts) {
            result = result.and(evict(usage, count));
        }
        result.map(|()| total_bytes(&logs))
    }

    /// Compresses, expires and measures every log. One that fails must not keep the others from being limited.
    fn scan(&self, open: &[Arc<OpenLog>], time: Timestamp, cutoff: Timestamp) -> io::Result<Vec<Usage>> {
        let mut logs = Vec::new();
        for entry in block::entries(&self.shared.root)? {
            if !entry.file_type().is_ok_and(|kind| kind.is_dir()) {
                continue;
            }

            let directory = entry.path();
            let writers = open.iter().filter(|log| log.directory == directory).map(|log| log.origin).collect();
            match compress_abandoned_blocks(&directory, time).and_then(|()| expire(&directory, &writers, time, cutoff))
            {
                Ok(usage) => logs.push(usage),
                Err(error) => warn!(log = %directory.display(), %error, "cannot delete the old files of a log"),
            }
        }
        Ok(logs)
    }
}

fn total_bytes(logs: &[Usage]) -> u64 {
    logs.iter().map(|usage| usage.bytes).sum()
}

/// Compresses the plain blocks without a writer, and removes what interrupted writes have left.
fn compress_abandoned_blocks(directory: &Path, time: Timestamp) -> io::Result<()> {
    for entry in block::entries(directory)? {
        let name = entry.file_name();
        let name = name.to_str().unwrap_or_default();
        let plain = BlockFile::parse(name).filter(|file| file.stage == Stage::Plain);
        if plain.is_none() && !orca_files::is_temporary(name) {
            continue;
        }

        let Ok(metadata) = entry.metadata() else { continue };
        let is_old = time.since(block::timestamp(metadata.modified()?)) > UNLOCKED_WRITE_MAX;
        match plain {
            Some(file) if metadata.len() > 0 => {
                if is_old || file.id.sequence > IMPORTED_SEQUENCE_MAX {
                    // It fails on a full disk, where the eviction of other blocks must still happen.
                    let _ = block::compress(directory, file.id);
                }
            }
            Some(_) | None if is_old && block::try_lock(&File::open(entry.path())?)? => block::remove(&entry.path())?,
            Some(_) | None => {}
        }
    }
    Ok(())
}

/// Removes the expired files of a log, and measures the others. A replica that still has a writer keeps its newest block,
/// so that a quiet service has a log.
fn expire(directory: &Path, writers: &SortedSet<Origin>, time: Timestamp, cutoff: Timestamp) -> io::Result<Usage> {
    let mut files = block::list(directory)?;
    files.stable_sort();
    let newest: SortedMap<Origin, BlockId> = files.iter().map(|file| (file.id.origin, file.id)).collect();
    let mut usage = Usage { directory: directory.to_owned(), ..Usage::default() };

    for file in files {
        let path = file.path(directory);
        let is_running = file.id.origin.replica().is_some() && writers.contains(&file.id.origin);
        let is_kept = is_running && newest.get(&file.id.origin) == Some(&file.id);
        if let Stage::Compressed(period) | Stage::Evicted(period) = file.stage
            && period.last < cutoff
            && !is_kept
        {
            block::remove(&path)?;
            continue;
        }

        let Ok(metadata) = path.symlink_metadata() else { continue };
        let bytes = (metadata.blocks() * 512).max(FILE_BYTES_MIN);
        match file.stage {
            Stage::Plain => usage.bytes += bytes,
            Stage::Compressed(period) => {
                usage.bytes += bytes;
                usage.blocks.push((period, file.id, bytes));
            }
            Stage::Evicted(period) => usage.evicted.push((period, file.id)),
        }
    }

    if newest.is_empty() && writers.is_empty() {
        // It fails if the directory has other files, which are left alone.
        let _ = fs::remove_dir(directory);
    }

    // Blocks with a date in the future count as the oldest, because they would otherwise displace every new one.
    let latest = time + SWEEP_TIME_MAX;
    usage.blocks.stable_sort_by_key(|(period, id, _)| std::cmp::Reverse((period.last <= latest, period.last, *id)));
    Ok(usage)
}

/// The number of blocks that each log must lose for the store to fit `target`.
fn plan_eviction(logs: &[Usage], target: u64) -> Vec<usize> {
    let mut counts = vec![0; logs.len()];
    let mut total = total_bytes(logs);
    let mut largest: BinaryHeap<(u64, usize)> = logs.iter().map(|usage| usage.bytes).zip(0..).collect();
    let equal_share = target / logs.len().max(1) as u64;

    while total > target
        && let Some((bytes, index)) = largest.pop()
        && bytes > equal_share
    {
        if let Some((_, _, freed)) = logs[index].blocks.iter().rev().nth(counts[index]) {
            counts[index] += 1;
            total -= freed;
            largest.push((bytes - freed, index));
        }
    }
    counts
}

/// Replaces the `count` oldest blocks with one empty file for each origin, whose name records the period.
fn evict(usage: &mut Usage, count: usize) -> io::Result<()> {
    let mut by_origin = SortedMap::<Origin, Vec<BlockFile>>::new();
    for (period, id, bytes) in usage.blocks.drain(usage.blocks.len() - count..) {
        usage.bytes -= bytes;
        by_origin.entry(id.origin).or_default().push(BlockFile { id, stage: Stage::Compressed(period) });
    }
    for (period, id) in &usage.evicted {
        if let Some(files) = by_origin.get_mut(&id.origin) {
            files.push(BlockFile { id: *id, stage: Stage::Evicted(*period) });
        }
    }

    for files in by_origin.values() {
        let period = files.iter().filter_map(|file| file.stage.period()).reduce(|all, period| period.with(Some(all)));
        let Some((period, id)) = period.zip(files.iter().map(|file| file.id).max()) else { continue };
        let marker = BlockFile { id, stage: Stage::Evicted(period) };

        // The marker comes first, so that a crash cannot hide the loss. On a full disk, it needs the space of the blocks.
        let marked = File::create(marker.path(&usage.directory));
        for file in files.iter().filter(|file| **file != marker) {
            block::remove(&file.path(&usage.directory))?;
        }
        marked.or_else(|_| File::create(marker.path(&usage.directory)))?;
    }
    Ok(())
}
