//! Transactions: evaluate compares, run checks, then execute operations.
//!
//! As in etcd, all compares, including nested ones, are evaluated against the initial state and
//! select a path. The operations on that path are checked against the same state, puts before
//! ranges. They then run in order, each seeing earlier writes. A rejected transaction therefore
//! changes nothing.
//!
//! Source: etcd `KV.Txn`, <https://etcd.io/docs/latest/learning/api/#transaction>; measured on
//! etcd 3.5.1.

use std::collections::BTreeSet;

use super::{Outcome, RangeEnd, Store, entry::Version, write::Writer};
use crate::{
    Error, Rejected, Revision,
    command::{Compare, CompareTarget, Put, Txn, TxnOp, TxnOpResponse, TxnResponse},
};

/// Maximum nesting depth of transactions. Bounds recursion here and in the codecs.
pub const TXN_DEPTH_MAX: usize = 32;

/// `Compare.CompareResult` numbers.
const EQUAL: i32 = 0;
const GREATER: i32 = 1;
const LESS: i32 = 2;
const NOT_EQUAL: i32 = 3;

/// The branch taken by a transaction and each nested one, in preorder.
#[derive(Debug, Default)]
struct Path {
    branches: Vec<bool>,
}

impl Store {
    /// Runs a read-only transaction, which may contain only ranges.
    pub(crate) fn read_txn(&self, txn: &Txn) -> Outcome<TxnResponse> {
        let path = self.choose_path(txn)?;
        if let Err(rejected) = self.check(txn, &path)? {
            return Ok(Err(rejected));
        }
        let succeeded = path.branches.first().copied().unwrap_or_default();
        let mut responses = Vec::new();
        for op in branch(txn, succeeded) {
            // Callers never pass other operations. Reject them like an empty one.
            let TxnOp::Range(range) = op else { return Ok(Err(Rejected::KeyNotFound)) };
            match self.range(range, self.revision)? {
                Ok(response) => responses.push(TxnOpResponse::Range(response)),
                Err(rejected) => return Ok(Err(rejected)),
            }
        }
        Ok(Ok(TxnResponse { succeeded, responses }))
    }

    fn choose_path(&self, txn: &Txn) -> Result<Path, Error> {
        let mut path = Path::default();
        self.extend_path(txn, &mut path)?;
        Ok(path)
    }

    fn extend_path(&self, txn: &Txn, path: &mut Path) -> Result<(), Error> {
        let mut succeeded = true;
        for compare in &txn.compare {
            if !self.compare(compare)? {
                succeeded = false;
                break;
            }
        }
        path.branches.push(succeeded);
        for op in branch(txn, succeeded) {
            if let TxnOp::Txn(child) = op {
                self.extend_path(child, path)?;
            }
        }
        Ok(())
    }

    /// Returns true if all keys in the range satisfy the compare. An empty range acts as one
    /// missing key.
    fn compare(&self, compare: &Compare) -> Result<bool, Error> {
        let mut has_keys = false;
        let range = self.index.live_range(&compare.key, RangeEnd::new(&compare.range_end));
        for (key, entry) in range {
            has_keys = true;
            if !self.compare_version(compare, key.len(), &entry.newest)? {
                return Ok(false);
            }
        }
        if has_keys {
            return Ok(true);
        }
        // A value compare on a missing key is always false, even with "!=".
        if matches!(compare.target, CompareTarget::Value(_)) {
            return Ok(false);
        }
        self.compare_version(compare, 0, &Version::default())
    }

    fn compare_version(
        &self,
        compare: &Compare,
        key_len: usize,
        current: &Version,
    ) -> Result<bool, Error> {
        let ordering = match &compare.target {
            CompareTarget::Version(operand) => current.version.cmp(operand),
            CompareTarget::Create(operand) => current.create_revision.cmp(operand),
            CompareTarget::Mod(operand) => current.rev().main.cmp(operand),
            CompareTarget::Lease(operand) => current.lease.cmp(operand),
            CompareTarget::Unknown => std::cmp::Ordering::Equal,
            CompareTarget::Value(operand) => match current.data() {
                Some(data) => data[key_len..].cmp(operand),
                None => self.history.get(current.rev())?.value.cmp(operand),
            },
        };
        Ok(match compare.result {
            EQUAL => ordering.is_eq(),
            GREATER => ordering.is_gt(),
            LESS => ordering.is_lt(),
            NOT_EQUAL => ordering.is_ne(),
            _ => true,
        })
    }

