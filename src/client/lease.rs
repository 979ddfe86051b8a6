//! Leases: the client's calls, and the leader's service that keeps their deadlines.
//!
//! The replicated table says which leases exist; deadlines are volatile and the leader's alone
//! ([`Lessor`]). A renewal is answered only after the leader has confirmed that it still leads,
//! so a deposed leader renews nothing; and expiry is proposed by a command that is never
//! forwarded, so a deposed leader ends nothing either.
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
use tokio::time::Instant;
use tripod_raft::{MemberStatus, RaftNode, Submitter};
use tripod_storage::{
    LeaseId, Rejected,
    auth::AccessRequest,
    command::{Command, Response},
    lease::{Lessor, Renewal},
};

use super::{Client, ClientResult, Error, unexpected};

/// Longest TTL of a lease in seconds, as etcd.
const TTL_S_MAX: i64 = 9_000_000_000;
/// Between two looks for expired leases, as etcd.
const EXPIRY_INTERVAL: Duration = Duration::from_millis(500);
/// Leases ended at one look: 1,000 a second, as etcd.
const EXPIRED_MAX: usize = 500;
/// Checkpoints in one command, as etcd.
const CHECKPOINTS_MAX: usize = 1000;
/// Ids tried for a lease that asks the server to choose.
const ID_ATTEMPTS_MAX: usize = 8;
/// How long a renewal waits for the end of a lease that has expired.
const REVOKE_TIMEOUT: Duration = Duration::from_secs(5);

/// Kinds of calls to the leader (see [`RaftNode::call_leader`]).
const CALL_RENEW: u8 = 1;
const CALL_REMAINING: u8 = 2;
/// "No such lease" in an answer of the leader. An empty answer: it could not tell.
const NOT_FOUND: i64 = -1;

/// What is left of a lease (etcd `LeaseTimeToLiveResponse`).
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct LeaseTimeToLive {
    /// Whole seconds left, rounded down.
    pub remaining_s: i64,
    /// TTL granted in seconds.
    pub granted_s: i64,
    /// Keys attached, where asked for.
    pub keys: Vec<Bytes>,
}

/// Keeps the deadlines of all leases while this member leads.
#[derive(Debug)]
pub struct LeaseService {
    node: RaftNode,
    submitter: Submitter,
    lessor: Mutex<Lessor>,
    started: Instant,
    /// Least TTL in seconds: 1.5 election timeouts, rounded up.
    ttl_s_min: i64,
    /// A member that is silent for longer is lost.
    peer_timeout: Duration,
    checkpoint: bool,
    renewals: AtomicU64,
}

impl LeaseService {
    /// A service over `node`; `submitter` must be driven by the caller. `checkpoint` replicates
    /// remaining times, so that a new leader does not restart full TTLs.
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

    /// Ends expired leases while this member leads; returns when the node stops.
    pub async fn run(self: Arc<Self>) {
        let mut ticks = tokio::time::interval(EXPIRY_INTERVAL);
        ticks.set_missed_tick_behavior(tokio::time::MissedTickBehavior::Delay);
        while !self.node.is_stopped() {
            ticks.tick().await;
            if self.sync_lessor() && self.has_quorum() {
                self.revoke_expired().await;
                if self.checkpoint {
                    self.checkpoint_ttls().await;
                }
            }
        }
    }

    /// Renewals made here.
    pub(crate) fn renewals(&self) -> u64 {
        self.renewals.load(Ordering::Relaxed)
    }

    /// Where the service's own proposals go.
    pub(crate) fn submitter(&self) -> &Submitter {
        &self.submitter
    }

    fn now_ms(&self) -> u64 {
        u64::try_from(self.started.elapsed().as_millis()).unwrap_or(u64::MAX)
    }

    /// Brings the lessor in line with leadership and the table; whether this member leads.
    fn sync_lessor(&self) -> bool {
        let mut lessor = self.lessor.lock();
        let leader_term = self.node.is_leader().then(|| self.node.term());
        if leader_term != lessor.leader_term() || self.node.state().read().has_lease_changes() {
            let mut state = self.node.state().write();
            let changes = state.take_lease_changes();
            lessor.sync(leader_term, self.now_ms(), changes, || state.leases());
        }
        leader_term.is_some()
    }

    /// Whether holders can renew at all. Where they could not, all leases have their time again afterwards, as after an
    /// election.
    fn has_quorum(&self) -> bool {
        let status = self.node.status();
        let voters = || status.members.iter().filter(|(_, member)| !member.is_learner);
        let is_active = |(id, member): &(&u64, &MemberStatus)| {
            **id == self.node.config().node_id
                || member.acknowledged_ago.is_some_and(|ago| ago < self.peer_timeout)
        };
        let has_quorum = 2 * voters().filter(is_active).count() > voters().count();
        if !has_quorum {
            self.lessor.lock().sync(None, self.now_ms(), None, Vec::new);
        }
        has_quorum
    }

    /// Term for commands that count only while this member leads in it.
    fn term(&self) -> u64 {
        self.lessor.lock().leader_term().unwrap_or_default()
    }

