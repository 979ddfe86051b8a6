//! Status, alarms, compaction, defragmentation and snapshots.

use std::{io, time::Duration};

use tokio::io::{AsyncWrite, AsyncWriteExt as _};
use tripod_storage::command::{self, AlarmAction};

use super::{
    Client, Error, MemberId, Revision,
    cluster::MemberRole,
    connection::MemberClient,
    error::Operation::{Read, Write},
    types::unsigned,
};
use crate::service;

/// A member's view of itself and the cluster (etcd `StatusResponse`).
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct Status {
    /// The ID of the cluster.
    pub cluster_id: u64,
    /// This member.
    pub member_id: MemberId,
    /// Whether this member votes.
    pub role: MemberRole,
    /// The Raft leader, if this member is in contact with one.
    pub leader: Option<MemberId>,
    /// The newest revision that this member has applied.
    pub revision: Revision,
    /// The Raft term.
    pub raft_term: u64,
    /// The index of the last committed log entry.
    pub raft_index: u64,
    /// The index of the last applied log entry.
    pub raft_applied_index: u64,
    /// The size of the database on disk.
    pub db_size_bytes: u64,
    /// The part of that size which [`Client::defragment`] would keep.
    pub db_size_in_use_bytes: u64,
    /// The size at which writes are rejected, if there is a quota.
    pub quota_bytes: Option<u64>,
    /// The active alarms.
    pub alarms: Vec<Alarm>,
    /// What the loss of each site would lose now (RPO). Only the leader reports it.
    pub site_losses: Vec<SiteLoss>,
    /// The promoted site, from its promotion until failback.
    pub promoted_site: Option<String>,
}

/// The acknowledged writes that only one site has on disk.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct SiteLoss {
    /// The name of the site.
    pub site: String,
    /// The number of writes.
    pub writes: u64,
    /// Their size in the log.
    pub bytes: u64,
    /// The age of the oldest one.
    pub age: Duration,
}

/// An active alarm.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct Alarm {
    /// The member that raised it.
    pub member_id: MemberId,
    /// The condition.
    pub kind: AlarmKind,
}

/// The condition that an [`Alarm`] reports.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub enum AlarmKind {
    /// The database has reached its quota, so it accepts only reads, deletes and compactions.
    NoSpace,
    /// Members have inconsistent data.
    Corrupt,
    /// The remote site is not confirming writes.
    Remote,
    /// The cluster runs on a promoted site. Only failback clears this alarm.
    Promoted,
    /// The newest verified backup is too old.
    Backup,
    /// The cluster is a copy of an etcd cluster, and rejects clients until the cutover.
    Migrating,
    /// Writes are acknowledged without the remote site. Only its return clears this alarm.
    Alone,
    /// The leader cannot use the tiebreaker, so the loss of a site would need an operator.
    Tiebreaker,
}

impl Alarm {
    fn from_wire((member_id, kind): (u64, command::AlarmKind)) -> Self {
        let kind = match kind {
            command::AlarmKind::NoSpace => AlarmKind::NoSpace,
            command::AlarmKind::Corrupt => AlarmKind::Corrupt,
            command::AlarmKind::Remote => AlarmKind::Remote,
            command::AlarmKind::Promoted => AlarmKind::Promoted,
            command::AlarmKind::Backup => AlarmKind::Backup,
            command::AlarmKind::Migrating => AlarmKind::Migrating,
            command::AlarmKind::Alone => AlarmKind::Alone,
            command::AlarmKind::Tiebreaker => AlarmKind::Tiebreaker,
        };
        Self { member_id: MemberId::new(member_id), kind }
    }
}

