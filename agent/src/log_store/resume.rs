//! Decides which lines of a reopened container log are already stored.
//!
//! Docker timestamps each stream separately, so the two can be slightly out of order, while each is ordered in itself. The
//! position in a stream is the time of its last stored line and the number of lines in that millisecond.

use std::io;
use std::time::Duration;

use orca_logs::{LogName, Logs, Query, Source};
use orca_model::id::{ReplicaId, ServiceName};
use orca_model::report::log_export::{ExportPosition, Loss};
use orca_model::time::Timestamp;

/// How much older than the last stored line a later line of the other stream can be.
const REORDER_MAX: Duration = Duration::from_secs(2);

#[derive(Debug, Default)]
pub struct Resume {
    /// The time of the newest stored line; `None` once every further line is new.
    last_stored: Option<Timestamp>,
    stdout: StreamPosition,
    stderr: StreamPosition,
}

#[derive(Debug, Default)]
struct StreamPosition {
    stored: ExportPosition,
    read: ExportPosition,
}

impl Resume {
    /// Finds the end of a replica's stored output. It blocks.
    pub fn from_store(logs: &Logs, service: ServiceName, replica: ReplicaId) -> io::Result<Resume> {
        let name = LogName::Output(service);
        let query = Query { replicas: [replica].into(), ..Query::default() };
        let newest = logs.read(&name, Query { tail: Some(1), ..query.clone() })?;
        // A report of a loss counts only if all lines were evicted. The lines of a corrupt end may still be in Docker's log.
        let last = newest.iter().max_by_key(|line| (line.source != Source::Loss, line.at));
        let mut resume = Resume { last_stored: last.map(|line| line.at), ..Resume::default() };

        let mut reader = logs.reader(name, Query { since: resume.since(), ..query });
        while let Some(lines) = reader.read()? {
            for line in lines.iter().filter(|line| line.source != Source::Loss) {
                resume.stream(line.source).stored.pass(line.at);
            }
        }
        Ok(resume)
    }

    /// The time from which the container's log must be read.
    pub fn since(&self) -> Option<Timestamp> {
        self.last_stored.map(|last_stored| last_stored - REORDER_MAX)
    }

    /// Whether the next line of the container's log must be stored.
    pub fn is_new(&mut self, at: Timestamp, source: Source) -> bool {
        let Some(since) = self.since() else { return true };
        let stream = self.stream(source);
        stream.read.pass(at);

        // The stored lines are a prefix of the log, so all lines after a new one are new.
        let is_new = at >= since && stream.read > stream.stored;
        if is_new {
            self.finish();
        }
        is_new
    }

    /// The part of a gap in the container's log that the store does not cover.
    pub fn unstored_part(&self, loss: Loss) -> Option<Loss> {
        let Some(last_stored) = self.last_stored else { return Some(loss) };
        (loss.until > last_stored).then_some(Loss { from: loss.from.max(last_stored), ..loss })
    }

    /// Records that all stored lines have been passed. Later lines are new even if the clock is set back.
    pub fn finish(&mut self) {
        self.last_stored = None;
    }

    fn stream(&mut self, source: Source) -> &mut StreamPosition {
        if source == Source::Stdout { &mut self.stdout } else { &mut self.stderr }
    }
}

#[cfg(test)]
mod tests {
    use orca_logs::Batch;

    use super::*;

    const REPLICA: ReplicaId = ReplicaId(7);

    fn resume_after(stored: &[(u64, Source)]) -> Resume {
        let directory = tempfile::tempdir().unwrap();
        let logs = Logs::open(directory.path());
        let service: ServiceName = "shop/web".parse().unwrap();
        let mut batch = Batch::default();
        stored.iter().for_each(|(at, source)| batch.push(Timestamp(*at), *source, "line"));
        logs.writer(&service, REPLICA).write(&batch);
        Resume::from_store(&logs, service, REPLICA).unwrap()
    }

    #[test]
    fn a_log_resumes_without_a_gap_or_a_duplicate_after_any_line() {
        use Source::{Stderr, Stdout};
        let log = [
            (1_000, Stderr),
            (5_000, Stdout),
            (5_000, Stdout),
            (5_002, Stdout),
            (5_001, Stderr),
            (5_002, Stdout),
            (5_001, Stderr),
            (5_002, Stderr),
            (9_000, Stdout),
            (8_999, Stderr),
        ];

        for stored_count in 0..=log.len() {
            let mut resume = resume_after(&log[..stored_count]);
            let new: Vec<_> = log.into_iter().filter(|(at, source)| resume.is_new(Timestamp(*at), *source)).collect();
            assert_eq!(new, log[stored_count..], "after {stored_count} lines");
        }
    }

    #[test]
    fn a_rotation_is_a_loss_only_after_the_last_stored_line() {
        let resume = resume_after(&[(5_000, Source::Stdout)]);
        let gap = Loss { lines: 0, is_count_incomplete: true, from: Timestamp(1_000), until: Timestamp(5_000) };
        assert_eq!(resume.unstored_part(gap), None);

        let gap = Loss { until: Timestamp(6_000), ..gap };
        assert_eq!(resume.unstored_part(gap), Some(Loss { from: Timestamp(5_000), ..gap }));
    }
}
