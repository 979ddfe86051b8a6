//! The steps that the coordinator reports.

use std::fmt;

use super::Unusable;
use crate::centers::deploy::apply::Step;

/// What the coordinator waits for a member to do.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub enum Goal {
    /// Stop after it was fenced, and read its log.
    Stop,
    /// Start in the new epoch, and elect a leader.
    Elect,
    /// Receive the cluster's data, and serve.
    CatchUp,
    /// Learn which remote members confirm `site` writes.
    LearnAckSet,
}

impl fmt::Display for Goal {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Self::Stop => "stop and read its log",
            Self::Elect => "load its data and elect a leader",
            Self::CatchUp => "catch up",
            Self::LearnAckSet => "learn the new ack set",
        })
    }
}

/// A step of an operation. It displays as one line for an operator.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
#[expect(missing_docs, reason = "each variant describes its fields")]
pub enum Progress {
    /// `member` has not reached `goal` yet, because of `cause` if one is known. Repeated every
    /// five seconds.
    Waiting { member: String, goal: Goal, cause: Option<String> },
    /// The operation continues without `member`, which does not respond.
    Skipped { member: String, reason: String },
    /// The site runs in `epoch` already, so only members that have returned are added.
    AlreadyPromoted { epoch: u64 },
    /// An interrupted promotion to `epoch` is resumed.
    Resuming { epoch: u64 },
    /// `members` have stopped, and take no further part in any epoch below `epoch`.
    Fenced { members: Vec<String>, epoch: u64 },
    /// The primary site may serve reads for this long, so the new epoch waits.
    WaitingForLease(std::time::Duration),
    /// The log of `member` is not a candidate for the new epoch.
    LogUnusable { member: String, reason: Unusable },
    /// The new epoch continues the log of `member`, which ends at `term` and `index`.
    LogChosen { member: String, term: u64, index: u64 },
    /// `members` have persisted that choice.
    Decided { members: Vec<String> },
    /// `members` are starting as the voters of `epoch`.
    Activated { members: Vec<String>, epoch: u64 },
    /// The outage is over: `site` has a leader in `epoch`.
    AcceptsWrites { site: String, epoch: u64 },
    /// The lost writes of `epoch` are being read from the old data of `member`.
    ReadingOldData { member: String, epoch: u64 },
    /// `member` has set its old data aside, and joins as a learner.
    Rejoining { member: String },
    /// `member` has received the cluster's data.
    CaughtUp { member: String },
    /// All `members` have the same `hash` of their keys at `revision`.
    HashesMatch { members: usize, hash: u32, revision: crate::Revision },
    /// `member`, in `center`, has taken over as the leader.
    LeaderMoved { member: String, center: String },
    /// The cluster has the manifest's `voters` and `learners` again.
    LayoutRestored { voters: usize, learners: usize },
    /// `member` no longer waits for the remote site.
    StartingWithoutRemote { member: String },
    /// Every member knows that a switchover has started.
    SwitchoverAnnounced,
    /// Every member takes `site` for the primary one.
    PrimaryChanged { site: String },
    /// `members` confirm `site` writes from now on.
    Confirming { members: Vec<String> },
    /// This step toward the manifest has been taken.
    #[doc(hidden)]
    Applied(Step),
    /// The next one, `goal`, must wait for `reason`. Repeated every five seconds.
    #[doc(hidden)]
    Blocked { goal: String, reason: String },
}

impl fmt::Display for Progress {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Waiting { member, goal, cause } => {
                write!(f, "waiting for {member} to {goal}")?;
                cause.iter().try_for_each(|cause| write!(f, ": {cause}"))
            }
            Self::Skipped { member, reason } => write!(f, "skipping {member}: {reason}"),
            Self::AlreadyPromoted { epoch } => {
                write!(f, "the cluster is already promoted, in epoch {epoch}")
            }
            Self::Resuming { epoch } => write!(f, "resuming the promotion to epoch {epoch}"),
            Self::Fenced { members, epoch } => {
                write!(f, "fenced {} for epoch {epoch}", members.join(", "))
            }
            Self::WaitingForLease(time) => {
                write!(
                    f,
                    "waiting {:.1} s, until the primary site serves no reads",
                    time.as_secs_f64()
                )
            }
            Self::LogUnusable { member, reason } => {
                write!(f, "not using the log of {member}: {reason}")
            }
            Self::LogChosen { member, term, index } => {
                write!(f, "chose the log of {member} (term {term}, index {index})")
            }
            Self::Decided { members } => {
                write!(f, "persisted the decision on {}", members.join(", "))
            }
            Self::Activated { members, epoch } => {
                write!(f, "starting epoch {epoch} on {}", members.join(", "))
            }
            Self::AcceptsWrites { site, epoch } => {
                write!(f, "site {site} accepts writes in epoch {epoch}")
            }
            Self::ReadingOldData { member, epoch } => {
                write!(f, "reading the data of {member} from epoch {epoch}")
            }
            Self::Rejoining { member } => write!(f, "{member} is rejoining as a learner"),
            Self::CaughtUp { member } => write!(f, "{member} has caught up"),
            Self::HashesMatch { members, hash, revision } => {
                write!(f, "all {members} members have hash {hash:08x} at revision {revision}")
            }
            Self::LeaderMoved { member, center } => {
                write!(f, "{member} in center {center} is the leader")
            }
            Self::LayoutRestored { voters, learners } => {
                write!(f, "restored {voters} voters and {learners} learners")
            }
            Self::Applied(step) => write!(f, "done: {step}"),
            Self::Blocked { goal, reason } => write!(f, "waiting to {goal}: {reason}"),
            Self::SwitchoverAnnounced => f.write_str("announced the switchover to all members"),
            Self::PrimaryChanged { site } => write!(f, "site {site} is the primary site"),
            Self::Confirming { members } => write!(f, "{} confirm site writes", members.join(", ")),
            Self::StartingWithoutRemote { member } => {
                write!(f, "starting {member} without the remote site")
            }
        }
    }
}
