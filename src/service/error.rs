//! Client errors. Messages match etcd's, because clients compare them.

use tripod_common::role::RoleDenied;
use tripod_raft::{CallError, MemberError, ProposeError, ReadError};
use tripod_storage::{Rejected, Revision, mvcc::validate::ValidationError};

use crate::auth::TokenError;

/// An error from a client call. Errors that etcd also has use etcd's message.
///
/// When the cluster is unavailable, calls fail with [`NoLeader`](Self::NoLeader),
/// [`Timeout`](Self::Timeout), [`LeaderLost`](Self::LeaderLost),
/// [`TooManyRequests`](Self::TooManyRequests) or [`Stopped`](Self::Stopped). A write that fails
/// with `Timeout` or `LeaderLost` may still have been applied.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum Error {
    /// The request is invalid. Nothing was changed.
    #[error(transparent)]
    Invalid(#[from] ValidationError),
    /// The state machine rejected the request. Nothing was changed.
    #[error(transparent)]
    Rejected(#[from] Rejected),
    /// An anonymous caller tried to access keys reserved for the Kubernetes API.
    #[error(
        "etcdserver: permission denied: keys under /registry/ are reserved for the \
         Kubernetes API, and this request includes some that need a login, as every snapshot does; \
         authenticate with a client certificate (--client-cert-auth) or as a user, or use kubectl"
    )]
    Reserved,
    /// An anonymous caller tried to change members, users or quotas while the Kubernetes API is enabled.
    #[error(
        "etcdserver: permission denied: members, users and quotas are reserved while the Kubernetes \
         API is enabled; authenticate with a client certificate (--client-cert-auth) or as a user, or \
         start 'tripod serve' with --allow-anonymous-admin"
    )]
    ReservedAdmin,
    /// Takes the place of [`Error::Reserved`] and [`Error::ReservedAdmin`] in the development cluster.
    #[error("{}", super::reserved::OWNER_ONLY)]
    OwnerOnly,
    /// The role of the client certificate does not allow the request.
    #[error(transparent)]
    Role(#[from] RoleDenied),
    /// The value of `tripod-durability` is not recognized.
    #[error("etcdserver: tripod-durability must be 'quorum' or 'site'; nothing was changed")]
    UnknownDurability,
    /// Site durability was requested, but the cluster has only one site.
    #[error(
        "etcdserver: cannot provide site durability: no members in another site; nothing \
         was changed (see --site and --leader-preference)"
    )]
    NoRemoteSite,
    /// No member of the remote site has caught up yet.
    #[error(
        "etcdserver: cannot provide site durability: members of the remote site have not \
         caught up yet; nothing was changed"
    )]
    RemoteSiteNotReady,
    /// The REMOTE alarm is active, and the cluster does not go on alone or the request insists on `site`.
    #[error(
        "etcdserver: the remote site is not confirming writes (alarm REMOTE); nothing was \
         changed; see 'tripod status'. A write with 'tripod-durability: quorum' (tripod ctl \
         --durability quorum) succeeds, but is lost if that site has been promoted"
    )]
    RemoteSiteLost,
    /// Site durability was requested while the cluster runs on a promoted site.
    #[error(
        "etcdserver: cannot provide site durability until failback (alarm PROMOTED); nothing \
         was changed; write with 'tripod-durability: quorum' or run 'tripod center failback'"
    )]
    Promoted,
    /// The write was applied, but could be lost if the primary site fails.
    #[error(
        "etcdserver: the write has taken effect at revision {revision}, but the remote \
         site has not confirmed it in time; do not retry it"
    )]
    RemoteSiteUnconfirmed {
        /// Revision of the write.
        revision: Revision,
    },
    /// Not every member is known to support the request. Nothing was changed.
    #[error(
        "etcdserver: the request requires cluster version {required}, but the cluster is at \
         {current}; upgrade all members, including learners, and make sure that they are running"
    )]
    ClusterVersion {
        /// The format version that introduced the request.
        required: u16,
        /// The cluster version.
        current: u16,
    },
    /// The request is larger than `--max-request-bytes`.
    #[error("etcdserver: request is too large")]
    TooLarge,
    /// Too many requests are pending. Retry later.
    #[error("etcdserver: too many requests")]
    TooManyRequests,
    /// The caller has exceeded its quota of requests. Nothing was changed.
    #[error(
        "etcdserver: too many requests: user \"{user}\" is limited to {per_s} per second: retry \
         later, or raise the limit with 'tripod ctl quota set'"
    )]
    RateQuota {
        /// The caller.
        user: String,
        /// Its limit.
        per_s: u32,
    },
    /// The store has as many leases as this member's memory limit allows. Nothing was changed.
    #[error(
        "etcdserver: too many requests: failed to grant a lease, because {leases_max} exist: revoke \
         some, or raise --memory-limit-bytes"
    )]
    TooManyLeases {
        /// The limit.
        leases_max: usize,
    },
    /// No leader is known; the request was not proposed.
    #[error("etcdserver: no leader")]
    NoLeader,
    /// The request timed out. A write may or may not have been applied.
    #[error("etcdserver: request timed out")]
    Timeout,
    /// The leader failed during the request. A write may or may not have been applied.
    #[error("etcdserver: request timed out, possibly due to previous leader failure")]
    LeaderLost,
    /// The call must be made on the leader.
    #[error("etcdserver: not leader")]
    NotLeader,
    /// A learner serves only status, snapshots and serializable reads.
    #[error("etcdserver: rpc not supported for learner")]
    Learner,
    /// This member is shutting down.
    #[error("etcdserver: server stopped")]
    Stopped,
    /// The requested TTL exceeds 9,000,000,000 seconds.
    #[error("etcdserver: too large lease TTL")]
    LeaseTtlTooLarge,
    /// The target of a leadership transfer is not eligible.
    #[error("etcdserver: bad leader transferee")]
    BadLeaderTransferee,
    /// The leadership transfer timed out.
    #[error("etcdserver: request timed out, leader transfer took too long")]
    LeaderTransferTimeout,
    /// The waiter's key expired or was deleted before it acquired the lock.
    #[error("mutex: session is expired")]
    LockLost,
    /// The leader key was deleted or recreated.
    #[error("election: not leader")]
    NotElected,
    /// The election has no leader.
    #[error("election: no leader")]
    NoElectionLeader,
    /// A downgrade request was rejected.
    #[error(transparent)]
    Downgrade(#[from] DowngradeError),
    /// Writing a snapshot failed. The cause is in the member's log.
    #[error("etcdserver: snapshot failed; see the member's log, or try another member")]
    Snapshot,
    /// Defragmentation failed. The cause is in the member's log.
    #[error("etcdserver: defragmentation failed; see the member's log")]
    Defragment,
    /// A membership change was rejected.
    #[error(transparent)]
    Member(#[from] MembershipError),
    /// The password was correct, but issuing a token failed.
    #[error(transparent)]
    Token(TokenError),
}

impl Error {
    /// Returns whether an idempotent call may succeed once there is a leader or the load drops.
    pub(crate) fn is_transient(&self) -> bool {
        matches!(
            self,
            Self::NoLeader
                | Self::LeaderLost
                | Self::Timeout
                | Self::TooManyRequests
                | Self::Learner
        )
    }

    /// Returns whether a write was refused, and had no effect, because the cluster cannot provide
    /// site durability.
    pub(crate) fn is_site_refusal(&self) -> bool {
        matches!(
            self,
            Self::NoRemoteSite | Self::RemoteSiteNotReady | Self::RemoteSiteLost | Self::Promoted
        )
    }
}

/// The reason a downgrade request was rejected. Nothing was changed.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum DowngradeError {
    /// The target is not a valid version.
    #[error("etcdserver: wrong downgrade target version format")]
    Format,
    /// The target is not the previous minor version.
    #[error("etcdserver: invalid downgrade target version")]
    Target,
    /// A downgrade is already in progress.
    #[error("etcdserver: cluster has a downgrade job in progress")]
    InProgress,
    /// No downgrade is in progress.
    #[error("etcdserver: no inflight downgrade job")]
    NotInProgress,
}

