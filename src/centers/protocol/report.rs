//! What a member reports about itself. Reports contain no keys or values.
//!
//! Missing fields take their defaults, so that members of different versions can read each other's
//! reports. IDs are 64-bit integers, which JavaScript rounds.
//!
//! The report of a member without the recovery API is derived from its etcd API, and lacks most fields.

use serde::{Deserialize, Serialize};
use tripod_net::tls::CertificateStatus;
use tripod_raft::LogSummary;
use tripod_storage::{
    Revision,
    apply::Promotion,
    command::AlarmKind,
    version::{FORMAT_VERSION_MAX, FormatVersion},
};

use super::{Decision, TiebreakerReport};
use crate::centers::protocol::Primary;

/// The lifecycle phase of a member's process.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Hash, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub enum Phase {
    /// Waiting for the remote site to confirm that it has not been promoted.
    #[default]
    Waiting,
    /// Loading its data, or waiting for a quorum.
    Starting,
    /// Serving clients. It may have lost its leader since.
    Serving,
    /// Stopped for a newer epoch, with its data intact.
    Fenced,
}

impl Phase {
    /// Returns the lowercase name, as in JSON.
    #[must_use]
    pub fn name(self) -> &'static str {
        match self {
            Self::Waiting => "waiting",
            Self::Starting => "starting",
            Self::Serving => "serving",
            Self::Fenced => "fenced",
        }
    }
}

/// Identifies a binary.
#[derive(Clone, Debug, Default, PartialEq, Eq, Hash, Serialize, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub struct Build {
    /// The Tripod version, as in `tripod --version`.
    pub version: String,
    /// The highest format version that it supports.
    pub format_version: FormatVersion,
}

impl Build {
    /// Returns the build of this process.
    #[must_use]
    pub fn current() -> Self {
        Self { version: crate::version::TRIPOD.to_owned(), format_version: FORMAT_VERSION_MAX }
    }
}

/// The state of one member.
#[derive(Clone, Debug, Default, PartialEq, Eq, Hash, Serialize, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub struct MemberReport {
    /// The cluster's name in the manifest.
    pub cluster: String,
    /// The member's name.
    pub name: String,
    /// Its center.
    pub center: String,
    /// Its site.
    pub site: String,
    /// Its advertised peer URLs.
    pub peer_urls: Vec<String>,
    /// Its build.
    pub build: Option<Build>,
    /// The highest format version that its build supports and its configuration allows.
    pub format_version_max: FormatVersion,
    /// Its `default-durability`, `when-site-lost` and `tiebreaker`, each as `KEY: VALUE`.
    pub durability_settings: Vec<String>,
    /// Whether the last report of some other member had other `durability_settings`.
    pub peer_settings_differ: bool,
    /// Whether it refuses or holds up writes that name no durability, for lack of the remote site.
    pub refuses_writes: bool,
    /// Its contact with the tiebreaker, if it has one.
    pub tiebreaker: Option<TiebreakerReport>,
    /// Its `election-timeout` in milliseconds.
    pub election_timeout_ms: Option<u64>,
    /// Its phase.
    pub phase: Phase,
    /// Whether its process is so new that the last polls by it and of it may not have seen it run.
    pub has_just_started: bool,
    /// The cluster ID, or 0 before the first start.
    pub cluster_id: u64,
    /// The member ID, or 0 before the first start.
    pub member_id: u64,
    /// Whether its data is readable, and it has served since that data was created.
    pub has_data: bool,
    /// Whether it has caught up and served since its process started.
    pub has_served: bool,
    /// Whether it has no data, and knows that it needs a new ID.
    pub has_lost_data: bool,
    /// When it last served from its directory, by its own clock in microseconds since 1970, or 0 if
    /// that is unknown.
    pub served_us: u64,
    /// When its cluster was restored from a backup, in microseconds since 1970, or 0 if never.
    /// Epochs start again at a restore.
    pub restored_us: Option<u64>,
    /// The epoch of the cluster that it belongs to. Each promotion starts a higher one.
    pub epoch: u64,
    /// The member is fenced while this exceeds `epoch`.
    pub fenced_epoch: u64,
    /// The highest epoch that it knows to have started, on any member.
    pub newest_epoch: u64,
    /// The promotion that it has accepted, until it serves in that epoch.
    pub decision: Option<Decision>,
    /// Its record of switchovers.
    pub primary: Option<Primary>,
    /// Its Raft state, while Raft runs.
    pub raft: Option<RaftReport>,
    /// Its log, once it is fenced and has read it.
    pub log: Option<LogSummary>,
    /// Why it cannot read its data, or, while Raft runs, why it lacks its encryption key.
    pub error: Option<String>,
    /// Why it cannot join its cluster, if it has no data.
    pub join_error: Option<String>,
    /// The space that is left for its store or its log, whichever has less, if it is known.
    pub free_disk_bytes: Option<u64>,
    /// Why the last test of its disks failed, or that it has stalled.
    pub disk_error: Option<String>,
    /// The limits that it has nearly reached, such as `lease_count`, with the percentage in use.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub near_limits: Vec<(String, u64)>,
    /// What its Kubernetes API refuses for lack of memory, if anything.
    pub memory_shortage: Option<String>,
    /// Which of its Kubernetes controllers have failed or are stuck, if any.
    pub controller_failure: Option<String>,
    /// The data directories that it set aside when it rejoined.
    pub archives: Vec<Archive>,
    /// The certificates and CRLs that it uses.
    pub certificates: Vec<CertificateStatus>,
    /// The fingerprints of the CAs that it trusts on all of the store's ports.
    pub trusted_cas: Vec<String>,
    /// Why it has not loaded changed certificate or key files.
    pub certificate_errors: Vec<String>,
    /// Its contact with each other member of the manifest.
    pub peers: Vec<PeerContact>,
}

