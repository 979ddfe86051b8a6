//! Automatic compaction policy, by age or by number of revisions.
//!
//! [`Compactor`] is a pure state machine that maps revision samples to compaction requests. Only
//! the leader issues them; a duplicate from another member would fail harmlessly.
//!
//! Source: etcd `--auto-compaction-mode` and `--auto-compaction-retention`.

use std::{collections::VecDeque, time::Duration};

use tripod_storage::{Revision, command::Compact};

use crate::config::AutoCompaction;

/// Check interval in revision mode, as in etcd.
const REVISION_INTERVAL: Duration = Duration::from_secs(5 * 60);
/// Maximum interval between compactions in periodic mode, as in etcd.
const PERIODIC_INTERVAL_MAX: Duration = Duration::from_secs(60 * 60);
/// Samples in one periodic interval.
const SAMPLES_PER_INTERVAL: u32 = 10;

/// Decides when to compact and to which revision.
#[derive(Debug)]
pub(crate) struct Compactor {
    retention: AutoCompaction,
    /// (time, revision) pairs, oldest first. Used only in periodic mode.
    samples: VecDeque<(Duration, Revision)>,
    compacted_at: Duration,
    compacted: Revision,
}

impl Compactor {
    /// Starts at time `now`, measured from any fixed point.
    #[must_use]
    pub(crate) fn new(retention: AutoCompaction, now: Duration) -> Self {
        Self { retention, samples: VecDeque::new(), compacted_at: now, compacted: 0 }
    }

    /// Returns the interval at which to call [`Compactor::tick`].
    #[must_use]
    pub(crate) fn interval(&self) -> Duration {
        match self.retention {
            AutoCompaction::Periodic(period) => {
                period.min(PERIODIC_INTERVAL_MAX) / SAMPLES_PER_INTERVAL
            }
            AutoCompaction::Revision(_) => REVISION_INTERVAL,
        }
    }

    /// Returns the compaction that is due at `now`, given the current `revision`.
    pub(crate) fn tick(&mut self, now: Duration, revision: Revision) -> Option<Compact> {
        let target = match self.retention {
            AutoCompaction::Revision(keep) => {
                revision - Revision::try_from(keep).unwrap_or(Revision::MAX)
            }
            AutoCompaction::Periodic(period) => self.sample(now, revision, period)?,
        };
        if target <= self.compacted.max(0) {
            return None;
        }
        self.compacted = target;
        self.compacted_at = now;
        Some(Compact { revision: target })
    }

    /// Records a sample. Once an interval has passed, returns the revision from `period` ago.
    fn sample(&mut self, now: Duration, revision: Revision, period: Duration) -> Option<Revision> {
        self.samples.push_back((now, revision));
        if now - self.compacted_at < period.min(PERIODIC_INTERVAL_MAX) {
            return None;
        }
        let horizon = now.checked_sub(period)?;
        let mut target = None;
        while self.samples.front().is_some_and(|(time, _)| *time <= horizon) {
            target = self.samples.pop_front().map(|(_, revision)| revision);
        }
        target
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const HOUR: Duration = Duration::from_secs(3600);

    #[test]
    fn revision_mode_keeps_the_newest_revisions() {
        let mut compactor = Compactor::new(AutoCompaction::Revision(100), Duration::ZERO);
        assert_eq!(compactor.tick(REVISION_INTERVAL, 50), None, "nothing beyond the retention");
        let due = compactor.tick(REVISION_INTERVAL * 2, 350);
        assert_eq!(due, Some(Compact { revision: 250 }));
        assert_eq!(compactor.tick(REVISION_INTERVAL * 3, 350), None, "already compacted there");
    }

    #[test]
    fn periodic_mode_retains_history_for_the_period() {
        let mut compactor = Compactor::new(AutoCompaction::Periodic(HOUR), Duration::ZERO);
        let mut due = Vec::new();
        for step in 1..=40_u32 {
            let now = compactor.interval() * step;
            if let Some(compact) = compactor.tick(now, Revision::from(step) * 10) {
                due.push((step, compact.revision));
            }
        }
        assert_eq!(due, [(11, 10), (21, 110), (31, 210)], "hourly, retaining one hour");
    }

    #[test]
    fn idle_store_is_not_compacted_again() {
        let mut compactor = Compactor::new(AutoCompaction::Periodic(HOUR), Duration::ZERO);
        let due: Vec<_> =
            (1..=100).filter_map(|step| compactor.tick(compactor.interval() * step, 7)).collect();
        assert_eq!(due, [Compact { revision: 7 }]);
    }
}