/// The reason a membership change was rejected. Nothing was changed.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum MembershipError {
    /// A peer URL is not of the form `http(s)://host:port`.
    #[error("etcdserver: given member URLs are invalid")]
    InvalidUrls,
    /// The ID belongs to a current or removed member.
    #[error("etcdserver: member ID already exist")]
    IdExists,
    /// Another member has one of these peer URLs.
    #[error("etcdserver: Peer URLs already exists")]
    PeerUrlExists,
    /// No member has this ID.
    #[error("etcdserver: member not found")]
    NotFound,
    /// Only learners can be promoted.
    #[error("etcdserver: can only promote a learner member")]
    NotLearner,
    /// The learner is too far behind to vote.
    #[error("etcdserver: can only promote a learner member which is in sync with leader")]
    LearnerNotReady,
    /// The started members would not form a quorum after the change.
    #[error("etcdserver: re-configuration failed due to not enough started members")]
    NotEnoughStarted,
    /// A voter has not responded recently.
    #[error("etcdserver: unhealthy cluster")]
    Unhealthy,
    /// The cluster already has the maximum number of learners.
    #[error("etcdserver: too many learner members in cluster")]
    TooManyLearners,
    /// Another membership change is in progress.
    #[error("etcdserver: unhealthy cluster")]
    Busy,
}

