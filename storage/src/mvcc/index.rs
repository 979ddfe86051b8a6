//! The in-memory index from keys to their versions.
//!
//! Invariants:
//! - a key stays in the index, even if deleted, until compaction drops its last change;
//! - `cached_bytes` is the total size of the cached keys and values;
//! - `quotas` has recorded every change of a key.

use std::convert::Infallible;

use bytes::Bytes;

use super::{
    RangeEnd,
    entry::{KeyEntry, Version},
    hints::{self, Hints},
    tree::{Place, Span, Summary, Tree},
};
use crate::{
    Rejected, Revision,
    history::ChangeRef,
    quota::{Quota, Quotas, Resize},
    types::Rev,
};

/// An ordered map from keys to entries, which also caches the newest values.
#[derive(Debug, Default)]
pub(crate) struct Index {
    tree: Tree,
    hints: Hints,
    pub(crate) cached_bytes: u64,
    pub(crate) quotas: Quotas,
    /// The key at which CLOCK eviction resumes.
    clock_hand: Vec<u8>,
}

/// Maximum number of keys prefetched at once.
pub(crate) const PREFETCH_KEYS_MAX: usize = 64;
/// Maximum number of leaves scanned per `evict` call, because the caller holds the write lock.
const EVICT_LEAVES_MAX: usize = 8192;

/// Returns the keys from `start` to `end`, or `None` for a single key.
fn span<'a>(start: &'a [u8], end: RangeEnd<'a>) -> Option<Span<'a>> {
    let end = match end {
        RangeEnd::Single => return None,
        RangeEnd::Unbounded => None,
        RangeEnd::Exclusive(end) => Some(end.max(start)),
    };
    Some(Span { start: Some(start), end })
}

fn resize(from: Option<u32>, to: &Version) -> Resize {
    Resize { revision: to.rev().main, from, to: to.value_len() }
}

impl Index {
    /// Returns the place of `key` if its hint is right.
    fn hinted(&self, hash: u32, key: &[u8]) -> Option<Place> {
        self.hints.get(hash).filter(|place| self.tree.get(*place).is_some_and(|(it, _)| it == key))
    }

    pub(crate) fn get(&self, key: &[u8]) -> Option<&KeyEntry> {
        let place = self.hinted(hints::hash(key), key).or_else(|| self.tree.find(key).ok())?;
        self.tree.get(place).map(|(_, entry)| entry)
    }

