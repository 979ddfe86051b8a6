//! The in-process client: the store's API as typed async calls.
//!
//! It has the same meaning as gRPC, which is a translation on top of it; embedders and the
//! orchestrator use it directly. Cheap to clone; each front-end thread has one with its own
//! submitter, so that answers of many requests arrive with one wake.

mod auth;
mod budget;
mod concurrency;
mod convenience;
mod delete;
mod downgrade;
mod durability;
mod error;
mod lease;
mod list_watch;
mod maintenance;
mod members;
mod metrics;
pub(crate) mod overview;
mod reserved;
mod snapshot;
mod thread;
mod txn;
pub mod v2;
pub mod watch;

use std::sync::Arc;

pub use auth::AuthStatus;
pub(crate) use budget::Budgeted;
use budget::ResponseBudget;
use bytes::Bytes;
pub use concurrency::{ElectionObserver, LeaderKey};
pub use convenience::{CasOutcome, Listing};
pub use error::{DowngradeError, Error, MembershipError};
pub use lease::{LeaseService, LeaseTimeToLive};
pub use list_watch::{ListWatcher, WatchEvent};
pub(crate) use maintenance::compute_kv_hash;
pub use maintenance::{KvHash, MemberInfo, Status};
pub use metrics::{ClientStats, MaintenanceMetrics};
pub use snapshot::{SNAPSHOTS_MAX, Snapshot};
pub use tripod_raft::{LeaderState, Leadership};
use tripod_raft::{ProposeResponse, RaftNode, Submitter};
use tripod_storage::{
    Rejected, Revision,
    auth::{AccessRequest, Caller},
    command::{
        AlarmAction, AlarmKind, Command, Compact, Put, PutResponse, Range, RangeResponse, Response,
    },
    engine::Engine,
    mvcc::validate,
};
use watch::dispatcher::Dispatcher;

use crate::{auth::AuthService, centers::durability::SitePolicy, durability::Durability};

/// Bytes that etcd's log entry adds to a request, counted towards `max_request_bytes`.
const ENTRY_OVERHEAD_BYTES: usize = 20;
/// Election timeouts without a leader after which streams that require one end, as etcd.
const LEADERLESS_TIMEOUTS: u32 = 3;
/// Pairs read under one lock by a range without sorting, so that writers are not held up.
const RANGE_PAGE_KEYS: usize = 10_000;

/// Bounds of one request (etcd's flags of the same names).
#[derive(Clone, Copy, Debug)]
pub struct Limits {
    /// Quota of the database in bytes, 0 for none; reported in the status.
    pub quota_bytes: i64,
    /// Most bytes of a request that goes through the log.
    pub max_request_bytes: usize,
    /// Most operations in one branch of a transaction.
    pub max_txn_ops: usize,
}

impl Default for Limits {
    fn default() -> Self {
        Self { quota_bytes: 0, max_request_bytes: 1_572_864, max_txn_ops: 128 }
    }
}

/// Who a member is: fixed when it first starts.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Identity {
    /// Id of the cluster.
    pub cluster_id: u64,
    /// Id of this member; its Raft node id too.
    pub member_id: u64,
    /// Human name (`--name`).
    pub name: String,
}

/// Who answered and how far it was (etcd `ResponseHeader`).
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Header {
    /// Id of the cluster.
    pub cluster_id: u64,
    /// Id of the member that answered.
    pub member_id: u64,
    /// The store's revision.
    pub revision: Revision,
    /// Raft term.
    pub raft_term: u64,
    /// What was waited for before this answer to a write.
    pub durability: Durability,
}

/// An answer and its header.
pub type ClientResult<T> = Result<(Header, T), Error>;

/// See the module's text.
#[derive(Clone, Debug)]
pub struct Client {
    node: RaftNode,
    submitter: Submitter,
    identity: Arc<Identity>,
    limits: Limits,
    dispatcher: Arc<Dispatcher>,
    leases: Arc<LeaseService>,
    engine: Arc<dyn Engine>,
    auth: Arc<AuthService>,
    caller: Caller,
    /// What writes wait for; else what the configuration says.
    durability: Option<Durability>,
    site_policy: Arc<SitePolicy>,
    workloads: overview::Workloads,
    /// The orchestrator's keys are kept from callers without proof; see `reserved`.
    protect_reserved: bool,
    /// It belongs to the member itself: a learner answers it, too.
    is_internal: bool,
    snapshots: snapshot::Slots,
    metrics: metrics::ClientMetrics,
    /// Shared by all clients of a member.
    response_budget: ResponseBudget,
}

