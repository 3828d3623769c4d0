//! Limits the requests of a connection that are cancelled before their response. A cancelled stream no longer counts as
//! concurrent, so a client could otherwise start work at any rate (CVE-2023-44487, CVE-2025-8671).
//!
//! Ordinary clients cancel many requests too, such as a browser that leaves a page. Only the excess over the responses
//! counts, and it decreases with time. The first limit interrupts no other stream.

use std::cell::Cell;

/// The excess at which the client is asked to use a new connection. It is many times the number of concurrent streams.
const GOAWAY_EXCESS: u32 = 2_000;
/// The excess at which the connection is closed. The difference covers the requests that were sent before the client
/// received GOAWAY.
const FLOOD_EXCESS: u32 = 10_000;
/// The time after which one cancellation no longer counts.
const EXPIRY_INTERVAL_MS: u64 = 10;

/// The recent cancellations on one connection.
#[derive(Debug, Default)]
pub struct Cancellations {
    excess: Cell<u32>,
    /// The number of expiry intervals on the worker's clock at the last cancellation.
    intervals: Cell<u64>,
    level: Cell<CancellationLevel>,
}

/// The highest limit that a connection has reached.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord)]
pub enum CancellationLevel {
    #[default]
    Normal,
    Excessive,
    Flood,
}

impl Cancellations {
    pub fn record_cancellation(&self, now: u64) {
        let intervals = now / EXPIRY_INTERVAL_MS;
        let expired = intervals.saturating_sub(self.intervals.replace(intervals));
        let excess = self.excess.get().saturating_sub(u32::try_from(expired).unwrap_or(u32::MAX)).saturating_add(1);
        self.excess.set(excess);

        let level = match excess {
            FLOOD_EXCESS.. => CancellationLevel::Flood,
            GOAWAY_EXCESS.. => CancellationLevel::Excessive,
            _ => CancellationLevel::Normal,
        };
        self.level.set(self.level.get().max(level));
    }

    pub fn record_response(&self) {
        self.excess.set(self.excess.get().saturating_sub(1));
    }

    pub fn level(&self) -> CancellationLevel {
        self.level.get()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn rapid_cancellations_reach_the_goaway_limit_and_then_the_flood_limit() {
        let cancellations = Cancellations::default();
        let level_after = |count: u32, now: u64| {
            (0..count).for_each(|_| cancellations.record_cancellation(now));
            cancellations.level()
        };

        assert_eq!(level_after(GOAWAY_EXCESS - 1, 60_000), CancellationLevel::Normal);
        assert_eq!(level_after(1, 60_000), CancellationLevel::Excessive);
        assert_eq!(level_after(1, 600_000), CancellationLevel::Excessive, "GOAWAY cannot be revoked");
        assert_eq!(level_after(FLOOD_EXCESS - 1, 600_000), CancellationLevel::Flood);
    }

    #[test]
    fn cancellations_beside_responses_or_at_a_low_rate_reach_no_limit() {
        let busy = Cancellations::default();
        let slow = Cancellations::default();

        for number in 0..u64::from(2 * FLOOD_EXCESS) {
            busy.record_cancellation(0);
            busy.record_response();
            slow.record_cancellation(number * EXPIRY_INTERVAL_MS);
        }

        assert_eq!((busy.level(), slow.level()), (CancellationLevel::Normal, CancellationLevel::Normal));
    }

    #[test]
    fn earlier_responses_do_not_raise_the_limit() {
        let cancellations = Cancellations::default();
        (0..FLOOD_EXCESS).for_each(|_| cancellations.record_response());
        (0..FLOOD_EXCESS).for_each(|_| cancellations.record_cancellation(0));
        assert_eq!(cancellations.level(), CancellationLevel::Flood);
    }
}
