//! What can be wrong with a cluster.

use serde::Serialize;

/// The kinds of problems, most severe first.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize)]
#[serde(rename_all = "kebab-case")]
pub enum ProblemKind {
    /// Members outside the current cluster have a leader of their own.
    SplitBrain,
    /// Members have different data at the same revision.
    Diverged,
    /// The current cluster has no leader.
    NoLeader,
    /// The leader is in contact with a quorum, but cannot commit.
    Stalled,
    /// A promotion has fenced members, but has not finished.
    IncompletePromotion,
    /// The disks of members are full, return errors or have stalled.
    DiskFailure,
    /// The remote site is promoted and has not failed back.
    Promoted,
    /// An alarm other than PROMOTED is active.
    Alarm,
    /// Members are in this state: [`Foreign`](super::MemberState::Foreign).
    Foreign,
    /// Members are in this state: [`StaleEpoch`](super::MemberState::StaleEpoch).
    StaleEpoch,
    /// Members are in this state: [`Fenced`](super::MemberState::Fenced).
    Fenced,
    /// Members are in this state: [`Waiting`](super::MemberState::Waiting).
    Waiting,
    /// Members are in one of these states: [`Unreachable`](super::MemberState::Unreachable),
    /// [`Unknown`](super::MemberState::Unknown).
    Unreachable,
    /// Running members cannot reach each other.
    Link,
    /// Members have no data, and the cluster has seen them run.
    LostData,
    /// Members are in the state [`Starting`](super::MemberState::Starting), or have not yet reached
    /// the others since they started.
    Starting,
    /// The log syncs of members are much slower than those of others.
    SlowDisk,
    /// Members are in this state, although there is a leader:
    /// [`Leaderless`](super::MemberState::Leaderless).
    Leaderless,
    /// The voters and learners differ from the manifest, so its failure plan does not hold.
    Layout,
    /// Members acknowledge writes or detect a failed leader by other rules than the manifest has.
    Settings,
    /// The round trips of voters to a quorum are too long for an election.
    SlowLink,
    /// Members are in contact with the leader, but have lacked committed writes for seconds, have
    /// applied none of its entries, or do not confirm `site` writes yet.
    Lagging,
    /// Members reach each other's client ports, but not their peer ports, or only with connections
    /// that keep breaking.
    PeerLink,
    /// Members cannot use the tiebreaker, or it has not recorded that the sites are in sync.
    Tiebreaker,
    /// A switchover has started, but has not finished.
    IncompleteSwitchover,
    /// Members have less than 256 MiB of free disk space, and stop once it runs out.
    DiskSpace,
    /// The store has filled 85 % of its quota.
    Quota,
    /// Members have used 85 % of a limit, such as that on leases, watchers or file descriptors.
    Limit,
    /// The Kubernetes API of members refuses work, because they are short of memory.
    Memory,
    /// The Kubernetes controllers of members have failed or are stuck.
    Controllers,
    /// A certificate that a member or the operator presents has expired.
    Certificate,
}

/// Something that needs an operator's attention.
#[derive(Clone, Debug, PartialEq, Eq, Serialize)]
pub struct Problem {
    /// The kind, for scripts.
    pub kind: ProblemKind,
    /// A sentence that names the affected members, centers or sites.
    pub message: String,
}
