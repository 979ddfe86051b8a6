//! A compact list of a key's older revisions, using a few bytes each.
//!
//! Each change is stored as a delta from the next newer change. The list is therefore decoded
//! newest first, appends do not read existing data, and compaction removes a prefix.
//!
//! ```text
//! a change, last byte first: more u1 | tombstone u1 | sub u1 | low 5 bits of the delta
//!                            varint of the rest of the delta, if `more` is set
//!                            varint of the change's sub revision, if it is not 0
//! ```
//! Changes are appended to a tail. A full tail becomes a run, which stores the base revision of its
//! deltas. A lookup is a binary search plus a scan of one run, so it takes logarithmic time.
//!
//! Invariant: revisions increase across the runs, the tail and the newest change, which the caller
//! stores.

use crate::{Revision, types::Rev};

/// Size at which the tail becomes a run.
const RUN_BYTES: usize = 128;
/// Maximum record size: 1 + 9 bytes for the delta and 5 for the sub revision.
const RECORD_BYTES_MAX: usize = 15;
/// Capacity grows in steps that match allocator size classes.
const GROWTH_BYTES: usize = 16;

const MORE: u8 = 1 << 7;
const TOMBSTONE: u8 = 1 << 6;
const SUB: u8 = 1 << 5;
const LOW_BITS: u32 = 5;

/// One change: its revision, and whether it is a tombstone.
type Change = (Rev, bool);

/// The delta-encoded revisions of all but the newest change of a key.
#[derive(Debug, Default)]
pub(super) struct OlderRevisions {
    tail: Vec<u8>,
    /// Most keys have none.
    runs: Option<Box<Runs>>,
}

#[derive(Debug, Default)]
struct Runs(Vec<Run>);

/// A full tail.
#[derive(Debug)]
struct Run {
    /// Revision of the change after this run, which is the base of its deltas.
    next: Rev,
    records: Box<[u8]>,
}

impl Run {
    fn iter(&self) -> ChangeIter<'_> {
        ChangeIter { records: &self.records, next: self.next }
    }
}

impl OlderRevisions {
    /// Appends a change that is superseded by `next`.
    pub(super) fn push(&mut self, (rev, tombstone): Change, next: Rev) {
        assert!(rev < next, "revisions of a key must increase");
        let mut record = [0; RECORD_BYTES_MAX];
        let record = encode(&mut record, rev, tombstone, next);
        let needed = self.tail.len() + record.len();
        if needed > self.tail.capacity() {
            // Grow linearly instead of doubling, because there is one list per key.
            self.tail.reserve_exact(needed.next_multiple_of(GROWTH_BYTES) - self.tail.len());
        }
        self.tail.extend_from_slice(record);
        if self.tail.len() >= RUN_BYTES {
            let records = std::mem::take(&mut self.tail).into_boxed_slice();
            self.runs.get_or_insert_default().0.push(Run { next, records });
        }
    }

    /// Reads a byte of the allocation that [`Self::push`] writes to, to prefetch it.
    pub(super) fn prefetch(&self) -> u8 {
        self.tail.last().copied().unwrap_or_default()
    }

    /// Returns the newest change at or below `revision`. `newest` is the key's current revision and
    /// must be above `revision`.
    pub(super) fn lookup(&self, revision: Revision, newest: Rev) -> Option<Change> {
        let runs = self.runs();
        let mut iter = ChangeIter { records: &self.tail, next: newest };
        if runs.last().is_some_and(|run| run.next.main > revision) {
            // `run.next` is the first change of the following run or of the tail.
            let run = runs.partition_point(|run| run.next.main <= revision);
            iter = runs.get(run)?.iter();
        }
        iter.find(|(rev, _)| rev.main <= revision)
    }

    pub(super) fn is_empty(&self) -> bool {
        self.tail.is_empty() && self.runs.is_none()
    }

    /// Returns the oldest change, and the revision of the one after it.
    pub(super) fn oldest(&self, newest: Rev) -> Option<(Change, Rev)> {
        let tail = ChangeIter { records: &self.tail, next: newest };
        let iter = self.runs().first().map_or(tail, Run::iter);
        let mut next = iter.next;
        iter.map(|change| (change, std::mem::replace(&mut next, change.0))).last()
    }