impl Client {
    /// A client over a running node that acts as the system. The caller drives `submitter` and runs `dispatcher`.
    #[must_use]
    #[expect(clippy::too_many_arguments, reason = "one caller, the composition root")]
    pub(crate) fn new(
        node: RaftNode,
        submitter: Submitter,
        identity: Arc<Identity>,
        limits: Limits,
        dispatcher: Arc<Dispatcher>,
        leases: Arc<LeaseService>,
        engine: Arc<dyn Engine>,
        auth: Arc<AuthService>,
    ) -> Self {
        let (caller, snapshots) = (Caller::System, snapshot::Slots::default());
        let metrics = metrics::ClientMetrics::new(Arc::clone(&dispatcher));
        let response_budget = ResponseBudget::default();
        Self {
            node,
            submitter,
            identity,
            limits,
            dispatcher,
            leases,
            engine,
            auth,
            caller,
            durability: Some(Durability::Quorum),
            site_policy: Arc::default(),
            workloads: overview::Workloads::default(),
            protect_reserved: false,
            is_internal: false,
            snapshots,
            metrics,
            response_budget,
        }
    }

    /// A client with a submitter and a watch dispatcher of its own, for another thread; the caller drives
    /// the one and runs the other.
    pub(crate) fn fork(&self) -> Self {
        let dispatcher = Dispatcher::new(self.node.clone());
        let metrics = self.metrics.fork(Arc::clone(&dispatcher));
        Self { submitter: self.node.submitter(), dispatcher, metrics, ..self.clone() }
    }

    /// The same client for a part of this member, which works on learners as everywhere: they pass on what
    /// only others can decide.
    pub(crate) fn internal(&self) -> Self {
        Self { is_internal: true, ..self.clone() }
    }

    /// What this member's clients have counted, on all threads.
    #[must_use]
    pub fn stats(&self) -> ClientStats {
        self.metrics.read()
    }

    /// How maintenance went that was asked of this member.
    pub(crate) fn maintenance_metrics(&self) -> &MaintenanceMetrics {
        &self.metrics.maintenance
    }

    /// Leases that this member renewed while it led.
    pub(crate) fn lease_renewals(&self) -> u64 {
        self.leases.renewals()
    }

    pub(crate) fn submitter(&self) -> &Submitter {
        &self.submitter
    }

    pub(crate) fn dispatcher(&self) -> &Arc<Dispatcher> {
        &self.dispatcher
    }

    /// Who this member is.
    #[must_use]
    pub fn identity(&self) -> &Identity {
        &self.identity
    }

    /// Ends when no leader was known for three election timeouts.
    pub(crate) async fn leader_lost(&self) {
        let timeout = self.node.config().election_timeout();
        let mut leaderless = 0;
        while leaderless < LEADERLESS_TIMEOUTS {
            tokio::time::sleep(timeout).await;
            leaderless = if self.node.live_leader().is_some() { 0 } else { leaderless + 1 };
        }
    }

    /// The consensus node under this client.
    pub(crate) fn node(&self) -> &RaftNode {
        &self.node
    }

    /// Bounds in force.
    #[must_use]
    pub fn limits(&self) -> Limits {
        self.limits
    }

    /// A header at `revision`, with the present term.
    #[must_use]
    pub fn header(&self, revision: Revision) -> Header {
        header(&self.node, &self.identity, revision)
    }

    /// Makes headers like [`Client::header`], for those who outlive the client.
    pub(crate) fn header_factory(&self) -> HeaderFactory {
        HeaderFactory { node: self.node.clone(), identity: Arc::clone(&self.identity) }
    }

    /// A header at the store's present revision.
    #[must_use]
    pub fn current_header(&self) -> Header {
        self.header(self.node.state().read().revision())
    }

    /// Reads a key or range.
    ///
    /// `serializable` reads this member's present state; otherwise a majority first confirms
    /// that nothing newer was acknowledged (one round trip, shared by all waiting reads).
    ///
    /// # Errors
    /// [`Error::Invalid`] for an empty key, [`Error::Rejected`] for a compacted or future
    /// revision, the availability errors without a leader.
    ///
    /// Source: etcd `RangeRequest`.
    pub async fn range(&self, range: Range, serializable: bool) -> ClientResult<RangeResponse> {
        let (header, Budgeted { response, .. }) = self.range_budgeted(range, serializable).await?;
        Ok((header, response))
    }

    /// Whether a read would be answered now, on a learner too, which answers linearizable ones to
    /// nobody else. A member that is to vote is not well before it does.
    pub(crate) async fn check_read(&self, serializable: bool) -> Result<(), Error> {
        self.check_running()?;
        if !serializable {
            if self.node.is_pending_voter() {
                return Err(Error::Learner);
            }
            self.submitter.read_index().await?;
        }
        let range = Range { key: "health".into(), ..Range::default() };
        self.read_range(&range).await.map(drop)
    }

