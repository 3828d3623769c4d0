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
    type Cell<'a>: Cell
    where
        Self: 'a;

    /// `None` only for an index outside the rows.
    fn cell(&self, index: u32) -> Option<Self::Cell<'_>>;
}

/// A reference to one cell, so that reading and writing it takes one lookup.
pub trait Cell {
    fn read(&self) -> u64;
    fn write(&self, until: u64);
}

/// Cells in the memory of one thread.
impl Cells for [core::cell::Cell<u64>] {
    type Cell<'a> = &'a core::cell::Cell<u64>;

    #[inline(always)]
    fn cell(&self, index: u32) -> Option<Self::Cell<'_>> {
        self.get(index as usize)
    }
}

impl Cell for &core::cell::Cell<u64> {
    #[inline(always)]
    fn read(&self) -> u64 {
        self.get()
    }

    #[inline(always)]
    fn write(&self, until: u64) {
        self.set(until);
    }
}

/// Nanoseconds between two packets at a rate per second; 0 for no limit.
pub fn interval(per_second: Option<u32>) -> u32 {
    // A rate above one packet per nanosecond results in 0, which disables the limit.
    per_second.map_or(0, |rate| (SECOND / u64::from(rate.max(1))) as u32)
}

/// The cell in each row for the hash of a source.
#[inline(always)]
pub fn indices(source: u64) -> [u32; 2] {
    [source as u32 % CELLS, CELLS + (source >> 32) as u32 % CELLS]
}

/// Whether a packet is within the limit. An admitted packet is counted.
#[inline(always)]
pub fn admits(cells: &(impl Cells + ?Sized), source: u64, interval: u32, now: u64) -> bool {
    admits_merged(cells, source, interval, 1, now)
}

/// The same for packets that the kernel merged into one; `count` is at least 1. They cannot be separated, so all are
/// admitted if the first is within the limit, and the source then waits for correspondingly longer.
#[inline(always)]
pub fn admits_merged(cells: &(impl Cells + ?Sized), source: u64, interval: u32, count: u32, now: u64) -> bool {
    let [first, second] = indices(source);
    let (Some(first), Some(second)) = (cells.cell(first), cells.cell(second)) else { return true };
    let first_until = first.read();
    let second_until = second.read();

    let until = if first_until < second_until { first_until } else { second_until };
    let start = if until < now { now } else { until };
    if start + u64::from(interval) > now + SECOND {
        return false;
    }

    let until = start + u64::from(interval) * u64::from(count);
    // A cell with a later time is shared with another source, and must keep that time.
    if first_until < until {
        first.write(until);
    }
    if second_until < until {
        second.write(until);
    }
    true
}

#[cfg(test)]
mod tests {
    use std::cell::Cell;

    use super::{CELLS, ROWS, SECOND, admits, admits_merged, interval};
    use crate::hash::mix;

    fn sketch() -> &'static [Cell<u64>] {
        vec![Cell::new(0); (CELLS * ROWS) as usize].leak()
    }

    /// How many of `tries` packets are admitted when they are spread evenly over `seconds`.
    fn admitted(cells: &[Cell<u64>], source: u64, rate: u32, tries: u64, seconds: u64) -> u64 {
        let times = (0..tries).map(|number| 10 * SECOND + seconds * SECOND * number / tries);
        times.filter(|now| admits(cells, source, interval(Some(rate)), *now)).count() as u64
    }

    #[test]
    fn a_source_gets_its_rate_and_a_burst_of_one_second() {
        let count = admitted(sketch(), mix(1), 100, 50_000, 9);
        assert!((990..=1001).contains(&count), "{count}");
        assert_eq!(admitted(sketch(), mix(1), 100, 900, 9), 900);
    }

    #[test]
    fn merged_packets_count_individually_even_if_they_exceed_the_burst() {
        let cells = sketch();
        let admitted_at = |now| admits_merged(cells, mix(1), interval(Some(10)), 40, now);
        assert_eq!([10, 10, 13, 14].map(|seconds| admitted_at(seconds * SECOND)), [true, false, false, true]);
    }

    #[test]
    fn one_idle_second_restores_the_full_burst() {
        let cells = sketch();
        let admitted_at = |now| (0..200).filter(|_| admits(cells, mix(1), interval(Some(50)), now)).count();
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
            admitted(cells, mix(source), 100, 300, 1);
        }
        let refused =
            (10_000..20_000).filter(|source| !admits(cells, mix(*source), interval(Some(100)), 11 * SECOND)).count();
        // A source shares both of its cells with flooding sources in about one of a thousand cases.
        assert!(refused <= 30, "{refused} of 10000");
    }
}
