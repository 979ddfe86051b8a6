//! Requests that read, write and delete keys, and the key ranges that they select.

use bytes::Bytes;
use tripod_storage::command;

use super::{LeaseId, Revision, types::bytes};
use crate::service::prefix_end;

/// The smallest key. As a range end, it means that there is no upper bound.
const ZERO: Bytes = Bytes::from_static(b"\0");

/// A key or range in etcd's encoding.
pub(super) struct Keys {
    pub(super) key: Bytes,
    pub(super) range_end: Bytes,
}

impl Keys {
    pub(super) fn key(key: &[u8]) -> Self {
        Self { key: bytes(key), range_end: Bytes::new() }
    }

    pub(super) fn prefix(prefix: &[u8]) -> Self {
        Self { range_end: prefix_end(prefix), ..Self::starting_at(prefix) }
    }

    pub(super) fn starting_at(start: &[u8]) -> Self {
        Self { key: bytes(start).max(ZERO), range_end: ZERO }
    }

    pub(super) fn between(start: &[u8], end: &[u8]) -> Self {
        let Self { key, .. } = Self::starting_at(start);
        if *end <= *key {
            // etcd would read an empty end as one key, and `\0` as all keys.
            return Self { key: bytes([1]), range_end: bytes([1]) };
        }
        Self { key, range_end: bytes(end) }
    }
}

/// Defines the constructors of a type that selects keys and has `fn select(Keys) -> Self`.
macro_rules! key_selectors {
    () => {
        /// Selects one key.
        pub fn key(key: impl AsRef<[u8]>) -> Self {
            Self::select(Keys::key(key.as_ref()))
        }

        /// Selects the keys that start with `prefix`. An empty prefix selects all keys.
        pub fn prefix(prefix: impl AsRef<[u8]>) -> Self {
            Self::select(Keys::prefix(prefix.as_ref()))
        }

        /// Selects the keys from `start` up to, but not including, `end`, in byte order.
        pub fn between(start: impl AsRef<[u8]>, end: impl AsRef<[u8]>) -> Self {
            Self::select(Keys::between(start.as_ref(), end.as_ref()))
        }

        /// Selects `start` and all later keys, in byte order.
        pub fn starting_at(start: impl AsRef<[u8]>) -> Self {
            Self::select(Keys::starting_at(start.as_ref()))
        }
    };
}
pub(super) use key_selectors;

/// A read of a key or range (etcd `RangeRequest`), for [`Client::range`](super::Client::range) or
/// a transaction. By default it is linearizable and returns every pair in key order.
///
/// # Examples
/// ```
/// # #[tokio::main] async fn main() -> Result<(), Box<dyn std::error::Error>> {
/// # let tripod = tripod::Tripod::builder().in_memory().start().await?;
/// # let client = tripod.client();
/// use tripod::{Range, SortOrder, SortTarget};
///
/// client.set("jobs/b", "first").await?;
/// client.set("jobs/a", "second").await?;
/// let newest = Range::prefix("jobs/").sort(SortTarget::ModRevision, SortOrder::Descend).limit(1);
/// assert_eq!(client.range(newest).await?.kvs()[0].value, "second");
/// # Ok(tripod.shutdown().await?) }
/// ```
#[derive(Clone, Debug, PartialEq, Eq)]
#[must_use]
pub struct Range {
    pub(super) wire: command::Range,
    pub(super) is_serializable: bool,
}

/// The field by which [`Range::sort`] orders pairs.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum SortTarget {
    /// The key, in byte order.
    Key = 0,
    /// The number of writes since the key was created.
    Version = 1,
    /// The revision that created the key.
    CreateRevision = 2,
    /// The revision that last wrote the key.
    ModRevision = 3,
    /// The value, in byte order.
    Value = 4,
}

/// The direction of [`Range::sort`].
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum SortOrder {
    /// Smallest first.
    Ascend = 1,
    /// Largest first.
    Descend = 2,
}

impl Range {
    key_selectors!();

    fn select(Keys { key, range_end }: Keys) -> Self {
        Self {
            wire: command::Range { key, range_end, ..Default::default() },
            is_serializable: false,
        }
    }

