//! The maintenance API (status, hashes, alarms, defragmentation) and the member list.

use std::sync::atomic::{AtomicUsize, Ordering};

use serde::{Deserialize, Serialize};
use tokio::time::Instant;
use tripod_raft::{RaftNode, SiteLoss};
use tripod_storage::{
    Revision,
    auth::AccessRequest,
    command::{AlarmAction, AlarmKind, Command, Response},
};

use super::{ClientResult, Error, Service, unexpected};

/// Approximate size of an empty store's metadata. Like etcd, a member never reports a size of 0.
const METADATA_BYTES: u64 = 512;

/// One member of the cluster (etcd `Member`).
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct MemberInfo {
    /// Member ID.
    pub id: u64,
    /// Member name. Empty until the member has started.
    pub name: String,
    /// URLs for peer traffic.
    pub peer_urls: Vec<String>,
    /// URLs for client traffic. Empty until the member has started.
    pub client_urls: Vec<String>,
    /// Whether the member is a non-voting learner.
    pub is_learner: bool,
    /// The member's data center, or empty if not configured.
    pub center: String,
    /// The site (city) of that data center, or empty if not configured.
    pub site: String,
}

/// The status of a member (etcd `StatusResponse`).
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Status {
    /// The leader's member ID, or 0 if there is no leader.
    pub leader: u64,
    /// Committed log index.
    pub raft_index: u64,
    /// Applied log index.
    pub raft_applied_index: u64,
    /// Size of the database on disk.
    pub db_size_bytes: i64,
    /// Size of the live data in the database.
    pub db_size_in_use_bytes: i64,
    /// Quota in bytes.
    pub quota_bytes: i64,
    /// Whether this member is a non-voting learner.
    pub is_learner: bool,
    /// Active alarms, with the ID of the member that raised each.
    pub alarms: Vec<(u64, AlarmKind)>,
    /// The data that would be lost with each site (RPO). Reported by the leader.
    pub site_losses: Vec<SiteLoss>,
}

/// A hash of the key space (etcd `HashKVResponse`).
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct KvHash {
    /// CRC-32C of the uncompacted history up to `revision`.
    pub hash: u32,
    /// Revision hashed.
    pub revision: Revision,
    /// The store's compact revision.
    pub compact_revision: Revision,
}

/// Changes hashed under one read lock.
const HASH_STEP_CHANGES: u64 = 2_000;

/// Implements [`Service::hash_kv`] without authorization.
pub(crate) async fn compute_kv_hash(node: &RaftNode, revision: Revision) -> Result<KvHash, Error> {
    hash_with_bump(node, revision, None).await
}

pub(super) async fn hash_with_bump(
    node: &RaftNode,
    revision: Revision,
    bump: Option<Revision>,
) -> Result<KvHash, Error> {
    if node.is_installing_snapshot() {
        return Err(Error::Timeout);
    }
    let snapshots = node.metrics().snapshots_received;
    let mut hasher = node.state().read().begin_hash(revision)?;
    if let Some(bump) = bump {
        hasher.include_bump(bump);
    }
    loop {
        let step = hasher.step(&node.state().read(), HASH_STEP_CHANGES);
        match step {
            Ok(None) => tokio::task::yield_now().await,
            Ok(Some((hash, revision, compact_revision))) => {
                return Ok(KvHash { hash, revision, compact_revision });
            }
            Err(error) => {
                node.fail(&error);
                return Err(Error::Stopped);
            }
        }
        // A snapshot replaced the state, which invalidates the partial hash.
        if node.is_installing_snapshot() || node.metrics().snapshots_received != snapshots {
            return Err(Error::Timeout);
        }
    }
}

/// Increments a gauge until dropped.
struct InFlightGuard<'a>(&'a AtomicUsize);

impl<'a> InFlightGuard<'a> {
    fn new(count: &'a AtomicUsize) -> Self {
        count.fetch_add(1, Ordering::Relaxed);
        Self(count)
    }
}

