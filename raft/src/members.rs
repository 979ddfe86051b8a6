//! Runs membership changes and leadership transfers on the leader, one at a time.
//!
//! Invariants:
//! - a change runs to completion even if its caller has gone away;
//! - the sole-voter read fast path ([`SoleVoter`]) is disabled before a change is proposed, and is
//!   enabled again only once the log shows that it is safe;
//! - a new leader completes a joint configuration that a failed leader left behind;
//! - a new voter first catches up as a learner, so quorum never depends on a member that has not
//!   started (etcd adds the voter immediately).

mod rules;
mod transfer;

use std::{
    collections::BTreeSet,
    sync::{Arc, atomic::AtomicBool},
    time::Duration,
};

use openraft::{
    ChangeMembers, Instant as _,
    async_runtime::WatchReceiver,
    errors::{ChangeMembershipError, ClientWriteError, RaftError},
};
use parking_lot::{Mutex, RwLock};
use serde::{Deserialize, Serialize};
use tokio::{
    sync::{mpsc, oneshot},
    time::Instant,
};
use tripod_storage::{apply::StateMachine, codec, log::META_BYTES_MAX};

use self::rules::{Voter, VoterHealth};
use crate::{
    config::LEARNER_LAG_MAX,
    error::MemberError,
    lifecycle::Raft,
    log::log_store::LogStore,
    queue::{
        route::{Route, Routes},
        shared_state::SharedState,
        sole_voter::SoleVoter,
    },
    types::{Membership, NodeId, Peer, StoredMembership, TypeConfig, added_members, voters},
};

/// Maximum number of queued changes.
const QUEUE_CAPACITY: usize = 16;

/// Minimum time between leadership transfers triggered by a stalled store.
const STEP_DOWN_COOLDOWN: Duration = Duration::from_secs(30);

/// How often the leader checks for unfinished joint configurations and learners to promote.
const MAINTENANCE_INTERVAL: Duration = Duration::from_millis(250);

/// A change request, as sent to the leader.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) enum Change {
    AddLearner(NodeId, Peer),
    AddVoter(NodeId, Peer),
    Promote(NodeId),
    Remove(NodeId),
    UpdateUrls(NodeId, Vec<String>),
    Transfer(NodeId),
    /// Sets a member's center and site.
    SetLocation(NodeId, String, String),
    /// Demotes voters to learners.
    Demote(BTreeSet<NodeId>),
    /// Replaces the first ID with the second. It is never sent to another member.
    Replace(NodeId, NodeId),
}

type Job = (Change, oneshot::Sender<Result<(), MemberError>>);

/// Handle for submitting changes. Clones share the queue.
#[derive(Clone)]
pub(crate) struct Members {
    jobs: mpsc::Sender<Job>,
    routes: Routes,
}

impl Members {
    /// Returns the handle and the receiver for [`Worker::run`].
    pub(crate) fn new(routes: Routes) -> (Self, mpsc::Receiver<Job>) {
        let (jobs, queue) = mpsc::channel(QUEUE_CAPACITY);
        (Self { jobs, routes }, queue)
    }

    /// Applies a change. Fails unless this member is the leader.
    pub(crate) async fn change_locally(&self, change: Change) -> Result<(), MemberError> {
        let leader = match &*self.routes.borrow() {
            Route::Local => None,
            Route::Remote(id) => Some(Some(*id)),
            Route::None => Some(None),
        };
        if let Some(leader) = leader {
            return Err(MemberError::NotLeader { leader });
        }
        let (sender, receiver) = oneshot::channel();
        self.jobs.try_send((change, sender)).map_err(|error| match error {
            mpsc::error::TrySendError::Full(_) => MemberError::InProgress,
            mpsc::error::TrySendError::Closed(_) => MemberError::Stopped,
        })?;
        receiver.await.unwrap_or(Err(MemberError::Stopped))
    }
}

/// Limits and timeouts for membership changes.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Limits {
    pub(crate) learners_max: usize,
    pub(crate) election_timeout: Duration,
    pub(crate) heartbeat_interval: Duration,
    /// Timeout for one change.
    pub(crate) timeout: Duration,
    /// Whether to reject changes that risk losing quorum.
    pub(crate) strict: bool,
}

