//! openraft's log storage, implemented on the write-ahead log.
//!
//! Invariants:
//! - `IOFlushed` completes only after a `Wal::sync` that covers the entries. The exception is a
//!   single-member cluster, where the state machine syncs before it applies them;
//! - votes are synced before `save_vote` returns;
//! - a record is purged only once the engine's synced state covers it ([`DurableIndex`]), even if
//!   openraft requests more;
//! - every storage error is fatal, and nothing is acknowledged after it.
//!
//! All of this runs on the consensus thread. With multiple members, the fsync is deferred: `append`
//! writes to the file and returns, so a leader can send the entries and a follower can apply those
//! that the same message committed. [`LogStore::run_deferred_sync`] then syncs once and completes
//! all callbacks. This is group commit without an extra thread.
//!
//! A single member reports entries as flushed immediately, and [`LogStore::sync_pending`] syncs
//! them just before apply, which overlaps Raft processing with the disk write. Until it is known to
//! be the only member, it syncs inside `append`.

mod lag;
mod records;
mod recovery;

use std::{
    collections::BTreeMap,
    fmt::Debug,
    io,
    ops::{Bound, RangeBounds},
    sync::{
        Arc,
        atomic::{AtomicBool, AtomicU64, Ordering},
    },
};

use openraft::{
    LogState, OptionalSend, RaftLogReader,
    entry::RaftEntry,
    storage::{IOFlushed, RaftLogStorage},
};
use parking_lot::Mutex;
use tokio::{sync::Notify, time::Instant};
use tripod_storage::{
    codec,
    log::{Wal, WalOptions},
};

pub use self::lag::ReplicationLag;
use self::{
    lag::LagTracker,
    records::{Cache, LogRecords, log_id_record},
};
use crate::{
    config::Config,
    fatal::Fatal,
    log::{applied::AppliedState, record},
    metrics::LogMetrics,
    platform::open_disk,
    types::{Entry, LogId, Membership, NodeId, Peer, TypeConfig, Vote, log_id},
};

/// Meta record: the vote.
const META_VOTE: u8 = 1;
/// Meta record: the committed log ID. It only shortens recovery, so it is never synced on its own.
const META_COMMITTED: u8 = 2;
/// Meta record: cluster and member the log belongs to.
const META_OWNER: u8 = 3;
/// Meta record: the membership at the purge point. It lets a member that lost its state find peers
/// to recover from.
const META_MEMBERS: u8 = 4;
/// Meta record: the first term of the epoch that this member was promoted into.
const META_EPOCH_TERM: u8 = 8;
/// Meta record: the members that were dropped when this member forced a new cluster.
const META_ABANDONED: u8 = 9;
/// Meta record: the evidence that the committed entries differ from the cluster's, if there is any.
const META_DIVERGENCE: u8 = 10;
/// Meta record: the landmarks of the applied history.
const META_LANDMARKS: u8 = 11;

/// Maximum bytes of entries that `limited_get_log_entries` returns, and so per AppendEntries
/// request.
pub(crate) const REPLICATION_BYTES_MAX: usize = 2 << 20;

/// The end of the log prefix that is durable in the engine. Advanced by the write-behind thread.
#[derive(Clone, Debug, Default)]
pub(crate) struct DurableIndex(Arc<AtomicU64>);

impl DurableIndex {
    /// Marks every index below `next` as durable in the engine.
    pub(crate) fn advance(&self, next: u64) {
        self.0.fetch_max(next, Ordering::SeqCst);
    }

    /// Returns the first index that is not durable in the engine.
    pub(crate) fn next(&self) -> u64 {
        self.0.load(Ordering::SeqCst)
    }
}

/// The log of one member. Clones share it.
#[derive(Clone, Debug)]
pub(crate) struct LogStore {
    shared: Arc<Shared>,
}

#[derive(Debug)]
struct Shared {
    /// Held during disk I/O, so status requests must not take it.
    inner: Mutex<LogRecords>,
    lag_tracker: Arc<Mutex<LagTracker>>,
    size_bytes: AtomicU64,
    /// Whether to sync after other ready tasks have run, instead of inside `append`.
    deferred: AtomicBool,
    /// Set when there are no peers, so entries may be reported as flushed before they are synced.
    single_member: AtomicBool,
    wake: Notify,
    durable: DurableIndex,
    fatal: Fatal,
    syncs: AtomicU64,
    metrics: LogMetrics,
}

