//! The public client and its key-value calls.

use tripod_common::durability::Durability;
use tripod_storage::mvcc::validate;

use super::{
    CasOutcome, Delete, DeleteResponse, Error, Header, KeyValue, Put, PutResponse, Range,
    RangeResponse, Revision, Txn, TxnResponse,
    connection::{Attachment, Connection, MemberClient},
    error::Operation::{self, Read, Write},
};
use crate::service;

/// The in-process client of an embedded member. Get it from
/// [`Tripod::client`](crate::Tripod::client).
///
/// It is cheap to clone, has full access regardless of authentication, and stays valid when the
/// member is fenced or restarted: calls fail with
/// [`ErrorKind::Unavailable`](super::ErrorKind::Unavailable) meanwhile. Keys and values are
/// anything that is `AsRef<[u8]>`, such as `&str`, `String`, `&[u8]` and `Bytes`.
///
/// It does not survive [`Tripod::shutdown`](crate::Tripod::shutdown): its calls then fail for good,
/// even if a member is started on the same data directory. Get a client from the new member.
///
/// A call that needs a quorum fails after the request timeout if there is none. That is 5 s plus
/// twice [`Config::election_timeout_ms`](crate::Config::election_timeout_ms), so 7 s by default.
/// Dropping the future of a write does not undo it. [`Error::retry`] says whether a failed call can
/// be repeated.
///
/// # Examples
/// ```
/// # #[tokio::main] async fn main() -> Result<(), Box<dyn std::error::Error>> {
/// # let tripod = tripod::Tripod::builder().in_memory().start().await?;
/// # let client = tripod.client();
/// client.set("users/alice", "admin").await?;
/// client.set("users/bob", "viewer").await?;
/// assert_eq!(client.list("users/").await?.count(), 2);
/// assert!(client.delete("users/bob").await?);
/// assert_eq!(client.get("users/bob").await?, None);
/// # Ok(tripod.shutdown().await?) }
/// ```
#[derive(Clone, Debug)]
pub struct Client {
    connection: Connection,
}

/// # Keys
impl Client {
    /// Returns the current version of `key`, with a linearizable read.
    ///
    /// # Errors
    /// Same as [`Client::range`].
    ///
    /// # Examples
    /// ```
    /// # #[tokio::main] async fn main() -> Result<(), Box<dyn std::error::Error>> {
    /// # let tripod = tripod::Tripod::builder().in_memory().start().await?;
    /// # let client = tripod.client();
    /// assert_eq!(client.get("color").await?, None);
    /// client.set("color", "blue").await?;
    /// assert_eq!(client.get("color").await?.unwrap().value, "blue");
    /// # Ok(tripod.shutdown().await?) }
    /// ```
    pub async fn get(&self, key: impl AsRef<[u8]>) -> Result<Option<KeyValue>, Error> {
        Ok(self.range(Range::key(key)).await?.into_kvs().pop())
    }

    /// Returns all pairs whose key starts with `prefix` in key order, with a linearizable read.
    ///
    /// # Errors
    /// Same as [`Client::range`].
    ///
    /// # Examples
    /// ```
    /// # #[tokio::main] async fn main() -> Result<(), Box<dyn std::error::Error>> {
    /// # let tripod = tripod::Tripod::builder().in_memory().start().await?;
    /// # let client = tripod.client();
    /// client.set("users/bob", "viewer").await?;
    /// client.set("users/alice", "admin").await?;
    /// assert_eq!(client.list("users/").await?.kvs()[0].key, "users/alice");
    /// # Ok(tripod.shutdown().await?) }
    /// ```
    pub async fn list(&self, prefix: impl AsRef<[u8]>) -> Result<RangeResponse, Error> {
        self.range(Range::prefix(prefix)).await
    }

    /// Reads a key or range. A linearizable read costs one round trip to a quorum, which all
    /// pending reads share.
    ///
    /// # Errors
    /// Fails for an empty key, for a compacted or future revision and, unless the range is
    /// serializable, if the cluster is unavailable.
    ///
    /// # Examples
    /// ```
    /// # #[tokio::main] async fn main() -> Result<(), Box<dyn std::error::Error>> {
    /// # let tripod = tripod::Tripod::builder().in_memory().start().await?;
    /// # let client = tripod.client();
    /// use tripod::Range;
    ///
    /// client.set("jobs/1", "pending").await?;
    /// let page = client.range(Range::prefix("jobs/").limit(100).serializable()).await?;
    /// assert_eq!((page.kvs().len(), page.has_more()), (1, false));
    /// # Ok(tripod.shutdown().await?) }
    /// ```
    pub async fn range(&self, range: Range) -> Result<RangeResponse, Error> {
        let Range { wire, is_serializable } = range;
        let call = async move |member: MemberClient| member.range(wire, is_serializable).await;
        let (header, response) = self.call(Read("range"), call).await?;
        Ok(RangeResponse::from_wire(Header::from_wire(header), response))
    }