/// Applies queued changes. Each member runs one worker on its consensus thread.
pub(crate) struct Worker {
    pub(crate) node_id: NodeId,
    pub(crate) raft: Raft,
    pub(crate) routes: Routes,
    pub(crate) sole_voter: Arc<SoleVoter>,
    pub(crate) shared: Arc<SharedState>,
    pub(crate) state: Arc<RwLock<StateMachine>>,
    pub(crate) log: LogStore,
    pub(crate) limits: Limits,
    /// Pauses proposals so that the target of a leadership transfer can catch up.
    pub(crate) paused: Arc<AtomicBool>,
    /// When this member last stepped down because its store stalled.
    pub(crate) last_step_down: Mutex<Option<Instant>>,
}

impl Worker {
    /// Runs until dropped.
    pub(crate) async fn run(self, mut queue: mpsc::Receiver<Job>) {
        let mut tick = tokio::time::interval(MAINTENANCE_INTERVAL);
        tick.set_missed_tick_behavior(tokio::time::MissedTickBehavior::Delay);
        loop {
            tokio::select! {
                job = queue.recv() => {
                    let Some((change, reply)) = job else { return };
                    tracing::info!(?change, "membership change");
                    let result = self.apply(change).await;
                    if let Err(error) = &result {
                        tracing::info!(%error, "membership change failed");
                    }
                    // The receiver may have been dropped.
                    let _ = reply.send(result);
                }
                _ = tick.tick() => self.maintain().await,
            }
        }
    }

    async fn apply(&self, change: Change) -> Result<(), MemberError> {
        // Otherwise the next change would complete it implicitly, without knowing whether to retain
        // the outgoing voters.
        self.complete_joint().await?;
        match change {
            Change::AddLearner(id, peer) => self.add(id, Peer { promote: false, ..peer }).await,
            Change::AddVoter(id, peer) => self.add(id, Peer { promote: true, ..peer }).await,
            Change::Promote(id) => self.promote(id).await,
            Change::Remove(id) => self.remove(id).await,
            Change::UpdateUrls(id, urls) => self.update_urls(id, urls).await,
            Change::Transfer(to) => self.transfer(to).await,
            Change::SetLocation(id, center, site) => self.set_location(id, center, site).await,
            Change::Demote(ids) => self.demote(ids).await,
            Change::Replace(old, new) => self.replace(old, new).await,
        }
    }

    fn membership(&self) -> Arc<StoredMembership> {
        self.raft.metrics().borrow_watched().membership_config.clone()
    }

    async fn add(&self, id: NodeId, peer: Peer) -> Result<(), MemberError> {
        let membership = self.membership();
        let membership = membership.membership();
        // A member that is added, removed and re-added within a second gets the same ID. etcd
        // returns the same error.
        if self.shared.is_removed(id) {
            return Err(MemberError::NotFound);
        }
        let metrics = self.raft.metrics().borrow_watched().clone();
        if id == 0 || added_members(&metrics).any(|(added, _)| *added == id) {
            return Err(MemberError::IdExists);
        }
        if has_url(added_members(&metrics), None, &peer.peer_urls) {
            return Err(MemberError::PeerUrlExists);
        }
        // An earlier attempt may still commit, or be discarded.
        if membership.get_node(&id).is_some() || has_url(membership.nodes(), None, &peer.peer_urls)
        {
            return Err(MemberError::InProgress);
        }
        check_size(membership, &peer)?;
        let is_learner = !peer.promote;
        let is_permanent = |id: &NodeId| membership.get_node(id).is_some_and(|peer| !peer.promote);
        let learners = membership.non_write_voter_ids().filter(is_permanent).count();
        if is_learner && learners >= self.limits.learners_max {
            return Err(MemberError::TooManyLearners);
        }
        if self.limits.strict {
            self.voter_health(membership).await.check_add(is_learner)?;
        }
        self.change(ChangeMembers::AddNodes([(id, peer)].into())).await
    }

    async fn promote(&self, id: NodeId) -> Result<(), MemberError> {
        let membership = self.membership();
        let membership = membership.membership();
        if membership.get_node(&id).is_none() {
            return Err(MemberError::NotFound);
        }
        let auto_promotes = membership.get_node(&id).is_some_and(|peer| peer.promote);
        if auto_promotes || voters(membership).contains(&id) {
            return Err(MemberError::NotLearner);
        }
        if !self.in_sync(id) {
            return Err(MemberError::LearnerNotReady);
        }
        if self.limits.strict {
            self.voter_health(membership).await.check_promote()?;
        }
        self.change(ChangeMembers::AddVoterIds([id].into())).await
    }

