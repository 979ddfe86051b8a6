//! The replicated lease table and the leader's expiry tracking.
//!
//! The table stores leases and their attached keys. It changes only during apply and has no notion
//! of time. Only the leader tracks deadlines ([`Lessor`]), and it proposes a revoke when one
//! passes.
//!
//! Invariant: a lease's keys are exactly the live keys whose newest version references it.
//!
//! Source: etcd lease API, <https://etcd.io/docs/latest/learning/api/#lease-api>.

mod feed;
mod lessor;

use std::collections::{BTreeMap, BTreeSet};

use bytes::Bytes;

pub use self::feed::LeaseChange;
pub(crate) use self::feed::LeaseFeed;
pub use self::lessor::{CHECKPOINT_INTERVAL_MS, Checkpoint, EXPIRED_RETRY_MS, Lessor, Renewal};
use crate::{
    Error, LeaseId,
    keys::{corrupt, decode_lease_key},
};

/// An entry of the lease table.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct LeaseInfo {
    /// Lease ID.
    pub id: LeaseId,
    /// Granted time to live in seconds.
    pub ttl_s: i64,
    /// Remaining TTL in seconds at the last checkpoint, or `ttl_s` if there is none.
    pub remaining_s: i64,
}

#[derive(Debug, Default)]
struct Lease {
    ttl_s: i64,
    /// Remaining TTL at the last checkpoint, or 0 if there is none.
    remaining_s: i64,
    keys: BTreeSet<Box<[u8]>>,
}

/// All leases and their attached keys.
#[derive(Debug, Default)]
pub(crate) struct LeaseTable {
    leases: BTreeMap<LeaseId, Lease>,
}

impl LeaseTable {
    pub(crate) fn len(&self) -> usize {
        self.leases.len()
    }

    pub(crate) fn contains(&self, id: LeaseId) -> bool {
        self.leases.contains_key(&id)
    }

    /// Adds a lease. Returns false if the ID is in use.
    pub(crate) fn grant(&mut self, id: LeaseId, ttl_s: i64) -> bool {
        if self.contains(id) {
            return false;
        }
        self.leases.insert(id, Lease { ttl_s, ..Lease::default() });
        true
    }

    /// Adds a lease, or gives an existing one this TTL.
    pub(crate) fn set_ttl(&mut self, id: LeaseId, ttl_s: i64) {
        let lease = self.leases.entry(id).or_default();
        (lease.ttl_s, lease.remaining_s) = (ttl_s, 0);
    }

    /// Removes a lease. The caller must delete its keys first.
    pub(crate) fn remove(&mut self, id: LeaseId) {
        self.leases.remove(&id);
    }

    /// Records the remaining TTL. A value outside `1..ttl_s` clears the checkpoint. Returns false
    /// if nothing changed.
    pub(crate) fn checkpoint(&mut self, id: LeaseId, remaining_s: i64) -> bool {
        let Some(lease) = self.leases.get_mut(&id) else { return false };
        let is_partial = remaining_s > 0 && remaining_s < lease.ttl_s;
        let remaining_s = if is_partial { remaining_s } else { 0 };
        std::mem::replace(&mut lease.remaining_s, remaining_s) != remaining_s
    }

    /// Attaches `key` to lease `id`. Does nothing for ID 0.
    pub(crate) fn attach(&mut self, id: LeaseId, key: &[u8]) {
        if let Some(lease) = self.leases.get_mut(&id) {
            lease.keys.insert(Box::from(key));
        }
    }

    /// Detaches `key` from lease `id`. Does nothing for ID 0.
    pub(crate) fn detach(&mut self, id: LeaseId, key: &[u8]) {
        if id == 0 {
            return;
        }
        if let Some(lease) = self.leases.get_mut(&id) {
            lease.keys.remove(key);
        }
    }

    /// Detaches and returns all keys of a lease.
    pub(crate) fn take_keys(&mut self, id: LeaseId) -> BTreeSet<Box<[u8]>> {
        self.leases.get_mut(&id).map(|lease| std::mem::take(&mut lease.keys)).unwrap_or_default()
    }

    /// Returns the number of keys attached to lease `id`, or 0 if it does not exist.
    pub(crate) fn key_count(&self, id: LeaseId) -> usize {
        self.leases.get(&id).map_or(0, |lease| lease.keys.len())
    }

    pub(crate) fn info(&self, id: LeaseId) -> Option<LeaseInfo> {
        self.leases.get(&id).map(|lease| info(id, lease))
    }

    /// Returns all leases by ID.
    pub(crate) fn iter(&self) -> impl Iterator<Item = LeaseInfo> + '_ {
        self.leases.iter().map(|(&id, lease)| info(id, lease))
    }

    /// Returns the keys of a lease, ascending.
    pub(crate) fn keys(&self, id: LeaseId) -> impl Iterator<Item = &[u8]> {
        self.leases.get(&id).into_iter().flat_map(|lease| lease.keys.iter().map(|key| &**key))
    }

    /// Returns whether a key attached to the lease starts with `prefix`.
    pub(crate) fn has_prefix(&self, id: LeaseId, prefix: &[u8]) -> bool {
        let from = (std::ops::Bound::Included(prefix), std::ops::Bound::Unbounded);
        let first = self.leases.get(&id).and_then(|lease| lease.keys.range::<[u8], _>(from).next());
        first.is_some_and(|key| key.starts_with(prefix))
    }

    /// Like [`Self::keys`], but returns copies.
    pub(crate) fn keys_owned(&self, id: LeaseId) -> Vec<Bytes> {
        self.keys(id).map(Bytes::copy_from_slice).collect()
    }

    /// Encodes a lease's TTL and remaining TTL for storage.
    pub(crate) fn row(&self, id: LeaseId) -> Option<Vec<u8>> {
        let lease = self.leases.get(&id)?;
        Some([lease.ttl_s.to_le_bytes(), lease.remaining_s.to_le_bytes()].concat())
    }

    /// Loads a stored row.
    ///
    /// # Errors
    /// [`Error::Corrupt`].
    pub(crate) fn load(&mut self, key: &[u8], row: &[u8]) -> Result<(), Error> {
        let id = decode_lease_key(key)?;
        let (numbers, rest) = row.as_chunks::<8>();
        let (&[ttl_s, remaining_s], []) = (numbers, rest) else {
            return Err(corrupt(format!("lease {id:x}"), "invalid row length"));
        };
        let ttl_s = i64::from_le_bytes(ttl_s);
        let remaining_s = i64::from_le_bytes(remaining_s);
        self.leases.insert(id, Lease { ttl_s, remaining_s, keys: BTreeSet::new() });
        Ok(())
    }
}

fn info(id: LeaseId, lease: &Lease) -> LeaseInfo {
    let remaining_s = if lease.remaining_s > 0 { lease.remaining_s } else { lease.ttl_s };
    LeaseInfo { id, ttl_s: lease.ttl_s, remaining_s }
}
