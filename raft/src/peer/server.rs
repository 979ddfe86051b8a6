//! Server side of peer connections: a handshake, then one request loop per connection.
//!
//! The number of connections is bounded, and each has handshake, frame and idle timeouts. Malformed
//! input closes only its own connection.

mod admission;
mod history;
mod joining;
pub(crate) mod snapshots;

use std::{
    collections::{BTreeSet, HashMap},
    io,
    sync::{
        Arc,
        atomic::{AtomicBool, AtomicU64, Ordering},
    },
    time::Duration,
};

use bytes::{Bytes, BytesMut};
use futures_util::{StreamExt as _, stream::FuturesOrdered};
use parking_lot::{Mutex, RwLock};
use serde::{Serialize, de::DeserializeOwned};
use tokio::{
    io::{AsyncReadExt, AsyncWriteExt, ReadHalf, WriteHalf},
    sync::{Semaphore, mpsc, oneshot},
    time::{Instant, timeout},
};
use tripod_storage::{apply::StateMachine, codec};

use crate::{
    Config,
    apply::snapshot::SnapshotDir,
    error::ReadError,
    fatal::Fatal,
    lifecycle::Raft,
    log::log_store::LogStore,
    members::Members,
    metrics::MeteredStream,
    peer::network::{CallHandler, Network},
    queue::{
        responses::Dest,
        route::{Route, Routes},
        shared_state::SharedState,
    },
    transport::{Lane, PeerIdentity, PeerStream},
    types::{Batch, NodeId, Vote},
    wire::{
        self, AppendReply, CallReply, ForwardReply, Frame, FrameBudget, FrameReader, HELLO_BYTES,
        Hello, ReadIndexReply, Status, Welcome, kind, transfer_time,
    },
};

/// Maximum number of inbound peer connections. Each member of a seven-member cluster needs about
/// 30.
const CONNECTIONS_MAX: usize = 256;

/// Maximum number of snapshot fetches served at once. Each pins compacted history until it
/// finishes.
const SNAPSHOT_FETCHES_MAX: usize = 2;

/// Maximum number of URLs that a peer may advertise.
const ADVERTISED_URLS_MAX: usize = 16;

/// Handshake timeout.
const HELLO_TIMEOUT: Duration = Duration::from_secs(5);

/// Timeout for the remainder of a partially received frame.
const FRAME_TIMEOUT: Duration = Duration::from_secs(30);

/// Idle time after which a connection is closed. Clients reconnect well before that.
const IDLE_TIMEOUT: Duration = Duration::from_secs(300);

/// Maximum number of concurrent requests per connection.
const REQUESTS_PER_CONNECTION_MAX: usize = 256;

/// Maximum number of concurrent AppendEntries requests per connection.
const APPENDS_MAX: usize = 64;

/// Maximum request or response size of a generic call.
pub(crate) const CALL_BYTES_MAX: usize = 4 << 20;

/// Minimum interval between log messages about rejected peers.
const REJECTION_LOG_INTERVAL: Duration = Duration::from_secs(1);

/// Serves inbound peer connections.
pub(crate) struct PeerServer {
    pub(crate) cluster_id: u64,
    pub(crate) node_id: NodeId,
    pub(crate) raft: Raft,
    pub(crate) shared: Arc<SharedState>,
    pub(crate) routes: Routes,
    pub(crate) handlers: RwLock<HashMap<u8, CallHandler>>,
    /// Handlers for calls that any member serves, leader or not.
    pub(crate) member_handlers: RwLock<HashMap<u8, CallHandler>>,
    members: Members,
    paused: Arc<AtomicBool>,
    network: Network,
    /// Set while this member is bootstrapping and has not yet verified that it never ran before.
    is_new: AtomicBool,
    fatal: Fatal,
    /// Peer URLs of the initial cluster.
    initial_peer_urls: Vec<String>,
    /// See [`Config::expected_urls`].
    expected_urls: Vec<String>,
    /// See [`Config::join_token`].
    join_token: Option<u64>,
    /// See [`RaftNode::on_unchecked_snapshot`](crate::RaftNode::on_unchecked_snapshot).
    pub(crate) keep_data: std::sync::OnceLock<history::KeepData>,
    /// See [`RaftNode::guard_reads`](crate::RaftNode::guard_reads).
    pub(crate) read_guard: std::sync::OnceLock<Box<dyn Fn() -> bool + Send + Sync>>,
    /// Limits the handshakes that ask other members about an unknown peer.
    lookups: Semaphore,
    log: LogStore,
    election_timeout: Duration,
    /// The last leader whose log was compared with this one. Locked during the comparison.
    compared_leader: tokio::sync::Mutex<Option<Vote>>,
    /// The last leader for which that comparison has completed without a difference.
    agreeing_leader: parking_lot::Mutex<Option<Vote>>,
    /// The members that were dropped when this member forced a new cluster. They may still have a
    /// quorum, so they are treated as another cluster instead of being told to stop.
    abandoned: BTreeSet<NodeId>,
    snapshots: SnapshotDir,
    /// Limits incoming snapshots to one at a time.
    incoming: Semaphore,
    state: Arc<RwLock<StateMachine>>,
    connections: Arc<Semaphore>,
    /// The leader's frames have their own budget, so that they never wait behind forwarded writes.
    replication_frames: FrameBudget,
    other_frames: FrameBudget,
    /// Limits concurrent snapshot fetches by peers.
    fetches: Semaphore,
    rejections: RejectionLog,
}

