//! The in-memory index from keys to their versions.
//!
//! Invariants:
//! - a key stays in the index, even if deleted, until compaction drops its last change;
//! - keys and entry IDs correspond one to one;
//! - `cached_bytes` is the total size of the cached keys and values;
//! - `live` is the number of keys whose newest version is not a tombstone;
//! - `quotas` has recorded every change of a key.

use std::{collections::BTreeMap, convert::Infallible, ops::Bound};

use slab::Slab;

use super::{
    RangeEnd,
    entry::{KeyEntry, Version},
    hints::{self, Hints},
    key::Key,
};
use crate::{
    Rejected, Revision,
    quota::{Quota, Quotas, Resize},
    types::Rev,
};

/// An ordered map from keys to entries, which also caches the newest values.
#[derive(Debug, Default)]
pub(crate) struct Index {
    /// The ID of each key's entry.
    ids: BTreeMap<Key, u32>,
    /// Boxed so that vacant slab slots stay small.
    entries: Slab<Box<KeyEntry>>,
    hints: Hints,
    pub(crate) cached_bytes: u64,
    live: usize,
    pub(crate) quotas: Quotas,
    /// The key at which CLOCK eviction resumes.
    clock_hand: Option<Box<[u8]>>,
}

/// Maximum number of keys prefetched at once.
pub(crate) const PREFETCH_KEYS_MAX: usize = 64;
/// Keys scanned per eviction step.
const EVICT_STEP_KEYS: usize = 4096;
/// Maximum number of keys scanned per `evict` call, because the caller holds the write lock.
const EVICT_KEYS_MAX: usize = 1 << 16;

fn resize(from: Option<u32>, to: &Version) -> Resize {
    Resize { revision: to.rev().main, from, to: to.value_len() }
}

impl Index {
    pub(crate) fn get(&self, key: &[u8]) -> Option<&KeyEntry> {
        let hinted = self.hints.get(hints::hash(key)).and_then(|id| self.entries.get(id));
        if let Some(entry) = hinted.filter(|entry| entry.has_key(key)) {
            return Some(entry);
        }
        self.ids.get(key).map(|&id| self.entry(id))
    }

