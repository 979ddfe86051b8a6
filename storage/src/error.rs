//! Request errors returned to the client ([`Rejected`]) and fatal storage errors ([`Error`]).

use crate::types::Revision;

/// The reason the state machine rejected a request. Rejections are deterministic: every replica
/// computes the same one, and the entry still counts as applied.
///
/// The messages must match etcd's, because clients identify errors by their text.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error, serde::Serialize, serde::Deserialize)]
#[non_exhaustive]
pub enum Rejected {
    /// The requested revision has been compacted. Retry at a newer revision.
    #[error("etcdserver: mvcc: required revision has been compacted")]
    Compacted {
        /// The store's compact revision.
        compact_revision: Revision,
    },
    /// The requested revision does not exist yet.
    #[error("etcdserver: mvcc: required revision is a future revision")]
    FutureRevision,
    /// The lease does not exist.
    #[error("etcdserver: requested lease not found")]
    LeaseNotFound,
    /// The lease ID is already in use.
    #[error("etcdserver: lease already exists")]
    LeaseExists,
    /// `ignore_value` or `ignore_lease` on a key that does not exist.
    #[error("etcdserver: key not found")]
    KeyNotFound,
    /// The database is over its quota.
    #[error("etcdserver: mvcc: database space exceeded")]
    NoSpace,
    /// Members have inconsistent data, so writes are rejected.
    #[error("etcdserver: corrupt cluster")]
    Corrupt,
    /// The sort order or target is unknown.
    #[error("etcdserver: invalid sort option")]
    InvalidSortOption,
    /// The transaction exceeds the nesting limit.
    #[error("etcdserver: too many operations in txn request")]
    TooManyOps,
    /// Enabling authentication requires the root user.
    #[error("etcdserver: root user does not exist")]
    RootUserMissing,
    /// Enabling authentication requires the root user to have the root role.
    #[error("etcdserver: root user does not have root role")]
    RootRoleMissing,
    /// A user of that name exists.
    #[error("etcdserver: user name already exists")]
    UserExists,
    /// The user name is empty, or authentication is enabled and the request has no token.
    #[error("etcdserver: user name is empty")]
    UserEmpty,
    /// No such user.
    #[error("etcdserver: user name not found")]
    UserNotFound,
    /// A role of that name exists.
    #[error("etcdserver: role name already exists")]
    RoleExists,
    /// No such role.
    #[error("etcdserver: role name not found")]
    RoleNotFound,
    /// The role name is empty.
    #[error("etcdserver: role name is empty")]
    RoleEmpty,
    /// Unknown user or wrong password.
    #[error("etcdserver: authentication failed, invalid user ID or password")]
    AuthFailed,
    /// A password was given for a no-password user. etcd has no gRPC error for this message.
    #[error("auth: authentication failed, password was given for no password user")]
    NoPasswordUser,
    /// The grant request has no permission.
    #[error("etcdserver: permission not given")]
    PermissionNotGiven,
    /// The user lacks the required permission.
    #[error("etcdserver: permission denied")]
    PermissionDenied,
    /// The user does not have the role.
    #[error("etcdserver: role is not granted to the user")]
    RoleNotGranted,
    /// The role does not have the permission.
    #[error("etcdserver: permission is not granted to the role")]
    PermissionNotGranted,
    /// Authentication is disabled.
    #[error("etcdserver: authentication is not enabled")]
    AuthNotEnabled,
    /// The token is unknown, expired, or signed with another key.
    #[error("etcdserver: invalid auth token")]
    InvalidAuthToken,
    /// The change would remove root access, or its key range is empty.
    #[error("etcdserver: invalid auth management")]
    InvalidAuthManagement,
    /// Users or roles changed after the caller authenticated. The caller must authenticate again.
    #[error("etcdserver: revision of auth store is old")]
    AuthOldRevision,
    /// The response to a transaction, or to a delete with `prev_kv`, would exceed
    /// [`TXN_RESPONSE_BYTES_MAX`](crate::mvcc::response_size::TXN_RESPONSE_BYTES_MAX). etcd has no
    /// such limit.
    #[error(
        "etcdserver: response is too large: paginate reads outside a transaction, or \
         delete in batches or without prev_kv"
    )]
    ResponseTooLarge,
    /// The command was issued by the leader of an earlier term.
    #[error("etcdserver: leader changed")]
    StaleTerm,
    /// Users and roles would exceed [`AUTH_BYTES_MAX`](crate::auth::AUTH_BYTES_MAX). etcd has no
    /// such limit.
    #[error(
        "etcdserver: users and roles would exceed 64 MiB: delete unused ones, or grant \
         prefixes instead of single keys"
    )]
    AuthTooLarge,
    /// A request would delete more than `--max-delete-keys` keys. etcd has no such limit.
    #[error(
        "etcdserver: too many keys in delete request: delete smaller ranges, for example with \
         'tripod ctl del --batch-size', or raise --max-delete-keys"
    )]
    DeleteTooLarge,
    /// A lease already has `--max-delete-keys` keys, all of which its expiry deletes at once. etcd
    /// has no such limit.
    #[error(
        "etcdserver: too many keys attached to the lease: use another lease, or raise \
         --max-delete-keys"
    )]
    LeaseFull,
    /// The write would exceed the byte limit of a [`Quota`](crate::quota::Quota).
    #[error(
        "etcdserver: quota exceeded: prefix \"{prefix}\" is limited to {bytes_max} bytes, including \
         history: delete keys and compact, or raise the limit with 'tripod ctl quota set'"
    )]
    ByteQuota {
        /// The prefix, escaped as ASCII.
        prefix: String,
        /// The limit.
        bytes_max: u64,
    },
    /// The write would exceed the key limit of a [`Quota`](crate::quota::Quota).
    #[error(
        "etcdserver: quota exceeded: prefix \"{prefix}\" is limited to {keys_max} keys: delete \
         keys, or raise the limit with 'tripod ctl quota set'"
    )]
    KeyQuota {
        /// The prefix, escaped as ASCII.
        prefix: String,
        /// The limit.
        keys_max: u64,
    },
    /// The write has a [`Quota`](crate::quota::Quota), and the store is nearly full.
    #[error(
        "etcdserver: quota exceeded: the last eighth of the database is reserved for writers \
         without a quota: delete keys and compact, or raise --quota-backend-bytes"
    )]
    SpaceReserved,
    /// A [`Quota`](crate::quota::Quota) cannot be set.
    #[error("etcdserver: invalid quota: {reason}")]
    InvalidQuota {
        /// The rule that it breaks.
        reason: String,
    },
    /// The store is being [migrated](crate::migration) to.
    #[error(
        "etcdserver: this cluster is still migrating from etcd: use etcd until 'tripod migrate \
         cutover' has finished"
    )]
    Migrating,
    /// A step of a migration cannot be applied.
    #[error("etcdserver: cannot migrate: {reason}")]
    Migration {
        /// The cause, and what to do.
        reason: String,
    },
}

/// A failure local to this member. The member must stop serving, or replicas could diverge.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum Error {
    /// An I/O operation failed.
    #[error("failed to {action}")]
    Io {
        /// The failed operation, including the path.
        action: String,
        /// The underlying error.
        #[source]
        source: std::io::Error,
    },
    /// Stored data is corrupt.
    #[error("{subject} is corrupt: {detail}; restore this member from a peer or a backup")]
    Corrupt {
        /// The file or table, and the position in it.
        subject: String,
        /// The check that failed.
        detail: String,
    },
    /// The storage engine failed.
    #[error("storage engine failed to {action}")]
    Engine {
        /// The failed operation.
        action: String,
        /// The underlying error.
        #[source]
        source: Box<dyn std::error::Error + Send + Sync>,
    },
}

impl Error {
    /// Returns true if stored data is corrupt or unreadable (`EIO`).
    #[must_use]
    pub fn is_corruption(&self) -> bool {
        match self {
            Self::Corrupt { .. } => true,
            Self::Io { source, .. } => {
                source.raw_os_error() == Some(rustix::io::Errno::IO.raw_os_error())
            }
            Self::Engine { .. } => false,
        }
    }
}
