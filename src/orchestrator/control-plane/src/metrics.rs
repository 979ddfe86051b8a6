//! Counters, gauges and histograms of the control plane, in the Prometheus text format.
//!
//! Each member has one [`Metrics`]. A [`Family`] is declared next to the code that records it.
//! Invariant: a family has at most [`SERIES_MAX`] series plus one overflow series, whatever label
//! values clients cause.

use std::{
    collections::BTreeMap,
    sync::{
        Arc,
        atomic::{AtomicI64, AtomicU64, Ordering::Relaxed},
    },
    time::Duration,
};

use parking_lot::RwLock;
use tripod_common::prometheus;

/// Maximum number of label combinations per family. Further ones are recorded as `other`.
pub(crate) const SERIES_MAX: usize = 2000;
/// Upper bounds of the histogram buckets, in seconds.
pub(crate) const LATENCY_BUCKETS: [f64; 14] =
    [0.001, 0.005, 0.025, 0.05, 0.1, 0.2, 0.4, 1.0, 2.0, 4.0, 8.0, 15.0, 30.0, 60.0];

/// The name, description and `N` label names of a metric.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Family<const N: usize> {
    name: &'static str,
    help: &'static str,
    labels: [&'static str; N],
}

impl<const N: usize> Family<N> {
    /// Declares a metric. `help` is a single line.
    #[must_use]
    pub(crate) const fn new(
        name: &'static str,
        help: &'static str,
        labels: [&'static str; N],
    ) -> Self {
        Self { name, help, labels }
    }

    /// Formats the label pairs, such as `code="200",verb="GET"`.
    fn label_text(&self, values: [&str; N]) -> String {
        prometheus::labels(self.labels.into_iter().zip(values))
    }
}

/// A value that only increases.
#[derive(Clone, Debug, Default)]
pub(crate) struct Counter(Arc<AtomicU64>);

impl Counter {
    /// Adds one.
    pub(crate) fn inc(&self) {
        self.add(1);
    }

    /// Adds `amount`.
    pub(crate) fn add(&self, amount: u64) {
        self.0.fetch_add(amount, Relaxed);
    }

    /// Returns the current value.
    #[must_use]
    pub(crate) fn get(&self) -> u64 {
        self.0.load(Relaxed)
    }
}

/// A value that increases and decreases.
#[derive(Clone, Debug, Default)]
pub(crate) struct Gauge(Arc<AtomicI64>);

impl Gauge {
    /// Replaces the value.
    pub(crate) fn set(&self, value: i64) {
        self.0.store(value, Relaxed);
    }

    /// Adds `amount`, which may be negative.
    pub(crate) fn add(&self, amount: i64) {
        self.0.fetch_add(amount, Relaxed);
    }

    /// Returns the current value.
    #[must_use]
    pub(crate) fn get(&self) -> i64 {
        self.0.load(Relaxed)
    }
}

/// A distribution of durations over [`LATENCY_BUCKETS`].
#[derive(Clone, Debug, Default)]
pub(crate) struct Histogram(Arc<Buckets>);

#[derive(Debug, Default)]
struct Buckets {
    /// Not cumulative. The last bucket has no upper bound.
    counts: [AtomicU64; LATENCY_BUCKETS.len() + 1],
    sum_us: AtomicU64,
}

impl Histogram {
    /// Records one duration.
    pub(crate) fn observe(&self, duration: Duration) {
        let bucket = LATENCY_BUCKETS.partition_point(|bound| *bound < duration.as_secs_f64());
        self.0.counts[bucket].fetch_add(1, Relaxed);
        self.0.sum_us.fetch_add(u64::try_from(duration.as_micros()).unwrap_or(0), Relaxed);
    }
}

/// One time series, or the several of a histogram.
trait Series: Clone + Default {
    const TYPE: &str;
    fn render(&self, name: &str, labels: &str, out: &mut String);
}

impl Series for Counter {
    const TYPE: &str = "counter";

    fn render(&self, name: &str, labels: &str, out: &mut String) {
        prometheus::sample(out, name, labels, self.get());
    }
}

impl Series for Gauge {
    const TYPE: &str = "gauge";

    fn render(&self, name: &str, labels: &str, out: &mut String) {
        prometheus::sample(out, name, labels, self.get());
    }
}

impl Series for Histogram {
    const TYPE: &str = "histogram";

