//! RFC 3339 timestamps and kubectl-style ages.

use std::fmt::Write as _;

use jiff::{SignedDuration, civil::DateTime, fmt::temporal::Pieces};

const DAY_S: i64 = 86_400;
/// The Unix epoch as a civil time. Unlike `jiff::Timestamp`, civil times cover all of year 9999.
const EPOCH: DateTime = DateTime::constant(1970, 1, 1, 0, 0, 0, 0);

/// Formats Unix seconds as `2026-12-19T00:45:04Z`.
#[must_use]
pub fn format(seconds: i64) -> String {
    let mut text = format_date_time(seconds);
    text.push('Z');
    text
}

/// Formats Unix microseconds with six fractional digits.
#[must_use]
pub fn format_micro(micros: i64) -> String {
    let mut text = format_date_time(micros.div_euclid(1_000_000));
    let _ = write!(text, ".{:06}Z", micros.rem_euclid(1_000_000));
    text
}

fn format_date_time(seconds: i64) -> String {
    // RFC 3339 years have four digits; clients fail to decode a list that contains a later time.
    format!("{:.0}", EPOCH.saturating_add(SignedDuration::from_secs(seconds)))
}

/// Parses an RFC 3339 timestamp into Unix microseconds.
#[must_use]
pub fn parse_micro(text: &str) -> Option<i64> {
    // jiff also accepts ISO 8601 forms and zone annotations that RFC 3339 does not allow.
    let bytes = text.as_bytes();
    let has_seconds = matches!(bytes.get(10..17), Some([b'T' | b't', _, _, b':', _, _, b':']));
    let has_offset = matches!(bytes, [.., b'Z' | b'z'] | [.., b'+' | b'-', _, _, b':', _, _]);
    let pieces = Pieces::parse(text).ok().filter(|_| has_seconds && has_offset)?;
    let local = pieces.date().to_datetime(pieces.time()?).duration_since(EPOCH);
    let offset = SignedDuration::from_secs(pieces.to_numeric_offset()?.seconds().into());
    i64::try_from((local - offset).as_nanos().div_euclid(1000)).ok()
}

/// Parses an RFC 3339 timestamp into Unix seconds.
#[must_use]
pub fn parse(text: &str) -> Option<i64> {
    Some(parse_micro(text)?.div_euclid(1_000_000))
}

/// Parses a Go duration such as `1h30m` into nanoseconds. `allows_words` also accepts the forms of
/// OpenAPI's `duration` format, such as `3 days` and `2w`.
#[must_use]
pub fn parse_duration(text: &str, allows_words: bool) -> Option<i64> {
    const UNITS: [(&str, &str, f64); 8] = [
        ("ns", "nano", 1.0),
        ("us", "micro", 1e3),
        ("ms", "milli", 1e6),
        ("s", "sec", 1e9),
        ("m", "min", 60e9),
        ("h", "hour", 3600e9),
        ("", "day", 86_400e9),
        ("", "week", 604_800e9),
    ];
    let is_number = |ch: char| ch.is_ascii_digit() || ch == '.';
    let mut rest = text.strip_prefix(['+', '-']).unwrap_or(text);
    if rest.is_empty() || rest == "0" {
        return rest.parse().ok();
    }
    let mut nanos = 0.0;
    while !rest.is_empty() {
        let (number, tail) = rest.split_at(rest.find(|ch| !is_number(ch))?);
        let (unit, tail) = tail.split_at(tail.find(is_number).unwrap_or(tail.len()));
        let unit = if allows_words { unit.trim().to_lowercase() } else { unit.to_owned() };
        let unit = unit.replace(['µ', 'μ'], "u");
        let (.., factor) = UNITS.iter().find(|(symbol, word, _)| {
            let is_short = [("d", "day"), ("w", "week"), ("wk", "week"), ("hr", "hour")]
                .contains(&(unit.as_str(), word));
            unit == *symbol || allows_words && (is_short || unit.starts_with(word))
        })?;
        nanos += number.parse::<f64>().ok().filter(|_| !unit.is_empty())? * factor;
        rest = tail;
    }
    #[expect(clippy::cast_possible_truncation, reason = "the range is checked")]
    let nanos = (nanos < 9.2e18).then_some(nanos.round() as i64)?;
    Some(if text.starts_with('-') { -nanos } else { nanos })
}

/// Formats a duration as kubectl does, with at most two units.
#[must_use]
pub fn age(seconds: i64) -> String {
    let (minutes, hours, days) = (seconds / 60, seconds / 3600, seconds / DAY_S);
    let two_units = |large: i64, large_unit: char, small: i64, small_unit: char| {
        if small == 0 {
            format!("{large}{large_unit}")
        } else {
            format!("{large}{large_unit}{small}{small_unit}")
        }
    };
    match seconds {
        ..=-2 => "<invalid>".to_owned(),
        -1 => "0s".to_owned(),
        0..120 => format!("{seconds}s"),
        120..600 => two_units(minutes, 'm', seconds % 60, 's'),
        600..10_800 => format!("{minutes}m"),
        10_800..28_800 => two_units(hours, 'h', minutes % 60, 'm'),
        28_800..172_800 => format!("{hours}h"),
        172_800..691_200 => two_units(days, 'd', hours % 24, 'h'),
        691_200..63_072_000 => format!("{days}d"),
        63_072_000..252_288_000 => two_units(days / 365, 'y', days % 365, 'd'),
        _ => format!("{}y", days / 365),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn timestamps_round_trip() {
        for (seconds, text) in [
            (0, "1970-01-01T00:00:00Z"),
            (951_782_400, "2000-02-29T00:00:00Z"),
            (1_797_641_104, "2026-12-19T00:45:04Z"),
            (-1, "1969-12-31T23:59:59Z"),
        ] {
            assert_eq!((format(seconds).as_str(), parse(text)), (text, Some(seconds)));
        }
        assert_eq!(format_micro(1_500_000), "1970-01-01T00:00:01.500000Z");
        assert_eq!(parse_micro("1970-01-01T01:00:01.5+01:00"), Some(1_500_000));
        for invalid in
            ["", "today", "2026-13-01T00:00:00Z", "2026-01-01T25:00:00Z", "2026-01-01T00:00:00"]
        {
            assert_eq!(parse(invalid), None, "{invalid}");
        }
    }

    #[test]
    fn formats_ages() {
        for (seconds, want) in [
            (5, "5s"),
            (119, "119s"),
            (125, "2m5s"),
            (600, "10m"),
            (11_000, "3h3m"),
            (90_000, "25h"),
            (180_000, "2d2h"),
            (864_000, "10d"),
            (70_000_000, "2y80d"),
        ] {
            assert_eq!(age(seconds), want);
        }
    }

    #[test]
    fn times_are_limited_to_rfc_3339() {
        assert_eq!(format(i64::MAX), "9999-12-31T23:59:59Z");
        assert_eq!(parse("9999-12-31T23:59:59Z"), Some(253_402_300_799));
        for invalid in [
            "9223372036854775807-01-01T00:00:00Z",
            "2026-02-30T00:00:00Z",
            "2026-01-01 00:00:00Z",
            "2026-01-01T00:00Z",
            "2026-01-01T00:00:00Z[UTC]",
        ] {
            assert_eq!(parse(invalid), None, "{invalid}");
        }
    }
}