impl LogStore {
    /// See [`Wal::watermark_file`]. Returns `None` once the log is closed.
    pub(crate) fn watermark_file(&self) -> Option<Arc<dyn tripod_storage::disk::DiskFile>> {
        self.shared.inner.lock().wal.as_ref().map(Wal::watermark_file)
    }

    /// Opens the log of the member that `config` describes.
    pub(crate) fn open(
        config: &Config,
        durable: DurableIndex,
        fatal: Fatal,
    ) -> Result<Self, tripod_storage::Error> {
        let options = WalOptions {
            segment_bytes: config.wal_segment_bytes,
            keeps_dropped: true,
            ..WalOptions::default()
        };
        let disk = open_disk(&*config.platform, &config.wal_dir())?;
        let wal = Wal::open_in(disk, options)?;
        let corrupt = |subject: &str, detail: String| tripod_storage::Error::Corrupt {
            subject: subject.to_string(),
            detail,
        };
        let vote = match wal.meta(META_VOTE) {
            None => None,
            Some(bytes) => {
                Some(codec::decode(&bytes).map_err(|error| corrupt("vote", error.to_string()))?)
            }
        };
        let committed = match wal.meta(META_COMMITTED) {
            None => None,
            Some(bytes) => Some(
                record::decode_log_id(&bytes)
                    .map_err(|error| corrupt("commit", error.to_string()))?,
            ),
        };
        let purged = match wal.purged() {
            None => None,
            Some((_, bytes)) => Some(
                record::decode_log_id(&bytes)
                    .map_err(|error| corrupt("purge point", error.to_string()))?,
            ),
        };
        let last = match wal.bounds() {
            None => purged,
            Some((_, last)) => {
                let records = wal.read(last, last + 1, 1)?;
                let record = records
                    .first()
                    .ok_or_else(|| corrupt("log", format!("missing record {last}")))?;
                Some(
                    record::decode_log_id(&record.payload)
                        .map_err(|error| corrupt("log record", error.to_string()))?,
                )
            }
        };
        let cache = Cache::new(config.log_cache_bytes);
        let inner = LogRecords {
            wal: Some(wal),
            cache,
            vote,
            committed,
            last,
            purged,
            callbacks: Vec::new(),
            needs_sync: false,
            lag_tracker: Arc::default(),
        };
        let shared = Shared {
            lag_tracker: Arc::clone(&inner.lag_tracker),
            size_bytes: inner.size_bytes().into(),
            inner: Mutex::new(inner),
            deferred: AtomicBool::new(false),
            single_member: AtomicBool::new(false),
            wake: Notify::new(),
            durable,
            fatal,
            syncs: AtomicU64::new(0),
            metrics: LogMetrics::default(),
        };
        Ok(Self { shared: Arc::new(shared) })
    }

    /// Selects whether entries are synced inside `append` or after other ready tasks. Deferring
    /// requires a running [`LogStore::run_deferred_sync`].
    pub(crate) fn set_deferred(&self, deferred: bool) {
        self.shared.deferred.store(deferred, Ordering::Relaxed);
        self.shared.wake.notify_one();
    }

    /// Sets whether this member is the leader and has no peers, not even learners. Must be cleared
    /// *before* a member is added.
    pub(crate) fn set_single_member(&self, single_member: bool) {
        self.shared.single_member.store(single_member, Ordering::SeqCst);
    }

    /// Syncs entries that were reported as flushed early. Must be called before applying them.
    pub(crate) fn sync_pending(&self) -> io::Result<()> {
        let needs_sync = self.shared.inner.lock().needs_sync;
        if needs_sync { self.sync_now() } else { Ok(()) }
    }

    /// Syncs and acknowledges deferred appends. Runs until dropped.
    pub(crate) async fn run_deferred_sync(self) {
        loop {
            self.shared.wake.notified().await;
            // Let all ready tasks run first: replication tasks send, the network is polled, and
            // further appends join this sync.
            tokio::task::yield_now().await;
            if self.sync_now().is_err() {
                return;
            }
        }
    }

    /// Syncs all written entries and completes their callbacks.
    pub(crate) fn sync_now(&self) -> io::Result<()> {
        let (result, callbacks) = {
            let mut inner = self.shared.inner.lock();
            let started = Instant::now();
            let result = inner.wal().and_then(Wal::sync);
            let time = started.elapsed();
            self.shared.metrics.sync.observe_time(time);
            if inner.needs_sync || !inner.callbacks.is_empty() {
                self.shared.metrics.recent_syncs.record(time);
            }
            self.shared.size_bytes.store(inner.size_bytes(), Ordering::Relaxed);
            inner.needs_sync &= result.is_err();
            (result, std::mem::take(&mut inner.callbacks))
        };
        self.shared.syncs.fetch_add(1, Ordering::Relaxed);
        let result = result.map_err(|error| self.shared.fatal.report(&error));
        for callback in callbacks {
            callback.io_completed(match &result {
                Ok(()) => Ok(()),
                Err(error) => Err(io::Error::other(error.to_string())),
            });
        }
        result
    }