/// Rate-limited logging of rejected connections.
#[derive(Default)]
struct RejectionLog {
    since_log: AtomicU64,
    last_log: Mutex<Option<Instant>>,
}

impl RejectionLog {
    fn record(&self, address: &str, reason: &dyn std::fmt::Display) {
        let count = self.since_log.fetch_add(1, Ordering::Relaxed) + 1;
        let now = Instant::now();
        let mut last = self.last_log.lock();
        if last.is_none_or(|last| now.duration_since(last) >= REJECTION_LOG_INTERVAL) {
            *last = Some(now);
            self.since_log.store(0, Ordering::Relaxed);
            tracing::warn!(address, %reason, count, "rejected peer connection");
        }
    }
}

type Reader = FrameReader<ReadHalf<Box<dyn PeerStream>>>;
type Writer = WriteHalf<Box<dyn PeerStream>>;

impl PeerServer {
    #[expect(clippy::too_many_arguments, reason = "called once, during startup")]
    pub(crate) fn new(
        config: &Config,
        raft: Raft,
        shared: Arc<SharedState>,
        routes: Routes,
        members: Members,
        paused: Arc<AtomicBool>,
        network: Network,
        is_new: bool,
        fatal: Fatal,
        initial_peer_urls: Vec<String>,
        log: LogStore,
        snapshots: SnapshotDir,
        state: Arc<RwLock<StateMachine>>,
    ) -> Self {
        let handlers = [(history::CALL_ENTRY_AT, history::handler(log.clone()))];
        let member_handlers = super::link_test::handlers(raft.clone(), network.clone());
        Self {
            cluster_id: config.cluster_id,
            node_id: config.node_id,
            raft,
            shared,
            routes,
            handlers: RwLock::new(handlers.into()),
            member_handlers: RwLock::new(member_handlers),
            members,
            paused,
            network,
            is_new: AtomicBool::new(is_new),
            fatal,
            initial_peer_urls,
            expected_urls: config.expected_urls.clone(),
            join_token: config.join_token,
            keep_data: std::sync::OnceLock::new(),
            read_guard: std::sync::OnceLock::new(),
            lookups: Semaphore::new(admission::LOOKUPS_MAX),
            abandoned: log.abandoned(),
            log,
            election_timeout: config.election_timeout(),
            compared_leader: tokio::sync::Mutex::default(),
            agreeing_leader: parking_lot::Mutex::default(),
            snapshots,
            incoming: Semaphore::new(1),
            state,
            connections: Arc::new(Semaphore::new(CONNECTIONS_MAX)),
            replication_frames: FrameBudget::default(),
            other_frames: FrameBudget::default(),
            fetches: Semaphore::new(SNAPSHOT_FETCHES_MAX),
            rejections: RejectionLog::default(),
        }
    }

    /// Serves one connection until it closes.
    pub(crate) async fn serve(
        self: Arc<Self>,
        stream: Box<dyn PeerStream>,
        identity: PeerIdentity,
    ) {
        let Ok(_permit) = self.connections.clone().try_acquire_owned() else {
            self.reject(&identity, &"too many peer connections");
            return;
        };
        if let Err(error) = self.serve_admitted(stream, &identity).await {
            self.reject(&identity, &error);
        }
    }

    /// Returns whether `leader` has sent nothing as a leader for two election timeouts.
    fn is_silent(&self, leader: NodeId) -> bool {
        self.shared.counters.peers.get(leader).leader_silence() > 2 * self.election_timeout
    }

    fn reject(&self, identity: &PeerIdentity, reason: &dyn std::fmt::Display) {
        self.shared.counters.peers_rejected.fetch_add(1, Ordering::Relaxed);
        self.rejections.record(&identity.address, reason);
    }

