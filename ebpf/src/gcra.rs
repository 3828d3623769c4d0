//! How much a source may send. A source is not remembered: its hash names one cell in each of two rows, and a cell says
//! until when the packets so far have used up what is allowed. Sources that share a cell in one row hardly ever share the
//! other, so a source is over its limit only if both cells say so. Any number of sources costs the same, and a flood of
//! invented ones pushes nobody out.
//!
//! This is the generic cell rate algorithm. A source that has been silent may send one second's worth at once.

/// In each row.
pub const CELLS: u32 = 65_536;
pub const ROWS: u32 = 2;

/// Nanoseconds.
const SECOND: u64 = 1_000_000_000;

/// Two processors may write a cell at the same time. Then one packet is not counted, which does no harm.
pub trait Cells {
    fn read(&self, cell: u32) -> u64;
    fn write(&self, cell: u32, until: u64);
}

/// Nanoseconds between two packets at a rate per second; 0 for no limit.
pub fn gap(per_second: Option<u32>) -> u32 {
    // A rate above one in a nanosecond is none.
    per_second.map_or(0, |rate| (SECOND / u64::from(rate.max(1))) as u32)
}

/// Whether a packet is within the limit. If it is, it counts.
#[inline(always)]
pub fn admits(cells: &impl Cells, source: u64, gap: u32, now: u64) -> bool {
    admits_merged(cells, source, gap, 1, now)
}

/// The same for packets that the kernel merged into one; `count` is at least 1. They cannot be separated, so all are
/// admitted if the first is within the limit, and the source then waits for correspondingly longer.
#[inline(always)]
pub fn admits_merged(cells: &impl Cells, source: u64, gap: u32, count: u32, now: u64) -> bool {
    let (first, second) = (source as u32 % CELLS, CELLS + (source >> 32) as u32 % CELLS);
    let (one, other) = (cells.read(first), cells.read(second));
    let until = if one < other { one } else { other };
    let start = if until < now { now } else { until };
    if start + u64::from(gap) > now + SECOND {
        return false;
    }
    let until = start + u64::from(gap) * u64::from(count);
    // The cell that was further ahead belongs to somebody else too.
    if one < until {
        cells.write(first, until);
    }
    if other < until {
        cells.write(second, until);
    }
    true
}

#[cfg(test)]
mod tests {
    use std::cell::RefCell;

    use super::{CELLS, Cells, ROWS, SECOND, admits, admits_merged, gap};
    use crate::hash::mix;

    struct Sketch(RefCell<Vec<u64>>);

    impl Cells for Sketch {
        fn read(&self, cell: u32) -> u64 {
            self.0.borrow()[cell as usize]
        }
        fn write(&self, cell: u32, until: u64) {
            self.0.borrow_mut()[cell as usize] = until;
        }
    }

    fn sketch() -> Sketch {
        Sketch(RefCell::new(vec![0; (CELLS * ROWS) as usize]))
    }

    /// How many of `tries` are admitted, spread evenly over some seconds.
    fn admitted(cells: &Sketch, source: u64, rate: u32, tries: u64, seconds: u64) -> u64 {
        let times = (0..tries).map(|number| 10 * SECOND + seconds * SECOND * number / tries);
        times.filter(|now| admits(cells, source, gap(Some(rate)), *now)).count() as u64
    }

    #[test]
    fn a_source_gets_its_rate_and_one_second_ahead() {
        let count = admitted(&sketch(), mix(1), 100, 50_000, 9);
        assert!((990..=1001).contains(&count), "{count}");
        assert_eq!(admitted(&sketch(), mix(1), 100, 900, 9), 900);
    }

    #[test]
    fn merged_packets_count_individually_even_if_they_exceed_the_burst() {
        let cells = sketch();
        let at = |now| admits_merged(&cells, mix(1), gap(Some(10)), 40, now);
        assert_eq!([10, 10, 13, 14].map(|seconds| at(seconds * SECOND)), [true, false, false, true]);
    }

    #[test]
    fn a_second_of_silence_restores_everything() {
        let cells = sketch();
        let at = |now| (0..200).filter(|_| admits(&cells, mix(1), gap(Some(50)), now)).count();
        assert_eq!([at(10 * SECOND), at(10 * SECOND), at(11 * SECOND), at(11 * SECOND + SECOND / 2)], [50, 0, 50, 25]);
    }

    #[test]
    fn floods_from_many_sources_hardly_touch_another() {
        let cells = sketch();
        for source in 0..2000 {
            admitted(&cells, mix(source), 100, 300, 1);
        }
        let refused =
            (10_000..20_000).filter(|source| !admits(&cells, mix(*source), gap(Some(100)), 11 * SECOND)).count();
        // Both cells of a source are somebody's in one of a thousand cases.
        assert!(refused <= 30, "{refused} of 10000");
    }
}