    /// Syncs the log and records the synced position, so recovery can distinguish corruption from a
    /// torn write.
    pub(crate) fn finish(&self) -> io::Result<()> {
        self.sync_now()?;
        let result = self.shared.inner.lock().wal().and_then(Wal::write_sync_marker);
        result.map_err(|error| self.report(&error))
    }

    /// Closes the files. All later operations fail.
    pub(crate) fn close(&self) {
        let mut inner = self.shared.inner.lock();
        inner.wal = None;
        inner.callbacks.clear();
    }

    /// Returns the number of syncs since startup.
    pub(crate) fn syncs(&self) -> u64 {
        self.shared.syncs.load(Ordering::Relaxed)
    }

    /// Returns the metrics collected since startup.
    pub(crate) fn metrics(&self) -> &LogMetrics {
        &self.shared.metrics
    }

    /// Returns the first index that is not durable in the engine.
    pub(crate) fn durable_next(&self) -> u64 {
        self.shared.durable.next()
    }

    /// Returns the lag of a replica at index `from` relative to index `to`.
    pub(crate) fn lag(&self, from: u64, to: u64) -> ReplicationLag {
        self.shared.lag_tracker.lock().lag(from, to, Instant::now())
    }

    /// Returns the size of the log on disk at its last sync.
    pub(crate) fn size_bytes(&self) -> u64 {
        self.shared.size_bytes.load(Ordering::Relaxed)
    }

    /// Marks a new log as owned by this member. Fails if another member owns it.
    pub(crate) fn claim(&self, cluster_id: u64, node_id: NodeId) -> Result<(), crate::Error> {
        let mut inner = self.shared.inner.lock();
        let owner = codec::encode(&(cluster_id, node_id));
        match inner.wal()?.meta(META_OWNER) {
            Some(stored) if stored == owner => Ok(()),
            Some(stored) => {
                let (cluster, node) = codec::decode::<(u64, NodeId)>(&stored).unwrap_or_default();
                Err(crate::Error::ForeignLog {
                    log: (cluster, node),
                    identity: (cluster_id, node_id),
                })
            }
            None => {
                inner.wal()?.set_meta(META_OWNER, &owner)?;
                inner.wal()?.sync()?;
                Ok(())
            }
        }
    }

    /// Returns whether the log has never been written.
    pub(crate) fn is_pristine(&self) -> bool {
        let inner = self.shared.inner.lock();
        inner.vote.is_none() && inner.last.is_none()
    }

    /// Returns whether no entry follows the initial membership, as in a new or newly restored
    /// cluster.
    pub(crate) fn has_only_initial_entry(&self) -> bool {
        self.shared.inner.lock().last.is_none_or(|last| last.index == 0)
    }

    /// Saves the membership so that it survives the purge of its entries.
    pub(crate) fn save_membership(
        &self,
        members: &Membership,
    ) -> Result<(), tripod_storage::Error> {
        self.shared.inner.lock().wal()?.set_meta(META_MEMBERS, &codec::encode(members))
    }

    /// Returns the latest membership that can be recovered from the log without the state.
    pub(crate) fn known_members(&self) -> Result<BTreeMap<NodeId, Peer>, crate::Error> {
        let read_error = |error: &dyn std::fmt::Display| {
            crate::Error::Bootstrap(format!("failed to read membership from the log: {error}"))
        };
        let mut inner = self.shared.inner.lock();
        let saved = inner.wal()?.meta(META_MEMBERS);
        let saved = saved.map(|bytes| codec::decode::<Membership>(&bytes)).transpose();
        let saved = saved.map_err(|error| read_error(&error))?.unwrap_or_default();
        let purged = inner.purged;
        let latest = inner.last_membership(&AppliedState::at_purge_point(purged, saved));
        let latest = latest.map_err(|error| read_error(&error))?;
        Ok(latest.nodes().map(|(id, peer)| (*id, peer.clone())).collect())
    }

    /// Returns the ID of the last purged entry.
    pub(crate) fn purged(&self) -> Option<LogId> {
        self.shared.inner.lock().purged
    }