    async fn revoke_expired(&self) {
        let expired = self.lessor.lock().expired(self.now_ms(), EXPIRED_MAX);
        if expired.is_empty() {
            return;
        }
        let term = self.term();
        let revocations =
            expired.into_iter().map(|id| self.submitter.propose(Command::LeaseExpire { id, term }));
        for result in futures::future::join_all(revocations).await {
            // Failed: the lessor shows the lease again.
            if let Err(error) = result {
                tracing::warn!(%error, "an expired lease could not be ended yet");
            }
        }
    }

    async fn checkpoint_ttls(&self) {
        let remaining_s = self.lessor.lock().checkpoints_due(self.now_ms(), CHECKPOINTS_MAX);
        if remaining_s.is_empty() {
            return;
        }
        let term = self.term();
        let checkpoint = Command::LeaseCheckpoint { remaining_s, term };
        if let Err(error) = self.submitter.propose(checkpoint).await {
            tracing::warn!(%error, "remaining lease times could not be replicated");
        }
    }

    /// Renews on this member, which must be the leader: seconds, or none for no such lease.
    async fn renew_local(&self, id: LeaseId) -> Result<Option<i64>, Error> {
        self.submitter.read_index().await?;
        if !self.sync_lessor() {
            return Err(Error::NotLeader);
        }
        let renewal = self.lessor.lock().renew(id, self.now_ms());
        match renewal {
            Renewal::Renewed { ttl_s, clear_checkpoint } => {
                self.renewals.fetch_add(1, Ordering::Relaxed);
                if clear_checkpoint {
                    let (remaining_s, term) = (vec![(id, 0)], self.term());
                    self.submitter.propose(Command::LeaseCheckpoint { remaining_s, term }).await?;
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

    /// Seconds left by this member's deadlines, which must be the leader.
    async fn remaining_local(&self, id: LeaseId) -> Result<Option<i64>, Error> {
        self.submitter.read_index().await?;
        if !self.sync_lessor() {
            return Err(Error::NotLeader);
        }
        Ok(self.lessor.lock().remaining_s(id, self.now_ms()))
    }

    fn register_calls(self: &Arc<Self>) {
        // The node owns the handlers and the service owns a handle of the node: no cycle.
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

    /// A positive id that is hard to meet twice.
    fn random_id(&self) -> LeaseId {
        let random = self.node.config().platform.random() & (u64::MAX >> 1);
        LeaseId::try_from(random).unwrap_or(1).max(1)
    }

    /// Leases by expiry on the leader, by id elsewhere.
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

impl Client {
    /// Makes a lease; `id` 0 lets the server choose, a TTL below the minimum is raised to it.
    /// Answers id and granted TTL in seconds.
    ///
    /// # Errors
    /// [`Error::LeaseTtlTooLarge`], [`Rejected::LeaseExists`], the availability errors.
    ///
    /// Source: etcd `LeaseGrantRequest`.
    pub async fn lease_grant(&self, id: LeaseId, ttl_s: i64) -> ClientResult<(LeaseId, i64)> {
        if ttl_s > TTL_S_MAX {
            // What would stop any grant comes first.
            self.check_permission(&AccessRequest::Authenticated)?;
            self.check_alarms(&Command::LeaseGrant { id, ttl_s }).await?;
            return Err(Error::LeaseTtlTooLarge);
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

    /// Ends a lease and deletes every key attached to it, in one revision.
    ///
    /// # Errors
    /// [`Rejected::LeaseNotFound`], the availability errors.
    pub async fn lease_revoke(&self, id: LeaseId) -> ClientResult<()> {
        let (header, _) = self.propose(Command::LeaseRevoke { id }).await?;
        Ok((header, ()))
    }

    /// Gives a lease its full TTL again: the TTL in seconds, `None` for no such lease.
    ///
    /// # Errors
    /// The availability errors: the leader must be reached and confirmed.
    pub async fn lease_keep_alive(&self, id: LeaseId) -> Result<Option<i64>, Error> {
        self.check_not_learner()?;
        self.check_permission_synced(&AccessRequest::LeaseRenew(id)).await?;
        self.leases.renew(id).await
    }

    /// What is left of a lease, and its keys if asked for; `None` for no such lease.
    ///
    /// # Errors
    /// The availability errors.
    pub async fn lease_time_to_live(
        &self,
        id: LeaseId,
        with_keys: bool,
    ) -> ClientResult<Option<LeaseTimeToLive>> {
        self.check_not_learner()?;
        let access =
            if with_keys { AccessRequest::LeaseKeys(id) } else { AccessRequest::Authenticated };
        self.check_permission_synced(&access).await?;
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

    /// Ids of all leases.
    ///
    /// # Errors
    /// The availability errors.
    pub async fn lease_list(&self) -> ClientResult<Vec<LeaseId>> {
        self.check_not_learner()?;
        self.submitter.read_index().await?;
        self.check_permission(&AccessRequest::LeaseList)?;
        Ok((self.current_header(), self.leases.list()))
    }
}
