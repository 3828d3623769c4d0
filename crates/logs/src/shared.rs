//! The state that writers share with each other and with the retention thread.

use std::fmt::Debug;
use std::path::PathBuf;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use orca_model::collections::SortedMap;
use orca_model::id::ReplicaId;
use orca_model::time::Timestamp;
use parking_lot::{Condvar, Mutex};

use crate::block::{BLOCK_BYTES, BlockId, Origin};
use crate::record::Source;

/// Closed blocks that may wait for compression. Further ones are found by the next sweep.
const CLOSED_BLOCKS_MAX: usize = 1024;

/// Receives each line of every replica. It is called on the writer's thread, so it must return quickly.
pub trait Observer: Debug + Send + Sync {
    fn line(&self, replica: ReplicaId, at: Timestamp, source: Source, text: &[u8]);
}

#[derive(Debug)]
pub struct Shared {
    pub root: PathBuf,
    pub observer: OnceLock<Arc<dyn Observer>>,
    /// The current write errors, by directory and writer.
    pub write_errors: Mutex<SortedMap<(PathBuf, Origin), String>>,
    /// Whether writers must leave the remaining disk space to others.
    pub is_disk_full: AtomicBool,
    /// The bytes that this process has appended to plain blocks.
    pub written_bytes: AtomicU64,
    work: Mutex<Work>,
    work_added: Condvar,
}

/// The work that waits for the retention thread.
#[derive(Debug, Default)]
struct Work {
    is_due: bool,
    closed_blocks: Vec<(PathBuf, BlockId)>,
}

impl Shared {
    pub fn new(root: PathBuf) -> Shared {
        Shared {
            root,
            observer: OnceLock::new(),
            write_errors: Mutex::default(),
            is_disk_full: AtomicBool::new(false),
            written_bytes: AtomicU64::new(0),
            work: Mutex::default(),
            work_added: Condvar::new(),
        }
    }

    /// Counts written bytes. Many small logs use space as fast as one large log, without ever closing a block.
    pub fn record_write(&self, bytes: u64) {
        let before = self.written_bytes.fetch_add(bytes, Ordering::Relaxed);
        if before / BLOCK_BYTES != (before + bytes) / BLOCK_BYTES {
            self.wake_retention();
        }
    }

    pub fn record_closed_block(&self, directory: PathBuf, id: BlockId) {
        let mut work = self.work.lock();
        if work.closed_blocks.len() < CLOSED_BLOCKS_MAX {
            work.closed_blocks.push((directory, id));
        }
        drop(work);
        self.wake_retention();
    }

    pub fn wake_retention(&self) {
        self.work.lock().is_due = true;
        self.work_added.notify_one();
    }

    /// Waits until there is work, or for `timeout`.
    pub fn wait_for_work(&self, timeout: Duration) {
        let mut work = self.work.lock();
        if !work.is_due {
            self.work_added.wait_for(&mut work, timeout);
        }
        work.is_due = false;
    }

    pub fn take_closed_blocks(&self) -> Vec<(PathBuf, BlockId)> {
        std::mem::take(&mut self.work.lock().closed_blocks)
    }
}
