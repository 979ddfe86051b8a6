//! The error of every client call, and whether a retry is safe.

use std::fmt;

use tripod_storage::Rejected;

use super::Revision;
use crate::service::{self, MembershipError};

/// An error from a [`Client`](super::Client) call, a stream or a guard.
///
/// Branch on [`Error::retry`] or [`Error::kind`]. The message is for people and may change.
///
/// # Examples
/// ```
/// # #[tokio::main] async fn main() -> Result<(), Box<dyn std::error::Error>> {
/// # let tripod = tripod::Tripod::builder().in_memory().start().await?;
/// # let client = tripod.client();
/// use tripod::{ErrorKind, LeaseId, Put, Retry};
///
/// let error = client.put(Put::new("k", "v").lease(LeaseId::new(42))).await.unwrap_err();
/// assert_eq!(error.kind(), ErrorKind::LeaseNotFound);
/// assert_eq!(error.retry(), Retry::Never);
/// # Ok(tripod.shutdown().await?) }
/// ```
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Error {
    operation: &'static str,
    kind: ErrorKind,
    retry: Retry,
    cause: String,
}

/// Whether to repeat a call that failed.
///
/// # Examples
/// ```
/// # #[tokio::main] async fn main() -> Result<(), Box<dyn std::error::Error>> {
/// # let tripod = tripod::Tripod::builder().in_memory().start().await?;
/// # let client = tripod.client();
/// use std::time::Duration;
/// use tripod::Retry;
///
/// let revision = loop {
///     match client.set("color", "blue").await {
///         // Setting the same value twice does no harm, so an unknown outcome is retried too.
///         Err(error) if error.retry() != Retry::Never => {
///             tokio::time::sleep(Duration::from_millis(100)).await;
///         }
///         result => break result?,
///     }
/// };
/// # assert_eq!(revision.get(), 2);
/// # Ok(tripod.shutdown().await?) }
/// ```
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub enum Retry {
    /// Nothing was applied, and the cause is temporary. Repeat the call after a backoff.
    Safe,
    /// The write may have been applied, or may still be. Repeat it only if it is idempotent, such
    /// as a transaction that compares a revision.
    OutcomeUnknown,
    /// Repeating the call does not help until the request or the cluster is changed. Nothing was
    /// applied, unless the kind is [`ErrorKind::RemoteSiteUnconfirmed`].
    Never,
}

/// The cause of an [`Error`].
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
#[non_exhaustive]
pub enum ErrorKind {
    /// This member is not running.
    Unavailable(Unavailable),
    /// The cluster has no leader, or lost it during the call.
    NoLeader,
    /// The cluster did not respond in time.
    Timeout,
    /// Too many requests are pending.
    Overloaded,
    /// This member is a learner, which serves only status, snapshots, watches and serializable
    /// reads. The error is [`Retry::Safe`], but lasts until the member is promoted, so limit the
    /// retries.
    Learner,
    /// The call must be made on the leader.
    NotLeader,
    /// The request is malformed, for example because a key is empty.
    InvalidArgument,
    /// The request, its response or its effect exceeds a limit.
    TooLarge,
    /// The history that the call needs has been compacted.
    Compacted {
        /// The oldest revision that can still be read.
        compact_revision: Revision,
    },
    /// The revision does not exist yet.
    FutureRevision,
    /// The member stopped during a watch. It may return with another history, so list again
    /// instead of resuming from a revision.
    WatchInterrupted(Unavailable),
    /// The lease has expired, was revoked or never existed.
    LeaseNotFound,
    /// The key, member, user, role or grant does not exist.
    NotFound,
    /// The member, peer URL, user or role already exists.
    AlreadyExists,
    /// The state of the cluster does not allow the change.
    FailedPrecondition,
    /// The change has to wait for a member to start, catch up or respond.
    MemberNotReady,
    /// The user name or password is wrong, or access is denied.
    PermissionDenied,
    /// The database has reached its quota. Delete and compact, then disarm the alarm.
    NoSpace,
    /// The write would exceed a [`Quota`](crate::admin::Quota). Other writes are not affected.
    QuotaExceeded,
    /// Members have inconsistent data, so writes are rejected.
    Corrupt,
    /// The cluster cannot provide [`Durability::Site`](crate::Durability::Site). Nothing was
    /// applied.
    RemoteSiteUnavailable,
    /// The write was applied, but the remote site has not confirmed it in time.
    RemoteSiteUnconfirmed {
        /// The revision of the write.
        revision: Revision,
    },
    /// The session, lock or leadership has been lost.
    Lost(Lost),
    /// The member could not complete the call, for example because its disk is full. Its log has
    /// the cause.
    Internal,
}

/// The reason that the embedded member does not serve calls.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, thiserror::Error)]
#[non_exhaustive]
pub enum Unavailable {
    /// The member is starting, which includes waiting for a quorum.
    #[error("the member is starting")]
    Starting,
    /// The member has stopped serving because another site is being promoted or has been.
    #[error("the member is fenced until it rejoins the promoted site")]
    Fenced,
    /// The member is replacing its data with that of the current cluster.
    #[error("the member is resynchronizing with the cluster")]
    Resynchronizing,
    /// The member has shut down and will not return.
    #[error("the member has stopped")]
    Stopped,
}

