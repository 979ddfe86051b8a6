//! Puts and deletes, which update the index, history, leases and events together.

use std::sync::Arc;

use bytes::Bytes;

use super::{OpCounters, RangeEnd, Store, entry::Version};
use crate::{
    Error, KeyValue, LeaseId, Revision,
    command::{DeleteRange, DeleteRangeResponse, Event, EventKind, Put, PutResponse},
    history::{ChangeRef, History},
    types::Rev,
};

/// Applies the changes of one command. Call [`Writer::finish`] to advance the store's revision.
#[derive(Debug)]
#[must_use]
pub(crate) struct Writer<'a> {
    pub(crate) store: &'a mut Store,
    main: Revision,
    changes: u32,
    pub(crate) counters: OpCounters,
}

impl<'a> Writer<'a> {
    pub(crate) fn new(store: &'a mut Store) -> Self {
        let main = store.revision + 1;
        Self { store, main, changes: 0, counters: OpCounters::default() }
    }

    /// Returns the revision for a response header: the new one only after the first change.
    pub(crate) fn revision(&self) -> Revision {
        if self.changes == 0 { self.main - 1 } else { self.main }
    }

    /// Makes the changes visible; returns the store's revision.
    pub(crate) fn finish(self) -> Revision {
        self.store.counters.add_command(self.counters);
        if self.changes > 0 {
            self.store.revision = self.main;
            self.store.ring.trim();
        }
        self.store.revision
    }

    /// Writes one key. The caller has checked that the lease exists, and that the key does for
    /// `ignore_value` or `ignore_lease`. A missing key is still tolerated so that apply is total.
    pub(crate) fn put(&mut self, put: &Put) -> Result<PutResponse, Error> {
        self.counters.puts += 1;
        self.counters.put_bytes += (put.key.len() + put.value.len()) as u64;
        let rev = self.next_rev();
        let key = &put.key[..];
        let Store { index, history, ring, .. } = &mut *self.store;
        let has_listeners = ring.has_listeners();
        let mut old_kv = None;
        let mut event = None;
        let mut lease = 0;
        // Do everything in one index lookup, which dominates the cost of a put.
        let previous = index.update(key, |current| {
            if let Some(current) = current.as_deref().filter(|_| put.ignore_value || put.prev_kv) {
                old_kv = match current.key_value(key.len()) {
                    Some(kv) => Some(kv),
                    None => Some(history.get(current.rev())?),
                };
            }
            let old = current.as_deref();
            let value = match &old_kv {
                Some(old_kv) if put.ignore_value => &old_kv.value,
                _ => &put.value,
            };
            let change = ChangeRef {
                rev,
                tombstone: false,
                key,
                value,
                create_revision: old.map_or(rev.main, |old| old.create_revision),
                version: old.map_or(0, |old| old.version).saturating_add(1),
                lease: old.filter(|_| put.ignore_lease).map_or(put.lease, |old| old.lease),
            };
            history.push(change);
            // A listener needs the old value for `prev_kv`.
            let newest = Version::replacing(&change, current.filter(|_| !has_listeners));
            lease = change.lease;
            event = if has_listeners { newest.key_value(key.len()) } else { None };
            Ok(newest)
        })?;
        let old_lease = previous.as_ref().map_or(0, |previous| previous.lease);
        if old_lease != lease {
            self.store.leases.detach(old_lease, key);
            self.store.leases.attach(lease, key);
        }
        match event {
            Some(kv) => {
                let prev_kv =
                    if kv.version == 1 { None } else { self.event_prev_kv(key, previous)? };
                self.store.ring.push(Arc::new(Event { kind: EventKind::Put, kv, prev_kv }));
            }
            None => self.store.ring.set_floor(self.main + 1),
        }
        Ok(PutResponse { revision: self.main, prev_kv: old_kv.filter(|_| put.prev_kv) })
    }

    /// Returns an event's `prev_kv`: the version that was visible before this command.
    fn event_prev_kv(
        &self,
        key: &[u8],
        previous: Option<Version>,
    ) -> Result<Option<KeyValue>, Error> {
        match previous {
            None => Ok(None),
            // Changed twice in one command: the version in between was never visible.
            Some(previous) if previous.rev().main == self.main => {
                self.store.version_at(key, self.main - 1)
            }
            Some(previous) if previous.is_tombstone() => Ok(None),
            Some(previous) => Ok(previous.into_key_value(key.len())),
        }
    }

    fn next_rev(&mut self) -> Rev {
        let rev = Rev { main: self.main, sub: self.changes };
        self.changes += 1;
        rev
    }

