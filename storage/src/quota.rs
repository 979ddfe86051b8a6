//! Quotas: limits on the data below a prefix, and on the request rate of a user.
//!
//! Invariants:
//! - prefixes do not overlap, so a key counts against at most one quota;
//! - usage depends only on the history after the compact revision, not on how much of it a member
//!   has pruned. It is therefore equal on all members and after a restart, and apply enforces it.

use std::{
    collections::{BTreeMap, VecDeque},
    ops::Bound,
};

use bytes::Bytes;
use serde::{Deserialize, Serialize};

use crate::{
    Error, Rejected, Revision, codec,
    keys::{self, corrupt},
    mvcc::validate::PUT_OVERHEAD_BYTES,
};

/// Maximum number of quotas, of both kinds together.
pub const QUOTAS_MAX: usize = 1024;
/// Maximum length of a quota's prefix or user name, in bytes.
pub const SUBJECT_BYTES_MAX: usize = 1024;
/// What the history needs for a tombstone besides its key.
const TOMBSTONE_OVERHEAD_BYTES: u64 = 16;

/// A set of limits. Zero means no limit, and setting a quota without any limit removes it.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Quota {
    /// Limits the keys that start with `prefix`.
    Prefix {
        /// Not empty.
        prefix: Bytes,
        /// Limit of [`Usage::bytes`].
        bytes_max: u64,
        /// Limit of [`Usage::keys`].
        keys_max: u64,
    },
    /// Limits the requests of a user.
    User {
        /// The user's name. The user need not exist.
        name: String,
        /// The rate that each member accepts.
        requests_per_s_max: u32,
    },
}

impl Quota {
    fn subject(&self) -> &[u8] {
        match self {
            Self::Prefix { prefix, .. } => prefix,
            Self::User { name, .. } => name.as_bytes(),
        }
    }

    fn is_unlimited(&self) -> bool {
        matches!(
            self,
            Self::Prefix { bytes_max: 0, keys_max: 0, .. }
                | Self::User { requests_per_s_max: 0, .. }
        )
    }

    pub(crate) fn row_key(&self) -> Vec<u8> {
        [&[keys::QUOTA, u8::from(matches!(self, Self::User { .. }))], self.subject()].concat()
    }
}

/// What is stored below a prefix.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Usage {
    /// The key and value, plus 256 bytes, of each version and each deletion that is not compacted.
    /// Versions that were replaced before the quota was first set do not count.
    pub bytes: u64,
    /// The number of keys that exist.
    pub keys: u64,
}

/// A change of one key. The lengths are those of its value, and `None` while it does not exist.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Resize {
    pub(crate) revision: Revision,
    pub(crate) from: Option<u32>,
    pub(crate) to: Option<u32>,
}

impl Resize {
    /// Updates a `total` to which the key adds `amount` while it exists.
    fn count(self, total: u64, amount: u64) -> u64 {
        total + amount * u64::from(self.to.is_some()) - amount * u64::from(self.from.is_some())
    }
}

/// The limits and usage of a prefix.
#[derive(Debug, Default)]
struct Account {
    bytes_max: u64,
    keys_max: u64,
    /// The revision at which the quota was first set.
    since: Revision,
    usage: Usage,
    /// The bytes that a compaction at each revision frees, in order.
    history: VecDeque<(Revision, u64)>,
    /// What deleting all keys would add to the store.
    tombstone_bytes: u64,
}

fn version_bytes(key: &[u8], value_len: u64) -> u64 {
    PUT_OVERHEAD_BYTES + key.len() as u64 + value_len
}

fn tombstone_bytes(key: &[u8]) -> u64 {
    TOMBSTONE_OVERHEAD_BYTES + key.len() as u64
}

impl Account {
    fn record(&mut self, key: &[u8], change: Resize) {
        let Resize { revision, from, to } = change;
        let bytes = |value_len: u32| version_bytes(key, value_len.into());
        self.usage.keys = change.count(self.usage.keys, 1);
        self.tombstone_bytes = change.count(self.tombstone_bytes, tombstone_bytes(key));
        self.usage.bytes += bytes(to.unwrap_or(0));
        let freed = from.map_or(0, bytes) + if to.is_none() { bytes(0) } else { 0 };
        match self.history.back_mut() {
            _ if revision <= self.since || freed == 0 => self.usage.bytes -= freed,
            Some((last, bytes)) if *last == revision => *bytes += freed,
            _ => self.history.push_back((revision, freed)),
        }
    }

