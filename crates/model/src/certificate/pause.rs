//! Backoff between certificate orders. A CA counts failed orders and blocks clients that exceed its rate limit. Each
//! failure is therefore followed by a growing delay, and each host is limited to a few failures per hour, including
//! manual retries.

use std::time::Duration;

use super::{HostCertificate, Problem};
use crate::time::Timestamp;

const HOUR: Duration = Duration::from_secs(60 * 60);
/// The pause after a failure, where the authority names none; it doubles with each failure that follows.
const PAUSE: Duration = HOUR;
const PAUSE_MAX: Duration = Duration::from_secs(24 * 60 * 60);
/// The same where the authority has not heard of the order, so that none of its limits is touched.
const PAUSE_UNHEARD: Duration = Duration::from_secs(60);
const PAUSE_UNHEARD_MAX: Duration = HOUR;
/// The longest that an authority can have us wait: as long as the limits of Let's Encrypt look back.
const PAUSE_TOLD_MAX: Duration = Duration::from_secs(7 * 24 * 60 * 60);
/// Failures of one host within an hour, after which nobody gets another try. Let's Encrypt allows five.
const FAILURES_PER_HOUR_MAX: usize = 3;

impl HostCertificate {
    /// When an order should begin at the authority of this directory, by a clock that shows `wall`; nothing while there is one.
    /// What failed later than that failed while the clock was wrong, and must not hold up anything until that time has come.
    pub fn order_at(&self, directory: &str, wall: Timestamp) -> Option<Timestamp> {
        if self.order.is_some() {
            return None;
        }
        let renewal = self.issued.as_ref().filter(|issued| issued.directory == directory).map(|issued| issued.renew_at);
        let wanted = renewal.filter(|_| !self.asked).unwrap_or_default();
        let is_over = self.asked || self.failures.back().is_some_and(|last| last.at > wall);
        let paused = if is_over { Timestamp::default() } else { pause_ends(self) };
        Some(wanted.max(paused).max(allowed_at(self, wall)))
    }

    /// Whether the last order failed at port 80, so that port 443 has not had its turn.
    pub fn has_another_port(&self) -> bool {
        alike(self) % 2 == 1 && self.failures.back().is_some_and(|last| last.problem == Problem::Connection)
    }
}

/// The failures at the end that have the same reason.
fn alike(record: &HostCertificate) -> usize {
    let last = record.failures.back().map(|failure| failure.problem);
    record.failures.iter().rev().take_while(|failure| Some(failure.problem) == last).count()
}

/// When the pause after the last failure is over.
fn pause_ends(record: &HostCertificate) -> Timestamp {
    let Some(last) = record.failures.back() else { return Timestamp::default() };
    if let Some(at) = last.retry_at {
        return at.clamp(last.at + PAUSE_UNHEARD, last.at + PAUSE_TOLD_MAX);
    }
    let (first, max) = match last.problem {
        Problem::Interrupted => return last.at,
        Problem::Connection if record.has_another_port() => return last.at,
        Problem::Unreachable | Problem::Untrusted => (PAUSE_UNHEARD, PAUSE_UNHEARD_MAX),
        Problem::RateLimited
        | Problem::Dns
        | Problem::Connection
        | Problem::WrongAnswer
        | Problem::Caa
        | Problem::Rejected
        | Problem::Other => (PAUSE, PAUSE_MAX),
    };
    // A pause for both ports.
    let orders = if last.problem == Problem::Connection { 2 } else { 1 };
    let pauses = alike(record) / orders;
    let doublings = u32::try_from(pauses.saturating_sub(1)).unwrap_or(u32::MAX).min(16);
    last.at + first.saturating_mul(1 << doublings).min(max)
}

/// From when on another failure would not be one too many.
fn allowed_at(record: &HostCertificate, wall: Timestamp) -> Timestamp {
    let heard = |problem| !matches!(problem, Problem::Unreachable | Problem::Untrusted);
    let counted = record.failures.iter().rev().filter(|failure| heard(failure.problem) && failure.at <= wall);
    counted.map(|failure| failure.at + HOUR).nth(FAILURES_PER_HOUR_MAX - 1).unwrap_or_default()
}
