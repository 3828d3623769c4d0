//! Backoff between certificate orders. Most causes of a failure, such as a missing DNS record, are fixed within
//! minutes, so the first delays are short. A CA blocks clients that fail too often, so every order, including a manual
//! retry, also stays within Let's Encrypt's limit on failed validations.

use std::time::Duration;

use super::acme::is_staging;
use super::{CertificateFailure, HostCertificate, Problem, STORED_FAILURES_MAX, default_renewal_time};
use crate::backoff::Backoff;
use crate::time::Timestamp;

const MINUTE: Duration = Duration::from_secs(60);
const HOUR: Duration = Duration::from_secs(60 * 60);
const DAY: Duration = Duration::from_secs(24 * 60 * 60);
/// The delays after the first failed validations, in minutes. Later ones are at least an hour.
const FIRST_DELAYS: [u32; 4] = [1, 2, 5, 15];
/// The longest delay that a CA can impose, equal to the window of Let's Encrypt's rate limits.
const RETRY_AFTER_MAX: Duration = Duration::from_secs(7 * 24 * 60 * 60);
/// Let's Encrypt's limit is a token bucket of five failures per host, which refills in an hour.
const FAILURE_BURST: u32 = 5;
const FAILURE_REFILL: Duration = Duration::from_secs(12 * 60);

impl HostCertificate {
    /// When to start an order at the CA of `directory`, given the wall-clock time `wall_now`. `None` while an order is
    /// pending. A failure dated after `wall_now` was recorded with a wrong clock and must not delay the order.
    pub fn order_at(&self, directory: &str, wall_now: Timestamp) -> Option<Timestamp> {
        if self.order.is_some() {
            return None;
        }
        let issued = self.issued.as_ref().filter(|issued| issued.directory == directory);
        let renewal = issued.map(|issued| {
            // A renewal after the expiry was scheduled by a clock that was ahead.
            let is_corrected = issued.not_after < issued.renew_at && wall_now < issued.not_after;
            if is_corrected { default_renewal_time(issued.not_before, issued.not_after) } else { issued.renew_at }
        });
        let due_at = renewal.filter(|_| !self.retry_requested).unwrap_or_default();
        let skips_backoff = self.retry_requested || self.failures.back().is_some_and(|last| last.at > wall_now);
        let backoff_until = if skips_backoff { Timestamp::default() } else { backoff_end(self) };
        let trusted_certificate_expiry = self.trusted_certificate_expiry(directory).unwrap_or_default();
        Some(due_at.max(backoff_until).max(allowed_at(self, wall_now)).max(trusted_certificate_expiry))
    }

    /// The expiry time of a trusted certificate that an order at `directory` would replace with a staging one.
    pub fn trusted_certificate_expiry(&self, directory: &str) -> Option<Timestamp> {
        let trusted = self.issued.as_ref().filter(|issued| is_staging(directory) && !issued.is_staging());
        trusted.map(|issued| issued.not_after)
    }

    /// Whether the CA could not connect, and the next order should use port 443 instead of port 80.
    pub fn should_try_other_port(&self) -> bool {
        let Some(last) = self.failures.back().filter(|last| last.problem == Problem::Connection) else { return false };
        match consecutive_failures(self) {
            // The stored count has reached its cap, so alternate by the hour: orders are now at least an hour apart.
            STORED_FAILURES_MAX => last.at.since(Timestamp::default()).as_secs() / HOUR.as_secs() % 2 == 1,
            count => count % 2 == 1,
        }
    }

    /// The last failure, except for interruptions, which do not predict the result of the next order.
    pub fn last_failure(&self) -> Option<&CertificateFailure> {
        self.failures.iter().rev().find(|failure| failure.problem != Problem::Interrupted)
    }
}

/// The number of most recent consecutive failures with the same reason.
fn consecutive_failures(record: &HostCertificate) -> usize {
    let last = record.failures.back().map(|failure| failure.problem);
    record.failures.iter().rev().take_while(|failure| Some(failure.problem) == last).count()
}

