//! Identifiers and values that the whole client API shares.

use std::{fmt, str::Utf8Error, time::Duration};

use bytes::Bytes;
use serde::{Deserialize, Serialize};
use tripod_common::durability::Durability;

use crate::service;

/// A point in the store's history. A new store is at revision 1, and each write that changes a key
/// takes a higher one.
///
/// # Examples
/// ```
/// # #[tokio::main] async fn main() -> Result<(), Box<dyn std::error::Error>> {
/// # let tripod = tripod::Tripod::builder().in_memory().start().await?;
/// # let client = tripod.client();
/// let first = client.set("color", "blue").await?;
/// let second = client.set("color", "green").await?;
/// assert_eq!(second, first.next());
/// # Ok(tripod.shutdown().await?) }
/// ```
#[derive(
    Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize,
)]
#[serde(transparent)]
pub struct Revision(i64);

impl Revision {
    /// Wraps a revision number of the etcd API.
    #[must_use]
    pub const fn new(number: i64) -> Self {
        Self(number)
    }

    /// Returns the number that the etcd API uses.
    #[must_use]
    pub const fn get(self) -> i64 {
        self.0
    }

    /// Returns the following revision, where a watch that continues after this one starts.
    #[must_use]
    pub const fn next(self) -> Self {
        Self(self.0.saturating_add(1))
    }
}

impl fmt::Display for Revision {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.0.fmt(f)
    }
}

/// The ID of a lease. It is displayed in hexadecimal, as etcdctl does.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
#[serde(transparent)]
pub struct LeaseId(i64);

impl LeaseId {
    /// Wraps a lease ID of the etcd API, in which 0 stands for no lease.
    #[must_use]
    pub const fn new(id: i64) -> Self {
        Self(id)
    }

    /// Returns the number that the etcd API uses.
    #[must_use]
    pub const fn get(self) -> i64 {
        self.0
    }
}

impl fmt::Display for LeaseId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{:016x}", self.0)
    }
}

/// The ID of a member. It is displayed in hexadecimal, as etcdctl does.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
#[serde(transparent)]
pub struct MemberId(u64);

impl MemberId {
    /// Wraps a member ID of the etcd API.
    #[must_use]
    pub const fn new(id: u64) -> Self {
        Self(id)
    }

    /// Returns the number that the etcd API uses.
    #[must_use]
    pub const fn get(self) -> u64 {
        self.0
    }
}

impl fmt::Display for MemberId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{:x}", self.0)
    }
}

/// Response metadata (etcd `ResponseHeader`).
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct Header {
    /// The ID of the cluster.
    pub cluster_id: u64,
    /// The member that served the request.
    pub member_id: MemberId,
    /// The store's revision after the request.
    pub revision: Revision,
    /// The Raft term.
    pub raft_term: u64,
    /// The durability that a write had reached when it was acknowledged.
    pub durability: Durability,
}

impl Header {
    pub(super) fn from_wire(header: service::Header) -> Self {
        let service::Header { cluster_id, member_id, revision, raft_term, durability } = header;
        let (member_id, revision) = (MemberId(member_id), Revision(revision));
        Self { cluster_id, member_id, revision, raft_term, durability }
    }
}

/// One version of a key (etcd `KeyValue`).
///
/// # Examples
/// ```
/// # #[tokio::main] async fn main() -> Result<(), Box<dyn std::error::Error>> {
/// # let tripod = tripod::Tripod::builder().in_memory().start().await?;
/// # let client = tripod.client();
/// let revision = client.set("color", "blue").await?;
/// let kv = client.get("color").await?.expect("it was just set");
/// assert_eq!(kv.value_str()?, "blue");
/// assert_eq!((kv.mod_revision, kv.version, kv.lease), (revision, 1, None));
/// # Ok(tripod.shutdown().await?) }
/// ```
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct KeyValue {
    /// The key.
    pub key: Bytes,
    /// The value. Empty after [`Range::keys_only`](super::Range::keys_only).
    pub value: Bytes,
    /// The revision that created the key.
    pub create_revision: Revision,
    /// The revision that wrote this version.
    pub mod_revision: Revision,
    /// The number of writes since the key was created, from 1.
    pub version: u64,
    /// The lease whose end deletes the key.
    pub lease: Option<LeaseId>,
}

impl KeyValue {
    /// Returns the key as text.
    ///
    /// # Errors
    /// Fails if the key is not UTF-8.
    pub fn key_str(&self) -> Result<&str, Utf8Error> {
        str::from_utf8(&self.key)
    }

    /// Returns the value as text.
    ///
    /// # Errors
    /// Fails if the value is not UTF-8.
    pub fn value_str(&self) -> Result<&str, Utf8Error> {
        str::from_utf8(&self.value)
    }

    pub(super) fn from_wire(kv: tripod_storage::KeyValue) -> Self {
        Self {
            key: kv.key,
            value: kv.value,
            create_revision: Revision(kv.create_revision),
            mod_revision: Revision(kv.mod_revision),
            version: unsigned(kv.version),
            lease: (kv.lease != 0).then_some(LeaseId(kv.lease)),
        }
    }

    pub(super) fn all_from_wire(kvs: Vec<tripod_storage::KeyValue>) -> Vec<Self> {
        kvs.into_iter().map(Self::from_wire).collect()
    }
}

pub(super) fn bytes(bytes: impl AsRef<[u8]>) -> Bytes {
    Bytes::copy_from_slice(bytes.as_ref())
}

/// Converts a count or size, which etcd sends as a signed number.
pub(super) fn unsigned(number: i64) -> u64 {
    u64::try_from(number).unwrap_or(0)
}

pub(super) fn seconds(seconds: i64) -> Duration {
    Duration::from_secs(unsigned(seconds))
}