    /// Returns at most `pairs` pairs, after filtering and sorting. As in etcd, 0 means no limit.
    pub fn limit(mut self, pairs: usize) -> Self {
        self.wire.limit = i64::try_from(pairs).unwrap_or(i64::MAX);
        self
    }

    /// Skips the keys up to and including `key`, to read the next page of a range.
    ///
    /// # Examples
    /// ```
    /// # #[tokio::main] async fn main() -> Result<(), Box<dyn std::error::Error>> {
    /// # let tripod = tripod::Tripod::builder().in_memory().start().await?;
    /// # let client = tripod.client();
    /// use tripod::Range;
    ///
    /// for key in ["jobs/1", "jobs/2", "jobs/3"] {
    ///     client.set(key, "pending").await?;
    /// }
    /// let jobs = Range::prefix("jobs/").limit(2);
    /// let first = client.range(jobs.clone()).await?;
    /// assert!(first.has_more());
    /// let rest = jobs.after(&first.kvs()[1].key).at_revision(first.header().revision);
    /// assert_eq!(client.range(rest).await?.kvs()[0].key, "jobs/3");
    /// # Ok(tripod.shutdown().await?) }
    /// ```
    pub fn after(mut self, key: impl AsRef<[u8]>) -> Self {
        let next = Bytes::from([key.as_ref(), &ZERO].concat());
        if next > self.wire.key {
            if self.wire.range_end.is_empty() {
                // The only key is skipped, which leaves an empty range.
                self.wire.range_end = next.clone();
            }
            self.wire.key = next;
        }
        self
    }

    /// Reads the keys as they were at `revision`, which must not have been compacted.
    ///
    /// # Examples
    /// ```
    /// # #[tokio::main] async fn main() -> Result<(), Box<dyn std::error::Error>> {
    /// # let tripod = tripod::Tripod::builder().in_memory().start().await?;
    /// # let client = tripod.client();
    /// use tripod::Range;
    ///
    /// let before = client.set("color", "blue").await?;
    /// client.set("color", "green").await?;
    /// let old = client.range(Range::key("color").at_revision(before)).await?;
    /// assert_eq!(old.kvs()[0].value, "blue");
    /// # Ok(tripod.shutdown().await?) }
    /// ```
    pub fn at_revision(mut self, revision: Revision) -> Self {
        self.wire.revision = revision.get();
        self
    }

    /// Sorts the pairs before the limit is applied.
    pub fn sort(mut self, target: SortTarget, order: SortOrder) -> Self {
        (self.wire.sort_target, self.wire.sort_order) = (target as i32, order as i32);
        self
    }

    /// Reads this member's state without asking a quorum. That is faster and works without a
    /// leader, but the result may be stale. It has no effect inside a transaction.
    pub fn serializable(mut self) -> Self {
        self.is_serializable = true;
        self
    }

    /// Leaves out the values.
    pub fn keys_only(mut self) -> Self {
        self.wire.keys_only = true;
        self
    }

    /// Returns only [`RangeResponse::count`](super::RangeResponse::count).
    pub fn count_only(mut self) -> Self {
        self.wire.count_only = true;
        self
    }

    /// Returns only the keys that were last written at or after `revision`.
    pub fn min_mod_revision(mut self, revision: Revision) -> Self {
        self.wire.min_mod_revision = revision.get();
        self
    }

    /// Returns only the keys that were last written at or before `revision`.
    pub fn max_mod_revision(mut self, revision: Revision) -> Self {
        self.wire.max_mod_revision = revision.get();
        self
    }

    /// Returns only the keys that were created at or after `revision`.
    pub fn min_create_revision(mut self, revision: Revision) -> Self {
        self.wire.min_create_revision = revision.get();
        self
    }

    /// Returns only the keys that were created at or before `revision`.
    pub fn max_create_revision(mut self, revision: Revision) -> Self {
        self.wire.max_create_revision = revision.get();
        self
    }
}