    /// Deletes a range.
    pub(crate) fn delete_range(
        &mut self,
        delete: &DeleteRange,
    ) -> Result<DeleteRangeResponse, Error> {
        self.counters.deletes += 1;
        let end = RangeEnd::new(&delete.range_end);
        let store = &*self.store;
        let live = || store.index.live_range(&delete.key, end);
        let mut prev_kvs = Vec::new();
        if delete.prev_kv {
            prev_kvs = store.resolve(live().map(|(key, entry)| (key, &entry.newest)))?;
        }
        let keys_max = store.ring.events_max().saturating_add(1);
        let keys: Vec<&[u8]> = live().map(|(key, _)| key).take(keys_max).collect();
        let deleted = if store.ring.can_hold(keys.iter()) {
            let keys: Vec<Box<[u8]>> = keys.into_iter().map(Box::from).collect();
            keys.iter().try_for_each(|key| self.delete(key))?;
            keys.len()
        } else {
            self.delete_large_range(&delete.key, end)
        };
        let deleted = i64::try_from(deleted).unwrap_or(i64::MAX);
        Ok(DeleteRangeResponse { revision: self.revision(), deleted, prev_kvs })
    }

    /// Deletes a range whose events would not fit in the ring, so none are built. Watchers read
    /// the revision from history. Returns the number of keys deleted.
    fn delete_large_range(&mut self, start: &[u8], end: RangeEnd<'_>) -> usize {
        let Self { store, main, changes, .. } = self;
        let Store { index, history, leases, ring, .. } = &mut **store;
        ring.set_floor(*main + 1);
        index.delete_range(start, end, |key, current| {
            let rev = Rev { main: *main, sub: *changes };
            *changes += 1;
            leases.detach(current.lease, key);
            push_tombstone(history, rev, key)
        })
    }

    /// Deletes the keys that are attached to a lease.
    pub(crate) fn delete_attached(&mut self, lease: LeaseId) -> Result<(), Error> {
        let keys = self.store.leases.take_keys(lease);
        self.counters.deletes += keys.len() as u64;
        if self.store.ring.can_hold(keys.iter()) {
            return keys.iter().try_for_each(|key| self.delete(key));
        }
        self.store.ring.set_floor(self.main + 1);
        for key in keys {
            let rev = self.next_rev();
            self.store.index.insert(&key, push_tombstone(&mut self.store.history, rev, &key));
        }
        Ok(())
    }

    /// Deletes one key if it exists.
    fn delete(&mut self, key: &[u8]) -> Result<(), Error> {
        if self.store.index.live(key).is_none() {
            return Ok(());
        }
        let rev = self.next_rev();
        let store = &mut *self.store;
        let previous = store.index.insert(key, push_tombstone(&mut store.history, rev, key));
        if let Some(previous) = &previous {
            store.leases.detach(previous.lease, key);
        }
        if !self.store.ring.has_listeners() {
            self.store.ring.set_floor(self.main + 1);
            return Ok(());
        }
        let prev_kv = self.event_prev_kv(key, previous)?;
        let shared = prev_kv.as_ref().map(|kv| kv.key.clone());
        let key = shared.unwrap_or_else(|| Bytes::copy_from_slice(key));
        let kv = KeyValue { key, mod_revision: rev.main, ..KeyValue::default() };
        self.store.ring.push(Arc::new(Event { kind: EventKind::Delete, kv, prev_kv }));
        Ok(())
    }
}

/// Records the deletion of `key` in `history` and returns its version for the index.
fn push_tombstone(history: &mut History, rev: Rev, key: &[u8]) -> Version {
    let tombstone = ChangeRef { rev, tombstone: true, key, ..ChangeRef::default() };
    history.push(tombstone);
    Version::new(&tombstone, None)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn reuses_previous_buffer_unless_shared() {
        let put = |value: &'static [u8], previous: Option<&mut Version>| {
            Version::replacing(&ChangeRef { key: b"key", value, ..ChangeRef::default() }, previous)
        };
        let mut first = put(b"one", None);
        let address = first.data().unwrap().as_ptr();
        let mut second = put(b"two", Some(&mut first));
        let shared = second.data().unwrap().clone();
        assert_eq!((&shared[..], shared.as_ptr()), (&b"keytwo"[..], address));

        let mut third = put(b"six", Some(&mut second));
        assert_eq!((&third.data().unwrap()[..], &shared[..]), (&b"keysix"[..], &b"keytwo"[..]));

        let mut longer = put(b"seven", Some(&mut third));
        assert_eq!(longer.data().unwrap(), "keyseven");
        assert_eq!(put(b"", Some(&mut longer)).data().unwrap(), "key");
    }
}
