//! The index entry of a key: its newest version inline, plus the revisions of older versions.
//!
//! There is one entry in memory per key, so what most keys lack is behind a pointer.

use std::sync::atomic::{AtomicBool, Ordering};

use bytes::Bytes;

use super::older::OlderRevisions;
use crate::{
    KeyValue, LeaseId, Revision,
    history::ChangeRef,
    types::{PackedRev, Rev},
};

/// A value in memory.
#[derive(Debug, Default)]
struct Cached {
    /// The key and value in one allocation.
    data: Bytes,
    /// The CLOCK reference bit: set by reads and cleared by eviction.
    referenced: AtomicBool,
}

/// The newest change of a key.
#[derive(Debug, Default)]
pub(crate) struct Version {
    /// `None` for a tombstone, or if the value must be read from history.
    cached: Option<Box<Cached>>,
    /// The revision. The flag marks a tombstone.
    packed_rev: PackedRev,
    /// Known also after the value is evicted.
    value_len: u32,
    pub(crate) create_revision: Revision,
    pub(crate) version: i64,
    pub(crate) lease: LeaseId,
}

impl Version {
    /// Creates the version for `change`, caching `data` if given.
    pub(crate) fn new(change: &ChangeRef<'_>, data: Option<Bytes>) -> Self {
        let mut version = Self::uncached(change, change.value.len());
        data.into_iter().for_each(|data| version.set_data(data));
        version
    }

    /// Creates the version for `change` with its value cached. If nothing else refers to the memory of
    /// the `previous` version of that key, this takes it, so a put of the same size allocates nothing.
    pub(super) fn replacing(change: &ChangeRef<'_>, previous: Option<&mut Self>) -> Self {
        let &ChangeRef { key, value, .. } = change;
        let mut cached = previous.and_then(|previous| previous.cached.take()).unwrap_or_default();
        let old = Some(std::mem::take(&mut cached.data));
        let data =
            match old.filter(|old| old.len() == key.len() + value.len()).map(Bytes::try_into_mut) {
                Some(Ok(mut data)) => {
                    data[key.len()..].copy_from_slice(value);
                    data.freeze()
                }
                _ => Bytes::from([key, value].concat()),
            };
        *cached = Cached { data, referenced: AtomicBool::new(false) };
        Self { cached: Some(cached), ..Self::uncached(change, value.len()) }
    }

    /// Creates the version for a `change` whose value has `value_len` bytes.
    pub(crate) fn uncached(change: &ChangeRef<'_>, value_len: usize) -> Self {
        let &ChangeRef { rev, tombstone, create_revision, version, lease, .. } = change;
        let packed_rev = PackedRev::new(rev, tombstone);
        let value_len = u32::try_from(value_len).unwrap_or(u32::MAX);
        Self { cached: None, packed_rev, value_len, create_revision, version, lease }
    }

    /// Returns the key followed by the value, if they are cached.
    pub(crate) fn data(&self) -> Option<&Bytes> {
        self.cached.as_ref().map(|cached| &cached.data)
    }

    pub(super) fn set_data(&mut self, data: Bytes) {
        self.cached = Some(Box::new(Cached { data, referenced: AtomicBool::new(false) }));
    }

    pub(super) fn take_data(&mut self) -> Option<Bytes> {
        self.cached.take().map(|cached| cached.data)
    }

    /// Sets the reference bit.
    pub(super) fn touch(&self) {
        if let Some(cached) =
            self.cached.as_ref().filter(|it| !it.referenced.load(Ordering::Relaxed))
        {
            cached.referenced.store(true, Ordering::Relaxed);
        }
    }

    /// Clears the reference bit and returns its previous value.
    pub(super) fn take_referenced(&mut self) -> bool {
        self.cached.as_mut().is_some_and(|cached| std::mem::take(cached.referenced.get_mut()))
    }

    /// Returns the length of the value, or `None` for a tombstone.
    pub(crate) fn value_len(&self) -> Option<u32> {
        (!self.is_tombstone()).then_some(self.value_len)
    }

    pub(crate) fn rev(&self) -> Rev {
        self.packed_rev.rev()
    }

    pub(crate) fn is_tombstone(&self) -> bool {
        self.packed_rev.flag()
    }

    /// Returns the version as a [`KeyValue`], or `None` if the value is not cached.
    pub(crate) fn key_value(&self, key_len: usize) -> Option<KeyValue> {
        self.data().map(|data| self.with_data(data.clone(), key_len))
    }

    /// Converts the version to a [`KeyValue`], or `None` if the value is not cached.
    pub(crate) fn into_key_value(mut self, key_len: usize) -> Option<KeyValue> {
        let data = self.take_data()?;
        Some(self.with_data(data, key_len))
    }

