//! Automatic compaction: mode and retention.

use std::time::Duration;

use serde::{Deserialize, Serialize};

use super::{ConfigError, duration};

/// How the retention is interpreted.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase", try_from = "String")]
pub enum CompactionMode {
    /// By age.
    #[default]
    Periodic,
    /// By number of revisions.
    Revision,
}

/// An unknown compaction mode. The message matches etcd.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("unknown auto-compaction-mode {0:?}")]
pub struct UnknownMode(String);

impl TryFrom<String> for CompactionMode {
    type Error = UnknownMode;

    fn try_from(text: String) -> Result<Self, UnknownMode> {
        match text.as_str() {
            "periodic" => Ok(Self::Periodic),
            "revision" => Ok(Self::Revision),
            _ => Err(UnknownMode(text)),
        }
    }
}

/// The retention policy of automatic compaction.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum AutoCompaction {
    /// Keep revisions newer than this.
    Periodic(Duration),
    /// Keep this many of the most recent revisions.
    Revision(u64),
}

impl AutoCompaction {
    /// Parses a retention. A bare number means hours in periodic mode and revisions in revision
    /// mode. Zero disables compaction.
    pub(super) fn parse(mode: CompactionMode, text: &str) -> Result<Option<Self>, ConfigError> {
        let number = text.trim().parse::<u64>();
        let age = match (number, mode) {
            (Ok(count), CompactionMode::Revision) => {
                return Ok((count > 0).then_some(Self::Revision(count)));
            }
            (Ok(hours), CompactionMode::Periodic) => duration::parse(&format!("{hours}h")),
            (Err(_), _) => duration::parse(text),
        };
        match (age.map_err(|reason| ConfigError::CompactionRetention { reason })?, mode) {
            (Duration::ZERO, _) => Ok(None),
            (age, CompactionMode::Periodic) => Ok(Some(Self::Periodic(age))),
            (_, CompactionMode::Revision) => Err(ConfigError::CompactionRevisions(text.to_owned())),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn retention_is_hours_duration_or_revisions() {
        use CompactionMode::{Periodic, Revision};
        let hour = Duration::from_secs(3600);
        let cases = [
            (Periodic, "0", Ok(None)),
            (Periodic, "5", Ok(Some(AutoCompaction::Periodic(5 * hour)))),
            (Periodic, "1h", Ok(Some(AutoCompaction::Periodic(hour)))),
            (Periodic, "90s", Ok(Some(AutoCompaction::Periodic(hour / 40)))),
            (Periodic, " 2d", Ok(Some(AutoCompaction::Periodic(48 * hour)))),
            (Periodic, "-3", Err("invalid duration \"-3\"")),
            (Revision, "1000", Ok(Some(AutoCompaction::Revision(1000)))),
            (Revision, "1h", Err("--auto-compaction-mode=periodic")),
        ];
        for (mode, text, want) in cases {
            match (AutoCompaction::parse(mode, text), want) {
                (Err(error), Err(want)) => assert!(error.to_string().contains(want), "{error}"),
                (got, want) => assert_eq!(got.ok(), want.ok(), "{mode:?} {text}"),
            }
        }
    }
}
