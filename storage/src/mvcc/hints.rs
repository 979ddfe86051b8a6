//! A direct-mapped cache from key hash to a place in the tree, which avoids a search.
//!
//! A hint may be stale, so callers must verify the key and fall back to the tree. Keys
//! that map to the same slot evict each other.

use std::hash::{BuildHasher, Hasher};

use foldhash::fast::FixedState;

use super::tree::Place;

/// With two slots per key, about 80% of uniformly written keys keep their hint.
const SLOTS_PER_KEY: usize = 2;
/// Initial and maximum number of slots. The maximum takes 8 MB.
const SLOTS_MIN: usize = 1 << 6;
const SLOTS_MAX: usize = 1 << 20;

/// Bits of a hint for the position in the leaf.
const POSITION_BITS: u32 = 7;

/// A lossy hash table of places.
#[derive(Debug)]
pub(super) struct Hints(Box<[Hint]>);

#[derive(Clone, Copy, Debug)]
struct Hint {
    hash: u32,
    /// The leaf, followed by the position.
    place: u32,
}

impl Hint {
    /// An empty slot. No leaf has this position.
    const NONE: Self = Self { hash: 0, place: u32::MAX };
}

impl Default for Hints {
    fn default() -> Self {
        Self(Box::from([Hint::NONE; SLOTS_MIN]))
    }
}

impl Hints {
    /// Returns the place last stored for `hash`.
    pub(super) fn get(&self, hash: u32) -> Option<Place> {
        let place = self.0.get(self.slot(hash)).filter(|hint| hint.hash == hash)?.place as usize;
        Some((place >> POSITION_BITS, place % (1 << POSITION_BITS)))
    }

    pub(super) fn set(&mut self, hash: u32, (leaf, at): Place) {
        let slot = self.slot(hash);
        if let Some(hint) = self.0.get_mut(slot) {
            let place = u32::try_from(leaf << POSITION_BITS | at).unwrap_or(Hint::NONE.place);
            *hint = Hint { hash, place };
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
