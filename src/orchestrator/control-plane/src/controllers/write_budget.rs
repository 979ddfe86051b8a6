//! Limits how many objects one reconciliation creates or updates.
//!
//! Each such write holds a parsed object, and users choose their number and size, so a plan must be
//! bounded while it is built. The owner is reconciled again once the writes complete, which plans
//! the next batch. Deletes hold no object until they run, so the manager limits them instead.

use crate::runtime::controller::{Plan, Write};

/// Maximum number of creates and updates in a batch.
pub(super) const WRITES_MAX: usize = 500;
/// JSON size after which a batch is full. Parsed objects are many times larger.
const WRITE_BYTES_MAX: usize = 1 << 20;

/// Tracks the number and size of the objects that one plan creates or updates.
#[derive(Debug, Default)]
pub(super) struct WriteBudget {
    writes_seen: usize,
    objects: usize,
    bytes: usize,
}

impl WriteBudget {
    /// Returns whether `plan` has reached a limit. The first write is always allowed.
    pub(super) fn is_exhausted(&mut self, plan: &Plan) -> bool {
        for size in plan.writes.iter().skip(self.writes_seen).filter_map(Write::object_size) {
            self.objects += 1;
            self.bytes += size;
        }
        self.writes_seen = plan.writes.len();
        self.objects >= WRITES_MAX || self.bytes >= WRITE_BYTES_MAX
    }
}

/// Takes writes from a lazy iterator until they exhaust one budget. The rest are never built.
pub(super) fn take_batch(mut writes: impl Iterator<Item = Write>) -> Vec<Write> {
    let (mut batch, mut budget) = (Plan::default(), WriteBudget::default());
    while !budget.is_exhausted(&batch)
        && let Some(write) = writes.next()
    {
        batch.writes.push(write);
    }
    batch.writes
}
