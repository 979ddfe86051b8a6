//! A queue that carries lease changes from apply to the leader's lessor.

use crate::LeaseId;

/// Maximum number of queued changes. Only the leader uses them.
const CHANGES_MAX: usize = 65_536;

/// A change to the lease table.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum LeaseChange {
    /// A lease was granted.
    Granted {
        /// Lease ID.
        id: LeaseId,
        /// TTL in seconds.
        ttl_s: i64,
    },
    /// A lease was revoked or expired.
    Revoked {
        /// Lease ID.
        id: LeaseId,
    },
    /// A lease's remaining TTL was checkpointed.
    Checkpointed {
        /// Lease ID.
        id: LeaseId,
        /// Seconds left, 0 for the full TTL.
        remaining_s: i64,
    },
}

/// A bounded queue of changes. On overflow it drops them and sets a flag.
#[derive(Debug)]
pub(crate) struct LeaseFeed {
    changes: Vec<LeaseChange>,
    overflowed: bool,
}

impl Default for LeaseFeed {
    /// Starts as overflowed, so that the first reader loads the whole table.
    fn default() -> Self {
        Self { changes: Vec::new(), overflowed: true }
    }
}

impl LeaseFeed {
    pub(crate) fn push(&mut self, change: LeaseChange) {
        if self.overflowed {
            return;
        }
        if self.changes.len() >= CHANGES_MAX {
            self.changes = Vec::new();
            self.overflowed = true;
            return;
        }
        self.changes.push(change);
    }

    pub(crate) fn has_pending(&self) -> bool {
        self.overflowed || !self.changes.is_empty()
    }

    pub(crate) fn take(&mut self) -> Option<Vec<LeaseChange>> {
        let changes = std::mem::take(&mut self.changes);
        (!std::mem::take(&mut self.overflowed)).then_some(changes)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn reports_changes_and_overflow_once() {
        let mut feed = LeaseFeed::default();
        assert_eq!(feed.take(), None, "nothing was read yet");
        assert!(!feed.has_pending());
        feed.push(LeaseChange::Revoked { id: 1 });
        assert_eq!(feed.take(), Some(vec![LeaseChange::Revoked { id: 1 }]));
        for id in 0..=i64::try_from(CHANGES_MAX).unwrap() {
            feed.push(LeaseChange::Revoked { id });
        }
        assert_eq!(feed.take(), None);
        assert_eq!(feed.take(), Some(vec![]));
    }
}
