//! Computes the size of a response before building it.
//!
//! A transaction can read the same range a hundred times, so a request of a few hundred bytes could
//! make every member build a response a hundred times the size of the data. A delete can likewise
//! request all previous values. The size is computed before anything is changed or loaded, and
//! requests above [`TXN_RESPONSE_BYTES_MAX`] fail with [`Rejected::ResponseTooLarge`].
//!
//! Invariants:
//! - the size depends only on replicated state, never on what is cached, so all members agree;
//! - it is based on the state before the transaction; the transaction's own writes are not counted,
//!   but the request size bounds them;
//! - previous values count as a read of the same keys in that state, even if the transaction
//!   deletes some of them first.
//!
//! A standalone put is not checked, because it returns at most one pair.

use std::borrow::Cow;

use super::{
    RangeEnd, Store,
    range::{Hit, hit, is_filtered, sort_key},
};
use crate::{
    Error, Rejected,
    command::{DeleteRange, Range, Txn, TxnOp},
    types::Rev,
};

/// Maximum total size of the pairs returned by a transaction or a delete, including previous
/// values.
pub const TXN_RESPONSE_BYTES_MAX: u64 = 256 << 20;
/// Fixed overhead counted per pair, in addition to its key and value.
const PAIR_BYTES: u64 = 160;
/// Number of single-key reads allowed without a size check. With typical values they stay below the
/// limit.
const UNCHECKED_POINT_READS_MAX: usize = 128;

/// Returns true if a transaction could return more than one value, considering all branches.
#[must_use]
pub fn may_be_large(txn: &Txn) -> bool {
    fn visit(txn: &Txn, reads: &mut usize) -> bool {
        txn.success.iter().chain(&txn.failure).any(|op| match op {
            TxnOp::Txn(child) => visit(child, reads),
            op => returned_range(op).is_some_and(|range| {
                *reads += 1;
                !range.range_end.is_empty() || *reads > 1
            }),
        })
    }
    visit(txn, &mut 0)
}

impl Store {
    /// Rejects `ops` if their combined response would exceed the limit.
    pub(super) fn check_response_size(&self, ops: &[&TxnOp]) -> super::Outcome<()> {
        let ranges = || ops.iter().filter_map(|op| returned_range(op));
        let all_single = ranges().all(|range| range.range_end.is_empty());
        if all_single && ranges().count() <= UNCHECKED_POINT_READS_MAX {
            return Ok(Ok(()));
        }
        Ok(self.response_bytes(ops)?.map(drop))
    }

    /// Returns the response size of `ops` in the current state.
    pub(super) fn response_bytes(&self, ops: &[&TxnOp]) -> super::Outcome<u64> {
        let mut bytes = 0;
        for range in ops.iter().filter_map(|op| returned_range(op)) {
            bytes += self.range_bytes(&range, TXN_RESPONSE_BYTES_MAX - bytes)?;
            if bytes > TXN_RESPONSE_BYTES_MAX {
                return Ok(Err(Rejected::ResponseTooLarge));
            }
        }
        Ok(Ok(bytes))
    }

    /// Returns the size of the previous values that a standalone delete would return.
    pub(crate) fn delete_response_bytes(&self, delete: &DeleteRange) -> super::Outcome<u64> {
        let Some(range) = prev_kv_range(delete).filter(|range| !range.range_end.is_empty()) else {
            return Ok(Ok(0));
        };
        let bytes = self.range_bytes(&range, TXN_RESPONSE_BYTES_MAX)?;
        Ok(if bytes > TXN_RESPONSE_BYTES_MAX { Err(Rejected::ResponseTooLarge) } else { Ok(bytes) })
    }

    /// Returns the response size of `range`. May stop counting once it exceeds `max`.
    fn range_bytes(&self, range: &Range, max: u64) -> Result<u64, Error> {
        // An invalid revision is rejected by a separate check.
        let Ok(revision) = self.check_revision(range.revision, self.revision) else { return Ok(0) };
        if is_filtered(range) || sort_key(range).is_some() {
            // With filters or sorting, the result is known only by running the range.
            let response = self.range(range, self.revision)?.unwrap_or_default();
            let pairs = response.kvs.iter();
            return Ok(pairs.map(|kv| pair_bytes(kv.key.len() + kv.value.len())).sum());
        }
        let limit = usize::try_from(range.limit).ok().filter(|&limit| limit > 0);
        let entries =
            self.index.range_at(&range.key, RangeEnd::new(&range.range_end), revision, false);
        let hits = entries.filter_map(|(key, entry)| hit(key, entry, revision));
        let mut bytes = 0;
        let mut uncached: Vec<Rev> = Vec::new();
        for hit in hits.take(limit.unwrap_or(usize::MAX)) {
            match hit {
                Hit::Newest(key, _) if range.keys_only => bytes += pair_bytes(key.len()),
                Hit::Newest(_, version) if version.data().is_some() => {
                    bytes += PAIR_BYTES + version.data_len();
                }
                Hit::Newest(_, version) => uncached.push(version.rev()),
                Hit::Older(rev) => uncached.push(rev),
            }
            if bytes > max {
                return Ok(bytes);
            }
        }
        uncached.sort_unstable();
        self.history.get_many(uncached.into_iter(), |_, kv| {
            let value = if range.keys_only { 0 } else { kv.value.len() };
            bytes += pair_bytes(kv.key.len() + value);
        })?;
        Ok(bytes)
    }
}

/// Returns a range equivalent to the pairs that `op` returns.
fn returned_range(op: &TxnOp) -> Option<Cow<'_, Range>> {
    match op {
        TxnOp::Range(range) => (!range.count_only).then_some(Cow::Borrowed(range)),
        TxnOp::Put(put) if put.prev_kv => {
            Some(Cow::Owned(Range { key: put.key.clone(), ..Range::default() }))
        }
        TxnOp::DeleteRange(delete) => prev_kv_range(delete).map(Cow::Owned),
        TxnOp::Put(_) | TxnOp::Txn(_) | TxnOp::Empty => None,
    }
}

/// Returns a range equivalent to the previous values that `delete` returns.
fn prev_kv_range(delete: &DeleteRange) -> Option<Range> {
    let (key, range_end) = (delete.key.clone(), delete.range_end.clone());
    delete.prev_kv.then(|| Range { key, range_end, ..Range::default() })
}

fn pair_bytes(data: usize) -> u64 {
    PAIR_BYTES + data as u64
}
