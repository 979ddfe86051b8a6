//! The leader's deadlines: volatile, pure, time in milliseconds is an argument.
//!
//! Source: etcd `lessor`: full TTL after a leader change unless checkpointed, expiry through a
//! revoke, checkpoints every five minutes.

use std::collections::{BTreeMap, BTreeSet};

use super::LeaseChange;
use crate::{LeaseId, apply::LeaseInfo};

/// Time between checkpoints of one lease in milliseconds (etcd's five minutes).
pub const CHECKPOINT_INTERVAL_MS: u64 = 5 * 60 * 1000;

/// A lease handed out as expired is handed out again after this many milliseconds, should the
/// revoke have been lost.
pub const EXPIRED_RETRY_MS: u64 = 3000;

/// Remaining time to replicate.
pub type Checkpoint = (LeaseId, i64);

/// What a renewal finds.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Renewal {
    /// Renewed. With `clear_checkpoint` a checkpoint of 0 seconds should be proposed first:
    /// the table still remembers a shorter remainder.
    Renewed {
        /// The full TTL in seconds.
        ttl_s: i64,
        /// The table holds a checkpoint.
        clear_checkpoint: bool,
    },
    /// Its deadline has passed and its revoke is under way: wait for that, then answer as
    /// unknown.
    Expired,
    /// No such lease.
    Unknown,
}

#[derive(Clone, Copy, Debug)]
struct Deadline {
    ttl_s: i64,
    expires_ms: u64,
    /// When `expired` shows it (again).
    due_ms: u64,
    checkpoint_ms: u64,
    checkpointed: bool,
}

/// Deadlines of all leases while this member leads.
#[derive(Debug, Default)]
pub struct Lessor {
    /// Term this member leads in.
    leader_term: Option<u64>,
    /// What each lease gets on top when an election may have kept its holder from renewing it.
    extend_ms: u64,
    deadlines: BTreeMap<LeaseId, Deadline>,
    by_due: BTreeSet<(u64, LeaseId)>,
    by_checkpoint: BTreeSet<(u64, LeaseId)>,
}

impl Lessor {
    /// A lessor that does not lead. `extend_ms` is the election timeout.
    #[must_use]
    pub fn new(extend_ms: u64) -> Self {
        Self { extend_ms, ..Self::default() }
    }

    /// Term this member leads in, as of the last [`Lessor::follow`].
    #[must_use]
    pub fn leader_term(&self) -> Option<u64> {
        self.leader_term
    }

    /// Brings the deadlines in line with leadership and the table. `changes` are those of the table since
    /// the last call, or none if nobody knows; `leases` tells the whole table.
    pub fn sync(
        &mut self,
        leader_term: Option<u64>,
        now_ms: u64,
        changes: Option<Vec<LeaseChange>>,
        leases: impl FnOnce() -> Vec<LeaseInfo>,
    ) {
        if leader_term.is_none() {
            self.clear();
        } else if leader_term != self.leader_term {
            self.reload(now_ms, self.extend_ms, leases());
            for change in changes.unwrap_or_default() {
                // No election kept anybody from renewing these: they get no more than their time.
                if let LeaseChange::Granted { id, ttl_s } = change
                    && self.deadlines.contains_key(&id)
                {
                    self.set(id, ttl_s, now_ms, secs_to_ms(ttl_s), false);
                }
            }
        } else if let Some(changes) = changes {
            changes.into_iter().for_each(|change| self.apply_change(change, now_ms));
        } else {
            self.reload(now_ms, 0, leases());
        }
        self.leader_term = leader_term;
    }

    fn apply_change(&mut self, change: LeaseChange, now_ms: u64) {
        match change {
            LeaseChange::Granted { id, ttl_s } => {
                self.set(id, ttl_s, now_ms, secs_to_ms(ttl_s), false);
            }
            LeaseChange::Revoked { id } => self.remove(id),
            // 0 seconds clear a checkpoint.
            LeaseChange::Checkpointed { id, remaining_s } => {
                if let Some(deadline) = self.deadlines.get_mut(&id) {
                    deadline.checkpointed = remaining_s > 0;
                }
            }
        }
    }

