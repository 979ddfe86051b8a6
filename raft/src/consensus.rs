//! The consensus thread: builds a member's components, runs its tasks and shuts them down in order.

mod preflight;
mod startup;

use std::{
    sync::{
        Arc,
        atomic::{AtomicBool, Ordering},
    },
    thread::JoinHandle,
    time::Duration,
};

use openraft::{LogIdOptionExt, ServerState, async_runtime::WatchReceiver};
use parking_lot::RwLock;
use tokio::sync::{mpsc, oneshot, watch};
use tripod_storage::{apply::StateMachine, engine::Engine};

use self::startup::{enable_elections, initialize, wait_for_recovery, warn_if_moved};
use crate::{
    Config, Error, LeaderState,
    apply::{
        flusher::{FlushSettings, Flusher},
        retention,
        snapshot::SnapshotDir,
        state_machine::StateStore,
    },
    fatal::Fatal,
    heartbeats,
    lifecycle::{Bootstrap, Job, Raft, StopMode},
    log::log_store::{DurableIndex, LogStore},
    members::{self, Members},
    peer::{
        addresses::Addresses, link::Dialer, network::Network, probe, server::PeerServer, unstable,
    },
    queue::{
        Queues,
        route::{Route, Routes},
        shared_state::SharedState,
        sole_voter::SoleVoter,
    },
    request::{proposer::Proposer, reads::Reads},
    transport::PeerTransport,
    types::{Membership, NodeId},
    versions::Versions,
};

/// The components that a member's handle needs.
pub(crate) struct Started {
    pub(crate) raft: Raft,
    pub(crate) shared: Arc<SharedState>,
    pub(crate) state: Arc<RwLock<StateMachine>>,
    pub(crate) log: LogStore,
    pub(crate) flusher: Flusher,
    pub(crate) network: Network,
    pub(crate) routes: Routes,
    pub(crate) leader_states: watch::Receiver<LeaderState>,
    pub(crate) server: Arc<PeerServer>,
    pub(crate) members: Members,
    pub(crate) jobs: mpsc::Sender<Job>,
    pub(crate) stop: oneshot::Sender<StopMode>,
    pub(crate) thread: JoinHandle<()>,
}

/// How long the store may stall while proposals wait for it.
const STORE_STALL_MAX: Duration = Duration::from_secs(60);

/// Maximum number of tasks queued for the thread, which spawns one per loop iteration.
const JOBS_MAX: usize = 1 << 16;

/// Inputs of the consensus thread.
struct ThreadInputs {
    config: Config,
    bootstrap: Bootstrap,
    shared: Arc<SharedState>,
    log: LogStore,
    store: StateStore,
    state: Arc<RwLock<StateMachine>>,
    snapshots: SnapshotDir,
    network: Network,
    fatal: Fatal,
    jobs: mpsc::Receiver<Job>,
    stop: oneshot::Receiver<StopMode>,
}

/// Handles that the thread returns once Raft is running.
struct Running {
    raft: Raft,
    routes: Routes,
    leader_states: watch::Receiver<LeaderState>,
    server: Arc<PeerServer>,
    members: Members,
}