impl Drop for InFlightGuard<'_> {
    fn drop(&mut self) {
        self.0.fetch_sub(1, Ordering::Relaxed);
    }
}

impl Service {
    /// Returns this member's status without contacting its peers.
    ///
    /// # Errors
    /// Returns [`Error::Rejected`] if the caller is not authenticated.
    pub fn status(&self) -> ClientResult<Status> {
        self.check_permission(&AccessRequest::Authenticated)?;
        let raft = self.node.status();
        let (revision, in_use, alarms) = {
            let state = self.node.state().read();
            (state.revision(), state.size_in_use_bytes(), state.alarms())
        };
        let in_use = in_use + METADATA_BYTES;
        // Data that has not been flushed to the engine is still on disk in the log.
        let on_disk = self.engine.size_bytes().unwrap_or(0).max(in_use);
        let status = Status {
            leader: self.node.live_leader().unwrap_or(0),
            raft_index: raft.committed_index,
            raft_applied_index: raft.applied_index,
            db_size_bytes: i64::try_from(on_disk).unwrap_or(i64::MAX),
            db_size_in_use_bytes: i64::try_from(in_use).unwrap_or(i64::MAX),
            quota_bytes: self.limits.quota_bytes,
            is_learner: raft.is_learner,
            alarms,
            site_losses: self.node.site_losses(),
        };
        Ok((self.header(revision), status))
    }

    /// Hashes this member's key space at `revision` (0 for the latest), in steps that hold the lock
    /// only briefly. Members with the same revision and compact revision return the same hash.
    ///
    /// # Errors
    /// Returns [`Error::Rejected`] for a compacted or future revision, and [`Error::Timeout`] if a
    /// snapshot is installed concurrently.
    pub async fn hash_kv(&self, revision: Revision) -> ClientResult<KvHash> {
        let start = Instant::now();
        let response = self.hash_at(revision).await?;
        self.maintenance_metrics().hash_revision.observe_time(start.elapsed());
        Ok(response)
    }

    async fn hash_at(&self, revision: Revision) -> ClientResult<KvHash> {
        self.check_permission(&AccessRequest::Admin)?;
        let hash = compute_kv_hash(&self.node, revision).await?;
        Ok((self.current_header(), hash))
    }

    /// Hashes this member's key space, users and roles. Members at the same applied index return
    /// the same hash.
    ///
    /// # Errors
    /// Same as [`Service::hash_kv`].
    pub async fn hash_state(&self) -> ClientResult<u32> {
        let start = Instant::now();
        let (header, keys) = self.hash_at(0).await?;
        let users = self.node.state().read().auth_hash();
        self.maintenance_metrics().hash.observe_time(start.elapsed());
        Ok((header, keys.hash ^ users))
    }

    /// Returns the space of deleted and compacted data to the file system. Waits for pending
    /// compaction, then rewrites the engine's files without blocking reads or writes.
    ///
    /// # Errors
    /// Returns [`Error::Stopped`] if the member stops, and [`Error::Defragment`] if the copy cannot
    /// be written, for example because the disk is full. No data is lost in that case.
    pub async fn defragment(&self) -> Result<(), Error> {
        self.check_permission(&AccessRequest::Admin)?;
        let start = Instant::now();
        let in_flight = InFlightGuard::new(&self.maintenance_metrics().defragmenting);
        self.wait_pruned().await;
        let mut previous = usize::MAX;
        loop {
            if !self.node.flush().await {
                return Err(Error::Stopped);
            }
            let remaining = self.node.state().read().pending_maintenance();
            // Stop if there is no progress, since an ongoing snapshot may pin some history.
            if remaining == 0 || remaining >= previous {
                break;
            }
            previous = remaining;
        }
        let engine = self.engine.clone();
        let rewrite = move || {
            // On failure, sync to find out whether the engine is still writable.
            engine.defragment().map_err(|error| (error, engine.sync().err()))
        };
        let rewritten = tokio::task::spawn_blocking(rewrite).await;
        rewritten.map_err(|_| Error::Stopped)?.map_err(|(error, sync_error)| {
            if self.node.is_stopped() {
                return Error::Stopped;
            }
            tracing::warn!(%error, "failed to defragment storage engine");
            if let Some(error) = sync_error {
                self.node.fail(&error);
            }
            Error::Defragment
        })?;
        drop(in_flight);
        self.maintenance_metrics().defragment.observe_time(start.elapsed());
        Ok(())
    }

