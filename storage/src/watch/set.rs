//! An index of watchers by key range.

use std::collections::{BTreeMap, BTreeSet};

use super::interval::IntervalMap;
use crate::types::KeyRange;

/// Watchers indexed by the keys they watch. `Id` is the caller's watcher identifier.
///
/// A lookup takes O(log n) for single keys, and expected O(log n + matches) for n distinct ranges.
#[derive(Debug)]
pub struct WatcherSet<Id> {
    range_by_id: BTreeMap<Id, KeyRange>,
    single_keys: BTreeMap<Box<[u8]>, BTreeSet<Id>>,
    ranges: IntervalMap<BTreeSet<Id>>,
}

impl<Id> Default for WatcherSet<Id> {
    fn default() -> Self {
        Self {
            range_by_id: BTreeMap::new(),
            single_keys: BTreeMap::new(),
            ranges: IntervalMap::default(),
        }
    }
}

impl<Id: Ord + Clone> WatcherSet<Id> {
    /// Adds a watcher, replacing any with the same ID.
    pub fn insert(&mut self, id: Id, range: KeyRange) {
        self.remove(&id);
        if range.end.is_empty() {
            self.single_keys.entry(Box::from(&range.key[..])).or_default().insert(id.clone());
        } else if !range.is_empty() {
            self.ranges.get_or_default(&range.key, exclusive_end(&range)).insert(id.clone());
        }
        self.range_by_id.insert(id, range);
    }

    /// Removes a watcher. Returns false if it did not exist.
    pub fn remove(&mut self, id: &Id) -> bool {
        let Some(range) = self.range_by_id.remove(id) else { return false };
        if range.end.is_empty() {
            if let Some(ids) = self.single_keys.get_mut(&range.key[..]) {
                ids.remove(id);
                if ids.is_empty() {
                    self.single_keys.remove(&range.key[..]);
                }
            }
        } else if !range.is_empty() {
            let ids = self.ranges.get_or_default(&range.key, exclusive_end(&range));
            ids.remove(id);
            if ids.is_empty() {
                self.ranges.remove(&range.key, exclusive_end(&range));
            }
        }
        true
    }

    /// Returns the range of a watcher.
    #[must_use]
    pub fn range(&self, id: &Id) -> Option<&KeyRange> {
        self.range_by_id.get(id)
    }

    /// Calls `visit` once for each watcher of `key`, in no particular order.
    pub fn matches(&self, key: &[u8], mut visit: impl FnMut(&Id)) {
        if let Some(ids) = self.single_keys.get(key) {
            ids.iter().for_each(&mut visit);
        }
        self.ranges.stab(key, &mut |ids: &BTreeSet<Id>| ids.iter().for_each(&mut visit));
    }

    /// Returns the number of watchers.
    #[must_use]
    pub fn len(&self) -> usize {
        self.range_by_id.len()
    }

    /// Returns true if there are no watchers.
    #[must_use]
    pub fn is_empty(&self) -> bool {
        self.range_by_id.is_empty()
    }
}

/// Returns the exclusive end, or `None` if the range is unbounded.
fn exclusive_end(range: &KeyRange) -> Option<&[u8]> {
    Some(&range.end[..]).filter(|end| *end != b"\0")
}

#[cfg(test)]
mod tests {
    use bytes::Bytes;
    use proptest::prelude::*;

    use super::*;

    fn range(key: &[u8], end: &[u8]) -> KeyRange {
        KeyRange { key: Bytes::copy_from_slice(key), end: Bytes::copy_from_slice(end) }
    }

    fn matches(set: &WatcherSet<u32>, key: &[u8]) -> Vec<u32> {
        let mut ids = Vec::new();
        set.matches(key, |id| ids.push(*id));
        ids.sort_unstable();
        ids
    }

    #[test]
    fn matches_keys_ranges_and_open_ranges() {
        let mut set = WatcherSet::default();
        set.insert(1, range(b"a", b""));
        set.insert(2, range(b"a", b"c"));
        set.insert(3, range(b"b", b"\0"));
        set.insert(4, range(b"c", b"a"));
        set.insert(5, range(b"a", b"c"));
        assert_eq!(matches(&set, b"a"), [1, 2, 5]);
        assert_eq!(matches(&set, b"b"), [2, 3, 5]);
        assert_eq!(matches(&set, b"c"), [3]);
        assert_eq!(matches(&set, b"\xff\xff"), [3]);
        assert!(set.remove(&2) && !set.remove(&2));
        set.insert(1, range(b"z", b""));
        assert_eq!(matches(&set, b"a"), [5]);
        assert_eq!(set.len(), 4);
    }

    proptest! {
        #[test]
        fn matches_agree_with_linear_scan(
            steps in prop::collection::vec(
                (0_u32..24, prop::collection::vec(0_u8..4, 1..4),
                 prop::collection::vec(0_u8..4, 0..4), any::<bool>()),
                1..120),
            probes in prop::collection::vec(prop::collection::vec(0_u8..4, 1..4), 1..20),
        ) {
            let mut set = WatcherSet::default();
            let mut model: BTreeMap<u32, KeyRange> = BTreeMap::new();
            for (id, key, end, insert) in steps {
                if insert {
                    set.insert(id, range(&key, &end));
                    model.insert(id, range(&key, &end));
                } else {
                    prop_assert_eq!(set.remove(&id), model.remove(&id).is_some());
                }
                for probe in &probes {
                    let want: Vec<u32> = (model.iter())
                        .filter(|(_, range)| range.contains(probe))
                        .map(|(id, _)| *id)
                        .collect();
                    prop_assert_eq!(matches(&set, probe), want);
                }
            }
        }
    }
}
