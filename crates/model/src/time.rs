//! Timestamps and their arithmetic. This module reads no clock: the driver of a state machine passes `now`.
//!
//! `now` advances with the monotonic clock and never goes back, so changes to the system clock do not affect deadlines.
//! The system clock is a [`WallClock`], which is used only for calendar times such as schedules.

use std::fmt;
use std::ops::{Add, Sub};
use std::time::Duration;

use serde::{Deserialize, Serialize};

/// Milliseconds since 1970-01-01T00:00:00Z, leap seconds not counted.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Default, Serialize, Deserialize)]
#[serde(transparent)]
pub struct Timestamp(pub u64);

impl Timestamp {
    /// Whether this wall-clock time is so far after `now` that a clock was wrong.
    pub fn is_in_future(self, now: Timestamp) -> bool {
        self.since(now) > CLOCK_STEP_MIN
    }

    /// The time that has passed since `earlier`; zero if it is later, as it may be when a clock was set back.
    pub fn since(self, earlier: Timestamp) -> Duration {
        Duration::from_millis(self.0.saturating_sub(earlier.0))
    }

    /// `2026-01-31 09:00 UTC`, for texts that must be identical everywhere and cannot use a local time zone.
    pub fn format_utc_minute(self) -> String {
        self.format("%Y-%m-%d %H:%M UTC")
    }

    /// `2026-01-31 09:00:59 UTC`.
    pub fn format_utc_second(self) -> String {
        self.format("%Y-%m-%d %H:%M:%S UTC")
    }

    fn format(self, pattern: &str) -> String {
        let at = i64::try_from(self.0).ok().and_then(chrono::DateTime::from_timestamp_millis);
        at.map_or_else(|| format!("{self:?}"), |at| at.format(pattern).to_string())
    }
}

impl Add<Duration> for Timestamp {
    type Output = Timestamp;
    fn add(self, duration: Duration) -> Timestamp {
        Timestamp(self.0.saturating_add(u64::try_from(duration.as_millis()).unwrap_or(u64::MAX)))
    }
}

impl Sub<Duration> for Timestamp {
    type Output = Timestamp;
    fn sub(self, duration: Duration) -> Timestamp {
        Timestamp(self.0.saturating_sub(u64::try_from(duration.as_millis()).unwrap_or(u64::MAX)))
    }
}

impl fmt::Debug for Timestamp {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}.{:03}s", self.0 / 1000, self.0 % 1000)
    }
}

/// The minimum difference between two readings that indicates a clock step rather than drift or slewing.
pub const CLOCK_STEP_MIN: Duration = Duration::from_secs(60);

/// Both clocks are read in whole milliseconds. A difference up to this is ignored, because adopting the rounding error
/// would shift every converted time.
const ROUNDING_MAX: Duration = Duration::from_millis(2);

/// How long a clock that was set forward must stay so before data expires by it.
const STEP_CONFIRMATION: Duration = Duration::from_secs(24 * 60 * 60);

/// The system clock, relative to the monotonic time.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub struct WallClock {
    /// The offset from the monotonic time in milliseconds. `None` before the first reading.
    offset_millis: Option<i64>,
    /// The expected and the actual reading at the last clock step.
    last_step: Option<(Timestamp, Timestamp)>,
    /// The lowest offset before the recent steps, and the monotonic time until which it may be the right one. The
    /// monotonic clock starts without an offset.
    earlier_offset: (i64, Timestamp),
}

impl WallClock {
    /// Records that the system clock shows `wall_time` at `now`.
    pub fn read(&mut self, wall_time: Timestamp, now: Timestamp) {
        let expected = self.at(now);
        match self.offset_millis.map(|_| wall_time.since(expected).max(expected.since(wall_time))) {
            Some(difference) if difference <= ROUNDING_MAX => return,
            Some(difference) if difference >= CLOCK_STEP_MIN => {
                self.last_step = Some((expected, wall_time));
                self.earlier_offset = (self.confirmed_offset(now), now + STEP_CONFIRMATION);
            }
            Some(_) => {}
            None if wall_time.since(now) >= CLOCK_STEP_MIN => self.earlier_offset = (0, now + STEP_CONFIRMATION),
            None => {}
        }
        self.offset_millis = i64::try_from(i128::from(wall_time.0) - i128::from(now.0)).ok();
    }