    /// Gives each lease its remaining time, and `extend_ms` more.
    fn reload(&mut self, now_ms: u64, extend_ms: u64, leases: Vec<LeaseInfo>) {
        self.clear();
        for lease in leases {
            let remaining_ms = secs_to_ms(lease.remaining_s).saturating_add(extend_ms);
            let checkpointed = lease.remaining_s < lease.ttl_s;
            self.set(lease.id, lease.ttl_s, now_ms, remaining_ms, checkpointed);
        }
    }

    fn clear(&mut self) {
        self.deadlines.clear();
        self.by_due.clear();
        self.by_checkpoint.clear();
    }

    fn remove(&mut self, id: LeaseId) {
        if let Some(deadline) = self.deadlines.remove(&id) {
            self.by_due.remove(&(deadline.due_ms, id));
            self.by_checkpoint.remove(&(deadline.checkpoint_ms, id));
        }
    }

    fn set(&mut self, id: LeaseId, ttl_s: i64, now_ms: u64, remaining_ms: u64, checkpointed: bool) {
        self.remove(id);
        let expires_ms = now_ms.saturating_add(remaining_ms);
        // A lease shorter than a checkpoint step never needs one.
        let checkpoint_ms = if remaining_ms > CHECKPOINT_INTERVAL_MS {
            now_ms.saturating_add(CHECKPOINT_INTERVAL_MS)
        } else {
            u64::MAX
        };
        let deadline =
            Deadline { ttl_s, expires_ms, due_ms: expires_ms, checkpoint_ms, checkpointed };
        self.deadlines.insert(id, deadline);
        self.by_due.insert((expires_ms, id));
        if checkpoint_ms < u64::MAX {
            self.by_checkpoint.insert((checkpoint_ms, id));
        }
    }

    /// Gives a lease its full TTL again.
    pub fn renew(&mut self, id: LeaseId, now_ms: u64) -> Renewal {
        let Some(&deadline) = self.deadlines.get(&id) else { return Renewal::Unknown };
        if deadline.expires_ms <= now_ms {
            return Renewal::Expired;
        }
        let ttl_s = deadline.ttl_s;
        self.set(id, ttl_s, now_ms, secs_to_ms(ttl_s), deadline.checkpointed);
        Renewal::Renewed { ttl_s, clear_checkpoint: deadline.checkpointed }
    }

    /// Whole seconds left, rounded down, 0 once expired; `None` for an unknown lease.
    #[must_use]
    pub fn remaining_s(&self, id: LeaseId, now_ms: u64) -> Option<i64> {
        let remaining_ms = self.deadlines.get(&id)?.expires_ms.saturating_sub(now_ms);
        i64::try_from(remaining_ms / 1000).ok()
    }

    /// Up to `max` expired leases, earliest first; each is shown again only after
    /// [`EXPIRED_RETRY_MS`].
    pub fn expired(&mut self, now_ms: u64, max: usize) -> Vec<LeaseId> {
        let due: Vec<_> = self
            .by_due
            .iter()
            .take_while(|(time_ms, _)| *time_ms <= now_ms)
            .take(max)
            .copied()
            .collect();
        for &(time_ms, id) in &due {
            let retry_ms = now_ms.saturating_add(EXPIRED_RETRY_MS);
            self.by_due.remove(&(time_ms, id));
            self.by_due.insert((retry_ms, id));
            if let Some(deadline) = self.deadlines.get_mut(&id) {
                deadline.due_ms = retry_ms;
            }
        }
        due.into_iter().map(|(_, id)| id).collect()
    }