    /// As [`Client::range`]; a long answer waits for its part of the memory that long answers may
    /// take together, and keeps that part until the share is dropped.
    pub(crate) async fn range_budgeted(
        &self,
        range: Range,
        serializable: bool,
    ) -> ClientResult<Budgeted<RangeResponse>> {
        validate::range(&range)?;
        if serializable {
            self.check_running()?;
        } else {
            self.check_not_learner()?;
            self.submitter.read_index().await?;
        }
        let response = self.read_range(&range).await?;
        self.metrics.count_ranges(1);
        Ok((self.header(response.response.revision), response))
    }

    /// Whole answer at once where it is small or sorted by the state machine; page by page at
    /// one revision where it is a long plain range.
    async fn read_range(&self, range: &Range) -> Result<Budgeted<RangeResponse>, Error> {
        let unsorted = range.sort_order == 0 && range.sort_target == 0;
        let bounded = range.limit > 0 && range.limit <= RANGE_PAGE_KEYS as i64;
        let filtered = range.min_mod_revision != 0
            || range.max_mod_revision != 0
            || range.min_create_revision != 0
            || range.max_create_revision != 0;
        if range.range_end.is_empty() || range.count_only {
            return Ok(self.read_unpaged(range)?.into());
        }
        if bounded {
            return Ok(self.response_budget.admit(self.read_unpaged(range)?).await);
        }
        if filtered || !unsorted {
            let sample = self.read_unpaged(&budget::sample_range(range))?;
            let bytes = budget::estimate(&sample, 0);
            drop(sample);
            let permit = self.response_budget.acquire_if_large(bytes).await;
            return Ok(Budgeted { response: self.read_unpaged(range)?, permit });
        }
        let first = Range { limit: RANGE_PAGE_KEYS as i64, ..range.clone() };
        let mut response = self.read_unpaged(&first)?;
        if !response.more {
            return Ok(self.response_budget.admit(response).await);
        }
        let bytes = budget::estimate(&response, range.limit);
        let mut permit = self.response_budget.try_acquire(bytes);
        if permit.is_none() {
            // Whoever waits holds nothing.
            drop(response);
            permit = Some(self.response_budget.acquire(bytes).await);
            response = self.read_unpaged(&first)?;
        }
        let limit = usize::try_from(range.limit).unwrap_or_default();
        let keys_max = if limit > 0 { limit } else { usize::MAX };
        let revision = if range.revision > 0 { range.revision } else { response.revision };
        let pinned = range.revision > 0;
        while response.more && response.kvs.len() < keys_max {
            tokio::task::yield_now().await;
            let Some(last) = response.kvs.last() else { break };
            let mut key = last.key.to_vec();
            key.push(0);
            let remaining = keys_max - response.kvs.len();
            let page = Range {
                key: key.into(),
                limit: remaining.min(RANGE_PAGE_KEYS) as i64,
                revision,
                ..range.clone()
            };
            let page = match self.read_unpaged(&page) {
                // Compacted between two pages: the newest state is as good an answer.
                Err(Error::Rejected(Rejected::Compacted { .. })) if !pinned => {
                    return Ok(Budgeted { response: self.read_unpaged(range)?, permit });
                }
                page => page?,
            };
            response.more = page.more;
            response.kvs.extend(page.kvs);
        }
        Ok(Budgeted { response, permit })
    }

    fn read_unpaged(&self, range: &Range) -> Result<RangeResponse, Error> {
        let read = {
            let state = self.node.state().read();
            self.authorize(&state, &AccessRequest::Range(range))?;
            state.range(range)
        };
        match read {
            Ok(response) => Ok(response?),
            Err(error) => {
                self.node.fail(&error);
                Err(Error::Stopped)
            }
        }
    }

    /// Writes one key.
    ///
    /// # Errors
    /// [`Error::Invalid`] for an empty key or contradictory options, [`Error::Rejected`] for an
    /// unknown lease, the availability errors without a quorum.
    ///
    /// Source: etcd `PutRequest`.
    pub async fn put(&self, put: Put) -> ClientResult<PutResponse> {
        validate::put(&put)?;
        self.check_size(put.key.len() + put.value.len())?;
        let (header, response) = self.propose(Command::Put(put)).await?;
        match response {
            Response::Put(response) => Ok((header, response)),
            other => unexpected(&other),
        }
    }

