//! Replaces a corrupt state or log with a peer's snapshot before Raft starts.
//!
//! Invariants for a corrupt state:
//! - the log and vote are preserved, because they record this member's promises;
//! - the snapshot reaches at least the log's purge point, so there is no gap;
//! - log entries that the snapshot covers are purged, and later entries that conflict with it are
//!   truncated because they were never committed;
//! - after a crash at any point, the member is either repaired or restarts the repair.
//!
//! Any peer can serve the snapshot, because applied entries are always committed. After disks have
//! gone back in time, a peer may have another history, which is rejected. If that peer leads a
//! quorum, this member is the one that has diverged.
//!
//! A lost log held acknowledgments and votes. The member therefore stays stopped until the others
//! have committed a new entry without it, and takes a snapshot that includes this barrier:
//! - every entry that was committed with its acknowledgment precedes the barrier;
//! - a candidate that got its vote in a later term cannot win. Its quorum would share a member with
//!   the barrier's, which would have rejected either the barrier or the candidate's older log.

use std::{collections::BTreeMap, io, sync::Arc, time::Duration};

use tokio::{
    io::AsyncWriteExt as _,
    time::{Instant, sleep, timeout},
};
use tripod_storage::{
    apply::StateMachine, codec, command::Command, engine::Engine, snapshot::Header,
};

use crate::{
    Config, Error,
    apply::snapshot::{Received, SnapshotDir},
    fatal::{Divergence, Fatal},
    log::{
        applied::AppliedState,
        landmarks::Landmarks,
        log_store::{DurableIndex, LogStore},
    },
    peer::{
        info::{ClusterInfo, handshake},
        server::snapshots::{download_snapshot, start_receiving},
    },
    platform::open_disk,
    transport::{Lane, PeerStream, PeerTransport},
    types::{Batch, LogId, NodeId, Peer, voters},
    versions::VersionRange,
    wire::{self, ForwardReply, FrameReader, Hello, kind},
};

/// How long to keep trying peers, before the caller gets to read the local files again.
const FETCH_TIMEOUT: Duration = Duration::from_secs(10);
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
/// anything, with [`Error::LostLog`] if the log is corrupt or empty too, or with
/// [`Error::NoSnapshot`] after ten seconds. Returns [`Error::Diverged`], as every later start does,
/// if the leader lacks entries that this member has committed.
pub fn fetch_snapshot(
    config: &Config,
    initial_members: &BTreeMap<NodeId, Peer>,
    transport: Arc<dyn PeerTransport>,
) -> Result<(), Error> {
    // Errors are returned to the caller; there is no running member to stop.
    let fatal = Fatal::new(Arc::new(|_| {}));
    let log = LogStore::open(config, DurableIndex::default(), fatal);
    let log = log.map_err(Error::from_log_error)?;
    if log.is_pristine() {
        return Err(Error::LostLog("the store is corrupt and the log is empty".into()));
    }
    log.claim(config.cluster_id, config.node_id)?;
    if let Some(divergence) = log.divergence() {
        return Err(Error::Diverged(divergence));
    }
    let mut peers = log.known_members()?;
    if peers.is_empty() {
        peers.clone_from(initial_members);
    }
    peers.remove(&config.node_id);
    if peers.is_empty() {
        return Err(Error::NoPeers);
    }
    let index_min = log.purged().map_or(0, |purged| purged.index);
    let snapshots = SnapshotDir::open(config)?;
    let fetcher = Fetcher { config, peers, transport, snapshots, log: Some(&log) };
    let Fetched { received, landmarks, applied } = fetcher.run(Some(index_min))?;
    log.forget_landmarks()?;
    // Commit the snapshot before purging the entries that it replaces.
    received.commit()?;
    log.set_landmarks(&landmarks)?;
    log.purge_to_applied(applied)?;
    log.close();
    Ok(())
}