    /// Up to `max` checkpoints that are due; each lease's next is a step later.
    pub fn checkpoints_due(&mut self, now_ms: u64, max: usize) -> Vec<Checkpoint> {
        let due: Vec<_> = (self.by_checkpoint.iter())
            .take_while(|(time_ms, _)| *time_ms <= now_ms)
            .take(max)
            .copied()
            .collect();
        let mut checkpoints = Vec::new();
        for (time_ms, id) in due {
            self.by_checkpoint.remove(&(time_ms, id));
            let Some(deadline) = self.deadlines.get_mut(&id) else { continue };
            let remaining_ms = deadline.expires_ms.saturating_sub(now_ms);
            deadline.checkpoint_ms = u64::MAX;
            if remaining_ms > CHECKPOINT_INTERVAL_MS {
                deadline.checkpoint_ms = now_ms.saturating_add(CHECKPOINT_INTERVAL_MS);
                self.by_checkpoint.insert((deadline.checkpoint_ms, id));
            }
            if remaining_ms > 0 {
                // Already now: a renewal before it is applied has to clear it, too.
                deadline.checkpointed = true;
                checkpoints
                    .push((id, i64::try_from(remaining_ms.div_ceil(1000)).unwrap_or(i64::MAX)));
            }
        }
        checkpoints
    }

    /// All leases, soonest to expire first.
    #[must_use]
    pub fn by_expiry(&self) -> Vec<LeaseId> {
        let mut all: Vec<_> =
            self.deadlines.iter().map(|(&id, deadline)| (deadline.expires_ms, id)).collect();
        all.sort_unstable();
        all.into_iter().map(|(_, id)| id).collect()
    }

    /// When [`Lessor::expired`] or [`Lessor::checkpoints_due`] next has something to say.
    #[must_use]
    pub fn next_due_ms(&self) -> Option<u64> {
        let first = |set: &BTreeSet<(u64, LeaseId)>| set.first().map(|&(time_ms, _)| time_ms);
        first(&self.by_due).into_iter().chain(first(&self.by_checkpoint)).min()
    }
}