    /// Sets `key` to `value` and returns the revision of the write.
    ///
    /// # Errors
    /// Same as [`Client::put`].
    ///
    /// # Examples
    /// ```
    /// # #[tokio::main] async fn main() -> Result<(), Box<dyn std::error::Error>> {
    /// # let tripod = tripod::Tripod::builder().in_memory().start().await?;
    /// # let client = tripod.client();
    /// let id = 7;
    /// let revision = client.set(format!("jobs/{id}"), b"pending").await?;
    /// assert_eq!(client.get("jobs/7").await?.unwrap().mod_revision, revision);
    /// # Ok(tripod.shutdown().await?) }
    /// ```
    pub async fn set(
        &self,
        key: impl AsRef<[u8]>,
        value: impl AsRef<[u8]>,
    ) -> Result<Revision, Error> {
        Ok(self.put(Put::new(key, value)).await?.header().revision)
    }

    /// Writes one key, with options.
    ///
    /// # Errors
    /// Fails for an empty key, an unknown lease or a request above `max_request_bytes`, if the
    /// quota is reached, and if the cluster is unavailable.
    ///
    /// # Examples
    /// ```
    /// # #[tokio::main] async fn main() -> Result<(), Box<dyn std::error::Error>> {
    /// # let tripod = tripod::Tripod::builder().in_memory().start().await?;
    /// # let client = tripod.client();
    /// use tripod::Put;
    ///
    /// client.set("color", "blue").await?;
    /// let response = client.put(Put::new("color", "green").prev_kv()).await?;
    /// assert_eq!(response.prev_kv().unwrap().value, "blue");
    /// # Ok(tripod.shutdown().await?) }
    /// ```
    pub async fn put(&self, put: Put) -> Result<PutResponse, Error> {
        let call = async move |member: MemberClient| member.put(put.0).await;
        let (header, response) = self.call(Write("put"), call).await?;
        Ok(PutResponse::from_wire(Header::from_wire(header), response))
    }

    /// Applies `put` only if the key was last written at `mod_revision` or, with `None`, only if it
    /// does not exist.
    ///
    /// # Errors
    /// Same as [`Client::put`].
    ///
    /// # Examples
    /// ```
    /// # #[tokio::main] async fn main() -> Result<(), Box<dyn std::error::Error>> {
    /// # let tripod = tripod::Tripod::builder().in_memory().start().await?;
    /// # let client = tripod.client();
    /// use tripod::{CasOutcome, Put};
    ///
    /// let mut current = client.get("counter").await?;
    /// loop {
    ///     let count = current.as_ref().map_or(0, |kv| kv.value[0]);
    ///     let read_at = current.map(|kv| kv.mod_revision);
    ///     match client.put_if(Put::new("counter", [count + 1]), read_at).await? {
    ///         CasOutcome::Written(_) => break,
    ///         CasOutcome::Conflict(newer) => current = newer,
    ///     }
    /// }
    /// # Ok(tripod.shutdown().await?) }
    /// ```
    pub async fn put_if(
        &self,
        put: Put,
        mod_revision: Option<Revision>,
    ) -> Result<CasOutcome, Error> {
        let expected = mod_revision.map_or(0, Revision::get);
        let call = async move |member: MemberClient| member.put_if(put.0, expected).await;
        Ok(match self.call(Write("put"), call).await? {
            service::CasOutcome::Written(revision) => CasOutcome::Written(Revision::new(revision)),
            service::CasOutcome::Conflict(current) => {
                CasOutcome::Conflict(current.map(KeyValue::from_wire))
            }
        })
    }

    /// Deletes `key` and returns whether it existed.
    ///
    /// # Errors
    /// Same as [`Client::delete_range`].
    ///
    /// # Examples
    /// ```
    /// # #[tokio::main] async fn main() -> Result<(), Box<dyn std::error::Error>> {
    /// # let tripod = tripod::Tripod::builder().in_memory().start().await?;
    /// # let client = tripod.client();
    /// client.set("color", "blue").await?;
    /// assert!(client.delete("color").await?);
    /// assert!(!client.delete("color").await?);
    /// # Ok(tripod.shutdown().await?) }
    /// ```
    pub async fn delete(&self, key: impl AsRef<[u8]>) -> Result<bool, Error> {
        Ok(self.delete_range(Delete::key(key)).await?.deleted() > 0)
    }