/// A copy of the store in etcd's snapshot format, from [`Client::snapshot`]. It occupies disk space
/// in the data directory until it is dropped, and stays readable if the member stops.
///
/// # Examples
/// ```
/// # #[tokio::main] async fn main() -> Result<(), Box<dyn std::error::Error>> {
/// # let tripod = tripod::Tripod::builder().in_memory().start().await?;
/// # let client = tripod.client();
/// # let dir = tempfile::tempdir()?;
/// # let path = dir.path().join("backup.db");
/// let snapshot = client.snapshot().await?;
/// let size_bytes = snapshot.size_bytes();
/// let mut file = tokio::fs::File::create(&path).await?;
/// snapshot.write_to(&mut file).await?;
/// file.sync_all().await?;
/// assert_eq!(file.metadata().await?.len(), size_bytes);
/// # Ok(tripod.shutdown().await?) }
/// ```
#[derive(Debug)]
pub struct Snapshot(service::Snapshot);

impl Snapshot {
    /// Returns the revision of the copy.
    #[must_use]
    pub fn revision(&self) -> Revision {
        Revision::new(self.0.revision())
    }

    /// Returns the number of bytes that [`Snapshot::write_to`] writes.
    #[must_use]
    pub fn size_bytes(&self) -> u64 {
        self.0.size_bytes() + self.0.checksum().len() as u64
    }

    /// Writes the file that `etcdctl snapshot save` would, including its checksum, and flushes
    /// `writer`. The file contains every key and password hash.
    ///
    /// # Errors
    /// Fails if the copy cannot be read or `writer` fails.
    pub async fn write_to(self, writer: &mut (impl AsyncWrite + Unpin)) -> io::Result<()> {
        let mut snapshot = self.0;
        loop {
            let read = snapshot.next().await;
            let (rest, chunk) =
                read.map_err(|error| io::Error::other(Read("read snapshot").failed(&error)))?;
            if chunk.is_empty() {
                writer.write_all(&rest.checksum()).await?;
                return writer.flush().await;
            }
            writer.write_all(&chunk).await?;
            snapshot = rest;
        }
    }
}

/// # Maintenance
impl Client {
    /// Returns this member's status, without contacting other members.
    ///
    /// # Errors
    /// Fails if the member is not running.
    ///
    /// # Examples
    /// ```
    /// # #[tokio::main] async fn main() -> Result<(), Box<dyn std::error::Error>> {
    /// # let tripod = tripod::Tripod::builder().in_memory().start().await?;
    /// # let client = tripod.client();
    /// let status = client.status()?;
    /// assert_eq!(status.leader, Some(status.member_id));
    /// assert!(status.alarms.is_empty());
    /// # Ok(tripod.shutdown().await?) }
    /// ```
    pub fn status(&self) -> Result<Status, Error> {
        let operation = Read("read status");
        let read = |member: MemberClient| (member.status(), member.promoted_site());
        let read = self.attachment(operation)?.with(read);
        let (status, promoted_site) =
            read.map_err(|reason| operation.unavailable(reason, false))?;
        let (header, status) = status.map_err(|error| operation.failed(&error))?;
        let site_loss = |tripod_raft::SiteLoss { site, lag }| SiteLoss {
            site,
            writes: lag.writes,
            bytes: lag.bytes,
            age: lag.age,
        };
        Ok(Status {
            cluster_id: header.cluster_id,
            member_id: MemberId::new(header.member_id),
            role: MemberRole::from_wire(status.is_learner),
            leader: (status.leader != 0).then_some(MemberId::new(status.leader)),
            revision: Revision::new(header.revision),
            raft_term: header.raft_term,
            raft_index: status.raft_index,
            raft_applied_index: status.raft_applied_index,
            db_size_bytes: unsigned(status.db_size_bytes),
            db_size_in_use_bytes: unsigned(status.db_size_in_use_bytes),
            quota_bytes: (status.quota_bytes > 0).then_some(unsigned(status.quota_bytes)),
            alarms: status.alarms.into_iter().map(Alarm::from_wire).collect(),
            site_losses: status.site_losses.into_iter().map(site_loss).collect(),
            promoted_site,
        })
    }