/// Opens storage and starts the threads. `loaded` is the state in `engine`, if it is at hand.
pub(crate) fn start(
    config: &Config,
    bootstrap: Bootstrap,
    (engine, loaded): (Arc<dyn Engine>, Option<StateMachine>),
    transport: Arc<dyn PeerTransport>,
    fatal: Fatal,
) -> Result<Started, Error> {
    let snapshots = SnapshotDir::open(config)?;
    let durable = DurableIndex::default();
    let log = LogStore::open(config, durable.clone(), fatal.clone());
    let log = log.map_err(Error::from_log_error)?;
    let needs_log = matches!(bootstrap, Bootstrap::Existing | Bootstrap::ForceNewCluster);
    if needs_log && log.is_pristine() {
        return Err(Error::Bootstrap(format!(
            "no Raft log found in {}",
            config.wal_dir().display()
        )));
    }
    log.claim(config.cluster_id, config.node_id)?;
    let is_replaced = snapshots.recover(&engine).map_err(Error::from_state_error)?;
    let load = || StateMachine::open(engine.clone(), config.state.clone());
    let state = loaded.filter(|_| !is_replaced).map_or_else(load, Ok);
    let state = state.map_err(Error::from_state_error)?;
    let versions = Arc::new(Versions::new(config));
    versions.advance(state.cluster_version())?;
    preflight::check(config, &bootstrap, &log, state.last_applied())?;
    let state = Arc::new(RwLock::new(state));
    let settings = FlushSettings {
        bytes: config.flush_bytes,
        interval: Duration::from_millis(config.flush_interval_ms),
        sync_interval: Duration::from_millis(config.engine_sync_interval_ms),
        compact_keys: config.compact_keys.max(1),
        compact_interval: config.compact_interval,
        stall_max: STORE_STALL_MAX,
    };
    let platform = &*config.platform;
    let flusher =
        Flusher::start(state.clone(), engine.clone(), settings, durable, fatal.clone(), platform)?;
    flusher.set_watermark(log.watermark_file());
    let queues = Arc::new(Queues::new(config.request_bytes_max).with_versions(versions.clone()));
    let shared = Arc::new(SharedState::new(config.node_id, config.platform.random(), queues));
    let store = StateStore::new(
        state.clone(),
        engine,
        snapshots.clone(),
        shared.clone(),
        flusher.clone(),
        config.flush_bytes_max,
        log.clone(),
    )
    .map_err(|error| Error::Bootstrap(error.to_string()))?
    .with_slow_apply(config.slow_apply);
    let dialer = Dialer {
        transport,
        addresses: Arc::default(),
        cluster_id: config.cluster_id,
        node_id: config.node_id,
        counters: shared.counters.clone(),
        versions,
        fatal: fatal.clone(),
    };
    // A crash may have kept a vote but lost the initial membership.
    if let (Bootstrap::New { members }, None) = (&bootstrap, log.last_log_id()) {
        members.iter().for_each(|(id, peer)| dialer.addresses.insert_if_absent(*id, peer));
    }
    let append_timeout = (2 * config.election_timeout()).max(Duration::from_secs(2));
    let network = Network::new(dialer, append_timeout, log.clone());
    let (jobs, job_queue) = mpsc::channel(JOBS_MAX);
    let (stop, stopped) = oneshot::channel();
    let inputs = ThreadInputs {
        config: config.clone(),
        bootstrap,
        shared: shared.clone(),
        log: log.clone(),
        store,
        state: state.clone(),
        snapshots,
        network: network.clone(),
        fatal,
        jobs: job_queue,
        stop: stopped,
    };
    let (ready, ready_rx) = std::sync::mpsc::channel();
    let thread =
        config
            .platform
            .spawn("tripod-consensus", Box::new(move || run(inputs, &ready)))
            .map_err(|source| Error::Io { action: "start the consensus thread".into(), source })?;
    let running = ready_rx.recv().unwrap_or_else(|_| Err(Error::Stopped("during startup".into())));
    match running {
        Ok(Running { raft, routes, leader_states, server, members }) => Ok(Started {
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
        }),
        Err(error) => {
            // `error` has the cause, and a panic has already been printed.
            let _ = thread.join();
            flusher.stop();
            Err(error)
        }
    }
}

/// Entry point of the consensus thread.
fn run(inputs: ThreadInputs, ready: &std::sync::mpsc::Sender<Result<Running, Error>>) {
    // Unlike a `LocalSet`, a local runtime wakes its tasks without a system call.
    let runtime = tokio::runtime::Builder::new_current_thread()
        .enable_all()
        .build_local(tokio::runtime::LocalOptions::default());
    let runtime = match runtime {
        Ok(runtime) => runtime,
        Err(source) => {
            let error = Error::Io { action: "create the consensus runtime".into(), source };
            // `start` is blocked on this channel.
            let _ = ready.send(Err(error));
            return;
        }
    };
    let (shared, fatal) = (inputs.shared.clone(), inputs.fatal.clone());
    let guard = ExitGuard { shared, fatal };
    runtime.block_on(consensus(inputs, ready));
    // Drops the remaining connections and tasks.
    runtime.shutdown_background();
    drop(guard);
}

