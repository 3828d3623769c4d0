//! Schedules the queries for each certificate's renewal time (ARI), as section 4.3 of RFC 9773 specifies.

use std::time::Duration;

use orca_model::backoff::Backoff;
use orca_model::collections::{SortedMap, SortedSet};
use tokio::time::Instant;

/// The delay after a long-term error. A new leader spreads its queries over this time.
const DEFAULT_INTERVAL: Duration = Duration::from_secs(6 * 60 * 60);
/// The range of the interval that a CA may request.
const INTERVAL_MIN: Duration = Duration::from_secs(60);
const INTERVAL_MAX: Duration = Duration::from_secs(24 * 60 * 60);
/// Temporary errors are retried for half an hour, and then count as a long-term error.
const RETRIES_MAX: u32 = 5;
const RETRY_BACKOFF: Backoff = Backoff::new(INTERVAL_MIN, DEFAULT_INTERVAL);

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum QueryOutcome {
    /// The CA suggested a renewal time, and this interval until the next query.
    Suggested(Duration),
    /// A timeout, a failed connection or a 5xx status.
    TemporaryError,
    LongTermError,
}

#[derive(Debug, Default)]
pub struct QuerySchedule(SortedMap<String, PlannedQuery>);

#[derive(Debug)]
struct PlannedQuery {
    at: Instant,
    failures: u32,
}

impl QuerySchedule {
    /// Spreads out the first queries for new hosts. The CA was already queried for a certificate that was just issued.
    pub fn set_hosts(&mut self, hosts: &SortedSet<&str>, now: Instant, random_fraction: impl Fn() -> f64) {
        self.0.retain(|host, _| hosts.contains(host.as_str()));
        for host in hosts {
            let at = now + DEFAULT_INTERVAL.mul_f64(random_fraction());
            self.0.entry((*host).to_owned()).or_insert(PlannedQuery { at, failures: 0 });
        }
    }

    pub fn next_query_at(&self) -> Option<Instant> {
        self.0.values().map(|query| query.at).min()
    }

    /// The host whose query has been due for the longest time.
    pub fn due_host(&self, now: Instant) -> Option<String> {
        let due = self.0.iter().filter(|(_, query)| query.at <= now);
        due.min_by_key(|(_, query)| query.at).map(|(host, _)| host.clone())
    }

    pub fn handle_outcome(&mut self, host: &str, outcome: QueryOutcome, now: Instant) {
        let Some(query) = self.0.get_mut(host) else { return };
        *query = match outcome {
            QueryOutcome::Suggested(interval) => {
                PlannedQuery { at: now + interval.clamp(INTERVAL_MIN, INTERVAL_MAX), failures: 0 }
            }
            QueryOutcome::TemporaryError if query.failures < RETRIES_MAX => {
                let failures = query.failures + 1;
                PlannedQuery { at: now + RETRY_BACKOFF.delay_after(failures), failures }
            }
            QueryOutcome::TemporaryError | QueryOutcome::LongTermError => {
                PlannedQuery { at: now + DEFAULT_INTERVAL, failures: 0 }
            }
        };
    }
}

#[cfg(test)]
mod tests {
    use super::QueryOutcome::{LongTermError, Suggested, TemporaryError};
    use super::*;

    /// The minutes until the next query after each outcome.
    fn delays_in_minutes(outcomes: &[QueryOutcome]) -> Vec<u64> {
        let mut now = Instant::now();
        let mut schedule = QuerySchedule::default();
        let mut delays = Vec::new();
        for outcome in outcomes {
            schedule.set_hosts(&SortedSet::from(["a.test"]), now, || 0.0);
            assert_eq!(schedule.due_host(now).as_deref(), Some("a.test"));

            schedule.handle_outcome("a.test", *outcome, now);
            assert_eq!(schedule.due_host(now), None);

            let next_query_at = schedule.next_query_at().unwrap();
            delays.push((next_query_at - now).as_secs() / 60);
            now = next_query_at;
        }
        delays
    }

    #[test]
    fn temporary_errors_back_off_and_then_count_as_a_long_term_error() {
        assert_eq!(delays_in_minutes(&[TemporaryError; 7]), [1, 2, 4, 8, 16, 360, 1]);
        assert_eq!(delays_in_minutes(&[TemporaryError, LongTermError, TemporaryError]), [1, 360, 1]);
    }

    #[test]
    fn the_interval_that_the_ca_requests_is_limited() {
        let outcomes = [0, 7_200, 999_999].map(|seconds| Suggested(Duration::from_secs(seconds)));
        assert_eq!(delays_in_minutes(&outcomes), [1, 120, 1_440]);
    }
}
