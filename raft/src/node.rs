//! The handle of a Raft member: startup, proposals, reads, membership changes and shutdown.
//!
//! Each member has two threads. `tripod-consensus` runs openraft, log writes and fsyncs, apply and
//! all peer connections. `tripod-flush` writes applied changes to the engine.

mod calls;
mod links;
mod monitoring;
mod topology;
mod versions;

use std::{
    fmt,
    sync::{
        Arc, Weak,
        atomic::{AtomicU64, Ordering},
    },
    thread::JoinHandle,
    time::Duration,
};

use bytes::Bytes;
use futures_util::future::{BoxFuture, LocalBoxFuture};
use openraft::{Instant as _, LogIdOptionExt, async_runtime::WatchReceiver};
use parking_lot::{Mutex, RwLock};
use tokio::sync::{mpsc, oneshot, watch};
use tripod_storage::{apply::StateMachine, command::Command, engine::Engine};

pub use topology::SiteLoss;

use crate::{
    Config, Error,
    apply::{flusher::Flusher, snapshot::SnapshotDir},
    consensus::{self, Started},
    error::{MemberError, ProposeError, ReadError},
    fatal::{Fatal, FatalHook},
    lifecycle::{Bootstrap, Job, Raft, StopMode},
    log::log_store::LogStore,
    members::{Change, Members},
    peer::{
        network::{CallHandler, Network},
        server::PeerServer,
    },
    queue::{
        responses::ProposeResponse,
        route::{Route, Routes},
        shared_state::SharedState,
        submitter::Submitter,
    },
    status::{MemberStatus, Metrics, Status},
    transport::{PeerIdentity, PeerStream, PeerTransport},
    types::{NodeId, Peer, added_members, voters},
};

/// One member of the cluster. Clones share it.
#[derive(Clone)]
pub struct RaftNode {
    inner: Arc<Inner>,
}

/// A non-owning [`RaftNode`] handle, for tasks and handlers that the member itself owns.
#[derive(Clone)]
pub struct WeakRaftNode {
    inner: Weak<Inner>,
}

impl WeakRaftNode {
    /// Returns a strong handle, unless the member has been dropped.
    pub fn upgrade(&self) -> Option<RaftNode> {
        Some(RaftNode { inner: self.inner.upgrade()? })
    }
}

struct Inner {
    config: Config,
    raft: Raft,
    shared: Arc<SharedState>,
    state: Arc<RwLock<StateMachine>>,
    term_offset: Arc<AtomicU64>,
    log: LogStore,
    flusher: Flusher,
    network: Network,
    routes: Routes,
    leader_states: tokio::sync::watch::Receiver<crate::LeaderState>,
    server: Arc<PeerServer>,
    members: Members,
    jobs: mpsc::Sender<Job>,
    submitter: Submitter,
    stop: Mutex<Option<oneshot::Sender<StopMode>>>,
    fatal: Fatal,
    thread: Mutex<Option<JoinHandle<()>>>,
}

impl RaftNode {
    /// Opens the log and state and starts the member. Blocks while it replays the log entries after
    /// the engine's last state.
    ///
    /// `fatal` is called once, from any thread, when the member must stop. It should log the cause
    /// and exit the process. The state on disk stays consistent, and nothing more is acknowledged.
    ///
    /// # Errors
    /// See [`Error`].
    pub fn start(
        config: Config,
        bootstrap: Bootstrap,
        engine: Arc<dyn Engine>,
        transport: Arc<dyn PeerTransport>,
        fatal: FatalHook,
    ) -> Result<Self, Error> {
        Self::launch(config, bootstrap, (engine, None), transport, fatal)
    }

    /// Like [`RaftNode::start`], but continues with a `state` that is in memory already, instead of
    /// loading it. It must equal what its engine has synced; see [`StateMachine::reopen`].
    ///
    /// # Errors
    /// See [`Error`].
    pub fn resume(
        config: Config,
        bootstrap: Bootstrap,
        state: StateMachine,
        transport: Arc<dyn PeerTransport>,
        fatal: FatalHook,
    ) -> Result<Self, Error> {
        Self::launch(config, bootstrap, (state.engine().clone(), Some(state)), transport, fatal)
    }

