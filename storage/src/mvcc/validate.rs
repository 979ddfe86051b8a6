//! Stateless request validation, run before a command is proposed.
//!
//! Messages and the order of checks match etcd 3.5.1. Sort options are validated as in later
//! releases.

use std::{
    collections::{BTreeMap, BTreeSet},
    ops::Bound,
};

use super::{range::is_known_sort, txn};
use crate::{
    Command,
    command::{DeleteRange, Put, Range, Txn, TxnOp},
};

pub use super::txn::TXN_DEPTH_MAX;

/// Maximum number of compares, or of operations per branch (etcd `--max-txn-ops`).
pub const TXN_OPS_MAX: usize = 128;

/// Overhead that etcd's quota charges per put, in addition to the key and value.
pub(crate) const PUT_OVERHEAD_BYTES: u64 = 256;

/// The size that etcd's quota charges for a lease grant.
pub(crate) const LEASE_GRANT_BYTES: u64 = 64;

/// A request validation error. The messages match etcd's.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum ValidationError {
    /// The key is empty.
    #[error("etcdserver: key is not provided")]
    EmptyKey,
    /// `ignore_value` together with a value.
    #[error("etcdserver: value is provided")]
    ValueProvided,
    /// `ignore_lease` together with a lease.
    #[error("etcdserver: lease is provided")]
    LeaseProvided,
    /// Too many operations in a transaction, or transactions nested too deep.
    #[error("etcdserver: too many operations in txn request")]
    TooManyOps,
    /// A key written twice.
    #[error("etcdserver: duplicate key given in txn request")]
    DuplicateKey,
    /// An operation without a request.
    #[error("etcdserver: key not found")]
    KeyNotFound,
    /// The sort order or target is unknown.
    #[error("etcdserver: invalid sort option")]
    InvalidSortOption,
}

/// Checks a range request.
///
/// # Errors
/// [`ValidationError::EmptyKey`], [`ValidationError::InvalidSortOption`].
pub fn range(range: &Range) -> Result<(), ValidationError> {
    if range.key.is_empty() {
        return Err(ValidationError::EmptyKey);
    }
    if !is_known_sort(range.sort_order, range.sort_target) {
        return Err(ValidationError::InvalidSortOption);
    }
    Ok(())
}

/// Checks a put request.
///
/// # Errors
/// [`ValidationError::EmptyKey`], [`ValidationError::ValueProvided`], [`ValidationError::LeaseProvided`].
pub fn put(put: &Put) -> Result<(), ValidationError> {
    if put.key.is_empty() {
        return Err(ValidationError::EmptyKey);
    }
    if put.ignore_value && !put.value.is_empty() {
        return Err(ValidationError::ValueProvided);
    }
    if put.ignore_lease && put.lease != 0 {
        return Err(ValidationError::LeaseProvided);
    }
    Ok(())
}

/// Checks a delete request.
///
/// # Errors
/// [`ValidationError::EmptyKey`].
pub fn delete_range(delete: &DeleteRange) -> Result<(), ValidationError> {
    if delete.key.is_empty() { Err(ValidationError::EmptyKey) } else { Ok(()) }
}

/// Checks a whole transaction; `ops_max` is usually [`TXN_OPS_MAX`].
///
/// Cost: O(n log n) in its operations.
///
/// # Errors
/// Any [`ValidationError`].
pub fn txn(txn: &Txn, ops_max: usize) -> Result<(), ValidationError> {
    if txn::depth(txn) > TXN_DEPTH_MAX {
        return Err(ValidationError::TooManyOps);
    }
    check_ops(txn, ops_max)?;
    collect_writes(&txn.success)?;
    collect_writes(&txn.failure)?;
    Ok(())
}

/// Checks operation counts and validates each operation.
fn check_ops(txn: &Txn, ops_max: usize) -> Result<(), ValidationError> {
    let ops = txn.compare.len().max(txn.success.len()).max(txn.failure.len());
    // Nested transactions get the remainder of the limit.
    let remaining = ops_max.checked_sub(ops).ok_or(ValidationError::TooManyOps)?;
    if txn.compare.iter().any(|compare| compare.key.is_empty()) {
        return Err(ValidationError::EmptyKey);
    }
    for op in txn.success.iter().chain(&txn.failure) {
        match op {
            TxnOp::Range(op) => range(op)?,
            TxnOp::Put(op) => put(op)?,
            TxnOp::DeleteRange(op) => delete_range(op)?,
            TxnOp::Txn(child) => check_ops(child, remaining)?,
            TxnOp::Empty => return Err(ValidationError::KeyNotFound),
        }
    }
    Ok(())
}

/// Keys that a list of operations puts and deletes, whichever branches are taken.
#[derive(Default)]
struct Writes<'a> {
    puts: BTreeSet<&'a [u8]>,
    deletes: Spans<'a>,
}

