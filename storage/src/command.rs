//! The commands replicated through the log, and their responses.
//!
//! Requests have already passed [`crate::mvcc::validate`] (empty keys, operation counts, duplicate
//! keys). Checks that depend on the state run during apply and fail with [`Rejected`]. Enums for
//! which etcd accepts unknown values (compare results, sort options) are kept as integers.

use bytes::Bytes;
use serde::{Deserialize, Serialize};

use crate::{
    Rejected,
    auth::{AuthChange, Caller},
    migration::Part,
    quota::Quota,
    types::{KeyValue, LeaseId, Revision},
    v2,
};

/// One replicated change. A Raft entry carries a batch of them, each applied on its own.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[non_exhaustive]
pub enum Command {
    /// Write one key.
    Put(Put),
    /// Delete a key or range, in one revision.
    DeleteRange(DeleteRange),
    /// Evaluate compares and run one branch of operations, in one revision.
    Txn(Txn),
    /// Discard history below a revision.
    Compact(Compact),
    /// Create a lease. The leader has already chosen `id` and enforced the minimum TTL.
    LeaseGrant {
        /// Lease ID, never 0.
        id: LeaseId,
        /// Time to live in seconds, 1..=9_000_000_000.
        ttl_s: i64,
    },
    /// Delete a lease and every key attached to it.
    LeaseRevoke {
        /// Lease to revoke.
        id: LeaseId,
    },
    /// Revoke an expired lease. Like [`Command::LeaseRevoke`], except that the raft crate turns it
    /// into [`Command::Noop`] if the entry has a different term: a deposed leader must not expire a
    /// lease that its successor has renewed.
    LeaseExpire {
        /// Lease to revoke.
        id: LeaseId,
        /// Term of the leader that saw it expire.
        term: u64,
    },
    /// Record remaining TTLs so that a new leader does not reset them. If the entry has a different
    /// term, the raft crate keeps only the zero values, because the new leader may have renewed the
    /// other leases.
    LeaseCheckpoint {
        /// `(lease, remaining seconds)` pairs. Zero restores the full TTL. Unknown leases are
        /// skipped.
        remaining_s: Vec<(LeaseId, i64)>,
        /// Term of the leader that took the checkpoint.
        term: u64,
    },
    /// Raise or clear an alarm of one member.
    Alarm {
        /// Whether to raise or clear the alarm.
        action: AlarmAction,
        /// The affected member.
        member_id: u64,
        /// The alarm type.
        alarm: AlarmKind,
    },
    /// Publish a member's name and client URLs, as etcd does at startup.
    MemberAttributes {
        /// Raft node ID.
        member_id: u64,
        /// Human-readable name.
        name: String,
        /// Advertised client URLs.
        client_urls: Vec<String>,
    },
    /// Do nothing. Serves as a read barrier or advances the log index.
    Noop,
    /// Change users or roles, or enable or disable authentication.
    Auth(AuthChange),
    /// Run a command on behalf of a caller while authentication is enabled. Authorized during
    /// apply.
    As {
        /// The caller's identity.
        caller: Caller,
        /// The wrapped command, which must not be another `As`.
        command: Box<Command>,
    },
    /// Change the v2 tree.
    V2(Box<v2::Change>),
    /// A command fenced by a Raft term. The raft crate unwraps it if the entry has that term;
    /// otherwise apply rejects it, so a deposed leader cannot interfere with its successor.
    InTerm {
        /// Term of the leader that issued the command.
        term: u64,
        /// The wrapped command, which must not be another `InTerm`.
        command: Box<Command>,
    },
    /// Set the members outside the primary site that acknowledge its writes.
    RemoteMembers {
        /// Raft node IDs.
        ids: Vec<u64>,
    },
    /// Start a new epoch. Never proposed: promotion appends it to the log of a stopped member.
    Promote(Box<Promote>),
    /// Record that the layout from before a promotion has been restored.
    CompleteFailback {
        /// The epoch that the promotion started. Ignored unless it is the current one.
        epoch: u64,
    },
    /// Raise the NOSPACE alarm and fail with [`Rejected::NoSpace`]. The leader appends this in place
    /// of a write that would exceed the quota.
    OverQuota {
        /// The leader.
        member_id: u64,
    },
    /// Set or remove the quota of a prefix or a user.
    SetQuota(Box<Quota>),
    /// Fail with [`Rejected::SpaceReserved`]. The leader appends this in place of a write that has a
    /// [`Quota`] and would take the space that is reserved for the others.
    OverReserve,
    /// Apply or stage a part of a [migration step](crate::migration::Step).
    Migrate(Box<Part>),
    /// Record whether writes are acknowledged without the remote site, by raising or clearing
    /// [`AlarmKind::Alone`] and [`AlarmKind::Remote`].
    Alone(bool),
}

