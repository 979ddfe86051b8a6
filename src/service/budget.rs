//! A member-wide memory budget for large responses.
//!
//! A range response is a single message and stays in memory until the client has received it. A
//! hundred clients listing a million keys would need a hundred copies (etcd issues 12342 and
//! 12678). A large response therefore first acquires a permit from [`BUDGET_BYTES`], waiting in
//! FIFO order. Small responses never wait.
//!
//! The reads and previous values of a transaction count as one response, as do the previous values
//! of a delete. The state machine enforces a separate per-response limit on those.

use std::sync::Arc;

use bytes::Bytes;
use tokio::sync::{OwnedSemaphorePermit, Semaphore};
use tripod_storage::command::{Range, RangeResponse};

/// Total memory for a member's large responses, unless its memory limit is low. A single larger
/// response takes the entire budget.
pub(super) const BUDGET_BYTES: usize = 256 << 20;
/// Bytes per semaphore permit.
const UNIT_BYTES: usize = 64 << 10;
/// Memory overhead per key-value pair while a response is built.
const KV_OVERHEAD_BYTES: usize = 160;

/// Pairs sampled to estimate the size of a sorted or filtered response.
const SAMPLE_PAIRS: i64 = 100;
/// Size from which a response needs a permit. It exceeds any single key-value pair.
const LARGE_RESPONSE_BYTES: usize = 2 << 20;

/// The memory budget shared by a member's large responses.
#[derive(Clone, Debug)]
pub(crate) struct ResponseBudget {
    units: Arc<Semaphore>,
    units_max: usize,
}

/// Memory reserved from the budget, released on drop.
#[derive(Debug)]
pub(crate) struct MemoryPermit {
    /// `None` if the semaphore was closed.
    _units: Option<OwnedSemaphorePermit>,
}

/// A response and, if it is large, its memory permit.
#[derive(Debug)]
pub(crate) struct Budgeted<T> {
    pub(crate) response: T,
    pub(crate) permit: Option<MemoryPermit>,
}

impl<T> From<T> for Budgeted<T> {
    fn from(response: T) -> Self {
        Self { response, permit: None }
    }
}

impl ResponseBudget {
    pub(super) fn new(bytes: usize) -> Self {
        let units_max = (bytes / UNIT_BYTES).max(1);
        Self { units: Arc::new(Semaphore::new(units_max)), units_max }
    }

    fn units_for(&self, bytes: usize) -> u32 {
        u32::try_from(bytes.div_ceil(UNIT_BYTES).clamp(1, self.units_max)).unwrap_or(1)
    }

    /// Waits until `bytes` are available. Cancel safe.
    pub(crate) async fn acquire(&self, bytes: usize) -> MemoryPermit {
        MemoryPermit {
            _units: Arc::clone(&self.units).acquire_many_owned(self.units_for(bytes)).await.ok(),
        }
    }

    /// Like [`Self::acquire`], but returns `None` instead of waiting.
    pub(crate) fn try_acquire(&self, bytes: usize) -> Option<MemoryPermit> {
        let units = Arc::clone(&self.units).try_acquire_many_owned(self.units_for(bytes)).ok()?;
        Some(MemoryPermit { _units: Some(units) })
    }

    /// Like [`Self::acquire`], but returns `None` for a small response, which needs no permit.
    pub(crate) async fn acquire_if_large(&self, bytes: usize) -> Option<MemoryPermit> {
        if bytes < LARGE_RESPONSE_BYTES { None } else { Some(self.acquire(bytes).await) }
    }

    /// Acquires a permit for a response that was already read. Its pairs share their bytes with the
    /// store, so only encoding it uses significant memory.
    pub(crate) async fn admit(&self, response: RangeResponse) -> Budgeted<RangeResponse> {
        let permit = self.acquire_if_large(kv_bytes(&response)).await;
        Budgeted { response, permit }
    }
}

/// Returns a cheap range for estimating the size of `range` before sorting and filtering.
pub(crate) fn sample_range(range: &Range) -> Range {
    let (key, range_end) = (range.key.clone(), range.range_end.clone());
    Range { key, range_end, revision: range.revision, limit: SAMPLE_PAIRS, ..Range::default() }
}

/// Estimates the size of a response with at most `limit` pairs (0 for all) from its first page.
pub(crate) fn estimate(page: &RangeResponse, limit: i64) -> usize {
    let bytes = kv_bytes(page);
    let matches = usize::try_from(page.count).unwrap_or_default().max(page.kvs.len());
    let limit = usize::try_from(limit).unwrap_or_default();
    let expected = if limit == 0 { matches } else { matches.min(limit) };
    (bytes / page.kvs.len().max(1)).saturating_mul(expected)
}

fn kv_bytes(page: &RangeResponse) -> usize {
    page.kvs.iter().map(|kv| kv.key.len() + kv.value.len() + KV_OVERHEAD_BYTES).sum()
}

impl MemoryPermit {
    /// Ties the permit to `encoded`, releasing it when the last slice is dropped.
    pub(crate) fn attach_to(self, encoded: Bytes) -> Bytes {
        tripod_common::guarded::bytes(encoded, self)
    }
}

#[cfg(test)]
mod tests {
    use futures::FutureExt as _;
    use tripod_storage::KeyValue;

    use super::*;

    #[test]
    fn permit_is_held_until_bytes_are_dropped() {
        let budget = ResponseBudget::new(BUDGET_BYTES);
        let half = BUDGET_BYTES / 2;
        let first = budget.acquire(half).now_or_never().expect("the first half is free");
        let second = budget.acquire(half).now_or_never().expect("the second half is free");
        assert!(budget.acquire(1).now_or_never().is_none());
        let bytes = first.attach_to(Bytes::from_static(b"answer"));
        let rest = bytes.slice(3..);
        drop(bytes);
        assert_eq!(rest, "wer");
        assert!(budget.acquire(1).now_or_never().is_none());
        drop(rest);
        assert!(budget.acquire(half).now_or_never().is_some());
        drop(second);
        assert!(
            budget.acquire(usize::MAX).now_or_never().is_some(),
            "an oversized response takes the entire budget"
        );
    }

    #[test]
    fn single_large_value_needs_no_permit() {
        let budget = ResponseBudget::new(BUDGET_BYTES);
        let value = bytes::Bytes::from(vec![0; 1_572_000]);
        let kv = KeyValue { key: "key".into(), value, ..KeyValue::default() };
        for (pairs, want) in [(1, false), (10, true)] {
            let response =
                RangeResponse { kvs: vec![kv.clone(); pairs], ..RangeResponse::default() };
            let admitted = budget.admit(response).now_or_never().expect("the budget is unused");
            assert_eq!(admitted.permit.is_some(), want, "{pairs} pairs");
        }
    }

    #[test]
    fn estimate_scales_with_count_and_limit() {
        let kv = KeyValue { key: "key".into(), value: vec![0; 837].into(), ..KeyValue::default() };
        let page = RangeResponse {
            kvs: vec![kv; 10],
            count: 1000,
            more: true,
            ..RangeResponse::default()
        };
        assert_eq!(estimate(&page, 0), 1_000_000);
        assert_eq!(estimate(&page, 500), 500_000);
        assert_eq!(estimate(&RangeResponse::default(), 0), 0);
    }
}