    /// Clears an alarm from [`Status::alarms`]. It is raised again if its cause remains.
    ///
    /// # Errors
    /// Fails if the cluster is unavailable.
    ///
    /// # Examples
    /// ```
    /// # #[tokio::main] async fn main() -> Result<(), Box<dyn std::error::Error>> {
    /// # let tripod = tripod::Tripod::builder().in_memory().start().await?;
    /// # let client = tripod.client();
    /// use tripod::admin::AlarmKind;
    ///
    /// for alarm in client.status()?.alarms {
    ///     if alarm.kind == AlarmKind::NoSpace {
    ///         client.compact(client.status()?.revision).await?;
    ///         client.defragment().await?;
    ///         client.alarm_disarm(alarm).await?;
    ///     }
    /// }
    /// # Ok(tripod.shutdown().await?) }
    /// ```
    pub async fn alarm_disarm(&self, alarm: Alarm) -> Result<(), Error> {
        let kind = match alarm.kind {
            AlarmKind::NoSpace => command::AlarmKind::NoSpace,
            AlarmKind::Corrupt => command::AlarmKind::Corrupt,
            AlarmKind::Remote => command::AlarmKind::Remote,
            AlarmKind::Promoted => command::AlarmKind::Promoted,
            AlarmKind::Backup => command::AlarmKind::Backup,
            AlarmKind::Migrating => command::AlarmKind::Migrating,
            AlarmKind::Alone => command::AlarmKind::Alone,
            AlarmKind::Tiebreaker => command::AlarmKind::Tiebreaker,
        };
        let call = async move |member: MemberClient| {
            member.set_alarm(AlarmAction::Deactivate, alarm.member_id.get(), kind).await
        };
        self.call(Write("disarm alarm"), call).await.map(drop)
    }

    /// Discards the history before `revision` on all members, and waits until this member has
    /// removed it.
    ///
    /// # Errors
    /// Fails for a compacted or future revision, and if the cluster is unavailable.
    ///
    /// # Examples
    /// ```
    /// # #[tokio::main] async fn main() -> Result<(), Box<dyn std::error::Error>> {
    /// # let tripod = tripod::Tripod::builder().in_memory().start().await?;
    /// # let client = tripod.client();
    /// use tripod::{ErrorKind, Range};
    ///
    /// let old = client.set("color", "blue").await?;
    /// let new = client.set("color", "green").await?;
    /// client.compact(new).await?;
    /// let error = client.range(Range::key("color").at_revision(old)).await.unwrap_err();
    /// assert_eq!(error.kind(), ErrorKind::Compacted { compact_revision: new });
    /// # Ok(tripod.shutdown().await?) }
    /// ```
    pub async fn compact(&self, revision: Revision) -> Result<(), Error> {
        let call = async move |member: MemberClient| member.compact(revision.get(), true).await;
        self.call(Write("compact"), call).await.map(drop)
    }

    /// Returns this member's unused disk space to the file system, without blocking reads or
    /// writes.
    ///
    /// # Errors
    /// Fails if the data cannot be copied, for example because the disk is full. No data is lost.
    ///
    /// # Examples
    /// ```
    /// # #[tokio::main] async fn main() -> Result<(), Box<dyn std::error::Error>> {
    /// # let tripod = tripod::Tripod::builder().in_memory().start().await?;
    /// # let client = tripod.client();
    /// client.defragment().await?;
    /// # Ok(tripod.shutdown().await?) }
    /// ```
    pub async fn defragment(&self) -> Result<(), Error> {
        self.call(Read("defragment"), async |member: MemberClient| member.defragment().await).await
    }

    /// Copies this member's current state, which may lag behind the leader's. See [`Snapshot`] for
    /// an example.
    ///
    /// # Errors
    /// Fails if four snapshots exist already, or the copy cannot be written.
    pub async fn snapshot(&self) -> Result<Snapshot, Error> {
        let call = async |member: MemberClient| member.snapshot().await;
        self.call(Read("create snapshot"), call).await.map(Snapshot)
    }
}
