//! Finds the consecutive segments of an archive. A recovery stops at the first missing one, so all later ones count as
//! lost for the bases before it.

use std::collections::BTreeMap;
use std::iter::successors;

use orca_model::collections::StableSort as _;
use orca_model::postgres::wal::{ArchiveId, SegmentName};
use serde::{Deserialize, Serialize};

use super::file::{WalFile, WalFileKind};

/// The files of one archive. Each has several copies if several nodes have uploaded it, the earliest first.
#[derive(Debug, Default)]
pub struct ArchiveIndex {
    /// By number and timeline.
    segments: BTreeMap<(u64, u32), Vec<WalFile>>,
    /// By timeline.
    histories: BTreeMap<u32, Vec<WalFile>>,
    /// The number of the first segment of each timeline.
    timeline_starts: BTreeMap<u32, u64>,
}

/// The consecutive segments with which an archive ends.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct ArchiveTail {
    pub archive: ArchiveId,
    pub first: SegmentName,
    /// The segment that continues them.
    pub next: SegmentName,
}

impl ArchiveIndex {
    pub fn new(files: impl IntoIterator<Item = WalFile>) -> ArchiveIndex {
        let mut files = Vec::from_iter(files);
        files.stable_sort_by_key(|file| file.closed_at);

        let mut index = ArchiveIndex::default();
        for file in files {
            match file.kind {
                WalFileKind::History { timeline } => index.histories.entry(timeline).or_default().push(file),
                WalFileKind::Segment { name, .. } => {
                    index.segments.entry((name.number, name.timeline)).or_default().push(file);
                    let start = index.timeline_starts.entry(name.timeline).or_insert(name.number);
                    *start = name.number.min(*start);
                }
            }
        }
        index
    }

    /// The copies of each segment that a recovery replays, from `first` up to the first gap.
    pub fn segments_from(&self, first: SegmentName) -> impl Iterator<Item = &[WalFile]> {
        successors(self.find_segment(first), |copies| self.find_segment(copies[0].next_segment()?))
    }

    /// The copies of each timeline history.
    pub fn histories(&self) -> impl Iterator<Item = &[WalFile]> {
        self.histories.values().map(Vec::as_slice)
    }

    pub fn tail(&self) -> Option<ArchiveTail> {
        let mut tail = None::<ArchiveTail>;
        for (&(number, timeline), copies) in &self.segments {
            // This also skips the segments of a replaced primary that lie past the start of the next timeline.
            if tail.is_some_and(|tail| (timeline, number) < (tail.next.timeline, tail.next.number)) {
                continue;
            }

            let first = SegmentName { timeline, number };
            let last = self.segments_from(first).last()?;
            tail = Some(ArchiveTail { archive: copies[0].archive, first, next: last[0].next_segment()? });
        }
        tail
    }

    /// The segment with this number. As in a recovery, a later timeline that starts in it takes precedence.
    fn find_segment(&self, name: SegmentName) -> Option<&[WalFile]> {
        let mut candidates = self.segments.range((name.number, name.timeline)..=(name.number, u32::MAX)).rev();
        let found = candidates.find(|((_, timeline), _)| *timeline == name.timeline || self.starts_at(*timeline, name));
        found.map(|(_, copies)| copies.as_slice())
    }

    fn starts_at(&self, timeline: u32, segment: SegmentName) -> bool {
        self.histories.contains_key(&timeline) && self.timeline_starts.get(&timeline) == Some(&segment.number)
    }
}

#[cfg(test)]
pub(super) mod tests {
    use orca_model::time::Timestamp;

    use super::*;

    /// Reads words such as `1:7` for segment 7 of timeline 1, and `2:h` for the history of timeline 2.
    pub fn files(text: &str) -> Vec<WalFile> {
        let files = text.split_whitespace().map(|word| {
            let (timeline, number) = word.split_once(':').unwrap();
            let timeline = timeline.parse().unwrap();
            let kind = match number.parse() {
                Ok(number) => WalFileKind::Segment { name: SegmentName { timeline, number }, size_bits: 24 },
                Err(_) => WalFileKind::History { timeline },
            };
            WalFile { archive: ArchiveId(1), kind, closed_at: Timestamp(0), digest: 0 }
        });
        files.collect()
    }

    fn replayed(archive: &str, timeline: u32, number: u64) -> Vec<WalFile> {
        let index = ArchiveIndex::new(files(archive));
        index.segments_from(SegmentName { timeline, number }).map(|copies| copies[0]).collect()
    }

    #[test]
    fn a_recovery_ends_at_the_first_gap() {
        assert_eq!(replayed("1:1 1:2 1:3 1:3 1:5", 1, 2), files("1:2 1:3"));
        assert_eq!(replayed("1:1 1:2 1:3 1:5", 1, 4), []);
    }

    #[test]
    fn a_recovery_follows_a_later_timeline_only_from_its_start_and_with_its_history() {
        let failover = "1:1 1:2 1:3 1:4 1:5 2:h 2:3 2:4";
        assert_eq!(replayed(failover, 1, 1), files("1:1 1:2 2:3 2:4"));
        assert_eq!(replayed(failover, 1, 4), files("1:4 1:5"));
        assert_eq!(replayed("1:1 1:2 2:3 2:4", 1, 1), files("1:1 1:2"));
    }

    #[test]
    fn the_tail_starts_after_the_last_gap() {
        for (archive, first, next) in
            [("1:1 1:2 1:4 1:5", 4, 6), ("1:1 1:2 1:3 2:2 2:3 2:4", 2, 5), ("1:1 1:2 1:3 1:4 1:5 2:h 2:2 2:3", 1, 4)]
        {
            let tail = ArchiveIndex::new(files(archive)).tail().unwrap();
            assert_eq!((tail.first.number, tail.next.number), (first, next), "{archive}");
        }
    }
}