/// Rejects a key that is put twice, or both put and deleted. As in etcd:
/// - this level's deletes are collected first, then nested transactions are checked in order, then
///   this level's puts;
/// - the branches of a nested transaction are mutually exclusive, so both may put the same key;
/// - a nested delete is not checked against earlier puts.
fn collect_writes(ops: &[TxnOp]) -> Result<Writes<'_>, ValidationError> {
    let mut all = Writes::default();
    for op in ops {
        if let TxnOp::DeleteRange(delete) = op {
            all.deletes.insert(&delete.key, &delete.range_end);
        }
    }
    for op in ops {
        let TxnOp::Txn(child) = op else { continue };
        let success = collect_writes(&child.success)?;
        let failure = collect_writes(&child.failure)?;
        let duplicate = |key: &&[u8]| all.puts.contains(key) || all.deletes.contains(key);
        if success.puts.iter().any(duplicate) || failure.puts.iter().any(duplicate) {
            return Err(ValidationError::DuplicateKey);
        }
        for mut writes in [success, failure] {
            if writes.puts.len() > all.puts.len() {
                std::mem::swap(&mut writes.puts, &mut all.puts);
            }
            all.puts.extend(writes.puts);
            all.deletes.extend(writes.deletes);
        }
    }
    for op in ops {
        let TxnOp::Put(put) = op else { continue };
        if all.deletes.contains(&put.key) || !all.puts.insert(&put.key) {
            return Err(ValidationError::DuplicateKey);
        }
    }
    Ok(all)
}

/// A set of disjoint key spans, sorted by start.
#[derive(Default)]
struct Spans<'a> {
    spans: BTreeMap<&'a [u8], SpanEnd<'a>>,
}

/// The end of a span: exclusive for a range, inclusive for a single key.
#[derive(Clone, Copy, PartialEq, Eq)]
struct SpanEnd<'a> {
    key: &'a [u8],
    included: bool,
}

impl SpanEnd<'_> {
    fn order(&self) -> (&[u8], bool) {
        (self.key, self.included)
    }

    fn is_above(&self, key: &[u8]) -> bool {
        if self.included { key <= self.key } else { key < self.key }
    }
}

impl<'a> Spans<'a> {
    /// Adds a range. As in etcd, an end of `\0` is taken literally, so an open-ended delete covers
    /// nothing.
    fn insert(&mut self, start: &'a [u8], range_end: &'a [u8]) {
        let end = match range_end {
            [] => SpanEnd { key: start, included: true },
            end if end <= start => return,
            end => SpanEnd { key: end, included: false },
        };
        self.add(start, end);
    }

    fn add(&mut self, mut start: &'a [u8], mut end: SpanEnd<'a>) {
        let below = (Bound::Unbounded, Bound::Included(start));
        if let Some((&prev_start, &prev_end)) = self.spans.range::<[u8], _>(below).next_back()
            && prev_end.is_above(start)
        {
            start = prev_start;
            end = std::cmp::max_by(end, prev_end, |a, b| a.order().cmp(&b.order()));
        }
        let from = (Bound::Included(start), Bound::Unbounded);
        let mut overlapping = Vec::new();
        for (&other, &other_end) in self.spans.range::<[u8], _>(from) {
            if !end.is_above(other) {
                break;
            }
            overlapping.push(other);
            end = std::cmp::max_by(end, other_end, |a, b| a.order().cmp(&b.order()));
        }
        for other in overlapping {
            self.spans.remove(other);
        }
        self.spans.insert(start, end);
    }

    fn extend(&mut self, mut other: Self) {
        if other.spans.len() > self.spans.len() {
            std::mem::swap(&mut self.spans, &mut other.spans);
        }
        for (start, end) in other.spans {
            self.add(start, end);
        }
    }

    fn contains(&self, key: &[u8]) -> bool {
        let below = (Bound::Unbounded, Bound::Included(key));
        let span = self.spans.range::<[u8], _>(below).next_back();
        span.is_some_and(|(_, end)| end.is_above(key))
    }
}

/// Returns true if both branches contain only ranges, so the transaction needs no log entry.
#[must_use]
pub fn is_read_only(txn: &Txn) -> bool {
    txn.success.iter().chain(&txn.failure).all(|op| matches!(op, TxnOp::Range(_)))
}

/// A migration step of up to this size has no changes, and must work in a full store to compact it
/// or to cancel a cutover.
const MIGRATE_FREE_BYTES: usize = 24;

/// Returns etcd's quota cost of a command, which is 0 for commands allowed under NOSPACE. A
/// transaction costs as much as its more expensive branch, including nested transactions.
#[must_use]
pub fn quota_cost_bytes(command: &Command) -> u64 {
    match command {
        Command::Put(put) => put_cost(put),
        Command::Txn(txn) => txn_cost(txn),
        Command::LeaseGrant { .. } => LEASE_GRANT_BYTES,
        Command::Migrate(part) if part.data.len() > MIGRATE_FREE_BYTES => {
            // The size in use does not include staged parts, so the first one pays for all.
            part.data.len() as u64 * u64::from(part.count.saturating_sub(part.index))
        }
        Command::InTerm { command, .. } => quota_cost_bytes(command),
        _ => 0,
    }
}

fn put_cost(put: &Put) -> u64 {
    PUT_OVERHEAD_BYTES + put.key.len() as u64 + put.value.len() as u64
}

pub(crate) fn txn_cost(txn: &Txn) -> u64 {
    let branch = |ops: &[TxnOp]| -> u64 {
        let cost = |op: &TxnOp| match op {
            TxnOp::Put(put) => put_cost(put),
            TxnOp::Txn(child) => txn_cost(child),
            _ => 0,
        };
        ops.iter().map(cost).sum()
    };
    branch(&txn.success).max(branch(&txn.failure))
}

#[cfg(test)]
mod tests;
