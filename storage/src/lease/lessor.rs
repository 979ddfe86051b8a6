//! The leader's lease deadlines. They are not persisted, and the caller supplies the time in
//! milliseconds.
//!
//! Follows etcd's `lessor`: a leader change restores the full TTL unless there is a checkpoint,
//! expiry is a replicated revoke, and checkpoints are taken every five minutes.

use std::collections::{BTreeMap, BTreeSet};

use super::LeaseChange;
use crate::{LeaseId, lease::LeaseInfo};

/// Time between checkpoints of one lease in milliseconds (etcd's five minutes).
pub const CHECKPOINT_INTERVAL_MS: u64 = 5 * 60 * 1000;

/// Delay before an expired lease is reported again, in case its revoke was lost.
pub const EXPIRED_RETRY_MS: u64 = 3000;

/// A lease ID and its remaining TTL in seconds.
pub type Checkpoint = (LeaseId, i64);

/// The result of renewing a lease.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Renewal {
    /// The lease was renewed. If `clear_checkpoint` is set, the caller should first propose a
    /// checkpoint of 0 seconds, because the table still has a shorter remaining TTL.
    Renewed {
        /// The full TTL in seconds.
        ttl_s: i64,
        /// The table holds a checkpoint.
        clear_checkpoint: bool,
    },
    /// The lease has expired and is being revoked. Wait for the revoke, then respond as for
    /// `Unknown`.
    Expired,
    /// No such lease.
    Unknown,
}

#[derive(Clone, Copy, Debug)]
struct Deadline {
    ttl_s: i64,
    expires_ms: u64,
    /// When `expired` next reports the lease.
    due_ms: u64,
    checkpoint_ms: u64,
    checkpointed: bool,
}

/// Tracks the deadlines of all leases while this member is the leader.
#[derive(Debug, Default)]
pub struct Lessor {
    /// The term in which this member is the leader, if any.
    leader_term: Option<u64>,
    /// Grace period added after an election, during which clients could not renew.
    extend_ms: u64,
    deadlines: BTreeMap<LeaseId, Deadline>,
    by_due: BTreeSet<(u64, LeaseId)>,
    by_checkpoint: BTreeSet<(u64, LeaseId)>,
    /// The leases that [`Lessor::expired`] has returned, and in which term. Their revocation may
    /// commit at any time in that term, so a reset of the deadlines must not make them renewable.
    revoking: BTreeMap<LeaseId, Option<u64>>,
    /// The same for checkpoints that are not yet applied, which a renewal must clear too.
    checkpointing: BTreeMap<LeaseId, Option<u64>>,
}

impl Lessor {
    /// Creates an inactive lessor. `extend_ms` is the election timeout.
    #[must_use]
    pub fn new(extend_ms: u64) -> Self {
        Self { extend_ms, ..Self::default() }
    }

    /// Returns the term in which this member is the leader, as of the last [`Lessor::sync`].
    #[must_use]
    pub fn leader_term(&self) -> Option<u64> {
        self.leader_term
    }

