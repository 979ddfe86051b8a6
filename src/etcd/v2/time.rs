//! Go-compatible formatting of times and durations.

const NANOS_PER_SEC: i64 = 1_000_000_000;

/// Formats a time as RFC 3339 in UTC, without trailing zeros in the fraction.
pub(super) fn rfc3339(ns: i64) -> String {
    jiff::Timestamp::from_nanosecond(ns.into()).expect("i64 nanoseconds are in range").to_string()
}

/// Formats fractional seconds: ".05" for 50 ms, empty for 0.
fn fraction(nanos: i64) -> String {
    if nanos == 0 {
        return String::new();
    }
    let digits = format!("{nanos:09}");
    format!(".{}", digits.trim_end_matches('0'))
}

/// Formats a duration, such as "1h2m3.5s", "2m0s" or "350ms".
pub(super) fn format_duration(ns: i64) -> String {
    let ns = ns.max(0);
    if ns == 0 {
        return "0s".to_owned();
    }
    if ns < NANOS_PER_SEC {
        let (unit, scale, digits) = match ns {
            0..1_000 => ("ns", 1, 0),
            1_000..1_000_000 => ("\u{b5}s", 1_000, 3),
            _ => ("ms", 1_000_000, 6),
        };
        let rest = format!("{:0digits$}", ns % scale);
        let rest = if digits == 0 { "" } else { rest.trim_end_matches('0') };
        let dot = if rest.is_empty() { "" } else { "." };
        return format!("{}{dot}{rest}{unit}", ns / scale);
    }
    let seconds = ns / NANOS_PER_SEC;
    let (hours, minutes) = (seconds / 3600, seconds / 60 % 60);
    let rest = format!("{}{}s", seconds % 60, fraction(ns % NANOS_PER_SEC));
    match (hours, minutes) {
        (0, 0) => rest,
        (0, minutes) => format!("{minutes}m{rest}"),
        (hours, minutes) => format!("{hours}h{minutes}m{rest}"),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn formats_like_go() {
        for (ns, want) in [
            (0, "1970-01-01T00:00:00Z"),
            (1_000_000_000_050_000_000, "2001-09-09T01:46:40.05Z"),
            (951_782_400_000_000_001, "2000-02-29T00:00:00.000000001Z"),
            (1_795_517_382_213_948_135, "2026-11-24T10:49:42.213948135Z"),
            (-1, "1969-12-31T23:59:59.999999999Z"),
            (i64::MAX, "2262-04-11T23:47:16.854775807Z"),
        ] {
            assert_eq!(rfc3339(ns), want);
        }
        for (ns, want) in [
            (0, "0s"),
            (5, "5ns"),
            (1_500, "1.5\u{b5}s"),
            (350_000_000, "350ms"),
            (49_591_801_233, "49.591801233s"),
            (120_000_000_000, "2m0s"),
            (3_723_500_000_000, "1h2m3.5s"),
        ] {
            assert_eq!(format_duration(ns), want);
        }
    }
}