    /// Loads the entries of `keys` into the CPU cache, for those keys that have a hint.
    ///
    /// Entries are scattered in memory. Touching them together overlaps the cache misses that
    /// consecutive writes would take one at a time.
    pub(crate) fn prefetch<'a>(&self, keys: impl Iterator<Item = &'a [u8]>) {
        let mut places = [None; PREFETCH_KEYS_MAX];
        for (place, key) in places.iter_mut().zip(keys) {
            *place = self.hints.get(hints::hash(key));
        }
        let mut pairs = [None; PREFETCH_KEYS_MAX];
        for (pair, place) in pairs.iter_mut().zip(places) {
            *pair = place.and_then(|place| self.tree.get(place));
        }
        let touch =
            |(key, entry): &(&[u8], &KeyEntry)| key.first().unwrap_or(&0) ^ entry.prefetch();
        std::hint::black_box(pairs.iter().flatten().map(touch).fold(0, |sink, it| sink ^ it));
    }

    /// Like [`Tree::find`]. Also updates the hint.
    fn find(&mut self, key: &[u8]) -> Result<Place, Place> {
        let hash = hints::hash(key);
        if let Some(place) = self.hinted(hash, key) {
            return Ok(place);
        }
        let found @ (Ok(place) | Err(place)) = self.tree.find(key);
        self.hints.grow_for(self.tree.len());
        self.hints.set(hash, place);
        found
    }

    /// Returns the entry of `key` unless the key is absent or deleted.
    pub(crate) fn live(&self, key: &[u8]) -> Option<&KeyEntry> {
        self.get(key).filter(|entry| entry.is_live())
    }

    pub(crate) fn len(&self) -> usize {
        self.tree.len()
    }

    /// Returns the number of keys that are not deleted.
    pub(crate) fn live_len(&self) -> usize {
        self.tree.summary().live
    }

    /// Returns whether all current values are in memory.
    pub(crate) fn is_fully_cached(&self) -> bool {
        self.tree.summary().cached == self.live_len()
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
        let (leaf, at) = match self.find(key) {
            Ok(place) => place,
            Err(place) => {
                let version = build(None)?;
                self.cached_bytes += version.data_len();
                self.quotas.record(key, resize(None, &version));
                self.tree.insert(place, key, KeyEntry::new(version));
                return Ok(None);
            }
        };
        let entry = &mut self.tree.leaf_mut(leaf).1[at];
        let (before, freed) = (Summary::of_newest(entry), entry.newest.data_len());
        let version = build(Some(&mut entry.newest).filter(|newest| !newest.is_tombstone()))?;
        self.cached_bytes = self.cached_bytes + version.data_len() - freed;
        self.quotas.record(key, resize(entry.newest.value_len(), &version));
        let previous = entry.replace(version);
        let after = Summary::of_newest(entry);
        self.tree.adjust(leaf, before, after);
        Ok(Some(previous))
    }

    /// Caches the value of `change` if that is the newest of its key.
    pub(crate) fn cache(&mut self, change: &ChangeRef<'_>) {
        let Ok((leaf, at)) = self.find(change.key) else { return };
        let newest = &mut self.tree.leaf_mut(leaf).1[at].newest;
        if newest.rev() == change.rev && !change.tombstone && newest.data().is_none() {
            newest.set_data(Bytes::from([change.key, change.value].concat()));
            self.cached_bytes += newest.data_len();
            self.tree.adjust(leaf, Summary::default(), Summary { cached: 1, ..Summary::default() });
        }
    }

    /// Iterates over the entries from `start` to `end`. It has all that exist at `revision`, and
    /// skips long runs of those that were deleted by then.
    pub(crate) fn range_at<'a>(
        &'a self,
        start: &'a [u8],
        end: RangeEnd<'a>,
        revision: Revision,
        is_reverse: bool,
    ) -> impl Iterator<Item = (&'a [u8], &'a KeyEntry)> + use<'a> {
        let is_wanted = move |it: &Summary| it.live > 0 || it.changed_at > revision;
        let mut range = span(start, end).map(|span| self.tree.range(span, is_reverse, is_wanted));
        let mut single = range.is_none().then(|| self.get(start)).flatten();
        std::iter::from_fn(move || match &mut range {
            Some(range) => range.next(),
            None => single.take().map(|entry| (start, entry)),
        })
    }

    /// Iterates over the keys from `start` to `end` that are not deleted, in key order.
    pub(crate) fn live_range<'a>(
        &'a self,
        start: &'a [u8],
        end: RangeEnd<'a>,
    ) -> impl Iterator<Item = (&'a [u8], &'a KeyEntry)> + use<'a> {
        self.range_at(start, end, Revision::MAX, false).filter(|(_, entry)| entry.is_live())
    }

    /// Counts the keys from `start` to `end` that exist at `revision`.
    ///
    /// Cost: O(log keys), times the number of keys in the range that have changed since.
    pub(crate) fn count(&self, start: &[u8], end: RangeEnd<'_>, revision: Revision) -> usize {
        match span(start, end) {
            Some(span) => self.tree.count(span, revision),
            None => {
                self.get(start).and_then(|it| it.change_at(revision)).is_some_and(|it| !it.1).into()
            }
        }
    }

    /// Deletes the live keys from `start` to `end` in one pass, without lookups, and returns their
    /// number. `tombstone` gets each key and its current version, in key order.
    pub(crate) fn delete_range(
        &mut self,
        start: &[u8],
        end: RangeEnd<'_>,
        mut tombstone: impl FnMut(&[u8], &Version) -> Version,
    ) -> usize {
        let after_start = [start, &[0]].concat();
        let span = span(start, end).unwrap_or(Span { start: Some(start), end: Some(&after_start) });
        let (live, mut next) = (self.live_len(), Some(self.tree.leaf_of(Some(start))));
        while let Some(leaf) = next {
            let positions = self.tree.node(leaf).positions(span);
            let (keys, entries) = self.tree.leaf_mut(leaf);
            let is_last = positions.end < keys.len();
            let (mut before, mut after) = (Summary::default(), Summary::default());
            for at in positions {
                let (key, entry) = (keys.get(at), &mut entries[at]);
                if entry.is_live() {
                    before = before.merge(Summary::of_newest(entry));
                    let version = tombstone(key, &entry.newest);
                    self.quotas.record(key, resize(entry.newest.value_len(), &version));
                    self.cached_bytes -= entry.replace(version).data_len();
                    after = after.merge(Summary::of_newest(entry));
                }
            }
            self.tree.adjust(leaf, before, after);
            next = self.tree.next_leaf(leaf, false, |it| it.live > 0).filter(|_| !is_last);
        }
        live - self.live_len()
    }

    /// Sets or removes a quota at `revision`. For a new prefix, this visits all of its keys.
    pub(crate) fn set_quota(&mut self, quota: &Quota, revision: Revision) -> Result<(), Rejected> {
        if self.quotas.set(quota, revision)?
            && let Quota::Prefix { prefix, .. } = quota
        {
            let keys = self.tree.range(Span { start: Some(prefix), end: None }, false, |_| true);
            for (key, entry) in keys.take_while(|(key, _)| key.starts_with(prefix)) {
                self.quotas.record_in_prefix(key, resize(None, &entry.newest));
            }
        }
        Ok(())
    }

    /// Drops what a compaction at `revision` removes from about `keys_max` keys, starting at `from`,
    /// and calls `on_drop` for each change. Keys with nothing to drop cost almost nothing. Returns
    /// the key to resume from, or `None` at the end.
    pub(crate) fn prune_step(
        &mut self,
        from: &[u8],
        keys_max: usize,
        revision: Revision,
        mut on_drop: impl FnMut(Rev),
    ) -> Option<Box<[u8]>> {
        let (mut work, mut leaf) = (0, self.tree.leaf_of(Some(from)));
        loop {
            let next = self.tree.next_leaf(leaf, false, |it| it.prunable_from <= revision);
            let (started_at, mut rest) = (work, None);
            self.tree.retain(leaf, |key, entry| {
                if entry.prunable_from() > revision {
                    return true;
                }
                if work >= keys_max {
                    rest.get_or_insert_with(|| Box::from(key));
                    return true;
                }
                work += 1;
                // Only a tombstone goes entirely, and it caches nothing.
                !entry.compact(revision, &mut on_drop)
            });
            if rest.is_some() {
                return rest;
            }
            (work, leaf) = (work.max(started_at + 1), next?);
            if work >= keys_max {
                return Some(self.tree.node(leaf).keys.get(0).into());
            }
        }
    }

    /// Evicts values with the CLOCK algorithm until at most `budget` bytes are cached. Only
    /// versions below `unflushed` are eligible. Work per call is bounded; the next call continues.
    pub(crate) fn evict(&mut self, budget: u64, unflushed: Rev) {
        if self.cached_bytes <= budget {
            return;
        }
        let (mut leaf, mut wraps) = (self.tree.leaf_of(Some(&self.clock_hand)), 0);
        for _ in 0..EVICT_LEAVES_MAX {
            let mut evicted = Summary::default();
            for KeyEntry { newest, .. } in self.tree.leaf_mut(leaf).1 {
                if self.cached_bytes > budget
                    && newest.data().is_some()
                    && newest.rev() < unflushed
                    && !newest.take_referenced()
                {
                    self.cached_bytes -= newest.data_len();
                    newest.take_data();
                    evicted.cached += 1;
                }
            }
            self.tree.adjust(leaf, evicted, Summary::default());
            leaf = self.tree.next_leaf(leaf, false, |it| it.cached > 0).unwrap_or_else(|| {
                wraps += 1;
                self.tree.leaf_of(Some(&[]))
            });
            // The first whole turn may only clear the reference bits.
            if self.cached_bytes <= budget || wraps > 2 {
                break;
            }
        }
        self.clock_hand = self.tree.node(leaf).keys.get(0).to_vec();
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeMap;

    use proptest::prelude::*;

    use super::*;

    #[derive(Clone, Debug)]
    enum Step {
        Put(u16),
        DeleteRange(u16, u16),
        /// Compacts this many revisions ago, with this many keys per step.
        Prune(i64, usize),
        Evict(u64),
    }

    const KEYS: u16 = 200;

    fn step() -> impl Strategy<Value = Step> {
        prop_oneof![
            20 => (0..KEYS).prop_map(Step::Put),
            2 => (0..KEYS, 0..KEYS).prop_map(|(start, end)| Step::DeleteRange(start, end)),
            1 => (0..50_i64, 1..9_usize).prop_map(|(age, keys)| Step::Prune(age, keys)),
            1 => (0..300_u64).prop_map(Step::Evict),
        ]
    }

    /// Some keys are prefixes of others, and some fill a node by themselves.
    fn key(number: u16) -> Vec<u8> {
        number.to_string().repeat(if number % 37 == 5 { 4_000 } else { 1 }).into_bytes()
    }

    fn version(rev: Rev, key: &[u8], tombstone: bool) -> Version {
        let change = ChangeRef { rev, key, tombstone, ..ChangeRef::default() };
        Version::new(&change, (!tombstone).then(|| Bytes::copy_from_slice(key)))
    }

    /// The revisions of each key's changes, and whether they are tombstones.
    type Model = BTreeMap<Vec<u8>, Vec<(Revision, bool)>>;

    fn apply(
        index: &mut Index,
        model: &mut Model,
        step: &Step,
        rev: Rev,
        compacted: &mut Revision,
    ) {
        match *step {
            Step::Put(number) => {
                let key = key(number);
                index.prefetch([&key[..]].into_iter());
                index.insert(&key, version(rev, &key, false));
                model.entry(key).or_default().push((rev.main, false));
            }
            Step::DeleteRange(start, end) => {
                let (start, end) = (key(start), key(end));
                index.delete_range(&start, RangeEnd::Exclusive(&end), |it, _| {
                    version(rev, it, true)
                });
                for (_, changes) in model.iter_mut().filter(|(it, _)| (&start..&end).contains(it)) {
                    changes.extend(changes.last().filter(|it| !it.1).map(|_| (rev.main, true)));
                }
            }
            Step::Prune(age, keys_max) => {
                *compacted = (rev.main - age).max(*compacted);
                let (mut from, mut got, mut want) = (Some(Box::default()), 0, 0);
                while let Some(key) = from {
                    from = index.prune_step(&key, keys_max, *compacted, |_| got += 1);
                }
                model.retain(|_, changes| {
                    let last = changes.iter().rposition(|it| it.0 <= *compacted);
                    let is_gone = |at: usize| changes[at].1 && changes[at].0 < *compacted;
                    let count = last.map_or(0, |at| at + usize::from(is_gone(at)));
                    want += changes.drain(..count).count();
                    !changes.is_empty()
                });
                assert_eq!(got, want);
            }
            Step::Evict(budget) => {
                index.evict(budget, rev);
                assert!(index.cached_bytes <= budget);
            }
        }
    }

    proptest! {
        #[test]
        fn matches_an_ordered_map(
            steps in proptest::collection::vec((step(), 0..KEYS, 0..KEYS, 0..30_i64), 1..400),
        ) {
            let (mut index, mut model, mut compacted) = (Index::default(), Model::new(), 0);
            for ((step, start, end, age), main) in steps.into_iter().zip(2..) {
                apply(&mut index, &mut model, &step, Rev { main, sub: 0 }, &mut compacted);
                let (start, end, revision) = (key(start), key(end), compacted.max(main - age));
                let end = [RangeEnd::Unbounded, RangeEnd::Single].get(usize::try_from(age % 5).unwrap()).copied().unwrap_or(RangeEnd::Exclusive(&end));
                let exists = |changes: &[(Revision, bool)]| changes.iter().rfind(|it| it.0 <= revision).is_some_and(|it| !it.1);
                let mut want: Vec<&[u8]> = model.iter().filter(|it| end.contains(&start, it.0) && exists(it.1)).map(|it| &it.0[..]).collect();
                prop_assert_eq!(index.count(&start, end, revision), want.len());
                for is_reverse in [false, true] {
                    let entries = index.range_at(&start, end, revision, is_reverse);
                    let entries = entries.filter(|(_, it)| it.change_at(revision).is_some_and(|it| !it.1));
                    prop_assert!(entries.map(|(key, _)| key).eq(want.iter().copied()));
                    want.reverse();
                }
                prop_assert_eq!(index.len(), model.len());
            }
            for key in (0..KEYS).map(key) {
                let newest = index.get(&key).map(|entry| entry.newest.rev().main);
                prop_assert_eq!(newest, model.get(&key).and_then(|it| it.last()).map(|it| it.0));
            }
            let live = || index.live_range(&[], RangeEnd::Unbounded).map(|(_, it)| &it.newest);
            prop_assert_eq!(index.cached_bytes, live().map(Version::data_len).sum::<u64>());
            prop_assert_eq!(index.live_len(), live().count());
            prop_assert_eq!(index.tree.summary().cached, live().filter_map(Version::data).count());
        }
    }

    #[test]
    fn compaction_takes_steps_only_for_keys_that_have_changed() {
        let mut index = Index::default();
        for (number, main) in (0..10_000_u16).chain([10, 5_000, 9_000]).zip(2..) {
            let key = number.to_be_bytes();
            index.insert(&key, version(Rev { main, sub: 0 }, &key, false));
        }
        let (mut from, mut steps) = (Some(Box::default()), 0);
        while let Some(key) = from {
            (from, steps) = (index.prune_step(&key, 1, Revision::MAX - 1, |_| {}), steps + 1);
        }
        assert_eq!(steps, 4);
    }
}