    /// Updates the deadlines to match leadership and the lease table. `changes` lists the changes
    /// since the last call, or is `None` if some were lost. `leases` loads the whole table.
    pub fn sync(
        &mut self,
        leader_term: Option<u64>,
        now_ms: u64,
        changes: Option<Vec<LeaseChange>>,
        leases: impl FnOnce() -> Vec<LeaseInfo>,
    ) {
        for change in changes.iter().flatten() {
            if let LeaseChange::Revoked { id } = change {
                self.revoking.remove(id);
            }
            if let LeaseChange::Revoked { id }
            | LeaseChange::Checkpointed { id, remaining_s: 1.. } = change
            {
                self.checkpointing.remove(id);
            }
        }
        let previous_term = std::mem::replace(&mut self.leader_term, leader_term);
        if leader_term.is_none() {
            self.clear();
        } else if leader_term != previous_term {
            self.reload(now_ms, self.extend_ms, leases());
            for change in changes.unwrap_or_default() {
                // Newly granted leases were not affected by the election and get no grace period.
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
    }

    fn apply_change(&mut self, change: LeaseChange, now_ms: u64) {
        match change {
            LeaseChange::Granted { id, ttl_s } => {
                self.set(id, ttl_s, now_ms, secs_to_ms(ttl_s), false);
            }
            LeaseChange::Revoked { id } => self.remove(id),
            LeaseChange::Checkpointed { id, remaining_s } => {
                let Some(deadline) = self.deadlines.get_mut(&id) else { return };
                deadline.checkpointed = remaining_s > 0;
                // A renewal has cleared the checkpoint, from which the deadline may have been loaded since.
                if remaining_s == 0 && !self.revoking.contains_key(&id) {
                    let ttl_s = deadline.ttl_s;
                    self.set(id, ttl_s, now_ms, secs_to_ms(ttl_s), false);
                }
            }
        }
    }

    /// Resets each deadline to the lease's remaining TTL plus `extend_ms`.
    fn reload(&mut self, now_ms: u64, extend_ms: u64, leases: Vec<LeaseInfo>) {
        self.clear();
        for lease in leases {
            let remaining_ms = secs_to_ms(lease.remaining_s).saturating_add(extend_ms);
            let checkpointed = lease.remaining_s < lease.ttl_s;
            self.set(lease.id, lease.ttl_s, now_ms, remaining_ms, checkpointed);
        }
        for proposed in [&mut self.revoking, &mut self.checkpointing] {
            proposed
                .retain(|id, term| *term == self.leader_term && self.deadlines.contains_key(id));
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
        // A lease that expires within one interval needs no checkpoint.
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

    /// Resets a lease to its full TTL.
    pub fn renew(&mut self, id: LeaseId, now_ms: u64) -> Renewal {
        let Some(&deadline) = self.deadlines.get(&id) else { return Renewal::Unknown };
        if deadline.expires_ms <= now_ms || self.revoking.contains_key(&id) {
            return Renewal::Expired;
        }
        let ttl_s = deadline.ttl_s;
        self.set(id, ttl_s, now_ms, secs_to_ms(ttl_s), deadline.checkpointed);
        let clear_checkpoint = deadline.checkpointed || self.checkpointing.contains_key(&id);
        Renewal::Renewed { ttl_s, clear_checkpoint }
    }

    /// Returns whether the lease exists and had expired by `now_ms`.
    #[must_use]
    pub fn is_expired(&self, id: LeaseId, now_ms: u64) -> bool {
        self.deadlines.get(&id).is_some_and(|deadline| deadline.expires_ms <= now_ms)
    }

    /// Returns the remaining TTL rounded down to seconds (0 if expired), or `None` for an unknown
    /// lease.
    #[must_use]
    pub fn remaining_s(&self, id: LeaseId, now_ms: u64) -> Option<i64> {
        let remaining_ms = self.deadlines.get(&id)?.expires_ms.saturating_sub(now_ms);
        if self.revoking.contains_key(&id) {
            return Some(0);
        }
        i64::try_from(remaining_ms / 1000).ok()
    }

    /// Returns up to `max` expired leases, earliest first. A lease is returned again only after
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
            self.revoking.insert(id, self.leader_term);
            if let Some(deadline) = self.deadlines.get_mut(&id) {
                deadline.due_ms = retry_ms;
            }
        }
        due.into_iter().map(|(_, id)| id).collect()
    }

    /// Makes a checkpoint due now for every lease that has less than its TTL left.
    pub fn schedule_checkpoints(&mut self, now_ms: u64) {
        for (&id, deadline) in &mut self.deadlines {
            if deadline.expires_ms.saturating_sub(now_ms) < secs_to_ms(deadline.ttl_s - 1) {
                self.by_checkpoint.remove(&(deadline.checkpoint_ms, id));
                deadline.checkpoint_ms = now_ms;
                self.by_checkpoint.insert((now_ms, id));
            }
        }
    }

    /// Returns up to `max` due checkpoints and schedules the next one for each lease.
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
                self.checkpointing.insert(id, self.leader_term);
                checkpoints
                    .push((id, i64::try_from(remaining_ms.div_ceil(1000)).unwrap_or(i64::MAX)));
            }
        }
        checkpoints
    }

    /// Returns all leases, soonest to expire first.
    #[must_use]
    pub fn by_expiry(&self) -> Vec<LeaseId> {
        let mut all: Vec<_> =
            self.deadlines.iter().map(|(&id, deadline)| (deadline.expires_ms, id)).collect();
        all.sort_unstable();
        all.into_iter().map(|(_, id)| id).collect()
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

    /// Creates a lessor that becomes leader at time 0 and then grants `leases`.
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
        lessor.sync(lessor.leader_term(), now_ms, Some(changes), || panic!("unexpected reload"));
    }

    #[test]
    fn new_leader_adds_grace_period_to_remaining_ttl() {
        let mut lessor = Lessor::new(500);
        lessor.sync(None, 0, Some(vec![granted(9, 10)]), || panic!("unexpected reload"));
        assert_eq!(lessor.renew(9, 0), Renewal::Unknown, "a follower tracks no leases");
        let table = || vec![lease(1, 10, 10), lease(2, 100, 7), lease(3, 2, 2)];
        // Lease 3 was just granted. Lease 4 has already been revoked.
        lessor.sync(Some(4), 1000, Some(vec![granted(3, 2), granted(4, 2)]), table);
        assert_eq!(lessor.remaining_s(1, 1000), Some(10));
        assert_eq!(lessor.remaining_s(2, 1000), Some(7));
        assert_eq!(lessor.by_expiry(), [3, 2, 1]);
        assert_eq!(lessor.expired(2999, 10), []);
        assert_eq!(lessor.expired(3000, 10), [3], "a new lease gets no grace period");
        assert_eq!(lessor.expired(8499, 10), [3], "the revoke may have been lost");
        assert_eq!(lessor.expired(8500, 10), [2]);
        assert_eq!(lessor.renew(1, 2000), Renewal::Renewed { ttl_s: 10, clear_checkpoint: false });
        assert_eq!(lessor.remaining_s(1, 2001), Some(9), "rounded down");
        lessor.sync(Some(5), 2001, None, table);
        assert_eq!(lessor.expired(4500, 10), [], "each new term adds a grace period");
        assert_eq!(lessor.expired(4501, 10), [3]);
        lessor.sync(None, 4501, None, || panic!("unexpected reload"));
        assert_eq!(lessor.by_expiry(), []);
    }

    #[test]
    fn lease_is_not_renewed_while_its_revocation_can_commit() {
        let table = || vec![lease(1, 2, 2), lease(2, 9, 9)];
        let renewed = |ttl_s| Renewal::Renewed { ttl_s, clear_checkpoint: false };
        let regranted = vec![LeaseChange::Revoked { id: 1 }, granted(1, 2)];
        for loses_quorum in [false, true] {
            for (term, changes, expected) in [
                (1, None, Renewal::Expired),
                (1, Some(Vec::new()), Renewal::Expired),
                (1, Some(regranted.clone()), renewed(2)),
                (2, None, renewed(2)),
            ] {
                let mut lessor = leader_with([(1, 2), (2, 9)]);
                assert_eq!(lessor.expired(2000, 9), [1]);
                if loses_quorum {
                    lessor.sync(None, 2100, None, Vec::new);
                }
                lessor.sync(Some(term), 2200, changes, table);
                assert_eq!(lessor.remaining_s(1, 2300) == Some(0), expected == Renewal::Expired);
                assert_eq!(lessor.renew(1, 2300), expected);
                assert_eq!(lessor.renew(2, 2300), renewed(9));
            }
        }
    }

    #[test]
    fn reloads_table_after_lost_changes() {
        let mut lessor = leader_with([(1, 10), (2, 10)]);
        lessor.sync(Some(1), 5000, None, || vec![lease(2, 10, 10), lease(3, 4, 4)]);
        assert_eq!(lessor.by_expiry(), [3, 2]);
        assert_eq!(lessor.remaining_s(3, 5000), Some(4), "no grace period without an election");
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
    fn cleared_checkpoint_restores_a_deadline_that_was_loaded_from_it() {
        let mut lessor = Lessor::new(1000);
        lessor.sync(Some(1), 0, None, || vec![LeaseInfo { id: 1, ttl_s: 60, remaining_s: 2 }]);
        let cleared = LeaseChange::Checkpointed { id: 1, remaining_s: 0 };
        lessor.sync(Some(1), 100, Some(vec![cleared]), Vec::new);
        assert!(lessor.expired(60_099, 9).is_empty());
        assert_eq!(lessor.expired(60_100, 9), [1]);
    }

    #[test]
    fn renewal_clears_a_checkpoint_that_is_not_yet_applied() {
        let (mut lessor, now_ms) = (Lessor::new(1000), CHECKPOINT_INTERVAL_MS);
        let table = || vec![LeaseInfo { id: 1, ttl_s: 1000, remaining_s: 1000 }];
        let renewed = |clear_checkpoint| Renewal::Renewed { ttl_s: 1000, clear_checkpoint };
        lessor.sync(Some(1), 0, None, table);
        assert_eq!(lessor.checkpoints_due(now_ms, 9).len(), 1);
        let earlier_clear = LeaseChange::Checkpointed { id: 1, remaining_s: 0 };
        lessor.sync(Some(1), now_ms, Some(vec![earlier_clear]), table);
        assert_eq!(lessor.renew(1, now_ms), renewed(true), "after an earlier one is cleared");
        lessor.sync(None, now_ms, None, table);
        lessor.sync(Some(1), now_ms, None, table);
        assert_eq!(lessor.renew(1, now_ms), renewed(true), "after the quorum has returned");
        lessor.sync(Some(2), now_ms, None, table);
        assert_eq!(lessor.renew(1, now_ms), renewed(false), "it has no effect in a later term");
    }

    #[test]
    fn checkpoints_only_long_leases() {
        let mut lessor = leader_with([(1, 1000), (2, 300)]);
        let checkpointed = |remaining_s| LeaseChange::Checkpointed { id: 1, remaining_s };
        assert_eq!(lessor.checkpoints_due(CHECKPOINT_INTERVAL_MS - 1, 9), []);
        assert_eq!(lessor.checkpoints_due(CHECKPOINT_INTERVAL_MS, 9), [(1, 700)]);
        assert_eq!(lessor.checkpoints_due(CHECKPOINT_INTERVAL_MS, 9), []);
        let renewed = |clear_checkpoint| Renewal::Renewed { ttl_s: 1000, clear_checkpoint };
        assert_eq!(
            lessor.renew(1, CHECKPOINT_INTERVAL_MS),
            renewed(true),
            "the checkpoint is in flight"
        );
        apply_changes(&mut lessor, [checkpointed(700), checkpointed(0)], CHECKPOINT_INTERVAL_MS);
        assert_eq!(lessor.renew(1, CHECKPOINT_INTERVAL_MS), renewed(false));
        assert_eq!(lessor.checkpoints_due(2 * CHECKPOINT_INTERVAL_MS, 9), [(1, 700)]);
        apply_changes(&mut lessor, [checkpointed(700)], 2 * CHECKPOINT_INTERVAL_MS);
        assert_eq!(lessor.checkpoints_due(3 * CHECKPOINT_INTERVAL_MS, 9), [(1, 400)]);
        assert_eq!(lessor.renew(1, 3 * CHECKPOINT_INTERVAL_MS), renewed(true));
    }
}
