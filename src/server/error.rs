//! Why a member does not start, and what to do about it.

use std::{io, path::PathBuf};

use super::{corruption::Mismatch, join::JoinError};
use crate::{
    auth::KeyError,
    config::{ConfigError, discovery},
    net::{frontend, tls},
};

/// Why a member does not start.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum StartError {
    /// The configuration cannot work.
    #[error(transparent)]
    Config(#[from] ConfigError),
    /// A directory or file of the member cannot be used.
    #[error("cannot {action}; check path and permissions")]
    Io {
        /// What was attempted, with the path.
        action: String,
        /// The system's reason.
        #[source]
        source: io::Error,
    },
    /// A URL cannot be listened on.
    #[error("cannot listen on {url} for peers; is another member running there?")]
    Listen {
        /// The URL.
        url: String,
        /// The system's reason.
        #[source]
        source: io::Error,
    },
    /// DNS does not tell who the members are.
    #[error(transparent)]
    Discovery(#[from] discovery::Error),
    /// There is no place for this member in the cluster.
    #[error(transparent)]
    Join(#[from] JoinError),
    /// The log is not where the flag says.
    #[error(
        "this member's log lies in {}, and {} is empty: move the directory there, or \
         start with the --wal-dir that the member had",
        old.display(),
        new.display()
    )]
    LogMoved {
        /// Where it was.
        old: PathBuf,
        /// Where it should be.
        new: PathBuf,
    },
    /// The data directory is the real etcd's.
    #[error(
        "{} holds data of etcd, which only etcd reads: start etcd on it and run 'etcdctl snapshot \
         save FILE', then 'tripod snapshot restore FILE --data-dir' with a new directory",
        dir.display()
    )]
    EtcdDataDir {
        /// The directory.
        dir: PathBuf,
    },
    /// The file that says who this member is cannot be understood.
    #[error(
        "{} is damaged ({detail}): restore this file from a copy, or remove the member from its \
         cluster and add it again with an empty directory",
        path.display()
    )]
    CorruptIdentity {
        /// The file.
        path: PathBuf,
        /// What is wrong with it.
        detail: String,
    },
    /// The data directory uses a storage format that was never released.
    #[error(
        "{} uses an unsupported pre-release storage format: save a snapshot with the build that \
         wrote it, then run 'tripod snapshot restore' with a new data directory",
        path.display()
    )]
    PreReleaseFormat {
        /// The file or directory that identifies the format.
        path: PathBuf,
    },
    /// The store is damaged, and there is no other member to have its state from.
    #[error(
        "{detail}. This member is alone, so no other one can give its state back: restore a backup \
         into a new directory with 'tripod snapshot restore FILE --data-dir DIR'"
    )]
    CorruptStore {
        /// What is wrong, with file and offset where they are known.
        detail: String,
    },
    /// The members' data differ.
    #[error(transparent)]
    Corrupt(#[from] Mismatch),
    /// Something that this version does not do.
    #[error("{0}")]
    Unsupported(&'static str),
    /// Certificates cannot be used.
    #[error(transparent)]
    Tls(#[from] tls::Error),
    /// Storage failed.
    #[error(transparent)]
    Storage(#[from] tripod_storage::Error),
    /// Consensus did not start.
    #[error(transparent)]
    Raft(#[from] tripod_raft::Error),
    /// The keys of auth tokens cannot be used.
    #[error(transparent)]
    TokenKeys(#[from] KeyError),
    /// The client port did not start.
    #[error(transparent)]
    Frontend(#[from] frontend::Error),
    /// It was stopped, or failed, before it served.
    #[error("the member stopped before it served")]
    Stopped,
    /// It found out that it must not run.
    #[error("{0}")]
    Failed(String),
}
