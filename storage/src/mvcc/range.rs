//! Range requests, with all options of etcd's `RangeRequest`.

use std::cmp::Ordering;

use bytes::Bytes;

use super::{
    Outcome, RangeEnd, Store,
    entry::{KeyEntry, Lookup, Version},
};
use crate::{
    Error, KeyValue, Rejected, Revision,
    command::{Range, RangeResponse},
    types::{KeyRange, Rev},
};

/// `RangeRequest.SortOrder` numbers.
const ORDER_NONE: i32 = 0;
const ORDER_ASCEND: i32 = 1;
const ORDER_DESCEND: i32 = 2;

/// `RangeRequest.SortTarget` numbers.
const TARGET_KEY: i32 = 0;
const TARGET_VERSION: i32 = 1;
const TARGET_CREATE: i32 = 2;
const TARGET_MOD: i32 = 3;
const TARGET_VALUE: i32 = 4;

/// Returns true if the sort order and target are valid.
pub(crate) fn is_known_sort(order: i32, target: i32) -> bool {
    (ORDER_NONE..=ORDER_DESCEND).contains(&order) && (TARGET_KEY..=TARGET_VALUE).contains(&target)
}

/// One page of a large read.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct RangePage {
    /// Pairs in key order.
    pub kvs: Vec<KeyValue>,
    /// First key of the next page, or `None` on the last page.
    pub next: Option<Bytes>,
}

/// A matching version whose value may still have to be read from history.
#[derive(Clone, Copy, Debug)]
pub(super) enum Hit<'a> {
    Newest(&'a [u8], &'a Version),
    Older(Rev),
}

impl Store {
    /// Serves `range`. `current` is the revision of the index, and is reported in the header.
    pub(crate) fn range(&self, range: &Range, current: Revision) -> Outcome<RangeResponse> {
        if !is_known_sort(range.sort_order, range.sort_target) {
            return Ok(Err(Rejected::InvalidSortOption));
        }
        let read_revision = match self.check_revision(range.revision, current) {
            Ok(read_revision) => read_revision,
            Err(rejected) => return Ok(Err(rejected)),
        };
        let end = RangeEnd::new(&range.range_end);
        let mut response = RangeResponse { revision: current, ..RangeResponse::default() };
        let (fetch_limit, is_reverse) = (fetch_limit(range), is_reversed(range));
        let entries = self.index.range_at(&range.key, end, read_revision, is_reverse);
        let hits = entries.filter_map(|(key, entry)| {
            hit(key, entry, read_revision).inspect(|_| entry.newest.touch())
        });
        let hits: Vec<_> = hits.take(fetch_limit).collect();
        let is_all = hits.len() < fetch_limit;
        let count =
            if is_all { hits.len() } else { self.index.count(&range.key, end, read_revision) };
        response.count = i64::try_from(count).unwrap_or(i64::MAX);
        self.select(range, hits, &mut response)?;
        Ok(Ok(response))
    }

    /// Filters, sorts and limits `hits` into `response`.
    fn select(
        &self,
        range: &Range,
        hits: Vec<Hit<'_>>,
        response: &mut RangeResponse,
    ) -> Result<(), Error> {
        let limit = usize::try_from(range.limit).ok().filter(|&limit| limit > 0);
        let mut kvs = if is_filtered(range) || !range.keys_only || sort_key(range).is_some() {
            self.resolve_hits(&hits)?
        } else {
            self.resolve_keys(&hits)?
        };
        if is_filtered(range) {
            kvs.retain(|kv| matches_filters(range, kv));
        }
        if let Some((target, descend)) = sort_key(range) {
            let compare = |a: &KeyValue, b: &KeyValue| compare(target, a, b);
            // The sort is stable in both directions, so ties stay in key order.
            kvs.sort_by(|a, b| if descend { compare(b, a) } else { compare(a, b) });
        }
        if let Some(limit) = limit.filter(|&limit| limit < kvs.len()) {
            kvs.truncate(limit);
            response.more = true;
        }
        if range.keys_only {
            for kv in &mut kvs {
                kv.value = Bytes::new();
            }
        }
        response.kvs = kvs;
        Ok(())
    }

    /// Validates the requested revision and returns the revision to read at.
    pub(crate) fn check_revision(
        &self,
        requested: Revision,
        current: Revision,
    ) -> Result<Revision, Rejected> {
        if requested > current {
            return Err(Rejected::FutureRevision);
        }
        let read_revision = if requested <= 0 { current } else { requested };
        if read_revision < self.compact_revision {
            return Err(Rejected::Compacted { compact_revision: self.compact_revision });
        }
        Ok(read_revision)
    }

    /// Returns up to `keys_max` pairs of `range` at `revision` (current if not positive), starting
    /// at `from_key` (the start of the range if empty).
    pub(crate) fn range_page(
        &self,
        range: &KeyRange,
        revision: Revision,
        from_key: &[u8],
        keys_max: usize,
    ) -> Outcome<RangePage> {
        let read_revision = match self.check_revision(revision, self.revision) {
            Ok(read_revision) => read_revision,
            Err(rejected) => return Ok(Err(rejected)),
        };
        let end = RangeEnd::new(&range.end);
        let start = if from_key <= &range.key[..] { &range.key[..] } else { from_key };
        if end == RangeEnd::Single && start != &range.key[..] {
            return Ok(Ok(RangePage::default()));
        }
        let mut hits = Vec::new();
        let mut next = None;
        for (key, entry) in self.index.range_at(start, end, read_revision, false) {
            let Some(hit) = hit(key, entry, read_revision) else { continue };
            if hits.len() >= keys_max.max(1) {
                next = Some(Bytes::copy_from_slice(key));
                break;
            }
            hits.push(hit);
        }
        Ok(Ok(RangePage { kvs: self.resolve_hits(&hits)?, next }))
    }

