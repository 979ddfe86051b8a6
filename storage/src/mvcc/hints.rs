//! Which entries keys have, by hash: a look-up without the way down the ordered map.
//!
//! A table that forgets. The entry that a hint names may by now belong to another key or to none,
//! so whoever follows it checks the key there, and asks the ordered map where it does not fit.
//! Two keys that share a place in the table take it from each other.

use std::hash::{BuildHasher, Hasher};

use foldhash::fast::FixedState;

/// Places of the table for each key: with two, four of five keys that are written evenly keep
/// theirs.
const SLOTS_PER_KEY: usize = 2;
/// Places at first, and at most: 8 MB.
const SLOTS_MIN: usize = 1 << 6;
const SLOTS_MAX: usize = 1 << 20;

/// See the module.
#[derive(Debug)]
pub(super) struct Hints(Box<[Hint]>);

#[derive(Clone, Copy, Debug)]
struct Hint {
    hash: u32,
    /// Of the entry.
    id: u32,
}

impl Hint {
    /// Names no entry: there are fewer.
    const NONE: Self = Self { hash: 0, id: u32::MAX };
}

impl Default for Hints {
    fn default() -> Self {
        Self(Box::from([Hint::NONE; SLOTS_MIN]))
    }
}

impl Hints {
    /// The entry that had a key with this hash lately.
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

    /// Makes room for `keys`; forgets everything where the table has to grow.
    pub(super) fn grow_for(&mut self, keys: usize) {
        if keys * SLOTS_PER_KEY > self.0.len() && self.0.len() < SLOTS_MAX {
            self.0 = vec![Hint::NONE; self.0.len() * 2].into_boxed_slice();
        }
    }

    /// The table's length is a power of two.
    fn slot(&self, hash: u32) -> usize {
        hash as usize & (self.0.len() - 1)
    }
}

/// The hash of a key for [`Hints`].
#[expect(clippy::cast_possible_truncation, reason = "every part of a hash is one")]
pub(super) fn hash(key: &[u8]) -> u32 {
    let mut hasher = FixedState::default().build_hasher();
    hasher.write(key);
    hasher.finish() as u32
}