    fn with_data(&self, mut data: Bytes, key_len: usize) -> KeyValue {
        let value = data.split_off(key_len.min(data.len()));
        KeyValue { key: data, value, ..self.without_data() }
    }

    /// Returns the metadata with an empty key and value.
    pub(crate) fn without_data(&self) -> KeyValue {
        KeyValue {
            key: Bytes::new(),
            value: Bytes::new(),
            create_revision: self.create_revision,
            mod_revision: self.packed_rev.main(),
            version: self.version,
            lease: self.lease,
        }
    }

    pub(crate) fn data_len(&self) -> u64 {
        self.data().map_or(0, |data| data.len() as u64)
    }
}

/// The result of looking up a key at a revision.
#[derive(Debug)]
pub(crate) enum Lookup<'a> {
    /// The key was not yet created, was deleted, or is compacted.
    None,
    /// The newest version, which is not a tombstone.
    Newest(&'a Version),
    /// An older version that must be read from history.
    Older(Rev),
}

/// All versions of a key. Never empty: a key without versions is removed from the index.
#[derive(Debug)]
pub(crate) struct KeyEntry {
    pub(crate) newest: Version,
    /// Changes before the newest. Never empty.
    older: Option<Box<OlderRevisions>>,
}

const _: () = assert!(size_of::<KeyEntry>() <= 56);

impl KeyEntry {
    /// Creates an entry with a single version.
    pub(crate) fn new(newest: Version) -> Self {
        Self { newest, older: None }
    }

    /// Reads one byte from each allocation that a write would touch, to prefetch it.
    pub(crate) fn prefetch(&self) -> u8 {
        let data = self.newest.data().and_then(|data| data.first());
        data.unwrap_or(&0) ^ self.older.as_ref().map_or(0, |older| older.prefetch())
    }

    /// Makes `version` the newest and returns the previous one.
    pub(crate) fn replace(&mut self, version: Version) -> Version {
        let previous = (self.newest.rev(), self.newest.is_tombstone());
        self.older.get_or_insert_default().push(previous, version.rev());
        std::mem::replace(&mut self.newest, version)
    }

    /// Returns whether some compaction would drop a change.
    pub(super) fn is_prunable(&self) -> bool {
        self.older.is_some() || !self.is_live()
    }

    /// Returns the lowest revision at which [`Self::compact`] drops a change, or [`Revision::MAX`].
    pub(super) fn prunable_from(&self) -> Revision {
        let newest = self.newest.rev();
        let oldest = self.older.as_ref().and_then(|older| older.oldest(newest));
        let alone = || ((newest, !self.is_live()), Rev { main: Revision::MAX, sub: 0 });
        let ((rev, tombstone), next) = oldest.unwrap_or_else(alone);
        if tombstone { next.main.min(rev.main.saturating_add(1)) } else { next.main }
    }

    fn older_at(&self, revision: Revision) -> Option<(Rev, bool)> {
        self.older.as_ref()?.lookup(revision, self.newest.rev())
    }

    pub(crate) fn is_live(&self) -> bool {
        !self.newest.is_tombstone()
    }

    /// Returns the version visible at `revision`.
    pub(crate) fn lookup(&self, revision: Revision) -> Lookup<'_> {
        if self.newest.packed_rev.main() <= revision {
            return if self.is_live() { Lookup::Newest(&self.newest) } else { Lookup::None };
        }
        match self.older_at(revision) {
            Some((rev, false)) => Lookup::Older(rev),
            _ => Lookup::None,
        }
    }

    /// Returns the newest change at or below `revision`, and whether it is a tombstone.
    pub(crate) fn change_at(&self, revision: Revision) -> Option<(Rev, bool)> {
        if self.newest.packed_rev.main() <= revision {
            return Some((self.newest.rev(), self.newest.is_tombstone()));
        }
        self.older_at(revision)
    }

    /// Drops the changes compacted at `revision` and calls `on_drop` for each. Returns true if none
    /// remain.
    ///
    /// Retains every change above `revision`, and the newest at or below it unless that is a
    /// tombstone older than `revision`.
    pub(crate) fn compact(&mut self, revision: Revision, mut on_drop: impl FnMut(Rev)) -> bool {
        let Some((retained, tombstone)) = self.change_at(revision) else { return false };
        let drop_tombstone = tombstone && retained.main < revision;
        let is_dropped = |rev: Rev| rev < retained || (drop_tombstone && rev == retained);
        let newest = self.newest.rev();
        self.older.take_if(|older| {
            older.drop_oldest(newest, is_dropped, &mut on_drop);
            older.is_empty()
        });
        if is_dropped(newest) {
            on_drop(newest);
            return true;
        }
        false
    }
}
