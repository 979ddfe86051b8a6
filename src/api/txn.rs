//! Transactions: conditions, operations and their responses.

use tripod_storage::command::{self, CompareResult, CompareTarget};

use super::{
    Delete, DeleteResponse, Header, KeyValue, LeaseId, Put, PutResponse, Range, RangeResponse,
    Revision, request::Keys, types::bytes,
};

/// An atomic if/then/else over keys (etcd `TxnRequest`), run with
/// [`Client::txn`](super::Client::txn). All of its writes share one revision, and a branch may
/// write each key only once.
///
/// # Examples
/// ```
/// # #[tokio::main] async fn main() -> Result<(), Box<dyn std::error::Error>> {
/// # let tripod = tripod::Tripod::builder().in_memory().start().await?;
/// # let client = tripod.client();
/// use tripod::{Compare, Put, Range, Txn};
///
/// let claim = |owner| {
///     Txn::new()
///         .when(Compare::absent("owner"))
///         .and_then(Put::new("owner", owner))
///         .or_else(Range::key("owner"))
/// };
/// assert!(client.txn(claim("alice")).await?.succeeded());
///
/// let refused = client.txn(claim("bob")).await?;
/// assert!(!refused.succeeded());
/// assert_eq!(refused.kvs().next().unwrap().value, "alice");
/// assert!(client.txn(Txn::new().when(Compare::exists("owner"))).await?.succeeded());
/// # Ok(tripod.shutdown().await?) }
/// ```
#[derive(Clone, Debug, Default, PartialEq, Eq)]
#[must_use]
pub struct Txn(pub(super) command::Txn);

impl Txn {
    /// Returns a transaction without conditions or operations.
    pub fn new() -> Self {
        Self::default()
    }

    /// Adds a condition.
    pub fn when(self, compare: Compare) -> Self {
        Self(self.0.when(compare.0))
    }

    /// Adds an operation that runs if all conditions hold.
    pub fn and_then(self, operation: impl Into<TxnOp>) -> Self {
        Self(self.0.and_then(operation.into().0))
    }

    /// Adds an operation that runs if any condition does not hold.
    pub fn or_else(self, operation: impl Into<TxnOp>) -> Self {
        Self(self.0.or_else(operation.into().0))
    }
}

/// An operation in a transaction: a [`Range`], [`Put`], [`Delete`] or nested [`Txn`].
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct TxnOp(command::TxnOp);

impl From<Range> for TxnOp {
    fn from(range: Range) -> Self {
        Self(range.wire.into())
    }
}

impl From<Put> for TxnOp {
    fn from(put: Put) -> Self {
        Self(put.0.into())
    }
}

impl From<Delete> for TxnOp {
    fn from(delete: Delete) -> Self {
        Self(delete.0.into())
    }
}

impl From<Txn> for TxnOp {
    fn from(txn: Txn) -> Self {
        Self(txn.0.into())
    }
}

/// A condition of a [`Txn`] (etcd `Compare`). A key that does not exist has version 0, revision 0
/// and no lease.
///
/// # Examples
/// ```
/// # #[tokio::main] async fn main() -> Result<(), Box<dyn std::error::Error>> {
/// # let tripod = tripod::Tripod::builder().in_memory().start().await?;
/// # let client = tripod.client();
/// use tripod::{Compare, CompareOp, Delete, Txn};
///
/// client.set("jobs/1", "done").await?;
/// let is_done = Compare::value("jobs/1", CompareOp::Equal, "done");
/// let clean_up = Txn::new().when(is_done).and_then(Delete::key("jobs/1"));
/// assert!(client.txn(clean_up).await?.succeeded());
/// # Ok(tripod.shutdown().await?) }
/// ```
#[derive(Clone, Debug, PartialEq, Eq)]
#[must_use]
pub struct Compare(command::Compare);

/// The operator of a [`Compare`], with the key's field on its left.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum CompareOp {
    /// The field equals the operand.
    Equal,
    /// The field differs from the operand.
    NotEqual,
    /// The field is greater than the operand.
    Greater,
    /// The field is less than the operand.
    Less,
}

impl Compare {
    /// Holds if `key` exists.
    pub fn exists(key: impl AsRef<[u8]>) -> Self {
        Self::version(key, CompareOp::Greater, 0)
    }

    /// Holds if `key` does not exist.
    pub fn absent(key: impl AsRef<[u8]>) -> Self {
        Self::version(key, CompareOp::Equal, 0)
    }

    /// Holds if the key has been neither written nor deleted since `kv` was read.
    ///
    /// # Examples
    /// ```
    /// # #[tokio::main] async fn main() -> Result<(), Box<dyn std::error::Error>> {
    /// # let tripod = tripod::Tripod::builder().in_memory().start().await?;
    /// # let client = tripod.client();
    /// use tripod::{Compare, Delete, Put, Txn};
    ///
    /// client.set("queue/1", "job").await?;
    /// let job = client.get("queue/1").await?.unwrap();
    /// let take = Txn::new()
    ///     .when(Compare::unchanged(&job))
    ///     .and_then(Delete::key(&job.key))
    ///     .and_then(Put::new("running/1", &job.value));
    /// assert!(client.txn(take.clone()).await?.succeeded());
    /// assert!(!client.txn(take).await?.succeeded());
    /// # Ok(tripod.shutdown().await?) }
    /// ```
    pub fn unchanged(kv: &KeyValue) -> Self {
        Self::mod_revision(&kv.key, CompareOp::Equal, kv.mod_revision)
    }