    /// Loads the entries of `keys` into the CPU cache, for those keys that have a hint.
    ///
    /// Entries are scattered in memory. Touching them together overlaps the cache misses that
    /// consecutive writes would take one at a time.
    pub(crate) fn prefetch<'a>(&self, keys: impl Iterator<Item = &'a [u8]>) {
        let mut ids = [None; PREFETCH_KEYS_MAX];
        for (id, key) in ids.iter_mut().zip(keys) {
            *id = self.hints.get(hints::hash(key));
        }
        let mut entries = [None; PREFETCH_KEYS_MAX];
        for (entry, id) in entries.iter_mut().zip(ids) {
            *entry = id.and_then(|id| self.entries.get(id)).map(|entry| &**entry);
        }
        let sink = entries.iter().flatten().fold(0, |sink, entry| sink ^ entry.prefetch());
        std::hint::black_box(sink);
    }

    fn entry(&self, id: u32) -> &KeyEntry {
        self.entries.get(id as usize).expect("every id has an entry")
    }

    /// Mutable version of [`Self::get`]. Also updates the hint.
    fn get_mut(&mut self, key: &[u8]) -> Option<&mut KeyEntry> {
        let hash = hints::hash(key);
        let matches = |id: &usize| self.entries.get(*id).is_some_and(|entry| entry.has_key(key));
        let id = match self.hints.get(hash).filter(matches) {
            Some(id) => id,
            None => {
                let id = *self.ids.get(key)?;
                self.hints.set(hash, id);
                id as usize
            }
        };
        self.entries.get_mut(id).map(|entry| &mut **entry)
    }

    fn add(&mut self, key: &[u8], version: Version) {
        self.live += usize::from(!version.is_tombstone());
        let id = self.entries.insert(Box::new(KeyEntry::new(key, version)));
        let id = u32::try_from(id).expect("fewer than 2^32 keys fit in memory");
        self.ids.insert(Key::from(key), id);
        self.hints.grow_for(self.ids.len());
        self.hints.set(hints::hash(key), id);
    }

    /// Returns the entry of `key` unless the key is absent or deleted.
    pub(crate) fn live(&self, key: &[u8]) -> Option<&KeyEntry> {
        self.get(key).filter(|entry| entry.is_live())
    }

    pub(crate) fn len(&self) -> usize {
        self.ids.len()
    }

    /// Returns the number of keys that are not deleted.
    pub(crate) fn live_len(&self) -> usize {
        self.live
    }

    /// Makes `version` the newest version of `key` and returns the previous one.
    pub(crate) fn insert(&mut self, key: &[u8], version: Version) -> Option<Version> {
        let Ok(previous) = self.update(key, |_| Ok::<_, Infallible>(version));
        previous
    }

    /// Like [`Self::insert`], but computes the new version from the current live one in a single
    /// lookup. If it succeeds, `build` may take the current version's data, which the returned
    /// version then lacks.
    pub(crate) fn update<E>(
        &mut self,
        key: &[u8],
        build: impl FnOnce(Option<&mut Version>) -> Result<Version, E>,
    ) -> Result<Option<Version>, E> {
        let Some(entry) = self.get_mut(key) else {
            let version = build(None)?;
            self.cached_bytes += version.data_len();
            self.quotas.record(key, resize(None, &version));
            self.add(key, version);
            return Ok(None);
        };
        let freed = entry.newest.data_len();
        let version = build(Some(&mut entry.newest).filter(|newest| !newest.is_tombstone()))?;
        let (added, is_live) = (version.data_len(), !version.is_tombstone());
        let change = resize(entry.newest.value_len(), &version);
        let previous = entry.replace(version);
        self.quotas.record(key, change);
        self.live = self.live + usize::from(is_live) - usize::from(!previous.is_tombstone());
        self.cached_bytes += added;
        self.cached_bytes -= freed;
        Ok(Some(previous))
    }

    /// Iterates over the entries from `start` to `end` in key order.
    pub(crate) fn range<'a>(
        &'a self,
        start: Bound<&'a [u8]>,
        end: RangeEnd<'a>,
    ) -> impl DoubleEndedIterator<Item = (&'a [u8], &'a KeyEntry)> + use<'a> {
        let mut single = None;
        let end = match (start, end) {
            (Bound::Included(key), RangeEnd::Single) => {
                single = self.get(key).map(|entry| (key, entry));
                None
            }
            (_, RangeEnd::Single) => None,
            (_, RangeEnd::Unbounded) => Some(Bound::Unbounded),
            // `BTreeMap::range` panics on an inverted range.
            (Bound::Included(key) | Bound::Excluded(key), RangeEnd::Exclusive(end))
                if end <= key =>
            {
                None
            }
            (_, RangeEnd::Exclusive(end)) => Some(Bound::Excluded(end)),
        };
        let range = end.map(|end| self.ids.range::<[u8], _>((start, end))).unwrap_or_default();
        single.into_iter().chain(range.map(|(key, &id)| (&**key, self.entry(id))))
    }

    /// Deletes the live keys from `start` to `end` in one pass, without lookups, and returns their
    /// number. `tombstone` gets each key and its current version, in key order.
    pub(crate) fn delete_range(
        &mut self,
        start: &[u8],
        end: RangeEnd<'_>,
        mut tombstone: impl FnMut(&[u8], &Version) -> Version,
    ) -> usize {
        let end = match end {
            RangeEnd::Single => Bound::Included(start),
            RangeEnd::Unbounded => Bound::Unbounded,
            RangeEnd::Exclusive(end) => Bound::Excluded(end.max(start)),
        };
        let mut deleted = 0;
        for (key, &id) in self.ids.range::<[u8], _>((Bound::Included(start), end)) {
            let entry = self.entries.get_mut(id as usize).expect("every id has an entry");
            if entry.is_live() {
                let version = tombstone(key, &entry.newest);
                self.quotas.record(key, resize(entry.newest.value_len(), &version));
                self.cached_bytes -= entry.replace(version).data_len();
                deleted += 1;
            }
        }
        self.live -= deleted;
        deleted
    }

    /// Sets or removes a quota at `revision`. For a new prefix, this visits all of its keys.
    pub(crate) fn set_quota(&mut self, quota: &Quota, revision: Revision) -> Result<(), Rejected> {
        if self.quotas.set(quota, revision)?
            && let Quota::Prefix { prefix, .. } = quota
        {
            let keys = self.ids.range::<[u8], _>((Bound::Included(&prefix[..]), Bound::Unbounded));
            for (key, &id) in keys.take_while(|(key, _)| key.starts_with(prefix)) {
                let entry = self.entries.get(id as usize).expect("every id has an entry");
                self.quotas.record_in_prefix(key, resize(None, &entry.newest));
            }
        }
        Ok(())
    }

    /// Returns all entries in key order.
    pub(crate) fn iter(&self) -> impl Iterator<Item = (&[u8], &KeyEntry)> {
        self.ids.iter().map(|(key, &id)| (&**key, self.entry(id)))
    }

    /// Visits up to `max` entries starting at `from`, and removes those for which `should_remove`
    /// returns true. Returns the key to resume from, or `None` at the end.
    pub(crate) fn retain_step(
        &mut self,
        from: Bound<&[u8]>,
        max: usize,
        mut should_remove: impl FnMut(&[u8], &mut KeyEntry) -> bool,
    ) -> Option<Box<[u8]>> {
        let mut removed = Vec::new();
        let mut next = None;
        let range = self.ids.range::<[u8], _>((from, Bound::Unbounded));
        for (i, (key, &id)) in range.enumerate() {
            if i == max {
                next = Some(Box::from(&**key));
                break;
            }
            let entry = self.entries.get_mut(id as usize).expect("every id has an entry");
            if should_remove(key, entry) {
                removed.push(key.clone());
            }
        }
        for key in removed {
            if let Some(id) = self.ids.remove(&*key) {
                let entry = self.entries.remove(id as usize);
                self.cached_bytes -= entry.newest.data_len();
                self.live -= usize::from(entry.is_live());
            }
        }
        next
    }

    /// Evicts values with the CLOCK algorithm until at most `budget` bytes are cached. Only
    /// versions below `unflushed` are eligible. Work per call is bounded; the next call continues.
    pub(crate) fn evict(&mut self, budget: u64, unflushed: Rev) {
        let mut scanned = 0;
        let scanned_max = EVICT_KEYS_MAX.min(self.ids.len() * 2);
        while self.cached_bytes > budget && scanned < scanned_max {
            let clock_hand = self.clock_hand.take();
            let from = clock_hand.as_deref().map_or(Bound::Unbounded, Bound::Included);
            let mut freed = 0;
            let cached = self.cached_bytes;
            self.clock_hand = self.retain_step(from, EVICT_STEP_KEYS, |_, entry| {
                scanned += 1;
                let over_budget = cached - freed > budget;
                if over_budget && entry.newest.rev() < unflushed && !entry.take_referenced() {
                    freed += entry.newest.data_len();
                    entry.newest.data = None;
                }
                false
            });
            self.cached_bytes -= freed;
        }
    }
}

