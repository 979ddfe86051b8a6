//! Limits on concurrent work that no single client can use up.

use std::{collections::BTreeMap, net::IpAddr};

use parking_lot::Mutex;

/// A pool of slots. A client gets another one only while it holds fewer than are free, so one client
/// can take half of them, and `n` clients that compete leave about one in `n + 1` to the others.
#[derive(Debug)]
pub(super) struct Slots(Mutex<State>);

#[derive(Debug)]
struct State {
    free: usize,
    /// The number of slots of each client that has any.
    held: BTreeMap<IpAddr, usize>,
}

/// Returns to its pool when it is dropped.
#[derive(Debug)]
pub(super) struct Slot<'a> {
    pool: &'a Slots,
    client: IpAddr,
}

impl Slots {
    pub(super) const fn new(count: usize) -> Self {
        Self(Mutex::new(State { free: count, held: BTreeMap::new() }))
    }

    /// Returns a slot, or `None` if the client has its share.
    pub(super) fn try_acquire(&self, client: IpAddr) -> Option<Slot<'_>> {
        let mut state = self.0.lock();
        if state.held.get(&client).copied().unwrap_or(0) >= state.free {
            return None;
        }
        state.free -= 1;
        *state.held.entry(client).or_default() += 1;
        Some(Slot { pool: self, client })
    }
}

impl Drop for Slot<'_> {
    fn drop(&mut self) {
        let mut state = self.pool.0.lock();
        state.free += 1;
        if let Some(held) = state.held.remove(&self.client).filter(|held| *held > 1) {
            state.held.insert(self.client, held - 1);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn greedy_clients_leave_slots_for_others() {
        let slots = Slots::new(8);
        let take_all = |host: u8| {
            Vec::from_iter(std::iter::from_fn(|| slots.try_acquire([10, 0, 0, host].into())))
        };
        let taken = [1, 2, 3, 4, 5].map(take_all);
        assert_eq!(taken.each_ref().map(Vec::len), [4, 2, 1, 1, 0]);
        drop(taken);
        assert!(slots.0.lock().held.is_empty());
        assert_eq!(take_all(1).len(), 4);
    }
}
