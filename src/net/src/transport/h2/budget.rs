//! Bounds the memory of open streams across the connections of a frontend.
//!
//! A stream costs its client a few bytes, but holds a future, channels and table entries even if it
//! buffers no data. Each connection may hold [`FREE_BYTES`], so that a client which exhausts the
//! budget only reduces the concurrency of others.

use std::sync::{
    Arc,
    atomic::{AtomicUsize, Ordering::Relaxed},
};

/// Memory that a connection may hold without a reservation.
const FREE_BYTES: usize = 128 << 10;
/// The unit of reservations, so that most streams do not touch the shared counter.
const UNIT_BYTES: usize = 64 << 10;

/// The memory that open streams may hold. Clones share the budget.
#[derive(Clone, Debug)]
pub struct StreamBudget {
    reserved: Arc<AtomicUsize>,
    bytes_max: usize,
}

impl StreamBudget {
    /// Creates a budget of `bytes_max` bytes.
    #[must_use]
    pub fn new(bytes_max: usize) -> Self {
        Self { reserved: Arc::default(), bytes_max }
    }
}

/// One connection's share of a budget, which is returned on drop.
pub(super) struct Reservation {
    budget: StreamBudget,
    bytes: usize,
}

impl Reservation {
    pub(super) fn new(budget: StreamBudget) -> Self {
        Self { budget, bytes: 0 }
    }

    /// Makes the reservation cover streams that hold `held_bytes`. Returns `false`, and changes
    /// nothing, if the budget does not allow it to grow.
    pub(super) fn resize(&mut self, held_bytes: usize) -> bool {
        let wanted = held_bytes.saturating_sub(FREE_BYTES).next_multiple_of(UNIT_BYTES);
        if wanted == self.bytes {
            return true;
        }
        let StreamBudget { reserved, bytes_max } = &self.budget;
        let resize = |total| Some(total - self.bytes + wanted).filter(|total| total <= bytes_max);
        let is_resized = reserved.fetch_update(Relaxed, Relaxed, resize).is_ok();
        if is_resized {
            self.bytes = wanted;
        }
        is_resized
    }
}

impl Drop for Reservation {
    fn drop(&mut self) {
        self.resize(0);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn connections_share_the_budget_beyond_their_free_bytes() {
        let budget = StreamBudget::new(2 * UNIT_BYTES);
        let [mut first, mut second] = [budget.clone(), budget].map(Reservation::new);
        assert!(!first.resize(FREE_BYTES + 2 * UNIT_BYTES + 1));
        assert!(first.resize(FREE_BYTES + 2 * UNIT_BYTES));
        assert!(second.resize(FREE_BYTES) && !second.resize(FREE_BYTES + 1));
        assert!(first.resize(FREE_BYTES + UNIT_BYTES) && second.resize(FREE_BYTES + 1));
        drop(first);
        assert!(second.resize(FREE_BYTES + 2 * UNIT_BYTES));
    }
}
