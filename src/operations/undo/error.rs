//! Why keys cannot be compared or returned.

use std::{io, path::PathBuf};

use tripod_storage::{LeaseId, Revision, bbolt, etcd::ImportError};

use super::kubernetes::PlanError;
use crate::operations::remote::error as remote;

pub(super) type Result<T, E = Error> = std::result::Result<T, E>;

/// A failed comparison or undo.
#[derive(Debug, thiserror::Error)]
pub enum Error {
    #[error("cannot read from the cluster")]
    ReadCluster(#[source] remote::Error),
    #[error("cannot read revision {0}")]
    ReadRevision(Revision, #[source] remote::Error),
    #[error("cannot read lease {0:x}")]
    ReadLease(LeaseId, #[source] remote::Error),
    #[error("cannot check a key")]
    ReadKey(#[source] remote::Error),
    #[error("revision {revision} has been compacted; {advice}")]
    Compacted { revision: Revision, advice: &'static str },
    #[error("cannot open {}", .0.display())]
    OpenBackup(PathBuf, #[source] io::Error),
    #[error("cannot read the checksum of the backup")]
    ReadChecksum(#[source] io::Error),
    #[error(transparent)]
    File(#[from] bbolt::Error),
    #[error(transparent)]
    Snapshot(#[from] ImportError),
    #[error(transparent)]
    Plan(#[from] PlanError),
    /// The reason that the caller has given for its lack of allocation keys.
    #[error("{0}")]
    Unsupported(String),
    #[error(
        "--apply {0} is from a preview with another cluster, prefix, namespace, revision, backup \
         or flags, so nothing was written; run the command that it printed, or preview again"
    )]
    OtherPreview(String),
    /// The callback for progress has failed.
    #[error(transparent)]
    Report(#[from] io::Error),
    #[error(transparent)]
    Write(remote::Error),
    #[error("a key changed during the run")]
    KeyChanged,
    #[error("a lease ended during the run")]
    LeaseEnded,
}
