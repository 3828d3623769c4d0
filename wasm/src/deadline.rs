//! The time limit of an instance. It restarts whenever the request makes progress, so it limits a handler that is stuck
//! and the work after a response, but not an active stream.

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::{Duration, Instant};

/// Cheap to clone; the clones share their state.
#[derive(Debug, Clone)]
pub(super) struct Deadline {
    start: Instant,
    timeout: Duration,
    /// The last restart, in nanoseconds after `start`.
    restarted_at: Arc<AtomicU64>,
}

impl Deadline {
    pub(super) fn after(timeout: Duration) -> Deadline {
        Deadline { start: Instant::now(), timeout, restarted_at: Arc::default() }
    }

    pub(super) fn restart(&self) {
        self.restarted_at.store(u64::try_from(self.start.elapsed().as_nanos()).unwrap_or(u64::MAX), Ordering::Relaxed);
    }

    pub(super) fn at(&self) -> Instant {
        self.start + Duration::from_nanos(self.restarted_at.load(Ordering::Relaxed)) + self.timeout
    }

    pub(super) fn has_passed(&self) -> bool {
        self.at() <= Instant::now()
    }

    /// The limit that progress does not extend. Without a stream, an instance reaches the deadline first: it has one
    /// timeout until its response starts, and another after that.
    pub(super) fn cpu_time_max(&self) -> Duration {
        self.timeout * 2
    }
}