    /// Returns whether the follower is active and close to the end of the leader's log.
    fn in_sync(&self, id: NodeId) -> bool {
        self.is_near_end(id) && self.is_active(id)
    }

    fn is_near_end(&self, id: NodeId) -> bool {
        let metrics = self.raft.metrics();
        let metrics = metrics.borrow_watched();
        let matched = metrics
            .replication
            .as_ref()
            .and_then(|by_member| by_member.get(&id).copied().flatten());
        let Some(matched) = matched else { return false };
        let last = metrics.last_log_index.unwrap_or(0);
        matched.index + LEARNER_LAG_MAX >= last
    }

    /// Returns whether the follower acknowledged a heartbeat within an election timeout.
    fn is_active(&self, id: NodeId) -> bool {
        self.time_since_ack(id).is_some_and(|elapsed| elapsed < self.limits.election_timeout)
    }

    /// Returns the time since the follower's last acknowledgment.
    fn time_since_ack(&self, id: NodeId) -> Option<Duration> {
        let metrics = self.raft.metrics();
        let metrics = metrics.borrow_watched();
        let acked = metrics.heartbeat.as_ref()?.get(&id).copied().flatten()?;
        Some(acked.elapsed())
    }

    /// Returns the health of current and pending voters. A voter is active if it responds within
    /// the next half election timeout; it may have failed since any earlier response.
    async fn voter_health(&self, membership: &Membership) -> VoterHealth {
        let started = Instant::now();
        let limit = self.limits.election_timeout / 2;
        loop {
            let health = self.voter_health_since(membership, started);
            if health.all_healthy() || started.elapsed() >= limit {
                return health;
            }
            tokio::time::sleep(self.limits.heartbeat_interval / 4).await;
        }
    }

    fn voter_health_since(&self, membership: &Membership, since: Instant) -> VoterHealth {
        let metrics = self.raft.metrics();
        let metrics = metrics.borrow_watched();
        let state = self.state.read();
        let voters = voters(membership);
        let last = metrics.last_log_index.unwrap_or(0);
        let is_voter = |(id, peer): &(&NodeId, &Peer)| peer.promote || voters.contains(id);
        let voter = |(id, _): (&NodeId, &Peer)| {
            let has_name =
                state.member_attributes(*id).is_some_and(|attributes| !attributes.name.is_empty());
            let is_self = *id == self.node_id;
            let acked = metrics
                .heartbeat
                .as_ref()
                .and_then(|by_member| by_member.get(id).copied().flatten());
            let responded = acked.is_some_and(|acked| acked.elapsed() < since.elapsed());
            let matched = metrics
                .replication
                .as_ref()
                .and_then(|by_member| by_member.get(id).copied().flatten());
            let caught_up = matched.is_some_and(|matched| matched.index + LEARNER_LAG_MAX >= last);
            let (started, active) = (has_name || is_self, is_self || responded);
            (*id, Voter { started, active, in_sync: is_self || caught_up })
        };
        VoterHealth::new(membership.nodes().filter(is_voter).map(voter).collect())
    }

    async fn remove(&self, id: NodeId) -> Result<(), MemberError> {
        let membership = self.membership();
        let membership = membership.membership();
        if membership.get_node(&id).is_none() {
            return Err(MemberError::NotFound);
        }
        let mut remaining = voters(membership);
        if !remaining.remove(&id) {
            return self.change(ChangeMembers::RemoveNodes([id].into())).await;
        }
        if remaining.is_empty() {
            return Err(MemberError::NotEnoughStarted);
        }
        if self.limits.strict {
            self.voter_health(membership).await.check_remove(id)?;
        }
        self.remove_voters(membership, [id].into(), false).await
    }

