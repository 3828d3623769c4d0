//! Restart backoff: no delay after the first exit, then 1 s, 2 s, 4 s and so on, up to five minutes. The delay is reset
//! once the replica has been running for some time.

use std::time::Duration;

use orca_model::backoff::Backoff;

/// The longest delay before a restart.
pub const DELAY_MAX: Duration = Duration::from_secs(300);
/// A replica's failure count is reset after it has been ready for this long.
pub const RESET_FAILURES_AFTER: Duration = Duration::from_secs(10);

/// A container without a probe is ready after this uptime. Most broken containers exit sooner, even if a busy machine
/// takes a second or two to start them. Docker Swarm monitors updates for the same duration.
pub const READY_WITHOUT_PROBE_AFTER: Duration = Duration::from_secs(5);

const RESTART_BACKOFF: Backoff = Backoff::new(Duration::from_secs(1), DELAY_MAX);
const SETUP_BACKOFF: Backoff = Backoff::new(Duration::from_secs(1), Duration::from_secs(30));

/// The delay after this many consecutive failures, including the latest.
pub fn restart_delay(failures: u32) -> Duration {
    match failures {
        0 | 1 => Duration::ZERO,
        n => RESTART_BACKOFF.delay_after(n - 1),
    }
}

/// The delay before a fetch or create is retried. Nothing has run yet, so the retry is not urgent.
pub fn setup_delay(failures: u32) -> Duration {
    SETUP_BACKOFF.delay_after(failures)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_first_restart_is_immediate_and_the_delay_doubles_to_five_minutes() {
        let seconds: Vec<u64> = (1..=12).map(|n| restart_delay(n).as_secs()).collect();
        assert_eq!(seconds, [0, 1, 2, 4, 8, 16, 32, 64, 128, 256, 300, 300]);
        assert_eq!(restart_delay(u32::MAX), DELAY_MAX);
    }

    #[test]
    fn the_setup_delay_doubles_to_thirty_seconds() {
        let seconds: Vec<u64> = (1..=7).map(|n| setup_delay(n).as_secs()).collect();
        assert_eq!(seconds, [1, 2, 4, 8, 16, 30, 30]);
    }
}
