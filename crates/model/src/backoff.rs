//! Exponential backoff: the delay between the attempts of an operation that keeps failing.

use std::time::Duration;

/// Delays that start at `initial` and double up to `max`.
///
/// A loop calls [`next_delay`](Backoff::next_delay). Code that stores its own count of failures calls
/// [`delay_after`](Backoff::delay_after) on a constant.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Backoff {
    initial: Duration,
    max: Duration,
    failures: u32,
}

impl Backoff {
    pub const fn new(initial: Duration, max: Duration) -> Backoff {
        Backoff { initial, max, failures: 0 }
    }

    /// The delay after this many consecutive failures. Zero failures count as one.
    pub fn delay_after(&self, failures: u32) -> Duration {
        let factor = 2_u32.saturating_pow(failures.saturating_sub(1));
        self.initial.saturating_mul(factor).min(self.max)
    }

    /// Counts a failure, and returns the delay before the next attempt.
    pub fn next_delay(&mut self) -> Duration {
        self.failures = self.failures.saturating_add(1);
        self.delay_after(self.failures)
    }

    /// Like [`next_delay`](Backoff::next_delay), but shortened by up to half, so that clients that failed together do not
    /// retry together. The caller supplies a uniformly distributed number, because this crate has no randomness.
    pub fn next_delay_with_jitter(&mut self, random: u32) -> Duration {
        let delay = self.next_delay();
        delay - (delay / 2).mul_f64(f64::from(random) / f64::from(u32::MAX))
    }

    /// The number of failures since the last reset.
    pub fn failures(&self) -> u32 {
        self.failures
    }

    /// Starts again at the initial delay.
    pub fn reset(&mut self) {
        self.failures = 0;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const BACKOFF: Backoff = Backoff::new(Duration::from_secs(1), Duration::from_secs(30));

    #[test]
    fn delays_double_up_to_the_maximum_until_a_reset() {
        let mut backoff = BACKOFF;
        let seconds: Vec<u64> = (0..7).map(|_| backoff.next_delay().as_secs()).collect();
        assert_eq!(seconds, [1, 2, 4, 8, 16, 30, 30]);

        backoff.reset();
        assert_eq!(backoff.next_delay(), Duration::from_secs(1));
    }

    #[test]
    fn any_number_of_failures_has_a_delay_within_the_limits() {
        assert_eq!(BACKOFF.delay_after(0), Duration::from_secs(1));
        assert_eq!(BACKOFF.delay_after(u32::MAX), Duration::from_secs(30));
    }

    #[test]
    fn jitter_shortens_a_delay_by_at_most_half() {
        assert_eq!(BACKOFF.clone().next_delay_with_jitter(0), Duration::from_secs(1));
        assert_eq!(BACKOFF.clone().next_delay_with_jitter(u32::MAX), Duration::from_millis(500));
    }
}
