//! The lease API, and the leader's lease expiry service.
//!
//! Leases are replicated, but their deadlines exist only in the leader's memory ([`Lessor`]). A
//! deposed leader can neither renew nor expire leases: renewals first confirm leadership, and
//! an expiry command has no effect in a later term.
//!
//! Source: etcd lease API; etcd issue 15247 for the deposed leader.

use std::{
    sync::{
        Arc,
        atomic::{AtomicU64, Ordering},
    },
    time::Duration,
};

use bytes::Bytes;
use parking_lot::Mutex;
use tokio::{sync::mpsc, time::Instant};
use tripod_raft::{MemberStatus, RaftNode, Submitter};
use tripod_storage::{
    LeaseId, Rejected,
    auth::AccessRequest,
    command::{Command, Response},
    lease::{Lessor, Renewal},
};

use super::{ClientResult, Error, Service, unexpected};

/// Maximum lease TTL in seconds, as in etcd.
const TTL_S_MAX: i64 = 9_000_000_000;
/// Interval between checks for expired leases, as in etcd.
const EXPIRY_INTERVAL: Duration = Duration::from_millis(500);
/// Maximum leases revoked per check (1,000 per second, as in etcd).
const EXPIRED_MAX: usize = 500;
/// Maximum checkpoints per command, as in etcd.
const CHECKPOINTS_MAX: usize = 1000;
/// Attempts to generate an unused lease ID.
const ID_ATTEMPTS_MAX: usize = 8;
/// How long a renewal waits for an expired lease to be revoked.
const REVOKE_TIMEOUT: Duration = Duration::from_secs(5);
/// Interval between warnings about expired locks that are kept.
const KEPT_LOCKS_WARNING_INTERVAL: Duration = Duration::from_secs(30);

/// Leader RPC IDs (see [`RaftNode::call_leader`]).
const CALL_RENEW: u8 = 1;
const CALL_REMAINING: u8 = 2;
/// The leader's response for an unknown lease. An empty response means that the call failed.
const NOT_FOUND: i64 = -1;

/// The remaining lifetime of a lease (etcd `LeaseTimeToLiveResponse`).
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct LeaseTimeToLive {
    /// Remaining TTL in seconds, rounded down.
    pub remaining_s: i64,
    /// TTL granted in seconds.
    pub granted_s: i64,
    /// Attached keys, if requested.
    pub keys: Vec<Bytes>,
}

/// Tracks lease deadlines while this member is the leader.
#[derive(Debug)]
pub struct LeaseService {
    node: RaftNode,
    submitter: Submitter,
    lessor: Mutex<Lessor>,
    started: Instant,
    /// Minimum TTL in seconds: 1.5 election timeouts, rounded up.
    ttl_s_min: i64,
    /// A peer that has not responded for this long is considered unreachable.
    peer_timeout: Duration,
    checkpoint: bool,
    renewals: AtomicU64,
}

impl LeaseService {
    /// Creates the service. The caller must drive `submitter`. With `checkpoint`, remaining TTLs
    /// are replicated so that a new leader does not reset them.
    #[must_use]
    pub fn new(
        node: RaftNode,
        submitter: Submitter,
        election_timeout: Duration,
        checkpoint: bool,
    ) -> Arc<Self> {
        let extend_ms = u64::try_from(election_timeout.as_millis()).unwrap_or(u64::MAX);
        let ttl_s_min = i64::try_from(extend_ms.saturating_mul(3).div_ceil(2000)).unwrap_or(2);
        let service = Arc::new(Self {
            node,
            submitter,
            lessor: Mutex::new(Lessor::new(extend_ms)),
            started: Instant::now(),
            ttl_s_min,
            peer_timeout: election_timeout,
            checkpoint,
            renewals: AtomicU64::new(0),
        });
        service.register_calls();
        service
    }