/// A write of one key (etcd `PutRequest`), for [`Client::put`](super::Client::put) or a
/// transaction.
///
/// # Examples
/// ```
/// # #[tokio::main] async fn main() -> Result<(), Box<dyn std::error::Error>> {
/// # let tripod = tripod::Tripod::builder().in_memory().start().await?;
/// # let client = tripod.client();
/// use std::time::Duration;
/// use tripod::Put;
///
/// let lease = client.lease_grant(Duration::from_secs(60)).await?;
/// client.put(Put::new("workers/a", "idle").lease(lease.id())).await?;
/// client.put(Put::new("workers/a", "busy").keep_lease()).await?;
/// assert_eq!(client.get("workers/a").await?.unwrap().lease, Some(lease.id()));
/// # Ok(tripod.shutdown().await?) }
/// ```
#[derive(Clone, Debug, PartialEq, Eq)]
#[must_use]
pub struct Put(pub(super) command::Put);

impl Put {
    /// Sets `key` to `value`, and detaches it from any lease.
    pub fn new(key: impl AsRef<[u8]>, value: impl AsRef<[u8]>) -> Self {
        Self(command::Put::new(bytes(key), bytes(value)))
    }

    /// Writes an existing key again with its current value, for example to change its lease.
    ///
    /// # Examples
    /// ```
    /// # #[tokio::main] async fn main() -> Result<(), Box<dyn std::error::Error>> {
    /// # let tripod = tripod::Tripod::builder().in_memory().start().await?;
    /// # let client = tripod.client();
    /// client.set("drafts/1", "text").await?;
    /// let lease = client.lease_grant(std::time::Duration::from_secs(60)).await?;
    /// client.put(tripod::Put::keep_value("drafts/1").lease(lease.id())).await?;
    /// let draft = client.get("drafts/1").await?.unwrap();
    /// assert_eq!((draft.value_str()?, draft.lease), ("text", Some(lease.id())));
    /// # Ok(tripod.shutdown().await?) }
    /// ```
    pub fn keep_value(key: impl AsRef<[u8]>) -> Self {
        Self(command::Put { key: bytes(key), ignore_value: true, ..Default::default() })
    }

    /// Attaches the key to a lease, whose end deletes it.
    pub fn lease(self, lease: LeaseId) -> Self {
        Self(command::Put { lease: lease.get(), ignore_lease: false, ..self.0 })
    }

    /// Keeps the current lease of the key, which must exist.
    pub fn keep_lease(self) -> Self {
        Self(command::Put { lease: 0, ignore_lease: true, ..self.0 })
    }

    /// Returns the replaced version in [`PutResponse::prev_kv`](super::PutResponse::prev_kv).
    pub fn prev_kv(self) -> Self {
        Self(command::Put { prev_kv: true, ..self.0 })
    }
}

/// A delete of a key or range in one revision (etcd `DeleteRangeRequest`), for
/// [`Client::delete_range`](super::Client::delete_range) or a transaction.
///
/// # Examples
/// ```
/// # #[tokio::main] async fn main() -> Result<(), Box<dyn std::error::Error>> {
/// # let tripod = tripod::Tripod::builder().in_memory().start().await?;
/// # let client = tripod.client();
/// use tripod::Delete;
///
/// client.set("jobs/1", "done").await?;
/// let deleted = client.delete_range(Delete::prefix("jobs/").prev_kv()).await?;
/// assert_eq!(deleted.prev_kvs()[0].value, "done");
/// # Ok(tripod.shutdown().await?) }
/// ```
#[derive(Clone, Debug, PartialEq, Eq)]
#[must_use]
pub struct Delete(pub(super) command::DeleteRange);

impl Delete {
    key_selectors!();

    fn select(Keys { key, range_end }: Keys) -> Self {
        Self(command::DeleteRange { key, range_end, prev_kv: false })
    }

    /// Returns the deleted pairs in [`DeleteResponse::prev_kvs`](super::DeleteResponse::prev_kvs).
    pub fn prev_kv(self) -> Self {
        Self(command::DeleteRange { prev_kv: true, ..self.0 })
    }
}