/// Replaces a corrupt or lost log, and stages a snapshot for the next start. It needs a quorum of the
/// other voters. Blocks. The old files are kept, with the suffix `.corrupt`.
///
/// Call this while the member is stopped, then start it with an empty engine. It asks the members in
/// `engine` and `initial_members`, because the lost log may have had later changes of the membership.
///
/// # Errors
/// Fails, without changing anything, if they form no quorum in ten seconds: with [`Error::NoPeers`] if it knows
/// no other voter, with [`Error::LostLog`] if it knows only one, and otherwise with [`Error::NoSnapshot`].
pub fn replace_log(
    config: &Config,
    engine: Option<Arc<dyn Engine>>,
    initial_members: &BTreeMap<NodeId, Peer>,
    transport: Arc<dyn PeerTransport>,
) -> Result<(), Error> {
    let state = engine.and_then(|engine| StateMachine::open(engine, config.state.clone()).ok());
    let applied =
        state.and_then(|state| AppliedState::from_last_applied(state.last_applied()).ok());
    let (mut peers, voters) = match applied.filter(|applied| applied.log_id.is_some()) {
        Some(applied) => {
            let members = applied.membership.membership();
            (members.nodes().map(|(id, peer)| (*id, peer.clone())).collect(), voters(members))
        }
        None => (initial_members.clone(), initial_members.keys().copied().collect()),
    };
    for (id, peer) in initial_members {
        if peers.values().all(|known| known.peer_urls != peer.peer_urls) {
            peers.entry(*id).or_insert_with(|| peer.clone());
        }
    }
    peers.remove(&config.node_id);
    if peers.is_empty() {
        return Err(Error::NoPeers);
    }
    let snapshots = SnapshotDir::open(config)?;
    let fetcher = Fetcher { config, peers, transport, snapshots, log: None };
    let others = voters.iter().filter(|id| **id != config.node_id).count();
    let Fetched { received, landmarks, applied } = match fetcher.run(None) {
        Err(Error::NoSnapshot) if others == 0 => return Err(Error::NoPeers),
        Err(Error::NoSnapshot) if 2 * others <= voters.len() => {
            return Err(Error::LostLog(
                "the log is lost, and the only other voter has no quorum without this member: start \
                 that one once with --force-new-cluster, then add this member with empty directories"
                    .into(),
            ));
        }
        fetched => fetched?,
    };
    received.commit()?;
    set_log_aside(config)?;
    let log = LogStore::open(config, DurableIndex::default(), Fatal::new(Arc::new(|_| {})))?;
    log.claim(config.cluster_id, config.node_id)?;
    log.set_landmarks(&landmarks)?;
    log.restart_after(applied, config.node_id)?;
    log.close();
    Ok(())
}

/// Renames the oldest segment first, so that what a crash leaves is never a shorter, valid log.
fn set_log_aside(config: &Config) -> Result<(), Error> {
    let disk = open_disk(&*config.platform, &config.wal_dir())?;
    let rename = || {
        for name in disk.list()?.iter().filter(|name| name.ends_with(".wal") || *name == "synced") {
            disk.rename(name, &format!("{name}.corrupt"))?;
        }
        disk.sync()
    };
    rename().map_err(|source| Error::Io {
        action: format!("set the log in {} aside", disk.path()),
        source,
    })
}

/// Returns whether [`replace_log`] has set segments aside in the log directory.
pub(crate) fn has_log_aside(config: &Config) -> Result<bool, Error> {
    let disk = open_disk(&*config.platform, &config.wal_dir())?;
    let io = |source| Error::Io { action: format!("list {}", disk.path()), source };
    Ok(disk.list().map_err(io)?.iter().any(|name| name.ends_with(".wal.corrupt")))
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

/// A complete snapshot up to `applied` that is not yet committed.
struct Fetched {
    received: Received,
    /// Without them, the members that later get a snapshot from this one cannot compare histories.
    landmarks: Landmarks,
    applied: LogId,
}

/// A peer's history differs from the committed entries of this member.
#[derive(Debug, thiserror::Error)]
#[error("peer has applied {applied}, in a history that lacks the committed entry {committed}")]
struct Conflict {
    applied: LogId,
    committed: LogId,
}

struct Fetcher<'a> {
    config: &'a Config,
    peers: BTreeMap<NodeId, Peer>,
    transport: Arc<dyn PeerTransport>,
    snapshots: SnapshotDir,
    /// The log, if it is kept.
    log: Option<&'a LogStore>,
}

