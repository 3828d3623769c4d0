//! Counts the affected requests among the latest ones, and decides whether they still describe the present.

use std::cmp::Reverse;
use std::time::Duration;

use orca_model::collections::{SortedMap, StableSort as _};
use orca_model::report::requests::{RequestPath, RequestRecord};
use orca_model::time::Timestamp;

const MINUTE: Duration = Duration::from_secs(60);
const HOUR: Duration = Duration::from_secs(60 * 60);
/// One or two affected requests may be an accident.
const AFFECTED_MIN: usize = 3;
/// The same if most requests are not affected.
const MINORITY_MIN: usize = 5;
/// A symptom ends after this many of its usual intervals pass without an affected request.
const MISSED_INTERVALS_MAX: u32 = 5;
/// A service has recovered if its latest successes would be less likely than this with the fault present.
const RECOVERY_CHANCE_MAX: f64 = 0.01;
const LISTED_PATHS_MAX: usize = 3;

/// Parts of paths that scanners, crawlers and browsers request from every site.
const GUESSED_PATHS: [&str; 17] = [
    "/.",
    "/wp-",
    "/xmlrpc",
    "/cgi-bin",
    "/phpmyadmin",
    "/phpinfo",
    "/vendor/",
    "/actuator",
    "/favicon",
    "/apple-touch-icon",
    "/robots.txt",
    "/sitemap",
    "ads.txt",
    "/security.txt",
    "/autodiscover",
    "/config.js",
    "/env.js",
];

/// The requests that a rule considers, and those among them that are affected.
pub(super) struct Tally<'a> {
    /// Oldest first, and never empty.
    pub affected: Vec<&'a RequestRecord>,
    pub total: usize,
    /// The number of consecutive affected requests at the end.
    pub affected_run: usize,
    /// The number of requests after the last affected one.
    pub clean_run: usize,
    /// The number of requests from the first affected one to the last.
    span: usize,
}

