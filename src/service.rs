//! The requests of one running member: the etcd v3 API as async calls, shaped like its wire format.
//!
//! The gRPC services, the orchestrator and the public [`crate::Client`] are thin layers on top of
//! [`Service`], so the semantics are the same. Each front-end thread has a service with its own
//! submitter, so one wakeup delivers many responses.

mod admission;
mod auth;
mod budget;
mod certificates;
mod concurrency;
mod convenience;
mod delete;
mod downgrade;
mod durability;
mod error;
mod lease;
pub(crate) mod list_watch;
mod maintenance;
mod members;
mod metrics;
mod migration;
pub(crate) mod overview;
mod policy;
mod quota;
mod range_stream;
mod rejections;
mod reserved;
mod room;
pub(crate) mod snapshot;
mod thread;
mod txn;
pub(crate) mod usage;
pub mod v2;
pub mod watch;

use std::sync::Arc;

pub use auth::AuthStatus;
pub(crate) use budget::Budgeted;
use budget::ResponseBudget;
pub(crate) use concurrency::{Contender, Patience};
pub use concurrency::{ElectionObserver, LeaderKey};
pub use convenience::{CasOutcome, Listing};
pub use error::{DowngradeError, Error, MembershipError};
pub use lease::{LeaseService, LeaseTimeToLive};
pub(crate) use maintenance::compute_kv_hash;
pub use maintenance::{KvHash, MemberInfo, Status};
pub use metrics::{ClientStats, MaintenanceMetrics};
pub(crate) use policy::AccessPolicy;
pub(crate) use reserved::is_secret_key;
pub use snapshot::{SNAPSHOTS_MAX, Snapshot};
pub(crate) use thread::ClientThread;
use tripod_common::durability::Durability;
use tripod_net::tls::Inventory;
pub use tripod_raft::{LeaderState, Leadership};
use tripod_raft::{ProposeResponse, RaftNode, Submitter};
pub use tripod_storage::prefix_end;
use tripod_storage::{
    Rejected, Revision,
    auth::{AccessRequest, Caller},
    command::{Command, Compact, Put, PutResponse, Range, RangeResponse, Response},
    engine::Engine,
    mvcc::validate,
};
use watch::dispatcher::Dispatcher;

use crate::{auth::AuthService, centers::member::durability::SitePolicy, encryption::Encryption};

/// Overhead of an etcd log entry, which counts toward `max_request_bytes`.
const ENTRY_OVERHEAD_BYTES: usize = 20;
/// Election timeouts without a leader before streams that require one are closed, as in etcd.
const LEADERLESS_TIMEOUTS: u32 = 3;
/// Keys that an unsorted range reads per lock acquisition, so that it does not block writers.
const RANGE_PAGE_KEYS: usize = 10_000;

/// Request limits, named after the corresponding etcd flags.
#[derive(Clone, Copy, Debug)]
pub struct Limits {
    /// Database quota in bytes, or 0 for none. Reported in [`Status`].
    pub quota_bytes: i64,
    /// Maximum size of a write request.
    pub max_request_bytes: usize,
    /// Maximum number of operations in a transaction branch.
    pub max_txn_ops: usize,
    /// Maximum number of keys that a request deletes or a lease holds, or 0 for no limit.
    pub max_delete_keys: usize,
    /// Total size of the large responses that are built or sent at a time.
    pub response_bytes_max: usize,
    /// Number of leases from which only administrators are granted more.
    pub leases_max: usize,
    /// Maximum number of client connections. The front end enforces it.
    pub connections_max: usize,
}

impl Default for Limits {
    fn default() -> Self {
        Self {
            quota_bytes: 0,
            max_request_bytes: 1_572_864,
            max_txn_ops: 128,
            max_delete_keys: 250_000,
            response_bytes_max: budget::BUDGET_BYTES,
            leases_max: usize::MAX,
            connections_max: usize::MAX,
        }
    }
}

