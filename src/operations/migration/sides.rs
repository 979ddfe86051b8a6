//! What the protocol asks of the two clusters.

use std::{fs::File, ops::Deref, path::Path};

use bytes::Bytes;
use tokio::{
    sync::{OwnedSemaphorePermit, mpsc},
    task::JoinSet,
};
use tripod_proto::{
    etcdserverpb::{AlarmMember, AlarmType, HashKvResponse, MigrateResponse, ResponseHeader},
    mvccpb::Event,
};
use tripod_storage::{LeaseId, Revision, etcd::RetainedKeys, migration::Step};

use super::error::Result;

/// The etcd cluster.
pub(super) trait Source: Sized {
    type Member: Member;

    async fn connect(&self) -> Result<Self::Member>;

    /// Makes the next connection go to another member.
    fn fail_over(&self, reason: String);

    /// Returns whether a new connection logs in, and so gets a new token.
    fn has_user(&self) -> bool;

    /// Returns the cluster IDs of the endpoints that respond at once.
    async fn cluster_ids(&self) -> Vec<u64>;

    /// Returns whether any endpoint serves the v2 API. It may then have keys that it does not list.
    async fn serves_v2(&self) -> Result<bool>;

    /// Adds the URLs that the members advertise. The given endpoints may be a tunnel or a load
    /// balancer, or leave members out.
    async fn with_all_members(&self) -> Result<Self>;

    /// Returns whether nothing listens at any endpoint.
    async fn is_refused_by_all(&self) -> bool;
}

/// One member of the [`Source`]. A linearizable read makes its later local ones current.
pub(super) trait Member {
    /// Returns the header of a linearizable read.
    async fn header(&self) -> Result<ResponseHeader>;

    /// Fails unless the caller is an administrator.
    async fn check_root(&self) -> Result<()>;

    /// Returns the compact revision if it is above `revision`, which must exist.
    async fn compacted_past(&self, revision: Revision) -> Result<Option<Revision>>;

    /// Watches all keys from a revision, or from now if it is 0.
    async fn watch(&self, from: Revision) -> Result<Feed>;

    /// Saves a verified snapshot to an unnamed file in `dir`. `progress` gets the bytes so far and in all.
    async fn snapshot(&self, dir: &Path, progress: impl Fn(u64, u64)) -> Result<File>;

    /// Returns whether authentication is enabled, and the revision of the users and roles. etcd 3.4
    /// does not report them.
    async fn auth_status(&self) -> Result<Option<(bool, u64)>>;

    async fn has_users_or_roles(&self) -> Result<bool>;

    /// Returns the ID of each lease, and its granted TTL in seconds.
    async fn leases(&self) -> Result<Vec<(LeaseId, i64)>>;

    /// Hashes the whole history. It takes time for each byte, so there is no timeout.
    async fn hash(&self) -> Result<HashKvResponse>;

    async fn alarms(&self) -> Result<Vec<AlarmMember>>;

    /// Returns whether an alarm stops all writes. The list of alarms does not show that: before etcd 3.6,
    /// raising or clearing `NOSPACE` cancels the effect of `CORRUPT`.
    async fn is_stopped(&self) -> Result<bool>;

    /// Raises or clears the alarm with this `id`. Unlike `NOSPACE`, `CORRUPT` also stops deletes,
    /// compactions and the expiry of leases.
    async fn set_stopped(&self, id: u64, is_stopped: bool) -> Result<()>;
}

/// The new cluster. All its calls are safe to repeat.
pub(super) trait Target {
    async fn state(&self) -> Result<State>;

    /// Sends `step`. The result shows whether it took effect.
    async fn apply(&self, step: &Step) -> Result<State>;

    /// Returns the keys that are not `retained`.
    async fn stale_keys(&self, retained: &RetainedKeys) -> Result<Vec<Bytes>>;

    /// Hashes the history up to `revision` as an etcd does that was bumped to `bump_revision`. It takes
    /// time for each byte, so there is no timeout.
    async fn hash(&self, revision: Revision, bump_revision: Revision) -> Result<State>;

    async fn quota_bytes(&self) -> Result<u64>;
}

/// The events of a watch on all keys, in whole revisions.
pub(super) struct Feed {
    pub(super) responses: mpsc::UnboundedReceiver<(Result<Vec<Event>>, OwnedSemaphorePermit)>,
    /// The task that sends them, which ends with the feed.
    pub(super) _reader: JoinSet<()>,
}

/// The state of the migration, as the target reports it.
#[derive(Clone, Copy, Debug)]
pub(super) struct State(pub(super) MigrateResponse);

impl Deref for State {
    type Target = MigrateResponse;

    fn deref(&self) -> &MigrateResponse {
        &self.0
    }
}

impl State {
    pub(super) fn revision(&self) -> Revision {
        self.header.unwrap_or_default().revision
    }

    pub(super) fn cluster_id(&self) -> u64 {
        self.header.unwrap_or_default().cluster_id
    }

    /// Returns the member ID of the alarm with which the cutover of this fence stops the source.
    pub(super) fn alarm_id(&self) -> u64 {
        self.cluster_id().wrapping_add(self.fence)
    }

    /// Returns whether a cutover of this fence or an earlier one has raised `alarm`.
    pub(super) fn has_raised(&self, alarm: &AlarmMember) -> bool {
        alarm.alarm() == AlarmType::Corrupt
            && alarm.member_id.wrapping_sub(self.cluster_id()) <= self.fence
    }

    /// Returns the revision of the cutover if it has happened.
    pub(super) fn opened_at(&self) -> Option<Revision> {
        Some(self.opened_at).filter(|revision| *revision > 0)
    }
}
