//! Members, status, hashes and alarms by typed calls.

use std::sync::atomic::{AtomicUsize, Ordering};

use serde::{Deserialize, Serialize};
use tokio::time::Instant;
use tripod_raft::{RaftNode, SiteLoss};
use tripod_storage::{
    Revision,
    auth::AccessRequest,
    command::{AlarmAction, AlarmKind, Command, Response},
};

use super::{Client, ClientResult, Error, unexpected};

/// What a store without keys has in use, about: the rows of format, mark and members. etcd never
/// says 0 either.
const METADATA_BYTES: u64 = 512;

/// One member of the cluster (etcd `Member`).
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct MemberInfo {
    /// Member id.
    pub id: u64,
    /// Name it has published, empty before it started.
    pub name: String,
    /// Where other members reach it.
    pub peer_urls: Vec<String>,
    /// Where clients reach it, empty before it started.
    pub client_urls: Vec<String>,
    /// It has no vote.
    pub is_learner: bool,
    /// Data center it stands in; empty where none is configured.
    pub center: String,
    /// City of that center; empty where none is configured.
    pub site: String,
}

/// How a member is (etcd `StatusResponse`).
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Status {
    /// Leader's member id, 0 without one.
    pub leader: u64,
    /// Committed log index.
    pub raft_index: u64,
    /// Applied log index.
    pub raft_applied_index: u64,
    /// Bytes of the engine on disk.
    pub db_size_bytes: i64,
    /// Bytes of data in it.
    pub db_size_in_use_bytes: i64,
    /// Quota in bytes.
    pub quota_bytes: i64,
    /// This member has no vote.
    pub is_learner: bool,
    /// Alarms raised, by member.
    pub alarms: Vec<(u64, AlarmKind)>,
    /// What the loss of each site would take with it; known by the leader only.
    pub site_losses: Vec<SiteLoss>,
}

/// A hash of the key space (etcd `HashKVResponse`).
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct KvHash {
    /// crc32c of everything up to `revision` that compaction keeps.
    pub hash: u32,
    /// Revision hashed.
    pub revision: Revision,
    /// The store's compact revision.
    pub compact_revision: Revision,
}

/// Changes hashed under one read lock.
const HASH_STEP_CHANGES: u64 = 2_000;

/// See [`Client::hash_kv`].
pub(crate) async fn compute_kv_hash(node: &RaftNode, revision: Revision) -> Result<KvHash, Error> {
    if node.is_installing_snapshot() {
        return Err(Error::Timeout);
    }
    let snapshots = node.metrics().snapshots_received;
    let mut hasher = node.state().read().begin_hash(revision)?;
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
        // Another state: what was hashed of the old one means nothing.
        if node.is_installing_snapshot() || node.metrics().snapshots_received != snapshots {
            return Err(Error::Timeout);
        }
    }
}

/// One more of something for as long as this lives.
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

