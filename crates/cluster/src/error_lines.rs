//! Counts the error lines in the output of a node's replicas, and collects them into the [`ErrorLines`] of its reports.

mod classify;

use std::collections::VecDeque;
use std::time::Duration;

use orca_model::collections::SortedMap;
use orca_model::id::{ReplicaId, Revision, ServiceName};
use orca_model::report::error_lines::{ErrorLines, LineCounts, RevisionLines};
use orca_model::time::Timestamp;

use self::classify::{LineKind, classify};

const MINUTE: Duration = Duration::from_secs(60);
/// The number of error lines that are counted if the last minute had fewer.
const LATEST_ERRORS_MIN: u64 = 10;
/// A series ends after this long without an error line.
const SERIES_GAP_MAX: Duration = Duration::from_secs(10 * 60);
/// A replica that logs nothing for this long after an error is reported.
const IDLE_MIN: Duration = Duration::from_secs(30);
/// A canary, the stable revision, and the one before it.
const REVISIONS_MAX: usize = 3;

/// The lines that a running replica has logged since the last sample.
#[derive(Debug, Clone, Copy)]
pub struct ReplicaOutput<'a> {
    pub replica: ReplicaId,
    pub service: &'a ServiceName,
    pub revision: Revision,
    pub counts: LineCounts,
}

/// The current series of each replica that has one.
#[derive(Debug, Default)]
pub struct LineSeries {
    pub errors: SortedMap<ReplicaId, ErrorLines>,
    /// The same with warnings counted as errors. A replica is omitted while its series has no warning.
    pub warnings: SortedMap<ReplicaId, ErrorLines>,
    /// The time of the last line, if it is an error or a warning and no longer recent.
    pub idle_since: SortedMap<ReplicaId, Timestamp>,
}

#[derive(Debug, Default)]
pub struct ErrorLineHistory {
    replicas: SortedMap<ReplicaId, ReplicaHistory>,
    revisions: SortedMap<ServiceName, SortedMap<Revision, RevisionHistory>>,
}

#[derive(Debug)]
struct ReplicaHistory {
    sampled_at: Timestamp,
    /// The time of the last line, if it is an error or a warning.
    last_problem_at: Option<Timestamp>,
    errors: ReplicaLines,
    warnings: ReplicaLines,
}

#[derive(Debug)]
struct RevisionHistory {
    first: Timestamp,
    last: Timestamp,
    counts: LineCounts,
}

#[derive(Debug, Default)]
struct ReplicaLines {
    /// The start of the observation, or the last system error.
    clean_from: Timestamp,
    clean_secs: u64,
    since: Timestamp,
    /// The samples with errors. Each includes the lines since the previous one.
    samples: VecDeque<(Timestamp, LineCounts)>,
    lines_after: u64,
    errors_total: u64,
}

/// Counts one line. It allocates nothing, and reads only the start of a long line.
pub fn count_line(counts: &mut LineCounts, line: &[u8]) {
    let kind = classify(line);
    counts.lines += u64::from(kind != LineKind::Continuation);
    counts.errors += u64::from(matches!(kind, LineKind::Error | LineKind::SystemError));
    counts.system_errors += u64::from(kind == LineKind::SystemError);
    counts.warnings += u64::from(kind == LineKind::Warning);
    if kind != LineKind::Continuation {
        counts.ends_with_problem = kind != LineKind::Normal;
    }
}