    /// Converts a monotonic time to wall-clock time. Returns it unchanged before the first reading.
    pub fn at(&self, monotonic: Timestamp) -> Timestamp {
        Timestamp(monotonic.0.saturating_add_signed(self.offset_millis.unwrap_or(0)))
    }

    /// The wall-clock time at `now`, without a recent step forward. Data expires by this time, so that a clock that is
    /// briefly wrong deletes nothing.
    pub fn confirmed_time(&self, now: Timestamp) -> Timestamp {
        Timestamp(now.0.saturating_add_signed(self.confirmed_offset(now)))
    }

    fn confirmed_offset(&self, now: Timestamp) -> i64 {
        let (earlier, until) = self.earlier_offset;
        if now < until { earlier.min(self.offset_ms()) } else { self.offset_ms() }
    }

    /// Converts a wall-clock time to monotonic time, assuming that the clock is not stepped.
    pub fn to_monotonic(&self, wall_time: Timestamp) -> Timestamp {
        Timestamp(wall_time.0.saturating_add_signed(self.offset_millis.unwrap_or(0).saturating_neg()))
    }

    /// The offset from the monotonic time in milliseconds.
    pub fn offset_ms(&self) -> i64 {
        self.offset_millis.unwrap_or(0)
    }

    /// The expected and the actual reading at the last clock step.
    pub fn last_step(&self) -> Option<(Timestamp, Timestamp)> {
        self.last_step
    }

    /// The last jump forward, if it went past this time.
    pub fn jumped_past(&self, wall_time: Timestamp) -> Option<(Timestamp, Timestamp)> {
        self.last_step.filter(|(from, to)| *from < wall_time && wall_time <= *to)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const HOUR: u64 = 3_600_000;

    #[test]
    fn rounding_does_not_shift_converted_times_but_drift_does() {
        let mut clock = WallClock::default();
        for (now, error, ahead) in [(0, 1, 1), (10, 0, 1), (20, 2, 1), (30, 3, 1), (40, 4, 4), (50, 3, 4)] {
            clock.read(Timestamp(HOUR + now + error), Timestamp(now));
            assert_eq!(clock.at(Timestamp(0)), Timestamp(HOUR + ahead), "at {now}");
        }
    }

    #[test]
    fn the_wall_clock_converts_monotonic_times_and_reports_forward_jumps() {
        let mut clock = WallClock::default();
        let now = Timestamp(10 * HOUR);
        let later = Timestamp(11 * HOUR);
        assert_eq!((clock.at(now), clock.to_monotonic(now)), (now, now));

        clock.read(Timestamp(20 * HOUR), now);
        assert_eq!((clock.at(later), clock.to_monotonic(Timestamp(21 * HOUR))), (Timestamp(21 * HOUR), later));
        assert_eq!(clock.jumped_past(Timestamp(15 * HOUR)), None, "the first reading is not a jump");

        clock.read(Timestamp(21 * HOUR + 5_000), later);
        assert_eq!(clock.jumped_past(Timestamp(21 * HOUR + 2_000)), None, "a small correction is not a jump");

        clock.read(Timestamp(30 * HOUR), later);
        let jump = Some((Timestamp(21 * HOUR + 5_000), Timestamp(30 * HOUR)));
        assert_eq!(clock.jumped_past(Timestamp(25 * HOUR)), jump);
        assert_eq!(clock.jumped_past(Timestamp(31 * HOUR)), None);

        clock.read(Timestamp(2 * HOUR), later);
        assert_eq!(
            clock.jumped_past(Timestamp(25 * HOUR)),
            None,
            "after a step back, that time is in the future again"
        );
        assert_eq!((clock.at(Timestamp(HOUR)), clock.to_monotonic(Timestamp(0))), (Timestamp(0), Timestamp(9 * HOUR)));
    }

    #[test]
    fn a_step_forward_is_confirmed_after_a_day() {
        let start = Timestamp(1_000_000);
        let mut clock = WallClock::default();
        clock.read(start, start);
        clock.read(start + STEP_CONFIRMATION * 30, start);
        clock.read(start + STEP_CONFIRMATION * 31, start);
        assert_eq!(clock.confirmed_time(start), start);
        assert_eq!(clock.confirmed_time(start + STEP_CONFIRMATION), start + STEP_CONFIRMATION * 32);

        // A server becomes the leader while its clock is ahead.
        let mut other = WallClock::default();
        other.read(start + STEP_CONFIRMATION * 30, start);
        assert_eq!(other.confirmed_time(start), start);
    }
}