/// Whether the order reached the CA, and so counts against its limits.
fn counts_against_limit(failure: &CertificateFailure) -> bool {
    !matches!(failure.problem, Problem::Unreachable | Problem::Untrusted)
}

/// The time at which the backoff after the last failure ends.
fn backoff_end(record: &HostCertificate) -> Timestamp {
    let Some(last) = record.failures.back() else { return Timestamp::default() };
    if let Some(at) = last.retry_at {
        return at.clamp(last.at + MINUTE, last.at + RETRY_AFTER_MAX);
    }

    let delay = match last.problem {
        Problem::Interrupted => return last.at,
        // Port 443 is tried immediately, once.
        Problem::Connection if failure_count(record, Problem::Connection) == 1 => return last.at,
        Problem::Unreachable | Problem::Untrusted => exponential_delay(record, MINUTE, HOUR),
        Problem::RateLimited | Problem::Rejected => exponential_delay(record, HOUR, DAY),
        Problem::Dns | Problem::Connection | Problem::WrongResponse | Problem::Caa | Problem::Other => {
            let counted = record.failures.iter().filter(|failure| counts_against_limit(failure)).count();
            let without_delay =
                failure_count(record, Problem::Interrupted) + failure_count(record, Problem::Connection).min(1);
            let earlier_delays = counted.saturating_sub(without_delay + 1);
            FIRST_DELAYS.get(earlier_delays).map_or_else(|| long_delay(record), |minutes| MINUTE * *minutes)
        }
    };

    // Several more attempts must fit before the certificate expires.
    let remaining =
        record.issued.as_ref().map(|issued| issued.not_after.since(last.at)).filter(|remaining| !remaining.is_zero());
    last.at + remaining.map_or(delay, |remaining| delay.min(remaining / 4).max(MINUTE))
}

/// A delay that starts at `first` and doubles with each consecutive failure for the same reason, up to `max`.
fn exponential_delay(record: &HostCertificate, first: Duration, max: Duration) -> Duration {
    let failures = u32::try_from(consecutive_failures(record)).unwrap_or(u32::MAX);
    Backoff::new(first, max).delay_after(failures)
}

fn failure_count(record: &HostCertificate, problem: Problem) -> usize {
    record.failures.iter().filter(|failure| failure.problem == problem).count()
}

/// The delay once [`FIRST_DELAYS`] are used up: an hour, growing over months to about a day. Let's Encrypt pauses a
/// name after 1,152 consecutive failures and forgives one per day. Older failures are not kept, so the delay is derived
/// from the shortest interval between the recent ones. An early order therefore resets it.
fn long_delay(record: &HostCertificate) -> Duration {
    let pairs = record.failures.iter().zip(record.failures.iter().skip(1));
    let shortest = pairs.map(|(earlier, later)| later.at.since(earlier.at)).min().unwrap_or_default();
    if record.failures.len() < STORED_FAILURES_MAX || shortest < HOUR {
        return HOUR;
    }
    // An odd number of hours keeps the ports alternating.
    shortest.saturating_add(shortest / 32).min(DAY + HOUR)
}

/// The earliest time at which another failure would stay within the limit.
fn allowed_at(record: &HostCertificate, wall_now: Timestamp) -> Timestamp {
    let slack = FAILURE_REFILL * (FAILURE_BURST - 1);
    let past_failures = record.failures.iter().filter(|failure| failure.at <= wall_now);

    // If older failures may have been dropped, assume that they had emptied the bucket.
    let oldest = past_failures.clone().next().filter(|_| record.failures.len() >= STORED_FAILURES_MAX);
    let mut full_at = oldest.map_or(Timestamp::default(), |oldest| oldest.at + slack);
    for failure in past_failures.filter(|failure| counts_against_limit(failure)) {
        full_at = full_at.max(failure.at) + FAILURE_REFILL;
    }
    full_at - slack
}
