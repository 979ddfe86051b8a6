//! The peer transport interface, which the `tripod` crate implements.

use std::{fmt::Debug, io, sync::Arc};

use futures_util::future::BoxFuture;
use tokio::io::{AsyncRead, AsyncWrite};

/// A byte stream to or from a peer: plain TCP, TLS, or memory in tests.
pub trait PeerStream: AsyncRead + AsyncWrite + Send + Sync + Unpin + 'static {}

impl<T: AsyncRead + AsyncWrite + Send + Sync + Unpin + 'static> PeerStream for T {}

/// A peer's verified credentials, normally a TLS certificate.
pub trait PeerCertificate: Debug + Send + Sync + 'static {
    /// Returns whether the certificate is valid for `host`, a DNS name or IP address.
    fn is_valid_for(&self, host: &str) -> bool;
}

/// The transport-level identity of an inbound peer.
#[derive(Clone, Debug, Default)]
pub struct PeerIdentity {
    /// Address, for logs.
    pub address: String,
    /// The verified certificate, which must match a peer URL host of the member that the peer
    /// claims to be. Without one, the claim is trusted.
    pub certificate: Option<Arc<dyn PeerCertificate>>,
}

/// The traffic class of a connection. Separate connections keep bulk data from delaying votes.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
#[non_exhaustive]
pub enum Lane {
    /// Log entries.
    Append,
    /// Votes, heartbeats, read index, small calls.
    Control,
    /// Proposals forwarded to the leader.
    Forward,
    /// Snapshots pushed by the leader.
    Snapshot,
    /// Cluster information for a joining member.
    Info,
    /// Snapshots pulled by a member that lost its state or is far from the leader.
    FetchSnapshot,
}

impl Lane {
    pub(crate) fn to_byte(self) -> u8 {
        match self {
            Self::Append => 0,
            Self::Control => 1,
            Self::Forward => 2,
            Self::Snapshot => 3,
            Self::Info => 4,
            Self::FetchSnapshot => 5,
        }
    }

    pub(crate) fn from_byte(byte: u8) -> Option<Self> {
        [
            Self::Append,
            Self::Control,
            Self::Forward,
            Self::Snapshot,
            Self::Info,
            Self::FetchSnapshot,
        ]
        .get(usize::from(byte))
        .copied()
    }
}

/// Opens streams to peers. Called on the consensus thread, inside its tokio runtime.
pub trait PeerTransport: Debug + Send + Sync + 'static {
    /// Connects to one of `urls`, trying them in order. The caller enforces the timeout.
    fn connect<'a>(
        &'a self,
        urls: &'a [String],
        lane: Lane,
    ) -> BoxFuture<'a, io::Result<Box<dyn PeerStream>>>;

    /// Returns a number that changes when certificates do. Connections that carry forwarded writes
    /// are then replaced, before a peer has a reason to close them. Called for every request.
    fn credentials_generation(&self) -> u64 {
        0
    }
}
