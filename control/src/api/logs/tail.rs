//! Keeps the last matches of each service, with their context lines. Each node sends its own last matches, so the
//! server must select among them.

use std::collections::VecDeque;

use orca_model::collections::{SortedMap, StableSort as _};
use orca_model::id::{NodeId, ReplicaId, ServiceName};
use orca_model::time::Timestamp;
use orca_wire::message::logs::{LogRecord, LogSelection, RecordRole};

/// Maximum memory for a tail: a line can be up to 1 MiB, and any caller with read access can request one.
const TAIL_BYTES_MAX: usize = 64 << 20;
/// The number of notices that are kept for each service.
const NOTICES_MAX: usize = 100;

#[derive(Debug)]
pub struct Tail {
    length: usize,
    before: usize,
    has_context: bool,
    services: SortedMap<Option<ServiceName>, ServiceTail>,
    bytes: usize,
    bytes_max: usize,
    last_sequence: u64,
}

/// A line and its position in the merged log.
type Entry = (u64, LogRecord);

#[derive(Debug, Default)]
struct ServiceTail {
    /// The lines of each source that has a context of its own.
    lines: SortedMap<ContextKey, VecDeque<Entry>>,
    /// The source of each kept match, oldest first.
    matches: VecDeque<ContextKey>,
    notices: VecDeque<Entry>,
    /// The time of the newest match that was dropped.
    dropped_at: Option<Timestamp>,
    /// Set while matches are missing because of the size limit.
    size_notice: Option<LogRecord>,
}

/// A node, and a replica unless the line is a request.
type ContextKey = (NodeId, Option<ReplicaId>);

impl Tail {
    pub fn new(length: u32, selection: &LogSelection) -> Tail {
        Tail {
            length: length as usize,
            before: selection.before as usize,
            has_context: selection.has_context(),
            services: SortedMap::new(),
            bytes: 0,
            bytes_max: TAIL_BYTES_MAX,
            last_sequence: 0,
        }
    }

    pub fn push(&mut self, record: LogRecord) {
        self.last_sequence += 1;
        let service = self.services.entry(record.service.clone()).or_default();
        let key = (record.node, record.replica.filter(|_| record.request.is_none()));
        match record.role {
            RecordRole::Notice => {
                service.notices.push_back((self.last_sequence, record));
                service.notices.drain(..service.notices.len().saturating_sub(NOTICES_MAX));
                return;
            }
            RecordRole::Match => service.matches.push_back(key),
            RecordRole::Context => {}
        }

        self.bytes += memory_size(&record);
        let lines = service.lines.entry(key).or_default();
        lines.push_back((self.last_sequence, record));
        self.bytes -= trim_context(lines, self.before);

        while (service.matches.len() > self.length || self.bytes > self.bytes_max)
            && let Some(key) = service.matches.pop_front()
        {
            let lines = service.lines.entry(key).or_default();
            if let Some((_, oldest)) = lines.iter_mut().find(|(_, line)| line.role == RecordRole::Match) {
                // It may be within the context of the next match.
                oldest.role = RecordRole::Context;
                service.dropped_at = Some(oldest.at);
                service.size_notice = (service.matches.len() < self.length).then(|| size_notice(oldest));
            }
            self.bytes -= trim_context(lines, self.before);
        }

        // No match of this service is left, so its lines are only the context of possible future ones.
        if self.bytes > self.bytes_max {
            let context = std::mem::take(&mut service.lines);
            self.bytes -= context.values().flatten().map(|(_, line)| memory_size(line)).sum::<usize>();
        }
    }

    /// The kept lines, ordered by time.
    pub fn finish(self) -> Vec<LogRecord> {
        let mut entries = Vec::new();
        for service in self.services.into_values() {
            let notices = service.notices.into_iter();
            entries.extend(notices.filter(|(_, notice)| service.dropped_at.is_none_or(|at| notice.at >= at)));
            entries.extend(service.size_notice.map(|notice| (0, notice)));

            for mut lines in service.lines.into_values() {
                if lines.iter().any(|(_, line)| line.role == RecordRole::Match) {
                    lines[0].1.starts_group = self.has_context;
                    entries.extend(lines);
                }
            }
        }

        entries.stable_sort_by_key(|(sequence, record)| (record.at, *sequence));
        entries.into_iter().map(|(_, record)| record).collect()
    }
}

