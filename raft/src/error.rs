//! Error types, grouped by how the caller can recover.

use std::{io, path::PathBuf};

use tripod_storage::version::FormatVersion;

use crate::{
    fatal::{Divergence, Failure},
    types::NodeId,
};

/// An error that prevents the member from starting or forces it to stop.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum Error {
    /// Storage failed or contains invalid data.
    #[error(transparent)]
    Storage(#[from] tripod_storage::Error),
    /// The applied state is corrupt or behind the log's purge point. The log is intact, so a peer's
    /// snapshot can replace the state ([`crate::fetch_snapshot`]).
    #[error("{0}")]
    CorruptState(String),
    /// The log is corrupt or gone. The other members can replace it ([`crate::replace_log`]).
    #[error("{0}")]
    LostLog(String),
    /// No peer has provided a snapshot in time. The repair can be tried again.
    #[error(
        "the local data is corrupt and no peer provided a snapshot: start the other members first"
    )]
    NoSnapshot,
    /// There is no peer to fetch a snapshot from.
    #[error("no other member is known")]
    NoPeers,
    /// The log belongs to another member, so the configured IDs are wrong.
    #[error(
        "the log belongs to member {:x} of cluster {:x}, not to member {:x} of cluster {:x}",
        log.1, log.0, identity.1, identity.0
    )]
    ForeignLog {
        /// Cluster and member that the log belongs to.
        log: (u64, NodeId),
        /// The configured cluster and member IDs.
        identity: (u64, NodeId),
    },
    /// The data was written by a newer build.
    #[error(
        "{} has format version {version}, but this build supports up to {max}: start the member \
         with a newer build and without a lower --cluster-version-max, or restore a snapshot into \
         a new cluster",
        dir.display()
    )]
    NewerFormat {
        /// The data directory.
        dir: PathBuf,
        /// The cluster version recorded in it.
        version: FormatVersion,
        /// The highest version that this build supports.
        max: FormatVersion,
    },
    /// The member was removed from its cluster.
    #[error("cannot start member: {}", Failure::Removed)]
    Removed,
    /// The member has stopped because its history differs from its cluster's.
    #[error(transparent)]
    Diverged(Divergence),
    /// The configuration is invalid.
    #[error("invalid raft configuration: {0}")]
    Config(String),
    /// The member cannot start in the requested bootstrap mode.
    #[error("cannot start member: {0}")]
    Bootstrap(String),
    /// An operating system error unrelated to storage.
    #[error("cannot {action}")]
    Io {
        /// The operation that failed.
        action: String,
        /// The underlying error.
        #[source]
        source: io::Error,
    },
    /// Raft stopped unexpectedly. The fatal hook receives the cause.
    #[error("consensus stopped: {0}")]
    Stopped(String),
}

impl Error {
    /// Distinguishes a corrupt log, which the other members can replace, from I/O errors.
    pub(crate) fn from_log_error(error: tripod_storage::Error) -> Self {
        match error {
            tripod_storage::Error::Corrupt { .. } => Self::LostLog(error.to_string()),
            error => error.into(),
        }
    }

    /// Distinguishes corruption, which a peer's snapshot can repair, from I/O errors.
    pub(crate) fn from_state_error(error: tripod_storage::Error) -> Self {
        if error.is_corruption() { Self::CorruptState(error.to_string()) } else { error.into() }
    }
}

/// The reason a proposal failed.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum ProposeError {
    /// The request exceeds [`crate::Config::request_bytes_max`]. It was not applied.
    #[error("request is too large")]
    TooLarge,
    /// The proposal queue is full. The request was not applied.
    #[error("too many requests")]
    Overloaded,
    /// No leader was elected before the deadline. The request was not applied.
    #[error("no leader")]
    NoLeader,
    /// The request timed out. It may still be applied.
    #[error("request timed out")]
    Timeout,
    /// The leader changed while the request was in flight. It may have been applied.
    #[error("request timed out, possibly due to previous leader failure")]
    LeaderLost,
    /// The member is stopping. The request may have been applied.
    #[error("server stopped")]
    Stopped,
    /// Not every member is known to support the command. It was not applied.
    #[error("request requires cluster version {required}, but the cluster is at {current}")]
    ClusterVersion {
        /// The version that introduced the command.
        required: FormatVersion,
        /// The cluster version that this member has applied.
        current: FormatVersion,
    },
}

/// The reason a linearizable read failed. Retrying is always safe.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum ReadError {
    /// The read queue is full.
    #[error("too many requests")]
    Overloaded,
    /// No leader was elected before the deadline.
    #[error("no leader")]
    NoLeader,
    /// No quorum confirmed the leader in time.
    #[error("request timed out")]
    Timeout,
    /// The member is stopping.
    #[error("server stopped")]
    Stopped,
}

/// The reason a membership change or leadership transfer failed.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error, serde::Serialize, serde::Deserialize)]
#[non_exhaustive]
pub enum MemberError {
    /// The request must be sent to the leader.
    #[error("not leader")]
    NotLeader {
        /// The current leader, if known.
        leader: Option<NodeId>,
    },
    /// The ID belongs to a current or removed member.
    #[error("member ID already exist")]
    IdExists,
    /// Another member has one of these peer URLs.
    #[error("peer URLs already exists")]
    PeerUrlExists,
    /// No such member.
    #[error("member not found")]
    NotFound,
    /// Only learners can be promoted.
    #[error("can only promote a learner member")]
    NotLearner,
    /// The learner is too far behind to become a voter.
    #[error("can only promote a learner member which is in sync with leader")]
    LearnerNotReady,
    /// The remaining voters could not reach a quorum.
    #[error("re-configuration failed due to not enough started members")]
    NotEnoughStarted,
    /// A voter is unresponsive, so the change would put quorum at risk.
    #[error("unhealthy cluster")]
    Unhealthy,
    /// The learner limit has been reached.
    #[error("too many learner members in cluster")]
    TooManyLearners,
    /// Another change is in progress.
    #[error("another membership change is in progress")]
    InProgress,
    /// The target of a leader transfer cannot take over now.
    #[error("leader transferee is not ready: {0}")]
    TransfereeNotReady(String),
    /// The leadership transfer timed out.
    #[error("request timed out, leader transfer took too long")]
    TransferTimeout,
    /// The request timed out. The change may still be applied.
    #[error("request timed out")]
    Timeout,
    /// The member is stopping.
    #[error("server stopped")]
    Stopped,
    /// The encoded membership would exceed its size limit.
    #[error("names and URLs of the members are too long")]
    TooLong,
}

/// The reason a call to the leader failed.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum CallError {
    /// No leader was elected before the deadline.
    #[error("no leader")]
    NoLeader,
    /// The call timed out. The leader may have handled it.
    #[error("request timed out")]
    Timeout,
    /// The leader has no handler of that kind.
    #[error("unknown request kind {0}")]
    UnknownKind(u8),
    /// The request or response exceeds the size limit.
    #[error("request is too large")]
    TooLarge,
    /// The member is stopping.
    #[error("server stopped")]
    Stopped,
}