/// The arguments of [`Command::Promote`].
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Promote {
    /// The new epoch.
    pub epoch: u64,
    /// The promoted site.
    pub site: String,
    /// Raft term of the preceding log entry.
    pub fork_term: u64,
    /// The last revision that the previous epoch is known to have committed.
    pub committed_revision: Revision,
}

impl Command {
    /// Returns the number of writes that copy an existing value instead of carrying one.
    #[must_use]
    pub fn copied_values(&self) -> usize {
        match self {
            Self::Put(put) => usize::from(put.ignore_value),
            Self::Txn(txn) => txn.copied_values(),
            Self::V2(change) => match &**change {
                v2::Change::Write(write) => usize::from(write.refresh),
                v2::Change::Expire { .. } => 0,
            },
            Self::As { command, .. } | Self::InTerm { command, .. } => command.copied_values(),
            _ => 0,
        }
    }
}

impl Txn {
    fn copied_values(&self) -> usize {
        let copied_values = |op: &TxnOp| match op {
            TxnOp::Put(put) => usize::from(put.ignore_value),
            TxnOp::Txn(child) => child.copied_values(),
            _ => 0,
        };
        self.success.iter().chain(&self.failure).map(copied_values).sum()
    }
}

/// etcd `PutRequest`.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Put {
    /// Key, not empty.
    pub key: Bytes,
    /// Value.
    pub value: Bytes,
    /// Lease to attach, 0 detaches.
    pub lease: LeaseId,
    /// Return the previous version.
    pub prev_kv: bool,
    /// Keep the current value. The key must exist.
    pub ignore_value: bool,
    /// Keep the current lease. The key must exist.
    pub ignore_lease: bool,
}

/// etcd `DeleteRangeRequest`.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct DeleteRange {
    /// First key, not empty.
    pub key: Bytes,
    /// Exclusive end. Empty selects a single key; `\0` means unbounded.
    pub range_end: Bytes,
    /// Return the deleted versions.
    pub prev_kv: bool,
}

/// etcd `RangeRequest`, without `serializable`, which the caller handles.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Range {
    /// First key, not empty.
    pub key: Bytes,
    /// Exclusive end. Empty selects a single key; `\0` means unbounded.
    pub range_end: Bytes,
    /// Maximum number of pairs to return. Unlimited if not positive.
    pub limit: i64,
    /// Revision to read at, or the current one if not positive. In a transaction, a negative value
    /// below the compact revision is rejected as compacted.
    pub revision: Revision,
    /// `RangeRequest.SortOrder` number: 0 none, 1 ascending, 2 descending.
    pub sort_order: i32,
    /// `RangeRequest.SortTarget` number: 0 key, 1 version, 2 create revision, 3 mod revision,
    /// 4 value.
    pub sort_target: i32,
    /// Omit values from the response.
    pub keys_only: bool,
    /// Return only the count.
    pub count_only: bool,
    /// Lower bound of mod_revision, or 0 for none.
    pub min_mod_revision: Revision,
    /// Upper bound of mod_revision, or 0 for none.
    pub max_mod_revision: Revision,
    /// Lower bound of create_revision, or 0 for none.
    pub min_create_revision: Revision,
    /// Upper bound of create_revision, or 0 for none.
    pub max_create_revision: Revision,
}

/// etcd `Compare`: one condition of a transaction.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Compare {
    /// `CompareResult` number; an unknown one is always true.
    pub result: i32,
    /// The field to compare and its operand, which is zero or empty if the request has no matching
    /// one.
    pub target: CompareTarget,
    /// First key, not empty.
    pub key: Bytes,
    /// Exclusive end. Empty selects a single key; `\0` means unbounded.
    pub range_end: Bytes,
}

/// Left side and operand of a [`Compare`].
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum CompareTarget {
    /// Writes since creation.
    Version(i64),
    /// Creation revision.
    Create(Revision),
    /// Modification revision.
    Mod(Revision),
    /// Value. Any comparison is false for a missing key.
    Value(Bytes),
    /// Lease ID.
    Lease(LeaseId),
    /// An unrecognized target. As in etcd, it compares 0 with 0.
    Unknown,
}

