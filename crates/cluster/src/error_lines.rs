//! Counts the error lines in the output of a node's replicas, and collects them into the [`ErrorLines`] of its reports.
//!
//! The node periodically takes a *sample*: the counts of the lines that a replica has logged since the previous sample.
//! A *series* starts with a sample that has an error, and ends after `SERIES_GAP_MAX` without one. Its report covers
//! the last minute, or a longer time if errors are rare. It also has the counts of the service's previous revision, for
//! comparison. A *system error* is a failure of a dependency or of the system, such as a refused connection.
//!
//! Each replica has two independent series: one of its errors, and one in which warnings count as errors too.

mod classify;

use std::collections::VecDeque;
use std::time::Duration;

use orca_model::collections::SortedMap;
use orca_model::id::{ReplicaId, Revision, ServiceName};
use orca_model::report::error_lines::{ErrorLines, LineCounts, RevisionLines};
use orca_model::time::Timestamp;

use self::classify::{LineKind, classify};

const MINUTE: Duration = Duration::from_secs(60);
/// A series keeps samples from before the last minute if it would otherwise have fewer error lines than this.
const LATEST_ERRORS_MIN: u64 = 10;
/// A series ends after this long without an error line.
const SERIES_GAP_MAX: Duration = Duration::from_secs(10 * 60);
/// A replica is reported as idle if it logs nothing for this long after an error or a warning.
const IDLE_MIN: Duration = Duration::from_secs(30);
/// The revisions that are kept for each service: a canary, the stable revision, and the one before it.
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
    /// The time of the last line, if it is an error or a warning and at least `IDLE_MIN` old.
    pub idle_since: SortedMap<ReplicaId, Timestamp>,
}

/// The recent output of one node, by replica and by revision.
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
    /// The same as `errors`, with warnings counted as errors.
    warnings: ReplicaLines,
}

/// The output of all local replicas of one revision, from its `first` sample to its `last`.
#[derive(Debug)]
struct RevisionHistory {
    first: Timestamp,
    last: Timestamp,
    counts: LineCounts,
}

/// The current series of one replica. There is none while `samples` is empty.
#[derive(Debug, Default)]
struct ReplicaLines {
    /// The time since which there has been no system error: that of the last one, or the start of the observation.
    clean_from: Timestamp,
    /// The length of the last period of at least a minute without a system error, measured when one ended it.
    clean_secs: u64,
    /// The time of the first error of the series, whose sample may have been dropped since.
    since: Timestamp,
    /// The recent samples that have errors, oldest first. Each includes the error-free lines before it.
    samples: VecDeque<(Timestamp, LineCounts)>,
    /// The number of lines since the last sample with errors.
    lines_since_error: u64,
    /// The number of error lines in all series of the replica.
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
            let previous_revision = self.add_to_revision(output, now);
            let replica = self.replicas.entry(output.replica).or_insert_with(|| ReplicaHistory {
                sampled_at: now,
                last_problem_at: None,
                errors: ReplicaLines::new(now),
                warnings: ReplicaLines::new(now),
            });

            let counts = output.counts;
            replica.sampled_at = now;
            replica.errors.add(counts, now);
            let warnings_as_errors = LineCounts { errors: counts.errors.saturating_add(counts.warnings), ..counts };
            replica.warnings.add(warnings_as_errors, now);

            if counts.lines > 0 {
                replica.last_problem_at = counts.ends_with_problem.then_some(now);
            }
            if let Some(at) = replica.last_problem_at
                && now.since(at) >= IDLE_MIN
            {
                series.idle_since.insert(output.replica, at);
            }

            if let Some(lines) = replica.warnings.series(previous_revision)
                && lines.counts.warnings > 0
            {
                series.warnings.insert(output.replica, lines);
            }
            if let Some(lines) = replica.errors.series(previous_revision) {
                series.errors.insert(output.replica, lines);
            }
        }

        // A service is forgotten later than its replicas, so that its next revision can be compared with this one.
        self.replicas.retain(|_, replica| replica.sampled_at == now);
        self.revisions.retain(|_, revisions| revisions.values().any(|lines| now.since(lines.last) < SERIES_GAP_MAX));
        series
    }

    /// The error lines of each running replica since its observation started. Replicas without any are omitted.
    pub fn totals(&self) -> SortedMap<ReplicaId, u64> {
        let totals = self.replicas.iter().map(|(id, replica)| (*id, replica.errors.errors_total));
        totals.filter(|(_, total)| *total > 0).collect()
    }

    /// Adds a sample to the totals of its revision. Returns the totals of the previous revision, if they are known.
    fn add_to_revision(&mut self, output: &ReplicaOutput<'_>, now: Timestamp) -> Option<RevisionLines> {
        // Unlike `entry`, this clones the name only for a new service.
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

    /// Adds a sample, which may start, continue or end the series.
    fn add(&mut self, counts: LineCounts, now: Timestamp) {
        self.errors_total = self.errors_total.saturating_add(counts.errors);
        if self.samples.back().is_some_and(|(at, _)| now.since(*at) >= SERIES_GAP_MAX) {
            self.samples.clear();
        }
        if counts.errors == 0 {
            self.lines_since_error = self.lines_since_error.saturating_add(counts.lines);
            return;
        }

        if counts.system_errors > 0 {
            // System errors less than a minute apart form one burst, which keeps the `clean_secs` of its first error.
            // Each burst gets a new value. Otherwise, a few errors at startup would make the replica look as if it had
            // always had them.
            let clean_time = now.since(self.clean_from);
            if clean_time >= MINUTE {
                self.clean_secs = clean_time.as_secs();
            }
            self.clean_from = now;
        }

        // The error-free lines since the previous error count towards this sample, unless it starts the series.
        let mut lines_between = std::mem::take(&mut self.lines_since_error);
        if self.samples.is_empty() {
            self.since = now;
            lines_between = 0;
        }
        self.samples.push_back((now, LineCounts { lines: counts.lines.saturating_add(lines_between), ..counts }));

        // Drop the samples from before the last minute, as long as enough errors remain.
        let mut errors: u64 = self.samples.iter().map(|(_, counts)| counts.errors).sum();
        while let Some((at, oldest)) = self.samples.front()
            && now.since(*at) >= MINUTE
            && errors - oldest.errors >= LATEST_ERRORS_MIN
        {
            errors -= oldest.errors;
            self.samples.pop_front();
        }
    }

    /// The report of the current series, if there is one. `previous` is the output of the previous revision.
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

        // The samples are `SERIES_GAP_MAX` apart, so each one ends the series before it.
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
