//! The quotas, and the leader's check of the database's quota, which also counts the writes that
//! are not applied yet.
//!
//! The size in use differs between members, because each prunes history at its own pace. Apply can
//! therefore not depend on it. The leader decides before it appends, and the log holds the decision.

use std::collections::{BTreeMap, VecDeque};

use bytes::Bytes;

use super::StateMachine;
use crate::{
    Rejected,
    auth::Caller,
    command::{Command, Put, Txn, TxnOp},
    mvcc::validate::quota_cost_bytes,
    quota::{Quota, Usage},
    v2,
    version::LIMITS_VERSION,
};

/// Size above which the ledger remembers a value. A copy of a value costs at least this much.
const LARGE_VALUE_BYTES: usize = 4 << 10;
/// Writes that have a [`Quota`] leave this fraction of the database's quota to the others.
const RESERVE_DIVISOR: u64 = 8;

/// The space that the admitted batches may take, oldest first.
#[derive(Debug, Default)]
pub struct QuotaLedger(VecDeque<Charge>);

impl QuotaLedger {
    /// Forgets all but the newest `count` batches. The others must have been applied or discarded.
    pub fn keep_newest(&mut self, count: usize) {
        self.0.drain(..self.0.len().saturating_sub(count));
    }
}

/// The space that one batch may take.
#[derive(Debug, Default)]
struct Charge {
    bytes: u64,
    /// The part of `bytes` for the v2 tree.
    v2_bytes: u64,
    /// The largest value written to each key, which `ignore_value` can copy before it is applied.
    large_values: BTreeMap<Bytes, usize>,
}

impl StateMachine {
    pub(super) fn set_quota(&mut self, quota: &Quota) -> Result<(), Rejected> {
        self.store.index.set_quota(quota, self.store.revision)?;
        self.tables.set(quota.row_key(), self.store.index.quotas.row(quota));
        Ok(())
    }

    /// Returns the quotas of prefixes and then of users, each in order. Users have no usage.
    #[must_use]
    pub fn quotas(&self) -> Vec<(Quota, Usage)> {
        self.store.index.quotas.list().collect()
    }

    /// Returns the number of requests per second that a [`Quota::User`] allows `user`.
    #[must_use]
    pub fn requests_per_s_max(&self, user: &str) -> Option<u32> {
        self.store.index.quotas.requests_per_s_max(user)
    }

    /// Returns true if the caller of `command`, or a key that it may put, has a [`Quota`]. A lease
    /// has no key, so it has one unless its caller may also write keys without a quota.
    #[must_use]
    pub fn has_quota(&self, command: &Command) -> bool {
        let quotas = &self.store.index.quotas;
        match command {
            _ if quotas.is_empty() => false,
            Command::As { caller: Caller::User { name, .. }, .. }
                if quotas.requests_per_s_max(name).is_some() =>
            {
                true
            }
            Command::As { caller: Caller::User { name, .. }, command }
                if matches!(**command, Command::LeaseGrant { .. }) =>
            {
                self.auth.writes_only_below(name, |key| quotas.prefix_of(key))
            }
            Command::As { command, .. } | Command::InTerm { command, .. } => {
                self.has_quota(command)
            }
            Command::Put(put) => quotas.covers(&put.key),
            Command::Txn(txn) => self.txn_has_quota(txn),
            _ => false,
        }
    }

    fn txn_has_quota(&self, txn: &Txn) -> bool {
        txn.success.iter().chain(&txn.failure).any(|op| match op {
            TxnOp::Put(put) => self.store.index.quotas.covers(&put.key),
            TxnOp::Txn(child) => self.txn_has_quota(child),
            _ => false,
        })
    }

    /// Deletes are always allowed, so their tombstones count in advance. A writer could also mislead
    /// the estimate of the size in use, by deleting only the small keys of each block.
    fn reaches_reserve(&self, used: u64) -> bool {
        let used =
            used + self.store.index.quotas.tombstone_bytes() + self.store.history.uncertain_bytes();
        self.reaches_quota(used + used / (RESERVE_DIVISOR - 1))
    }