/// Removes the leading lines that are not in the context of the first match, or of a future one. Returns their size.
fn trim_context(lines: &mut VecDeque<Entry>, before: usize) -> usize {
    let first_match = lines.iter().position(|(_, line)| line.role == RecordRole::Match).unwrap_or(lines.len());
    let group_start = lines.iter().take(first_match + 1).rposition(|(_, line)| line.starts_group).unwrap_or(0);
    lines.drain(..group_start.max(first_match.saturating_sub(before))).map(|(_, line)| memory_size(&line)).sum()
}

fn memory_size(record: &LogRecord) -> usize {
    // The fields of a request repeat its text.
    size_of::<Entry>() + record.text.len() * if record.request.is_some() { 2 } else { 1 }
}

fn size_notice(dropped: &LogRecord) -> LogRecord {
    let limit = TAIL_BYTES_MAX >> 20;
    let message = format!("lines were lost before this one; a tail is limited to {limit} MiB, so select a period");
    let notice = LogRecord::notice(dropped.at, dropped.node, &message);
    LogRecord { service: dropped.service.clone(), replica: dropped.replica, ..notice }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn record(service: &str, replica: u64, at: u64, role: RecordRole) -> LogRecord {
        LogRecord {
            service: Some(service.parse().unwrap()),
            replica: Some(ReplicaId(replica)),
            role,
            text: at.to_string(),
            ..LogRecord::notice(Timestamp(at), NodeId(1), "")
        }
    }

    /// Line `n` belongs to replica `n % 2`, and matches if bit `n` of `matches` is set.
    fn search(matches: u32, selection: &LogSelection, length: u32) -> Vec<LogRecord> {
        let is_match = |at: u32| matches & (1 << at) != 0;
        let is_selected = |at: u32| {
            (0..10).any(|m| {
                is_match(m) && m % 2 == at % 2 && at + 2 * selection.before >= m && at <= m + 2 * selection.after
            })
        };

        let mut tail = Tail::new(length, selection);
        for at in (0..10).filter(|at| is_selected(*at)) {
            let role = if is_match(at) { RecordRole::Match } else { RecordRole::Context };
            let starts_group = selection.has_context() && !(at >= 2 && is_selected(at - 2));
            tail.push(LogRecord { starts_group, ..record("shop/web", u64::from(at % 2), u64::from(at), role) });
        }
        tail.finish()
    }

    #[test]
    fn the_result_is_the_last_matches_with_the_context_of_their_replica() {
        for (before, after, length) in [(0, 0, 2), (1, 0, 1), (0, 1, 3), (1, 1, 2), (2, 1, 100), (1, 1, 0)] {
            let selection = LogSelection { before, after, ..LogSelection::default() };
            for matches in 0..1 << 10 {
                let kept: Vec<u32> = (0..10).rev().filter(|at| matches & (1 << at) != 0).take(length).collect();
                let shown: Vec<u32> = (0..10)
                    .filter(|at| kept.iter().any(|m| m % 2 == at % 2 && at + 2 * before >= *m && *at <= m + 2 * after))
                    .collect();
                let expected = shown.iter().map(|at| {
                    let starts_group = selection.has_context() && !shown.iter().any(|previous| previous + 2 == *at);
                    (u64::from(*at), kept.contains(at), starts_group)
                });

                let result = search(matches, &selection, length as u32);
                let result = result.iter().map(|line| (line.at.0, line.role.is_match(), line.starts_group));
                assert_eq!(Vec::from_iter(result), Vec::from_iter(expected), "{matches:b} {selection:?} {length}");
            }
        }
    }

    #[test]
    fn a_noisy_service_does_not_displace_another_and_only_notices_within_the_tail_are_kept() {
        let mut tail = Tail::new(1, &LogSelection::default());
        tail.push(record("shop/db", 1, 1, RecordRole::Match));
        for (at, role) in
            [(2, RecordRole::Notice), (3, RecordRole::Match), (4, RecordRole::Notice), (5, RecordRole::Match)]
        {
            tail.push(record("shop/web", 2, at, role));
        }

        assert_eq!(Vec::from_iter(tail.finish().iter().map(|line| line.at.0)), [1, 4, 5]);
    }

    #[test]
    fn lines_that_exceed_the_size_limit_are_reported() {
        let bytes_max = 2 * memory_size(&record("shop/web", 1, 1, RecordRole::Match));
        let mut tail = Tail { bytes_max, ..Tail::new(5, &LogSelection::default()) };
        for at in 1..=4 {
            tail.push(record("shop/web", 1, at, RecordRole::Match));
        }

        let lines = tail.finish();
        assert!(lines[0].text.starts_with("orca: lines were lost"), "{lines:?}");
        assert_eq!(Vec::from_iter(lines[1..].iter().map(|line| line.at.0)), [3, 4]);
    }
}