impl Fetcher<'_> {
    /// Returns a snapshot that reaches `index_min`, or else a new barrier. Blocks.
    fn run(self, index_min: Option<u64>) -> Result<Fetched, Error> {
        let runtime = tokio::runtime::Builder::new_current_thread()
            .enable_all()
            .build()
            .map_err(|source| Error::Io { action: "create a runtime".into(), source })?;
        runtime.block_on(self.retry(index_min))
    }

    async fn retry(mut self, mut index_min: Option<u64>) -> Result<Fetched, Error> {
        let deadline = Instant::now() + FETCH_TIMEOUT;
        loop {
            for (id, peer) in self.peers.clone() {
                let attempt = async {
                    let index = match index_min {
                        Some(index) => index,
                        None => *index_min.insert(self.commit_barrier(id, &peer).await?),
                    };
                    self.fetch(id, &peer, index).await
                };
                let error = match attempt.await {
                    Ok(snapshot) => return Ok(snapshot),
                    Err(error) => error,
                };
                tracing::warn!(member = id, %error, "failed to fetch snapshot from peer");
                if let (Some(log), Ok(conflict)) = (self.log, error.downcast::<Conflict>())
                    && self.commit_barrier(id, &peer).await.is_ok()
                {
                    let divergence = Divergence {
                        member_id: self.config.node_id,
                        committed: conflict.committed.into(),
                        leader_id: id,
                        leader_term: conflict.applied.leader_id.term,
                    };
                    tracing::error!("{divergence}");
                    log.set_divergence(Some(divergence))?;
                    return Err(Error::Diverged(divergence));
                }
                self.learn_members(&peer).await;
            }
            if Instant::now() >= deadline {
                return Err(Error::NoSnapshot);
            }
            sleep(RETRY_BACKOFF).await;
        }
    }

    /// The leader may have joined since this member last saw the membership.
    async fn learn_members(&mut self, peer: &Peer) {
        let info = ClusterInfo::fetch_as(
            &*self.transport,
            &peer.peer_urls,
            self.config.format_version_max,
        );
        let info = info.await.ok().filter(|info| info.cluster_id == self.config.cluster_id);
        for (id, member) in info.into_iter().flat_map(|info| info.members) {
            if id != self.config.node_id {
                self.peers.insert(id, Peer { peer_urls: member.peer_urls, ..Peer::default() });
            }
        }
    }

    async fn connect(
        &self,
        id: NodeId,
        peer: &Peer,
        lane: Lane,
    ) -> io::Result<Box<dyn PeerStream>> {
        let hello = Hello {
            versions: VersionRange::up_to(self.config.format_version_max),
            lane,
            cluster_id: self.config.cluster_id,
            from: self.config.node_id,
            to: id,
        };
        let connect = async {
            let mut stream = self.transport.connect(&peer.peer_urls, lane).await?;
            handshake(&mut stream, &hello).await.map(|()| stream)
        };
        timeout(CONNECT_TIMEOUT, connect).await?
    }

    /// Has member `id` commit an empty command, and returns its index. Fails unless it leads.
    async fn commit_barrier(&self, id: NodeId, peer: &Peer) -> io::Result<u64> {
        let mut stream = self.connect(id, peer, Lane::Forward).await?;
        let batch = Batch::from_commands(vec![Command::Noop]);
        stream.write_all(&wire::encode_frame(kind::FORWARD, 0, &[batch.bytes()])?).await?;
        stream.flush().await?;
        let reply = FrameReader::new(stream).next_within(self.config.request_timeout()).await?;
        match reply.and_then(|reply| codec::decode(&reply.body).ok()) {
            Some(ForwardReply::Applied(index)) => Ok(index),
            _ => Err(io::Error::other("it does not lead a quorum of the other members")),
        }
    }

    async fn fetch(&self, id: NodeId, peer: &Peer, index_min: u64) -> io::Result<Fetched> {
        let incoming = start_receiving(&self.snapshots).await?;
        let stream = self.connect(id, peer, Lane::FetchSnapshot).await?;
        let (reader, mut writer) = tokio::io::split(stream);
        let mut frames = FrameReader::new(reader);
        let accept = |header: &Header| {
            let applied = last_applied(header)?;
            if applied.index < index_min {
                let message =
                    format!("peer has only applied up to {applied}, not to index {index_min}");
                return Err(io::Error::other(message));
            }
            self.check_same_history(applied, &Landmarks::default())?;
            Ok(applied)
        };
        let (received, landmarks, applied) =
            download_snapshot(&self.snapshots, incoming, &mut frames, &mut writer, accept).await?;
        self.check_same_history(applied, &landmarks)?;
        tracing::info!(member = id, %applied, "fetched snapshot from peer");
        Ok(Fetched { received, landmarks: landmarks.up_to(Some(applied)), applied })
    }

    /// Fails with a [`Conflict`] if the log's committed entries contradict a snapshot up to `applied`.
    /// The stored commit index lags by one append, so a conflict with that append alone is not detected.
    fn check_same_history(&self, applied: LogId, landmarks: &Landmarks) -> io::Result<()> {
        let Some(log) = self.log else { return Ok(()) };
        let Some(committed) = log.term_and_committed().1 else { return Ok(()) };
        let term = applied.leader_id.term;
        let differs = if applied.index <= committed.index {
            log.term_at(applied.index).map_err(io::Error::other)?.is_some_and(|own| own != term)
        } else {
            term < committed.leader_id.term
        };
        if differs || log.check_contained_in(landmarks).is_err() {
            return Err(io::Error::other(Conflict { applied, committed }));
        }
        Ok(())
    }
}

/// Returns the last log ID that a snapshot covers.
fn last_applied(header: &Header) -> io::Result<LogId> {
    let applied =
        AppliedState::from_last_applied(header.last_applied.as_ref()).map_err(io::Error::other)?;
    applied.log_id.ok_or_else(|| io::Error::other("peer has not applied any entries yet"))
}