    /// Deletes a key or range in one revision.
    ///
    /// # Errors
    /// Fails for an empty key, for more than `max_delete_keys` keys, and if the cluster is
    /// unavailable.
    ///
    /// # Examples
    /// ```
    /// # #[tokio::main] async fn main() -> Result<(), Box<dyn std::error::Error>> {
    /// # let tripod = tripod::Tripod::builder().in_memory().start().await?;
    /// # let client = tripod.client();
    /// use tripod::Delete;
    ///
    /// for day in ["log/01", "log/02", "log/03"] {
    ///     client.set(day, "").await?;
    /// }
    /// assert_eq!(client.delete_range(Delete::between("log/", "log/03")).await?.deleted(), 2);
    /// # Ok(tripod.shutdown().await?) }
    /// ```
    pub async fn delete_range(&self, delete: Delete) -> Result<DeleteResponse, Error> {
        let call = async move |member: MemberClient| member.delete_range(delete.0).await;
        let (header, response) = self.call(Write("delete"), call).await?;
        Ok(DeleteResponse::from_wire(Header::from_wire(header), response))
    }

    /// Evaluates the conditions and applies one branch, atomically. A condition that does not hold
    /// is no error: check [`TxnResponse::succeeded`].
    ///
    /// # Errors
    /// Same as [`Client::put`]. Also fails for more than `max_txn_ops` operations, and for a key
    /// that a branch writes twice.
    ///
    /// # Examples
    /// ```
    /// # #[tokio::main] async fn main() -> Result<(), Box<dyn std::error::Error>> {
    /// # let tripod = tripod::Tripod::builder().in_memory().start().await?;
    /// # let client = tripod.client();
    /// use tripod::{Put, Txn};
    ///
    /// let both = Txn::new().and_then(Put::new("a", "1")).and_then(Put::new("b", "2"));
    /// let revision = client.txn(both).await?.header().revision;
    /// assert!(client.list("").await?.kvs().iter().all(|kv| kv.mod_revision == revision));
    /// # Ok(tripod.shutdown().await?) }
    /// ```
    pub async fn txn(&self, txn: Txn) -> Result<TxnResponse, Error> {
        let operation = if validate::is_read_only(&txn.0) { Read("txn") } else { Write("txn") };
        let call = async move |member: MemberClient| member.txn(txn.0).await;
        let (header, response) = self.call(operation, call).await?;
        Ok(TxnResponse::from_wire(Header::from_wire(header), response))
    }

    /// Returns a client whose writes wait for `durability` instead of
    /// [`Config::default_durability`](crate::Config::default_durability).
    ///
    /// # Examples
    /// ```
    /// # #[tokio::main] async fn main() -> Result<(), Box<dyn std::error::Error>> {
    /// # let tripod = tripod::Tripod::builder().in_memory().start().await?;
    /// # let client = tripod.client();
    /// use tripod::{Durability, ErrorKind};
    ///
    /// // A cluster without a remote site refuses the write instead of weakening it.
    /// let refused = client.with_durability(Durability::Site).set("order/1", "paid").await;
    /// assert_eq!(refused.unwrap_err().kind(), ErrorKind::RemoteSiteUnavailable);
    /// # Ok(tripod.shutdown().await?) }
    /// ```
    #[must_use]
    pub fn with_durability(&self, durability: Durability) -> Self {
        Self { connection: self.connection.with_durability(durability) }
    }

    pub(super) fn new(connection: Connection) -> Self {
        Self { connection }
    }

    /// Returns the connection, for other handles that must outlive a run of the member.
    pub(crate) fn connection(&self) -> &Connection {
        &self.connection
    }

    /// Returns the member's own client, which keeps the member alive.
    #[cfg(test)]
    pub(crate) fn member_client(&self) -> service::Service {
        self.connection.attachment().unwrap().with(|member| (*member).clone()).unwrap()
    }

    pub(super) fn attachment(&self, operation: Operation) -> Result<Attachment, Error> {
        self.connection.attachment().map_err(|reason| operation.unavailable(reason, false))
    }

    /// Makes a call on the current run of the member.
    pub(super) async fn call<T, F>(
        &self,
        operation: Operation,
        call: impl FnOnce(MemberClient) -> F,
    ) -> Result<T, Error>
    where
        F: Future<Output = Result<T, service::Error>> + Send + 'static,
    {
        self.attachment(operation)?.call(operation, call).await
    }
}

impl Attachment {
    /// Makes a call on this run of the member, and translates its errors.
    pub(super) async fn call<T, F>(
        &self,
        operation: Operation,
        call: impl FnOnce(MemberClient) -> F,
    ) -> Result<T, Error>
    where
        F: Future<Output = Result<T, service::Error>> + Send + 'static,
    {
        match self.run(call).await {
            Ok(result) => result.map_err(|error| operation.failed(&error)),
            Err(detached) => Err(operation.unavailable(detached.reason, detached.was_started)),
        }
    }
}