    /// Durably purges the log up to `applied`, and drops later entries if they conflict with it.
    pub(crate) fn purge_to_applied(&self, applied: LogId) -> Result<(), crate::Error> {
        let mut inner = self.shared.inner.lock();
        let local = inner.entries(applied.index, applied.index + 1, 1);
        let local = local.map_err(|error| crate::Error::Bootstrap(error.to_string()))?.pop();
        let is_consistent = local.is_none_or(|local| local.log_id == applied);
        if !is_consistent {
            inner.wal()?.truncate_after(applied.index.checked_sub(1))?;
        }
        inner.wal()?.purge_to(applied.index, &log_id_record(applied))?;
        inner.wal()?.sync()?;
        inner.purged = Some(applied);
        inner.last =
            inner.last.filter(|last| is_consistent && last.index > applied.index).or(Some(applied));
        Ok(())
    }

    /// Restarts the log after `applied` if it ends earlier or has a conflicting entry there. This
    /// happens if power is lost after the state was synced, but before the entries that replaced a
    /// previous leader's were.
    pub(crate) fn reconcile_with_applied(&self, applied: LogId) -> Result<(), crate::Error> {
        let (local, last) = {
            let inner = self.shared.inner.lock();
            (inner.entries(applied.index, applied.index + 1, 1), inner.last)
        };
        let local = local.map_err(|error| crate::Error::Bootstrap(error.to_string()))?.pop();
        let is_short = last.is_some_and(|last| last.index < applied.index);
        if is_short || local.is_some_and(|local| local.log_id != applied) {
            tracing::warn!(%applied, "log is missing the last applied entry; restarting the log after it");
            self.purge_to_applied(applied)?;
        }
        Ok(())
    }

    /// Durably marks a new log as purged up to `initial`, so that lagging peers are sent a
    /// snapshot.
    pub(crate) fn start_after(&self, initial: LogId) -> Result<(), crate::Error> {
        let mut inner = self.shared.inner.lock();
        if inner.last.is_some() {
            return Err(crate::Error::Bootstrap("the log is not empty".into()));
        }
        inner.wal()?.purge_to(initial.index, &log_id_record(initial))?;
        inner.wal()?.sync()?;
        (inner.purged, inner.last) = (Some(initial), Some(initial));
        Ok(())
    }

    /// Appends, in a new term, a membership that contains only `node_id`. Earlier uncommitted
    /// entries commit with it, since no peer remains that could contradict them. The other members
    /// are recorded as [abandoned](LogStore::abandoned).
    pub(crate) fn force_new_cluster(
        &self,
        node_id: NodeId,
        applied: &AppliedState,
    ) -> Result<(), crate::Error> {
        let reject = |message: &str| Err(crate::Error::Bootstrap(message.into()));
        let mut abandoned = self.abandoned();
        let mut inner = self.shared.inner.lock();
        let Some(last) = inner.last else { return reject("the log is empty") };
        let membership = inner.last_membership(applied).map_err(|error| {
            crate::Error::Bootstrap(format!("failed to read membership from the log: {error}"))
        })?;
        let Some(peer) = membership.get_node(&node_id).cloned() else {
            return reject("this member is not in the log's membership");
        };
        let mut voters = membership.voter_ids();
        if !voters.any(|id| id == node_id) {
            return reject(
                "a learner may lack acknowledged data: force a new cluster from a voter instead",
            );
        }
        if membership.nodes().count() == 1 {
            return Ok(());
        }
        let term = last.leader_id.term.max(inner.vote.map_or(0, |vote| vote.leader_id.term)) + 1;
        let nodes = BTreeMap::from([(node_id, Peer { promote: false, ..peer })]);
        let single_member = Membership::new(vec![[node_id].into()], nodes)
            .map_err(|error| crate::Error::Bootstrap(error.to_string()))?;
        let entry = Entry::new(
            log_id(term, last.index + 1),
            crate::types::Payload::Membership(single_member),
        );
        let vote = Vote::new(term, node_id);
        abandoned.extend(membership.nodes().map(|(id, _)| *id).filter(|id| *id != node_id));
        inner.wal()?.set_meta(META_ABANDONED, &codec::encode(&abandoned))?;
        inner.wal()?.set_meta(META_VOTE, &codec::encode(&vote))?;
        inner.append([entry])?;
        inner.wal()?.sync()?;
        inner.vote = Some(vote);
        tracing::warn!(
            node_id,
            term,
            "forced a new single-member cluster; removed all other members"
        );
        Ok(())
    }

    pub(crate) fn fatal(&self) -> &Fatal {
        &self.shared.fatal
    }