impl MemberReport {
    /// Returns the ID of the leader that this member is in contact with, which may be itself.
    #[must_use]
    pub fn leader(&self) -> Option<u64> {
        self.raft.as_ref()?.leader
    }

    /// Returns whether this member is the leader and in contact with a quorum.
    #[must_use]
    pub fn is_leader(&self) -> bool {
        self.leader() == Some(self.member_id)
    }

    /// Returns the highest epoch that this member knows to have started, or to be decided.
    pub(crate) fn decided_epoch(&self) -> u64 {
        self.newest_epoch.max(self.decision.as_ref().map_or(0, |decision| decision.epoch))
    }

    /// Returns whether this member has data from before the restore that `other` is part of.
    pub(crate) fn predates_restore_of(&self, other: &Self) -> bool {
        other.cluster == self.cluster
            && ![0, other.cluster_id].contains(&self.cluster_id)
            && self.restored_us.is_some_and(|own| other.restored_us > Some(own))
    }

    /// Returns whether this member has stopped for a newer epoch, or is about to.
    #[must_use]
    pub fn is_fenced(&self) -> bool {
        self.fenced_epoch > self.epoch
    }

    /// Returns whether this member knows its log syncs to be much slower than another voter's.
    pub(crate) fn has_slow_disk(&self) -> bool {
        self.raft.as_ref().is_some_and(|raft| raft.slow_disks.contains(&self.member_id))
    }

    /// Returns the [`PeerContact::served`] of member `name`.
    pub(crate) fn saw_serving(&self, name: &str) -> Option<(u64, u64)> {
        self.peers.iter().find(|peer| peer.name == name)?.served
    }

    /// Returns whether this member's last poll of member `name` succeeded.
    #[must_use]
    pub fn reaches(&self, name: &str) -> bool {
        self.peers.iter().any(|peer| peer.name == name && peer.is_reachable)
    }
}

