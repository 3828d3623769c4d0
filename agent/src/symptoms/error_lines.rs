//! Counts the error lines of replicas as the log store receives them, so that no log is read twice.

use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use orca_cluster::error_lines::count_line;
use orca_logs::{Observer, Source};
use orca_model::collections::SortedMap;
use orca_model::id::ReplicaId;
use orca_model::report::error_lines::LineCounts;
use orca_model::time::Timestamp;
use parking_lot::Mutex;

/// After a start, the store catches up with older lines, which do not show the current rate.
const LINE_AGE_MAX: Duration = Duration::from_secs(30);

#[derive(Debug)]
pub struct LineCounter {
    counts: Mutex<SortedMap<ReplicaId, LineCounts>>,
    /// The wall-clock time of the last sample, which saves a clock read for each line.
    sampled_at: AtomicU64,
}

impl LineCounter {
    pub fn new(wall_time: Timestamp) -> LineCounter {
        LineCounter { counts: Mutex::default(), sampled_at: AtomicU64::new(wall_time.0) }
    }

    /// The lines of each replica that has logged any since the last call.
    pub(super) fn take(&self, wall_time: Timestamp) -> SortedMap<ReplicaId, LineCounts> {
        self.sampled_at.store(wall_time.0, Ordering::Relaxed);
        std::mem::take(&mut *self.counts.lock())
    }
}

impl Observer for LineCounter {
    fn line(&self, replica: ReplicaId, at: Timestamp, _: Source, text: &[u8]) {
        if Timestamp(self.sampled_at.load(Ordering::Relaxed)).since(at) > LINE_AGE_MAX {
            return;
        }

        let mut line = LineCounts::default();
        count_line(&mut line, text);
        self.counts.lock().entry(replica).or_default().add(line);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_recent_line_is_counted_once() {
        let id = ReplicaId(1);
        let now = Timestamp(1_000_000);
        let counter = LineCounter::new(now);
        counter.line(id, Timestamp(1000), Source::Stderr, b"ERROR from before the start");
        counter.line(id, now, Source::Stderr, b"ERROR connection refused");
        counter.line(id, now, Source::Stdout, b"job done");

        assert_eq!(
            counter.take(now)[&id],
            LineCounts { lines: 2, errors: 1, system_errors: 1, ..LineCounts::default() }
        );
        assert!(counter.take(now).is_empty());
    }
}