    async fn serve_admitted(
        self: &Arc<Self>,
        mut stream: Box<dyn PeerStream>,
        identity: &PeerIdentity,
    ) -> io::Result<()> {
        let hello = timeout(HELLO_TIMEOUT, self.handshake(&mut stream, identity))
            .await
            .map_err(|_| io::Error::new(io::ErrorKind::TimedOut, "handshake timed out"))??;
        tracing::debug!(from = hello.from, lane = ?hello.lane, address = identity.address, "peer connected");
        if hello.lane == Lane::Control {
            // The peer is up, so stop backing off from it.
            self.network.addresses().reset_backoff(hello.from);
            let _ = self.raft.trigger().reset_backoff([hello.from]).await;
        }
        if hello.lane == Lane::Append {
            self.forget_comparison(hello.from).await;
        }
        let peer = self.shared.counters.peers.get(hello.from);
        peer.record_versions(hello.versions);
        let stream = MeteredStream::wrap(stream, peer);
        let (reader, writer) = tokio::io::split(stream);
        let budget = match hello.lane {
            Lane::Append | Lane::Snapshot => &self.replication_frames,
            _ => &self.other_frames,
        };
        let reader = FrameReader::with_budget(reader, budget.clone());
        match hello.lane {
            Lane::Append => self.serve_append(hello.from, reader, writer).await,
            Lane::Control | Lane::Forward => self.serve_requests(hello.from, reader, writer).await,
            Lane::Snapshot => self.serve_snapshots(hello.from, reader, writer).await,
            Lane::Info => self.serve_info(reader, writer).await,
            Lane::FetchSnapshot => self.serve_fetch(hello.from, reader, writer).await,
        }
    }

    /// Performs the server side of the handshake. Fails if the peer is rejected.
    async fn handshake(
        &self,
        stream: &mut Box<dyn PeerStream>,
        identity: &PeerIdentity,
    ) -> io::Result<Hello> {
        let mut bytes = [0; HELLO_BYTES];
        stream.read_exact(&mut bytes).await?;
        let hello = Hello::decode(&bytes)?;
        // Where members join by themselves, all that a removed one knows may have new IDs.
        let is_for_us = hello.cluster_id == self.cluster_id
            && (hello.to == self.node_id || self.join_token.is_some());
        // A removed member has no URLs to check against, but must still learn of its removal.
        let was_removed =
            is_for_us && hello.lane != Lane::Info && self.shared.is_removed(hello.from);
        if let Some(certificate) = &identity.certificate
            && !was_removed
            && !self.is_member(certificate.as_ref(), &hello).await
        {
            // Send no response, so that an untrusted peer learns nothing about the cluster.
            return Err(io::Error::new(
                io::ErrorKind::PermissionDenied,
                format!("certificate does not match any peer URL host of member {:x}", hello.from),
            ));
        }
        let versions = self.shared.queues.versions.range();
        let status = if versions.negotiate(hello.versions).is_none() {
            Status::WrongVersion
        } else if hello.lane == Lane::Info {
            // A joining member has no IDs yet.
            Status::Accepted
        } else if hello.cluster_id != self.cluster_id || self.abandoned.contains(&hello.from) {
            Status::WrongCluster
        } else if was_removed {
            Status::Removed
        } else if hello.to != self.node_id {
            Status::WrongMember
        } else {
            Status::Accepted
        };
        stream.write_all(&Welcome { versions, status, id: self.node_id }.encode()).await?;
        stream.flush().await?;
        if status == Status::Accepted {
            return Ok(hello);
        }
        Err(io::Error::new(
            io::ErrorKind::PermissionDenied,
            format!("member {:x} of cluster {:x}: {status:?}", hello.from, hello.cluster_id),
        ))
    }

    /// Serves AppendEntries requests in order. Pipelined requests that arrive during a write share
    /// its fsync.
    async fn serve_append(
        self: &Arc<Self>,
        from: NodeId,
        mut reader: Reader,
        mut writer: Writer,
    ) -> io::Result<()> {
        let mut in_flight = FuturesOrdered::new();
        loop {
            tokio::select! {
                biased;
                Some(reply) = in_flight.next() => {
                    let reply: Option<BytesMut> = reply?;
                    let Some(bytes) = reply else { return Ok(()) };
                    send(&mut writer, &bytes).await?;
                }
                frame = next_frame(&mut reader), if in_flight.len() < APPENDS_MAX => {
                    let Some(frame) = frame? else { return Ok(()) };
                    if frame.kind != kind::APPEND {
                        return Err(unexpected(frame.kind));
                    }
                    in_flight.push_back(self.append(from, frame));
                }
            }
        }
    }