#[cfg(test)]
mod tests {
    use bytes::Bytes;
    use proptest::prelude::*;

    use super::*;
    use crate::history::ChangeRef;

    #[derive(Clone, Debug)]
    enum Step {
        Put(u16),
        Delete(u16),
        /// Removes all keys that are multiples of this number.
        Drop(u16),
        Evict,
    }

    fn step() -> impl Strategy<Value = Step> {
        let key = 0..400_u16;
        prop_oneof![
            8 => key.clone().prop_map(Step::Put),
            2 => key.prop_map(Step::Delete),
            1 => (1..9_u16).prop_map(Step::Drop),
            1 => Just(Step::Evict),
        ]
    }

    proptest! {
        /// Entry IDs are reused and hints go stale, but a lookup must never return another key's
        /// entry.
        #[test]
        fn every_key_finds_its_own_entry(steps in proptest::collection::vec(step(), 1..800)) {
            let mut index = Index::default();
            let mut model = BTreeMap::new();
            for (step, main) in steps.into_iter().zip(2..) {
                let rev = Rev { main, sub: 0 };
                match step {
                    Step::Put(number) => {
                        let key = number.to_string().into_bytes();
                        let change = ChangeRef { rev, key: &key, ..ChangeRef::default() };
                        index.prefetch([&key[..]].into_iter());
                        let previous = index.update(&key, |current| {
                            let _ = current.and_then(|current| current.data.take());
                            Ok::<_, ()>(Version::new(&change, Some(Bytes::from(key.clone()))))
                        });
                        let previous = previous.unwrap().map(|previous| previous.rev());
                        prop_assert_eq!(previous, model.insert(number, rev));
                    }
                    Step::Delete(number) => {
                        let key = number.to_string().into_bytes();
                        let change = ChangeRef { rev, tombstone: true, ..ChangeRef::default() };
                        let previous = index.insert(&key, Version::new(&change, None));
                        prop_assert_eq!(previous.map(|version| version.rev()), model.insert(number, rev));
                    }
                    Step::Drop(factor) => {
                        let is_removed = |key: &[u8]| {
                            let number: u16 = str::from_utf8(key).unwrap().parse().unwrap();
                            number.is_multiple_of(factor)
                        };
                        index.retain_step(Bound::Unbounded, 1000, |key, _| is_removed(key));
                        model.retain(|number, _| !number.is_multiple_of(factor));
                    }
                    Step::Evict => index.evict(0, rev),
                }
            }
            for number in 0..400_u16 {
                let entry = index.get(number.to_string().as_bytes());
                prop_assert_eq!(entry.map(|entry| entry.newest.rev()), model.get(&number).copied());
            }
            prop_assert_eq!(index.len(), model.len());
            let cached: u64 = index.iter().map(|(_, entry)| entry.newest.data_len()).sum();
            prop_assert_eq!(index.cached_bytes, cached);
            let live = index.iter().filter(|(_, entry)| entry.is_live()).count();
            prop_assert_eq!(index.live_len(), live);
        }
    }
}
