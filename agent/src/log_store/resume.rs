//! Decides which lines of a reopened container log are already stored.
//!
//! Docker timestamps each stream separately, so the two can be slightly out of order, while each is ordered in itself. The
//! position in a stream is the time of its last stored line and the number of lines in that millisecond.
//!
//! Times do not order the lines if the clock was set back, so the line that was stored last is also recognized by its content.

use std::io;
use std::time::Duration;

use orca_logs::{Line, LogName, Logs, Query, Source};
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
    /// The line that was stored last, and the number of its occurrences that have not been read.
    last_line: Option<(Line, usize)>,
    /// Whether new lines can be older than stored ones.
    is_clock_set_back: bool,
    /// The time of the last line that was taken to be stored.
    last_skipped: Option<Timestamp>,
}

#[derive(Debug, Default)]
struct StreamPosition {
    stored: ExportPosition,
    read: ExportPosition,
}

impl Resume {
    /// Finds the end of a replica's stored output. It blocks.
    pub fn from_store(logs: &Logs, service: &ServiceName, replica: ReplicaId, now: Timestamp) -> io::Result<Resume> {
        let name = LogName::Output(service.clone());
        let query = Query { replicas: [replica].into(), ..Query::default() };
        let newest = logs.read(&name, Query { tail: Some(1), ..query.clone() })?;
        // A report of a loss counts only if all lines were evicted. The lines of a corrupt end may still be in Docker's log.
        let last = newest.iter().max_by_key(|line| (line.source != Source::Loss, line.at));
        let mut resume = Resume { last_stored: last.map(|line| line.at), ..Resume::default() };

        let recent = Query { since: resume.since(), ..query.clone() };
        visit_lines(logs, &name, recent, |line| resume.stream(line.source).stored.pass(line.at))?;

        let Some(last_line) = logs.last_line(service, replica)? else { return Ok(resume) };
        let until = last_line.at + Duration::from_millis(1);
        let simultaneous = Query { since: Some(last_line.at), until: Some(until), ..query };
        let mut occurrences = 0;
        visit_lines(logs, &name, simultaneous, |line| occurrences += usize::from(*line == last_line))?;

        resume.is_clock_set_back = Some(last_line.at.min(now)) < resume.since();
        resume.last_line = Some((last_line, occurrences));
        Ok(resume)
    }

    /// The time from which the container's log must be read; `None` for its start.
    pub fn since(&self) -> Option<Timestamp> {
        self.last_stored.filter(|_| !self.is_clock_set_back).map(|last_stored| last_stored - REORDER_MAX)
    }

    /// Whether the next line of the container's log must be stored.
    pub fn is_new(&mut self, at: Timestamp, source: Source, text: &str) -> bool {
        let Some(last_stored) = self.last_stored else { return true };
        let stream = self.stream(source);
        stream.read.pass(at);

        // The stored lines are a prefix of the log, so all lines after a new one are new.
        let is_new = at >= last_stored - REORDER_MAX && stream.read > stream.stored;
        if is_new || self.pass_last_line(at, source, text) {
            *self = Resume::default();
        } else {
            self.last_skipped = Some(at);
        }
        is_new
    }

    /// Returns whether this is the line that was stored last.
    fn pass_last_line(&mut self, at: Timestamp, source: Source, text: &str) -> bool {
        let Some((line, occurrences)) = &mut self.last_line else { return false };
        if line.at != at || line.source != source || line.text != text {
            return false;
        }

        *occurrences = occurrences.saturating_sub(1);
        *occurrences == 0
    }

    /// The part of a gap in the container's log that the store does not cover.
    pub fn unstored_part(&self, loss: Loss) -> Option<Loss> {
        let Some(last_stored) = self.last_stored else { return Some(loss) };
        (loss.until > last_stored).then_some(Loss { from: loss.from.max(last_stored), ..loss })
    }

    /// Records that the end of the log was reached, so later lines are new. Returns a loss if the skipped lines may include
    /// new ones, because neither their times nor the last stored line showed where those start.
    pub fn finish(&mut self) -> Option<Loss> {
        let Resume { is_clock_set_back, last_skipped, last_line, .. } = std::mem::take(self);
        let until = last_skipped.filter(|_| is_clock_set_back)?;
        let from = last_line.map_or(until, |(line, _)| line.at.min(until));
        Some(Loss { lines: 0, is_count_incomplete: true, from, until })
    }

    fn stream(&mut self, source: Source) -> &mut StreamPosition {
        if source == Source::Stdout { &mut self.stdout } else { &mut self.stderr }
    }
}

fn visit_lines(logs: &Logs, name: &LogName, query: Query, mut visit: impl FnMut(&Line)) -> io::Result<()> {
    let mut reader = logs.reader(name.clone(), query);
    while let Some(lines) = reader.read()? {
        lines.iter().filter(|line| line.source != Source::Loss).for_each(&mut visit);
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use orca_logs::Batch;

    use super::*;

    const REPLICA: ReplicaId = ReplicaId(7);

    fn resume_after(stored: &[(u64, Source)], now: u64) -> Resume {
        let directory = tempfile::tempdir().unwrap();
        let logs = Logs::open(directory.path());
        let service: ServiceName = "shop/web".parse().unwrap();
        let mut batch = Batch::default();
        stored.iter().for_each(|(at, source)| batch.push(Timestamp(*at), *source, "line"));
        logs.writer(&service, REPLICA).write(&batch);
        Resume::from_store(&logs, &service, REPLICA, Timestamp(now)).unwrap()
    }

    /// Checks a restart at the end of the log, after each number of stored lines.
    fn check_every_restart(log: &[(u64, Source)]) {
        for stored_count in 0..=log.len() {
            let mut resume = resume_after(&log[..stored_count], log[log.len() - 1].0);
            let since = resume.since().unwrap_or_default();
            let read = log.iter().copied().filter(|(at, _)| *at >= since.0);

            let new: Vec<_> = read.filter(|(at, source)| resume.is_new(Timestamp(*at), *source, "line")).collect();
            assert_eq!(new, log[stored_count..], "after {stored_count} lines");
            assert_eq!(resume.finish(), None);
        }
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
        check_every_restart(&log);
    }

    #[test]
    fn a_log_resumes_without_a_gap_or_a_duplicate_after_the_clock_was_set_back() {
        let times = [10_000, 50_000, 90_000, 90_000, 9_000, 10_000, 10_000, 20_000];
        check_every_restart(&times.map(|at| (at, Source::Stdout)));
    }

    #[test]
    fn lines_that_may_be_new_are_not_skipped_without_a_report() {
        // A power failure has removed the stored line from Docker's log, and the machine has started with an earlier time.
        let mut resume = resume_after(&[(90_000, Source::Stdout)], 20_000);
        assert!(!resume.is_new(Timestamp(10_000), Source::Stdout, "started"));
        assert_eq!(resume.finish().map(|loss| loss.until), Some(Timestamp(10_000)));
        assert!(resume.is_new(Timestamp(20_000), Source::Stdout, "line"));
    }

    #[test]
    fn a_rotation_is_a_loss_only_after_the_last_stored_line() {
        let resume = resume_after(&[(5_000, Source::Stdout)], 5_000);
        let gap = Loss { lines: 0, is_count_incomplete: true, from: Timestamp(1_000), until: Timestamp(5_000) };
        assert_eq!(resume.unstored_part(gap), None);

        let gap = Loss { until: Timestamp(6_000), ..gap };
        assert_eq!(resume.unstored_part(gap), Some(Loss { from: Timestamp(5_000), ..gap }));
    }
}