    /// One entry does both, so that no change of leader can lose the member's address or role. The
    /// quorum needs no check, because the old member never responds again.
    async fn replace(&self, old: NodeId, new: NodeId) -> Result<(), MemberError> {
        let membership = self.membership();
        let membership = membership.membership();
        let peer = membership.get_node(&old).filter(|_| old != self.node_id);
        let peer = peer.ok_or(MemberError::NotFound)?;
        if new == 0 || membership.get_node(&new).is_some() || self.shared.is_removed(new) {
            return Err(MemberError::IdExists);
        }
        check_size(membership, peer)?;
        let with = |id, promote| [(id, Peer { promote, ..peer.clone() })].into();
        let changes = match voters(membership).contains(&old) {
            // See `remove_voters`.
            true => vec![
                ChangeMembers::SetNodes(with(old, false)),
                ChangeMembers::RemoveVoters([old].into()),
                ChangeMembers::AddNodes(with(new, true)),
            ],
            false => vec![
                ChangeMembers::RemoveNodes([old].into()),
                ChangeMembers::AddNodes(with(new, peer.promote)),
            ],
        };
        self.change(ChangeMembers::Batch(changes)).await
    }

    async fn update_urls(&self, id: NodeId, urls: Vec<String>) -> Result<(), MemberError> {
        let membership = self.membership();
        let membership = membership.membership();
        let Some(peer) = membership.get_node(&id) else { return Err(MemberError::NotFound) };
        if has_url(membership.nodes(), Some(id), &urls) {
            return Err(MemberError::PeerUrlExists);
        }
        let peer = Peer { peer_urls: urls, ..peer.clone() };
        check_size(membership, &peer)?;
        self.change(ChangeMembers::SetNodes([(id, peer)].into())).await
    }

    async fn set_location(
        &self,
        id: NodeId,
        center: String,
        site: String,
    ) -> Result<(), MemberError> {
        let membership = self.membership();
        let membership = membership.membership();
        let Some(peer) = membership.get_node(&id) else { return Err(MemberError::NotFound) };
        let peer = Peer { center, site, ..peer.clone() };
        check_size(membership, &peer)?;
        self.change(ChangeMembers::SetNodes([(id, peer)].into())).await
    }

    /// Makes members permanent learners. If that fails midway, they may be learners that
    /// [`Worker::maintain`] promotes again, so the caller must retry whatever their role.
    async fn demote(&self, ids: BTreeSet<NodeId>) -> Result<(), MemberError> {
        let membership = self.membership();
        let membership = membership.membership();
        if ids.iter().any(|id| *id == self.node_id || membership.get_node(id).is_none()) {
            return Err(MemberError::NotFound);
        }
        let learner = |(id, peer): (&NodeId, &Peer)| (*id, Peer { promote: false, ..peer.clone() });
        let learners = membership.nodes().filter(|(id, _)| ids.contains(id)).map(learner).collect();
        let voters = &ids & &voters(membership);
        if !voters.is_empty() {
            self.remove_voters(membership, voters, true).await?;
        }
        self.change(ChangeMembers::SetNodes(learners)).await
    }

    /// Removes voters through joint consensus. The first step stores `retain` in each peer's
    /// `promote` flag, so that a new leader can finish the second step correctly
    /// ([`Worker::complete_joint`]).
    async fn remove_voters(
        &self,
        membership: &Membership,
        ids: BTreeSet<NodeId>,
        retain: bool,
    ) -> Result<(), MemberError> {
        let marked = |(id, peer): (&NodeId, &Peer)| (*id, Peer { promote: retain, ..peer.clone() });
        let marked = membership.nodes().filter(|(id, _)| ids.contains(id)).map(marked).collect();
        let changes = vec![ChangeMembers::SetNodes(marked), ChangeMembers::RemoveVoters(ids)];
        self.change_membership(ChangeMembers::Batch(changes), retain).await
    }

    /// Proposes one change and waits until it is committed. Voters that are removed leave the
    /// cluster.
    async fn change(&self, change: ChangeMembers<NodeId, Peer>) -> Result<(), MemberError> {
        self.change_membership(change, false).await
    }

    /// Like [`Worker::change`], but keeps removed voters as learners if `retain` is set.
    async fn change_membership(
        &self,
        change: ChangeMembers<NodeId, Peer>,
        retain: bool,
    ) -> Result<(), MemberError> {
        // A leader that has removed itself leads a little longer, and must not change anything else.
        if !voters(self.membership().membership()).contains(&self.node_id) {
            return Err(MemberError::NotLeader { leader: None });
        }
        let guard = self.sole_voter.begin_change();
        let request = self.raft.change_membership(change, retain);
        let result = tokio::time::timeout(self.limits.timeout, request).await;
        drop(guard);
        match result {
            Ok(Ok(_)) => Ok(()),
            Ok(Err(error)) => Err(member_error(&error)),
            Err(_) => Err(MemberError::Timeout),
        }
    }

