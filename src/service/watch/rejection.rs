//! The reasons that a watch is not created, and their encoding as etcd's `cancel_reason`.

use tripod_storage::Rejected;

/// The reason that a watch was not created.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum WatchRejection {
    /// Authentication is enabled, and the request has no credentials.
    NoCredentials,
    /// The token is unknown or has expired.
    InvalidToken,
    /// Users or roles have changed since the token was issued.
    StaleToken,
    /// The user may not read the range.
    PermissionDenied,
    /// The range contains Kubernetes secrets, and the caller is anonymous.
    Reserved,
    /// The same in the development cluster.
    OwnerOnly,
    /// The role of the client certificate does not allow the watch.
    Role,
    /// The start revision is negative.
    NegativeRevision,
    /// The range cannot contain a key.
    EmptyRange,
    /// The stream already has a watcher with this ID.
    DuplicateId,
    /// The stream, the thread or the member has reached its limit of watchers.
    TooManyWatchers,
}

impl WatchRejection {
    const ALL: [Self; 11] = [
        Self::NoCredentials,
        Self::InvalidToken,
        Self::StaleToken,
        Self::PermissionDenied,
        Self::Reserved,
        Self::OwnerOnly,
        Self::Role,
        Self::NegativeRevision,
        Self::EmptyRange,
        Self::DuplicateId,
        Self::TooManyWatchers,
    ];

    pub(super) fn denied(rejected: &Rejected) -> Self {
        match rejected {
            Rejected::UserEmpty => Self::NoCredentials,
            Rejected::InvalidAuthToken => Self::InvalidToken,
            Rejected::AuthOldRevision => Self::StaleToken,
            _ => Self::PermissionDenied,
        }
    }

    /// Returns the `cancel_reason`, as etcd words it. Denials are formatted like grpc-go errors.
    #[must_use]
    pub fn encode(self) -> &'static str {
        match self {
            Self::NoCredentials => {
                "rpc error: code = InvalidArgument desc = etcdserver: user name is empty"
            }
            Self::InvalidToken => {
                "rpc error: code = Unauthenticated desc = etcdserver: invalid auth token"
            }
            Self::StaleToken => {
                "rpc error: code = InvalidArgument desc = etcdserver: revision of auth store is old"
            }
            Self::PermissionDenied => {
                "rpc error: code = PermissionDenied desc = etcdserver: permission denied"
            }
            Self::Reserved => {
                "rpc error: code = PermissionDenied desc = etcdserver: permission denied: the \
                 range contains Kubernetes secrets; use kubectl, or authenticate with a client \
                 certificate or as a user"
            }
            Self::OwnerOnly => crate::service::reserved::OWNER_ONLY_WATCH,
            Self::Role => {
                "rpc error: code = PermissionDenied desc = etcdserver: permission denied: a watch \
                 requires a client certificate with the viewer role, or with the operator role if \
                 the range overlaps /registry/"
            }
            Self::NegativeRevision => "etcdserver: mvcc: required revision has been compacted",
            Self::EmptyRange => "mvcc: watcher range is empty",
            Self::DuplicateId => "mvcc: duplicate watch ID provided on the WatchStream",
            Self::TooManyWatchers => "etcdserver: too many requests",
        }
    }

    /// Reverses [`WatchRejection::encode`], because etcd's protocol has no code for a rejection.
    #[must_use]
    pub fn decode(cancel_reason: &str) -> Option<Self> {
        Self::ALL.into_iter().find(|rejection| rejection.encode() == cancel_reason)
    }
}