    /// Revokes expired leases whenever this member is the leader, until it stops. `client` has the
    /// default durability. Must run on a `LocalSet`.
    pub async fn run(self: Arc<Self>, client: Service) {
        let mut ticks = tokio::time::interval(EXPIRY_INTERVAL);
        ticks.set_missed_tick_behavior(tokio::time::MissedTickBehavior::Delay);
        let (locks, expired_locks) = mpsc::channel(1);
        tokio::task::spawn_local(Arc::clone(&self).revoke_locks(client.clone(), expired_locks));
        while !self.node.is_stopped() {
            ticks.tick().await;
            if self.sync_lessor() && self.has_quorum() {
                self.revoke_expired(&client, &locks).await;
                if self.checkpoint {
                    self.checkpoint_ttls().await;
                }
            }
        }
    }

    /// Returns the number of renewals served by this member.
    pub(crate) fn renewals(&self) -> u64 {
        self.renewals.load(Ordering::Relaxed)
    }

    /// Returns the submitter for the service's proposals.
    pub(crate) fn submitter(&self) -> &Submitter {
        &self.submitter
    }

    fn now_ms(&self) -> u64 {
        u64::try_from(self.started.elapsed().as_millis()).unwrap_or(u64::MAX)
    }

    /// Syncs the lessor with leadership and the lease table. Returns whether this member is the
    /// leader.
    fn sync_lessor(&self) -> bool {
        let mut lessor = self.lessor.lock();
        // Until a cutover, leases are renewed in etcd. Their TTLs start over afterward.
        let is_active = self.node.is_leader() && !self.node.state().read().is_migrating();
        let leader_term = is_active.then(|| self.node.term());
        if leader_term != lessor.leader_term() || self.node.state().read().has_lease_changes() {
            let mut state = self.node.state().write();
            let changes = state.take_lease_changes();
            lessor.sync(leader_term, self.now_ms(), changes, || state.leases());
        }
        leader_term.is_some()
    }

    /// Returns whether a quorum is reachable, and the entries of earlier terms, which may clear checkpoints,
    /// are applied. Until then clients cannot renew, so all deadlines are reset as after an election.
    fn has_quorum(&self) -> bool {
        let status = self.node.status();
        let voters = || status.members.iter().filter(|(_, member)| !member.is_learner);
        let is_active = |(id, member): &(&u64, &MemberStatus)| {
            **id == self.node.config().node_id
                || member.since_last_ack.is_some_and(|ago| ago < self.peer_timeout)
        };
        let has_quorum = status.applied_term == status.term
            && 2 * voters().filter(is_active).count() > voters().count();
        if !has_quorum {
            self.lessor.lock().sync(None, self.now_ms(), None, Vec::new);
        }
        has_quorum
    }

    /// Returns the leadership term that fences expiry and checkpoint commands.
    fn term(&self) -> u64 {
        self.lessor.lock().leader_term().unwrap_or_default()
    }

    async fn revoke_expired(&self, client: &Service, locks: &mpsc::Sender<Vec<LeaseId>>) {
        let expired = self.lessor.lock().expired(self.now_ms(), EXPIRED_MAX);
        let term = self.term();
        let is_guarded = |id: &LeaseId| {
            client.confirms_renewals() && self.node.state().read().lease_holds_lock(*id)
        };
        let (guarded, others): (Vec<_>, Vec<_>) = expired.into_iter().partition(is_guarded);
        if !guarded.is_empty() {
            // If the queue is full, the lessor reports them again later.
            let _ = locks.try_send(guarded);
        }
        self.revoke(others, term).await;
    }

