//! CronJob schedules: five-field cron expressions in a time zone, or a fixed interval.
//!
//! An expression fires at every instant whose local time matches, as in Kubernetes. A time that
//! daylight saving skips does not fire, and one that it repeats fires twice.

use jiff::{
    Timestamp,
    tz::{TimeZone, TimeZoneDatabase},
};

/// A parsed schedule.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Schedule {
    /// Runs at the times that match a cron expression.
    Cron(CronSpec),
    /// Runs at a fixed interval, in seconds.
    Every(i64),
}

/// A cron expression, with one bit per matching value of each field.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct CronSpec {
    minutes: u64,
    hours: u64,
    days: u64,
    months: u64,
    weekdays: u64,
    /// Both day of month and day of week are restricted, so matching either is enough.
    either_day: bool,
}

const MINUTE_S: i64 = 60;
const DAY_S: i64 = 86_400;
/// Maximum number of days to search. February 29 occurs at least every eight years.
const DAYS_MAX: i64 = 8 * 366;
/// Maximum number of UTC offset changes to search across: up to four a year for [`DAYS_MAX`].
const TRANSITIONS_MAX: usize = 32;
/// Maximum `@every` interval: 100 years.
const EVERY_MAX_S: i64 = 36_525 * DAY_S;
const MONTHS: [&str; 12] =
    ["jan", "feb", "mar", "apr", "may", "jun", "jul", "aug", "sep", "oct", "nov", "dec"];
const WEEKDAYS: [&str; 7] = ["sun", "mon", "tue", "wed", "thu", "fri", "sat"];

/// Parses one field: `*`, `5`, `1-5`, `*/10`, or a list of these.
fn parse_field(text: &str, first: u32, last: u32, names: &[&str]) -> Result<u64, String> {
    let mut bits = 0;
    for part in text.split(',').filter(|part| !part.is_empty()) {
        let number = |text: &str| {
            let lower = text.to_ascii_lowercase();
            let named = names.iter().position(|name| *name == lower);
            let named = named.and_then(|index| u32::try_from(index).ok());
            named.map(|index| index + first).or_else(|| text.parse().ok()).ok_or_else(|| {
                format!(
                    "failed to parse int from {text}: strconv.Atoi: parsing {text:?}: invalid syntax"
                )
            })
        };
        let range_and_step: Vec<&str> = part.split('/').collect();
        let bounds: Vec<&str> = range_and_step[0].split('-').collect();
        let (from, to) = match bounds.as_slice() {
            ["*" | "?"] => (first, last),
            [value] if range_and_step.len() > 1 => (number(value)?, last),
            [value] => (number(value)?, number(value)?),
            [from, to] => (number(from)?, number(to)?),
            _ => return Err(format!("too many hyphens: {part}")),
        };
        let step = match range_and_step.as_slice() {
            [_] => 1,
            [_, step] => number(step)?,
            _ => return Err(format!("too many slashes: {part}")),
        };
        if from < first {
            return Err(format!("beginning of range ({from}) below minimum ({first}): {part}"));
        }
        if to > last {
            return Err(format!("end of range ({to}) above maximum ({last}): {part}"));
        }
        if from > to {
            return Err(format!("beginning of range ({from}) beyond end of range ({to}): {part}"));
        }
        if step == 0 {
            return Err(format!("step of range should be a positive number: {part}"));
        }
        for value in (from..=to).step_by(step as usize) {
            bits |= 1 << value;
        }
    }
    Ok(bits)
}

/// Parses a duration such as `1h30m` into whole seconds.
fn parse_duration(text: &str) -> Option<i64> {
    let nanos = crate::time::parse_duration(text, false)?;
    Some((nanos / 1_000_000_000).clamp(1, EVERY_MAX_S))
}

impl Schedule {
    /// Parses `*/5 * * * *`, a descriptor such as `@hourly`, or `@every 1h30m`.
    #[must_use]
    pub fn parse(text: &str) -> Option<Self> {
        Self::try_parse(text).ok()
    }

    /// Like [`Self::parse`], but returns the parse error.
    ///
    /// # Errors
    /// Returns the same message as the cron library that Kubernetes uses.
    pub fn try_parse(text: &str) -> Result<Self, String> {
        if let Some(interval) = text.strip_prefix("@every ") {
            let message =
                || format!("failed to parse duration {text}: time: invalid duration {interval:?}");
            return parse_duration(interval).map(Self::Every).ok_or_else(message);
        }
        let fields = match text {
            "@yearly" | "@annually" => "0 0 1 1 *",
            "@monthly" => "0 0 1 * *",
            "@weekly" => "0 0 * * 0",
            "@daily" | "@midnight" => "0 0 * * *",
            "@hourly" => "0 * * * *",
            word if word.starts_with('@') => {
                return Err(format!("unrecognized descriptor: {word}"));
            }
            other => other,
        };
        let parts: Vec<&str> = fields.split_whitespace().collect();
        let [minutes, hours, days, months, weekdays] = parts.as_slice() else {
            let count = parts.len();
            return Err(format!("expected exactly 5 fields, found {count}: [{}]", parts.join(" ")));
        };
        // A step, as in `*/2`, restricts the field.
        let is_wildcard =
            |text: &str| text.split(',').any(|part| ["*", "?", "*/1", "?/1"].contains(&part));
        Ok(Self::Cron(CronSpec {
            minutes: parse_field(minutes, 0, 59, &[])?,
            hours: parse_field(hours, 0, 23, &[])?,
            days: parse_field(days, 1, 31, &[])?,
            months: parse_field(months, 1, 12, &MONTHS)?,
            weekdays: parse_field(weekdays, 0, 6, &WEEKDAYS)?,
            either_day: !is_wildcard(days) && !is_wildcard(weekdays),
        }))
    }

