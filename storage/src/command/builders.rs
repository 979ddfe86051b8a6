//! Constructors for requests and transactions.

use bytes::Bytes;

use super::{Compare, CompareTarget, DeleteRange, Put, Range, Txn, TxnOp};

/// The operator of a [`Compare`]. Source: etcd `Compare.CompareResult`.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum CompareResult {
    /// The key's field equals the operand.
    Equal = 0,
    /// The key's field is greater than the operand.
    Greater = 1,
    /// The key's field is less than the operand.
    Less = 2,
    /// The key's field differs from the operand.
    NotEqual = 3,
}

impl Compare {
    /// Returns a condition on one key. `target` selects the field and carries the operand.
    #[must_use]
    pub fn new(key: impl Into<Bytes>, result: CompareResult, target: CompareTarget) -> Self {
        Self { result: result as i32, target, key: key.into(), range_end: Bytes::new() }
    }
}

impl Put {
    /// Returns a request that sets `key` to `value`, without a lease.
    #[must_use]
    pub fn new(key: impl Into<Bytes>, value: impl Into<Bytes>) -> Self {
        Self { key: key.into(), value: value.into(), ..Self::default() }
    }
}

impl Range {
    /// Returns a request that reads one key.
    #[must_use]
    pub fn key(key: impl Into<Bytes>) -> Self {
        Self { key: key.into(), ..Self::default() }
    }
}

impl DeleteRange {
    /// Returns a request that deletes one key.
    #[must_use]
    pub fn key(key: impl Into<Bytes>) -> Self {
        Self { key: key.into(), ..Self::default() }
    }
}

impl Txn {
    /// Adds a condition.
    #[must_use]
    pub fn when(mut self, compare: Compare) -> Self {
        self.compare.push(compare);
        self
    }

    /// Adds an operation that runs if all conditions hold.
    #[must_use]
    pub fn and_then(mut self, op: impl Into<TxnOp>) -> Self {
        self.success.push(op.into());
        self
    }

    /// Adds an operation that runs if any condition fails.
    #[must_use]
    pub fn or_else(mut self, op: impl Into<TxnOp>) -> Self {
        self.failure.push(op.into());
        self
    }
}

impl From<Put> for TxnOp {
    fn from(request: Put) -> Self {
        Self::Put(request)
    }
}

impl From<Range> for TxnOp {
    fn from(request: Range) -> Self {
        Self::Range(request)
    }
}

impl From<DeleteRange> for TxnOp {
    fn from(request: DeleteRange) -> Self {
        Self::DeleteRange(request)
    }
}

impl From<Txn> for TxnOp {
    fn from(request: Txn) -> Self {
        Self::Txn(request)
    }
}
