//! The error of starting, awaiting and stopping an embedded member.

use std::{error::Error, fmt, sync::Arc};

use tripod_raft::Failure;

use crate::server::StartError;

/// The reason that a member did not start, is not ready, or has stopped.
///
/// Branch on [`MemberError::kind`]. The message says what to do, and may change.
///
/// # Examples
/// ```
/// # #[tokio::main] async fn main() {
/// use tripod::{MemberErrorKind, Tripod};
///
/// // Neither `data_dir` nor `in_memory`.
/// let error = Tripod::builder().start().await.unwrap_err();
/// assert_eq!(error.kind(), MemberErrorKind::InvalidConfig);
/// # }
/// ```
#[derive(Clone, Debug)]
pub struct MemberError {
    kind: MemberErrorKind,
    cause: Arc<dyn Error + Send + Sync>,
}

/// The cause of a [`MemberError`].
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
#[non_exhaustive]
pub enum MemberErrorKind {
    /// The member is running, but did not become ready in time. Waiting again is safe.
    NotReady,
    /// A setting is missing, invalid, or needs a Cargo feature that is disabled.
    InvalidConfig,
    /// A file, a directory or a port cannot be used.
    Io,
    /// A certificate or a key cannot be used.
    Tls,
    /// The cluster does not accept this member.
    Join,
    /// The data directory is corrupt, or is not this member's.
    InvalidData,
    /// The member has committed writes that its cluster has lost. It keeps them, and does not start.
    Diverged,
    /// A promotion has fenced the data directory, and the member was started without its manifest.
    Fenced,
    /// The member was removed from its cluster. Its data can no longer be used.
    Removed,
    /// Any other fault, such as a disk error while serving.
    Other,
}

impl MemberError {
    pub(super) fn new(
        kind: MemberErrorKind,
        cause: impl Into<Box<dyn Error + Send + Sync>>,
    ) -> Self {
        Self { kind, cause: cause.into().into() }
    }

    pub(super) fn from_start(error: StartError) -> Self {
        use MemberErrorKind as Kind;
        use StartError as E;
        use tripod_raft::Error as Raft;
        let kind = match &error {
            _ if error.is_removed() => Kind::Removed,
            E::Failed(Failure::Diverged(_)) | E::Raft(Raft::Diverged(_)) => Kind::Diverged,
            E::Config(_) | E::Unsupported(_) | E::Raft(Raft::Config(_)) => Kind::InvalidConfig,
            E::Storage(error) | E::Raft(Raft::Storage(error)) if error.is_corruption() => {
                Kind::InvalidData
            }
            E::Io { .. } | E::Listen { .. } | E::Frontend(_) | E::Storage(_) => Kind::Io,
            E::Raft(Raft::Io { .. } | Raft::Storage(_)) => Kind::Io,
            E::Tls(_) | E::TokenKeys(_) => Kind::Tls,
            E::Join(_) => Kind::Join,
            #[cfg(feature = "dns-discovery")]
            E::Discovery(_) => Kind::Join,
            E::LogMoved { .. }
            | E::OtherMember { .. }
            | E::EtcdDataDir { .. }
            | E::CorruptIdentity { .. }
            | E::CorruptStore { .. }
            | E::Corrupt(_)
            | E::Raft(Raft::CorruptState(_) | Raft::LostLog(_) | Raft::NewerFormat { .. }) => {
                Kind::InvalidData
            }
            E::Fenced { .. } => Kind::Fenced,
            #[cfg(feature = "kubernetes")]
            E::Kubernetes { .. } => Kind::Other,
            E::Raft(_) | E::Stopped | E::Failed(_) => Kind::Other,
        };
        Self::new(kind, error)
    }

    /// Returns the cause.
    #[must_use]
    pub fn kind(&self) -> MemberErrorKind {
        self.kind
    }
}

impl fmt::Display for MemberError {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.cause.fmt(f)
    }
}

impl Error for MemberError {
    fn source(&self) -> Option<&(dyn Error + 'static)> {
        self.cause.source()
    }
}