    fn report(&self, error: &(dyn std::error::Error + 'static)) -> io::Error {
        self.shared.fatal.report(error)
    }
}

/// Returns the inclusive start and exclusive end of an index range.
fn index_bounds(range: &impl RangeBounds<u64>) -> (u64, u64) {
    let from = match range.start_bound() {
        Bound::Included(&index) => index,
        Bound::Excluded(&index) => index.saturating_add(1),
        Bound::Unbounded => 0,
    };
    let to = match range.end_bound() {
        Bound::Included(&index) => index.saturating_add(1),
        Bound::Excluded(&index) => index,
        Bound::Unbounded => u64::MAX,
    };
    (from, to)
}

impl RaftLogReader<TypeConfig> for LogStore {
    async fn try_get_log_entries<RB: RangeBounds<u64> + Clone + Debug + OptionalSend>(
        &mut self,
        range: RB,
    ) -> io::Result<Vec<Entry>> {
        let (from, to) = index_bounds(&range);
        let result = self.shared.inner.lock().entries(from, to, usize::MAX);
        result.map_err(|error| self.report(&error))
    }

    async fn read_vote(&mut self) -> io::Result<Option<Vote>> {
        Ok(self.shared.inner.lock().vote)
    }

    async fn limited_get_log_entries(&mut self, start: u64, end: u64) -> io::Result<Vec<Entry>> {
        let result = self.shared.inner.lock().entries(start, end, REPLICATION_BYTES_MAX);
        result.map_err(|error| self.report(&error))
    }
}

impl RaftLogStorage<TypeConfig> for LogStore {
    type LogReader = Self;

    async fn get_log_state(&mut self) -> io::Result<LogState<TypeConfig>> {
        let inner = self.shared.inner.lock();
        Ok(LogState { last_purged_log_id: inner.purged, last_log_id: inner.last })
    }

    async fn get_log_reader(&mut self) -> Self {
        self.clone()
    }

    async fn save_vote(&mut self, vote: &Vote) -> io::Result<()> {
        // After a vote, another member may become the leader.
        self.set_single_member(false);
        {
            let mut inner = self.shared.inner.lock();
            let result = inner.wal().and_then(|wal| wal.set_meta(META_VOTE, &codec::encode(vote)));
            if let Err(error) = result {
                drop(inner);
                return Err(self.report(&error));
            }
            inner.vote = Some(*vote);
        }
        self.sync_now()
    }

    async fn save_committed(&mut self, committed: Option<LogId>) -> io::Result<()> {
        let Some(committed) = committed else { return Ok(()) };
        self.shared.inner.lock().committed = Some(committed);
        Ok(())
    }

    async fn read_committed(&mut self) -> io::Result<Option<LogId>> {
        Ok(self.shared.inner.lock().committed)
    }

    async fn append<I>(&mut self, entries: I, callback: IOFlushed<TypeConfig>) -> io::Result<()>
    where
        I: IntoIterator<Item = Entry> + OptionalSend,
        I::IntoIter: OptionalSend,
    {
        if self.shared.fatal.has_failed() {
            return Err(io::Error::other("member is stopping after a fatal error"));
        }
        let written = self.shared.inner.lock().append(entries);
        let written = written.map_err(|error| self.report(&error))?;
        self.shared.metrics.bytes.fetch_add(written.bytes, Ordering::Relaxed);
        let is_single_member =
            self.shared.single_member.load(Ordering::SeqCst) && !written.changes_membership;
        let needed_sync = {
            let mut inner = self.shared.inner.lock();
            if is_single_member {
                inner.needs_sync = true;
                drop(inner);
                callback.io_completed(Ok(()));
                return Ok(());
            }
            inner.callbacks.push(callback);
            inner.needs_sync
        };
        if self.shared.deferred.load(Ordering::Relaxed) && !needed_sync {
            self.shared.wake.notify_one();
            Ok(())
        } else {
            self.sync_now()
        }
    }

    async fn truncate_after(&mut self, last_log_id: Option<LogId>) -> io::Result<()> {
        let mut inner = self.shared.inner.lock();
        let index = last_log_id.map(|log_id| log_id.index);
        let result = inner.wal().and_then(|wal| wal.truncate_after(index));
        inner.cache.truncate_after(index);
        inner.last = inner.last.min(last_log_id).max(inner.purged);
        drop(inner);
        result.map_err(|error| self.report(&error))
    }

    async fn purge(&mut self, log_id: LogId) -> io::Result<()> {
        let durable_next = self.shared.durable.next();
        let result = self.shared.inner.lock().purge(log_id, durable_next);
        result.map_err(|error| self.report(&error))
    }
}
