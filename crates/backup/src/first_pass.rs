//! Records the files that the first pass stored, so that the second pass can skip those that are unchanged.

use std::collections::HashSet;
use std::collections::hash_map::RandomState;
use std::fs::File;
use std::hash::BuildHasher as _;
use std::path::Path;
use std::sync::{Mutex, PoisonError};
use std::time::Duration;

use rustic_core::ReadSourceEntry;
use rustic_core::jiff::Timestamp;
use rustic_core::repofile::Node;

/// A file whose time of change is this much before the backup has not changed since. File systems with old inodes count whole
/// seconds.
const SLACK: Duration = Duration::from_secs(2);
/// The resolution of file times on file systems that record fractions of a second, with a margin.
const TICK: Duration = Duration::from_millis(50);
/// For a file of this size, waiting up to [`SLACK`] is cheaper than copying it and reading it again.
const WORTH_WAITING: u64 = 32 << 20;
/// Files that are known by more than their names; those above it count as changed.
const KNOWN_MAX: usize = 2_000_000;

/// The files that a backup of a volume in use has for certain as they are: they had their last change before it began.
///
/// Others are noted in the repository as changed when it began, which to the nanosecond no file is. So the next backup reads
/// them again: a change that follows at once, or one through memory, may leave a file's time as it is.
#[derive(Debug)]
pub struct FirstPassFiles {
    begun: Timestamp,
    keys: RandomState,
    files: Mutex<HashSet<u64>>,
}

impl FirstPassFiles {
    /// To be called before anything is read.
    pub fn begin(volume: &Path) -> FirstPassFiles {
        let begun = Timestamp::now();
        // What a program changes through memory gets a new time only if it was on disk before. Without it, two backups may
        // take such a file for the same, which is no reason to make none.
        let _ = File::open(volume).map(|directory| rustix::fs::syncfs(&directory));
        FirstPassFiles { begun, keys: RandomState::new(), files: Mutex::default() }
    }

    fn key(&self, path: &Path, node: &Node) -> u64 {
        let meta = &node.meta;
        self.keys.hash_one((path, node.is_file(), meta.ctime, meta.mtime, meta.size, meta.inode))
    }

    /// Whether any further change to the file will change its time. Waits until a write that set the time has finished.
    fn settle(&self, changed: Timestamp, size: u64) -> bool {
        if size >= WORTH_WAITING && changed.subsec_nanosecond() != 0 && changed < self.begun - TICK {
            let left = Duration::try_from((changed + SLACK).duration_since(Timestamp::now()));
            std::thread::sleep(left.unwrap_or_default().min(SLACK));
            return true;
        }
        changed < self.begun - SLACK
    }

    pub fn note(&self, path: &Path, node: &mut Node) {
        let is_settled = node.meta.ctime.is_some_and(|changed| self.settle(changed, node.meta.size));
        if !is_settled {
            node.meta.ctime = Some(self.begun);
            return;
        }
        let mut files = self.files.lock().unwrap_or_else(PoisonError::into_inner);
        if files.len() < KNOWN_MAX {
            files.insert(self.key(path, node));
        }
    }

    fn has(&self, path: &Path, node: &Node) -> bool {
        self.files.lock().unwrap_or_else(PoisonError::into_inner).contains(&self.key(path, node))
    }

    /// Whether a file is not among them as it is now.
    pub fn is_changed<O>(&self, entry: &ReadSourceEntry<O>) -> bool {
        entry.node.is_file() && !self.has(&entry.path, &entry.node)
    }
}
