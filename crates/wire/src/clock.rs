//! The wall clock and the monotonic clock of this process. Deadlines use the monotonic clock, which follows `Instant`
//! and is unaffected by changes to the system time. It starts at the wall-clock time, so its values are readable,
//! and the agent and the control plane share it.
//!
//! If the system time was set back before start-up, the monotonic clock would be behind stored timestamps. It is therefore
//! [advanced](advance) to the newest one.

use std::sync::OnceLock;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::{Instant, SystemTime, UNIX_EPOCH};

use orca_model::time::Timestamp;

/// Readings of the wall clock and of `Instant` at the same moment: the first use of the monotonic clock.
struct Anchor {
    wall_time: Timestamp,
    at: Instant,
}

static ANCHOR: OnceLock<Anchor> = OnceLock::new();

/// Milliseconds that the monotonic clock was advanced by.
static ADVANCED_MILLIS: AtomicU64 = AtomicU64::new(0);

/// The system time, for display, certificates, expiries and schedules. A time before 1970 reads as 1970.
pub fn wall_now() -> Timestamp {
    let since = SystemTime::now().duration_since(UNIX_EPOCH).unwrap_or_default();
    Timestamp::default() + since
}

/// The clock for deadlines.
pub fn monotonic_now() -> Timestamp {
    let anchor = ANCHOR.get_or_init(|| Anchor { wall_time: wall_now(), at: Instant::now() });
    Timestamp(anchor.wall_time.0 + ADVANCED_MILLIS.load(Ordering::Relaxed)) + anchor.at.elapsed()
}

/// Advances the monotonic clock to `to`, unless it is already later. Call it at start-up, before any deadline is set.
pub fn advance(to: Timestamp) {
    // Concurrent calls, as in tests, may advance the clock slightly too far.
    let lag = to.since(monotonic_now());
    ADVANCED_MILLIS.fetch_add(u64::try_from(lag.as_millis()).unwrap_or(0), Ordering::Relaxed);
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use super::*;

    #[test]
    fn the_monotonic_clock_advances_but_never_moves_backwards() {
        let before = monotonic_now();
        let later = before + Duration::from_secs(3_600);
        advance(later);
        assert!(monotonic_now() >= later);
        let now = monotonic_now();
        advance(before);
        assert!(
            monotonic_now() >= now && monotonic_now().since(now) < Duration::from_secs(1_800),
            "an earlier time does not move the clock"
        );
    }
}
