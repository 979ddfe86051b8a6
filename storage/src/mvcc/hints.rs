//! A set-associative cache from key hash to a place in the tree, which avoids a search.
//!
//! A hint may be stale, so callers must verify the key and fall back to the tree. A key evicts the
//! oldest of those that map to the same set.

use std::hash::{BuildHasher, Hasher};

use foldhash::fast::FixedState;

use super::tree::Place;

/// With two slots per key, over 95% of uniformly written keys keep their hint.
const SLOTS_PER_KEY: usize = 2;
/// The slots of a set, which take half a cache line.
const WAYS: usize = 4;
/// Initial and maximum number of slots. The maximum takes 8 MB.
const SLOTS_MIN: usize = 1 << 6;
const SLOTS_MAX: usize = 1 << 20;

/// Bits of a hint for the position in the leaf.
const POSITION_BITS: u32 = 7;

/// A lossy hash table of places.
#[derive(Debug)]
pub(super) struct Hints(Box<[[Hint; WAYS]]>);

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
        Self(Box::from([[Hint::NONE; WAYS]; SLOTS_MIN / WAYS]))
    }
}

impl Hints {
    /// Returns the place last stored for `hash`.
    pub(super) fn get(&self, hash: u32) -> Option<Place> {
        let place =
            self.0[self.position(hash)].iter().find(|hint| hint.hash == hash)?.place as usize;
        Some((place >> POSITION_BITS, place % (1 << POSITION_BITS)))
    }

    pub(super) fn set(&mut self, hash: u32, (leaf, at): Place) {
        let set = &mut self.0[self.position(hash)];
        let replaced = set.iter().position(|hint| hint.hash == hash).unwrap_or(WAYS - 1);
        set.copy_within(..replaced, 1);
        let place = u32::try_from(leaf << POSITION_BITS | at).unwrap_or(Hint::NONE.place);
        set[0] = Hint { hash, place };
    }

    /// Doubles the table if it is too small for `keys`, discarding all hints.
    pub(super) fn grow_for(&mut self, keys: usize) {
        let slots = self.0.len() * WAYS;
        if keys * SLOTS_PER_KEY > slots && slots < SLOTS_MAX {
            self.0 = vec![[Hint::NONE; WAYS]; self.0.len() * 2].into_boxed_slice();
        }
    }

    /// Returns the position of the set for `hash`. The table length is a power of two.
    fn position(&self, hash: u32) -> usize {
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

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn full_table_keeps_nearly_all_of_the_latest_places() {
        const KEYS: usize = 1 << 13;
        let (mut hints, hash) = (Hints::default(), |key| hash(format!("key/{key}").as_bytes()));
        (0..=KEYS).for_each(|keys| hints.grow_for(keys));
        assert_eq!(hints.0.len() * WAYS, KEYS * SLOTS_PER_KEY);
        for key in 0..KEYS {
            (0..2).for_each(|at| hints.set(hash(key), (key, at)));
        }
        let kept = (0..KEYS).filter(|key| hints.get(hash(*key)) == Some((*key, 1))).count();
        assert!(kept * 100 > KEYS * 95, "{kept} of {KEYS}");
    }
}
