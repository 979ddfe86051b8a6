//! Serializes this member's writes to the same object, so that they do not conflict with each
//! other.

use std::sync::Arc;

use tokio::sync::{Mutex, MutexGuard};

/// Number of locks. Different keys occasionally share one.
const STRIPES: usize = 64;

/// Striped per-key locks.
#[derive(Clone, Debug)]
pub(super) struct KeyLocks(Arc<[Mutex<()>; STRIPES]>);

impl Default for KeyLocks {
    fn default() -> Self {
        Self(Arc::new(std::array::from_fn(|_| Mutex::default())))
    }
}

impl KeyLocks {
    /// Acquires the lock for `key`.
    pub(super) async fn lock(&self, key: &str) -> MutexGuard<'_, ()> {
        let add = |hash: usize, byte| hash.wrapping_mul(31).wrapping_add(usize::from(byte));
        self.0[key.bytes().fold(0, add) % STRIPES].lock().await
    }
}
