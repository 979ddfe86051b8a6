//! Writes of one object that come to this member take turns, so that no client hears that others are faster.

use std::sync::Arc;

use tokio::sync::{Mutex, MutexGuard};

/// Objects whose writes do not wait for each other, at least nearly.
const TURNS: usize = 64;

/// See the module.
#[derive(Clone, Debug)]
pub(super) struct Turns(Arc<[Mutex<()>; TURNS]>);

impl Default for Turns {
    fn default() -> Self {
        Self(Arc::new(std::array::from_fn(|_| Mutex::default())))
    }
}

impl Turns {
    /// The turn of whoever writes an object next.
    pub(super) async fn of(&self, key: &str) -> MutexGuard<'_, ()> {
        let add = |all: usize, byte| all.wrapping_mul(31).wrapping_add(usize::from(byte));
        self.0[key.bytes().fold(0, add) % TURNS].lock().await
    }
}