impl ErrorLineHistory {
    /// Adds the output of the running replicas, and forgets all other replicas. A series changes only with a new error.
    pub fn advance(&mut self, running: &[ReplicaOutput<'_>], now: Timestamp) -> LineSeries {
        let mut series = LineSeries::default();
        for output in running {
            let previous = self.add_to_revision(output, now);
            let replica = self.replicas.entry(output.replica).or_insert_with(|| ReplicaHistory {
                sampled_at: now,
                last_problem_at: None,
                errors: ReplicaLines::new(now),
                warnings: ReplicaLines::new(now),
            });

            let counts = output.counts;
            replica.sampled_at = now;
            replica.errors.add(counts, now);
            replica.warnings.add(LineCounts { errors: counts.errors.saturating_add(counts.warnings), ..counts }, now);

            if counts.lines > 0 {
                replica.last_problem_at = counts.ends_with_problem.then_some(now);
            }
            let idle_since = replica.last_problem_at.filter(|at| now.since(*at) >= IDLE_MIN);
            series.idle_since.extend(idle_since.map(|at| (output.replica, at)));

            let warnings = replica.warnings.series(previous).filter(|lines| lines.counts.warnings > 0);
            series.warnings.extend(warnings.map(|lines| (output.replica, lines)));
            series.errors.extend(replica.errors.series(previous).map(|lines| (output.replica, lines)));
        }

        self.replicas.retain(|_, replica| replica.sampled_at == now);
        self.revisions.retain(|_, revisions| revisions.values().any(|lines| now.since(lines.last) < SERIES_GAP_MAX));
        series
    }

    /// The error lines of each running replica since its observation started. Replicas without any are omitted.
    pub fn totals(&self) -> SortedMap<ReplicaId, u64> {
        let totals = self.replicas.iter().map(|(id, replica)| (*id, replica.errors.errors_total));
        totals.filter(|(_, total)| *total > 0).collect()
    }

    /// Returns the output of the previous revision.
    fn add_to_revision(&mut self, output: &ReplicaOutput<'_>, now: Timestamp) -> Option<RevisionLines> {
        if !self.revisions.contains_key(output.service) {
            self.revisions.insert(output.service.clone(), SortedMap::new());
        }
        let revisions = self.revisions.get_mut(output.service)?;

        let first_sample = RevisionHistory { first: now, last: now, counts: LineCounts::default() };
        let current = revisions.entry(output.revision).or_insert(first_sample);
        current.last = now;
        current.counts.add(output.counts);

        if revisions.len() > REVISIONS_MAX {
            let oldest = revisions.iter().min_by_key(|(_, lines)| lines.last).map(|(revision, _)| *revision)?;
            revisions.remove(&oldest);
        }

        let (revision, lines) = revisions.range(..output.revision).next_back()?;
        let observed_secs = lines.last.since(lines.first).as_secs();
        Some(RevisionLines { revision: *revision, counts: lines.counts, observed_secs })
    }
}

impl ReplicaLines {
    fn new(now: Timestamp) -> ReplicaLines {
        ReplicaLines { clean_from: now, ..ReplicaLines::default() }
    }

    fn add(&mut self, counts: LineCounts, now: Timestamp) {
        self.errors_total = self.errors_total.saturating_add(counts.errors);
        if self.samples.back().is_some_and(|(at, _)| now.since(*at) >= SERIES_GAP_MAX) {
            self.samples.clear();
        }
        if counts.errors == 0 {
            self.lines_after = self.lines_after.saturating_add(counts.lines);
            return;
        }

        if counts.system_errors > 0 {
            // Errors during a start must not make later ones look usual.
            let clean_time = now.since(self.clean_from);
            if clean_time >= MINUTE {
                self.clean_secs = clean_time.as_secs();
            }
            self.clean_from = now;
        }

        let mut lines_between = std::mem::take(&mut self.lines_after);
        if self.samples.is_empty() {
            self.since = now;
            lines_between = 0;
        }
        self.samples.push_back((now, LineCounts { lines: counts.lines.saturating_add(lines_between), ..counts }));

        let mut errors: u64 = self.samples.iter().map(|(_, counts)| counts.errors).sum();
        while let Some((at, oldest)) = self.samples.front()
            && now.since(*at) >= MINUTE
            && errors - oldest.errors >= LATEST_ERRORS_MIN
        {
            errors -= oldest.errors;
            self.samples.pop_front();
        }
    }

    fn series(&self, previous: Option<RevisionLines>) -> Option<ErrorLines> {
        let (first, _) = *self.samples.front()?;
        let (last, _) = *self.samples.back()?;
        let mut counts = LineCounts::default();
        for (_, sample) in &self.samples {
            counts.add(*sample);
        }
        Some(ErrorLines { counts, since: self.since, first, last, clean_secs: self.clean_secs, previous })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_total_of_a_replica_outlasts_its_series() {
        let mut history = ErrorLineHistory::default();
        let service: ServiceName = "shop/web".parse().unwrap();
        let mut now = Timestamp::default();
        for (errors, total) in [(0, None), (3, Some(3)), (0, Some(3)), (2, Some(5))] {
            now = now + SERIES_GAP_MAX;
            let counts = LineCounts { lines: 9, errors, ..LineCounts::default() };
            history.advance(
                &[ReplicaOutput { replica: ReplicaId(1), service: &service, revision: Revision(1), counts }],
                now,
            );
            assert_eq!(history.totals().get(&ReplicaId(1)).copied(), total);
        }
    }
}
