//! Replaces a corrupt state with a peer's snapshot before Raft starts.
//!
//! Invariants:
//! - the log and vote are preserved, because they record this member's promises;
//! - the snapshot reaches at least the log's purge point, so there is no gap;
//! - log entries that the snapshot covers are purged, and later entries that conflict with it are
//!   truncated because they were never committed;
//! - after a crash at any point, the member is either repaired or restarts the repair.
//!
//! Any peer can serve the snapshot, because applied entries are always committed.

use std::{collections::BTreeMap, io, sync::Arc, time::Duration};

use tokio::time::{Instant, sleep, timeout};
use tripod_storage::snapshot::Header;

use crate::{
    Config, Error,
    apply::{
        applied::AppliedState,
        snapshot::{Received, SnapshotDir},
    },
    fatal::Fatal,
    log::log_store::{DurableIndex, LogStore},
    peer::{
        info::handshake,
        server::snapshots::download_snapshot,
        transport::{Lane, PeerTransport},
        wire::{FrameReader, Hello},
    },
    types::{LogId, NodeId, Peer},
    versions::VersionRange,
};

/// How long to keep trying peers.
const FETCH_TIMEOUT: Duration = Duration::from_secs(600);
/// Delay before retrying after all peers have failed.
const RETRY_BACKOFF: Duration = Duration::from_secs(1);
/// Timeout for connecting, including the handshake.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(3);

/// Fetches a snapshot from a peer and stages it for installation at the next start. Blocks.
///
/// Call this while the member is stopped, then start it with an empty engine. `initial_members` is
/// used if the log has no membership.
///
/// # Errors
/// Returns [`Error::NoPeers`] if there is no peer to fetch from. Also fails, without changing
/// anything, if the log is unreadable or no peer responds within ten minutes.
pub fn fetch_snapshot(
    config: &Config,
    initial_members: &BTreeMap<NodeId, Peer>,
    transport: Arc<dyn PeerTransport>,
) -> Result<(), Error> {
    // Errors are returned to the caller; there is no running member to stop.
    let fatal = Fatal::new(Arc::new(|_| {}));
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
        .map_err(|source| Error::Io { action: "create a runtime".into(), source })?;
    let snapshots = SnapshotDir::open(config)?;
    let fetcher = Fetcher { config, peers, transport, snapshots, purged: log.purged() };
    let (received, applied) = runtime.block_on(fetcher.run())?;
    // Commit the snapshot before purging the entries that it replaces.
    received.commit()?;
    log.purge_to_applied(applied)?;
    log.close();
    Ok(())
}

/// Reads the cluster and member IDs from the log, for a member that has lost its identity. Blocks.
///
/// # Errors
/// Fails if the log cannot be read.
pub fn log_owner(config: &Config) -> Result<Option<(u64, NodeId)>, Error> {
    let fatal = Fatal::new(Arc::new(|_| {}));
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
    /// The log's purge point.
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
                        tracing::warn!(member = id, %error, "failed to fetch snapshot from peer");
                    }
                }
            }
            if Instant::now() >= deadline {
                let message = "the local state is corrupt and no peer provided a snapshot: start the \
                 other members first";
                return Err(Error::Bootstrap(message.into()));
            }
            sleep(RETRY_BACKOFF).await;
        }
    }

    async fn fetch(&self, id: NodeId, peer: &Peer) -> io::Result<(Received, LogId)> {
        let lane = Lane::FetchSnapshot;
        let hello = Hello {
            versions: VersionRange::up_to(self.config.format_version_max),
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
            let message = format!(
                "peer has only applied up to {applied}, which is before the local log's \
                 purge point"
            );
            return Err(io::Error::other(message));
        }
        tracing::info!(member = id, %applied, "fetched snapshot from peer");
        Ok((received, applied))
    }
}

/// Returns the last log ID that a snapshot covers.
fn last_applied(header: &Header) -> io::Result<LogId> {
    let applied =
        AppliedState::from_last_applied(header.last_applied.as_ref()).map_err(io::Error::other)?;
    applied.log_id.ok_or_else(|| io::Error::other("peer has not applied any entries yet"))
}
