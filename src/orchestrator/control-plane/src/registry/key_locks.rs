//! Serializes this member's writes to the same object, so that they do not conflict with each
//! other.
//!
//! Invariant: flow control never pauses a request that another flow's request waits for.

use std::{
    collections::HashMap,
    sync::{
        Arc, Weak,
        atomic::{AtomicBool, Ordering::Relaxed},
    },
};

use tokio::sync::{Mutex, OwnedMutexGuard};

tokio::task_local! {
    static HOLDER: LockHolder;
}

/// Tells flow control whether the request that it paces holds a lock.
#[derive(Clone, Debug)]
pub(crate) struct LockHolder {
    flow_id: usize,
    /// Whether a pause was put off. Each [`KeyGuard`] of the request has a clone.
    owes_pause: Arc<AtomicBool>,
}

impl LockHolder {
    pub(crate) fn new(flow_id: usize) -> Self {
        Self { flow_id, owes_pause: Arc::default() }
    }

    /// Attributes the locks that `work` takes to this holder. Call it only once.
    pub(crate) fn scope<F: Future>(&self, work: F) -> impl Future<Output = F::Output> + use<F> {
        HOLDER.scope(self.clone(), work)
    }

    /// Returns whether a pause must be put off. If so, the request yields before its next lock.
    pub(crate) fn defer_pause(&self) -> bool {
        // Two references are this one and that of the scope.
        let is_holding = Arc::strong_count(&self.owes_pause) > 2;
        self.owes_pause.store(is_holding, Relaxed);
        is_holding
    }
}

/// Holds the lock of a key until it is dropped.
pub(super) struct KeyGuard {
    _key: OwnedMutexGuard<()>,
    _turn: Option<(OwnedMutexGuard<()>, LockHolder)>,
}

/// One lock per key.
#[derive(Clone, Debug, Default)]
pub(super) struct KeyLocks(Arc<parking_lot::Mutex<HashMap<String, Weak<Mutex<()>>>>>);

impl KeyLocks {
    /// Acquires the lock for `key`.
    pub(super) async fn lock(&self, key: &str) -> KeyGuard {
        let mut turn = None;
        let paced = |holder: &LockHolder| (holder.flow_id, holder.owes_pause.swap(false, Relaxed));
        if let Ok((flow_id, owes_pause)) = HOLDER.try_with(paced) {
            if owes_pause {
                tokio::task::yield_now().await;
            }
            // A flow's requests queue among themselves first, where they can still be paused.
            let guard = self.get(&format!("{flow_id} {key}")).lock_owned().await;
            turn = Some((guard, HOLDER.get()));
        }
        KeyGuard { _key: self.get(key).lock_owned().await, _turn: turn }
    }

    fn get(&self, key: &str) -> Arc<Mutex<()>> {
        let mut locks = self.0.lock();
        if let Some(lock) = locks.get(key).and_then(Weak::upgrade) {
            return lock;
        }
        if locks.len() == locks.capacity() {
            locks.retain(|_, lock| lock.strong_count() > 0);
            // Leaves room, so that the cost of this sweep is amortized.
            let in_use = locks.len();
            locks.reserve(in_use);
        }
        let lock = Arc::default();
        locks.insert(key.to_owned(), Arc::downgrade(&lock));
        lock
    }
}
