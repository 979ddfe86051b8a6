//! The seam to the root crate: how a byte stream to a peer comes about.

use std::{fmt::Debug, io, sync::Arc};

use futures_util::future::BoxFuture;
use tokio::io::{AsyncRead, AsyncWrite};

/// A byte stream to or from a peer: plain TCP, TLS, or memory in tests.
pub trait PeerStream: AsyncRead + AsyncWrite + Send + Sync + Unpin + 'static {}

impl<T: AsyncRead + AsyncWrite + Send + Sync + Unpin + 'static> PeerStream for T {}

/// What a peer proved about itself, a verified certificate most likely.
pub trait PeerCertificate: Debug + Send + Sync + 'static {
    /// It proved to be this host: a name, or an address.
    fn is_valid_for(&self, host: &str) -> bool;
}

/// What the transport knows about the other end, before any frame.
#[derive(Clone, Debug, Default)]
pub struct PeerIdentity {
    /// Address, for logs.
    pub address: String,
    /// What it proved. With a proof the peer must own the host of one of the peer URLs of the
    /// member it says it is; without one it is believed.
    pub certificate: Option<Arc<dyn PeerCertificate>>,
}

/// What a connection is for, so that bulk never delays votes.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
#[non_exhaustive]
pub enum Lane {
    /// Log entries.
    Append,
    /// Votes, heartbeats, read index, small calls.
    Control,
    /// Proposals on their way to the leader.
    Forward,
    /// Whole states.
    Snapshot,
    /// What the cluster looks like, for a member that has yet to join it.
    Info,
    /// The applied state, for a member that has lost its own or is far from the leader.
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
    /// Connects to one of `urls`, tried in order. The caller puts a deadline around it.
    fn connect<'a>(
        &'a self,
        urls: &'a [String],
        lane: Lane,
    ) -> BoxFuture<'a, io::Result<Box<dyn PeerStream>>>;
}