    /// Forgets history below `revision`; with `physical` answers once it is gone from memory
    /// and the engine.
    ///
    /// # Errors
    /// [`Error::Rejected`] for a revision that is compacted already or in the future.
    ///
    /// Source: etcd `CompactionRequest`.
    pub async fn compact(&self, revision: Revision, physical: bool) -> ClientResult<()> {
        let command = Command::Compact(Compact { revision });
        let (header, _) = self.propose(command).await?;
        if physical {
            self.node.wait_compacted().await;
        }
        Ok((header, ()))
    }

    /// Refuses a request of more bytes than one may have.
    pub(crate) fn check_size(&self, bytes: usize) -> Result<(), Error> {
        if bytes + ENTRY_OVERHEAD_BYTES <= self.limits.max_request_bytes {
            return Ok(());
        }
        // Who shows a bad token hears of that first.
        self.check_permission(&AccessRequest::Authenticated)?;
        Err(Error::TooLarge)
    }

    /// Sends a command through the log; the answer comes after this member has applied it.
    async fn propose(&self, command: Command) -> ClientResult<Response> {
        self.check_not_learner()?;
        let requested = self.effective_durability(&command)?;
        let over_quota = self.is_over_quota(&command);
        let command = self.attach_caller(command).await?;
        if over_quota {
            return Err(self.raise_no_space().await);
        }
        let ProposeResponse { applied, term, index } = self.submitter.propose(command).await?;
        let header = self.header(applied.revision);
        let response = applied.outcome?;
        let durability = self.wait_for_durability(requested, index, header.revision).await?;
        Ok((Header { raft_term: term, durability, ..header }, response))
    }

    /// Refuses what needs space while there is none, and everything while the cluster is corrupt.
    async fn check_alarms(&self, command: &Command) -> Result<(), Error> {
        if self.is_over_quota(command) {
            return Err(self.raise_no_space().await);
        }
        let alarms = self.node.state().read().alarms();
        let is_raised = |kind| alarms.iter().any(|(_, raised)| *raised == kind);
        if is_raised(AlarmKind::Corrupt) {
            return Err(Rejected::Corrupt.into());
        }
        if is_raised(AlarmKind::NoSpace) { Err(Rejected::NoSpace.into()) } else { Ok(()) }
    }

    fn is_over_quota(&self, command: &Command) -> bool {
        let cost_bytes = validate::quota_cost_bytes(command);
        cost_bytes > 0 && self.node.state().read().is_over_quota(cost_bytes)
    }

    /// Over the quota: the alarm is raised for all members, and what needs space is refused.
    async fn raise_no_space(&self) -> Error {
        let (action, member_id) = (AlarmAction::Activate, self.identity.member_id);
        let alarm = Command::Alarm { action, member_id, alarm: AlarmKind::NoSpace };
        if let Err(error) = self.propose_as_system(alarm).await {
            return error;
        }
        tracing::warn!(member_id, "database space exceeded: raised the alarm NOSPACE");
        Rejected::NoSpace.into()
    }

    fn check_not_learner(&self) -> Result<(), Error> {
        if self.node.is_learner() && !self.is_internal { Err(Error::Learner) } else { Ok(()) }
    }

    fn check_running(&self) -> Result<(), Error> {
        if self.node.is_stopped() { Err(Error::Stopped) } else { Ok(()) }
    }
}

/// See [`Client::headers`].
#[derive(Clone, Debug)]
pub(crate) struct HeaderFactory {
    node: RaftNode,
    identity: Arc<Identity>,
}

impl HeaderFactory {
    /// A header at `revision`, with the present term.
    pub(crate) fn at_revision(&self, revision: Revision) -> Header {
        header(&self.node, &self.identity, revision)
    }
}

fn header(node: &RaftNode, identity: &Identity, revision: Revision) -> Header {
    let Identity { cluster_id, member_id, .. } = *identity;
    Header {
        cluster_id,
        member_id,
        revision,
        raft_term: node.term(),
        durability: Durability::Quorum,
    }
}

/// The exclusive end of the keys that start with `prefix`: `\0` (no end) if there is none.
#[must_use]
pub fn prefix_end(prefix: &[u8]) -> Bytes {
    let mut end = prefix.to_vec();
    while let Some(last) = end.pop() {
        if last < 0xff {
            end.push(last + 1);
            return end.into();
        }
    }
    Bytes::from_static(b"\0")
}

/// The state machine answered another kind of command: it is broken, and the request's fate is
/// unknown. What it answered may hold values, so the log gets its kind alone.
fn unexpected<T>(response: &Response) -> ClientResult<T> {
    let kind = std::mem::discriminant(response);
    tracing::error!(?kind, "the state machine answered another kind of command");
    Err(Error::Stopped)
}
