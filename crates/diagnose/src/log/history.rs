//! Decides whether a log message began with a symptom. Real services log errors of optional features for months, so a
//! message that merely coincides with an outage does not explain it.
//!
//! The *onset* is the time from which lines may belong to the symptom. All times here are wall-clock times.

use std::sync::Arc;
use std::time::Duration;

use orca_model::collections::SortedMap;
use orca_model::time::Timestamp;

use super::{is_problem, message_of, relevant_lines};

/// The period before an onset in which the usual rate of a message is measured.
const BASELINE_PERIOD: Duration = Duration::from_secs(15 * 60);
/// Fewer occurrences have no usual rate.
const OCCURRENCES_MIN: usize = 3;
/// Rates are measured over at least this period, so that a short burst does not count as a high rate.
const RATE_PERIOD_MIN: Duration = Duration::from_secs(15);
/// A message whose rate has grown by this factor belongs to the symptom.
const INCREASE_MIN: f64 = 3.0;
/// A message had ended before the onset if it was absent for this many of its usual intervals.
const MISSED_INTERVALS_MAX: f64 = 4.0;
/// The occurrences of a message that are remembered after they have left the part of the log that is read.
const REMEMBERED_MAX: usize = 200;
/// A log is read within this time of an onset, unless the leader has changed or restarted since.
const FIRST_READ_DELAY_MAX: Duration = Duration::from_secs(2 * 60);

/// A log line whose secrets are redacted.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct TimedLine {
    pub at: Timestamp,
    pub text: String,
    /// Identifies the message of an error or a warning. Only [`condense`] sets it.
    message: Option<String>,
    /// The known occurrences of that message, oldest first.
    occurrences: Arc<[Timestamp]>,
    /// The time of the oldest line that has been read from the same log.
    read_from: Timestamp,
}

/// How the message of a line relates to a symptom.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Age {
    /// It began with the symptom, or became much more frequent.
    New,
    /// The replica had errors before the symptom, but no line from that time has been read.
    Unknown,
    /// It was as frequent before, but no affected request is known to have succeeded meanwhile. It is the cause only if
    /// its effect is delayed, as with requests that wait until a timeout.
    Earlier,
    /// It was as frequent while the affected requests succeeded.
    Unrelated,
}

/// The times with which the lines of one replica are compared.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Timeline {
    /// Errors of the start, such as those of the wait for a database, are not part of the usual rate.
    pub ready_at: Timestamp,
    /// The last time before the symptom at which the affected requests are known to have succeeded.
    pub worked_at: Option<Timestamp>,
    /// The start of the replica's current series of error lines, which its node has counted.
    pub errors_since: Option<Timestamp>,
    pub onset: Timestamp,
    pub now: Timestamp,
}

impl TimedLine {
    pub fn new(at: Timestamp, text: String) -> TimedLine {
        TimedLine { at, text, message: None, occurrences: Arc::default(), read_from: at }
    }

    pub(crate) fn age(&self, timeline: Timeline) -> Age {
        if timeline.worked_at.is_some_and(|at| self.was_as_frequent(at.min(timeline.onset), timeline)) {
            Age::Unrelated
        } else if self.was_as_frequent(timeline.onset, timeline) {
            Age::Earlier
        } else if self.read_from > timeline.onset + FIRST_READ_DELAY_MAX
            && timeline.errors_since.is_some_and(|since| since < timeline.onset)
        {
            Age::Unknown
        } else {
            Age::New
        }
    }

    /// Whether the message was recurring at the time `end`, about as often as it does since the onset.
    fn was_as_frequent(&self, end: Timestamp, timeline: Timeline) -> bool {
        let before = self.between(timeline.ready_at.max(end - BASELINE_PERIOD), end);
        if before.len() < OCCURRENCES_MIN {
            return false;
        }

        let usual_rate = rate(before, end);
        let pause = end.since(before[before.len() - 1]).saturating_sub(RATE_PERIOD_MIN);
        let current_rate = rate(self.between(timeline.onset, Timestamp(u64::MAX)), timeline.now);
        pause.as_secs_f64() * usual_rate <= MISSED_INTERVALS_MAX && current_rate < usual_rate * INCREASE_MIN
    }

    /// The occurrences from `start` until before `end`.
    fn between(&self, start: Timestamp, end: Timestamp) -> &[Timestamp] {
        let earlier = &self.occurrences[..self.occurrences.partition_point(|at| *at < end)];
        &earlier[earlier.partition_point(|at| *at < start)..]
    }
}

/// The occurrences per second from the first one until `end`. The first only starts the period, and is not counted.
fn rate(occurrences: &[Timestamp], end: Timestamp) -> f64 {
    let Some((first, later)) = occurrences.split_first() else { return 0.0 };
    later.len() as f64 / end.since(*first).max(RATE_PERIOD_MIN).as_secs_f64()
}