    fn render(&self, name: &str, labels: &str, out: &mut String) {
        let bounds = LATENCY_BUCKETS.into_iter().chain([f64::INFINITY]);
        let buckets = bounds.zip(self.0.counts.iter().map(|count| count.load(Relaxed)));
        let sum = Duration::from_micros(self.0.sum_us.load(Relaxed));
        prometheus::histogram(out, name, labels, buckets, sum.as_secs_f64());
    }
}

/// The help text and the series of a family, by label text.
type FamilySeries<S> = (&'static str, BTreeMap<String, S>);

/// All families of one type, by name.
#[derive(Debug, Default)]
struct Families<S>(RwLock<BTreeMap<&'static str, FamilySeries<S>>>);

impl<S: Series> Families<S> {
    fn get<const N: usize>(&self, family: &Family<N>, values: [&str; N]) -> S {
        let mut labels = family.label_text(values);
        if let Some(found) = self.0.read().get(family.name).and_then(|(_, all)| all.get(&labels)) {
            return found.clone();
        }
        let mut families = self.0.write();
        let (_, all) = families.entry(family.name).or_insert((family.help, BTreeMap::new()));
        if all.len() >= SERIES_MAX {
            labels = family.label_text(["other"; N]);
        }
        all.entry(labels).or_default().clone()
    }

    fn render(&self, out: &mut String) {
        for (name, (help, all)) in self.0.read().iter() {
            prometheus::family(out, name, S::TYPE, help);
            for (labels, series) in all {
                series.render(name, labels, out);
            }
        }
    }
}

/// The metrics of one member. A lookup takes a lock and formats the labels; the returned handles
/// take no lock, so hot paths should keep them.
#[derive(Debug, Default)]
pub(crate) struct Metrics {
    counters: Families<Counter>,
    gauges: Families<Gauge>,
    histograms: Families<Histogram>,
}

impl Metrics {
    /// Returns the counter with the given label values, creating it if necessary.
    #[must_use]
    pub(crate) fn counter<const N: usize>(&self, family: &Family<N>, labels: [&str; N]) -> Counter {
        self.counters.get(family, labels)
    }

    /// Returns the gauge with the given label values, creating it if necessary.
    #[must_use]
    pub(crate) fn gauge<const N: usize>(&self, family: &Family<N>, labels: [&str; N]) -> Gauge {
        self.gauges.get(family, labels)
    }

    /// Returns the histogram with the given label values, creating it if necessary.
    #[must_use]
    pub(crate) fn histogram<const N: usize>(
        &self,
        family: &Family<N>,
        labels: [&str; N],
    ) -> Histogram {
        self.histograms.get(family, labels)
    }

    /// Returns all series in the Prometheus text format, version 0.0.4.
    #[must_use]
    pub(crate) fn render(&self) -> String {
        let mut out = String::new();
        self.counters.render(&mut out);
        self.gauges.render(&mut out);
        self.histograms.render(&mut out);
        out
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const REQUESTS: Family<1> = Family::new("requests_total", "Requests.", ["name"]);

    #[test]
    fn renders_the_prometheus_text_format() {
        let metrics = Metrics::default();
        metrics.counter(&REQUESTS, ["a\"\n"]).add(2);
        metrics.gauge(&Family::new("depth", "Depth.", []), []).set(-1);
        let latency = metrics.histogram(&Family::new("wait", "Wait.", ["name"]), ["a"]);
        latency.observe(Duration::from_millis(5));
        latency.observe(Duration::from_secs(100));
        let text = metrics.render();
        for line in [
            "# TYPE requests_total counter",
            r#"requests_total{name="a\"\n"} 2"#,
            "depth -1",
            r#"wait_bucket{name="a",le="0.001"} 0"#,
            r#"wait_bucket{name="a",le="0.005"} 1"#,
            r#"wait_bucket{name="a",le="+Inf"} 2"#,
            r#"wait_sum{name="a"} 100.005"#,
            r#"wait_count{name="a"} 2"#,
        ] {
            assert!(text.lines().any(|actual| actual == line), "{line} is missing in\n{text}");
        }
    }

    #[test]
    fn excess_label_values_share_one_series() {
        let metrics = Metrics::default();
        for number in 0..SERIES_MAX + 10 {
            metrics.counter(&REQUESTS, [&number.to_string()]).inc();
        }
        assert_eq!(metrics.counter(&REQUESTS, ["other"]).get(), 10);
        assert_eq!(metrics.render().lines().count(), 2 + SERIES_MAX + 1);
    }
}