    /// Checks the operations on `path` against the initial state.
    fn check(&self, txn: &Txn, path: &Path) -> Outcome<()> {
        let mut ops = Vec::new();
        flatten(txn, &mut path.branches.iter().copied(), &mut ops);
        match self.check_ops(&ops) {
            Ok(()) => self.check_response_size(&ops),
            Err(rejected) => Ok(Err(rejected)),
        }
    }

    /// Returns the size of a transaction's response in the current state.
    pub(crate) fn txn_response_bytes(&self, txn: &Txn) -> Outcome<u64> {
        let path = self.choose_path(txn)?;
        let mut ops = Vec::new();
        flatten(txn, &mut path.branches.iter().copied(), &mut ops);
        self.response_bytes(&ops)
    }

    fn check_ops(&self, ops: &[&TxnOp]) -> Result<(), Rejected> {
        for op in ops {
            match op {
                TxnOp::Put(put) => self.check_txn_put(put)?,
                TxnOp::Empty => return Err(Rejected::KeyNotFound),
                _ => {}
            }
        }
        self.check_keys_not_deleted(ops)?;
        for op in ops {
            if let TxnOp::Range(range) = op {
                self.check_txn_range(range.revision)?;
                if !super::range::is_known_sort(range.sort_order, range.sort_target) {
                    return Err(Rejected::InvalidSortOption);
                }
            }
        }
        let puts =
            ops.iter().filter_map(|op| if let TxnOp::Put(it) = op { Some(it) } else { None });
        self.check_quotas(puts)
    }

    /// Deletes in the same command make no room.
    fn check_quotas<'a>(&self, puts: impl Iterator<Item = &'a Put>) -> Result<(), Rejected> {
        let quotas = &self.index.quotas;
        quotas.check(puts.filter(|put| quotas.covers(&put.key)).map(|put| {
            let stored = self.index.get(&put.key).and_then(|entry| entry.newest.value_len());
            let copied = stored.filter(|_| put.ignore_value).map(u64::from);
            (&put.key[..], copied.unwrap_or(put.value.len() as u64), stored.is_none())
        }))
    }

    /// Checks a put in a transaction: the key first, then the lease.
    fn check_txn_put(&self, put: &Put) -> Result<(), Rejected> {
        self.check_key_exists(put)?;
        self.check_lease(put)
    }

    /// Checks a standalone put: the lease first, then the key.
    pub(crate) fn check_put(&self, put: &Put) -> Result<(), Rejected> {
        self.check_lease(put)?;
        self.check_key_exists(put)?;
        self.check_quotas(std::iter::once(put))
    }

    fn check_lease(&self, put: &Put) -> Result<(), Rejected> {
        if put.lease != 0 && !self.leases.contains(put.lease) {
            return Err(Rejected::LeaseNotFound);
        }
        Ok(())
    }

    fn check_key_exists(&self, put: &Put) -> Result<(), Rejected> {
        if (put.ignore_value || put.ignore_lease) && self.index.live(&put.key).is_none() {
            return Err(Rejected::KeyNotFound);
        }
        Ok(())
    }

    /// Unlike in a standalone range, a negative revision is checked as is rather than treated as
    /// current.
    fn check_txn_range(&self, revision: Revision) -> Result<(), Rejected> {
        if revision == 0 {
            Ok(())
        } else if revision > self.revision {
            Err(Rejected::FutureRevision)
        } else if revision < self.compact_revision {
            Err(Rejected::Compacted { compact_revision: self.compact_revision })
        } else {
            Ok(())
        }
    }

    /// Rejects an `ignore_value` or `ignore_lease` put whose key is deleted earlier on the path,
    /// which validation allows for an open-ended delete. This case crashes etcd; here it is treated
    /// as a missing key.
    fn check_keys_not_deleted(&self, ops: &[&TxnOp]) -> Result<(), Rejected> {
        let mut deletes = Vec::new();
        let mut written: BTreeSet<&[u8]> = BTreeSet::new();
        for op in ops {
            match op {
                TxnOp::DeleteRange(delete) => {
                    deletes.push((&delete.key[..], RangeEnd::new(&delete.range_end)));
                    written.retain(|key| !deletes.last().is_some_and(|d| d.1.contains(d.0, key)));
                }
                TxnOp::Put(put) if deletes.is_empty() => {
                    written.insert(&put.key[..]);
                }
                TxnOp::Put(put) => {
                    let key = &put.key[..];
                    let needs_key = put.ignore_value || put.ignore_lease;
                    let is_deleted = || deletes.iter().any(|d| d.1.contains(d.0, key));
                    if needs_key && !written.contains(key) && is_deleted() {
                        return Err(Rejected::KeyNotFound);
                    }
                    written.insert(key);
                }
                _ => {}
            }
        }
        Ok(())
    }
}