/// The identity of a member, assigned at first start.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Identity {
    /// Cluster ID.
    pub cluster_id: u64,
    /// Member ID, which is also the Raft node ID.
    pub member_id: u64,
    /// Human-readable name (`--name`).
    pub name: String,
}

/// Response metadata (etcd `ResponseHeader`).
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Header {
    /// Cluster ID.
    pub cluster_id: u64,
    /// ID of the member that served the request.
    pub member_id: u64,
    /// The store's revision.
    pub revision: Revision,
    /// Raft term.
    pub raft_term: u64,
    /// Durability level that the write reached before it was acknowledged.
    pub durability: Durability,
}

/// The result of a client call: a response with its [`Header`].
pub type ClientResult<T> = Result<(Header, T), Error>;

/// An in-process client for the KV, watch, lease, lock, election, auth, cluster and maintenance
/// APIs.
///
/// It is cheap to clone, and keeps the member's state alive. See [`Error`] for how calls fail when
/// the cluster is unavailable.
#[derive(Clone, Debug)]
pub struct Service {
    node: RaftNode,
    submitter: Submitter,
    identity: Arc<Identity>,
    limits: Limits,
    usage: Arc<usage::Usage>,
    dispatcher: Arc<Dispatcher>,
    leases: Arc<LeaseService>,
    engine: Arc<dyn Engine>,
    auth: Arc<AuthService>,
    caller: Caller,
    /// Durability of writes, or `None` for the configured default.
    durability: Option<Durability>,
    site_policy: Arc<SitePolicy>,
    workloads: overview::Workloads,
    certificates: Inventory,
    /// The keys and state of encryption at rest.
    encryption: Arc<Encryption>,
    /// Restrictions in addition to those of `caller`.
    policy: AccessPolicy,
    /// Whether a learner forwards requests to the leader, instead of rejecting them as in etcd.
    forwards_as_learner: bool,
    room: Arc<room::Room>,
    snapshots: snapshot::Slots,
    metrics: metrics::ClientMetrics,
    /// Shared by all clients of a member.
    response_budget: ResponseBudget,
    request_rates: Arc<quota::RequestRates>,
}