    /// Charges the batch `commands` to `ledger`, and replaces those that would reach the quota with
    /// [`Command::OverQuota`] of `member_id`, or with [`Command::OverReserve`] if they
    /// [have a quota](Self::has_quota) of their own. Returns true if any was replaced. Does nothing
    /// below cluster version 3.
    pub fn admit(
        &self,
        ledger: &mut QuotaLedger,
        member_id: u64,
        commands: &mut [Command],
    ) -> bool {
        let before = self.size_in_use_bytes() + ledger.0.iter().map(|it| it.bytes).sum::<u64>();
        let v2_before = self.v2.bytes() + ledger.0.iter().map(|it| it.v2_bytes).sum::<u64>();
        let (mut used, mut v2_used) = (before, v2_before);
        ledger.0.push_back(Charge::default());
        let mut is_changed = false;
        for command in commands {
            let (cost, is_v2) = self.cost_bytes(ledger, command);
            // Only the v2 tree counts against a v2 write: see `is_v2_over_quota`.
            let total = cost + if is_v2 { v2_used } else { used };
            if cost > 0 && !is_v2 && self.has_quota(command) {
                // Twice the cost covers the tombstones of its keys.
                if self.reaches_reserve(used + 2 * cost) {
                    (*command, is_changed) = (Command::OverReserve, true);
                } else {
                    used += 2 * cost;
                }
            } else if cost > 0
                && self.reaches_quota(total)
                && self.cluster_version() >= LIMITS_VERSION
            {
                *command = Command::OverQuota { member_id };
                is_changed = true;
            } else {
                used += cost;
                v2_used += if is_v2 { cost } else { 0 };
            }
        }
        if let Some(charge) = ledger.0.back_mut() {
            (charge.bytes, charge.v2_bytes) = (used - before, v2_used - v2_before);
        }
        is_changed
    }

    /// Returns the most that `command` can add, apart from tombstones, and whether it is a v2 write.
    fn cost_bytes(&self, ledger: &mut QuotaLedger, command: &Command) -> (u64, bool) {
        let copied = match command {
            Command::As { command, .. } | Command::InTerm { command, .. } => {
                return self.cost_bytes(ledger, command);
            }
            Command::V2(change) => match &**change {
                v2::Change::Write(write) => return (self.v2.cost_bytes(write), true),
                v2::Change::Expire { .. } => 0,
            },
            Command::Migrate(_) if self.is_restoring() => return (0, false),
            Command::Put(put) => self.copied_bytes(ledger, put),
            Command::Txn(txn) => self.txn_copied_bytes(ledger, txn),
            _ => 0,
        };
        (quota_cost_bytes(command) + copied, false)
    }

    fn txn_copied_bytes(&self, ledger: &mut QuotaLedger, txn: &Txn) -> u64 {
        let mut branch = |ops: &[TxnOp]| -> u64 {
            let copied = |op: &TxnOp| match op {
                TxnOp::Put(put) => self.copied_bytes(ledger, put),
                TxnOp::Txn(child) => self.txn_copied_bytes(ledger, child),
                _ => 0,
            };
            ops.iter().map(copied).sum()
        };
        branch(&txn.success).max(branch(&txn.failure))
    }

    /// Returns the size of the value that `put` copies, and remembers a large value that it carries.
    fn copied_bytes(&self, ledger: &mut QuotaLedger, put: &Put) -> u64 {
        if !put.ignore_value {
            if put.value.len() > LARGE_VALUE_BYTES
                && let Some(charge) = ledger.0.back_mut()
            {
                let largest = charge.large_values.entry(put.key.clone()).or_default();
                *largest = put.value.len().max(*largest);
            }
            return 0;
        }
        // Apply reads the same value, and stops the member if that fails.
        let stored = self.version_at(&put.key, self.revision()).ok().flatten();
        let admitted = ledger.0.iter().filter_map(|it| it.large_values.get(&put.key).copied());
        let admitted = admitted.max().unwrap_or(LARGE_VALUE_BYTES);
        stored.map_or(0, |kv| kv.value.len()).max(admitted) as u64
    }
}
