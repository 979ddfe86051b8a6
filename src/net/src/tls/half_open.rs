//! Limits the number of incomplete handshakes.
//!
//! At the limit, the oldest is evicted. A legitimate handshake takes milliseconds, so the oldest of
//! a thousand is unlikely to be one.

use std::{collections::BTreeMap, sync::Arc};

use parking_lot::Mutex;
use tokio::sync::oneshot;

/// Maximum concurrent handshakes across all listeners that share an acceptor.
pub const HANDSHAKES_MAX: usize = 1_024;

/// The set of incomplete handshakes.
#[derive(Debug)]
pub(super) struct HalfOpen {
    max: usize,
    state: Mutex<State>,
}

#[derive(Debug, Default)]
struct State {
    next: u64,
    /// Ordered by age. Dropping a sender evicts its handshake.
    open: BTreeMap<u64, oneshot::Sender<()>>,
}

/// A handshake's slot, released on drop.
pub(super) struct Slot {
    id: u64,
    evicted: oneshot::Receiver<()>,
    owner: Arc<HalfOpen>,
}

impl HalfOpen {
    pub(super) fn new(max: usize) -> Arc<Self> {
        Arc::new(Self { max: max.max(1), state: Mutex::default() })
    }

    /// Acquires a slot, evicting the oldest handshake if none is free.
    pub(super) fn acquire(self: &Arc<Self>) -> Slot {
        let (sender, evicted) = oneshot::channel();
        let mut state = self.state.lock();
        if state.open.len() >= self.max {
            state.open.pop_first();
        }
        let id = state.next;
        state.next += 1;
        state.open.insert(id, sender);
        Slot { id, evicted, owner: Arc::clone(self) }
    }

    #[cfg(test)]
    pub(super) fn len(&self) -> usize {
        self.state.lock().open.len()
    }
}

impl Slot {
    /// Resolves when this handshake is evicted.
    pub(super) async fn evicted(&mut self) {
        // The sender is never used, only dropped.
        let _ = (&mut self.evicted).await;
    }
}

impl Drop for Slot {
    fn drop(&mut self) {
        self.owner.state.lock().open.remove(&self.id);
    }
}

#[cfg(test)]
mod tests {
    use futures::FutureExt as _;

    use super::*;

    #[test]
    fn evicts_oldest_handshake() {
        let half_open = HalfOpen::new(2);
        let mut first = half_open.acquire();
        let mut second = half_open.acquire();
        assert!(first.evicted().now_or_never().is_none());
        let third = half_open.acquire();
        assert!(first.evicted().now_or_never().is_some());
        assert!(second.evicted().now_or_never().is_none());
        assert_eq!(half_open.len(), 2);
        drop(first);
        assert_eq!(half_open.len(), 2, "the evicted slot was already reused");
        drop((second, third));
        assert_eq!(half_open.len(), 0);
    }
}
