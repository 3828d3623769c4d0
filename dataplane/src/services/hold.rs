//! The time until which a connection, or the request of a module, waits for a replica.

use std::time::Duration;

use tokio::time::Instant;

/// The wait of one caller, from its arrival.
#[derive(Debug)]
pub struct HoldTimer {
    started_at: Instant,
    longest: Duration,
}

impl HoldTimer {
    /// The delay between two attempts to reach a replica that is missing from its own node's tables. Nodes apply tables
    /// at different moments, so such attempts are repeated until the deadline.
    pub const MISMATCH_RETRY_DELAY: Duration = Duration::from_millis(50);

    pub fn start() -> HoldTimer {
        HoldTimer { started_at: Instant::now(), longest: Duration::ZERO }
    }

    /// The deadline, given the service's current hold time. The long hold of a replacement or a wake still applies
    /// after it has ended, because the first connections to the new replica may fail. A time of zero ends the wait.
    pub fn deadline(&mut self, hold: Duration) -> Instant {
        self.longest = if hold.is_zero() { hold } else { self.longest.max(hold) };
        self.started_at + self.longest
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_longest_hold_applies_until_the_service_holds_nothing() {
        let mut timer = HoldTimer::start();
        for (hold_secs, expected_secs) in [(2, 2), (60, 60), (2, 60), (0, 0)] {
            let deadline = timer.deadline(Duration::from_secs(hold_secs));
            assert_eq!((deadline - timer.started_at).as_secs(), expected_secs);
        }
    }
}
