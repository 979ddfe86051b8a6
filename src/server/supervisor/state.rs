//! The state that a supervised member keeps across epochs, and its report.

use std::{
    collections::BTreeMap,
    sync::Arc,
    time::{Duration, Instant},
};

use parking_lot::Mutex;
use tokio::sync::watch;
use tripod_raft::{Platform, RaftNode};
use tripod_storage::{apply::StateMachine, engine::Engine};

use super::{
    Summary, data,
    disk::DiskState,
    served::{self, Served},
    stored::{Stored, Transition, write},
};
use crate::{
    centers::{
        member::{
            durability::refuses_writes,
            layout::{Layout, SharedLayout},
            tiebreaker::Tiebreaker,
        },
        protocol::{ClusterReport, MemberReport, PeerContact, Phase, RaftReport},
    },
    config::{CenterMember, Config},
    encryption::Encryption,
    server::{
        Dependencies, StartError,
        certificates::Certificates,
        lifecycle,
        report::{self, LAG_MAX},
        security,
    },
    service::usage::Usage,
};

/// Longest wait for a state change before the peers' reports are checked again.
const RECHECK_INTERVAL: Duration = Duration::from_millis(50);
/// How long the last report of an unreachable leader is trusted. It outlasts the leader's last
/// heartbeat, because a member closes its client port while it is being fenced. If the leader
/// regains its quorum in that time, its followers report none until this expires or a poll succeeds.
const REPORT_ELECTION_TIMEOUTS: u32 = 4;

/// Interval between polls of a peer.
pub(super) const POLL_INTERVAL: Duration = Duration::from_millis(500);
/// For this long after a peer has returned, its last failed probe may be from before.
const PROBE_AGE_MAX: Duration = Duration::from_secs(6);

/// Everything that changes together, so that reports are consistent.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(super) struct State {
    pub(super) stored: Stored,
    /// The cluster and member IDs, if there is a member directory.
    pub(super) ids: Option<(u64, u64)>,
    /// The phase, unless the member is fenced.
    pub(super) phase: Phase,
    /// The frozen log of a fenced member, once it has been read.
    pub(super) summary: Option<Summary>,
    pub(super) start_without_remote: bool,
    /// See [`MemberReport::has_served`].
    pub(super) has_served: bool,
}

/// The parts of a member whose Raft node has started.
#[derive(Clone)]
pub(super) struct Running {
    pub(super) node: RaftNode,
    pub(super) engine: Arc<dyn Engine>,
}

/// The result of polling one peer.
#[derive(Debug, Default)]
struct Polled {
    is_reachable: bool,
    /// Since when every poll has found its Raft running.
    running_since: Option<Instant>,
    /// The last report, its arrival time and its round-trip time.
    last: Option<(MemberReport, Instant, Duration)>,
}

impl Polled {
    /// Returns the last report, unless the peer is unreachable and it is older than `age_max`.
    fn recent(&self, age_max: Duration) -> Option<&MemberReport> {
        let (report, at, _) = self.last.as_ref()?;
        (self.is_reachable || at.elapsed() < age_max).then_some(report)
    }
}

/// State shared by the supervisor, the peer pollers and the recovery API.
pub(in crate::server) struct Recovery {
    /// The configuration that the process started with.
    pub(in crate::server) config: Config,
    /// The same, with the members and centers of the last reload. Locked while `layout` changes.
    pub(super) reloaded: Mutex<Config>,
    pub(in crate::server) layout: SharedLayout,
    pub(in crate::server) tiebreaker: Option<Arc<Tiebreaker>>,
    /// Outlives the member, because the standby front end also needs renewed certificates.
    pub(in crate::server) certificates: Certificates,
    /// Shared with the member, because the recovery API is also served without one.
    pub(in crate::server) audit_log: crate::audit::AuditLog,
    /// That of the member that started last.
    pub(in crate::server) encryption: Mutex<Arc<Encryption>>,
    /// Likewise.
    pub(in crate::server) kubernetes: Mutex<crate::service::overview::Workloads>,
    /// Likewise.
    pub(in crate::server) usage: Mutex<Arc<Usage>>,
    pub(super) platform: Arc<dyn Platform>,
    pub(super) served: Served,
    state: watch::Sender<State>,
    lifecycle: watch::Receiver<lifecycle::State>,
    /// Serializes updates. Readers never wait for the disk.
    writer: Mutex<()>,
    running: Mutex<Option<Running>>,
    /// See [`MemberReport::join_error`].
    pub(super) join_error: Mutex<Option<String>>,
    pub(super) disk: Mutex<DiskState>,
    peers: Mutex<BTreeMap<String, Polled>>,
    started_at: Instant,
    /// Held while the files of a stopped member are used. A fenced member keeps its store open in
    /// here, so that a promotion need not load it. Every other use of the store must close it first.
    pub(in crate::server) files: Mutex<Option<StateMachine>>,
}