impl Unavailable {
    /// Returns whether the member will never serve again.
    pub(crate) fn is_final(self) -> bool {
        self == Self::Stopped
    }
}

/// The reason that a session, a lock or leadership was lost.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, thiserror::Error)]
#[non_exhaustive]
pub enum Lost {
    /// No renewal succeeded in time, so the lease may expire at any moment.
    #[error("the session's lease was not renewed in time; the cluster may have no quorum")]
    NotRenewed,
    /// The lease has expired or was revoked.
    #[error("the session's lease has expired or was revoked")]
    LeaseEnded,
    /// The session was closed, or it and all of its guards were dropped.
    #[error("the session was closed")]
    Closed,
    /// The key of the lock or of the leader was deleted.
    #[error("the key of the lock or election was deleted")]
    KeyDeleted,
    /// This member stopped serving, so it can no longer renew the lease.
    #[error("the session ended because {0}")]
    Unavailable(Unavailable),
}

/// A call, as far as its errors are concerned.
#[derive(Clone, Copy, Debug)]
pub(super) enum Operation {
    /// A call that leaves nothing behind if it fails.
    Read(&'static str),
    /// A call that may take effect although it fails.
    Write(&'static str),
}

impl Error {
    /// Returns the cause.
    #[must_use]
    pub fn kind(&self) -> ErrorKind {
        self.kind
    }

    /// Returns whether the call can be repeated.
    #[must_use]
    pub fn retry(&self) -> Retry {
        self.retry
    }

    /// Returns whether a watch cannot be resumed, so that the application has to read the current
    /// state and watch from there. A [`ListWatcher`](super::ListWatcher) does so by itself.
    ///
    /// # Examples
    /// ```
    /// # #[tokio::main] async fn main() -> Result<(), Box<dyn std::error::Error>> {
    /// # let tripod = tripod::Tripod::builder().in_memory().start().await?;
    /// # let client = tripod.client();
    /// let old = client.set("color", "blue").await?;
    /// client.compact(client.set("color", "green").await?).await?;
    /// let mut watcher = client.watch(tripod::Watch::key("color").start_revision(old));
    /// assert!(watcher.next().await.unwrap().unwrap_err().needs_relist());
    /// # Ok(tripod.shutdown().await?) }
    /// ```
    #[must_use]
    pub fn needs_relist(&self) -> bool {
        matches!(self.kind, ErrorKind::Compacted { .. } | ErrorKind::WatchInterrupted(_))
    }
}

impl fmt::Display for Error {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}: {}", self.operation, self.cause)?;
        if self.retry == Retry::OutcomeUnknown {
            f.write_str("; the change may have been applied")?;
        } else if self.needs_relist() {
            f.write_str("; read the current state again")?;
        }
        Ok(())
    }
}

impl std::error::Error for Error {}

impl From<Lost> for Error {
    fn from(lost: Lost) -> Self {
        Operation::Read("session").lost(lost)
    }
}

impl Operation {
    pub(super) fn error(self, kind: ErrorKind, retry: Retry, cause: &dyn fmt::Display) -> Error {
        let (Self::Read(operation) | Self::Write(operation)) = self;
        Error { operation, kind, retry, cause: cause.to_string() }
    }

    pub(super) fn lost(self, lost: Lost) -> Error {
        self.error(ErrorKind::Lost(lost), Retry::Never, &lost)
    }

    pub(super) fn unavailable(self, reason: Unavailable, was_started: bool) -> Error {
        let retry = match self {
            Self::Write(_) if was_started => Retry::OutcomeUnknown,
            _ if reason.is_final() => Retry::Never,
            _ => Retry::Safe,
        };
        self.error(ErrorKind::Unavailable(reason), retry, &reason)
    }

