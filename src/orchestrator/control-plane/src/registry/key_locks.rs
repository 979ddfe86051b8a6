//! Writes of one object that come to this member take turns, so that no client hears that others are faster.

use std::sync::Arc;

use tokio::sync::{Mutex, MutexGuard};

/// Objects whose writes do not wait for each other, at least nearly.
const STRIPES: usize = 64;

/// See the module.
#[derive(Clone, Debug)]
pub(super) struct KeyLocks(Arc<[Mutex<()>; STRIPES]>);

impl Default for KeyLocks {
    fn default() -> Self {
        Self(Arc::new(std::array::from_fn(|_| Mutex::default())))
    }
}

impl KeyLocks {
    /// The turn of whoever writes an object next.
    pub(super) async fn lock(&self, key: &str) -> MutexGuard<'_, ()> {
        let add = |hash: usize, byte| hash.wrapping_mul(31).wrapping_add(usize::from(byte));
        self.0[key.bytes().fold(0, add) % STRIPES].lock().await
    }
}