    /// Handles an AppendEntries request or heartbeat. Returns `None` if Raft has stopped.
    async fn append(self: &Arc<Self>, from: NodeId, frame: Frame) -> io::Result<Option<BytesMut>> {
        let mut request = wire::decode_append(frame.body)?;
        let last = request.entries.last().map(|entry| entry.log_id);
        self.check_not_wiped(from, last.max(request.prev_log_id).max(request.leader_commit))
            .await?;
        let bounds = [request.prev_log_id, request.leader_commit];
        if !self.check_history(request.vote, bounds, &request.entries).await {
            return Ok(None);
        }
        // openraft keeps the commit index of a former leader, even beyond the end of its log. If
        // disks went back in time, that entry never arrives, and those before it would be skipped.
        // So a new leader must neither use that index, as it would for any request, nor pass it on.
        let (term, local) = (request.vote.leader_id.term, self.vote_and_committed().0);
        if term < local.leader_id.term {
            return reply_frame(frame.id, &AppendReply::HigherVote(local)).map(Some);
        }
        request.leader_commit.take_if(|committed| committed.leader_id.term < term);
        let Ok(reply) = self.raft.append_entries(request).await.map(AppendReply::from) else {
            return Ok(None);
        };
        if !matches!(reply, AppendReply::HigherVote(_)) {
            self.shared.counters.peers.get(from).record_leader_contact();
        }
        reply_frame(frame.id, &reply).map(Some)
    }

    /// Serves small requests concurrently and responds in any order.
    async fn serve_requests(
        self: &Arc<Self>,
        from: NodeId,
        mut reader: Reader,
        mut writer: Writer,
    ) -> io::Result<()> {
        let (replies, mut queue) = mpsc::channel::<BytesMut>(REQUESTS_PER_CONNECTION_MAX);
        let writing = async move {
            while let Some(bytes) = queue.recv().await {
                send(&mut writer, &bytes).await?;
            }
            Ok(())
        };
        let (error_tx, mut error_rx) = mpsc::channel(1);
        let reading = async {
            let slots = Arc::new(Semaphore::new(REQUESTS_PER_CONNECTION_MAX));
            while let Some(frame) = next_frame(&mut reader).await? {
                if self.shared.is_removed(from) {
                    // The peer learns of its removal when it reconnects.
                    return Ok(());
                }
                let slot = slots.clone().acquire_owned().await.expect("never closed");
                let (server, replies, error_tx) = (self.clone(), replies.clone(), error_tx.clone());
                tokio::spawn(async move {
                    match server.handle(from, frame).await {
                        Ok(Some(bytes)) => {
                            // The connection may have closed.
                            let _ = replies.send(bytes).await;
                        }
                        Ok(None) => {}
                        Err(error) => {
                            // The first error closes the connection.
                            let _ = error_tx.try_send(error);
                        }
                    }
                    drop(slot);
                });
            }
            Ok(())
        };
        tokio::select! {
            result = writing => result,
            result = reading => result,
            Some(error) = error_rx.recv() => Err(error),
        }
    }

    /// Records the URLs that member `id` advertises.
    fn record_advertised_urls(&self, id: NodeId, urls: Vec<String>) {
        if urls.is_empty() || urls.len() > ADVERTISED_URLS_MAX {
            return;
        }
        let advertised = urls.join(",");
        if self.network.addresses().set_advertised(id, urls) {
            tracing::warn!(
                member_id = format!("{id:x}"),
                urls = advertised,
                "a member has moved: using its advertised URLs for now; update the \
                 membership with 'member update'"
            );
        }
    }

