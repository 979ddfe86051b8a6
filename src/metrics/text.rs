//! The Prometheus text format, version 0.0.4.
//!
//! Source: <https://prometheus.io/docs/instrumenting/exposition_formats/>.

use std::fmt::{Display, Write as _};

use tripod_raft::Distribution;

/// Content type of the format.
pub const CONTENT_TYPE: &str = "text/plain; version=0.0.4; charset=utf-8";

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
        let help = help.replace('\\', "\\\\").replace('\n', "\\n");
        put(&mut self.0, format_args!("# HELP {name} {help}\n# TYPE {name} {kind}\n"));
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

/// Writing to a string does not fail.
fn put(out: &mut String, text: std::fmt::Arguments<'_>) {
    let _ = out.write_fmt(text);
}

impl Family<'_> {
    /// Writes one sample.
    pub(super) fn sample(&mut self, labels: Labels<'_>, value: impl Display) {
        self.line("", labels, None, &value);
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
        let mut count = 0;
        for (bound, bucket_count) in &distribution.buckets {
            count += bucket_count;
            if *bound >= first {
                let bound = (*bound as f64 / unit).to_string();
                self.line("_bucket", labels, Some(&bound), &count);
            }
        }
        count += distribution.overflow;
        self.line("_bucket", labels, Some("+Inf"), &count);
        self.line("_sum", labels, None, &(distribution.sum as f64 / unit));
        self.line("_count", labels, None, &count);
    }

    fn line(&mut self, suffix: &str, labels: Labels<'_>, bound: Option<&str>, value: &dyn Display) {
        put(self.out, format_args!("{}{suffix}", self.name));
        let labels = labels.iter().copied().chain(bound.map(|bound| ("le", bound)));
        let mut separator = '{';
        for (name, value) in labels {
            put(self.out, format_args!("{separator}{name}=\""));
            escape(self.out, value);
            self.out.push('"');
            separator = ',';
        }
        let close = if separator == ',' { "}" } else { "" };
        put(self.out, format_args!("{close} {value}\n"));
    }
}

fn escape(out: &mut String, value: &str) {
    for character in value.chars() {
        match character {
            '\\' => out.push_str("\\\\"),
            '"' => out.push_str("\\\""),
            '\n' => out.push_str("\\n"),
            other => out.push(other),
        }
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