/// etcd `TxnRequest`.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Txn {
    /// Conditions that must all hold for `success` to run.
    pub compare: Vec<Compare>,
    /// Operations if all compares hold.
    pub success: Vec<TxnOp>,
    /// Operations if any compare fails.
    pub failure: Vec<TxnOp>,
}

/// One operation inside a transaction.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum TxnOp {
    /// Read.
    Range(Range),
    /// Write.
    Put(Put),
    /// Delete.
    DeleteRange(DeleteRange),
    /// Nested transaction.
    Txn(Txn),
    /// A `RequestOp` with no request set. Validation and apply both reject it with
    /// [`Rejected::KeyNotFound`].
    Empty,
}

/// etcd `CompactionRequest`.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Compact {
    /// Reads below this revision will be rejected.
    pub revision: Revision,
}

/// The action of a [`Command::Alarm`].
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum AlarmAction {
    /// Raise the alarm. Idempotent; always returns the alarm.
    Activate,
    /// Clear the alarm. Returns an empty list if it was not raised.
    Deactivate,
}

/// etcd's alarm types, plus the Tripod-specific ones from `Remote` on.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub enum AlarmKind {
    /// The database is over its quota.
    NoSpace,
    /// Members have inconsistent data.
    Corrupt,
    /// The remote site is not acknowledging writes.
    Remote,
    /// The cluster runs on a promoted site. Derived from the promotion, so it is never stored and
    /// only failback clears it.
    Promoted,
    /// The newest verified backup is too old.
    Backup,
    /// The store is a copy of an etcd cluster that still serves the clients. Derived from the
    /// migration, so it is never stored and only the cutover clears it.
    Migrating,
    /// Writes are acknowledged without the remote site. Only [`Command::Alone`] and a promotion change it.
    Alone,
    /// The leader cannot use the tiebreaker.
    Tiebreaker,
}

impl AlarmKind {
    /// Returns whether the alarm shows a state of the cluster, so that [`Command::Alarm`] ignores it.
    #[must_use]
    pub fn is_state(self) -> bool {
        matches!(self, Self::Promoted | Self::Migrating | Self::Alone)
    }

    /// Returns the name that `etcdctl alarm list` prints.
    #[must_use]
    pub fn name(self) -> &'static str {
        match self {
            Self::NoSpace => "NOSPACE",
            Self::Corrupt => "CORRUPT",
            Self::Remote => "REMOTE",
            Self::Promoted => "PROMOTED",
            Self::Backup => "BACKUP",
            Self::Migrating => "MIGRATING",
            Self::Alone => "ALONE",
            Self::Tiebreaker => "TIEBREAKER",
        }
    }

    /// Returns the numeric value used on the wire and on disk.
    #[must_use]
    pub fn number(self) -> u8 {
        match self {
            Self::NoSpace => 1,
            Self::Corrupt => 2,
            Self::Remote => 3,
            Self::Promoted => 4,
            Self::Backup => 5,
            Self::Migrating => 6,
            Self::Alone => 7,
            Self::Tiebreaker => 8,
        }
    }

    /// Returns the stored alarm type with this numeric value, if any.
    #[must_use]
    pub fn from_number(number: u8) -> Option<Self> {
        match number {
            1 => Some(Self::NoSpace),
            2 => Some(Self::Corrupt),
            3 => Some(Self::Remote),
            5 => Some(Self::Backup),
            7 => Some(Self::Alone),
            8 => Some(Self::Tiebreaker),
            _ => None,
        }
    }
}

/// The result of an applied command.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Applied {
    /// The store revision after the command, for the response header.
    pub revision: Revision,
    /// The response, or the reason for rejection.
    pub outcome: Result<Response, Rejected>,
}

/// The response to a [`Command`].
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[non_exhaustive]
pub enum Response {
    /// Response to a put.
    Put(PutResponse),
    /// Response to a delete.
    DeleteRange(DeleteRangeResponse),
    /// Response to a transaction.
    Txn(TxnResponse),
    /// Response to a lease grant.
    LeaseGrant {
        /// Lease ID.
        id: LeaseId,
        /// Granted TTL in seconds.
        ttl_s: i64,
    },
    /// The alarms affected by an alarm command.
    Alarm(Vec<(u64, AlarmKind)>),
    /// Response to a command that returns only the revision.
    Done,
    /// Result of a v2 write.
    V2(Box<Result<v2::Event, v2::Error>>),
}

