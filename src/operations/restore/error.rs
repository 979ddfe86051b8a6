//! Why a restore was refused or has failed.

use std::{io, num::ParseIntError, path::PathBuf, time::SystemTimeError};

use tripod_storage::{bbolt, etcd::ImportError};

use crate::{
    config::ClusterError,
    encryption::{KeyFileError, KeyId},
    server::restore::RestoreError,
};

pub(super) type Result<T, E = Error> = std::result::Result<T, E>;

/// A failed restore. Only after [`Error::Incomplete`] has a member's data changed.
#[derive(Debug, thiserror::Error)]
pub enum Error {
    #[error("the restore failed, and no member was changed")]
    Build(#[source] Box<Error>),
    #[error("cannot replace the members' data; start no member, and restore again")]
    Incomplete(#[source] Box<Error>),

    #[error("another restore is running in this directory")]
    Locked,
    #[error(
        "a change of the members in {} has not finished; run 'tripod center render' with the \
         manifest to restore",
        .0.display()
    )]
    UnfinishedChange(PathBuf),
    #[error("member {0} is running; stop all members first")]
    Running(String),
    #[error("{} exists; add --move-aside to keep it under another name and restore", .0.display())]
    DataExists(PathBuf),
    #[error("cannot keep the cluster ID: etcd or an earlier release wrote the backup without it")]
    NoClusterId,
    #[error(
        "the backup is encrypted with key {id}, but the manifest turns 'encryption' off; turn it \
         on, put that key in {}, and run 'tripod center render' again",
        keys.display()
    )]
    EncryptionOff { id: KeyId, keys: PathBuf },
    /// The `copy` that a member has of the deployment's `keys` lacks one.
    #[error(
        "the backup is encrypted with key {id}, which {} lacks, so the Kubernetes API would not \
         start; nothing was changed. Copy the key's line from {keys}.retired or from your copy of \
         the key file to the top of {keys}, run 'tripod center render' again, and restore again",
        copy.display(),
        keys = keys.display()
    )]
    MissingKey { id: KeyId, copy: PathBuf, keys: PathBuf },
    #[error("{} does not hold a revision; write the last one in use to it", .0.display())]
    InvalidRevision(PathBuf, #[source] ParseIntError),

    #[error("cannot open {}", .0.display())]
    Open(PathBuf, #[source] io::Error),
    #[error("failed to read {}", .0.display())]
    Read(PathBuf, #[source] io::Error),
    #[error("cannot remove {}", .0.display())]
    Remove(PathBuf, #[source] io::Error),
    #[error("cannot move {} to {}", from.display(), to.display())]
    Move { from: PathBuf, to: PathBuf, source: io::Error },
    #[error(transparent)]
    Io(#[from] io::Error),
    #[error(transparent)]
    Write(#[from] tripod_common::fs::Error),
    #[error(transparent)]
    Clock(#[from] SystemTimeError),
    #[error(transparent)]
    File(#[from] bbolt::Error),
    #[error(transparent)]
    Snapshot(#[from] ImportError),
    #[error(transparent)]
    Keys(#[from] KeyFileError),
    #[error(transparent)]
    Peers(#[from] ClusterError),
    #[error(transparent)]
    Member(#[from] RestoreError),
}