impl Client {
    /// This member's view of itself. Local.
    ///
    /// # Errors
    /// [`Error::Rejected`] for callers that are no user.
    pub fn status(&self) -> ClientResult<Status> {
        self.check_permission(&AccessRequest::Authenticated)?;
        let raft = self.node.status();
        let (revision, in_use, alarms) = {
            let state = self.node.state().read();
            (state.revision(), state.size_in_use_bytes(), state.alarms())
        };
        let in_use = in_use + METADATA_BYTES;
        // What the engine has not been given yet is in the log.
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
            site_losses: self.site_losses(),
        };
        Ok((self.header(revision), status))
    }

    /// Hash of the key space at `revision` (0: now), read in steps that hold no lock for long.
    /// Local; members agree at equal revisions and compact revisions.
    ///
    /// # Errors
    /// [`Error::Rejected`] for a compacted or future revision; [`Error::Timeout`] where a
    /// snapshot replaces the state meanwhile.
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

    /// Hash of everything here, users and roles included. Local; members that have applied the
    /// same agree.
    ///
    /// # Errors
    /// As [`Client::hash_kv`].
    pub async fn hash_state(&self) -> ClientResult<u32> {
        let start = Instant::now();
        let (header, keys) = self.hash_at(0).await?;
        let users = self.node.state().read().auth_hash();
        self.maintenance_metrics().hash.observe_time(start.elapsed());
        Ok((header, keys.hash ^ users))
    }

    /// Gives the space of deleted and compacted data back to the file system: waits until the
    /// engine has dropped it, then rewrites the engine's files. Reads and writes go on.
    ///
    /// # Errors
    /// [`Error::Stopped`] when the member stops meanwhile, [`Error::Defragment`] where the disk
    /// has no room for the copy or refuses it; nothing is lost then.
    pub async fn defragment(&self) -> Result<(), Error> {
        self.check_permission(&AccessRequest::Admin)?;
        let start = Instant::now();
        let in_flight = InFlightGuard::new(&self.maintenance_metrics().defragmenting);
        self.node.wait_compacted().await;
        let mut previous = usize::MAX;
        loop {
            if !self.node.flush().await {
                return Err(Error::Stopped);
            }
            let remaining = self.node.state().read().pending_maintenance();
            // A snapshot under way holds some of it back.
            if remaining == 0 || remaining >= previous {
                break;
            }
            previous = remaining;
        }
        let engine = self.engine.clone();
        let rewrite = move || {
            // Whether the store can still be written, after a fault that it does not get over.
            engine.defragment().map_err(|error| (error, engine.sync().err()))
        };
        let rewritten = tokio::task::spawn_blocking(rewrite).await;
        rewritten.map_err(|_| Error::Stopped)?.map_err(|(error, sync_error)| {
            if self.node.is_stopped() {
                return Error::Stopped;
            }
            tracing::warn!(%error, "the engine was not rewritten");
            if let Some(error) = sync_error {
                self.node.fail(&error);
            }
            Error::Defragment
        })?;
        drop(in_flight);
        self.maintenance_metrics().defragment.observe_time(start.elapsed());
        Ok(())
    }

    /// Waits until this member has applied what was acknowledged anywhere before the call.
    pub(crate) async fn catch_up(&self) -> Result<(), Error> {
        Ok(self.submitter.read_index().await?)
    }

    /// Alarms raised, of one kind or all. Local.
    ///
    /// # Errors
    /// [`Error::Rejected`] for callers that are no user.
    pub fn alarms(&self, kind: Option<AlarmKind>) -> ClientResult<Vec<(u64, AlarmKind)>> {
        let state = self.node.state().read();
        state.authorize(&self.caller, &AccessRequest::Authenticated)?;
        let mut alarms = state.alarms();
        alarms.retain(|(_, alarm)| kind.is_none_or(|kind| kind == *alarm));
        Ok((self.header(state.revision()), alarms))
    }

    /// Raises or clears an alarm; the alarms changed.
    ///
    /// # Errors
    /// The availability errors without a quorum.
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

    /// The members, after a quorum confirmed this member's view if `linearizable`.
    ///
    /// # Errors
    /// The availability errors for a linearizable list.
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
                    // A voter that has yet to catch up is listed as what it will be.
                    is_learner: member.is_learner && !member.peer.promote,
                    center: member.peer.center,
                    site: member.peer.site,
                }
            })
            .collect()
    }

    /// Makes `target` the leader; only the leader can.
    ///
    /// # Errors
    /// [`Error::NotLeader`], [`Error::BadLeaderTransferee`] for a learner or unknown member,
    /// [`Error::Timeout`] if it does not come about.
    pub async fn move_leader(&self, target: u64) -> Result<(), Error> {
        self.check_permission(&AccessRequest::Admin)?;
        let raft = self.node.status();
        if raft.leader != Some(self.identity.member_id) {
            return Err(Error::NotLeader);
        }
        if raft.members.get(&target).is_none_or(|member| member.is_learner) {
            return Err(Error::BadLeaderTransferee);
        }
        Ok(self.node.transfer_leader(target).await?)
    }
}