fn secs_to_ms(seconds: i64) -> u64 {
    u64::try_from(seconds).unwrap_or_default().saturating_mul(1000)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn lease(id: LeaseId, ttl_s: i64, remaining_s: i64) -> LeaseInfo {
        LeaseInfo { id, ttl_s, remaining_s }
    }

    fn granted(id: LeaseId, ttl_s: i64) -> LeaseChange {
        LeaseChange::Granted { id, ttl_s }
    }

    /// Leads from time 0 on, with these leases granted since.
    fn leader_with(leases: impl IntoIterator<Item = (LeaseId, i64)>) -> Lessor {
        let mut lessor = Lessor::new(0);
        lessor.sync(Some(1), 0, None, Vec::new);
        apply_changes(&mut lessor, leases.into_iter().map(|(id, ttl_s)| granted(id, ttl_s)), 0);
        lessor
    }

    fn apply_changes(
        lessor: &mut Lessor,
        changes: impl IntoIterator<Item = LeaseChange>,
        now_ms: u64,
    ) {
        let changes = changes.into_iter().collect();
        lessor.sync(lessor.leader_term(), now_ms, Some(changes), || panic!("not asked for"));
    }

    #[test]
    fn new_leader_adds_grace_period_to_remaining_ttl() {
        let mut lessor = Lessor::new(500);
        lessor.sync(None, 0, Some(vec![granted(9, 10)]), || panic!("not asked for"));
        assert_eq!(lessor.renew(9, 0), Renewal::Unknown, "not leading: nothing is known");
        let table = || vec![lease(1, 10, 10), lease(2, 100, 7), lease(3, 2, 2)];
        // The third was granted just before, or since; the fourth is gone again.
        lessor.sync(Some(4), 1000, Some(vec![granted(3, 2), granted(4, 2)]), table);
        assert_eq!(lessor.remaining_s(1, 1000), Some(10));
        assert_eq!(lessor.remaining_s(2, 1000), Some(7));
        assert_eq!(lessor.by_expiry(), [3, 2, 1]);
        assert_eq!(lessor.expired(2999, 10), []);
        assert_eq!(lessor.expired(3000, 10), [3], "no election kept anybody from renewing it");
        assert_eq!(lessor.expired(8499, 10), [3], "its end may have been lost");
        assert_eq!(lessor.expired(8500, 10), [2]);
        assert_eq!(lessor.renew(1, 2000), Renewal::Renewed { ttl_s: 10, clear_checkpoint: false });
        assert_eq!(lessor.remaining_s(1, 2001), Some(9), "rounded down");
        lessor.sync(Some(5), 2001, None, table);
        assert_eq!(lessor.expired(4500, 10), [], "another term, another extension");
        assert_eq!(lessor.expired(4501, 10), [3]);
        lessor.sync(None, 4501, None, || panic!("not asked for"));
        assert_eq!(lessor.by_expiry(), []);
    }

    #[test]
    fn reloads_table_after_lost_changes() {
        let mut lessor = leader_with([(1, 10), (2, 10)]);
        lessor.sync(Some(1), 5000, None, || vec![lease(2, 10, 10), lease(3, 4, 4)]);
        assert_eq!(lessor.by_expiry(), [3, 2]);
        assert_eq!(lessor.remaining_s(3, 5000), Some(4), "and no election was held");
    }

    #[test]
    fn expired_leases_are_ordered_limited_and_retried() {
        let mut lessor = leader_with((1..=5).map(|id| (id, 6 - id)));
        assert_eq!(lessor.expired(10_000, 2), [5, 4]);
        assert_eq!(lessor.expired(10_000, 9), [3, 2, 1]);
        assert_eq!(lessor.expired(10_000, 9), []);
        assert_eq!(lessor.renew(5, 10_000), Renewal::Expired);
        apply_changes(&mut lessor, [LeaseChange::Revoked { id: 4 }], 10_000);
        assert_eq!(lessor.expired(10_000 + EXPIRED_RETRY_MS, 9), [1, 2, 3, 5]);
        assert_eq!(lessor.remaining_s(5, 10_000), Some(0));
        assert_eq!(lessor.remaining_s(4, 10_000), None);
    }

    #[test]
    fn checkpoints_only_long_leases() {
        let mut lessor = leader_with([(1, 1000), (2, 300)]);
        let checkpointed = |remaining_s| LeaseChange::Checkpointed { id: 1, remaining_s };
        assert_eq!(lessor.checkpoints_due(CHECKPOINT_INTERVAL_MS - 1, 9), []);
        assert_eq!(lessor.checkpoints_due(CHECKPOINT_INTERVAL_MS, 9), [(1, 700)]);
        assert_eq!(lessor.checkpoints_due(CHECKPOINT_INTERVAL_MS, 9), []);
        let renewed = |clear_checkpoint| Renewal::Renewed { ttl_s: 1000, clear_checkpoint };
        assert_eq!(lessor.renew(1, CHECKPOINT_INTERVAL_MS), renewed(true), "it is on its way");
        apply_changes(&mut lessor, [checkpointed(700), checkpointed(0)], CHECKPOINT_INTERVAL_MS);
        assert_eq!(lessor.renew(1, CHECKPOINT_INTERVAL_MS), renewed(false));
        assert_eq!(lessor.checkpoints_due(2 * CHECKPOINT_INTERVAL_MS, 9), [(1, 700)]);
        apply_changes(&mut lessor, [checkpointed(700)], 2 * CHECKPOINT_INTERVAL_MS);
        assert_eq!(lessor.checkpoints_due(3 * CHECKPOINT_INTERVAL_MS, 9), [(1, 400)]);
        assert_eq!(lessor.renew(1, 3 * CHECKPOINT_INTERVAL_MS), renewed(true));
    }
}
