//! The leader's quota check, which also counts the writes that are not applied yet.
//!
//! The size in use differs between members, because each prunes history at its own pace. Apply can
//! therefore not depend on it. The leader decides before it appends, and the log holds the decision.

use std::collections::BTreeMap;

use bytes::Bytes;

use super::StateMachine;
use crate::{
    command::{Command, Put, Txn, TxnOp},
    mvcc::validate::quota_cost_bytes,
    v2,
    version::LIMITS_VERSION,
};

/// Size above which the ledger remembers a value. A copy of a value costs at least this much.
const LARGE_VALUE_BYTES: usize = 4 << 10;

/// The space that admitted writes may take. Start a new ledger once they have all been applied.
#[derive(Debug, Default)]
pub struct QuotaLedger {
    /// Bytes of all data and of the v2 tree, including the admitted writes.
    used: Option<(u64, u64)>,
    /// The largest value written to each key, which `ignore_value` can copy before it is applied.
    large_values: BTreeMap<Bytes, usize>,
}

impl StateMachine {
    /// Charges `commands` to `ledger`, and replaces those that would reach the quota with
    /// [`Command::OverQuota`] of `member_id`. Returns true if any was replaced. Does nothing below
    /// cluster version 3.
    pub fn admit(
        &self,
        ledger: &mut QuotaLedger,
        member_id: u64,
        commands: &mut [Command],
    ) -> bool {
        let (mut used, mut v2_used) =
            ledger.used.unwrap_or_else(|| (self.size_in_use_bytes(), self.v2.bytes()));
        let mut is_changed = false;
        for command in commands {
            let (cost, is_v2) = self.cost_bytes(ledger, command);
            // Only the v2 tree counts against a v2 write: see `is_v2_over_quota`.
            let total = cost + if is_v2 { v2_used } else { used };
            if cost > 0 && self.reaches_quota(total) && self.cluster_version() >= LIMITS_VERSION {
                *command = Command::OverQuota { member_id };
                is_changed = true;
            } else {
                used += cost;
                v2_used += if is_v2 { cost } else { 0 };
            }
        }
        ledger.used = Some((used, v2_used));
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
            if put.value.len() > LARGE_VALUE_BYTES {
                let largest = ledger.large_values.entry(put.key.clone()).or_default();
                *largest = put.value.len().max(*largest);
            }
            return 0;
        }
        // Apply reads the same value, and stops the member if that fails.
        let stored = self.version_at(&put.key, self.revision()).ok().flatten();
        let admitted = ledger.large_values.get(&put.key).copied().unwrap_or(LARGE_VALUE_BYTES);
        stored.map_or(0, |kv| kv.value.len()).max(admitted) as u64
    }
}
