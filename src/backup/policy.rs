//! Decides who takes a backup, which backups are deleted, and when the alarm is raised.
//!
//! Pure: time is a parameter, in seconds since the Unix epoch.

use std::{cmp::Reverse, collections::BTreeSet, time::Duration};

use super::Name;
use crate::config::Backup;

/// A backup dated further ahead comes from a wrong clock, and must not postpone the next one.
const CLOCK_SKEW_S_MAX: u64 = 60;
/// Longest time before a member that failed is asked again.
const RETRY_DELAY_MAX: Duration = Duration::from_secs(300);
/// Maximum number of backups in a [`Ledger`].
pub(super) const LEDGER_LEN_MAX: usize = 10_000;

/// An idle member that could take the next backup.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct Candidate {
    pub(super) id: u64,
    pub(super) is_leader: bool,
    /// Whether it is outside the primary site.
    pub(super) is_remote: bool,
    pub(super) is_learner: bool,
    /// Time since it failed, if it has since the newest backup.
    pub(super) since_failure: Option<Duration>,
}

/// Returns the latest of `times_s` that is not in the future.
pub(super) fn newest(times_s: impl IntoIterator<Item = u64>, now_s: u64) -> Option<u64> {
    times_s.into_iter().filter(|time_s| *time_s <= now_s.saturating_add(CLOCK_SKEW_S_MAX)).max()
}

pub(super) fn is_due(settings: &Backup, newest_s: Option<u64>, now_s: u64) -> bool {
    newest_s.is_none_or(|newest_s| age(newest_s, now_s) >= settings.interval)
}

/// Returns the member that takes the next backup. The order is stable, so a directory that is local
/// to each machine has all backups on one of them as long as that one works.
pub(super) fn choose(settings: &Backup, candidates: &[Candidate]) -> Option<u64> {
    let delay = settings.interval.min(RETRY_DELAY_MAX);
    let rested = candidates.iter().filter(|it| it.since_failure.is_none_or(|time| time >= delay));
    let best = rested.min_by_key(|it| {
        (it.since_failure.map(Reverse), it.is_leader, !it.is_remote, !it.is_learner, it.id)
    });
    best.map(|candidate| candidate.id)
}

/// Returns whether the alarm must be active. A cluster without a backup has `max-age` from
/// `started_s` to take its first.
pub(super) fn is_overdue(
    settings: &Backup,
    newest_s: Option<u64>,
    started_s: u64,
    is_raised: bool,
    now_s: u64,
) -> bool {
    let is_old = |time_s| age(time_s, now_s) > settings.effective_max_age();
    newest_s.map_or(is_raised || is_old(started_s), is_old)
}

/// The scheduled backups that the cluster has taken and not deleted, oldest first. It is replicated, so a
/// cluster whose disks were lost, restored or rolled back does not know those of its other history,
/// although they have its ID.
#[derive(Clone, Debug, Default)]
pub(super) struct Ledger(pub(super) Vec<String>);

impl Ledger {
    fn key(name: &Name) -> String {
        format!("{}-{}", name.time_s, name.revision)
    }

    /// Returns whether it had to forget its oldest backup.
    pub(super) fn record(&mut self, stored: &Name, deleted: &[Name]) -> bool {
        let deleted: BTreeSet<String> = deleted.iter().map(Self::key).collect();
        self.0.retain(|key| !deleted.contains(key));
        self.0.push(Self::key(stored));
        self.0.drain(..self.0.len().saturating_sub(LEDGER_LEN_MAX)).count() > 0
    }
}

/// Returns the backups to delete now that `verified` is stored: those of the same cluster and in its
/// `ledger` that are older than it, and exceed `keep` or `keep-for`.
pub(super) fn expired<'a>(
    settings: &Backup,
    ledger: &Ledger,
    names: impl IntoIterator<Item = &'a Name>,
    verified: &Name,
) -> Vec<&'a Name> {
    let own: BTreeSet<&String> = ledger.0.iter().collect();
    let is_older = |name: &&Name| {
        name.series == verified.series && *name < verified && own.contains(&Ledger::key(name))
    };
    let mut older: Vec<&Name> = names.into_iter().filter(is_older).collect();
    older.sort_by(|a, b| b.cmp(a));
    let is_expired = |(rank, name): &(u32, &Name)| {
        let Backup { keep, keep_for, .. } = *settings;
        (keep > 0 && *rank > keep)
            || (!keep_for.is_zero() && age(name.time_s, verified.time_s) > keep_for)
    };
    (2..).zip(older).filter(is_expired).map(|(_, name)| name).collect()
}