    fn launch(
        config: Config,
        bootstrap: Bootstrap,
        store: (Arc<dyn Engine>, Option<StateMachine>),
        transport: Arc<dyn PeerTransport>,
        fatal: FatalHook,
    ) -> Result<Self, Error> {
        config.validate()?;
        let fatal = Fatal::new(fatal);
        let Started {
            raft,
            shared,
            state,
            log,
            flusher,
            network,
            routes,
            leader_states,
            server,
            members,
            jobs,
            stop,
            thread,
        } = consensus::start(&config, bootstrap, store, transport, fatal.clone()).inspect_err(
            |error| {
                // The disk may be full.
                if let (Error::Io { .. } | Error::Storage(_), Ok(dir)) =
                    (error, SnapshotDir::open(&config))
                {
                    dir.discard();
                }
            },
        )?;
        let submitter = Submitter::new(shared.queues.clone(), config.request_timeout());
        let driver = submitter.drive();
        let job: Job = Box::new(move || Box::pin(driver));
        jobs.try_send(job).map_err(|_| Error::Stopped("during startup".into()))?;
        let term_offset = state.read().term_offset();
        let inner = Inner {
            term_offset,
            config,
            raft,
            shared,
            state,
            log,
            flusher,
            network,
            routes,
            leader_states,
            server,
            members,
            jobs,
            submitter,
            stop: Mutex::new(Some(stop)),
            fatal,
            thread: Mutex::new(Some(thread)),
        };
        Ok(Self { inner: Arc::new(inner) })
    }

    /// Returns a handle that does not keep the member alive.
    pub fn downgrade(&self) -> WeakRaftNode {
        WeakRaftNode { inner: Arc::downgrade(&self.inner) }
    }

    /// Creates a submitter. Use one per front-end thread.
    pub fn submitter(&self) -> Submitter {
        Submitter::new(self.inner.shared.queues.clone(), self.inner.config.request_timeout())
    }

