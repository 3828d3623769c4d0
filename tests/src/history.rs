//! Checks a recorded history of one register for linearizability.
//!
//! The register starts at version 0. Each write raises the version by one, and a read returns the version. The reads
//! therefore limit the period in which each version can have been created. The history is linearizable if every version
//! can be assigned a write of its own that overlaps this period, and no acknowledged write is left behind. The periods
//! are ordered, so choosing the write that ends first is optimal, and no search is needed.

use std::time::Duration;

/// The operations of all clients, with times from one monotonic clock.
#[derive(Debug, Clone, Default)]
pub struct History {
    pub writes: Vec<Write>,
    pub reads: Vec<Read>,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Write {
    pub start: Duration,
    /// The time of the acknowledgement. Without one, the write can take effect at any later time, or never.
    pub end: Option<Duration>,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Read {
    pub start: Duration,
    pub end: Duration,
    pub version: u64,
    /// The response was marked as stale, so it is not checked.
    pub is_stale: bool,
}

/// The operations that contradict each other.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Violation {
    /// A read returned an older version than a read that had ended before it started.
    WentBackwards { earlier: Read, later: Read },
    /// A read does not include a write that was acknowledged before it started.
    MissedWrite { write: Write, read: Read },
    /// Too few writes had started to explain the version that a read returned.
    UnexplainedVersion { read: Read },
}

impl History {
    pub fn check(&self) -> Result<(), Violation> {
        let reads = || self.reads.iter().copied().filter(|read| !read.is_stale);
        let mut unassigned = self.writes.clone();
        unassigned.sort_by_key(|write| write.end.unwrap_or(Duration::MAX));

        let mut version = 0;
        loop {
            version += 1;
            // The version was created after `before` started, and before `after` ended.
            // `before` is the last read that did not see this version, and `after` the first one that did.
            let before = reads().filter(|read| read.version < version).max_by_key(|read| read.start);
            let after = reads().filter(|read| read.version >= version).min_by_key(|read| read.end);
            if let (Some(later), Some(earlier)) = (before, after)
                && earlier.end < later.start
            {
                return Err(Violation::WentBackwards { earlier, later });
            }

            if let (Some(read), Some(&write)) = (before, unassigned.first())
                && write.end.is_some_and(|end| end < read.start)
            {
                return Err(Violation::MissedWrite { write, read });
            }

            let Some(read) = after else { return Ok(()) };
            let assigned = unassigned.iter().position(|write| write.start <= read.end);
            unassigned.remove(assigned.ok_or(Violation::UnexplainedVersion { read })?);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn write(start: u64, end: Option<u64>) -> Write {
        Write { start: Duration::from_secs(start), end: end.map(Duration::from_secs) }
    }

    fn read(start: u64, end: u64, version: u64) -> Read {
        Read { start: Duration::from_secs(start), end: Duration::from_secs(end), version, is_stale: false }
    }

    fn check(writes: &[Write], reads: &[Read]) -> Result<(), Violation> {
        History { writes: writes.to_vec(), reads: reads.to_vec() }.check()
    }

    /// The definition of linearizability: tries every order of the operations that respects real time.
    fn has_valid_order(writes: &[Write], reads: &[Read], version: u64) -> bool {
        fn without<T: Clone>(items: &[T], index: usize) -> Vec<T> {
            [&items[..index], &items[index + 1..]].concat()
        }

        let ends = writes.iter().filter_map(|write| write.end).chain(reads.iter().map(|read| read.end));
        let Some(first_end) = ends.min() else { return true };

        let is_valid_with_write_first = (0..writes.len()).any(|index| {
            writes[index].start <= first_end && has_valid_order(&without(writes, index), reads, version + 1)
        });

        is_valid_with_write_first
            || (0..reads.len()).any(|index| {
                reads[index].start <= first_end
                    && reads[index].version == version
                    && has_valid_order(writes, &without(reads, index), version)
            })
    }

    #[test]
    fn an_unacknowledged_write_can_take_effect_late_or_never() {
        let writes = [write(0, None), write(10, Some(20))];
        assert_eq!(check(&writes, &[read(50, 51, 1)]), Ok(()));
        assert_eq!(check(&writes, &[read(50, 51, 1), read(60, 61, 2)]), Ok(()));
    }

    #[test]
    fn an_acknowledged_write_must_be_visible_unless_the_read_is_stale() {
        let write = write(0, Some(1));
        let read = read(2, 3, 0);
        assert_eq!(check(&[write], &[read]), Err(Violation::MissedWrite { write, read }));
        assert_eq!(check(&[write], &[Read { is_stale: true, ..read }]), Ok(()));
    }

    #[test]
    fn a_version_cannot_go_backwards() {
        let earlier = read(1, 2, 1);
        let later = read(3, 4, 0);
        assert_eq!(check(&[write(0, None)], &[earlier, later]), Err(Violation::WentBackwards { earlier, later }));
    }

    #[test]
    fn a_write_cannot_take_effect_twice() {
        let read = read(2, 3, 2);
        assert_eq!(check(&[write(0, None), write(4, Some(5))], &[read]), Err(Violation::UnexplainedVersion { read }));
    }

    #[test]
    fn the_check_agrees_with_an_exhaustive_search_on_all_small_histories() {
        let periods = || (0..3).flat_map(|start| (start..3).map(move |end| (start, end)));
        let acknowledged = periods().map(|(start, end)| write(start, Some(end)));
        let writes: Vec<Write> = acknowledged.chain((0..3).map(|start| write(start, None))).collect();
        let reads: Vec<Read> =
            periods().flat_map(|(start, end)| (0..4).map(move |version| read(start, end, version))).collect();

        for writes in pairs(&writes) {
            for reads in pairs(&reads) {
                assert_eq!(check(&writes, &reads).is_ok(), has_valid_order(&writes, &reads, 0), "{writes:?} {reads:?}");
            }
        }
    }

    fn pairs<T: Copy>(items: &[T]) -> Vec<[T; 2]> {
        items.iter().flat_map(|first| items.iter().map(move |second| [*first, *second])).collect()
    }
}