    /// Translates an error of the member's client.
    pub(super) fn failed(self, error: &service::Error) -> Error {
        use service::Error as E;
        let in_flight = match self {
            Self::Read(_) => Retry::Safe,
            Self::Write(_) => Retry::OutcomeUnknown,
        };
        let (kind, retry) = match error {
            E::Stopped => return self.unavailable(Unavailable::Stopped, true),
            E::LockLost | E::NotElected => return self.lost(Lost::KeyDeleted),
            E::Timeout | E::LeaderTransferTimeout => (ErrorKind::Timeout, in_flight),
            E::LeaderLost => (ErrorKind::NoLeader, in_flight),
            E::NoLeader => (ErrorKind::NoLeader, Retry::Safe),
            E::TooManyRequests | E::RateQuota { .. } | E::TooManyLeases { .. } => {
                (ErrorKind::Overloaded, Retry::Safe)
            }
            E::Learner => (ErrorKind::Learner, Retry::Safe),
            E::NotLeader => (ErrorKind::NotLeader, Retry::Safe),
            E::RemoteSiteNotReady | E::RemoteSiteLost => {
                (ErrorKind::RemoteSiteUnavailable, Retry::Safe)
            }
            E::NoRemoteSite | E::Promoted => (ErrorKind::RemoteSiteUnavailable, Retry::Never),
            E::RemoteSiteUnconfirmed { revision } => {
                let revision = Revision::new(*revision);
                (ErrorKind::RemoteSiteUnconfirmed { revision }, Retry::Never)
            }
            E::Rejected(rejected) => classify_rejection(rejected),
            E::Member(rejected) => classify_membership(*rejected),
            E::Invalid(_) | E::UnknownDurability => (ErrorKind::InvalidArgument, Retry::Never),
            E::TooLarge | E::LeaseTtlTooLarge => (ErrorKind::TooLarge, Retry::Never),
            E::Reserved | E::ReservedAdmin | E::OwnerOnly | E::Role(_) => {
                (ErrorKind::PermissionDenied, Retry::Never)
            }
            E::NoElectionLeader => (ErrorKind::NotFound, Retry::Never),
            E::ClusterVersion { .. } | E::BadLeaderTransferee | E::Downgrade(_) => {
                (ErrorKind::FailedPrecondition, Retry::Never)
            }
            E::Snapshot | E::Defragment | E::Token(_) => (ErrorKind::Internal, Retry::Never),
        };
        self.error(kind, retry, error)
    }
}

fn classify_rejection(rejected: &Rejected) -> (ErrorKind, Retry) {
    use Rejected as R;
    let kind = match rejected {
        R::StaleTerm => return (ErrorKind::NoLeader, Retry::Safe),
        R::Compacted { compact_revision } => {
            ErrorKind::Compacted { compact_revision: Revision::new(*compact_revision) }
        }
        R::FutureRevision => ErrorKind::FutureRevision,
        R::LeaseNotFound => ErrorKind::LeaseNotFound,
        R::NoSpace => ErrorKind::NoSpace,
        R::ByteQuota { .. } | R::KeyQuota { .. } | R::SpaceReserved => ErrorKind::QuotaExceeded,
        R::InvalidQuota { .. } => ErrorKind::InvalidArgument,
        R::Corrupt => ErrorKind::Corrupt,
        R::KeyNotFound
        | R::UserNotFound
        | R::RoleNotFound
        | R::RoleNotGranted
        | R::PermissionNotGranted => ErrorKind::NotFound,
        R::LeaseExists | R::UserExists | R::RoleExists => ErrorKind::AlreadyExists,
        R::InvalidSortOption | R::UserEmpty | R::RoleEmpty | R::PermissionNotGiven => {
            ErrorKind::InvalidArgument
        }
        R::TooManyOps
        | R::ResponseTooLarge
        | R::AuthTooLarge
        | R::DeleteTooLarge
        | R::LeaseFull => ErrorKind::TooLarge,
        R::AuthFailed
        | R::NoPasswordUser
        | R::PermissionDenied
        | R::InvalidAuthToken
        | R::AuthOldRevision => ErrorKind::PermissionDenied,
        _ => ErrorKind::FailedPrecondition,
    };
    (kind, Retry::Never)
}

fn classify_membership(rejected: MembershipError) -> (ErrorKind, Retry) {
    use MembershipError as M;
    match rejected {
        M::InvalidUrls => (ErrorKind::InvalidArgument, Retry::Never),
        M::IdExists | M::PeerUrlExists => (ErrorKind::AlreadyExists, Retry::Never),
        M::NotFound => (ErrorKind::NotFound, Retry::Never),
        M::NotLearner | M::TooManyLearners => (ErrorKind::FailedPrecondition, Retry::Never),
        M::LearnerNotReady | M::NotEnoughStarted | M::Unhealthy | M::Busy => {
            (ErrorKind::MemberNotReady, Retry::Safe)
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_write_in_flight_has_an_unknown_outcome() {
        use service::Error as E;
        let (safe, unknown, never) = (Retry::Safe, Retry::OutcomeUnknown, Retry::Never);
        for (error, read, write) in [
            (E::NoLeader, safe, safe),
            (E::TooManyRequests, safe, safe),
            (E::RemoteSiteLost, safe, safe),
            (MembershipError::LearnerNotReady.into(), safe, safe),
            (E::Timeout, safe, unknown),
            (E::LeaderLost, safe, unknown),
            (E::Stopped, never, unknown),
            (E::RemoteSiteUnconfirmed { revision: 7 }, never, never),
            (E::TooLarge, never, never),
            (Rejected::NoSpace.into(), never, never),
        ] {
            assert_eq!(Operation::Read("get").failed(&error).retry(), read, "{error}");
            assert_eq!(Operation::Write("put").failed(&error).retry(), write, "{error}");
        }
    }

    #[test]
    fn message_names_the_operation_and_an_unknown_outcome() {
        assert_eq!(
            Operation::Write("put").failed(&service::Error::Timeout).to_string(),
            "put: etcdserver: request timed out; the change may have been applied"
        );
    }
}