    fn quota(&self, prefix: &Bytes) -> Quota {
        Quota::Prefix { prefix: prefix.clone(), bytes_max: self.bytes_max, keys_max: self.keys_max }
    }
}

/// All quotas, with the usage of each prefix.
#[derive(Debug, Default)]
pub(crate) struct Quotas {
    prefixes: BTreeMap<Bytes, Account>,
    users: BTreeMap<String, u32>,
    /// The sum of [`Account::tombstone_bytes`].
    tombstone_bytes: u64,
    /// What deleting all keys would add to the store, with or without a quota.
    all_tombstone_bytes: u64,
}

fn up_to(key: &[u8]) -> (Bound<&[u8]>, Bound<&[u8]>) {
    (Bound::Unbounded, Bound::Included(key))
}

impl Quotas {
    pub(crate) fn is_empty(&self) -> bool {
        self.prefixes.is_empty() && self.users.is_empty()
    }

    fn find(&self, key: &[u8]) -> Option<(&Bytes, &Account)> {
        let last = self.prefixes.range::<[u8], _>(up_to(key)).next_back();
        last.filter(|(prefix, _)| key.starts_with(prefix))
    }

    pub(crate) fn covers(&self, key: &[u8]) -> bool {
        self.find(key).is_some()
    }

    /// Returns the prefix of the quota against which `key` counts.
    pub(crate) fn prefix_of(&self, key: &[u8]) -> Option<&[u8]> {
        self.find(key).map(|(prefix, _)| &prefix[..])
    }

    pub(crate) fn requests_per_s_max(&self, user: &str) -> Option<u32> {
        self.users.get(user).copied()
    }

    /// Returns what deleting every key that has a quota would add to the store. A user with a quota
    /// may have written any key.
    pub(crate) fn tombstone_bytes(&self) -> u64 {
        if self.users.is_empty() { self.tombstone_bytes } else { self.all_tombstone_bytes }
    }

    #[inline]
    pub(crate) fn record(&mut self, key: &[u8], change: Resize) {
        self.all_tombstone_bytes = change.count(self.all_tombstone_bytes, tombstone_bytes(key));
        self.record_in_prefix(key, change);
    }

    #[inline]
    pub(crate) fn record_in_prefix(&mut self, key: &[u8], change: Resize) {
        if !self.prefixes.is_empty()
            && let Some((prefix, account)) =
                self.prefixes.range_mut::<[u8], _>(up_to(key)).next_back()
            && key.starts_with(prefix)
        {
            self.tombstone_bytes -= account.tombstone_bytes;
            account.record(key, change);
            self.tombstone_bytes += account.tombstone_bytes;
        }
    }

    /// Frees the history up to `revision`.
    pub(crate) fn compact(&mut self, revision: Revision) {
        for Account { history, usage, .. } in self.prefixes.values_mut() {
            let count = history.partition_point(|(freed_at, _)| *freed_at <= revision);
            usage.bytes -= history.drain(..count).map(|(_, bytes)| bytes).sum::<u64>();
            history.shrink_to(2 * history.len());
        }
    }

    /// Checks that the puts of one command fit. Each has a key, the length of its value, and whether
    /// the key is new.
    pub(crate) fn check<'a>(
        &self,
        puts: impl Iterator<Item = (&'a [u8], u64, bool)>,
    ) -> Result<(), Rejected> {
        if self.prefixes.is_empty() {
            return Ok(());
        }
        let mut totals = BTreeMap::new();
        for (key, value_len, is_new) in puts {
            let Some((prefix, account)) = self.find(key) else { continue };
            let total: &mut Usage = totals.entry(prefix).or_insert(account.usage);
            total.bytes += version_bytes(key, value_len);
            total.keys += u64::from(is_new);
            let prefix = || prefix.escape_ascii().to_string();
            if is_new && (1..total.keys).contains(&account.keys_max) {
                return Err(Rejected::KeyQuota { prefix: prefix(), keys_max: account.keys_max });
            }
            if (1..total.bytes).contains(&account.bytes_max) {
                return Err(Rejected::ByteQuota { prefix: prefix(), bytes_max: account.bytes_max });
            }
        }
        Ok(())
    }