    /// Revokes the expired leases of locks, once the remote site has confirmed that it has not been
    /// promoted. Their holders could be renewing them there, and a waiter that only watches takes a
    /// lock as soon as its key is gone.
    async fn revoke_locks(
        self: Arc<Self>,
        client: Service,
        mut queue: mpsc::Receiver<Vec<LeaseId>>,
    ) {
        let mut warned_at: Option<Instant> = None;
        while let Some(mut expired) = queue.recv().await {
            let (term, asked_ms) = (self.term(), self.now_ms());
            if let Err(error) = client.confirm_renewal().await {
                if warned_at.is_none_or(|at| at.elapsed() >= KEPT_LOCKS_WARNING_INTERVAL) {
                    warned_at = Some(Instant::now());
                    tracing::warn!(
                        %error,
                        first_lease = format!("{:x}", expired[0]),
                        "keeping expired locks, because the remote site may have been promoted; \
                         revoke their leases only if it has not"
                    );
                }
                continue;
            }
            // An ID may have been granted again meanwhile.
            expired.retain(|id| self.lessor.lock().is_expired(*id, asked_ms));
            self.revoke(expired, term).await;
        }
    }

    async fn revoke(&self, expired: Vec<LeaseId>, term: u64) {
        let revocations =
            expired.into_iter().map(|id| self.submitter.propose(Command::LeaseExpire { id, term }));
        for result in futures::future::join_all(revocations).await {
            // On failure, the lessor reports the lease again later.
            if let Err(error) = result {
                tracing::warn!(%error, "failed to revoke expired lease; will retry");
            }
        }
    }

    /// Returns whether any checkpoint was due and has been replicated.
    async fn checkpoint_ttls(&self) -> bool {
        let proposal = {
            let mut lessor = self.lessor.lock();
            let remaining_s = lessor.checkpoints_due(self.now_ms(), CHECKPOINTS_MAX);
            if remaining_s.is_empty() {
                return false;
            }
            // Queued under the lock, so that it precedes the command of a renewal that clears it.
            let term = lessor.leader_term().unwrap_or_default();
            self.submitter.propose(Command::LeaseCheckpoint { remaining_s, term })
        };
        let result = proposal.await;
        result
            .inspect_err(|error| tracing::warn!(%error, "failed to checkpoint lease TTLs"))
            .is_ok()
    }

    /// Renews a lease on the leader. Returns its TTL in seconds, or `None` if it does not exist.
    async fn renew_local(&self, id: LeaseId) -> Result<Option<i64>, Error> {
        self.submitter.read_index().await?;
        if !self.sync_lessor() {
            return Err(Error::NotLeader);
        }
        let term = self.term();
        let renewal = self.lessor.lock().renew(id, self.now_ms());
        match renewal {
            Renewal::Renewed { ttl_s, clear_checkpoint } => {
                self.renewals.fetch_add(1, Ordering::Relaxed);
                if clear_checkpoint {
                    let remaining_s = vec![(id, 0)];
                    self.submitter.propose(Command::LeaseCheckpoint { remaining_s, term }).await?;
                    // In a later term the command has no effect, and the checkpoint would end the lease early.
                    if !self.sync_lessor() || self.term() != term {
                        return Err(Error::NotLeader);
                    }
                }
                Ok(Some(ttl_s))
            }
            Renewal::Expired => {
                self.wait_until_revoked(id).await;
                Ok(None)
            }
            Renewal::Unknown => Ok(None),
        }
    }

    async fn wait_until_revoked(&self, id: LeaseId) {
        let mut applied = self.node.applied();
        let revoked = async {
            while self.node.state().read().lease(id).is_some() && applied.changed().await.is_ok() {}
        };
        let _ = tokio::time::timeout(REVOKE_TIMEOUT, revoked).await;
    }

    /// Returns a lease's remaining seconds. This member must be the leader.
    async fn remaining_local(&self, id: LeaseId) -> Result<Option<i64>, Error> {
        self.submitter.read_index().await?;
        if !self.sync_lessor() {
            return Err(Error::NotLeader);
        }
        Ok(self.lessor.lock().remaining_s(id, self.now_ms()))
    }