impl Recovery {
    pub(super) fn load(
        config: Config,
        dependencies: &Dependencies,
    ) -> Result<Arc<Self>, StartError> {
        let (lifecycle, platform) = (dependencies.state.subscribe(), dependencies.platform.clone());
        let state = data::load_state(&config, &*platform)?;
        let (served, woken) = Served::load(&config);
        let tls = security::tiebreaker_connector(&config)?;
        let recovery = Arc::new(Self {
            tiebreaker: config
                .policy()
                .has_tiebreaker
                .then(|| Tiebreaker::new(&config, tls, platform.clone())),
            certificates: Certificates::start(&config)?,
            audit_log: crate::server::audit::open(&config)?,
            reloaded: Mutex::new(config.clone()),
            layout: SharedLayout::new(Layout::new(&config, state.stored.primary.site.as_deref())),
            config,
            encryption: Mutex::default(),
            kubernetes: Mutex::default(),
            usage: Mutex::default(),
            platform,
            served,
            state: watch::Sender::new(state),
            lifecycle,
            writer: Mutex::default(),
            running: Mutex::default(),
            join_error: Mutex::default(),
            disk: Mutex::default(),
            peers: Mutex::default(),
            started_at: Instant::now(),
            files: Mutex::default(),
        });
        served::keep_current(&recovery, woken)
            .map_err(|source| StartError::Io { action: "start a thread".to_owned(), source })?;
        Ok(recovery)
    }

    pub(super) fn state(&self) -> State {
        self.state.borrow().clone()
    }

    /// Applies `change` and persists the result, or leaves the state unchanged on an error. Blocks.
    pub(super) fn update<E: From<StartError>>(
        &self,
        change: impl FnOnce(&mut State) -> Result<(), E>,
    ) -> Result<(), E> {
        let _writer = self.writer.lock();
        let before = self.state();
        let mut state = before.clone();
        change(&mut state)?;
        if state.stored != before.stored {
            write(&self.config, &state.stored)?;
        }
        if !state.stored.promise.is_fenced() || state.stored.pending.is_some() {
            state.summary = None;
        }
        let config = self.reloaded.lock();
        self.layout.set(Layout::new(&config, state.stored.primary.site.as_deref()));
        self.state.send_replace(state);
        Ok(())
    }

    /// Takes over the members and centers of `new`. No poll may be running.
    pub(super) fn reload(&self, new: &Config) {
        let mut config = self.reloaded.lock();
        let reloaded = config.reloaded(new);
        let old = std::mem::replace(&mut *config, reloaded).center_members;
        self.layout.set(Layout::new(&config, self.state().stored.primary.site.as_deref()));
        for member in old.iter().filter(|member| !config.center_members.contains(member)) {
            self.peers.lock().remove(&member.name);
            self.served.times.lock().peers.remove(&member.name);
        }
    }

    /// Runs `work` on a thread that may block. It completes even if the caller is canceled.
    pub(super) async fn blocking<T: Send + 'static, E: From<StartError> + Send + 'static>(
        self: &Arc<Self>,
        work: impl FnOnce(&Self) -> Result<T, E> + Send + 'static,
    ) -> Result<T, E> {
        let recovery = Arc::clone(self);
        let task = tokio::task::spawn_blocking(move || work(&recovery));
        task.await.map_err(|_| StartError::Stopped)?
    }

    /// Resolves once the running member must stop, with the error that says why.
    pub(in crate::server) async fn interrupted(&self) -> StartError {
        // The sender lives as long as `self`.
        let _ = self.state.subscribe().wait_for(|state| state.stored.is_interrupted()).await;
        StartError::Fenced { epoch: self.state.borrow().stored.promise.fenced_epoch }
    }

