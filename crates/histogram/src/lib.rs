//! The histogram that openraft uses for its runtime statistics.
//!
//! openraft depends on `base2histogram`, whose published version keeps 26 MB of lookup tables in memory. This crate
//! replaces it, provides only the API that openraft calls, and computes bucket indexes with shifts. Remove it when
//! openraft no longer builds those tables.
//!
//! Values below 16 are counted exactly. Each higher power of two is divided into eight buckets, and a percentile is the
//! midpoint of its bucket, so its error is at most 1/16. A histogram holds at most 4 KB of counters.

use std::fmt;
use std::marker::PhantomData;
use std::ops::RangeInclusive;

/// Bits after the leading one of a value that select its bucket.
const PRECISION_BITS: u32 = 3;
/// Length of the longest bar in a chart.
const BAR_CHARS_MAX: u128 = 40;

/// A distribution of `u64` samples. The type parameter is unused; openraft writes `Histogram::<()>`.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Histogram<T = ()> {
    /// Samples per bucket, up to the highest bucket that has any.
    counts: Vec<u64>,
    unused: PhantomData<T>,
}

/// The sample count and percentiles of a histogram. `p99_9` is the 99.9th percentile. All are 0 without samples.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct PercentileStats {
    pub samples: u64,
    pub p0_1: u64,
    pub p1: u64,
    pub p5: u64,
    pub p10: u64,
    pub p50: u64,
    pub p90: u64,
    pub p99: u64,
    pub p99_9: u64,
}

/// Named histograms, for display as bar charts with a common scale.
#[derive(Debug, Clone, Default)]
pub struct AsciiChart {
    series: Vec<(String, Histogram)>,
}

impl<T> Histogram<T> {
    /// Creates an empty histogram without allocating.
    pub fn new() -> Self {
        Histogram { counts: Vec::new(), unused: PhantomData }
    }

    /// Adds one sample.
    pub fn record(&mut self, value: u64) {
        self.record_n(value, 1);
    }

    /// Adds `count` samples of the same value.
    pub fn record_n(&mut self, value: u64, count: u64) {
        if count == 0 {
            return;
        }
        let bucket = bucket_of(value);
        if bucket >= self.counts.len() {
            self.counts.resize(bucket + 1, 0);
        }
        self.counts[bucket] = self.counts[bucket].saturating_add(count);
    }

    /// Computes the percentiles by the nearest-rank method.
    pub fn percentile_stats(&self) -> PercentileStats {
        let total: u128 = self.counts.iter().copied().map(u128::from).sum();
        let [p0_1, p1, p5, p10, p50, p90, p99, p99_9] =
            [1_u128, 10, 50, 100, 500, 900, 990, 999].map(|permille| self.value_at((total * permille).div_ceil(1000)));
        PercentileStats { samples: u64::try_from(total).unwrap_or(u64::MAX), p0_1, p1, p5, p10, p50, p90, p99, p99_9 }
    }

    /// Estimates the sample with this rank. The smallest sample has rank 1.
    fn value_at(&self, rank: u128) -> u64 {
        let mut seen = 0_u128;
        for (bucket, count) in self.counts.iter().enumerate() {
            seen += u128::from(*count);
            if seen >= rank {
                let (low, high) = range_of(bucket).into_inner();
                return low.midpoint(high);
            }
        }
        0
    }
}

impl fmt::Display for PercentileStats {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let PercentileStats { samples, p0_1, p1, p5, p10, p50, p90, p99, p99_9 } = self;
        write!(f, "(n={samples} p0.1={p0_1} p1={p1} p5={p5} p10={p10} p50={p50} p90={p90} p99={p99} p99.9={p99_9})")
    }
}

impl AsciiChart {
    /// Creates a chart without series.
    pub fn new() -> Self {
        Self::default()
    }

    /// Appends a series.
    pub fn add(mut self, name: &str, histogram: Histogram) -> Self {
        self.series.push((name.to_owned(), histogram));
        self
    }

