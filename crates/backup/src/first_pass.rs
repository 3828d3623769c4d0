//! A volume in use is backed up in two passes. This module records the files that the first pass stored, so that the
//! second pass can skip those that are unchanged.

use std::collections::HashSet;
use std::collections::hash_map::RandomState;
use std::fs::File;
use std::hash::BuildHasher as _;
use std::path::Path;
use std::time::Duration;

use parking_lot::Mutex;
use rustic_core::ReadSourceEntry;
use rustic_core::jiff::Timestamp;
use rustic_core::repofile::Node;

/// A file is settled if its ctime precedes the backup by this much: any later write gives it another ctime. The margin
/// is this large because some file systems record only whole seconds.
const SETTLE_TIME: Duration = Duration::from_secs(2);
/// The resolution of file times on file systems that record fractions of a second, with a margin.
const FILE_TIME_RESOLUTION: Duration = Duration::from_millis(50);
/// For a file of at least this size, waiting up to [`SETTLE_TIME`] is cheaper than copying it and reading it again.
const SETTLE_WAIT_FILE_SIZE_MIN: u64 = 32 << 20;
/// Maximum files to track. Further files count as changed.
const TRACKED_FILES_MAX: usize = 2_000_000;

/// The files that a backup of a volume in use has certainly stored in their current form, because they last changed
/// before it started.
///
/// Other files are recorded with the backup's start time as their change time, which matches no file to the nanosecond.
/// The next backup therefore reads them again, since an immediately following or memory-mapped write may leave a file's
/// time unchanged.
#[derive(Debug)]
pub struct FirstPassFiles {
    started_at: Timestamp,
    /// Hashes a file's path and metadata, so that each file takes only 8 bytes.
    hasher: RandomState,
    files: Mutex<HashSet<u64>>,
}

impl FirstPassFiles {
    /// Must be called before any file of the volume is read.
    pub fn start(volume: &Path) -> FirstPassFiles {
        let started_at = Timestamp::now();
        // A memory-mapped write updates a file's time only if the page was flushed before. If the sync fails, two
        // backups may treat such a file as unchanged, which does not justify failing the backup.
        let _ = File::open(volume).map(|directory| rustix::fs::syncfs(&directory));
        FirstPassFiles { started_at, hasher: RandomState::new(), files: Mutex::default() }
    }

    fn fingerprint(&self, path: &Path, node: &Node) -> u64 {
        let meta = &node.meta;
        self.hasher.hash_one((path, node.is_file(), meta.ctime, meta.mtime, meta.size, meta.inode))
    }

    /// Whether any further change to the file will change its time. Waits until a write that set the time has finished.
    fn wait_until_settled(&self, changed_at: Timestamp, size: u64) -> bool {
        if size >= SETTLE_WAIT_FILE_SIZE_MIN
            && changed_at.subsec_nanosecond() != 0
            && changed_at < self.started_at - FILE_TIME_RESOLUTION
        {
            let remaining = Duration::try_from((changed_at + SETTLE_TIME).duration_since(Timestamp::now()));
            std::thread::sleep(remaining.unwrap_or_default().min(SETTLE_TIME));
            return true;
        }
        changed_at < self.started_at - SETTLE_TIME
    }

    /// Records a file that is about to be stored. A file that may still change unnoticed is not recorded, and its node
    /// gets the backup's start time as its change time.
    pub fn record(&self, path: &Path, node: &mut Node) {
        let is_settled = node.meta.ctime.is_some_and(|changed_at| self.wait_until_settled(changed_at, node.meta.size));
        if !is_settled {
            node.meta.ctime = Some(self.started_at);
            return;
        }
        let mut files = self.files.lock();
        if files.len() < TRACKED_FILES_MAX {
            files.insert(self.fingerprint(path, node));
        }
    }

    fn contains_file(&self, path: &Path, node: &Node) -> bool {
        self.files.lock().contains(&self.fingerprint(path, node))
    }

    /// Whether the current version of a file is missing from the first pass.
    pub fn is_changed<O>(&self, entry: &ReadSourceEntry<O>) -> bool {
        entry.node.is_file() && !self.contains_file(&entry.path, &entry.node)
    }
}