    /// Drops the prefix of changes that satisfy `is_dropped`, calling `on_drop` in ascending order.
    /// `newest` is the key's current revision.
    pub(super) fn drop_oldest(
        &mut self,
        newest: Rev,
        is_dropped: impl Fn(Rev) -> bool,
        mut on_drop: impl FnMut(Rev),
    ) {
        let mut removed = Vec::new();
        let mut dropped_runs = 0;
        for run in self.runs.iter_mut().flat_map(|runs| &mut runs.0) {
            let split = collect_dropped(run.iter(), &is_dropped, &mut removed);
            removed.drain(..).rev().for_each(&mut on_drop);
            if split < run.records.len() {
                run.records = Box::from(run.records.get(split..).unwrap_or_default());
                break;
            }
            dropped_runs += 1;
        }
        let remaining_runs = self.runs().len() - dropped_runs;
        if let Some(runs) = &mut self.runs {
            runs.0.drain(..dropped_runs);
            if runs.0.capacity() > runs.0.len() * 2 {
                runs.0.shrink_to_fit();
            }
        }
        if remaining_runs > 0 {
            return;
        }
        self.runs = None;
        let iter = ChangeIter { records: &self.tail, next: newest };
        let split = collect_dropped(iter, &is_dropped, &mut removed);
        removed.drain(..).rev().for_each(&mut on_drop);
        if split > 0 {
            self.tail = self.tail.get(split..).map(Vec::from).unwrap_or_default();
        }
    }

    fn runs(&self) -> &[Run] {
        self.runs.as_ref().map_or(&[], |runs| &runs.0)
    }

    /// Returns the heap memory used by the list.
    #[cfg(test)]
    pub(super) fn heap_bytes(&self) -> usize {
        let runs = self
            .runs
            .as_ref()
            .map_or(0, |runs| size_of::<Runs>() + runs.0.capacity() * size_of::<Run>());
        let records: usize = self.runs().iter().map(|run| run.records.len()).sum();
        self.tail.capacity() + runs + records
    }
}

/// Pushes the dropped changes to `removed`, newest first. Returns the offset of the first retained
/// record.
fn collect_dropped(
    mut iter: ChangeIter<'_>,
    is_dropped: impl Fn(Rev) -> bool,
    removed: &mut Vec<Rev>,
) -> usize {
    loop {
        let end = iter.records.len();
        match iter.next() {
            None => return 0,
            Some((rev, _)) if is_dropped(rev) => {
                removed.push(rev);
                removed.extend(iter.map(|(rev, _)| rev));
                return end;
            }
            Some(_) => {}
        }
    }
}

/// Iterates over changes from newest to oldest.
#[derive(Clone, Debug)]
struct ChangeIter<'a> {
    records: &'a [u8],
    next: Rev,
}

impl ChangeIter<'_> {
    fn byte(&mut self) -> Option<u8> {
        let (&byte, rest) = self.records.split_last()?;
        self.records = rest;
        Some(byte)
    }

    /// Decodes a varint, shifted left by `shift` bits.
    fn varint(&mut self, mut shift: u32) -> Option<u64> {
        let mut value = 0;
        loop {
            let byte = self.byte()?;
            value |= u64::from(byte & !MORE).checked_shl(shift)?;
            if byte & MORE == 0 {
                return Some(value);
            }
            shift += 7;
        }
    }
}

impl Iterator for ChangeIter<'_> {
    type Item = Change;

    fn next(&mut self) -> Option<Change> {
        let head = self.byte()?;
        let mut delta = u64::from(head & ((1 << LOW_BITS) - 1));
        if head & MORE != 0 {
            delta |= self.varint(LOW_BITS)?;
        }
        let sub = if head & SUB == 0 { 0 } else { u32::try_from(self.varint(0)?).ok()? };
        self.next = Rev { main: self.next.main.wrapping_sub_unsigned(delta), sub };
        Some((self.next, head & TOMBSTONE != 0))
    }
}

/// Encodes a change at the end of `buffer` and returns the encoded bytes.
fn encode(buffer: &mut [u8; RECORD_BYTES_MAX], rev: Rev, tombstone: bool, next: Rev) -> &[u8] {
    let delta = next.main.wrapping_sub(rev.main).cast_unsigned();
    let mut start = RECORD_BYTES_MAX;
    let mut put = |byte: u8| {
        start -= 1;
        buffer[start] = byte;
    };
    let rest = delta >> LOW_BITS;
    let head = u8::try_from(delta & ((1 << LOW_BITS) - 1)).unwrap_or_default()
        | if rest == 0 { 0 } else { MORE }
        | if tombstone { TOMBSTONE } else { 0 }
        | if rev.sub == 0 { 0 } else { SUB };
    put(head);
    if rest != 0 {
        put_varint(rest, &mut put);
    }
    if rev.sub != 0 {
        put_varint(rev.sub.into(), &mut put);
    }
    &buffer[start..]
}