    /// Replicates one command. For occasional callers; front ends use a [`Submitter`].
    ///
    /// # Errors
    /// See [`ProposeError`].
    pub fn propose(
        &self,
        command: Command,
    ) -> impl Future<Output = Result<ProposeResponse, ProposeError>> + Send + 'static {
        self.inner.submitter.propose(command)
    }

    /// Waits until reading [`RaftNode::state`] is linearizable. For occasional callers.
    ///
    /// # Errors
    /// See [`ReadError`].
    pub fn read_index(&self) -> impl Future<Output = Result<(), ReadError>> + Send + 'static {
        self.inner.submitter.read_index()
    }

    /// Returns the local state machine. Hold the lock briefly, because it blocks apply.
    pub fn state(&self) -> &RwLock<StateMachine> {
        &self.inner.state
    }

    /// Returns whether a snapshot is being installed. [`RaftNode::state`] may be locked throughout,
    /// so reject reads instead of blocking a front-end thread.
    pub fn is_installing_snapshot(&self) -> bool {
        self.inner.shared.is_installing()
    }

    /// Returns an owned handle to the state machine.
    pub fn state_handle(&self) -> Arc<RwLock<StateMachine>> {
        self.inner.state.clone()
    }

    /// Subscribes to the last applied index plus one. Updated once per group of applied entries.
    pub fn applied(&self) -> watch::Receiver<u64> {
        self.inner.shared.watch_applied()
    }

    /// Returns the time since the Unix epoch.
    pub fn unix_time(&self) -> Duration {
        self.inner.config.platform.unix_time()
    }

    /// Returns this member's configuration.
    pub fn config(&self) -> &Config {
        &self.inner.config
    }

    /// Returns whether a fatal error has occurred, after which nothing is acknowledged.
    pub fn has_failed(&self) -> bool {
        self.inner.fatal.has_failed()
    }

    /// Returns whether this member believes that it is the leader.
    pub fn is_leader(&self) -> bool {
        *self.inner.routes.borrow() == Route::Local
    }

    /// Returns the current leader, if known.
    pub fn leader(&self) -> Option<NodeId> {
        match &*self.inner.routes.borrow() {
            Route::None => None,
            Route::Local => Some(self.inner.config.node_id),
            Route::Remote(id) => Some(*id),
        }
    }

    /// Returns the current term, membership and replication progress.
    pub fn status(&self) -> Status {
        let metrics = self.inner.raft.metrics();
        let metrics = metrics.borrow_watched();
        let membership = metrics.membership_config.membership();
        let voters = voters(membership);
        let member = |(id, peer): (&NodeId, &Peer)| {
            let matched =
                metrics.replication.as_ref().and_then(|by_member| by_member.get(id).copied());
            let acked = metrics
                .heartbeat
                .as_ref()
                .and_then(|by_member| by_member.get(id).copied().flatten());
            let counters = &self.inner.shared.counters;
            let latencies = match *id == self.inner.config.node_id {
                true => counters.latencies(self.inner.log.metrics()),
                false => *counters.peers.get(*id).latencies.lock(),
            };
            let status = MemberStatus {
                peer: peer.clone(),
                is_learner: !voters.contains(id),
                match_index: matched.flatten().index(),
                since_last_ack: acked.map(|acked| acked.elapsed()),
                sync_time: latencies.sync_time,
                quorum_round_trip: latencies.quorum_round_trip,
                late_heartbeats: acked
                    .filter(|_| *id != self.inner.config.node_id)
                    .map_or(0, |_| counters.peers.get(*id).late_heartbeat_count()),
                has_stepped_aside: latencies.has_stepped_aside,
                has_unstable_link: *id != self.inner.config.node_id
                    && counters
                        .peers
                        .get(*id)
                        .breaks
                        .unstable_since(tokio::time::Instant::now())
                        .is_some(),
            };
            (*id, status)
        };
        Status {
            node_id: self.inner.config.node_id,
            term: metrics.current_term,
            leader: self.leader(),
            is_learner: !voters.contains(&self.inner.config.node_id),
            last_log_index: metrics.last_log_index.unwrap_or(0),
            purged_index: metrics.purged.index().unwrap_or(0),
            committed_index: metrics.local_committed.index().unwrap_or(0),
            applied_term: metrics.last_applied.map_or(0, |id| id.leader_id.term),
            applied_index: self.inner.shared.applied_index().unwrap_or(0),
            members: added_members(&metrics).map(member).collect(),
            log_bytes: self.inner.log.size_bytes(),
        }
    }

    /// Returns the current term.
    pub fn term(&self) -> u64 {
        self.inner.raft.metrics().borrow_watched().current_term
    }

    /// Whether a compaction is about to make room when the store is full. A leader then raises no alarm
    /// for a write over the quota, and rejects it like one that would take the reserve.
    pub fn makes_room(&self) -> &std::sync::atomic::AtomicBool {
        &self.inner.shared.makes_room
    }

    /// Returns `term` as clients see it. After a migration, that continues from the source's term.
    pub fn client_term(&self, term: u64) -> u64 {
        term + self.inner.term_offset.load(Ordering::Acquire)
    }

    /// Returns whether this member is a learner according to its local membership.
    pub fn is_learner(&self) -> bool {
        self.inner.shared.queues.is_learner()
    }

    /// If this member was added as a voter, waits until it is promoted. Until then it serves only
    /// learner requests.
    pub async fn wait_joined(&self) {
        let timeout = self.inner.config.request_timeout();
        while tokio::time::timeout(timeout, self.inner.shared.wait_joined()).await.is_err() {
            tracing::warn!(
                "waiting to become a voter; this member must catch up, and a majority of the \
                 other voters must be running"
            );
        }
    }

    /// Returns whether this member has stopped or failed.
    pub fn is_stopped(&self) -> bool {
        self.inner.jobs.is_closed() || self.has_failed()
    }

    /// Reports a storage error as fatal. Ignored after shutdown, when the storage is already
    /// closed.
    pub fn fail(&self, error: &tripod_storage::Error) {
        if !self.inner.jobs.is_closed() {
            self.inner.fatal.report(error);
        }
    }

    /// Makes all applied changes durable in the engine. Returns `false` if the member is stopping.
    pub async fn flush(&self) -> bool {
        self.inner.flusher.sync().await.is_some() || !self.is_stopped()
    }

    /// Waits until compacted history has been removed from memory and the engine, unless it is held.
    pub async fn wait_compacted(&self) {
        self.inner.flusher.wait_pruned().await;
    }

    /// Returns the counters accumulated since startup.
    pub fn metrics(&self) -> Metrics {
        let counters = &self.inner.shared.counters;
        let (proposals, reads) = self.inner.shared.queues.totals();
        let get = |counter: &std::sync::atomic::AtomicU64| counter.load(Ordering::Relaxed);
        Metrics {
            proposals,
            proposals_failed: get(&counters.proposals_failed),
            batches: get(&counters.batches),
            forwarded: get(&counters.forwarded),
            reads,
            read_rounds: get(&counters.read_rounds),
            leader_changes: get(&counters.leader_changes),
            log_syncs: self.inner.log.syncs(),
            snapshots_sent: get(&counters.snapshots_sent),
            snapshots_received: get(&counters.snapshots_received),
            peer_bytes_sent: get(&counters.peer_bytes_sent),
            peer_bytes_received: get(&counters.peer_bytes_received),
            peers_rejected: get(&counters.peers_rejected),
        }
    }

    /// Waits up to `timeout` for a leader.
    pub async fn wait_leader(&self, timeout: Duration) -> Option<NodeId> {
        let mut routes = self.inner.routes.clone();
        let known = routes.wait_for(|route| *route != Route::None);
        tokio::time::timeout(timeout, known).await.ok()?.ok()?;
        self.leader()
    }

    /// Serves an inbound peer connection until it closes. May be called on any thread, but is
    /// fastest on the consensus thread ([`RaftNode::spawn_on_consensus`]).
    pub fn serve_peer(
        &self,
        stream: Box<dyn PeerStream>,
        identity: PeerIdentity,
    ) -> BoxFuture<'static, ()> {
        // Boxed, so that the caller's crate does not compile it.
        Box::pin(self.inner.server.clone().serve(stream, identity))
    }

    /// Runs a future on the consensus thread until the member stops. Serving a few client
    /// connections there saves them a thread handoff.
    ///
    /// # Errors
    /// Returns [`Error::Stopped`] if the member has stopped or the task queue is full.
    pub fn spawn_on_consensus(
        &self,
        create_task: impl FnOnce() -> LocalBoxFuture<'static, ()> + Send + 'static,
    ) -> Result<(), Error> {
        let sent = self.inner.jobs.try_send(Box::new(create_task));
        sent.map_err(|error| Error::Stopped(error.to_string()))
    }

    /// Registers the handler for leader calls of `kind`. It runs on the leader's consensus thread
    /// and must not block.
    pub fn on_call(
        &self,
        kind: u8,
        handler: impl Fn(Bytes) -> BoxFuture<'static, Bytes> + Send + Sync + 'static,
    ) {
        let handler: CallHandler = Arc::new(handler);
        self.inner.server.handlers.write().insert(kind, handler);
    }

    /// Registers, once, what saves this member's data before a snapshot replaces it that may lack some
    /// of its committed entries. Until that succeeds, the snapshot is refused.
    pub fn on_unchecked_snapshot(
        &self,
        keep: impl Fn() -> BoxFuture<'static, std::io::Result<()>> + Send + Sync + 'static,
    ) {
        let _ = self.inner.server.keep_data.set(Box::new(keep));
    }

    /// Registers, once, a further condition for linearizable reads in a cluster of several members. The
    /// leader checks it after each quorum round, and the reads wait while it is false. It must not block.
    pub fn guard_reads(&self, allows: impl Fn() -> bool + Send + Sync + 'static) {
        let _ = self.inner.server.read_guard.set(Box::new(allows));
    }

    /// Registers the handler for calls of `kind` addressed to this member, leader or not. It runs
    /// on the consensus thread and must not block.
    pub fn on_member_call(
        &self,
        kind: u8,
        handler: impl Fn(Bytes) -> BoxFuture<'static, Bytes> + Send + Sync + 'static,
    ) {
        let handler: CallHandler = Arc::new(handler);
        self.inner.server.member_handlers.write().insert(kind, handler);
    }

    /// Adds a learner.
    ///
    /// # Errors
    /// See [`MemberError`].
    pub async fn add_learner(&self, id: NodeId, peer: Peer) -> Result<(), MemberError> {
        self.add(id, Change::AddLearner(id, peer)).await
    }

    /// Adds a member that votes as soon as it has caught up; until then it is a learner, so that
    /// the quorum never depends on a member that was not started.
    ///
    /// # Errors
    /// See [`MemberError`].
    pub async fn add_voter(&self, id: NodeId, peer: Peer) -> Result<(), MemberError> {
        self.add(id, Change::AddVoter(id, peer)).await
    }

    /// Promotes a caught-up learner to a voter.
    ///
    /// # Errors
    /// See [`MemberError`].
    pub async fn promote(&self, id: NodeId) -> Result<(), MemberError> {
        self.change(Change::Promote(id)).await
    }

    /// Permanently removes a member. Its ID cannot be reused.
    ///
    /// # Errors
    /// See [`MemberError`].
    pub async fn remove(&self, id: NodeId) -> Result<(), MemberError> {
        self.change(Change::Remove(id)).await
    }

    /// Updates a member's peer URLs.
    ///
    /// # Errors
    /// See [`MemberError`].
    pub async fn update_urls(&self, id: NodeId, urls: Vec<String>) -> Result<(), MemberError> {
        self.change(Change::UpdateUrls(id, urls)).await
    }

    /// Transfers leadership to a caught-up voter.
    ///
    /// # Errors
    /// See [`MemberError`].
    pub async fn transfer_leader(&self, to: NodeId) -> Result<(), MemberError> {
        self.change(Change::Transfer(to)).await
    }

    /// Stops the member: fails pending requests, syncs the log and flushes the state.
    pub async fn shutdown(&self) {
        self.stop(StopMode::Graceful).await;
    }

    /// Simulates a process crash, for tests. Nothing more is written, and pending requests fail as
    /// stopped.
    #[doc(hidden)]
    pub async fn kill(&self) {
        self.inner.flusher.abandon();
        self.stop(StopMode::Kill).await;
    }

    async fn stop(&self, mode: StopMode) {
        let stop = self.inner.stop.lock().take();
        if let Some(stop) = stop {
            // The thread may already have exited.
            let _ = stop.send(mode);
        }
        let thread = self.inner.thread.lock().take();
        let Some(thread) = thread else { return };
        let (flusher, log) = (self.inner.flusher.clone(), self.inner.log.clone());
        let (sender, done) = oneshot::channel();
        // Joining blocks, and the caller may be a single-threaded runtime.
        let join = move || {
            if thread.join().is_err() {
                tracing::error!("the consensus thread panicked");
            }
            flusher.stop();
            log.close();
            // The receiver may have been dropped.
            let _ = sender.send(());
        };
        if self.inner.config.platform.spawn("tripod-join", Box::new(join)).is_ok() {
            let _ = done.await;
        }
    }
}

impl fmt::Debug for WeakRaftNode {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("WeakRaftNode").finish_non_exhaustive()
    }
}

impl fmt::Debug for RaftNode {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("RaftNode")
            .field("node_id", &self.inner.config.node_id)
            .finish_non_exhaustive()
    }
}