    /// Completes an unfinished joint configuration and promotes learners that have caught up.
    async fn maintain(&self) {
        if *self.routes.borrow() != Route::Local {
            return;
        }
        if self
            .shared
            .stalled_for()
            .is_some_and(|duration| duration > 2 * self.limits.election_timeout)
        {
            return self.step_down().await;
        }
        if self.complete_joint().await.is_err() {
            return;
        }
        let membership = self.membership();
        let membership = membership.membership();
        if !self.sole_voter.is_enabled() && membership.voter_ids().eq([self.node_id]) {
            self.sole_voter.try_enable(self.node_id, &self.raft, &self.shared).await;
        }
        let ready = membership.non_write_voter_ids().find(|id| {
            membership.get_node(id).is_some_and(|peer| peer.promote) && self.in_sync(*id)
        });
        if let Some(id) = ready {
            let result = self.change(ChangeMembers::AddVoterIds([id].into())).await;
            tracing::info!(node_id = id, ?result, "promoted a member that has caught up");
        }
    }

    /// Transfers leadership away while the store is stalled. Such a leader commits but cannot
    /// apply, which blocks all forwarded proposals.
    async fn step_down(&self) {
        let membership = self.membership();
        let mut voters = voters(membership.membership());
        voters.remove(&self.node_id);
        let Some(to) = voters.into_iter().find(|id| self.in_sync(*id)) else { return };
        // Avoid leadership flapping when all disks are slow.
        let last = self.last_step_down.lock().replace(Instant::now());
        if last.is_some_and(|last| last.elapsed() < STEP_DOWN_COOLDOWN) {
            *self.last_step_down.lock() = last;
            return;
        }
        tracing::warn!(to, "store is stalled on disk I/O; transferring leadership");
        // A target that is not caught up declines, and the transfer is retried later.
        let _ = self.start_transfer(to).await;
    }

    /// Leaves the joint configuration, if a failed leader left one behind.
    async fn complete_joint(&self) -> Result<(), MemberError> {
        let membership = self.membership();
        let membership = membership.membership();
        let [_, .., next] = &membership.get_joint_config()[..] else { return Ok(()) };
        let mut leaving = membership.voter_ids().filter(|id| !next.contains(id));
        let retain = leaving.all(|id| membership.get_node(&id).is_some_and(|peer| peer.promote));
        let noop = ChangeMembers::AddVoterIds([].into());
        let result = self.change_membership(noop, retain).await;
        tracing::info!(?result, "completed an unfinished joint configuration");
        result
    }
}

/// Checks that the membership fits in one log meta record. An oversized record would stop every
/// member.
fn check_size(membership: &Membership, next: &Peer) -> Result<(), MemberError> {
    let bytes = codec::encode(membership).len() + codec::encode(next).len();
    if bytes < META_BYTES_MAX / 2 { Ok(()) } else { Err(MemberError::TooLong) }
}

/// Returns whether a member other than `except` uses one of `urls`.
fn has_url<'a>(
    mut nodes: impl Iterator<Item = (&'a NodeId, &'a Peer)>,
    except: Option<NodeId>,
    urls: &[String],
) -> bool {
    nodes.any(|(id, peer)| {
        Some(*id) != except && peer.peer_urls.iter().any(|url| urls.contains(url))
    })
}

fn member_error(error: &RaftError<TypeConfig, ClientWriteError<TypeConfig>>) -> MemberError {
    match error {
        RaftError::APIError(ClientWriteError::ForwardToLeader(forward)) => {
            MemberError::NotLeader { leader: forward.leader_id }
        }
        RaftError::APIError(ClientWriteError::ChangeMembershipError(error)) => match error {
            ChangeMembershipError::InProgress(_)
            | ChangeMembershipError::UncommittedLeaderLog(_) => MemberError::InProgress,
            ChangeMembershipError::EmptyMembership(_) => MemberError::NotEnoughStarted,
            ChangeMembershipError::LearnerNotFound(_) => MemberError::NotFound,
            _ => MemberError::InProgress,
        },
        RaftError::APIError(_) => MemberError::Timeout,
        RaftError::Fatal(_) => MemberError::Stopped,
    }
}