    /// Compares the value in byte order. Never holds if the key does not exist.
    pub fn value(key: impl AsRef<[u8]>, op: CompareOp, value: impl AsRef<[u8]>) -> Self {
        Self::new(key.as_ref(), op, CompareTarget::Value(bytes(value)))
    }

    /// Compares the number of writes since the key was created.
    pub fn version(key: impl AsRef<[u8]>, op: CompareOp, version: u64) -> Self {
        let version = i64::try_from(version).unwrap_or(i64::MAX);
        Self::new(key.as_ref(), op, CompareTarget::Version(version))
    }

    /// Compares the revision that created the key.
    pub fn create_revision(key: impl AsRef<[u8]>, op: CompareOp, revision: Revision) -> Self {
        Self::new(key.as_ref(), op, CompareTarget::Create(revision.get()))
    }

    /// Compares the revision that last wrote the key.
    pub fn mod_revision(key: impl AsRef<[u8]>, op: CompareOp, revision: Revision) -> Self {
        Self::new(key.as_ref(), op, CompareTarget::Mod(revision.get()))
    }

    /// Compares the lease of the key.
    pub fn lease(key: impl AsRef<[u8]>, op: CompareOp, lease: Option<LeaseId>) -> Self {
        Self::new(key.as_ref(), op, CompareTarget::Lease(lease.map_or(0, LeaseId::get)))
    }

    /// Treats the key as a prefix, so that the condition must hold for every key under it.
    ///
    /// # Examples
    /// ```
    /// # #[tokio::main] async fn main() -> Result<(), Box<dyn std::error::Error>> {
    /// # let tripod = tripod::Tripod::builder().in_memory().start().await?;
    /// # let client = tripod.client();
    /// use tripod::{Compare, Txn};
    ///
    /// let no_jobs = Txn::new().when(Compare::absent("jobs/").for_prefix());
    /// assert!(client.txn(no_jobs.clone()).await?.succeeded());
    /// client.set("jobs/1", "pending").await?;
    /// assert!(!client.txn(no_jobs).await?.succeeded());
    /// # Ok(tripod.shutdown().await?) }
    /// ```
    pub fn for_prefix(self) -> Self {
        let Keys { key, range_end } = Keys::prefix(&self.0.key);
        Self(command::Compare { key, range_end, ..self.0 })
    }

    fn new(key: &[u8], op: CompareOp, target: CompareTarget) -> Self {
        let result = match op {
            CompareOp::Equal => CompareResult::Equal,
            CompareOp::NotEqual => CompareResult::NotEqual,
            CompareOp::Greater => CompareResult::Greater,
            CompareOp::Less => CompareResult::Less,
        };
        Self(command::Compare::new(bytes(key), result, target))
    }
}

/// The response to a [`Txn`].
///
/// # Examples
/// ```
/// # #[tokio::main] async fn main() -> Result<(), Box<dyn std::error::Error>> {
/// # let tripod = tripod::Tripod::builder().in_memory().start().await?;
/// # let client = tripod.client();
/// use tripod::{Delete, Range, Txn, TxnOpResponse};
///
/// client.set("jobs/1", "pending").await?;
/// let drain = Txn::new().and_then(Range::prefix("jobs/")).and_then(Delete::prefix("jobs/"));
/// let response = client.txn(drain).await?;
/// let [TxnOpResponse::Range(jobs), TxnOpResponse::Delete(deleted)] = response.responses() else {
///     unreachable!("there is one response for each operation")
/// };
/// assert_eq!((jobs.count(), deleted.deleted()), (1, 1));
/// # Ok(tripod.shutdown().await?) }
/// ```
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct TxnResponse {
    header: Header,
    succeeded: bool,
    responses: Vec<TxnOpResponse>,
}

/// The response to one operation of a [`Txn`].
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub enum TxnOpResponse {
    /// The response to a [`Range`].
    Range(RangeResponse),
    /// The response to a [`Put`].
    Put(PutResponse),
    /// The response to a [`Delete`].
    Delete(DeleteResponse),
    /// The response to a nested [`Txn`].
    Txn(TxnResponse),
}

impl TxnResponse {
    /// Returns the header, which has the revision of the transaction's writes.
    #[must_use]
    pub fn header(&self) -> &Header {
        &self.header
    }

    /// Returns whether all conditions held.
    #[must_use]
    pub fn succeeded(&self) -> bool {
        self.succeeded
    }

    /// Returns one response for each operation of the branch that ran, in order.
    #[must_use]
    pub fn responses(&self) -> &[TxnOpResponse] {
        &self.responses
    }

    /// Takes the responses.
    #[must_use]
    pub fn into_responses(self) -> Vec<TxnOpResponse> {
        self.responses
    }

    /// Returns the pairs that the branch's own ranges read, in order.
    pub fn kvs(&self) -> impl Iterator<Item = &KeyValue> {
        self.responses.iter().flat_map(|response| match response {
            TxnOpResponse::Range(range) => range.kvs(),
            _ => &[],
        })
    }

    pub(super) fn from_wire(header: Header, response: command::TxnResponse) -> Self {
        use command::TxnOpResponse as Wire;
        let convert = |response| match response {
            Wire::Range(range) => TxnOpResponse::Range(RangeResponse::from_wire(header, range)),
            Wire::Put(put) => TxnOpResponse::Put(PutResponse::from_wire(header, put)),
            Wire::DeleteRange(it) => TxnOpResponse::Delete(DeleteResponse::from_wire(header, it)),
            Wire::Txn(txn) => TxnOpResponse::Txn(Self::from_wire(header, txn)),
        };
        let responses = response.responses.into_iter().map(convert).collect();
        Self { header, succeeded: response.succeeded, responses }
    }
}