/// Notifies all waiters when the thread exits, even on a panic.
struct ExitGuard {
    shared: Arc<SharedState>,
    fatal: Fatal,
}

impl Drop for ExitGuard {
    fn drop(&mut self) {
        if std::thread::panicking() {
            self.fatal.report_message("the consensus thread panicked");
        }
        self.shared.stop();
    }
}

async fn consensus(inputs: ThreadInputs, ready: &std::sync::mpsc::Sender<Result<Running, Error>>) {
    let ThreadInputs {
        config,
        bootstrap,
        shared,
        log,
        store,
        state,
        snapshots,
        network,
        fatal,
        mut jobs,
        mut stop,
    } = inputs;
    let settings = match config.to_openraft() {
        // See `enable_elections`.
        Ok(settings) if log.epoch_term() > 0 => {
            Arc::new(openraft::Config { enable_elect: false, ..(*settings).clone() })
        }
        Ok(settings) => settings,
        Err(error) => {
            let _ = ready.send(Err(error));
            return;
        }
    };
    // This also holds after a restart, since a member that lost its data may be restarted
    // repeatedly.
    let is_new = matches!(bootstrap, Bootstrap::New { .. }) && log.has_only_initial_entry();
    tokio::spawn(log.clone().run_deferred_sync());
    tokio::spawn(tripod_common::idle::release_idle_memory());
    let raft = match Raft::new(config.node_id, settings, network.clone(), log.clone(), store).await
    {
        Ok(raft) => raft,
        Err(error) => {
            let _ = ready.send(Err(Error::Stopped(error.to_string())));
            return;
        }
    };
    // A joining member may have stored a vote but no entry, and so has no membership to wait for.
    if log.last_log_id().is_some() {
        wait_for_recovery(&raft).await;
    }
    tokio::spawn(enable_elections(raft.clone(), log.epoch_term()));
    warn_if_moved(&config, &raft);
    shared.set_running();
    let initial_peer_urls = match &bootstrap {
        Bootstrap::New { members } => {
            members.values().flat_map(|peer| peer.peer_urls.iter().cloned()).collect()
        }
        Bootstrap::Join | Bootstrap::Existing | Bootstrap::ForceNewCluster => {
            config.join_urls.clone()
        }
    };
    let running = spawn_tasks(
        &config,
        initial_peer_urls,
        is_new,
        &raft,
        &shared,
        &log,
        &network,
        snapshots.clone(),
        &state,
        &fatal,
    );
    tokio::spawn(retention::run(
        config.clone(),
        raft.clone(),
        log.clone(),
        state,
        snapshots.clone(),
    ));
    tokio::spawn(initialize(config.clone(), bootstrap, raft.clone()));
    if ready.send(Ok(running)).is_err() {
        return;
    }
    let mode = loop {
        tokio::select! {
            biased;
            mode = &mut stop => break mode.unwrap_or(StopMode::Graceful),
            job = jobs.recv() => match job {
                Some(job) => {
                    tokio::task::spawn_local(job());
                }
                None => break StopMode::Graceful,
            }
        }
    };
    tracing::info!(node_id = config.node_id, ?mode, "stopping member");
    if fatal.has_failed() {
        // The disk may be full.
        snapshots.discard();
    }
    if mode == StopMode::Kill {
        return;
    }
    shared.stop();
    if let Err(error) = raft.shutdown().await {
        tracing::warn!(%error, "failed to shut down Raft cleanly");
    }
    // Acknowledges pending writes. Errors are fatal and have already been reported.
    let _ = log.finish();
}