    /// Returns the first scheduled Unix time after `seconds`, or `None` if the date never occurs.
    #[must_use]
    pub fn next_after(&self, seconds: i64, zone: &TimeZone) -> Option<i64> {
        let spec = match self {
            Self::Cron(spec) => spec,
            Self::Every(interval) => return seconds.checked_add(*interval),
        };
        // Search each span with a constant UTC offset in turn.
        let mut start = Timestamp::from_second(seconds.checked_add(1)?).ok()?;
        for _ in 0..TRANSITIONS_MAX {
            let offset = i64::from(zone.to_offset(start).seconds());
            let time = spec.next_after(start.as_second() - 1 + offset)? - offset;
            match zone.following(start).next().map(|transition| transition.timestamp()) {
                Some(end) if end.as_second() <= time => start = end,
                _ => return Some(time),
            }
        }
        None
    }

    /// Returns the last scheduled Unix time after `since` and no later than `now`. The cost does
    /// not depend on the number of missed times.
    #[must_use]
    pub fn latest(&self, since: i64, now: i64, zone: &TimeZone) -> Option<i64> {
        let spec = match self {
            Self::Cron(spec) => spec,
            Self::Every(interval) => {
                let elapsed = now.saturating_sub(since);
                return (elapsed >= *interval).then(|| now - elapsed % interval);
            }
        };
        let mut end = now;
        for _ in 0..TRANSITIONS_MAX {
            let offset = i64::from(zone.to_offset(Timestamp::from_second(end).ok()?).seconds());
            let time = spec.latest(since.saturating_add(offset), end + offset);
            let time = time.map(|time| time - offset);
            let transition = zone.preceding(Timestamp::from_second(end + 1).ok()?).next();
            match transition.map(|transition| transition.timestamp().as_second()) {
                Some(start) if start > time.unwrap_or(since) => end = start - 1,
                _ => return time,
            }
        }
        None
    }
}

/// Returns an IANA time zone from the bundled database, so that all members agree on its rules.
/// Names are case-sensitive, as in Kubernetes.
#[must_use]
pub fn time_zone(name: &str) -> Option<TimeZone> {
    TimeZoneDatabase::bundled().get(name).ok().filter(|zone| zone.iana_name() == Some(name))
}

impl CronSpec {
    fn matches_day(&self, day: i64) -> bool {
        let date = crate::time::format(day * DAY_S);
        let date_field =
            |range| date.get(range).and_then(|text: &str| text.parse::<u32>().ok()).unwrap_or(0);
        // January 1, 1970 was a Thursday.
        let weekday = (day + 4).rem_euclid(7);
        let (month_day_matches, weekday_matches) =
            (self.days >> date_field(8..10) & 1 == 1, self.weekdays >> weekday & 1 == 1);
        let day_matches = if self.either_day {
            month_day_matches || weekday_matches
        } else {
            month_day_matches && weekday_matches
        };
        // A field that is only `,` is empty, and no minute of any day matches.
        let has_times = self.minutes != 0 && self.hours != 0;
        has_times && self.months >> date_field(5..7) & 1 == 1 && day_matches
    }

    fn matches_minute(&self, minute: i64) -> bool {
        self.hours >> (minute / 60) & 1 == 1 && self.minutes >> (minute % 60) & 1 == 1
    }

    fn latest(&self, since: i64, now: i64) -> Option<i64> {
        let last = now.div_euclid(DAY_S);
        let first = since.div_euclid(DAY_S).max(last - DAYS_MAX);
        let days = (first..=last).rev().filter(|day| self.matches_day(*day));
        let mut times = days.flat_map(|day| {
            let minutes = (0..DAY_S / MINUTE_S).rev().filter(|minute| self.matches_minute(*minute));
            minutes.map(move |minute| day * DAY_S + minute * MINUTE_S)
        });
        times.find(|time| *time <= now).filter(|time| *time > since)
    }