    /// Waits until the state differs from `known`, or briefly.
    pub(super) async fn changed(&self, known: &State) {
        let mut state = self.state.subscribe();
        let changed = async { drop(state.wait_for(|state| state != known).await) };
        let _ = tokio::time::timeout(RECHECK_INTERVAL, changed).await;
    }

    pub(super) fn begin_start(&self) -> Result<(), StartError> {
        self.update(|state| {
            state.stored.is_catching_up |= state.ids.is_none();
            state.phase = Phase::Starting;
            Ok(())
        })
    }

    /// Makes a started Raft node available to reports and actions.
    pub(in crate::server) fn attach(&self, node: RaftNode, engine: Arc<dyn Engine>) {
        let ids = (node.config().cluster_id, node.config().node_id);
        let _writer = self.writer.lock();
        self.state.send_modify(|state| state.ids = Some(ids));
        *self.running.lock() = Some(Running { node, engine });
    }

    pub(super) fn finish_start(&self) -> Result<(), StartError> {
        let epoch = self.node().map_or(0, |node| node.state().read().epoch());
        self.update(|state| {
            (state.phase, state.has_served) = (Phase::Serving, true);
            if state.stored.pending.is_none() {
                let promise = &mut state.stored.promise;
                promise.epoch = promise.epoch.max(epoch);
                promise.learn(epoch);
                promise.decision.take_if(|decision| decision.epoch <= epoch);
                (state.stored.is_catching_up, state.stored.lost_data) = (false, None);
            }
            Ok::<_, StartError>(())
        })?;
        self.served.save_soon();
        Ok(())
    }

    /// Takes the parts of a member that has stopped.
    pub(super) fn detach(&self) -> Option<Running> {
        let _writer = self.writer.lock();
        self.state.send_modify(|state| state.phase = Phase::Waiting);
        self.running.lock().take()
    }

    pub(super) fn node(&self) -> Option<RaftNode> {
        self.running.lock().as_ref().map(|running| running.node.clone())
    }

    pub(super) fn needs_summary(&self) -> bool {
        let state = self.state.borrow();
        state.stored.promise.is_fenced()
            && state.stored.pending.is_none()
            && state.summary.is_none()
    }

    pub(super) fn set_summary(&self, summary: Summary) {
        if let Err(error) = &summary {
            tracing::error!(error, "failed to read the data of the fenced member; retrying");
        }
        // Nothing is written, so this cannot fail.
        let _ = self.update(|state| {
            state.summary = Some(summary);
            Ok::<_, StartError>(())
        });
    }

    /// Returns the names of the members that the manifest makes learners, unless a switchover has
    /// changed that.
    pub(in crate::server) fn learners(&self) -> Option<Vec<String>> {
        let config = self.reloaded.lock();
        let names = config.initial_learners.members().map(|(name, _)| name.to_owned());
        (config.primary_site() == Some(&self.layout.get().primary_site)).then(|| names.collect())
    }

    pub(super) fn other_members(&self) -> impl Iterator<Item = CenterMember> {
        let members = self.layout.get().members.clone();
        members.into_iter().filter(|member| member.name != self.config.name)
    }

    /// Records the report of a poll, with its arrival time and round-trip time, or its failure.
    pub(super) fn record_poll(
        &self,
        name: &str,
        result: Option<(MemberReport, Instant, Duration)>,
    ) {
        let mut peers = self.peers.lock();
        let polled = peers.entry(name.to_owned()).or_default();
        polled.is_reachable = result.is_some();
        let is_running = result.as_ref().is_some_and(|(report, ..)| report.raft.is_some());
        polled.running_since =
            is_running.then(|| polled.running_since.unwrap_or_else(Instant::now));
        polled.last = result.or(polled.last.take());
    }

    pub(super) fn poll_timeout(&self) -> Duration {
        Duration::from_millis(2 * self.config.election_timeout_ms)
    }

    pub(super) fn has_polled_all(&self) -> bool {
        self.peers.lock().len() == self.other_members().count()
    }

    pub(super) fn reachable_peers(&self) -> Vec<MemberReport> {
        self.peer_reports(|polled| polled.is_reachable)
    }

    /// Returns the reports of the reachable peers that have no data.
    pub(super) fn empty_peers(&self) -> Vec<MemberReport> {
        self.peer_reports(|it| it.is_reachable && it.last.iter().any(|it| it.0.member_id == 0))
    }