    /// Renders each series as its name, followed by one bar for each bucket that has samples.
    pub fn detailed(&self) -> String {
        let largest = self.series.iter().flat_map(|(_, histogram)| &histogram.counts).copied().max().unwrap_or(1);
        let mut text = String::new();
        for (name, histogram) in &self.series {
            text.push_str(name);
            text.push('\n');
            for (bucket, count) in histogram.counts.iter().copied().enumerate().filter(|(_, count)| *count > 0) {
                let (low, high) = range_of(bucket).into_inner();
                let bar = "#".repeat((u128::from(count) * BAR_CHARS_MAX).div_ceil(u128::from(largest)) as usize);
                text.push_str(&format!("  {low}..={high} {bar} {count}\n"));
            }
        }

        text
    }
}

/// Drops all but the four most significant bits of the value. Each dropped bit advances the index by eight buckets.
fn bucket_of(value: u64) -> usize {
    let dropped = (value | 1).ilog2().saturating_sub(PRECISION_BITS);
    ((dropped as usize) << PRECISION_BITS) + (value >> dropped) as usize
}

/// The inverse of [`bucket_of`].
fn range_of(bucket: usize) -> RangeInclusive<u64> {
    let dropped = (bucket >> PRECISION_BITS).saturating_sub(1);
    let low = ((bucket - (dropped << PRECISION_BITS)) as u64) << dropped;
    let dropped_bits = (1_u64 << dropped) - 1;
    low..=(low | dropped_bits)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn histogram(values: impl IntoIterator<Item = u64>) -> Histogram {
        let mut histogram = Histogram::<()>::new();
        for value in values {
            histogram.record(value);
        }
        histogram
    }

    #[test]
    fn buckets_cover_every_value_exactly_once_in_4_kb() {
        let last = bucket_of(u64::MAX);
        assert!((last + 1) * size_of::<u64>() <= 4096);
        let mut next = Some(0_u64);
        for bucket in 0..=last {
            let (low, high) = range_of(bucket).into_inner();
            assert_eq!(Some(low), next);
            assert_eq!((bucket_of(low), bucket_of(high)), (bucket, bucket));
            next = high.checked_add(1);
        }

        assert_eq!(next, None);
    }

    #[test]
    fn small_values_are_exact() {
        let stats = histogram(1..=10).percentile_stats();
        assert_eq!(stats.to_string(), "(n=10 p0.1=1 p1=1 p5=1 p10=1 p50=5 p90=9 p99=10 p99.9=10)");
    }

    #[test]
    fn percentiles_are_within_a_sixteenth_of_the_exact_value() {
        let stats = histogram(1..=100_000).percentile_stats();
        for (estimate, exact) in [(stats.p0_1, 100), (stats.p5, 5_000), (stats.p50, 50_000), (stats.p99_9, 99_900)] {
            assert!(estimate.abs_diff(exact) <= exact / 16, "{estimate} for {exact}");
        }
    }

    #[test]
    fn a_count_of_zero_leaves_the_histogram_empty() {
        let mut empty = Histogram::<()>::new();
        empty.record_n(500, 0);
        assert_eq!(empty, Histogram::<()>::new());
        assert_eq!((empty.percentile_stats().samples, empty.percentile_stats().p99), (0, 0));
    }

    #[test]
    fn counts_saturate() {
        let mut full = histogram([3, u64::MAX]);
        full.record_n(3, u64::MAX);
        assert_eq!((full.percentile_stats().samples, full.percentile_stats().p99_9), (u64::MAX, 3));
    }

    #[test]
    fn all_series_of_a_chart_have_the_same_scale() {
        let chart = AsciiChart::new().add("append", histogram([2; 20])).add("apply", histogram([100]));
        assert_eq!(chart.detailed(), format!("append\n  2..=2 {} 20\napply\n  96..=103 ## 1\n", "#".repeat(40)));
    }
}