    fn register_calls(self: &Arc<Self>) {
        // The node owns the handlers and the service holds the node, so a weak reference avoids a
        // cycle.
        let service = Arc::downgrade(self);
        self.node.on_call(CALL_RENEW, move |request| {
            let service = service.clone();
            Box::pin(async move {
                let response = async {
                    let ttl = service.upgrade()?.renew_local(decode(&request)?).await.ok()?;
                    Some(encode(ttl.unwrap_or(NOT_FOUND)))
                };
                response.await.unwrap_or_default()
            })
        });
        let service = Arc::downgrade(self);
        self.node.on_call(CALL_REMAINING, move |request| {
            let service = service.clone();
            Box::pin(async move {
                let response = async {
                    let remaining =
                        service.upgrade()?.remaining_local(decode(&request)?).await.ok()?;
                    Some(encode(remaining.unwrap_or(NOT_FOUND)))
                };
                response.await.unwrap_or_default()
            })
        });
    }

    async fn call_leader(&self, kind: u8, id: LeaseId) -> Result<Option<i64>, Error> {
        let response = self.node.call_leader(kind, encode(id)).await?;
        let seconds = decode(&response).ok_or(Error::Timeout)?;
        Ok((seconds != NOT_FOUND).then_some(seconds))
    }

    async fn renew(&self, id: LeaseId) -> Result<Option<i64>, Error> {
        if self.node.is_leader() {
            match self.renew_local(id).await {
                Err(Error::NotLeader) => {}
                result => return result,
            }
        }
        self.call_leader(CALL_RENEW, id).await
    }

    async fn remaining(&self, id: LeaseId) -> Result<Option<i64>, Error> {
        if self.node.is_leader() {
            match self.remaining_local(id).await {
                Err(Error::NotLeader) => {}
                result => return result,
            }
        }
        self.call_leader(CALL_REMAINING, id).await
    }

    /// Returns a random positive lease ID.
    fn random_id(&self) -> LeaseId {
        let random = self.node.config().platform.random() & (u64::MAX >> 1);
        LeaseId::try_from(random).unwrap_or(1).max(1)
    }

    /// Returns all lease IDs, ordered by expiry on the leader and by ID elsewhere.
    fn list(&self) -> Vec<LeaseId> {
        if self.sync_lessor() {
            return self.lessor.lock().by_expiry();
        }
        self.node.state().read().leases().into_iter().map(|lease| lease.id).collect()
    }
}

fn encode(number: i64) -> Bytes {
    Bytes::copy_from_slice(&number.to_le_bytes())
}

fn decode(bytes: &[u8]) -> Option<i64> {
    Some(i64::from_le_bytes(bytes.try_into().ok()?))
}

impl Service {
    /// Grants a lease and returns its ID and TTL in seconds. If `id` is 0, the server chooses one.
    /// A TTL below the minimum is raised to it.
    ///
    /// # Errors
    /// Returns [`Error::LeaseTtlTooLarge`], [`Error::TooManyLeases`] or [`Rejected::LeaseExists`], or
    /// fails if the cluster is unavailable.
    ///
    /// Source: etcd `LeaseGrantRequest`.
    pub async fn lease_grant(&self, id: LeaseId, ttl_s: i64) -> ClientResult<(LeaseId, i64)> {
        if ttl_s > TTL_S_MAX {
            // Authentication errors and alarms take precedence.
            self.check_permission(&AccessRequest::Authenticated)?;
            self.check_alarms(&Command::LeaseGrant { id, ttl_s }).await?;
            return Err(Error::LeaseTtlTooLarge);
        }
        // No quota counts leases, and each takes memory. An administrator must still be able to lock.
        let leases_max = self.limits.leases_max;
        if self.node.state().read().leases_count() >= leases_max
            && self.check_permission(&AccessRequest::Admin).is_err()
        {
            self.check_permission(&AccessRequest::Authenticated)?;
            return Err(self.metrics.rejected(Error::TooManyLeases { leases_max }));
        }
        let ttl_s = ttl_s.max(self.leases.ttl_s_min);
        let mut attempts = 0;
        loop {
            attempts += 1;
            let lease_id = if id == 0 { self.leases.random_id() } else { id };
            match self.propose(Command::LeaseGrant { id: lease_id, ttl_s }).await {
                Ok((header, Response::LeaseGrant { id, ttl_s })) => {
                    return Ok((header, (id, ttl_s)));
                }
                Ok((_, other)) => return unexpected(&other),
                Err(Error::Rejected(Rejected::LeaseExists))
                    if id == 0 && attempts < ID_ATTEMPTS_MAX => {}
                Err(error) => return Err(error),
            }
        }
    }