fn age(time_s: u64, now_s: u64) -> Duration {
    Duration::from_secs(now_s.saturating_sub(time_s))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::backup::Series;

    fn settings() -> Backup {
        Backup { interval: Duration::from_secs(10), ..Backup::default() }
    }

    #[test]
    fn retention_deletes_only_older_backups_of_the_same_cluster() {
        let name = |name: &str, cluster_id, time_s| Name {
            time_s,
            revision: 1,
            series: Series { name: name.into(), cluster_id },
        };
        let mut names = [10, 20, 30, 40, 9_999].map(|time_s| name("a", 1, time_s)).to_vec();
        names.extend([name("a", 2, 1), name("b", 1, 1)]);
        let ledger = Ledger(names.iter().map(Ledger::key).collect());
        names.extend([name("a", 1, 35), Name { revision: 2, ..name("a", 1, 30) }]);
        let cases: [(u32, u64, &[u64]); 6] = [
            (0, 0, &[]),
            (1, 0, &[30, 20, 10]),
            (3, 0, &[10]),
            (0, 20, &[10]),
            (3, 15, &[20, 10]),
            (9, 1, &[30, 20, 10]),
        ];
        for (keep, keep_for_s, want) in cases {
            let settings = Backup { keep, keep_for: Duration::from_secs(keep_for_s), ..settings() };
            let expired = expired(&settings, &ledger, &names, &name("a", 1, 40));
            let times: Vec<u64> = expired.iter().map(|name| name.time_s).collect();
            assert_eq!(times, want, "keep {keep}, keep for {keep_for_s} s");
        }
    }

    #[test]
    fn ledger_is_bounded() {
        let series = Series { name: "a".into(), cluster_id: 1 };
        let name = |time_s| Name { time_s, revision: 1, series: series.clone() };
        let mut ledger =
            Ledger((0..LEDGER_LEN_MAX as u64).map(|it| Ledger::key(&name(it))).collect());
        assert!(!ledger.record(&name(20_000), &[name(1)]) && ledger.record(&name(20_001), &[]));
        assert_eq!((ledger.0.len(), &ledger.0[0]), (LEDGER_LEN_MAX, &Ledger::key(&name(2))));
    }

    #[test]
    fn prefers_a_remote_learner_and_uses_the_leader_last() {
        let member = |id| Candidate { id, ..Candidate::default() };
        let mut candidates = [
            Candidate { is_leader: true, is_remote: true, ..member(1) },
            member(2),
            Candidate { is_remote: true, ..member(3) },
            Candidate { is_remote: true, is_learner: true, ..member(4) },
        ];
        for index in (0..4).rev() {
            assert_eq!(choose(&settings(), &candidates), Some(candidates[index].id));
            candidates[index].since_failure = Some(Duration::ZERO);
        }
        assert_eq!(choose(&settings(), &candidates), None, "all have just failed");
        candidates[3].since_failure = Some(Duration::from_secs(10));
        candidates[1].since_failure = Some(Duration::from_secs(11));
        assert_eq!(choose(&settings(), &candidates), Some(2), "the oldest failure goes first");
        candidates[0].since_failure = None;
        assert_eq!(choose(&settings(), &candidates), Some(1), "retries do not starve the leader");
    }

    #[test]
    fn backup_from_the_future_does_not_postpone_the_next() {
        let newest_s = newest([90, 1_000], 100);
        assert!(is_due(&settings(), newest_s, 100) && !is_due(&settings(), newest_s, 99));
    }

    #[test]
    fn only_a_recent_backup_clears_the_alarm() {
        let check =
            |newest_s, is_raised, now_s| is_overdue(&settings(), newest_s, 100, is_raised, now_s);
        assert!(!check(None, false, 180) && check(None, false, 181));
        assert!(check(None, true, 100), "a restart does not clear it");
        assert!(check(Some(10), false, 100) && !check(Some(20), true, 100));
    }
}