/// Runs a transaction. A rejected transaction changes nothing.
pub(crate) fn apply(store: &mut Store, txn: &Txn) -> Outcome<TxnResponse> {
    if depth(txn) > TXN_DEPTH_MAX {
        return Ok(Err(Rejected::TooManyOps));
    }
    let path = store.choose_path(txn)?;
    if let Err(rejected) = store.check(txn, &path)? {
        return Ok(Err(rejected));
    }
    let mut writer = Writer::new(store);
    let response = run(&mut writer, txn, &mut path.branches.iter().copied())?;
    writer.finish();
    Ok(Ok(response))
}

fn run(
    writer: &mut Writer<'_>,
    txn: &Txn,
    path: &mut impl Iterator<Item = bool>,
) -> Result<TxnResponse, Error> {
    let succeeded = path.next().unwrap_or_default();
    let mut responses = Vec::new();
    for op in branch(txn, succeeded) {
        responses.push(match op {
            TxnOp::Put(put) => TxnOpResponse::Put(writer.put(put)?),
            TxnOp::DeleteRange(delete) => TxnOpResponse::DeleteRange(writer.delete_range(delete)?),
            TxnOp::Txn(child) => TxnOpResponse::Txn(run(writer, child, path)?),
            TxnOp::Range(range) => {
                // Already checked, so the range cannot be rejected.
                writer.counters.ranges += 1;
                let response = writer.store.range(range, writer.revision())?;
                TxnOpResponse::Range(response.unwrap_or_default())
            }
            TxnOp::Empty => continue,
        });
    }
    Ok(TxnResponse { succeeded, responses })
}

fn branch(txn: &Txn, succeeded: bool) -> &[TxnOp] {
    if succeeded { &txn.success } else { &txn.failure }
}

/// Collects the operations on `path` in execution order, inlining nested transactions.
fn flatten<'a>(txn: &'a Txn, path: &mut impl Iterator<Item = bool>, ops: &mut Vec<&'a TxnOp>) {
    for op in branch(txn, path.next().unwrap_or_default()) {
        match op {
            TxnOp::Txn(child) => flatten(child, path, ops),
            op => ops.push(op),
        }
    }
}

/// Returns the nesting depth, which is 1 for a flat transaction. Stops counting just past
/// [`TXN_DEPTH_MAX`].
pub(crate) fn depth(txn: &Txn) -> usize {
    let mut depth = 0;
    let mut level = vec![txn];
    while !level.is_empty() && depth <= TXN_DEPTH_MAX {
        depth += 1;
        level = (level.iter().flat_map(|txn| txn.success.iter().chain(&txn.failure)))
            .filter_map(|op| match op {
                TxnOp::Txn(child) => Some(child),
                _ => None,
            })
            .collect();
    }
    depth
}
