//! The rate at which replicas log errors. It is the only symptom of a worker that stays up and gets nothing done. Reports
//! have only counts, never the text of a line.

mod classify;

use std::collections::{BTreeMap, VecDeque};
use std::time::Duration;

use serde::{Deserialize, Serialize};

use self::classify::{LineKind, classify};
use crate::id::ReplicaId;
use crate::time::Timestamp;

const MINUTE: Duration = Duration::from_secs(60);
/// The number of error lines that are counted if the last minute had fewer.
const LATEST_ERRORS_MIN: u64 = 10;
/// A series ends after this long without an error line.
const SERIES_GAP_MAX: Duration = Duration::from_secs(10 * 60);

/// The numbers of log lines by kind. Each count includes the next.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default, Serialize, Deserialize)]
#[serde(default)]
pub struct LineCounts {
    /// Excludes empty lines and indented ones, such as the frames of a stack trace.
    pub lines: u64,
    pub errors: u64,
    /// Errors that name a failure of a dependency or of the system, such as a refused connection.
    pub system_errors: u64,
}

/// A replica's current series of error lines.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default, Serialize, Deserialize)]
#[serde(default)]
pub struct ErrorLines {
    /// The lines of the last minute before `last`, or of a longer time if that had few errors.
    pub counts: LineCounts,
    /// The first error of the series.
    pub since: Timestamp,
    /// The first and the last error in `counts`.
    pub first: Timestamp,
    pub last: Timestamp,
    /// How long the replica was observed to run without a system error before its current ones.
    pub clean_secs: u64,
}

#[derive(Debug, Default)]
pub struct ErrorLineHistory(BTreeMap<ReplicaId, ReplicaLines>);

#[derive(Debug, Default)]
struct ReplicaLines {
    /// The start of the observation, or the last system error.
    clean_from: Timestamp,
    clean_secs: u64,
    since: Timestamp,
    /// The samples with errors. Each includes the lines since the previous one.
    samples: VecDeque<(Timestamp, LineCounts)>,
    lines_after: u64,
}

impl LineCounts {
    /// Counts one line. It allocates nothing, and reads only the start of a long line.
    pub fn count(&mut self, line: &[u8]) {
        let kind = classify(line);
        self.lines += u64::from(kind != LineKind::Continuation);
        self.errors += u64::from(matches!(kind, LineKind::Error | LineKind::SystemError));
        self.system_errors += u64::from(kind == LineKind::SystemError);
    }

    pub fn add(&mut self, other: LineCounts) {
        self.lines = self.lines.saturating_add(other.lines);
        self.errors = self.errors.saturating_add(other.errors);
        self.system_errors = self.system_errors.saturating_add(other.system_errors);
    }
}

impl ErrorLineHistory {
    /// Adds the lines that each running replica has logged since the last call, and forgets all other replicas. Returns
    /// the replicas with recent errors; an entry changes only with a new error.
    pub fn advance(
        &mut self,
        running: &BTreeMap<ReplicaId, LineCounts>,
        now: Timestamp,
    ) -> BTreeMap<ReplicaId, ErrorLines> {
        self.0.retain(|id, _| running.contains_key(id));

        let mut series = BTreeMap::new();
        for (id, counts) in running {
            let replica =
                self.0.entry(*id).or_insert_with(|| ReplicaLines { clean_from: now, ..ReplicaLines::default() });
            replica.add(*counts, now);
            series.extend(replica.series().map(|lines| (*id, lines)));
        }
        series
    }
}

impl ReplicaLines {
    fn add(&mut self, counts: LineCounts, now: Timestamp) {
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

    fn series(&self) -> Option<ErrorLines> {
        let (first, _) = *self.samples.front()?;
        let (last, _) = *self.samples.back()?;
        let mut counts = LineCounts::default();
        for (_, sample) in &self.samples {
            counts.add(*sample);
        }
        Some(ErrorLines { counts, since: self.since, first, last, clean_secs: self.clean_secs })
    }
}