/// Spawns the member's background tasks.
#[expect(clippy::too_many_arguments, reason = "called once, during startup")]
fn spawn_tasks(
    config: &Config,
    initial_peer_urls: Vec<String>,
    is_new: bool,
    raft: &Raft,
    shared: &Arc<SharedState>,
    log: &LogStore,
    network: &Network,
    snapshots: SnapshotDir,
    state: &Arc<RwLock<StateMachine>>,
    fatal: &Fatal,
) -> Running {
    let (leader_state, leader_states) = watch::channel(LeaderState::NotLeader);
    let (route, routes) = watch::channel(Route::None);
    let paused = Arc::new(AtomicBool::new(false));
    let sole_voter = Arc::new(SoleVoter::new(shared.queues.clone(), log.clone()));
    let (members, changes) = Members::new(routes.clone());
    let proposer = Proposer {
        raft: raft.clone(),
        shared: shared.clone(),
        state: state.clone(),
        network: network.clone(),
        routes: routes.clone(),
        timeout: config.request_timeout(),
        failover_grace: config.election_timeout() / 5,
        stall_threshold: config.election_timeout(),
        spin: config.spin,
        fatal: fatal.clone(),
        paused: paused.clone(),
    };
    tokio::spawn(proposer.run());
    tokio::spawn(heartbeats::run(raft.clone(), routes.clone(), config.heartbeat_interval()));
    tokio::spawn(probe::run(
        shared.clone(),
        raft.clone(),
        network.clone(),
        config.peer_urls.clone(),
    ));
    tokio::spawn(unstable::step_aside(raft.clone(), network.clone(), config.election_timeout()));
    let worker = members::Worker {
        node_id: config.node_id,
        raft: raft.clone(),
        routes: routes.clone(),
        sole_voter: sole_voter.clone(),
        shared: shared.clone(),
        state: state.clone(),
        log: log.clone(),
        limits: members::Limits {
            learners_max: config.learners_max,
            election_timeout: config.election_timeout(),
            heartbeat_interval: config.heartbeat_interval(),
            timeout: config.request_timeout(),
            strict: config.strict_reconfiguration,
        },
        paused: paused.clone(),
        last_step_down: parking_lot::Mutex::default(),
    };
    tokio::spawn(worker.run(changes));
    let server = Arc::new(PeerServer::new(
        config,
        raft.clone(),
        shared.clone(),
        routes.clone(),
        members.clone(),
        paused,
        network.clone(),
        is_new,
        fatal.clone(),
        initial_peer_urls,
        log.clone(),
        snapshots,
        state.clone(),
    ));
    let reads = Reads {
        raft: raft.clone(),
        shared: shared.clone(),
        network: network.clone(),
        server: server.clone(),
        routes: routes.clone(),
        timeout: config.request_timeout(),
        confirm_timeout: config.election_timeout(),
    };
    tokio::spawn(reads.run());
    let watcher = StateWatcher {
        node_id: config.node_id,
        raft: raft.clone(),
        shared: shared.clone(),
        log: log.clone(),
        sole_voter,
        addresses: network.addresses().clone(),
        fatal: fatal.clone(),
        route,
        leader_state,
        leader: None,
    };
    // Done synchronously because requests may arrive as soon as this function returns.
    watcher.update_voter_status(raft.metrics().borrow_watched().membership_config.membership());
    tokio::spawn(watcher.run());
    Running { raft: raft.clone(), routes, leader_states, server, members }
}

/// Tracks leader and membership changes reported by openraft.
struct StateWatcher {
    node_id: NodeId,
    raft: Raft,
    shared: Arc<SharedState>,
    log: LogStore,
    sole_voter: Arc<SoleVoter>,
    addresses: Arc<Addresses>,
    fatal: Fatal,
    route: watch::Sender<Route>,
    leader_state: watch::Sender<LeaderState>,
    leader: Option<NodeId>,
}