impl Service {
    /// Creates a client with system privileges. The caller must drive `submitter` and run
    /// `dispatcher`.
    #[must_use]
    #[expect(clippy::too_many_arguments, reason = "called only during server startup")]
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
        let response_budget = ResponseBudget::new(limits.response_bytes_max);
        Self {
            node,
            submitter,
            identity,
            limits,
            usage: Arc::new(usage::Usage::new(limits, dispatcher.watcher_bytes())),
            dispatcher,
            leases,
            engine,
            auth,
            caller,
            durability: Some(Durability::Quorum),
            site_policy: Arc::default(),
            workloads: overview::Workloads::default(),
            certificates: Inventory::default(),
            encryption: Arc::default(),
            policy: AccessPolicy::Open,
            forwards_as_learner: false,
            room: Arc::default(),
            snapshots,
            metrics,
            response_budget,
            request_rates: Arc::default(),
        }
    }

    /// Returns a client for another thread, with its own submitter and watch dispatcher. The caller
    /// must drive both.
    pub(crate) fn fork(&self) -> Self {
        let dispatcher = self.dispatcher.fork();
        let metrics = self.metrics.fork(Arc::clone(&dispatcher));
        Self { submitter: self.node.submitter(), dispatcher, metrics, ..self.clone() }
    }

    /// Returns a client for the member's own components. It also works on a learner, which forwards
    /// requests to the leader.
    #[cfg(feature = "kubernetes")]
    pub(crate) fn internal(&self) -> Self {
        // `--max-txn-ops` protects against etcd clients. A pod group or a Service's node ports need
        // more operations in one transaction, and the request size limit still applies.
        let limits = Limits {
            max_txn_ops: usize::MAX,
            max_delete_keys: 0,
            leases_max: usize::MAX,
            ..self.limits
        };
        Self { forwards_as_learner: true, limits, ..self.clone() }
    }

    /// Returns this member's client statistics, summed over all threads.
    #[must_use]
    #[doc(hidden)]
    pub fn stats(&self) -> ClientStats {
        self.metrics.read()
    }

    pub(crate) fn maintenance_metrics(&self) -> &MaintenanceMetrics {
        &self.metrics.maintenance
    }

    /// Returns the number of leases that this member has renewed as leader.
    pub(crate) fn lease_renewals(&self) -> u64 {
        self.leases.renewals()
    }

    pub(crate) fn submitter(&self) -> &Submitter {
        &self.submitter
    }

    pub(crate) fn dispatcher(&self) -> &Arc<Dispatcher> {
        &self.dispatcher
    }

    /// Returns this member's identity.
    #[must_use]
    pub fn identity(&self) -> &Identity {
        &self.identity
    }

    /// Resolves once there has been no leader for three election timeouts.
    pub(crate) async fn leader_lost(&self) {
        let timeout = self.node.config().election_timeout();
        let mut leaderless = 0;
        while leaderless < LEADERLESS_TIMEOUTS {
            tokio::time::sleep(timeout).await;
            leaderless = if self.node.live_leader().is_some() { 0 } else { leaderless + 1 };
        }
    }

    pub(crate) fn node(&self) -> &RaftNode {
        &self.node
    }

    pub(crate) fn engine(&self) -> &Arc<dyn Engine> {
        &self.engine
    }

    /// Returns the request limits.
    #[must_use]
    pub fn limits(&self) -> Limits {
        self.limits
    }

    /// Returns a header with `revision` and the current term.
    #[must_use]
    #[doc(hidden)]
    pub fn header(&self, revision: Revision) -> Header {
        header(&self.node, &self.identity, revision)
    }

    /// Returns a handle that builds headers like [`Service::header`] and may outlive the client.
    pub(crate) fn header_factory(&self) -> HeaderFactory {
        HeaderFactory { node: self.node.clone(), identity: Arc::clone(&self.identity) }
    }

    /// Returns a header with the store's current revision.
    #[must_use]
    #[doc(hidden)]
    pub fn current_header(&self) -> Header {
        self.header(self.node.state().read().revision())
    }

    /// Reads a key or range.
    ///
    /// Reads are linearizable by default, which costs one quorum round trip shared by all pending
    /// reads. With `serializable`, they use this member's local state and may be stale.
    ///
    /// # Errors
    /// Returns [`Error::Invalid`] for an empty key and [`Error::Rejected`] for a compacted or
    /// future revision. A linearizable read also fails if the cluster is unavailable.
    ///
    /// Source: etcd `RangeRequest`.
    pub async fn range(&self, range: Range, serializable: bool) -> ClientResult<RangeResponse> {
        let (header, Budgeted { response, .. }) = self.range_budgeted(range, serializable).await?;
        Ok((header, response))
    }

    /// Performs a read for a health check. Unlike client reads, it may be linearizable on a
    /// learner. A new voter that is still catching up fails the check.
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

    /// Like [`Service::range`], but also returns the memory permit of a large response.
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
            self.sync_keys().await?;
        }
        let response = self.read_range(&range).await?;
        self.metrics.count_ranges(1);
        Ok((self.header(response.response.revision), response))
    }

    /// Reads small, sorted or filtered ranges in one step, and other ranges in pages at a fixed
    /// revision.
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
            // Free the first page while waiting for the permit.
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
                // The revision was compacted between pages. The latest state is an equally valid
                // result.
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
        let (state, access) = (self.node.state().read(), AccessRequest::Range(range));
        // A rejection is `Ok`, and a failure of the engine `Err`.
        let read = |range: &Range| state.range(range).map_err(Err).and_then(|it| it.map_err(Ok));
        let response = if self.policy.omits_secrets(&self.caller, range) {
            state.authorize(&self.caller, &access)?;
            reserved::read_without_secrets(range, read)
        } else {
            self.authorize(&state, &access)?;
            read(range)
        };
        drop(state);
        response.map_err(|error| match error {
            Ok(rejected) => rejected.into(),
            Err(fatal) => {
                self.node.fail(&fatal);
                Error::Stopped
            }
        })
    }

    /// Writes one key.
    ///
    /// # Errors
    /// Returns [`Error::Invalid`] for an empty key or conflicting options, and [`Error::Rejected`]
    /// for an unknown lease. Also fails if the cluster is unavailable.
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

    /// Discards the history before `revision`. With `physical`, waits until it has been removed
    /// from memory and the storage engine. With two sites, history that the remote site lacks
    /// becomes unreadable but is not removed yet.
    ///
    /// # Errors
    /// Returns [`Error::Rejected`] for an already compacted or future revision.
    ///
    /// Source: etcd `CompactionRequest`.
    pub async fn compact(&self, revision: Revision, physical: bool) -> ClientResult<()> {
        let command = Command::Compact(Compact { revision });
        let (header, _) = self.propose(command).await?;
        if physical {
            self.wait_pruned().await;
        }
        Ok((header, ()))
    }

    /// Rejects a request that exceeds `max_request_bytes`.
    pub(crate) fn check_size(&self, bytes: usize) -> Result<(), Error> {
        if bytes + ENTRY_OVERHEAD_BYTES <= self.limits.max_request_bytes {
            return Ok(());
        }
        // Authentication errors take precedence.
        self.check_permission(&AccessRequest::Authenticated)?;
        Err(self.metrics.rejected(Error::TooLarge))
    }

    /// Proposes a command and waits until this member has applied it.
    ///
    /// Each write allocates this future as part of its call. To keep it small, the steps borrow the
    /// command and the response, and the rare ones are boxed.
    async fn propose(&self, mut command: Command) -> ClientResult<Response> {
        self.check_not_learner()?;
        let mut durability = self.effective_durability(&command)?;
        self.admit(&mut command).await?;
        let proposed = match self.may_lack_room() {
            true => Box::pin(self.propose_with_room(&command)).await,
            false => self.submitter.propose(command).await.map_err(Error::from),
        }
        .map_err(|error| self.metrics.rejected(error))?;
        if durability == Durability::Site {
            durability = Box::pin(self.confirm_proposal(&proposed)).await?;
        }
        let ProposeResponse { applied, term, .. } = proposed;
        let response = applied.outcome.map_err(|rejected| self.metrics.rejected(rejected))?;
        let Identity { cluster_id, member_id, .. } = *self.identity;
        let (revision, raft_term) = (applied.revision, self.node.client_term(term));
        Ok((Header { cluster_id, member_id, revision, raft_term, durability }, response))
    }

    fn check_not_learner(&self) -> Result<(), Error> {
        if self.rejects_as_learner() { Err(Error::Learner) } else { Ok(()) }
    }

    /// Returns whether this member serves only what a learner of etcd does.
    pub(crate) fn rejects_as_learner(&self) -> bool {
        !self.forwards_as_learner && self.node.is_learner()
    }

    /// Sets whether this member serves all requests while it is a learner.
    pub(crate) fn forwarding_as_learner(self, forwards_as_learner: bool) -> Self {
        Self { forwards_as_learner, ..self }
    }

    fn check_running(&self) -> Result<(), Error> {
        if self.node.is_stopped() { Err(Error::Stopped) } else { Ok(()) }
    }
}

/// Builds response headers without holding a [`Service`].
#[derive(Clone, Debug)]
pub(crate) struct HeaderFactory {
    node: RaftNode,
    identity: Arc<Identity>,
}

impl HeaderFactory {
    /// Returns a header with `revision` and the current term.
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
        raft_term: node.client_term(node.term()),
        durability: Durability::Quorum,
    }
}

/// Handles a response that does not match the command, which is a state machine bug and leaves the
/// outcome unknown. Only the variant is logged, because the response may contain values.
fn unexpected<T>(response: &Response) -> ClientResult<T> {
    let kind = std::mem::discriminant(response);
    tracing::error!(?kind, "state machine returned an unexpected response type");
    Err(Error::Stopped)
}