impl From<ProposeError> for Error {
    fn from(error: ProposeError) -> Self {
        match error {
            ProposeError::TooLarge => Self::TooLarge,
            ProposeError::Overloaded => Self::TooManyRequests,
            ProposeError::NoLeader => Self::NoLeader,
            ProposeError::LeaderLost => Self::LeaderLost,
            ProposeError::Stopped => Self::Stopped,
            ProposeError::ClusterVersion { required, current } => {
                Self::ClusterVersion { required, current }
            }
            _ => Self::Timeout,
        }
    }
}

impl From<ReadError> for Error {
    fn from(error: ReadError) -> Self {
        match error {
            ReadError::Overloaded => Self::TooManyRequests,
            ReadError::NoLeader => Self::NoLeader,
            ReadError::Stopped => Self::Stopped,
            _ => Self::Timeout,
        }
    }
}

impl From<CallError> for Error {
    fn from(error: CallError) -> Self {
        match error {
            CallError::NoLeader => Self::NoLeader,
            CallError::Stopped => Self::Stopped,
            CallError::TooLarge => Self::TooLarge,
            _ => Self::Timeout,
        }
    }
}

impl From<MemberError> for Error {
    fn from(error: MemberError) -> Self {
        match error {
            MemberError::NotLeader { .. } => Self::NotLeader,
            MemberError::IdExists => MembershipError::IdExists.into(),
            MemberError::PeerUrlExists => MembershipError::PeerUrlExists.into(),
            MemberError::NotFound => MembershipError::NotFound.into(),
            MemberError::NotLearner => MembershipError::NotLearner.into(),
            MemberError::LearnerNotReady => MembershipError::LearnerNotReady.into(),
            MemberError::NotEnoughStarted => MembershipError::NotEnoughStarted.into(),
            MemberError::Unhealthy => MembershipError::Unhealthy.into(),
            MemberError::TooManyLearners => MembershipError::TooManyLearners.into(),
            MemberError::InProgress => MembershipError::Busy.into(),
            MemberError::TransfereeNotReady(_) => Self::BadLeaderTransferee,
            MemberError::TransferTimeout => Self::LeaderTransferTimeout,
            MemberError::Stopped => Self::Stopped,
            MemberError::TooLong => MembershipError::InvalidUrls.into(),
            _ => Self::Timeout,
        }
    }
}
