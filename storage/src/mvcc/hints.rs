//! A direct-mapped cache from key hash to entry ID that avoids a B-tree lookup.
//!
//! A hint may be stale, so callers must verify the entry's key and fall back to the B-tree. Keys
//! that map to the same slot evict each other.

use std::hash::{BuildHasher, Hasher};

use foldhash::fast::FixedState;

/// With two slots per key, about 80% of uniformly written keys keep their hint.
const SLOTS_PER_KEY: usize = 2;
/// Initial and maximum number of slots. The maximum takes 8 MB.
const SLOTS_MIN: usize = 1 << 6;
const SLOTS_MAX: usize = 1 << 20;

/// A lossy hash table of entry IDs.
#[derive(Debug)]
pub(super) struct Hints(Box<[Hint]>);

#[derive(Clone, Copy, Debug)]
struct Hint {
    hash: u32,
    /// Entry ID.
    id: u32,
}

impl Hint {
    /// An empty slot. No entry has this ID.
    const NONE: Self = Self { hash: 0, id: u32::MAX };
}

impl Default for Hints {
    fn default() -> Self {
        Self(Box::from([Hint::NONE; SLOTS_MIN]))
    }
}

impl Hints {
    /// Returns the entry ID last stored for `hash`.
    pub(super) fn get(&self, hash: u32) -> Option<usize> {
        let hint = self.0.get(self.slot(hash))?;
        (hint.hash == hash).then_some(hint.id as usize)
    }

    pub(super) fn set(&mut self, hash: u32, id: u32) {
        let slot = self.slot(hash);
        if let Some(hint) = self.0.get_mut(slot) {
            *hint = Hint { hash, id };
        }
    }

    /// Doubles the table if it is too small for `keys`, discarding all hints.
    pub(super) fn grow_for(&mut self, keys: usize) {
        if keys * SLOTS_PER_KEY > self.0.len() && self.0.len() < SLOTS_MAX {
            self.0 = vec![Hint::NONE; self.0.len() * 2].into_boxed_slice();
        }
    }

    /// Returns the slot for `hash`. The table length is a power of two.
    fn slot(&self, hash: u32) -> usize {
        hash as usize & (self.0.len() - 1)
    }
}

/// Returns the hash of a key for [`Hints`].
#[expect(clippy::cast_possible_truncation, reason = "a truncated hash is still a hash")]
pub(super) fn hash(key: &[u8]) -> u32 {
    let mut hasher = FixedState::default().build_hasher();
    hasher.write(key);
    hasher.finish() as u32
}
