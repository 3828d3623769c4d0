//! Classifies a module as fast, in which case the calling thread runs it directly. Handing a request to the module
//! runtime and back costs more than most requests.
//!
//! A module earns credit for short time slices and spends it on long ones, so its extra use of the caller's thread is
//! bounded by [`SHORT_SLICE_CREDIT`] for each short slice.

use std::sync::atomic::{AtomicU32, Ordering};
use std::time::Duration;

/// The longest time slice that counts as fast. Beyond it, the hand-off costs only a fraction of the slice.
const SHORT_SLICE_MAX: Duration = Duration::from_micros(200);
/// The credit for a short time slice. All credit is in microseconds.
const SHORT_SLICE_CREDIT: u32 = 25;
/// The credit at which a module is fast: 64 short time slices without a long one.
const FAST_THRESHOLD: u32 = 64 * SHORT_SLICE_CREDIT;
/// The credit cap. A fast module can absorb the delay that a busy machine adds to a time slice, but not an instance
/// that runs until it is preempted.
const CREDIT_MAX: u32 = 2 * FAST_THRESHOLD;
/// The minimum cost of a time slice that did not finish the call, because running it inline gained nothing.
const UNFINISHED_COST_MIN: Duration = Duration::from_millis(1);

/// The credit from one replica's recent calls.
#[derive(Debug, Default)]
pub(super) struct FastPathCredit {
    credit: AtomicU32,
}

impl FastPathCredit {
    pub(super) fn is_fast(&self) -> bool {
        self.credit.load(Ordering::Relaxed) >= FAST_THRESHOLD
    }

    /// Records the duration of an instance's first time slice; `is_finished` is true if the call finished.
    pub(super) fn record_slice(&self, duration: Duration, is_finished: bool) {
        let old_credit = self.credit.load(Ordering::Relaxed);
        let new_credit = if is_finished && duration <= SHORT_SLICE_MAX {
            (old_credit + SHORT_SLICE_CREDIT).min(CREDIT_MAX)
        } else {
            let cost = if is_finished { duration } else { duration.max(UNFINISHED_COST_MIN) };
            old_credit.saturating_sub(u32::try_from(cost.as_micros()).unwrap_or(u32::MAX))
        };
        // Concurrent updates may be lost, which is acceptable for a heuristic.
        self.credit.store(new_credit, Ordering::Relaxed);
    }

    /// Resets the credit after an operation that may be slow for any module, such as a disk write.
    pub(super) fn reset(&self) {
        self.credit.store(0, Ordering::Relaxed);
    }
}

#[cfg(test)]
mod tests {
    use super::super::config::EPOCH_TICK;
    use super::*;

    const SHORT_SLICE: Duration = Duration::from_micros(20);

    fn record_short_slices(fast_path: &FastPathCredit, count: u32) {
        (0..count).for_each(|_| fast_path.record_slice(SHORT_SLICE, true));
    }

    #[test]
    fn a_module_is_fast_after_64_short_slices() {
        let fast_path = FastPathCredit::default();
        record_short_slices(&fast_path, 63);
        assert!(!fast_path.is_fast());
        record_short_slices(&fast_path, 1);
        assert!(fast_path.is_fast());
        fast_path.reset();
        assert!(!fast_path.is_fast());
    }

    #[test]
    fn a_fast_module_stays_fast_after_an_occasional_long_slice_but_not_after_being_preempted() {
        let fast_path = FastPathCredit::default();
        record_short_slices(&fast_path, 1_000);
        for _ in 0..100 {
            fast_path.record_slice(SHORT_SLICE_MAX * 3, true);
            assert!(fast_path.is_fast());
            record_short_slices(&fast_path, 50);
        }
        fast_path.record_slice(EPOCH_TICK, false);
        assert!(!fast_path.is_fast());
    }

    #[test]
    fn a_module_that_often_blocks_is_not_fast() {
        let fast_path = FastPathCredit::default();
        for _ in 0..1_000 {
            record_short_slices(&fast_path, 20);
            fast_path.record_slice(SHORT_SLICE, false);
        }
        assert!(!fast_path.is_fast());
    }
}