fn put_varint(mut value: u64, put: &mut impl FnMut(u8)) {
    loop {
        let group = u8::try_from(value & 0x7f).unwrap_or_default();
        value >>= 7;
        put(if value == 0 { group } else { group | MORE });
        if value == 0 {
            return;
        }
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    /// Reference model: all changes in ascending order, including the newest.
    #[derive(Default)]
    struct Model(Vec<Change>);

    impl Model {
        fn older(&self) -> &[Change] {
            self.0.split_last().map_or(&[], |(_, older)| older)
        }

        fn lookup(&self, revision: Revision) -> Option<Change> {
            self.older().iter().rev().find(|(rev, _)| rev.main <= revision).copied()
        }
    }

    fn build(steps: &[(u64, u32, bool)]) -> (OlderRevisions, Model) {
        let (mut older, mut model) = (OlderRevisions::default(), Model::default());
        let mut last = Rev { main: 1, sub: 0 };
        for &(delta, sub, tombstone) in steps {
            let main = last.main + i64::try_from(delta).unwrap();
            let sub = if delta == 0 { last.sub + 1 + sub % 9 } else { sub };
            let rev = Rev { main, sub };
            if let Some(&replaced) = model.0.last() {
                older.push(replaced, rev);
            }
            model.0.push((rev, tombstone));
            last = rev;
        }
        (older, model)
    }

    fn steps() -> impl Strategy<Value = Vec<(u64, u32, bool)>> {
        let delta = prop_oneof![0_u64..3, 1_u64..200, 1_u64..1 << 20, 1_u64..1 << 48];
        let sub = prop_oneof![4 => Just(0_u32), 1 => 0_u32..200, 1 => 0..u32::MAX / 2];
        prop::collection::vec((delta, sub, any::<bool>()), 1..400)
    }

    proptest! {
        #[test]
        fn lookup_matches_model(steps in steps()) {
            let (older, model) = build(&steps);
            let newest = model.0.last().unwrap().0;
            for (rev, _) in &model.0 {
                let near = [rev.main - 1, rev.main, rev.main + 1];
                for revision in near.into_iter().filter(|&near| near < newest.main) {
                    prop_assert_eq!(older.lookup(revision, newest), model.lookup(revision));
                }
            }
        }

        #[test]
        fn drop_oldest_matches_model(
            steps in steps(),
            splits in prop::collection::vec(any::<prop::sample::Index>(), 1..4),
        ) {
            let (mut older, mut model) = build(&steps);
            let newest = model.0.last().unwrap().0;
            for split in splits {
                let count = split.index(model.0.len());
                let first_retained = model.0[count].0;
                let mut removed = Vec::new();
                older.drop_oldest(newest, |rev| rev < first_retained, |rev| removed.push(rev));
                let want: Vec<Rev> = model.0.drain(..count).map(|(rev, _)| rev).collect();
                prop_assert_eq!(removed, want);
                for (rev, _) in &model.0 {
                    let near = [rev.main - 1, rev.main];
                    for revision in near.into_iter().filter(|&near| near < newest.main) {
                        prop_assert_eq!(older.lookup(revision, newest), model.lookup(revision));
                    }
                }
            }
        }
    }

    #[test]
    fn extreme_revisions_round_trip() {
        let first = (Rev { main: 0, sub: u32::MAX }, true);
        let newest = Rev { main: i64::MAX, sub: u32::MAX };
        let mut older = OlderRevisions::default();
        older.push(first, newest);
        assert_eq!(older.lookup(i64::MAX - 1, newest), Some(first));
        assert_eq!(older.lookup(-1, newest), None);
    }

    #[test]
    fn encoding_is_compact() {
        for (changes, delta, bytes_max) in
            [(10, 100_000, 32), (1_000, 100_000, 4_200), (1_000_000, 1, 1_700_000)]
        {
            let (older, _) = build(&vec![(delta, 0, false); changes]);
            let bytes = older.heap_bytes();
            assert!(bytes <= bytes_max, "{changes} revisions, {delta} apart: {bytes} bytes");
        }
    }
}
