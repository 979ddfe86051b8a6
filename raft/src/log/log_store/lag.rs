//! Converts replication lag from log entries to writes, bytes and time.
//!
//! Each append adds a sample. Older samples are downsampled by a factor of two per level, so
//! resolution decreases with age. The lag may be slightly overestimated but is never
//! underestimated.

use std::{collections::VecDeque, time::Duration};

use serde::{Deserialize, Serialize};
use tokio::time::Instant;

/// Maximum number of samples per level.
const SAMPLES_MAX: usize = 512;
/// Number of levels. Together they cover 30 million appends in at most 400 kB.
const LEVELS_MAX: usize = 16;

/// The size and age of the log entries that a replica is missing.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct ReplicationLag {
    /// Number of writes.
    pub writes: u64,
    /// Bytes in the log.
    pub bytes: u64,
    /// Time since the first missing entry was appended.
    pub age: Duration,
}

#[derive(Clone, Copy, Debug)]
struct Sample {
    /// Index of the append's last entry.
    index: u64,
    /// Cumulative totals up to `index`.
    writes: u64,
    bytes: u64,
    appended_at: Instant,
}

/// Samples of one resolution, all newer than those of the next level.
#[derive(Debug, Default)]
struct Level {
    samples: VecDeque<Sample>,
    /// Alternates to select which evicted samples move to the next level.
    keep_next: bool,
}

#[derive(Debug, Default)]
pub(super) struct LagTracker {
    levels: Vec<Level>,
}

impl LagTracker {
    /// Records an append whose last entry is `index`.
    pub(super) fn record_append(
        &mut self,
        index: u64,
        writes: u64,
        bytes: u64,
        appended_at: Instant,
    ) {
        let last = self.levels.first().and_then(|level| level.samples.back());
        let (total_writes, total_bytes) = last.map_or((0, 0), |last| (last.writes, last.bytes));
        let (writes, bytes) = (total_writes + writes, total_bytes + bytes);
        let mut sample = Some(Sample { index, writes, bytes, appended_at });
        for depth in 0..LEVELS_MAX {
            let Some(new) = sample.take() else { return };
            if self.levels.len() == depth {
                self.levels.push(Level::default());
            }
            let level = &mut self.levels[depth];
            level.samples.push_back(new);
            if level.samples.len() > SAMPLES_MAX {
                let oldest = level.samples.pop_front();
                level.keep_next = !level.keep_next;
                sample = oldest.filter(|_| level.keep_next);
            }
        }
    }

    /// Returns the last sample at or before `index` and the first one after it.
    fn neighbors(&self, index: u64) -> (Option<&Sample>, Option<&Sample>) {
        let mut after = None;
        for Level { samples, .. } in &self.levels {
            let position = samples.partition_point(|sample| sample.index <= index);
            after = samples.get(position).or(after);
            if let Some(before) = position.checked_sub(1) {
                return (samples.get(before), after);
            }
        }
        (None, after)
    }

    /// Returns the lag of a replica at index `from` relative to index `to`.
    pub(super) fn lag(&self, from: u64, to: u64, now: Instant) -> ReplicationLag {
        if from >= to {
            return ReplicationLag::default();
        }
        let total =
            |sample: Option<&Sample>| sample.map_or((0, 0), |sample| (sample.writes, sample.bytes));
        let (replicated, next) = self.neighbors(from);
        // The append that contains `to` is counted in full.
        let (before, after) = self.neighbors(to - 1);
        let (first, last) = (total(replicated), total(after.or(before)));
        let age = next.map_or(Duration::ZERO, |sample| now.duration_since(sample.appended_at));
        ReplicationLag {
            writes: last.0.saturating_sub(first.0),
            bytes: last.1.saturating_sub(first.1),
            age,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn reports_size_and_age_of_missing_entries() {
        let (mut tracker, start) = (LagTracker::default(), Instant::now());
        let second = Duration::from_secs(1);
        for index in 1..=10 {
            tracker.record_append(index, 2, 100, start + u32::try_from(index).unwrap() * second);
        }
        let now = start + 11 * second;
        assert_eq!(tracker.lag(10, 10, now), ReplicationLag::default());
        assert_eq!(
            tracker.lag(7, 10, now),
            ReplicationLag { writes: 6, bytes: 300, age: 3 * second }
        );
        assert_eq!(
            tracker.lag(7, 9, now),
            ReplicationLag { writes: 4, bytes: 200, age: 3 * second },
            "not committed"
        );
        assert_eq!(tracker.lag(0, 10, now).writes, 20);
    }

    #[test]
    fn downsampling_never_underestimates_lag() {
        let (mut tracker, now) = (LagTracker::default(), Instant::now());
        for index in 1..=100_000 {
            tracker.record_append(index, 1, 10, now);
        }
        assert!(tracker.levels.iter().all(|level| level.samples.len() <= SAMPLES_MAX));
        for from in [0, 1_000, 50_000, 99_000, 99_999] {
            let (got, want) = (tracker.lag(from, 100_000, now).writes, 100_000 - from);
            assert!(got >= want && got <= want + want / 100, "{from}: {got}");
        }
    }
}