/// Response to a put. In a transaction, `revision` goes in the nested header.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct PutResponse {
    /// Revision of the write.
    pub revision: Revision,
    /// The previous version, if requested and present.
    pub prev_kv: Option<KeyValue>,
}

/// Response to a delete.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct DeleteRangeResponse {
    /// Revision after the delete, unchanged if nothing was deleted.
    pub revision: Revision,
    /// Number of keys deleted.
    pub deleted: i64,
    /// The deleted versions in key order, if requested.
    pub prev_kvs: Vec<KeyValue>,
}

/// Response to a range request.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct RangeResponse {
    /// Current revision at the read (inside a transaction: visible at that point).
    pub revision: Revision,
    /// Pairs after filters, sort and limit.
    pub kvs: Vec<KeyValue>,
    /// Whether the limit truncated the result.
    pub more: bool,
    /// Keys in the range at that revision, before filters and limit.
    pub count: i64,
}

/// Response to a transaction.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct TxnResponse {
    /// Whether the `success` branch ran.
    pub succeeded: bool,
    /// One response per operation.
    pub responses: Vec<TxnOpResponse>,
}

/// Response to one operation in a transaction.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum TxnOpResponse {
    /// Response to a range request.
    Range(RangeResponse),
    /// Response to a put.
    Put(PutResponse),
    /// Response to a delete.
    DeleteRange(DeleteRangeResponse),
    /// Response to a nested transaction.
    Txn(TxnResponse),
}

/// A change to one key, as delivered to watchers.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Event {
    /// Put or delete.
    pub kind: EventKind,
    /// The version written; a delete has only key and mod_revision.
    pub kv: KeyValue,
    /// The version at `mod_revision - 1`, if any.
    pub prev_kv: Option<KeyValue>,
}

/// Kind of an [`Event`].
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum EventKind {
    /// The key was written.
    Put,
    /// The key was deleted.
    Delete,
}

/// The operator of a [`Compare`]. Source: etcd `Compare.CompareResult`.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum CompareResult {
    /// The key's field equals the operand.
    Equal = 0,
    /// The key's field is greater than the operand.
    Greater = 1,
    /// The key's field is less than the operand.
    Less = 2,
    /// The key's field differs from the operand.
    NotEqual = 3,
}

impl Compare {
    /// Returns a condition on one key. `target` selects the field and carries the operand.
    #[must_use]
    pub fn new(key: impl Into<Bytes>, result: CompareResult, target: CompareTarget) -> Self {
        Self { result: result as i32, target, key: key.into(), range_end: Bytes::new() }
    }
}

impl Put {
    /// Returns a request that sets `key` to `value`, without a lease.
    #[must_use]
    pub fn new(key: impl Into<Bytes>, value: impl Into<Bytes>) -> Self {
        Self { key: key.into(), value: value.into(), ..Self::default() }
    }
}

impl Range {
    /// Returns a request that reads one key.
    #[must_use]
    pub fn key(key: impl Into<Bytes>) -> Self {
        Self { key: key.into(), ..Self::default() }
    }
}

impl DeleteRange {
    /// Returns a request that deletes one key.
    #[must_use]
    pub fn key(key: impl Into<Bytes>) -> Self {
        Self { key: key.into(), ..Self::default() }
    }
}

impl Txn {
    /// Adds a condition.
    #[must_use]
    pub fn when(mut self, compare: Compare) -> Self {
        self.compare.push(compare);
        self
    }

    /// Adds an operation that runs if all conditions hold.
    #[must_use]
    pub fn and_then(mut self, op: impl Into<TxnOp>) -> Self {
        self.success.push(op.into());
        self
    }

    /// Adds an operation that runs if any condition fails.
    #[must_use]
    pub fn or_else(mut self, op: impl Into<TxnOp>) -> Self {
        self.failure.push(op.into());
        self
    }
}

impl From<Put> for TxnOp {
    fn from(request: Put) -> Self {
        Self::Put(request)
    }
}

impl From<Range> for TxnOp {
    fn from(request: Range) -> Self {
        Self::Range(request)
    }
}

impl From<DeleteRange> for TxnOp {
    fn from(request: DeleteRange) -> Self {
        Self::DeleteRange(request)
    }
}

impl From<Txn> for TxnOp {
    fn from(request: Txn) -> Self {
        Self::Txn(request)
    }
}
