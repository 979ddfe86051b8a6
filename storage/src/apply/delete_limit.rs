//! The limit on the keys that one command deletes.
//!
//! A delete is atomic, and pauses the consensus thread for a time proportional to its keys. The
//! member that receives a request checks it before proposing it, so apply does not depend on the
//! limit. The expiry of a lease cannot be rejected, so the put that would overfill the lease is.

use super::StateMachine;
use crate::{
    Rejected,
    command::{Command, DeleteRange, Put, Txn, TxnOp},
    mvcc::RangeEnd,
};

impl StateMachine {
    /// Checks `command` against the current state. Cost: O(log keys) for each operation.
    ///
    /// # Errors
    /// [`Rejected::DeleteTooLarge`] if it, or either branch of a transaction, deletes more than
    /// `keys_max` keys. [`Rejected::LeaseFull`] if it adds a key to a lease that has that many.
    pub fn check_delete_limit(&self, command: &Command, keys_max: usize) -> Result<(), Rejected> {
        if self.store.index.live_len() < keys_max {
            return Ok(());
        }
        match command {
            Command::As { command, .. } | Command::InTerm { command, .. } => {
                self.check_delete_limit(command, keys_max)
            }
            Command::Put(put) => self.check_lease(put, keys_max),
            Command::DeleteRange(delete) => self.spend(delete, keys_max).map(drop),
            Command::Txn(txn) => self.spend_txn(txn, keys_max, keys_max).map(drop),
            _ => Ok(()),
        }
    }

    fn check_lease(&self, put: &Put, keys_max: usize) -> Result<(), Rejected> {
        let current = self.store.index.live(&put.key).map(|entry| entry.newest.lease);
        if self.store.leases.key_count(put.lease) >= keys_max && current != Some(put.lease) {
            return Err(Rejected::LeaseFull);
        }
        Ok(())
    }

    /// Returns what is left of `budget` after the keys of `delete`.
    fn spend(&self, delete: &DeleteRange, budget: usize) -> Result<usize, Rejected> {
        let keys =
            self.store.index.count(&delete.key, RangeEnd::new(&delete.range_end), self.revision());
        budget.checked_sub(keys).ok_or(Rejected::DeleteTooLarge)
    }

    /// Returns what is left of `budget` after the branch that deletes more.
    fn spend_txn(&self, txn: &Txn, budget: usize, keys_max: usize) -> Result<usize, Rejected> {
        let branch = |ops: &[TxnOp]| {
            ops.iter().try_fold(budget, |budget, op| match op {
                TxnOp::Put(put) => self.check_lease(put, keys_max).map(|()| budget),
                TxnOp::DeleteRange(delete) => self.spend(delete, budget),
                TxnOp::Txn(child) => self.spend_txn(child, budget, keys_max),
                TxnOp::Range(_) | TxnOp::Empty => Ok(budget),
            })
        };
        Ok(branch(&txn.success)?.min(branch(&txn.failure)?))
    }
}
