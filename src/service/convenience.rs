//! Shorthands for the member's own components.

use bytes::Bytes;
use tripod_raft::Leadership;
use tripod_storage::{
    KeyValue, Revision,
    command::{Compare, CompareResult, CompareTarget, DeleteRange, Put, Range, Txn, TxnOpResponse},
};

use super::{Error, Service, prefix_end};

/// Key-value pairs as of one revision.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Listing {
    /// Revision of the listing. Watch from `revision + 1` to receive all later changes.
    pub revision: Revision,
    /// The pairs, sorted by key.
    pub kvs: Vec<KeyValue>,
}

/// The outcome of a compare-and-swap with [`Service::put_if`].
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum CasOutcome {
    /// The put succeeded at this revision.
    Written(Revision),
    /// The key's revision did not match, so nothing was written. Holds the current pair, if any.
    Conflict(Option<KeyValue>),
}

impl Service {
    /// Returns the current version of `key`, using a linearizable read.
    ///
    /// # Errors
    /// Same as [`Service::range`].
    pub async fn get(&self, key: impl Into<Bytes>) -> Result<Option<KeyValue>, Error> {
        let range = Range::key(key);
        Ok(self.range(range, false).await?.1.kvs.pop())
    }

    /// Returns all pairs whose key starts with `prefix`, using a linearizable read.
    ///
    /// # Errors
    /// Same as [`Service::range`].
    pub async fn list(&self, prefix: impl Into<Bytes>) -> Result<Listing, Error> {
        let range = prefix_range(prefix.into());
        let (header, response) = self.range(range, false).await?;
        Ok(Listing { revision: header.revision, kvs: response.kvs })
    }

    /// Sets `key` to `value` and returns the revision of the write.
    ///
    /// # Errors
    /// Same as [`Service::put`].
    pub async fn set(
        &self,
        key: impl Into<Bytes>,
        value: impl Into<Bytes>,
    ) -> Result<Revision, Error> {
        let put = Put::new(key, value);
        Ok(self.put(put).await?.0.revision)
    }

    /// Applies `put` only if the key's `mod_revision` matches. Pass 0 to require that the key does
    /// not exist.
    ///
    /// # Errors
    /// Same as [`Service::put`]. After [`Error::Timeout`] or [`Error::LeaderLost`] the write may
    /// have been applied, so read the key before retrying.
    pub async fn put_if(&self, put: Put, mod_revision: Revision) -> Result<CasOutcome, Error> {
        let key = put.key.clone();
        let unchanged =
            Compare::new(key.clone(), CompareResult::Equal, CompareTarget::Mod(mod_revision));
        let txn = Txn::default().when(unchanged).and_then(put).or_else(Range::key(key));
        let (header, mut response) = self.txn(txn).await?;
        Ok(match response.responses.pop() {
            Some(TxnOpResponse::Range(mut current)) => CasOutcome::Conflict(current.kvs.pop()),
            _ => CasOutcome::Written(header.revision),
        })
    }

    /// Deletes `key` and returns whether it existed.
    ///
    /// # Errors
    /// Same as [`Service::delete_range`].
    pub async fn delete(&self, key: impl Into<Bytes>) -> Result<bool, Error> {
        let delete = DeleteRange::key(key);
        Ok(self.delete_range(delete).await?.1.deleted > 0)
    }

    /// Subscribes to changes in this member's Raft leadership.
    #[must_use]
    pub fn leadership(&self) -> Leadership {
        self.node().leadership()
    }
}

/// Returns the range of all keys that start with `prefix`.
pub(super) fn prefix_range(prefix: Bytes) -> Range {
    let range_end = prefix_end(&prefix);
    // An empty key is invalid, so use the smallest valid one.
    let key = if prefix.is_empty() { Bytes::from_static(b"\0") } else { prefix };
    Range { key, range_end, ..Range::default() }
}
