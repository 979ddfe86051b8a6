//! A state from a peer for a member whose own is damaged, before consensus starts.
//!
//! Invariants:
//! - log and vote stay, as this member has promised things in them;
//! - the state reaches at least as far as the log was cut, so that the log goes on behind it;
//! - entries of the log that the state covers go, and with them all that follow another entry than the
//!   one applied: such a branch was never committed;
//! - a crash at any point leaves a member that repairs itself again, or one that is repaired.
//!
//! Any member gives its state, leading or not: what is applied is committed.

use std::{collections::BTreeMap, io, sync::Arc, time::Duration};

use tokio::time::{Instant, sleep, timeout};
use tripod_storage::snapshot::Header;

use crate::{
    Config, Error,
    applied::AppliedState,
    fatal::Fatal,
    info::handshake,
    log_store::{DurableIndex, LogStore},
    server::snapshots::download_snapshot,
    snapshot::{Received, SnapshotDir},
    transport::{Lane, PeerTransport},
    types::{LogId, NodeId, Peer},
    wire::{FrameReader, Hello, WIRE_VERSION},
};

/// How long peers are asked before the member gives up.
const FETCH_TIMEOUT: Duration = Duration::from_secs(600);
/// Pause after nobody could help.
const RETRY_BACKOFF: Duration = Duration::from_secs(1);
/// Longest time to connect and greet.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(3);

/// Fetches the state of another member and leaves it where the next start installs it. Call it while the
/// member does not run; then begin an empty engine and start. `founders` are asked where the log does not
/// know the members. Blocks.
///
/// # Errors
/// [`Error::Alone`] where nobody else could have the state. [`Error`] where the log cannot be read or
/// nobody answers for ten minutes; nothing was changed then.
pub fn fetch_snapshot(
    config: &Config,
    initial_members: &BTreeMap<NodeId, Peer>,
    transport: Arc<dyn PeerTransport>,
) -> Result<(), Error> {
    // Failures come back to the caller; there is no member to be stopped.
    let fatal = Fatal::new(Arc::new(|_: &str| {}));
    let log = LogStore::open(config, DurableIndex::default(), fatal)?;
    log.claim(config.cluster_id, config.node_id)?;
    let mut peers = log.known_members()?;
    if peers.is_empty() {
        peers.clone_from(initial_members);
    }
    peers.remove(&config.node_id);
    if peers.is_empty() || log.is_pristine() {
        return Err(Error::NoPeers);
    }
    let runtime = tokio::runtime::Builder::new_current_thread()
        .enable_all()
        .build()
        .map_err(|source| Error::Io { action: "make a runtime".into(), source })?;
    let snapshots = SnapshotDir::open(config)?;
    let fetcher = Fetcher { config, peers, transport, snapshots, purged: log.purged() };
    let (received, applied) = runtime.block_on(fetcher.run())?;
    // First what replaces the log's entries, then they go.
    received.commit()?;
    log.purge_to_applied(applied)?;
    log.close();
    Ok(())
}

/// Cluster and member that the log where `config` has it belongs to, for a member that has lost its identity.
/// Blocks: reads the log.
///
/// # Errors
/// [`Error`]: the log cannot be read.
pub fn log_owner(config: &Config) -> Result<Option<(u64, NodeId)>, Error> {
    let fatal = Fatal::new(Arc::new(|_: &str| {}));
    let log = LogStore::open(config, DurableIndex::default(), fatal)?;
    let owner = log.owner();
    log.close();
    Ok(owner)
}

struct Fetcher<'a> {
    config: &'a Config,
    peers: BTreeMap<NodeId, Peer>,
    transport: Arc<dyn PeerTransport>,
    snapshots: SnapshotDir,
    /// What the log was cut behind.
    purged: Option<LogId>,
}

impl Fetcher<'_> {
    async fn run(&self) -> Result<(Received, LogId), Error> {
        let deadline = Instant::now() + FETCH_TIMEOUT;
        loop {
            for (&id, peer) in &self.peers {
                match self.fetch(id, peer).await {
                    Ok(snapshot) => return Ok(snapshot),
                    Err(error) => {
                        tracing::warn!(member = id, %error, "cannot have the state of this member");
                    }
                }
            }
            if Instant::now() >= deadline {
                let message = "this member's state is damaged, and no other member gives its own: \
                            start the others first";
                return Err(Error::Bootstrap(message.into()));
            }
            sleep(RETRY_BACKOFF).await;
        }
    }

    async fn fetch(&self, id: NodeId, peer: &Peer) -> io::Result<(Received, LogId)> {
        let lane = Lane::FetchSnapshot;
        let hello = Hello {
            version: WIRE_VERSION,
            lane,
            cluster_id: self.config.cluster_id,
            from: self.config.node_id,
            to: id,
        };
        let connected = timeout(CONNECT_TIMEOUT, async {
            let mut stream = self.transport.connect(&peer.peer_urls, lane).await?;
            handshake(&mut stream, &hello).await?;
            io::Result::Ok(stream)
        });
        let mut frames = FrameReader::new(connected.await??);
        let (received, header) = download_snapshot(&self.snapshots, &mut frames).await?;
        let applied = last_applied(&header)?;
        if self.purged.is_some_and(|purged| applied.index < purged.index) {
            let message =
                format!("it has applied {applied} only, and the log here was cut behind that");
            return Err(io::Error::other(message));
        }
        tracing::info!(member = id, %applied, "received the state of this member");
        Ok((received, applied))
    }
}

/// The last log id that a state covers.
fn last_applied(header: &Header) -> io::Result<LogId> {
    let applied =
        AppliedState::from_mark(header.last_applied.as_ref()).map_err(io::Error::other)?;
    applied.log_id.ok_or_else(|| io::Error::other("it has applied nothing yet"))
}
