//! File names of backups: `NAME-TIME-rREVISION-CLUSTERID.db`, which sort by time.

use std::fmt;

use jiff::{Timestamp, civil::DateTime, tz::TimeZone};
use tripod_storage::Revision;

const TIME_FORMAT: &str = "%Y%m%dT%H%M%SZ";

/// The backups of one cluster. A restored cluster has a new ID, so it never deletes the backups of
/// the original.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct Series {
    /// The name that the operator chose.
    pub name: String,
    /// The cluster ID.
    pub cluster_id: u64,
}

/// The name of a backup. Ordered by time.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct Name {
    /// When its export started, in seconds since the Unix epoch.
    pub time_s: u64,
    /// The revision of the store in the backup.
    pub revision: Revision,
    /// The cluster that it belongs to.
    pub series: Series,
}

impl Name {
    /// Parses a file name. Returns `None` unless it is exactly one that Tripod writes.
    #[must_use]
    pub fn parse(text: &str) -> Option<Self> {
        let mut parts = text.strip_suffix(".db")?.rsplitn(4, '-');
        let cluster_id = u64::from_str_radix(parts.next()?, 16).ok()?;
        let revision = parts.next()?.strip_prefix('r')?.parse().ok()?;
        let time = DateTime::strptime(TIME_FORMAT, parts.next()?).ok()?;
        let time_s = TimeZone::UTC.to_timestamp(time).ok()?.as_second().try_into().ok()?;
        let series = Series { name: parts.next()?.to_owned(), cluster_id };
        let name = Self { time_s, revision, series };
        (!text.contains('/') && name.to_string() == text).then_some(name)
    }
}

impl fmt::Display for Name {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Self { time_s, revision, series: Series { name, cluster_id } } = self;
        let time = Timestamp::from_second(time_s.cast_signed()).unwrap_or(Timestamp::MAX);
        write!(f, "{name}-{}-r{revision:020}-{cluster_id:016x}.db", time.strftime(TIME_FORMAT))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn parses_only_its_own_names() {
        let text = "my-city-19700102T000001Z-r00000000000000001234-00000000000000ab.db";
        let series = Series { name: "my-city".into(), cluster_id: 0xab };
        assert_eq!(Name::parse(text), Some(Name { time_s: 86_401, revision: 1234, series }));
        for (old, new) in [(".db", ".db.bak"), ("-r0", "-r"), ("0102T", "0132T"), ("my-", "a/")] {
            assert_eq!(Name::parse(&text.replace(old, new)), None, "{new}");
        }
    }
}