/// Keeps only the lines that can become evidence, so that later evaluations are cheap. Each error and warning retains
/// the times of all lines with its message.
pub fn condense(lines: Vec<TimedLine>) -> Vec<TimedLine> {
    let texts: Vec<&str> = lines.iter().map(|line| line.text.as_str()).collect();
    let relevant = relevant_lines(&texts);
    let read_from = lines.first().map(|line| line.at).unwrap_or_default();

    let mut times: SortedMap<String, Vec<Timestamp>> = SortedMap::new();
    let mut kept = Vec::new();
    for (index, line) in lines.into_iter().enumerate() {
        let message = message_of(&line.text);
        times.entry(message.clone()).or_default().push(line.at);
        if relevant.contains(&index) {
            kept.push(TimedLine { message: is_problem(&line.text).then_some(message), read_from, ..line });
        }
    }

    for line in &mut kept {
        if let Some(times) = line.message.as_ref().and_then(|message| times.get(message)) {
            line.occurrences = times.as_slice().into();
        }
    }
    kept
}

/// Adds the occurrences that only the `previous` read of the same log had. A busy log or a long outage would otherwise
/// displace the lines from before the onset, and every message would look new.
pub fn remember(lines: &mut [TimedLine], previous: &[TimedLine], onset: Option<Timestamp>) {
    for line in lines {
        line.read_from = previous.first().map_or(line.read_from, |known| known.read_from.min(line.read_from));

        let Some(&first) = line.occurrences.first() else { continue };
        let Some(known) = previous.iter().find(|known| known.message == line.message) else { continue };

        let displaced = known.between(Timestamp(0), onset.map_or(first, |onset| onset.min(first)));
        let remembered = &displaced[displaced.len().saturating_sub(REMEMBERED_MAX)..];
        line.occurrences = [remembered, &line.occurrences[..]].concat().into();
    }
}

#[cfg(test)]
mod tests {
    use std::ops::Range;

    use super::*;

    /// The replica is ready after 100 s, and has had the symptom from 1,000 s until 1,060 s.
    const TIMELINE: Timeline = Timeline {
        ready_at: Timestamp(100_000),
        worked_at: Some(Timestamp(1_010_000)),
        errors_since: Some(Timestamp(100_000)),
        onset: Timestamp(1_000_000),
        now: Timestamp(1_060_000),
    };

    /// One error, which is logged in each range of seconds at its interval.
    fn log(periods: &[(Range<u64>, usize)]) -> Vec<TimedLine> {
        let seconds = periods.iter().flat_map(|(range, interval)| range.clone().step_by(*interval));
        let lines =
            seconds.map(|second| TimedLine::new(Timestamp(second * 1000), format!("ERROR job {second} failed")));
        condense(lines.collect())
    }

    #[test]
    fn a_message_is_unrelated_only_if_it_was_as_frequent_until_the_onset() {
        for (before, since, expected) in [
            ((100..1000, 3), (1000..1060, 3), Age::Unrelated),
            ((100..1000, 200), (1050..1060, 200), Age::Unrelated),
            ((100..1000, 30), (1000..1060, 1), Age::New),
            // An earlier outage with the same cause, and the wait for a database at the start.
            ((500..800, 3), (1000..1060, 3), Age::New),
            ((0..100, 1), (1000..1060, 30), Age::New),
        ] {
            let periods = [before, since];
            assert_eq!(log(&periods).last().unwrap().age(TIMELINE), expected, "{periods:?}");
        }
    }

    #[test]
    fn a_message_is_only_earlier_unless_requests_succeeded_while_it_was_logged() {
        let lines = log(&[(400..1060, 3)]);
        for worked_at in [None, Some(Timestamp(390_000))] {
            assert_eq!(lines[0].age(Timeline { worked_at, ..TIMELINE }), Age::Earlier);
        }
    }

    #[test]
    fn a_new_leader_cannot_date_the_messages_of_a_replica_that_had_errors_before() {
        let mut lines = log(&[(1500..1560, 3)]);
        let timeline = Timeline { now: Timestamp(1_560_000), ..TIMELINE };
        assert_eq!(lines[0].age(timeline), Age::Unknown);
        assert_eq!(lines[0].age(Timeline { errors_since: Some(Timestamp(1_015_000)), ..timeline }), Age::New);

        remember(&mut lines, &log(&[(1015..1060, 3)]), Some(TIMELINE.onset));
        assert_eq!(lines[0].age(timeline), Age::New);
    }

    #[test]
    fn a_message_stays_unrelated_after_its_earlier_lines_are_displaced() {
        let mut lines = log(&[(1030..1060, 3)]);
        assert_eq!(lines[0].age(TIMELINE), Age::New);

        remember(&mut lines, &log(&[(900..1040, 3)]), Some(TIMELINE.onset));
        assert_eq!(lines[0].age(TIMELINE), Age::Unrelated);
    }
}
