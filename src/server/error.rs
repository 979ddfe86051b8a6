//! Startup errors.

use std::{io, path::PathBuf};

use tripod_net::{frontend, tls};
use tripod_raft::Failure;

use super::{corruption::Mismatch, join::JoinError};
use crate::{auth::KeyError, config::ConfigError};

/// The reason a member failed to start.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum StartError {
    /// The configuration is invalid.
    #[error(transparent)]
    Config(#[from] ConfigError),
    /// A directory or file of the member cannot be used.
    #[error("cannot {action}; check path and permissions")]
    Io {
        /// The operation that failed, including the path.
        action: String,
        /// The underlying error.
        #[source]
        source: io::Error,
    },
    /// A setting of the Kubernetes API is unusable, or its control plane cannot start.
    #[error("cannot {action}: {reason}")]
    #[cfg(feature = "kubernetes")]
    Kubernetes {
        /// The operation that failed.
        action: String,
        /// The cause.
        reason: String,
    },
    /// A peer listener could not be bound.
    #[error("cannot listen on {url} for peers; is another member running there?")]
    Listen {
        /// The URL.
        url: String,
        /// The underlying error.
        #[source]
        source: io::Error,
    },
    /// DNS discovery failed.
    #[error(transparent)]
    #[cfg(feature = "dns-discovery")]
    Discovery(#[from] crate::config::discovery::Error),
    /// The member cannot join or bootstrap the cluster.
    #[error(transparent)]
    Join(#[from] JoinError),
    /// The log is not in the configured directory.
    #[error(
        "this member's log is in {}, but {} is empty: move the log there, or start with \
         the previous --wal-dir",
        old.display(),
        new.display()
    )]
    LogMoved {
        /// The previous log directory.
        old: PathBuf,
        /// The configured log directory.
        new: PathBuf,
    },
    /// The data directory belongs to etcd.
    #[error(
        "{} is an etcd data directory, which Tripod cannot read: start etcd on it and run \
         'etcdctl snapshot save FILE', then 'tripod snapshot restore FILE --data-dir' with \
         a new directory",
        dir.display()
    )]
    EtcdDataDir {
        /// The directory.
        dir: PathBuf,
    },
    /// The member's identity file is invalid.
    #[error(
        "{} is corrupt ({detail}): restore this file from a copy, or remove the member \
         from its cluster and add it again with an empty directory",
        path.display()
    )]
    CorruptIdentity {
        /// The file.
        path: PathBuf,
        /// A description of the problem.
        detail: String,
    },
    /// The data directory is a copy of another member's.
    #[error(
        "{} holds the data of member {name} at {peer_urls}: move it aside, and replace this member \
         as one that has lost its disk. To rename and move a member, restart it once for each",
        dir.display()
    )]
    OtherMember {
        /// The data directory.
        dir: PathBuf,
        /// The name of the member that last used it.
        name: String,
        /// That member's peer URLs.
        peer_urls: String,
    },
    /// The store or the log is corrupt, and there is no peer to fetch a snapshot from.
    #[error(
        "{detail}. This member has no peers to recover from: restore a backup into a new \
         directory with 'tripod snapshot restore FILE --data-dir DIR'"
    )]
    CorruptStore {
        /// A description of the corruption, with the file and offset if known.
        detail: String,
    },
    /// This member's data is inconsistent with a peer's.
    #[error(transparent)]
    Corrupt(#[from] Mismatch),
    /// A promotion has superseded this member's data.
    #[error(
        "this member is fenced by the promotion to epoch {epoch}: start it with its rendered \
         configuration and run 'tripod center failback'"
    )]
    Fenced {
        /// The newer epoch.
        epoch: u64,
    },
    /// The requested feature is not supported.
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
    /// The member stopped or failed during startup.
    #[error("the member stopped during startup")]
    Stopped,
    /// The member stopped itself.
    #[error(transparent)]
    Failed(#[from] Failure),
}

impl StartError {
    pub(crate) fn fault(message: impl Into<String>) -> Self {
        Self::Failed(Failure::Fault(message.into()))
    }

    /// Returns whether the member was removed from its cluster, which is not a fault.
    #[must_use]
    pub fn is_removed(&self) -> bool {
        matches!(self, Self::Failed(Failure::Removed) | Self::Raft(tripod_raft::Error::Removed))
    }
}
