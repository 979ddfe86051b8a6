//! One member's keys, and its inventory of the values that must be encrypted.
//!
//! Invariant: a running member never forgets a key that is in use, whatever happens to its file.

use std::{collections::BTreeMap, ops::Bound, sync::Arc};

use bytes::Bytes;
use parking_lot::Mutex;
use tokio::sync::watch;
use tripod_storage::{KeyValue, Revision};

use super::{
    Key, KeyFile, KeyFileError, KeyId, Stored, ValueError,
    records::{self, MemberKeys, Usage},
};

/// A version of the [`records::WRITE_KEY`] record.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) struct WriteKey {
    /// `None` if the record is absent or invalid.
    pub(crate) id: Option<KeyId>,
    /// The record's revision, or 0 while encryption is off.
    pub(crate) revision: Revision,
}

impl WriteKey {
    /// Finds the record among `kvs`.
    pub(crate) fn find(kvs: &[KeyValue]) -> Self {
        let record = kvs.iter().find(|kv| kv.key == records::WRITE_KEY);
        record.map_or_else(Self::default, |kv| Self {
            id: records::parse_write_key(&kv.value),
            revision: kv.mod_revision,
        })
    }
}

/// How each Secret and private key is stored, at the revision of the watch cache.
#[derive(Debug, Default)]
pub(crate) struct Inventory {
    /// The write key at that revision.
    pub(crate) write_key: Option<KeyId>,
    values: BTreeMap<Bytes, Stored>,
    /// The nonzero totals of `values`.
    counts: BTreeMap<Stored, u64>,
}

impl Inventory {
    /// Records a write, or a delete if `stored` is `None`.
    pub(crate) fn record(&mut self, key: &[u8], stored: Option<Stored>) {
        let old = match stored {
            // A copy, because the key may share its buffer with the value.
            Some(stored) => self.values.insert(Bytes::copy_from_slice(key), stored),
            None => self.values.remove(key),
        };
        for (stored, delta) in [(stored, 1), (old, -1)] {
            if let Some(stored) = stored {
                let count = self.counts.entry(stored).or_default();
                *count = count.saturating_add_signed(delta);
            }
        }
        self.counts.retain(|_, count| *count > 0);
    }
}

/// The figures behind the metrics.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) struct Summary {
    pub(crate) is_enabled: bool,
    pub(crate) has_key_error: bool,
    /// Whether the newest key in the file is not the write key yet.
    pub(crate) is_pending: bool,
    pub(crate) current: u64,
    pub(crate) old_key: u64,
    pub(crate) plaintext: u64,
    pub(crate) unreadable: u64,
}

/// The encryption state that a member's threads share.
#[derive(Debug, Default)]
pub(crate) struct Encryption {
    /// The keys in the file, and those in use that it no longer holds.
    keys: watch::Sender<Arc<[Key]>>,
    report: Mutex<MemberKeys>,
    /// The last known write key. It may be outdated, so writes are conditional on it.
    pub(crate) write_key: Mutex<WriteKey>,
    /// `None` until the watch cache has its first list.
    pub(crate) inventory: Mutex<Option<Inventory>>,
    /// Why the Kubernetes API cannot start.
    pub(crate) startup_error: Mutex<Option<String>>,
}

impl Encryption {
    pub(crate) fn keys(&self) -> Arc<[Key]> {
        Arc::clone(&self.keys.borrow())
    }

    /// Returns a receiver that is notified whenever the keys change.
    pub(crate) fn watch_keys(&self) -> watch::Receiver<Arc<[Key]>> {
        self.keys.subscribe()
    }

    /// Returns what the last [`Self::load`] found.
    pub(crate) fn report(&self) -> MemberKeys {
        self.report.lock().clone()
    }

    /// Adopts the result of reading the key file. Returns the report if it changed.
    pub(crate) fn load(&self, file: Result<KeyFile, KeyFileError>) -> Option<MemberKeys> {
        let (old, write_key) = (self.keys(), self.write_key.lock().id);
        let report = match file {
            Ok(file) => {
                let is_missing = |id: &KeyId| file.get(*id).is_none();
                let is_used = |id| Some(id) == write_key || self.count(Stored::Encrypted(id)) > 0;
                let kept: Vec<&Key> =
                    old.iter().filter(|key| is_missing(&key.id()) && is_used(key.id())).collect();
                let missing = write_key.filter(is_missing).or(kept.first().map(|key| key.id()));
                let keys: Arc<[Key]> = kept.into_iter().chain(file.keys()).cloned().collect();
                if keys != old {
                    self.keys.send_replace(keys);
                }
                MemberKeys {
                    keys: file.keys().iter().map(Key::id).collect(),
                    error: missing.map(|id| ValueError::MissingKey(id).to_string()),
                }
            }
            Err(error) => MemberKeys { keys: Vec::new(), error: Some(error.to_string()) },
        };
        let previous = std::mem::replace(&mut *self.report.lock(), report.clone());
        (previous != report).then_some(report)
    }

    fn count(&self, stored: Stored) -> u64 {
        let inventory = self.inventory.lock();
        inventory.as_ref().and_then(|inventory| inventory.counts.get(&stored).copied()).unwrap_or(0)
    }

    /// Returns the counts that the leader publishes.
    pub(crate) fn usage(&self) -> Option<Usage> {
        self.inventory.lock().as_ref().map(|inventory| Usage {
            write_key: inventory.write_key,
            values: inventory.counts.iter().map(|(stored, n)| (stored.to_string(), *n)).collect(),
        })
    }

    /// Returns up to `limit` store keys after `cursor` whose values are readable but do not use the
    /// write key.
    pub(crate) fn outdated(&self, cursor: &[u8], limit: usize) -> Vec<Bytes> {
        let (keys, inventory) = (self.keys(), self.inventory.lock());
        let Some(Inventory { write_key: Some(write_key), values, counts }) = &*inventory else {
            return Vec::new();
        };
        let is_outdated = |stored: &Stored| {
            *stored != Stored::Encrypted(*write_key) && is_readable(&keys, *stored)
        };
        if !counts.keys().any(is_outdated) {
            return Vec::new();
        }
        let rest = values.range::<[u8], _>((Bound::Excluded(cursor), Bound::Unbounded));
        let outdated = rest.filter(|(_, stored)| is_outdated(stored));
        outdated.take(limit).map(|(key, _)| key.clone()).collect()
    }

    pub(crate) fn summary(&self) -> Summary {
        let (keys, report, write_key) = (self.keys(), self.report(), self.write_key.lock().id);
        let has_key_error = report.error.is_some() || self.startup_error.lock().is_some();
        let mut summary = Summary {
            is_enabled: write_key.is_some(),
            has_key_error,
            is_pending: report.keys.last().is_some_and(|newest| Some(*newest) != write_key),
            ..Summary::default()
        };
        for (stored, count) in self.inventory.lock().iter().flat_map(|found| &found.counts) {
            let total = match *stored {
                stored if !is_readable(&keys, stored) => &mut summary.unreadable,
                Stored::Encrypted(id) if Some(id) == write_key => &mut summary.current,
                Stored::Plaintext => &mut summary.plaintext,
                _ => &mut summary.old_key,
            };
            *total += count;
        }
        summary
    }
}

fn is_readable(keys: &[Key], stored: Stored) -> bool {
    match stored {
        Stored::Plaintext => true,
        Stored::Encrypted(id) => keys.iter().any(|key| key.id() == id),
        Stored::Corrupt => false,
    }
}
