//! Why a migration has stopped.

use std::{io, path::PathBuf};

use tokio::{task::JoinError, time::error::Elapsed};
use tripod_proto::etcdserverpb::HashKvResponse;
use tripod_storage::{Rejected, Revision, bbolt, etcd::ImportError};

use crate::{
    centers::protocol::RequestError,
    operations::remote::error::{self as remote, ErrorKind},
};

pub(super) type Result<T, E = Error> = std::result::Result<T, E>;

/// A failed migration. Running it again is always safe.
#[derive(Debug, thiserror::Error)]
pub enum Error {
    /// `source` has happened in a `context` that tells the operator more.
    #[error("{context}")]
    In { context: Context, source: Box<Error> },
    #[error(transparent)]
    Request(#[from] remote::Error),
    #[error("{endpoint}: {error}")]
    Http { endpoint: String, error: RequestError },
    #[error(transparent)]
    Timeout(#[from] Elapsed),
    #[error(transparent)]
    Io(#[from] io::Error),
    #[error(transparent)]
    Task(#[from] JoinError),
    #[error(transparent)]
    File(#[from] bbolt::Error),
    #[error(transparent)]
    Snapshot(#[from] ImportError),
    #[error(transparent)]
    Rejected(#[from] Rejected),

    #[error("--from names members of several clusters; list those of one")]
    SeveralSources,
    #[error(
        "--from and --endpoints name the same cluster, or two with the same ID; check both, or \
         create the new cluster with another --initial-cluster-token"
    )]
    SameCluster,
    #[error(
        "the new cluster has the data of etcd cluster {copied:x}, but --from names {named:x}; check \
         --from, or start another cluster"
    )]
    OtherSource { copied: u64, named: u64 },
    #[error("etcd has the alarm CORRUPT; resolve it, and run this again")]
    SourceCorrupt,
    #[error(
        "etcd serves v2 keys, which are not copied, and of which it lists only some; move them \
         yourself from /v2/keys/?recursive=true after the cutover, and run this with --without-v2"
    )]
    V2Keys,
    #[error("revision {0} exceeds 256 MiB; compact etcd, and run this again")]
    RevisionTooLarge(Revision),
    #[error(
        "etcd is at revision {latest}, but was at {copied} earlier, so it has been restored; \
         migrate to a new cluster"
    )]
    SourceRestored { latest: Revision, copied: Revision },

    #[error("it has exceeded --pause-timeout")]
    PauseTooLong,
    #[error("received {0}")]
    Interrupted(&'static str),
    #[error("etcd still accepts writes; do not change its alarms during a cutover")]
    NotStopped,
    #[error(
        "the data differs: etcd has hash {} at compact revision {}, and the new cluster {hash} at \
         {compact_revision}; compare etcd's members with 'etcdctl endpoint hashkv --cluster', and \
         migrate to a new cluster",
        etcd.hash,
        etcd.compact_revision
    )]
    DataDiffers { etcd: Box<HashKvResponse>, hash: u32, compact_revision: Revision },
    #[error("nothing has changed, and etcd accepts writes again")]
    Undone,
    #[error(
        "etcd accepts writes again, but its writes may still be stopped by a request that it has \
         not answered; run 'tripod migrate cancel' in that case"
    )]
    UndoneUnanswered,
    #[error("it has a CORRUPT alarm of another cutover, or of its own; see 'etcdctl alarm list'")]
    OtherAlarm,

    #[error("no migration to this cluster has begun; check --endpoints")]
    NotBegun,
    #[error(
        "the cutover happened at revision {0}, so it cannot be canceled; to go back, stop the \
         clients' writes, run 'tripod snapshot save', and restore that file on each member of etcd"
    )]
    AlreadyOpen(Revision),
    #[error(
        "writes have reached etcd after the cutover, in revisions {first} to {last}, and the new \
         cluster lacks them; list them with 'etcdctl watch --prefix \"\" --rev {first}', and stop etcd"
    )]
    LateWrites { first: Revision, last: Revision },
    #[error("etcd's alarms have changed after the cutover, so it accepts writes; stop etcd")]
    AlarmsChanged,
    #[error(
        "etcd's users or roles have changed after the cutover; repeat that change in the new \
         cluster, and stop etcd"
    )]
    UsersChanged,
}

/// What has failed, or what follows from a failure.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum Context {
    #[error(
        "cannot use the new cluster; check that --endpoints or ETCDCTL_ENDPOINTS names Tripod, and \
         that --user or --cert is its root user"
    )]
    CheckTarget,
    #[error(
        "cannot read from etcd; check --from, the certificates, and that --user is its root user"
    )]
    CheckSource,
    #[error("cannot write to {}; choose another --temp-dir", .0.display())]
    CheckTempDir(PathBuf),
    #[error("cannot ask etcd for v2 keys, which are not copied; if it has none, add --without-v2")]
    CheckV2,
    #[error("authentication has changed; run this again with --user or --from-user")]
    LoginChanged,
    #[error("failed to connect to etcd")]
    Connect,
    #[error("a request to etcd failed")]
    CallSource,
    #[error("etcd has refused to watch all keys")]
    StartWatch,
    #[error("the watch of etcd has failed")]
    Watch,
    #[error("failed to save a snapshot in {}; choose another --temp-dir", .0.display())]
    SaveSnapshot(PathBuf),
    #[error("failed to read etcd's snapshot")]
    ReadSnapshot,
    #[error("nothing was copied")]
    NothingCopied,
    #[error("failed to hash etcd")]
    HashSource,
    #[error("failed to hash the new cluster")]
    HashTarget,
    #[error("failed to list the new cluster's keys")]
    ListTarget,
    #[error("failed to write to the new cluster")]
    WriteTarget,
    #[error(
        "the new cluster is full; raise its --quota-backend-bytes, run 'tripod ctl alarm disarm' \
         there, and run this again"
    )]
    TargetFull,
    #[error(
        "etcd's writes stay stopped, because the new cluster may have opened; run this again when \
         it responds, or stop all its members for good and run 'etcdctl alarm disarm'"
    )]
    StaysStopped,
    #[error(
        "etcd's writes may still be stopped; once the cause is gone, run 'tripod migrate cancel'"
    )]
    MayBeStopped,
}

impl Error {
    /// Returns the failed request that has caused it, if one has.
    pub(super) fn request(&self) -> Option<&remote::Error> {
        match self {
            Self::In { source, .. } => source.request(),
            Self::Request(error) => Some(error),
            _ => None,
        }
    }
}

/// Returns an error after which the migration connects again.
pub(super) fn transient(message: impl Into<String>) -> Error {
    remote::Error::new(ErrorKind::Unavailable, message).into()
}

/// Adds a [`Context`] to an error.
pub(super) trait WithContext<T> {
    fn context(self, context: Context) -> Result<T>;
}

impl<T, E: Into<Error>> WithContext<T> for Result<T, E> {
    fn context(self, context: Context) -> Result<T> {
        self.map_err(|error| Error::In { context, source: Box::new(error.into()) })
    }
}