    /// Returns the reports of the reachable peers, if they were asked for after `since`.
    pub(super) fn peers_polled_since(&self, since: Instant) -> Vec<MemberReport> {
        let is_later = |(_, at, round_trip): &(_, Instant, Duration)| *at > since + *round_trip;
        self.peer_reports(|polled| polled.is_reachable && polled.last.iter().any(is_later))
    }

    /// Returns the last report of each peer that has ever responded.
    pub(super) fn known_peers(&self) -> Vec<MemberReport> {
        self.peer_reports(|_| true)
    }

    fn peer_reports(&self, include: impl Fn(&Polled) -> bool) -> Vec<MemberReport> {
        let peers = self.peers.lock();
        let included = peers.values().filter(|polled| include(polled));
        included.filter_map(|polled| Some(polled.last.as_ref()?.0.clone())).collect()
    }

    pub(in crate::server) fn cluster_report(&self) -> ClusterReport {
        ClusterReport {
            primary_site: self.layout.get().primary_site.clone(),
            local: self.report(),
            peers: self.known_peers(),
        }
    }

    pub(super) fn report(&self) -> MemberReport {
        let State { stored, ids, phase, summary, has_served, .. } = self.state();
        let Stored { promise, is_catching_up, pending, archives, restored_us, primary, lost_data } =
            stored;
        let (cluster_id, member_id) = match (&pending, ids.unwrap_or_default()) {
            (Some(Transition::Activate(decision)), (_, id)) => (data::cluster_id(decision), id),
            (Some(Transition::Rejoin { cluster_id, member_id, .. }), _) => {
                (*cluster_id, *member_id)
            }
            (Some(Transition::SetAside { .. }) | None, ids) => ids,
        };
        let node = self.node().filter(|_| !promise.is_fenced() && pending.is_none());
        let config = &self.config;
        let key_error = self.encryption.lock().startup_error.lock().clone();
        // A promotion skips a fenced member that reports an error, and it needs no key.
        let key_error = key_error.filter(|_| node.is_some());
        let key_error =
            key_error.map(|reason| format!("cannot start the Kubernetes API: {reason}"));
        let is_damaged =
            node.is_none() && *self.lifecycle.borrow() == lifecycle::State::WaitingForRepair;
        let damage = is_damaged.then(|| lifecycle::State::WaitingForRepair.to_string());
        let served_us = self.served.times.lock().own_us;
        let (disk, usage) = (self.disk.lock().clone(), self.usage.lock().clone());
        let kubernetes = self.kubernetes.lock().clone();
        let own = report::own(node.as_ref(), &self.certificates.inventory, &usage, &kubernetes);
        let durability_settings = config.durability_settings();
        let differs =
            |(peer, ..): &(MemberReport, _, _)| peer.durability_settings != durability_settings;
        let peer_settings_differ = self.peers.lock().values().flat_map(|it| &it.last).any(differs);
        MemberReport {
            format_version_max: self.config.format_version_max,
            durability_settings,
            peer_settings_differ,
            refuses_writes: node
                .iter()
                .any(|it| refuses_writes(&it.state().read(), config.policy())),
            tiebreaker: self.tiebreaker.as_ref().map(|it| it.report(cluster_id)),
            has_served,
            election_timeout_ms: Some(config.election_timeout_ms),
            cluster: config.initial_cluster_token.clone(),
            name: config.name.clone(),
            center: config.center.clone(),
            site: config.site.clone(),
            peer_urls: config.initial_advertise_peer_urls.iter_strs().map(str::to_owned).collect(),
            phase: match pending {
                _ if promise.is_fenced() => Phase::Fenced,
                Some(_) => Phase::Starting,
                None => phase,
            },
            has_just_started: self.started_at.elapsed() < self.poll_timeout() + 2 * POLL_INTERVAL,
            cluster_id,
            member_id,
            has_data: ids.is_some() && !is_catching_up && !matches!(summary, Some(Err(_))),
            has_lost_data: lost_data.is_some() && member_id == 0,
            served_us,
            restored_us: Some(restored_us),
            epoch: promise.epoch,
            fenced_epoch: promise.fenced_epoch,
            newest_epoch: promise.newest_epoch,
            decision: promise.decision,
            primary: Some(primary),
            raft: node.as_ref().zip(own.raft).map(|(node, raft)| self.with_polls(node, raft)),
            log: summary.clone().and_then(Result::ok).flatten(),
            error: summary.and_then(Result::err).or(key_error).or(damage),
            join_error: self.join_error.lock().clone().filter(|_| member_id == 0),
            free_disk_bytes: disk.free_bytes,
            disk_error: disk.error,
            archives,
            peers: self.other_members().map(|member| self.contact(&member)).collect(),
            ..own
        }
    }

