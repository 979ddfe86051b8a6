//! Responses to reads, writes and deletes.

use tripod_storage::command;

use super::{Header, KeyValue, Revision, types::unsigned};

/// The response to a [`Range`](super::Range). Iterating over it yields the pairs.
///
/// # Examples
/// ```
/// # #[tokio::main] async fn main() -> Result<(), Box<dyn std::error::Error>> {
/// # let tripod = tripod::Tripod::builder().in_memory().start().await?;
/// # let client = tripod.client();
/// client.set("users/alice", "admin").await?;
/// for user in client.list("users/").await? {
///     assert_eq!((user.key_str()?, user.value_str()?), ("users/alice", "admin"));
/// }
/// # Ok(tripod.shutdown().await?) }
/// ```
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct RangeResponse {
    header: Header,
    kvs: Vec<KeyValue>,
    has_more: bool,
    count: u64,
}

impl RangeResponse {
    /// Returns the header. Watch from the revision after its own to see every later change.
    #[must_use]
    pub fn header(&self) -> &Header {
        &self.header
    }

    /// Returns the pairs, in key order unless the request sorts them.
    #[must_use]
    pub fn kvs(&self) -> &[KeyValue] {
        &self.kvs
    }

    /// Takes the pairs.
    #[must_use]
    pub fn into_kvs(self) -> Vec<KeyValue> {
        self.kvs
    }

    /// Returns whether the limit cut the result short.
    #[must_use]
    pub fn has_more(&self) -> bool {
        self.has_more
    }

    /// Returns the number of keys in the range, regardless of the limit and revision filters.
    #[must_use]
    pub fn count(&self) -> u64 {
        self.count
    }

    pub(super) fn from_wire(header: Header, response: command::RangeResponse) -> Self {
        Self {
            header: Header { revision: Revision::new(response.revision), ..header },
            kvs: KeyValue::all_from_wire(response.kvs),
            has_more: response.more,
            count: unsigned(response.count),
        }
    }
}

impl IntoIterator for RangeResponse {
    type Item = KeyValue;
    type IntoIter = std::vec::IntoIter<KeyValue>;

    fn into_iter(self) -> Self::IntoIter {
        self.kvs.into_iter()
    }
}

/// The response to a [`Put`](super::Put).
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct PutResponse {
    header: Header,
    prev_kv: Option<KeyValue>,
}

impl PutResponse {
    /// Returns the header, which has the revision of the write.
    #[must_use]
    pub fn header(&self) -> &Header {
        &self.header
    }

    /// Returns the replaced version, if there was one and [`Put::prev_kv`](super::Put::prev_kv)
    /// asked for it.
    #[must_use]
    pub fn prev_kv(&self) -> Option<&KeyValue> {
        self.prev_kv.as_ref()
    }

    pub(super) fn from_wire(header: Header, response: command::PutResponse) -> Self {
        Self {
            header: Header { revision: Revision::new(response.revision), ..header },
            prev_kv: response.prev_kv.map(KeyValue::from_wire),
        }
    }
}

/// The response to a [`Delete`](super::Delete).
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct DeleteResponse {
    header: Header,
    deleted: u64,
    prev_kvs: Vec<KeyValue>,
}

impl DeleteResponse {
    /// Returns the header. Its revision is unchanged if nothing was deleted.
    #[must_use]
    pub fn header(&self) -> &Header {
        &self.header
    }

    /// Returns the number of deleted keys.
    #[must_use]
    pub fn deleted(&self) -> u64 {
        self.deleted
    }

    /// Returns the deleted pairs in key order, if [`Delete::prev_kv`](super::Delete::prev_kv) asked
    /// for them.
    #[must_use]
    pub fn prev_kvs(&self) -> &[KeyValue] {
        &self.prev_kvs
    }

    pub(super) fn from_wire(header: Header, response: command::DeleteRangeResponse) -> Self {
        Self {
            header: Header { revision: Revision::new(response.revision), ..header },
            deleted: unsigned(response.deleted),
            prev_kvs: KeyValue::all_from_wire(response.prev_kvs),
        }
    }
}

/// The outcome of a compare-and-swap with [`Client::put_if`](super::Client::put_if).
#[derive(Clone, Debug, PartialEq, Eq)]
#[must_use = "the key may not have been written"]
pub enum CasOutcome {
    /// The key was written at this revision.
    Written(Revision),
    /// The key has changed, so nothing was written. Holds its current version, if it exists.
    Conflict(Option<KeyValue>),
}
