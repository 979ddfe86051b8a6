//! Durations: `1h30m`, `100ms`, `1.5s`, `30d`. They are written as Go writes them.

use std::{fmt::Write as _, time::Duration};

/// The longest duration, as in Go.
const NANOSECONDS_MAX: u64 = i64::MAX.unsigned_abs();

/// A text is not a duration.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("invalid duration {0:?}: write a number and a unit, such as 500ms, 90s, 1h30m or 30d")]
pub struct DurationError(pub(super) String);

/// Parses a duration in either letter case. Only `0` needs no unit, and `m` is a minute.
///
/// # Errors
/// Fails if it is malformed, negative, or over 292 years.
pub fn parse(text: &str) -> Result<Duration, DurationError> {
    let duration = humantime::parse_duration(&text.trim().to_ascii_lowercase()).ok();
    let duration = duration.filter(|it| *it <= Duration::from_nanos(NANOSECONDS_MAX));
    duration.ok_or_else(|| DurationError(text.to_owned()))
}

/// Formats a duration like Go: `1h30m0s`, `2.5s`, `100ms`, `0s`.
#[must_use]
pub fn format(duration: Duration) -> String {
    let ns = duration.as_nanos();
    if ns == 0 {
        return "0s".to_owned();
    }
    let fraction = |value: u128, unit: u128, name: &str| {
        let mut text = format!("{}", value / unit);
        let rest = value % unit;
        if rest != 0 {
            let digits = unit.ilog10() as usize;
            let padded = format!("{rest:0digits$}");
            let _ = write!(text, ".{}", padded.trim_end_matches('0'));
        }
        text + name
    };
    match ns {
        0..1_000 => format!("{ns}ns"),
        1_000..1_000_000 => fraction(ns, 1_000, "\u{b5}s"),
        1_000_000..1_000_000_000 => fraction(ns, 1_000_000, "ms"),
        _ => {
            let seconds = ns / 1_000_000_000;
            let (hours, minutes) = (seconds / 3600, seconds / 60 % 60);
            let rest = fraction(ns % 60_000_000_000, 1_000_000_000, "s");
            match (hours, minutes) {
                (0, 0) => rest,
                (0, _) => format!("{minutes}m{rest}"),
                _ => format!("{hours}h{minutes}m{rest}"),
            }
        }
    }
}

/// Serde adapter that accepts a duration, or nanoseconds as in etcd's YAML file.
pub(super) mod serde_go {
    use serde::{Deserializer, Serializer, de::Error as _};

    use super::{super::input, Duration};

    /// A smaller number is taken for a forgotten unit.
    const NANOSECONDS_MIN: u64 = 1_000_000;

    pub(in super::super) fn deserialize<'de, D: Deserializer<'de>>(
        deserializer: D,
    ) -> Result<Duration, D::Error> {
        let text = input::scalar(deserializer)?;
        match text.parse() {
            Ok(ns @ NANOSECONDS_MIN..) => Ok(Duration::from_nanos(ns)),
            _ => super::parse(&text).map_err(D::Error::custom),
        }
    }

    pub(in super::super) fn serialize<S: Serializer>(
        value: &Duration,
        serializer: S,
    ) -> Result<S::Ok, S::Error> {
        serializer.serialize_str(&super::format(*value))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn parses_and_formats_durations() {
        let cases: [(&str, u64, &str); 10] = [
            ("0", 0, "0s"),
            ("1h30m", 5_400_000_000_000, "1h30m0s"),
            ("100ms", 100_000_000, "100ms"),
            ("1.5s", 1_500_000_000, "1.5s"),
            ("10us", 10_000, "10\u{b5}s"),
            ("\u{b5}s", 0, ""),
            (" 30D ", 2_592_000_000_000_000, "720h0m0s"),
            ("2h", 7_200_000_000_000, "2h0m0s"),
            ("72h3m0.5s", 259_380_500_000_000, "72h3m0.5s"),
            ("7ns", 7, "7ns"),
        ];
        for (text, ns, printed) in cases {
            if printed.is_empty() {
                assert!(parse(text).is_err(), "{text}");
                continue;
            }
            assert_eq!(parse(text), Ok(Duration::from_nanos(ns)), "{text}");
            assert_eq!(format(Duration::from_nanos(ns)), printed, "{text}");
        }
    }

    #[test]
    fn rejects_what_is_no_duration() {
        for text in ["", "xx", "5", "5x", "1.2.3s", "1,5s", "99999999999h", "-5s"] {
            assert_eq!(parse(text), Err(DurationError(text.to_owned())));
        }
    }
}