impl StateWatcher {
    async fn run(mut self) {
        let mut metrics = self.raft.server_metrics();
        'running: loop {
            let mut current = metrics.borrow_and_update().clone();
            let membership = current.membership_config.membership();
            let moved = self.addresses.update(membership);
            if !moved.is_empty() {
                // Reset openraft's backoff too. If Raft has stopped, the loop exits below.
                let _ = self.raft.trigger().reset_backoff(moved).await;
            }
            self.update_voter_status(membership);
            let is_leader = current.state == ServerState::Leader
                && current.current_leader == Some(self.node_id);
            let route = match current.current_leader {
                _ if is_leader => Route::Local,
                Some(id) if id != self.node_id && membership.get_node(&id).is_some() => {
                    Route::Remote(id)
                }
                _ => Route::None,
            };
            self.update_leader(&route, &current.vote.to_string());
            // Defer the fsync so that a leader can first send the entries, and a follower can first
            // apply and respond to those already committed.
            self.log.set_deferred(membership.nodes().count() > 1);
            if !is_leader {
                self.sole_voter.disable();
            }
            self.route.send_if_modified(|old| {
                let changed = *old != route;
                *old = route;
                changed
            });
            let term = current.vote.leader_id.term;
            let state =
                if is_leader { LeaderState::Leader { term } } else { LeaderState::NotLeader };
            self.leader_state.send_if_modified(|old| std::mem::replace(old, state) != state);
            if is_leader && !self.sole_voter.is_enabled() {
                let (sole_voter, raft, shared) =
                    (self.sole_voter.clone(), self.raft.clone(), self.shared.clone());
                let node_id = self.node_id;
                tokio::spawn(async move { sole_voter.try_enable(node_id, &raft, &shared).await });
            }
            // The time of the last contact changes with each message from the leader.
            loop {
                if metrics.changed().await.is_err() {
                    break 'running;
                }
                let next = metrics.borrow_watched();
                current.last_leader_contact = next.last_leader_contact;
                if *next != current {
                    break;
                }
            }
        }
        self.route.send_replace(Route::None);
        self.sole_voter.disable();
        let state = self.raft.metrics().borrow_watched().running_state.clone();
        match state {
            Err(openraft::errors::Fatal::Stopped) => {}
            // Raft exited without a shutdown request or an error, so its task panicked.
            Ok(()) if !self.shared.queues.is_closed() => {
                self.fatal.report_message("Raft task exited unexpectedly");
            }
            Ok(()) => {}
            Err(error) => {
                self.fatal.report(&error);
            }
        }
    }

    /// Records whether this member is a voter.
    fn update_voter_status(&self, membership: &Membership) {
        let is_voter = membership.get_joint_config().iter().any(|ids| ids.contains(&self.node_id));
        self.shared.set_voter_status(is_voter, is_joining(membership, self.node_id));
    }

    fn update_leader(&mut self, route: &Route, vote: &str) {
        let leader = match route {
            Route::None => None,
            Route::Local => Some(self.node_id),
            Route::Remote(id) => Some(*id),
        };
        if leader == self.leader {
            return;
        }
        self.leader = leader;
        if let Some(leader) = leader {
            self.shared.counters.leader_changes.fetch_add(1, Ordering::Relaxed);
            *self.shared.counters.leader_changed_at.lock() = tokio::time::Instant::now();
            let committed_index = self.raft.metrics().borrow_watched().local_committed.index();
            tracing::info!(
                node_id = self.node_id,
                leader,
                vote,
                committed = committed_index,
                "leader elected"
            );
        } else {
            tracing::info!(node_id = self.node_id, vote, "lost leader");
        }
    }
}

/// Returns whether member `id` was added as a voter, and its promotion is not complete. A joint
/// configuration still needs a majority of the old voters, so `id` cannot yet make up for one of them.
pub(crate) fn is_joining(membership: &Membership, id: NodeId) -> bool {
    membership.get_node(&id).is_some_and(|peer| peer.promote)
        && !membership.get_joint_config().iter().all(|ids| ids.contains(&id))
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeMap;

    use super::*;
    use crate::types::Peer;

    #[test]
    fn member_joins_once_the_joint_configuration_has_ended() {
        let is_joining = |configs: &[&[NodeId]], promote| {
            let configs = configs.iter().map(|ids| ids.iter().copied().collect()).collect();
            let peer = |id| (id, Peer { promote, ..Peer::from_url(format!("http://m{id}")) });
            let peers: BTreeMap<_, _> = (1..=3).map(peer).collect();
            is_joining(&Membership::new(configs, peers).unwrap(), 3)
        };
        assert!(is_joining(&[&[1, 2]], true));
        assert!(is_joining(&[&[1, 2], &[1, 2, 3]], true));
        assert!(!is_joining(&[&[1, 2, 3]], true));
        assert!(!is_joining(&[&[1, 2, 3], &[1, 3]], true), "another member leaves");
        assert!(!is_joining(&[&[1, 2]], false), "a learner");
    }
}