    /// Converts newest versions to pairs, reading uncached values from history.
    pub(crate) fn resolve<'a>(
        &self,
        newest: impl Iterator<Item = (&'a [u8], &'a Version)>,
    ) -> Result<Vec<KeyValue>, Error> {
        let hits: Vec<_> = newest.map(|(key, version)| Hit::Newest(key, version)).collect();
        self.resolve_hits(&hits)
    }

    fn resolve_hits(&self, hits: &[Hit<'_>]) -> Result<Vec<KeyValue>, Error> {
        let mut kvs = Vec::with_capacity(hits.len());
        let mut misses = Vec::new();
        for (i, hit) in hits.iter().enumerate() {
            let (cached, rev) = match *hit {
                Hit::Newest(key, version) => (version.key_value(key.len()), version.rev()),
                Hit::Older(rev) => (None, rev),
            };
            if cached.is_none() {
                misses.push((rev, i));
            }
            kvs.push(cached.unwrap_or_default());
        }
        // Sort by revision so that each history block is read once.
        misses.sort_unstable();
        let mut positions = misses.iter().map(|&(_, i)| i);
        self.history.get_many(misses.iter().map(|&(rev, _)| rev), |_, kv| {
            if let Some(slot) = positions.next().and_then(|i| kvs.get_mut(i)) {
                *slot = kv;
            }
        })?;
        Ok(kvs)
    }

    /// Like [`Self::resolve_hits`] for keys only, so newest versions need no history read.
    fn resolve_keys(&self, hits: &[Hit<'_>]) -> Result<Vec<KeyValue>, Error> {
        let mut kvs = Vec::with_capacity(hits.len());
        let mut older = Vec::new();
        for (i, hit) in hits.iter().enumerate() {
            match *hit {
                Hit::Newest(key, version) => kvs.push(match version.key_value(key.len()) {
                    Some(kv) => kv,
                    None => KeyValue { key: Bytes::copy_from_slice(key), ..version.without_data() },
                }),
                Hit::Older(_) => {
                    kvs.push(KeyValue::default());
                    older.push((i, *hit));
                }
            }
        }
        let hits: Vec<_> = older.iter().map(|&(_, hit)| hit).collect();
        for ((i, _), kv) in older.iter().zip(self.resolve_hits(&hits)?) {
            if let Some(slot) = kvs.get_mut(*i) {
                *slot = kv;
            }
        }
        Ok(kvs)
    }
}

pub(super) fn hit<'a>(key: &'a [u8], entry: &'a KeyEntry, revision: Revision) -> Option<Hit<'a>> {
    match entry.lookup(revision) {
        Lookup::None => None,
        Lookup::Newest(version) => Some(Hit::Newest(key, version)),
        Lookup::Older(rev) => Some(Hit::Older(rev)),
    }
}

/// Returns how many pairs to fetch. Without a sort order or filters this is `limit + 1`, even if a
/// sort target is set: etcd then sorts only those pairs.
fn fetch_limit(range: &Range) -> usize {
    let is_in_key_order = range.sort_order == ORDER_NONE || range.sort_target == TARGET_KEY;
    if range.count_only {
        0
    } else if range.limit <= 0 || !is_in_key_order || is_filtered(range) {
        usize::MAX
    } else {
        usize::try_from(range.limit).unwrap_or(usize::MAX).saturating_add(1)
    }
}

fn is_reversed(range: &Range) -> bool {
    (range.sort_order, range.sort_target) == (ORDER_DESCEND, TARGET_KEY)
}

pub(super) fn is_filtered(range: &Range) -> bool {
    range.min_mod_revision != 0
        || range.max_mod_revision != 0
        || range.min_create_revision != 0
        || range.max_create_revision != 0
}

fn matches_filters(range: &Range, kv: &KeyValue) -> bool {
    let within = |revision: Revision, min: Revision, max: Revision| {
        (min == 0 || revision >= min) && (max == 0 || revision <= max)
    };
    within(kv.mod_revision, range.min_mod_revision, range.max_mod_revision)
        && within(kv.create_revision, range.min_create_revision, range.max_create_revision)
}

/// Returns the sort target and whether to sort descending, or `None` if key order suffices. A
/// non-key target without an order sorts ascending.
pub(super) fn sort_key(range: &Range) -> Option<(i32, bool)> {
    match (range.sort_order, range.sort_target) {
        (ORDER_NONE | ORDER_ASCEND, TARGET_KEY) => None,
        (order, target) => Some((target, order == ORDER_DESCEND)),
    }
}

fn compare(target: i32, a: &KeyValue, b: &KeyValue) -> Ordering {
    match target {
        TARGET_VERSION => a.version.cmp(&b.version),
        TARGET_CREATE => a.create_revision.cmp(&b.create_revision),
        TARGET_MOD => a.mod_revision.cmp(&b.mod_revision),
        TARGET_VALUE => a.value.cmp(&b.value),
        _ => a.key.cmp(&b.key),
    }
}
