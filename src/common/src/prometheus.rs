//! The lines of the Prometheus text format, version 0.0.4.
//!
//! Source: <https://prometheus.io/docs/instrumenting/exposition_formats/>.

use std::fmt::{Display, Write as _};

/// Content type of the format.
pub const CONTENT_TYPE: &str = "text/plain; version=0.0.4; charset=utf-8";

/// Starts a family. `kind` is `counter`, `gauge` or `histogram`, and `help` may be empty.
pub fn family(out: &mut String, name: &str, kind: &str, help: &str) {
    if !help.is_empty() {
        let _ = writeln!(out, "# HELP {name} {}", help.replace('\\', "\\\\").replace('\n', "\\n"));
    }
    let _ = writeln!(out, "# TYPE {name} {kind}");
}

/// Formats label pairs, such as `code="200",verb="GET"`.
pub fn labels<'a>(pairs: impl IntoIterator<Item = (&'a str, &'a str)>) -> String {
    let mut text = String::with_capacity(128);
    for (name, value) in pairs {
        text.extend([if text.is_empty() { "" } else { "," }, name, "=\""]);
        for character in value.chars() {
            match character {
                '\n' => text.push_str("\\n"),
                '"' | '\\' => text.extend(['\\', character]),
                _ => text.push(character),
            }
        }
        text.push('"');
    }
    text
}

/// Writes one sample, with the text of [`labels`].
pub fn sample(out: &mut String, name: impl Display, labels: &str, value: impl Display) {
    let _ = match labels {
        "" => writeln!(out, "{name} {value}"),
        _ => writeln!(out, "{name}{{{labels}}} {value}"),
    };
}

/// Writes a histogram from the upper bound and the count of each bucket. The last bound is infinite.
pub fn histogram(
    out: &mut String,
    name: &str,
    labels: &str,
    buckets: impl IntoIterator<Item = (f64, u64)>,
    sum: f64,
) {
    let (separator, mut total) = (if labels.is_empty() { "" } else { "," }, 0);
    for (bound, count) in buckets {
        total += count;
        let bound: &dyn Display = if bound.is_finite() { &bound } else { &"+Inf" };
        let _ = writeln!(out, "{name}_bucket{{{labels}{separator}le=\"{bound}\"}} {total}");
    }
    sample(out, format_args!("{name}_sum"), labels, sum);
    sample(out, format_args!("{name}_count"), labels, total);
}