    /// A leader that has lost its quorum keeps sending heartbeats to the members that it reaches,
    /// and the last one counts for a while after it is fenced. Only its own report shows that it
    /// can no longer commit.
    fn with_polls(&self, node: &RaftNode, mut report: RaftReport) -> RaftReport {
        let leader = report.leader.map(|id| (node.config().cluster_id, id));
        let is_deposed = |peer: &MemberReport| {
            Some((peer.cluster_id, peer.member_id)) == leader && cannot_commit(peer, report.term)
        };
        let age_max = REPORT_ELECTION_TIMEOUTS * node.config().election_timeout();
        let peers = self.peers.lock();
        if peers.values().filter_map(|polled| polled.recent(age_max)).any(is_deposed) {
            report.leader = None;
        }
        // A new leader takes several round trips to find where a log matches its own. Until then,
        // the member knows better how far it is.
        for peer in peers.values().filter_map(|polled| polled.recent(age_max)) {
            if let Some(raft) = &peer.raft
                && report.lagging.contains(&peer.member_id)
                && raft.applied_term.is_some_and(|term| term < report.term)
                && node.lag(raft.applied_index, report.applied_index).age <= LAG_MAX
            {
                report.lagging.retain(|id| *id != peer.member_id);
            }
        }
        let settled = peers.values().filter(|polled| {
            polled.running_since.is_some_and(|since| since.elapsed() > PROBE_AGE_MAX)
        });
        let unreachable = settled
            .filter_map(|polled| polled.recent(age_max))
            .filter(|peer| node.fails_probes(peer.member_id));
        report.unreachable_peers = unreachable.map(|peer| peer.name.clone()).collect();
        report
    }

    fn contact(&self, member: &CenterMember) -> PeerContact {
        let peers = self.peers.lock();
        let polled = peers.get(&member.name);
        let last = polled.and_then(|polled| polled.last.as_ref());
        let number = |value: u128| u64::try_from(value).unwrap_or(u64::MAX);
        PeerContact {
            name: member.name.clone(),
            center: member.center.clone(),
            site: member.site.clone(),
            is_reachable: polled.is_some_and(|polled| polled.is_reachable),
            last_contact_ms: last.map(|(_, at, _)| number(at.elapsed().as_millis())),
            round_trip_us: last.map(|(.., round_trip)| number(round_trip.as_micros())),
            had_just_started: last.is_some_and(|(report, ..)| report.has_just_started),
            served: self.served.times.lock().peers.get(&member.name).copied(),
        }
    }
}

/// Returns whether the report of the leader of `term` shows that it can no longer commit. The
/// report may predate its election.
fn cannot_commit(leader: &MemberReport, term: u64) -> bool {
    let has_lost_quorum = |raft: &RaftReport| raft.term == term && raft.has_lost_quorum;
    leader.is_fenced() || leader.raft.as_ref().is_some_and(has_lost_quorum)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn report_of_a_candidate_does_not_depose_it_after_it_wins() {
        let leaderless = |has_lost_quorum| {
            let raft = RaftReport { term: 2, has_lost_quorum, ..RaftReport::default() };
            MemberReport { raft: Some(raft), ..MemberReport::default() }
        };
        assert!(!cannot_commit(&leaderless(false), 2));
        assert!(cannot_commit(&leaderless(true), 2));
        assert!(!cannot_commit(&leaderless(true), 3), "it was elected again");
    }

    #[test]
    fn report_of_an_unreachable_peer_expires() {
        let last = Some((MemberReport::default(), Instant::now(), Duration::ZERO));
        let mut polled = Polled { last, ..Polled::default() };
        assert!(polled.recent(Duration::from_secs(3600)).is_some());
        assert!(polled.recent(Duration::ZERO).is_none());
        polled.is_reachable = true;
        assert!(polled.recent(Duration::ZERO).is_some());
    }
}