impl<'a> Tally<'a> {
    /// `None` if no request is affected.
    pub fn new(requests: &[&'a RequestRecord], is_affected: impl Fn(&RequestRecord) -> bool) -> Option<Tally<'a>> {
        let first = requests.iter().position(|request| is_affected(request))?;
        let last = requests.iter().rposition(|request| is_affected(request))?;
        Some(Tally {
            affected: requests.iter().copied().filter(|request| is_affected(request)).collect(),
            total: requests.len(),
            affected_run: requests.iter().rev().take_while(|request| is_affected(request)).count(),
            clean_run: requests.len() - 1 - last,
            span: last - first + 1,
        })
    }

    pub fn count(&self) -> usize {
        self.affected.len()
    }

    pub fn first_at(&self) -> Timestamp {
        self.affected[0].at
    }

    pub fn is_majority(&self) -> bool {
        self.count() >= AFFECTED_MIN && self.count() * 2 >= self.total
    }

    /// Whether too many requests are affected for an accident. A short run at the end counts only if the last minute
    /// agrees, because a busy service has such runs by chance.
    pub fn is_significant(&self, is_majority_of_minute: bool) -> bool {
        self.is_majority()
            || (self.count() >= MINORITY_MIN && self.count() * 4 >= self.total)
            || (self.affected_run >= AFFECTED_MIN && is_majority_of_minute)
    }

    pub fn has_recovered(&self) -> bool {
        has_recovered(self.count() as u64, self.span as u64, self.clean_run as u64)
    }

    /// Whether the last affected request is recent. Without a later success, nothing suggests that the fault is gone, so
    /// it stays recent for much longer.
    pub fn is_recent(&self, last_success_at: Option<Timestamp>, now: Timestamp) -> bool {
        let last_at = self.affected[self.count() - 1].at;
        let mut intervals: Vec<Duration> = self.affected.windows(2).map(|pair| pair[1].at.since(pair[0].at)).collect();
        intervals.stable_sort();
        let interval = intervals.get(intervals.len() / 2).copied().unwrap_or_default();

        match last_success_at.is_some_and(|at| at >= last_at) {
            true => is_recent(last_at, interval, now),
            false => now.since(last_at) <= interval.saturating_mul(MISSED_INTERVALS_MAX).max(HOUR),
        }
    }

    /// `5 of its last 20 requests`, or `its last 5 requests` if only the end is affected.
    pub fn share_text(&self) -> String {
        match self.affected_run == self.count() && self.count() < self.total {
            true => format!("its last {} requests", self.count()),
            false => format!("{} of its last {} requests", self.count(), self.total),
        }
    }

    /// The most frequent status, and whether all affected requests have it.
    pub fn main_status(&self) -> Option<(u16, bool)> {
        let statuses = by_frequency(self.affected.iter().filter_map(|request| request.status));
        statuses.first().map(|(status, count)| (*status, *count == self.count()))
    }

    /// The affected paths and their counts, most frequent first.
    pub fn paths(&self) -> Vec<(RequestPath, usize)> {
        by_frequency(self.affected.iter().map(|request| request.path))
    }

    pub fn path_names(&self) -> Vec<String> {
        self.paths().iter().take(LISTED_PATHS_MAX).map(|(path, _)| path.to_string()).collect()
    }

    pub fn path_evidence(&self) -> String {
        let paths = self.paths();
        let listed = paths.iter().take(LISTED_PATHS_MAX).map(|(path, count)| format!("{path} ({count})"));
        format!("most affected among the latest requests: {}", listed.collect::<Vec<_>>().join(", "))
    }
}

/// Whether `clean_run` unaffected requests show the end of a fault that affected `affected` of `total` requests.
pub(super) fn has_recovered(affected: u64, total: u64, clean_run: u64) -> bool {
    let clean_share = 1.0 - affected as f64 / (total.max(affected) as f64 + 1.0);
    let chance = clean_share.powi(i32::try_from(clean_run).unwrap_or(i32::MAX));
    clean_run >= AFFECTED_MIN as u64 && chance < RECOVERY_CHANCE_MAX
}

/// Whether a problem that recurs at this interval is still present, although other requests succeed.
pub(super) fn is_recent(last_at: Timestamp, interval: Duration, now: Timestamp) -> bool {
    now.since(last_at) <= interval.saturating_mul(MISSED_INTERVALS_MAX).clamp(MINUTE, HOUR)
}

/// The mean interval between `count` events.
pub(super) fn mean_interval(first: Timestamp, last: Timestamp, count: u64) -> Duration {
    last.since(first) / u32::try_from(count.saturating_sub(1).max(1)).unwrap_or(u32::MAX)
}

/// Whether a request says something about the experience of users. Scanners fail on every site, and a health endpoint
/// succeeds on a broken one.
pub(super) fn is_from_user(request: &RequestRecord) -> bool {
    match request.is_success() {
        true => !request.path.is_health_endpoint(),
        false => !is_from_scanner(request.path, request.status.unwrap_or(0)),
    }
}

/// Only WordPress responds to its own paths with something else than a client error.
pub(super) fn is_from_scanner(path: RequestPath, status: u16) -> bool {
    is_guessed(path) && (matches!(status, 400..500) || !path.as_str().starts_with("/wp-"))
}

fn is_guessed(path: RequestPath) -> bool {
    let path = path.as_str().trim_end_matches("/...").to_ascii_lowercase();
    GUESSED_PATHS.iter().any(|part| path.contains(part))
}

fn by_frequency<T: Ord>(values: impl Iterator<Item = T>) -> Vec<(T, usize)> {
    let mut counts = SortedMap::new();
    for value in values {
        *counts.entry(value).or_insert(0_usize) += 1;
    }

    let mut counts: Vec<(T, usize)> = counts.into_iter().collect();
    counts.stable_sort_by_key(|(_, count)| Reverse(*count));
    counts
}