    /// Revokes a lease and deletes all attached keys in one revision.
    ///
    /// # Errors
    /// Returns [`Rejected::LeaseNotFound`], or fails if the cluster is unavailable.
    pub async fn lease_revoke(&self, id: LeaseId) -> ClientResult<()> {
        self.sync_lease_keys().await?;
        let (header, _) = self.propose(Command::LeaseRevoke { id }).await?;
        Ok((header, ()))
    }

    /// Renews a lease once. Returns its TTL in seconds, or `None` if it does not exist.
    ///
    /// # Errors
    /// Fails if the cluster is unavailable. With `site` durability, also fails if the remote site
    /// cannot confirm that it has not been promoted. The lease is then renewed all the same, so its
    /// keys stay, but the holder must not rely on it.
    pub async fn lease_keep_alive(&self, id: LeaseId) -> Result<Option<i64>, Error> {
        self.check_not_learner()?;
        self.check_permission_synced(&AccessRequest::LeaseRenew(id)).await?;
        let ttl_s = self.leases.renew(id).await?;
        if ttl_s.is_some() {
            self.confirm_renewal().await?;
        }
        Ok(ttl_s)
    }

    /// Replicates the remaining TTLs before a leadership transfer, if checkpoints are enabled. The
    /// next leader would otherwise restore the full TTLs.
    pub(crate) async fn checkpoint_leases(&self) {
        if self.leases.checkpoint && self.leases.sync_lessor() {
            self.leases.lessor.lock().schedule_checkpoints(self.leases.now_ms());
            let checkpoints = async { while self.leases.checkpoint_ttls().await {} };
            // The transfer matters more, and the other members may be stopping too.
            let _ = tokio::time::timeout(self.node.config().election_timeout(), checkpoints).await;
        }
    }

    /// Returns a lease's remaining TTL and optionally its keys, or `None` if it does not exist.
    ///
    /// # Errors
    /// Fails if the cluster is unavailable.
    pub async fn lease_time_to_live(
        &self,
        id: LeaseId,
        with_keys: bool,
    ) -> ClientResult<Option<LeaseTimeToLive>> {
        self.check_not_learner()?;
        let access =
            if with_keys { AccessRequest::LeaseKeys(id) } else { AccessRequest::Authenticated };
        self.check_permission_synced(&access).await?;
        self.sync_keys().await?;
        let remaining_s = self.leases.remaining(id).await?;
        self.submitter.read_index().await?;
        let state = self.node.state().read();
        self.authorize(&state, &access)?;
        let header = self.header(state.revision());
        let lease = state.lease(id).zip(remaining_s).map(|(lease, remaining_s)| LeaseTimeToLive {
            remaining_s,
            granted_s: lease.ttl_s,
            keys: if with_keys { state.lease_keys(id) } else { Vec::new() },
        });
        Ok((header, lease))
    }

    /// Returns the IDs of all leases.
    ///
    /// # Errors
    /// Fails if the cluster is unavailable.
    pub async fn lease_list(&self) -> ClientResult<Vec<LeaseId>> {
        self.check_not_learner()?;
        self.submitter.read_index().await?;
        self.check_permission(&AccessRequest::LeaseList)?;
        Ok((self.current_header(), self.leases.list()))
    }
}
