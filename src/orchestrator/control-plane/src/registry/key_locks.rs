//! Serializes this member's writes to the same object, so that they do not conflict with each
//! other.

use std::{
    collections::HashMap,
    sync::{Arc, Weak},
};

use tokio::sync::{Mutex, OwnedMutexGuard};

/// One lock per key. Keys must not share a lock, because flow control can pause its holder.
#[derive(Clone, Debug, Default)]
pub(super) struct KeyLocks(Arc<parking_lot::Mutex<HashMap<String, Weak<Mutex<()>>>>>);

impl KeyLocks {
    /// Acquires the lock for `key`.
    pub(super) async fn lock(&self, key: &str) -> OwnedMutexGuard<()> {
        self.get(key).lock_owned().await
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