    /// Handles one small request. Returns `None` if Raft has stopped.
    async fn handle(self: &Arc<Self>, from: NodeId, frame: Frame) -> io::Result<Option<BytesMut>> {
        if frame.kind == kind::APPEND {
            return self.append(from, frame).await;
        }
        let (id, body) = (frame.id, frame.body);
        let reply = match frame.kind {
            kind::VOTE | kind::PRE_VOTE => {
                let request = wire::decode_vote(&body)?;
                self.check_not_wiped(from, request.last_log_id).await?;
                let local = self.raft.with_raft_state(|state| *state.vote_ref()).await;
                let Ok(request) = local.map(|vote| request.into_request(vote)) else {
                    return Ok(None);
                };
                let peer = self.shared.counters.peers.get(from);
                let (is_refused, response) = match frame.kind {
                    kind::VOTE => (false, self.raft.vote(request).await),
                    _ => (
                        peer.pre_votes.wins_tie(&request, Instant::now()),
                        self.raft.pre_vote(request).await,
                    ),
                };
                let Ok(mut reply) = response else { return Ok(None) };
                reply.vote_granted &= !is_refused;
                reply_frame(id, &reply)?
            }
            kind::TRANSFER => {
                match self.raft.handle_transfer_leader(wire::decode_transfer(&body)?).await {
                    Ok(reply) => reply_frame(id, &reply)?,
                    Err(_) => return Ok(None),
                }
            }
            kind::FORWARD => reply_frame(id, &self.handle_forward(body).await)?,
            kind::READ_INDEX => {
                // Thousands of these can wait, and nothing limits their unused bodies.
                drop(body);
                reply_frame(id, &self.read_index().await)?
            }
            kind::CALL => reply_frame(id, &self.handle_leader_call(body).await)?,
            kind::CALL_MEMBER => {
                reply_frame(id, &dispatch_call(&self.member_handlers, body).await)?
            }
            kind::MEMBER => reply_frame(id, &self.members.change_locally(decode(&body)?).await)?,
            kind::PROBE => {
                self.record_advertised_urls(from, decode(&body)?);
                reply_frame(id, &self.shared.counters.latencies(self.log.metrics()))?
            }
            other => return Err(unexpected(other)),
        };
        Ok(Some(reply))
    }

    /// Proposes a forwarded batch if this member is the leader.
    async fn handle_forward(&self, body: Bytes) -> ForwardReply {
        if *self.routes.borrow() != Route::Local || self.paused.load(Ordering::SeqCst) {
            return ForwardReply::NotLeader;
        }
        // Decode first, so that an invalid batch never enters the log.
        let Ok(commands) = Batch::from_bytes(body.clone()).take_commands() else {
            return ForwardReply::Invalid;
        };
        match self.shared.queues.forward(Batch::decoded(body, commands)) {
            Some(reply) => reply.await.unwrap_or(ForwardReply::Stopped),
            None => ForwardReply::Stopped,
        }
    }

    /// Serves a peer's ReadIndex request, batched with local reads.
    async fn read_index(&self) -> ReadIndexReply {
        if *self.routes.borrow() != Route::Local {
            return ReadIndexReply::NotLeader;
        }
        let (sender, receiver) = oneshot::channel();
        if let Err(error) = self.shared.queues.read(Dest::Remote(sender)) {
            return Err(error).into();
        }
        receiver.await.unwrap_or(Err(ReadError::Stopped)).into()
    }

    /// Handles a generic call if this member is the leader.
    pub(crate) async fn handle_leader_call(&self, body: Bytes) -> CallReply {
        if *self.routes.borrow() != Route::Local {
            return CallReply::NotLeader;
        }
        dispatch_call(&self.handlers, body).await
    }
}

/// Dispatches a call to the handler for its kind.
async fn dispatch_call(handlers: &RwLock<HashMap<u8, CallHandler>>, body: Bytes) -> CallReply {
    let Some(&kind) = body.first() else { return CallReply::UnknownKind };
    if body.len() > CALL_BYTES_MAX {
        return CallReply::TooLarge;
    }
    let Some(handler) = handlers.read().get(&kind).cloned() else {
        return CallReply::UnknownKind;
    };
    let response = handler(body.slice(1..)).await;
    if response.len() > CALL_BYTES_MAX {
        return CallReply::TooLarge;
    }
    CallReply::Response(response)
}

/// Reads the next frame, enforcing the idle and frame timeouts.
async fn next_frame(reader: &mut Reader) -> io::Result<Option<Frame>> {
    let limit = if reader.has_partial_frame() { FRAME_TIMEOUT } else { IDLE_TIMEOUT };
    match reader.next_within(limit).await {
        Err(error) if error.kind() == io::ErrorKind::TimedOut && !reader.has_partial_frame() => {
            Ok(None)
        }
        frame => frame,
    }
}

/// Writes a frame, with a deadline for peers that do not read.
async fn send(writer: &mut Writer, bytes: &[u8]) -> io::Result<()> {
    let write = async {
        writer.write_all(bytes).await?;
        writer.flush().await
    };
    timeout(FRAME_TIMEOUT + transfer_time(bytes.len()), write).await?
}

fn decode<T: DeserializeOwned>(body: &Bytes) -> io::Result<T> {
    codec::decode(body).map_err(|error| io::Error::new(io::ErrorKind::InvalidData, error))
}

fn reply_frame<T: Serialize>(id: u64, reply: &T) -> io::Result<BytesMut> {
    Ok(wire::encode_frame(kind::REPLY, id, &[&codec::encode(reply)])?)
}

fn unexpected(kind: u8) -> io::Error {
    io::Error::new(io::ErrorKind::InvalidData, format!("unexpected message kind {kind}"))
}