    /// Waits until this member has applied every write acknowledged before the call.
    pub(crate) async fn read_index(&self) -> Result<(), Error> {
        Ok(self.submitter.read_index().await?)
    }

    /// Returns the active alarms in this member's state, optionally filtered by `kind`.
    ///
    /// # Errors
    /// Returns [`Error::Rejected`] if the caller is not authenticated.
    pub fn alarms(&self, kind: Option<AlarmKind>) -> ClientResult<Vec<(u64, AlarmKind)>> {
        let state = self.node.state().read();
        self.authorize(&state, &AccessRequest::Authenticated)?;
        let mut alarms = state.alarms();
        alarms.retain(|(_, alarm)| kind.is_none_or(|kind| kind == *alarm));
        Ok((self.header(state.revision()), alarms))
    }

    /// Activates or deactivates an alarm and returns the affected alarms.
    ///
    /// # Errors
    /// Fails if the cluster is unavailable.
    pub async fn set_alarm(
        &self,
        action: AlarmAction,
        member_id: u64,
        alarm: AlarmKind,
    ) -> ClientResult<Vec<(u64, AlarmKind)>> {
        let (header, response) = self.propose(Command::Alarm { action, member_id, alarm }).await?;
        match response {
            Response::Alarm(alarms) => Ok((header, alarms)),
            other => unexpected(&other),
        }
    }

    /// Lists the members. Unless `linearizable` is set, the list may be stale.
    ///
    /// # Errors
    /// A linearizable list fails if the cluster is unavailable.
    pub async fn member_list(&self, linearizable: bool) -> ClientResult<Vec<MemberInfo>> {
        if linearizable {
            self.submitter.read_index().await?;
        }
        self.check_permission(&AccessRequest::Authenticated)?;
        Ok((self.current_header(), self.members()))
    }

    pub(crate) fn members(&self) -> Vec<MemberInfo> {
        let raft = self.node.status();
        let state = self.node.state().read();
        raft.members
            .into_iter()
            .map(|(id, member)| {
                let attributes = state.member_attributes(id).cloned().unwrap_or_default();
                MemberInfo {
                    id,
                    name: attributes.name,
                    peer_urls: member.peer.peer_urls,
                    client_urls: attributes.client_urls,
                    // A new voter is listed as a voter even while it catches up as a learner.
                    is_learner: member.is_learner && !member.peer.promote,
                    center: member.peer.center,
                    site: member.peer.site,
                }
            })
            .collect()
    }

    /// Transfers leadership to `target`. Must be called on the leader.
    ///
    /// # Errors
    /// Returns [`Error::NotLeader`] on other members, [`Error::BadLeaderTransferee`] for a learner
    /// or unknown member, and [`Error::LeaderTransferTimeout`] if the transfer does not complete.
    pub async fn move_leader(&self, target: u64) -> Result<(), Error> {
        self.check_permission(&AccessRequest::Admin)?;
        let raft = self.node.status();
        if raft.leader != Some(self.identity.member_id) {
            return Err(Error::NotLeader);
        }
        if raft.members.get(&target).is_none_or(|member| member.is_learner) {
            return Err(Error::BadLeaderTransferee);
        }
        self.checkpoint_leases().await;
        Ok(self.node.transfer_leader(target).await?)
    }
}
