//! A drop-in replacement for the `base2histogram` crate, without its lookup tables.
//!
//! openraft records batch sizes in about twenty histograms that Tripod never exposes. On first use,
//! the published crate builds lookup tables for sixteen resolutions: 27 MB of resident memory, of
//! which 2 KB are used. The workspace patches in this crate, which provides only the API that
//! openraft needs without its `runtime-stats` feature.
//!
//! Invariants:
//! - a histogram covers all of `u64`, with four buckets per power of two;
//! - an empty histogram does not allocate.

use std::{fmt, marker::PhantomData};

/// Number of leading significant bits that select a value's bucket.
const WIDTH: u32 = 3;
/// Buckets per power of two.
const GROUP: usize = 1 << (WIDTH - 1);
/// Total number of buckets.
const BUCKETS: usize = GROUP * (u64::BITS + 2 - WIDTH) as usize;

/// A histogram with logarithmic buckets.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Histogram<T = ()> {
    /// Empty until the first value is recorded.
    counts: Vec<u64>,
    total: u64,
    slots: PhantomData<T>,
}

impl<T> Default for Histogram<T> {
    fn default() -> Self {
        Self::new()
    }
}

impl<T> Histogram<T> {
    /// Creates an empty histogram.
    #[must_use]
    pub fn new() -> Self {
        Self { counts: Vec::new(), total: 0, slots: PhantomData }
    }

    /// Records a value.
    pub fn record(&mut self, value: u64) {
        self.record_n(value, 1);
    }

    /// Records a value `times` times.
    pub fn record_n(&mut self, value: u64, times: u64) {
        if self.counts.is_empty() {
            self.counts = vec![0; BUCKETS];
        }
        if let Some(count) = self.counts.get_mut(bucket(value)) {
            *count = count.saturating_add(times);
            self.total = self.total.saturating_add(times);
        }
    }

    /// Returns the number of recorded values.
    #[must_use]
    pub fn total(&self) -> u64 {
        self.total
    }

    /// Returns the lower bound of the bucket that contains `quantile` (0 to 1), or 0 if the
    /// histogram is empty.
    #[must_use]
    #[expect(
        clippy::cast_precision_loss,
        clippy::cast_possible_truncation,
        clippy::cast_sign_loss,
        reason = "a rank in a histogram need not be exact, and is between 0 and the total"
    )]
    pub fn percentile(&self, quantile: f64) -> u64 {
        let rank = (self.total as f64 * quantile.clamp(0.0, 1.0)).ceil().max(1.0) as u64;
        let mut seen = 0;
        let reached = self.counts.iter().position(|count| {
            seen += count;
            seen >= rank
        });
        reached.map_or(0, lower_bound)
    }

    /// Returns the common percentiles.
    #[must_use]
    pub fn percentile_stats(&self) -> PercentileStats {
        PercentileStats {
            samples: self.total,
            p0_1: self.percentile(0.001),
            p1: self.percentile(0.01),
            p5: self.percentile(0.05),
            p10: self.percentile(0.1),
            p50: self.percentile(0.5),
            p90: self.percentile(0.9),
            p99: self.percentile(0.99),
            p99_9: self.percentile(0.999),
        }
    }
}

/// Percentile summary of a histogram.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct PercentileStats {
    /// Number of recorded values.
    pub samples: u64,
    /// 0.1th percentile.
    pub p0_1: u64,
    /// 1st percentile.
    pub p1: u64,
    /// 5th percentile.
    pub p5: u64,
    /// 10th percentile.
    pub p10: u64,
    /// Median.
    pub p50: u64,
    /// 90th percentile.
    pub p90: u64,
    /// 99th percentile.
    pub p99: u64,
    /// 99.9th percentile.
    pub p99_9: u64,
}

impl fmt::Display for PercentileStats {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Self { samples, p0_1, p1, p5, p10, p50, p90, p99, p99_9 } = self;
        write!(
            f,
            "{samples} values: p0.1={p0_1} p1={p1} p5={p5} p10={p10} p50={p50} p90={p90} \
             p99={p99} p99.9={p99_9}"
        )
    }
}

/// A set of named histograms that are displayed together.
#[derive(Clone, Debug, Default)]
pub struct AsciiChart {
    rows: Vec<(String, Histogram)>,
}

impl AsciiChart {
    /// Creates an empty chart.
    #[must_use]
    pub fn new() -> Self {
        Self::default()
    }

    /// Adds a row.
    #[must_use]
    pub fn add(mut self, name: impl Into<String>, histogram: Histogram) -> Self {
        self.rows.push((name.into(), histogram));
        self
    }
}

impl fmt::Display for AsciiChart {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        for (name, histogram) in &self.rows {
            writeln!(f, "{name}: {}", histogram.percentile_stats())?;
        }
        Ok(())
    }
}

/// Returns the bucket index of `value`.
fn bucket(value: u64) -> usize {
    let group = (u64::BITS - value.leading_zeros()).saturating_sub(WIDTH);
    // The leading bits are always less than `2 * GROUP`.
    let leading = usize::try_from(value >> group).unwrap_or_default();
    group as usize * GROUP + leading
}

/// Returns the smallest value in `bucket`.
fn lower_bound(bucket: usize) -> u64 {
    let group = (bucket / GROUP).saturating_sub(1);
    ((bucket - group * GROUP) as u64) << group
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn values_lie_within_their_bucket_bounds() {
        let powers = (0..u64::BITS).map(|power| 1_u64 << power);
        let near = powers.flat_map(|power| [power - 1, power, power + power / 2, power | 1]);
        for value in near.chain(0..5000).chain([u64::MAX]) {
            let index = bucket(value);
            assert!(index < BUCKETS && lower_bound(index) <= value, "{value} in {index}");
            assert!(index + 1 == BUCKETS || value < lower_bound(index + 1), "{value} in {index}");
        }
    }

    #[test]
    fn percentiles_are_accurate_to_25_percent() {
        let mut histogram = Histogram::<()>::new();
        assert_eq!((histogram.percentile(0.5), histogram.total()), (0, 0));
        let values: Vec<u64> = (1..=1000).map(|value| value * value).collect();
        values.iter().for_each(|&value| histogram.record(value));
        let stats = histogram.percentile_stats();
        assert_eq!(stats.samples, 1000);
        for (estimate, rank) in [(stats.p1, 10), (stats.p50, 500), (stats.p99, 990)] {
            let exact = values[rank - 1];
            assert!(estimate <= exact && exact - estimate <= exact / 4, "{estimate} for {exact}");
        }
    }

    #[test]
    fn empty_histogram_does_not_allocate() {
        let histogram = Histogram::<()>::new();
        assert_eq!(histogram.clone().counts.capacity(), 0);
        let chart = AsciiChart::new().add("batch", histogram).to_string();
        assert!(chart.contains("batch: 0 values"));
    }
}
