//! The multi-version keyspace: each write adds a version, and each read selects a revision.
//!
//! Invariants:
//! - a command increments the main revision once if it changes any key, and otherwise not at all;
//! - a read at revision R sees each key's newest version with `mod_revision <= R`;
//! - a read strictly below the compact revision fails with [`Rejected::Compacted`];
//! - all checks that can reject a command run before it changes anything.
//!
//! | module | contents |
//! |---|---|
//! | `index`, `tree`, `keys`, `hints` | the key index, its B+ tree, packed keys, a hash cache of recently written keys |
//! | `entry`, `older` | the revisions of a key and its cached newest value |
//! | `range` | range requests with all etcd options |
//! | `write` | puts and deletes, which update the index, history, leases and events |
//! | `txn` | transactions: compares, checks, then operations |
//! | [`response_size`] | response size limits |
//! | `compact` | compaction and hashing |
//! | [`validate`] | stateless request validation |
//!
//! Source: etcd data model, <https://etcd.io/docs/latest/learning/data_model/>.

pub(crate) mod compact;
mod counters;
pub(crate) mod entry;
mod hints;
pub(crate) mod index;
mod keys;
mod older;
pub(crate) mod range;
pub mod response_size;
mod tree;
pub(crate) mod txn;
pub mod validate;
pub(crate) mod write;

use std::sync::Arc;

pub use self::counters::OpCounters;
use self::index::Index;
pub use self::range::RangePage;
use crate::{
    Error, KeyValue, Rejected, Revision, engine::Engine, history::History, lease::LeaseTable,
    types::KeyRange, watch::EventRing,
};

/// Revision of a new store.
pub(crate) const FIRST_REVISION: Revision = 1;

/// Compact revision of a store that was never compacted, as in etcd.
pub(crate) const NEVER_COMPACTED: Revision = -1;

/// The inner result goes to the client. The outer error is a fatal storage failure.
pub(crate) type Outcome<T> = Result<Result<T, Rejected>, Error>;

/// The keyspace and all state that a write updates.
#[derive(Debug)]
pub(crate) struct Store {
    pub(crate) index: Index,
    pub(crate) history: History,
    pub(crate) leases: LeaseTable,
    pub(crate) ring: EventRing,
    pub(crate) revision: Revision,
    pub(crate) compact_revision: Revision,
    pub(crate) counters: OpCounters,
}

impl Store {
    pub(crate) fn new(engine: Arc<dyn Engine>, ring: EventRing) -> Self {
        Self {
            index: Index::default(),
            history: History::new(engine),
            leases: LeaseTable::default(),
            ring,
            revision: FIRST_REVISION,
            compact_revision: NEVER_COMPACTED,
            counters: OpCounters::default(),
        }
    }

    /// Returns the version of `key` visible at `revision`, or `None` if it is absent or compacted.
    pub(crate) fn version_at(
        &self,
        key: &[u8],
        revision: Revision,
    ) -> Result<Option<KeyValue>, Error> {
        if revision < self.compact_revision {
            return Ok(None);
        }
        let Some(entry) = self.index.get(key) else { return Ok(None) };
        match entry.lookup(revision) {
            entry::Lookup::None => Ok(None),
            entry::Lookup::Newest(newest) => match newest.key_value(key.len()) {
                Some(kv) => Ok(Some(kv)),
                None => self.history.get(newest.rev()).map(Some),
            },
            entry::Lookup::Older(rev) => self.history.get(rev).map(Some),
        }
    }
}

/// A parsed etcd `range_end`.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum RangeEnd<'a> {
    /// One key.
    Single,
    /// All keys at or after the start.
    Unbounded,
    /// All keys from the start up to, but not including, this one.
    Exclusive(&'a [u8]),
}

impl<'a> RangeEnd<'a> {
    pub(crate) fn new(range_end: &'a [u8]) -> Self {
        match range_end {
            [] => Self::Single,
            [0] => Self::Unbounded,
            end => Self::Exclusive(end),
        }
    }

    /// Returns true if `key` is in the range from `start` to this end.
    pub(crate) fn contains(self, start: &[u8], key: &[u8]) -> bool {
        match self {
            Self::Single => key == start,
            Self::Unbounded => start <= key,
            Self::Exclusive(end) => start <= key && key < end,
        }
    }
}

impl KeyRange {
    /// Returns true if `key` is in the range.
    #[must_use]
    pub fn contains(&self, key: &[u8]) -> bool {
        RangeEnd::new(&self.end).contains(&self.key, key)
    }

    /// Returns true if the range ends at or before its start.
    #[must_use]
    pub fn is_empty(&self) -> bool {
        matches!(RangeEnd::new(&self.end), RangeEnd::Exclusive(end) if end <= &self.key[..])
    }
}
