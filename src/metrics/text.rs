//! Writes a member's metrics, with the histograms of Raft, as Prometheus text.

use std::fmt::Display;

use tripod_common::prometheus;
pub(crate) use tripod_common::prometheus::CONTENT_TYPE;
use tripod_raft::Distribution;

/// Labels of a sample.
pub(super) type Labels<'a> = &'a [(&'a str, &'a str)];

/// Builds a metrics document.
#[derive(Debug, Default)]
pub(super) struct TextEncoder(String);

/// A family whose samples are being written.
pub(super) struct Family<'a> {
    out: &'a mut String,
    name: &'static str,
}

impl TextEncoder {
    /// Starts a family. `kind` is `counter`, `gauge` or `histogram`.
    pub(super) fn family(&mut self, name: &'static str, kind: &str, help: &str) -> Family<'_> {
        prometheus::family(&mut self.0, name, kind, help);
        Family { out: &mut self.0, name }
    }

    /// Writes an unlabeled counter.
    pub(super) fn counter(&mut self, name: &'static str, help: &str, value: impl Display) {
        self.family(name, "counter", help).sample(&[], value);
    }

    /// Writes an unlabeled gauge.
    pub(super) fn gauge(&mut self, name: &'static str, help: &str, value: impl Display) {
        self.family(name, "gauge", help).sample(&[], value);
    }

    /// Writes an unlabeled histogram, converting nanoseconds to seconds. Buckets below `first_ns`
    /// are merged into the first reported one.
    pub(super) fn seconds(
        &mut self,
        name: &'static str,
        help: &str,
        distribution: &Distribution,
        first_ns: u64,
    ) {
        self.family(name, "histogram", help).histogram(&[], distribution, NANOS_PER_SEC, first_ns);
    }

    /// Returns the document.
    pub(super) fn finish(self) -> String {
        self.0
    }
}

pub(super) const NANOS_PER_SEC: f64 = 1e9;

impl Family<'_> {
    /// Writes one sample.
    pub(super) fn sample(&mut self, labels: Labels<'_>, value: impl Display) {
        prometheus::sample(self.out, self.name, &prometheus::labels(labels.iter().copied()), value);
    }

    /// Writes the samples of one histogram; bounds and sum are divided by `unit`.
    #[expect(clippy::cast_precision_loss, reason = "metrics are floats")]
    pub(super) fn histogram(
        &mut self,
        labels: Labels<'_>,
        distribution: &Distribution,
        unit: f64,
        first: u64,
    ) {
        let mut merged = 0;
        let mut buckets = Vec::new();
        for &(bound, count) in &distribution.buckets {
            merged += count;
            if bound >= first {
                buckets.push((bound as f64 / unit, std::mem::take(&mut merged)));
            }
        }
        buckets.push((f64::INFINITY, merged + distribution.overflow));
        let labels = prometheus::labels(labels.iter().copied());
        prometheus::histogram(
            self.out,
            self.name,
            &labels,
            buckets,
            distribution.sum as f64 / unit,
        );
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn writes_metadata_and_escapes_labels() {
        let mut text = TextEncoder::default();
        let mut family = text.family("a_total", "counter", "one\ntwo \\");
        family.sample(&[], 1);
        family.sample(&[("x", "a\"b\\c\nd"), ("y", "")], 2.5);
        assert_eq!(
            text.finish(),
            "# HELP a_total one\\ntwo \\\\\n# TYPE a_total counter\na_total 1\n\
             a_total{x=\"a\\\"b\\\\c\\nd\",y=\"\"} 2.5\n"
        );
    }

    #[test]
    fn writes_cumulative_buckets_from_first_bound() {
        let distribution = Distribution {
            buckets: vec![(500_000, 1), (1_000_000, 2), (2_000_000, 0)],
            overflow: 4,
            sum: 1_500_000_000,
        };
        let mut text = TextEncoder::default();
        text.seconds("s", "h", &distribution, 1_000_000);
        assert_eq!(
            text.finish(),
            "# HELP s h\n# TYPE s histogram\ns_bucket{le=\"0.001\"} 3\ns_bucket{le=\"0.002\"} 3\n\
             s_bucket{le=\"+Inf\"} 7\ns_sum 1.5\ns_count 7\n"
        );
    }
}