/// The local view of a running Raft member.
#[derive(Clone, Debug, Default, PartialEq, Eq, Hash, Serialize, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub struct RaftReport {
    /// The leader, if there was contact with it within two election timeouts and it has a quorum.
    pub leader: Option<u64>,
    /// Whether this member won `term` but has lost contact with a quorum. A candidate also has no
    /// leader, but has not lost a quorum.
    pub has_lost_quorum: bool,
    /// The current term.
    pub term: u64,
    /// The index of the last log entry.
    pub last_log_index: u64,
    /// The index of the last applied entry.
    pub applied_index: u64,
    /// The term of that entry.
    pub applied_term: Option<u64>,
    /// The store's revision.
    pub revision: Revision,
    /// The applied cluster version.
    pub cluster_version: FormatVersion,
    /// The names of the active alarms.
    pub alarms: Vec<String>,
    /// The IDs of the members that confirm site-durable writes.
    pub ack_set: Vec<u64>,
    /// The applied promotions, oldest first.
    pub promotions: Vec<Promotion>,
    /// The membership.
    pub members: Vec<MembershipEntry>,
    /// On the leader, the members that have lacked a committed entry for over four seconds.
    pub lagging: Vec<u64>,
    /// Whether it leads, and an entry has waited for a quorum for over four seconds.
    pub is_stalled: bool,
    /// The members whose log syncs are much slower than another voter's.
    pub slow_disks: Vec<u64>,
    /// The voters whose round trips to a quorum are too long for an election.
    pub slow_links: Vec<u64>,
    /// The members to which its connections keep breaking.
    pub unstable_links: Vec<u64>,
    /// The names of the running members that answer its polls, but not on their peer port.
    pub unreachable_peers: Vec<String>,
    /// The size of its keys and values, with their history.
    pub store_bytes: Option<u64>,
    /// The size at which it rejects writes, or 0 if there is none or it is unknown.
    pub quota_bytes: u64,
}

impl RaftReport {
    /// Returns whether the alarm of this `kind` is active.
    #[must_use]
    pub fn has_alarm(&self, kind: AlarmKind) -> bool {
        self.alarms.iter().any(|name| name == kind.name())
    }

    /// Returns the promoted site, from its promotion until failback.
    #[must_use]
    pub fn promoted_site(&self) -> Option<&str> {
        let promotion = self.promotions.last().filter(|promotion| !promotion.is_failed_back)?;
        Some(&promotion.site)
    }
}

/// One member of the Raft membership.
#[derive(Clone, Debug, Default, PartialEq, Eq, Hash, Serialize, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub struct MembershipEntry {
    /// The member ID.
    pub id: u64,
    /// The published name. Empty until the member has served.
    pub name: String,
    /// Whether it is a learner.
    pub is_learner: bool,
    /// Its peer URLs.
    pub peer_urls: Vec<String>,
}

/// The result of polling another member.
#[derive(Clone, Debug, Default, PartialEq, Eq, Hash, Serialize, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub struct PeerContact {
    /// The other member's name.
    pub name: String,
    /// Its center.
    pub center: String,
    /// Its site.
    pub site: String,
    /// Whether the last poll succeeded.
    pub is_reachable: bool,
    /// Milliseconds since the last successful poll, or `None` if this process has had none.
    pub last_contact_ms: Option<u64>,
    /// Duration of the last successful poll in microseconds.
    pub round_trip_us: Option<u64>,
    /// The other member's [`MemberReport::has_just_started`] in that poll.
    pub had_just_started: bool,
    /// Its member ID and [`MemberReport::served_us`] when it was last seen to serve, also by an earlier
    /// process.
    pub served: Option<(u64, u64)>,
}

/// A data directory that a member set aside when it rejoined.
#[derive(Clone, Debug, Default, PartialEq, Eq, Hash, Serialize, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub struct Archive {
    /// The directory's name, inside the data directory.
    pub dir: String,
    /// The ID that the member had.
    pub member_id: u64,
    /// The epoch that the member rejoined.
    pub rejoined_epoch: u64,
    /// The log in the directory, unless it is empty or unreadable.
    pub log: Option<LogSummary>,
}

/// All members, as one of them sees them.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub struct ClusterReport {
    /// The site of the most preferred center.
    pub primary_site: String,
    /// The member that responded. Its `peers` show how recent the other reports are.
    pub local: MemberReport,
    /// The last report received from each other member.
    pub peers: Vec<MemberReport>,
}
