//! Limits how many objects one reconciliation creates.
//!
//! Users choose replica counts and template sizes, so a plan must be bounded while it is built.
//! The owner is reconciled again once the writes complete, which creates the next batch.

use crate::runtime::controller::{Plan, Write};

/// Maximum number of objects that one plan creates.
pub(super) const CREATES_MAX: usize = 500;
/// JSON size after which a plan creates no further objects. Parsed objects are many times larger.
const CREATE_BYTES_MAX: usize = 1 << 20;

/// Tracks the number and size of the objects that one plan creates.
#[derive(Debug, Default)]
pub(super) struct CreateBudget {
    writes_seen: usize,
    creates: usize,
    bytes: usize,
}

impl CreateBudget {
    /// Returns whether `plan` has reached a limit. The first create is always allowed.
    pub(super) fn is_exhausted(&mut self, plan: &Plan) -> bool {
        for write in plan.writes.iter().skip(self.writes_seen) {
            if let Write::Create { object, .. } = write {
                self.creates += 1;
                self.bytes += object.to_string().len();
            }
        }
        self.writes_seen = plan.writes.len();
        self.creates >= CREATES_MAX || self.bytes >= CREATE_BYTES_MAX
    }
}