    /// Sets or removes a quota at `revision`. Returns true if it is that of a new prefix, whose
    /// keys the caller must then [record](Self::record_in_prefix).
    pub(crate) fn set(&mut self, quota: &Quota, revision: Revision) -> Result<bool, Rejected> {
        let invalid = |reason: String| Err(Rejected::InvalidQuota { reason });
        if !(1..=SUBJECT_BYTES_MAX).contains(&quota.subject().len()) {
            return invalid(format!("a prefix or user name has 1 to {SUBJECT_BYTES_MAX} bytes"));
        }
        let is_new = self.row(quota).is_none();
        if is_new && quota.is_unlimited() {
            return Ok(false);
        }
        if is_new && self.prefixes.len() + self.users.len() >= QUOTAS_MAX {
            return invalid(format!("there are {QUOTAS_MAX} quotas already; delete one"));
        }
        match *quota {
            Quota::User { ref name, requests_per_s_max: 0 } => _ = self.users.remove(name),
            Quota::User { ref name, requests_per_s_max } => {
                self.users.insert(name.clone(), requests_per_s_max);
            }
            Quota::Prefix { ref prefix, bytes_max: 0, keys_max: 0 } => {
                let removed = self.prefixes.remove(prefix);
                self.tombstone_bytes -= removed.map_or(0, |account| account.tombstone_bytes);
            }
            Quota::Prefix { ref prefix, bytes_max, keys_max } => {
                let overlaps =
                    |other: &&Bytes| other.starts_with(prefix) || prefix.starts_with(other);
                if is_new && let Some(other) = self.prefixes.keys().find(overlaps) {
                    let other = other.escape_ascii();
                    return invalid(format!("the prefix overlaps that of the quota \"{other}\""));
                }
                // A copy, because the command shares its buffer with the whole entry.
                let entry = self.prefixes.entry(Bytes::copy_from_slice(prefix));
                let account = entry.or_insert(Account { since: revision, ..Account::default() });
                (account.bytes_max, account.keys_max) = (bytes_max, keys_max);
                return Ok(is_new);
            }
        }
        Ok(false)
    }

    /// Returns the quotas of prefixes and then of users, each in order. Users have no usage.
    pub(crate) fn list(&self) -> impl Iterator<Item = (Quota, Usage)> {
        let users = self.users.iter().map(|(name, &requests_per_s_max)| {
            (Quota::User { name: name.clone(), requests_per_s_max }, Usage::default())
        });
        self.prefixes.iter().map(|(prefix, it)| (it.quota(prefix), it.usage)).chain(users)
    }

    /// Returns the row of the quota with the same prefix or user as `quota`, if there is one.
    pub(crate) fn row(&self, quota: &Quota) -> Option<Vec<u8>> {
        let row = match quota {
            Quota::Prefix { prefix, .. } => {
                self.prefixes.get(prefix).map(|account| (account.quota(prefix), account.since))
            }
            Quota::User { name, .. } => self.users.get(name).map(|&requests_per_s_max| {
                (Quota::User { name: name.clone(), requests_per_s_max }, 0)
            }),
        };
        row.map(|row| codec::encode(&row))
    }

    /// Returns all rows in the order of their keys.
    pub(crate) fn rows(&self) -> Vec<(Vec<u8>, Vec<u8>)> {
        self.list().filter_map(|(quota, _)| Some((quota.row_key(), self.row(&quota)?))).collect()
    }

    /// Loads a row, and returns its key. The history must be recorded afterward.
    pub(crate) fn load(&mut self, row: &[u8]) -> Result<Vec<u8>, Error> {
        let invalid = |error: &dyn std::fmt::Display| corrupt("quota row", error.to_string());
        let (quota, since): (Quota, _) = codec::decode(row).map_err(|error| invalid(&error))?;
        self.set(&quota, since).map_err(|error| invalid(&error))?;
        Ok(quota.row_key())
    }
}
