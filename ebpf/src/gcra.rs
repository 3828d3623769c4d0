//! Per-source rate limits, using the generic cell rate algorithm (GCRA).
//!
//! Sources are not stored individually. As in a count-min sketch, the hash of a source selects one cell in each of two
//! rows, and a cell holds the time until which the earlier packets have used up the allowance. Sources that share a
//! cell in one row rarely share the other, so a source is over its limit only if both cells indicate it. The cost does
//! not depend on the number of sources, and a flood of spoofed sources evicts no other source.
//!
//! A source that has been idle may send a burst of one second's allowance.

/// The number of cells in each row.
pub const CELLS: u32 = 65_536;
pub const ROWS: u32 = 2;

/// One second in nanoseconds.
const SECOND: u64 = 1_000_000_000;

/// The storage of the cells. If two processors write a cell at the same time, one packet is not counted, which is
/// harmless.
pub trait Cells {
    fn read(&self, cell: u32) -> u64;
    fn write(&self, cell: u32, until: u64);
}

/// Nanoseconds between two packets at a rate per second; 0 for no limit.
pub fn interval(per_second: Option<u32>) -> u32 {
    // A rate above one packet per nanosecond results in 0, which disables the limit.
    per_second.map_or(0, |rate| (SECOND / u64::from(rate.max(1))) as u32)
}

/// Whether a packet is within the limit. An admitted packet is counted.
#[inline(always)]
pub fn admits(cells: &impl Cells, source: u64, interval: u32, now: u64) -> bool {
    admits_merged(cells, source, interval, 1, now)
}

/// The same for packets that the kernel merged into one; `count` is at least 1. They cannot be separated, so all are
/// admitted if the first is within the limit, and the source then waits for correspondingly longer.
#[inline(always)]
pub fn admits_merged(cells: &impl Cells, source: u64, interval: u32, count: u32, now: u64) -> bool {
    let first_cell = source as u32 % CELLS;
    let second_cell = CELLS + (source >> 32) as u32 % CELLS;
    let first_until = cells.read(first_cell);
    let second_until = cells.read(second_cell);

    let until = if first_until < second_until { first_until } else { second_until };
    let start = if until < now { now } else { until };
    if start + u64::from(interval) > now + SECOND {
        return false;
    }

    let until = start + u64::from(interval) * u64::from(count);
    // A cell with a later time is shared with another source, and must keep that time.
    if first_until < until {
        cells.write(first_cell, until);
    }
    if second_until < until {
        cells.write(second_cell, until);
    }
    true
}

#[cfg(test)]
mod tests {
    use std::cell::RefCell;

    use super::{CELLS, Cells, ROWS, SECOND, admits, admits_merged, interval};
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

    /// How many of `tries` packets are admitted when they are spread evenly over `seconds`.
    fn admitted(cells: &Sketch, source: u64, rate: u32, tries: u64, seconds: u64) -> u64 {
        let times = (0..tries).map(|number| 10 * SECOND + seconds * SECOND * number / tries);
        times.filter(|now| admits(cells, source, interval(Some(rate)), *now)).count() as u64
    }

    #[test]
    fn a_source_gets_its_rate_and_a_burst_of_one_second() {
        let count = admitted(&sketch(), mix(1), 100, 50_000, 9);
        assert!((990..=1001).contains(&count), "{count}");
        assert_eq!(admitted(&sketch(), mix(1), 100, 900, 9), 900);
    }

    #[test]
    fn merged_packets_count_individually_even_if_they_exceed_the_burst() {
        let cells = sketch();
        let admitted_at = |now| admits_merged(&cells, mix(1), interval(Some(10)), 40, now);
        assert_eq!([10, 10, 13, 14].map(|seconds| admitted_at(seconds * SECOND)), [true, false, false, true]);
    }

    #[test]
    fn one_idle_second_restores_the_full_burst() {
        let cells = sketch();
        let admitted_at = |now| (0..200).filter(|_| admits(&cells, mix(1), interval(Some(50)), now)).count();
        assert_eq!(
            [
                admitted_at(10 * SECOND),
                admitted_at(10 * SECOND),
                admitted_at(11 * SECOND),
                admitted_at(11 * SECOND + SECOND / 2)
            ],
            [50, 0, 50, 25]
        );
    }

    #[test]
    fn floods_from_many_sources_rarely_limit_another_source() {
        let cells = sketch();
        for source in 0..2000 {
            admitted(&cells, mix(source), 100, 300, 1);
        }
        let refused =
            (10_000..20_000).filter(|source| !admits(&cells, mix(*source), interval(Some(100)), 11 * SECOND)).count();
        // A source shares both of its cells with flooding sources in about one of a thousand cases.
        assert!(refused <= 30, "{refused} of 10000");
    }
}