    fn next_after(&self, seconds: i64) -> Option<i64> {
        let start = (seconds.div_euclid(MINUTE_S) + 1) * MINUTE_S;
        let first = start.div_euclid(DAY_S);
        for day in first..first + DAYS_MAX {
            if !self.matches_day(day) {
                continue;
            }
            let from = if day == first { start.rem_euclid(DAY_S) / MINUTE_S } else { 0 };
            if let Some(minute) =
                (from..DAY_S / MINUTE_S).find(|minute| self.matches_minute(*minute))
            {
                return Some(day * DAY_S + minute * MINUTE_S);
            }
        }
        None
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::time::{format, parse};

    static UTC: TimeZone = TimeZone::UTC;

    #[test]
    fn schedules_follow_daylight_saving_time() {
        let (new_york, lord_howe) = ("America/New_York", "Australia/Lord_Howe");
        for (zone, schedule, times) in [
            ("Asia/Kathmandu", "0 9 * * *", ["2026-03-07T03:15", "2026-03-08T03:15"]),
            (new_york, "0 9 * * *", ["2026-03-07T14:00", "2026-03-08T13:00"]),
            // 02:30 does not exist on March 8.
            (new_york, "30 2 * * *", ["2026-03-07T07:30", "2026-03-09T06:30"]),
            (new_york, "0 3 * * *", ["2026-03-07T08:00", "2026-03-08T07:00"]),
            // 01:30 occurs twice on November 1.
            (new_york, "30 1 * * *", ["2026-11-01T05:30", "2026-11-01T06:30"]),
            (new_york, "30 1 * * *", ["2026-11-01T06:30", "2026-11-02T06:30"]),
            (new_york, "0 0 29 2 *", ["2024-02-29T05:00", "2028-02-29T05:00"]),
            // The clock advances by half an hour on October 4.
            (lord_howe, "0 12 * * *", ["2026-10-03T01:30", "2026-10-04T01:00"]),
        ] {
            let (zone, parsed) = (time_zone(zone).unwrap(), Schedule::parse(schedule).unwrap());
            let [first, second] = times.map(|time| parse(&format!("{time}:00Z")).unwrap());
            assert_eq!(parsed.next_after(first, &zone), Some(second), "{times:?}");
            assert_eq!(parsed.latest(first, second, &zone), Some(second), "{times:?}");
            assert_eq!(parsed.latest(first, second - 1, &zone), None, "{times:?}");
            assert_eq!(parsed.latest(i64::MIN, second - 1, &zone), Some(first), "{times:?}");
        }
    }

    #[test]
    fn parses_and_evaluates_schedules() {
        for (schedule, after, want) in [
            ("*/5 * * * *", "2026-12-19T00:45:04Z", "2026-12-19T00:50:00Z"),
            ("0 0 1 1 *", "2026-12-19T00:45:04Z", "2027-01-01T00:00:00Z"),
            ("@hourly", "2026-12-19T00:00:00Z", "2026-12-19T01:00:00Z"),
            ("30 8 * * mon-fri", "2026-12-19T00:45:04Z", "2026-12-21T08:30:00Z"),
            ("0 0 13 * 5", "2026-12-19T00:45:04Z", "2026-12-25T00:00:00Z"),
            ("0 0 */10 * 0", "2026-12-19T00:45:04Z", "2026-12-20T00:00:00Z"),
            ("0 0 29 2 *", "2026-12-19T00:45:04Z", "2028-02-29T00:00:00Z"),
            ("0 0 * * 0", "2026-12-19T00:45:04Z", "2026-12-20T00:00:00Z"),
            ("@every 1h30m", "2026-12-19T00:45:04Z", "2026-12-19T02:15:04Z"),
        ] {
            let next = Schedule::parse(schedule).unwrap().next_after(parse(after).unwrap(), &UTC);
            assert_eq!(next.map(format).as_deref(), Some(want), "{schedule}");
        }
        assert_eq!(Schedule::parse("0 0 30 2 *").unwrap().next_after(0, &UTC), None);
        for (schedule, since, want) in [
            ("* * * * *", "2026-12-01T00:00:00Z", Some("2026-12-19T00:45:00Z")),
            ("0 12 * * *", "2026-12-01T00:00:00Z", Some("2026-12-18T12:00:00Z")),
            ("0 12 * * *", "2026-12-18T12:00:00Z", None),
            ("@every 1h", "2026-12-18T12:00:04Z", Some("2026-12-19T00:00:04Z")),
            ("@every 1h", "2026-12-19T00:00:04Z", None),
        ] {
            let now = parse("2026-12-19T00:45:04Z").unwrap();
            let latest =
                Schedule::parse(schedule).unwrap().latest(parse(since).unwrap(), now, &UTC);
            assert_eq!(latest.map(format).as_deref(), want, "{schedule} since {since}");
        }
        for (invalid, message) in [
            ("", "expected exactly 5 fields, found 0: []"),
            ("* * * *", "expected exactly 5 fields, found 4: [* * * *]"),
            ("60 * * * *", "end of range (60) above maximum (59): 60"),
            (
                "a * * * *",
                "failed to parse int from a: strconv.Atoi: parsing \"a\": invalid syntax",
            ),
            ("*/0 * * * *", "step of range should be a positive number: */0"),
            ("5-1 * * * *", "beginning of range (5) beyond end of range (1): 5-1"),
            ("* * * * 7", "end of range (7) above maximum (6): 7"),
            ("@often", "unrecognized descriptor: @often"),
            ("@every day", "failed to parse duration @every day: time: invalid duration \"day\""),
        ] {
            assert_eq!(Schedule::try_parse(invalid), Err(message.to_owned()), "{invalid}");
        }
    }
}
