//! Why a promotion or failback was refused or is incomplete.

use std::fmt;

use super::{Goal, Survey};
use crate::centers::{
    deploy::manifest::ReadManifestError,
    protocol::RequestError,
    rules::{promotion::Shortfall, proof::Doubt},
};

/// The reason that a rendered directory cannot be used.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum OpenError {
    /// The manifest is missing or invalid.
    #[error(transparent)]
    Manifest(#[from] ReadManifestError),
    /// The operator's certificate cannot be loaded.
    #[error(transparent)]
    Tls(Box<dyn std::error::Error + Send + Sync>),
}

/// An operation of the [`Coordinator`](super::Coordinator).
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub enum Operation {
    /// The promotion of the remote site.
    Promotion,
    /// The return to the primary site.
    Failback,
    /// The start of the primary site without the remote one.
    Start,
    /// The decision to acknowledge writes without the remote site.
    GoAlone,
    /// The planned move to the other site.
    Switchover,
    /// The change of a cluster to match its manifest.
    Apply,
}

impl fmt::Display for Operation {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Self::Promotion => "promotion",
            Self::Failback => "failback",
            Self::Start => "start",
            Self::GoAlone => "go-alone",
            Self::Switchover => "switchover",
            Self::Apply => "apply",
        })
    }
}

impl Operation {
    pub(super) fn refused(self, cause: Cause) -> RecoveryError {
        self.refused_after(&Survey::default(), cause)
    }

    pub(super) fn refused_after(self, survey: &Survey, cause: Cause) -> RecoveryError {
        let unreachable = survey.unreachable.clone();
        RecoveryError { operation: self, cause: Box::new(cause), is_refusal: true, unreachable }
    }

    pub(super) fn incomplete(self, cause: Cause) -> RecoveryError {
        RecoveryError { is_refusal: false, ..self.refused(cause) }
    }
}

/// A failed operation. It was either refused and changed nothing, or is incomplete and resumes when
/// it is planned and run again. A retry is always safe.
#[derive(Clone, Debug)]
pub struct RecoveryError {
    operation: Operation,
    cause: Box<Cause>,
    is_refusal: bool,
    unreachable: Vec<(String, RequestError)>,
}

impl RecoveryError {
    /// Returns the operation that failed.
    #[must_use]
    pub fn operation(&self) -> Operation {
        self.operation
    }

    /// Returns why it failed.
    #[must_use]
    pub fn reason(&self) -> &Cause {
        &self.cause
    }

    /// Returns whether the operation was refused before it changed anything.
    #[must_use]
    pub fn is_refusal(&self) -> bool {
        self.is_refusal
    }

    /// Returns the members that did not respond before a refusal, each with its error.
    #[must_use]
    pub fn unreachable(&self) -> &[(String, RequestError)] {
        &self.unreachable
    }
}

impl std::error::Error for RecoveryError {}

impl fmt::Display for RecoveryError {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Self { operation, cause, .. } = self;
        if self.is_refusal {
            write!(f, "{operation} refused: {cause}. Nothing was changed.")?;
            return self
                .unreachable
                .iter()
                .try_for_each(|(name, it)| write!(f, "\n  {name}: {it}"));
        }
        write!(f, "the {operation} is incomplete: {cause}. Run it again to resume it")?;
        if *operation == Operation::Switchover {
            f.write_str(", or switch over to the other site to revert it")?;
        }
        if *operation == Operation::Promotion {
            f.write_str(
                ". If the primary site is serving again, run 'tripod center failback' to return \
                 the fenced members to it",
            )?;
        }
        Ok(())
    }
}

/// The reason of a [`RecoveryError`]. The messages name the commands of `tripod center`, which work
/// on embedded members too.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
#[expect(missing_docs, reason = "each variant describes its fields")]
pub enum Cause {
    /// The manifest has no member with this name.
    #[error("member {0} is not in the manifest")]
    UnknownMember(String),
    /// The member at `url` is not the one that the manifest describes.
    #[error("{url} is {found}, but the manifest describes {expected}; check --dir")]
    WrongMember { url: String, found: String, expected: String },
    /// The manifest has no remote site.
    #[error("the manifest has only one site, so there is nothing to promote")]
    OneSite,
    /// `name` is none of the remote `centers` or their sites.
    #[error(
        "{name} is not a center outside the primary site {primary}; expected one of: {}. Failover \
         within a site is automatic, and 'tripod center failback' returns to the primary site",
        centers.join(", ")
    )]
    NotRemote { name: String, primary: String, centers: Vec<String> },
    /// The manifest does not have two `sites`, or `name` is neither of them.
    #[error(
        "{name} must be one of exactly two sites, but the manifest has: {}",
        sites.join(", ")
    )]
    NotSwitchable { name: String, sites: Vec<String> },
    /// The cluster is in no state for a planned change, for this reason.
    #[error("{0}; see 'tripod center status'")]
    NotReady(String),
    /// The manifest cannot be applied to the machines, for these reasons.
    #[error("{}", .0.join(".\n"))]
    Unfit(Vec<String>),
    /// Writes would fail during `step`, for `reason`.
    #[error("writes would fail during the step '{step}', because {reason}; pass --accept-downtime")]
    Downtime { step: String, reason: &'static str },
    /// A `step` toward the manifest has failed or stayed blocked, for `reason`.
    #[error("cannot {step}: {reason}")]
    Step { step: String, reason: String },
    /// No remote member responds and has data.
    #[error(
        "no remote member is reachable with its data; check --dir and start the remote members"
    )]
    NoRemoteMember,
    /// This remote member still has a leader, so no promotion is needed.
    #[error(
        "remote member {0} still has a leader, so the cluster is working; see 'tripod center status'"
    )]
    HasLeader(String),
    /// Two `members` of one epoch have different cluster `ids`.
    #[error(
        "{} and {} belong to different clusters ({:x} and {:x}); stop the one that was restored \
         or reinstalled",
        members[0], members[1], ids[0], ids[1]
    )]
    DifferentClusters { members: [String; 2], ids: [u64; 2] },
    /// This member has data from before the cluster was restored.
    #[error(
        "{0} has data from before the cluster was restored from a backup; stop it, move its data \
         directory aside and start it again"
    )]
    PredatesRestore(String),
    /// Too few remote members are available. [`DataLoss::Accept`](super::DataLoss) overrides this.
    #[error(
        "{0}, so writes made with site durability could be lost; start the other remote members, \
         or pass --accept-data-loss"
    )]
    Shortfall(Shortfall),
    /// Nothing proves that the primary site has acknowledged no write alone. The message names the
    /// [`DataLoss`](super::DataLoss) that overrides this.
    #[error("{0}; {remedy}", remedy = match .0.can_be_vouched_for() {
        true => "if you are certain that the primary site is down and had not gone on alone, pass \
                 --primary-is-down",
        false => "bring the other members back, or pass --accept-data-loss",
    })]
    Unproven(Doubt),
    /// No fenced member has a usable log.
    #[error("no member has a log")]
    NoLog,
    /// The member with the chosen log stopped responding.
    #[error("the member with the chosen log stopped responding")]
    SeedLost,
    /// Too few voters of the new epoch respond.
    #[error("too few voters are responding")]
    TooFewVoters,
    /// The voters have started, but elect no leader.
    #[error("no leader was elected")]
    NoElection,
    /// Another promotion has fenced `member` for `epoch`.
    #[error("another promotion is in progress, and has fenced {member} for epoch {epoch}")]
    Superseded { member: String, epoch: u64 },
    /// The primary site has begun to rejoin.
    #[error("a failback is in progress; run 'tripod center failback' to complete it")]
    FailbackInProgress,
    /// There is no running cluster to rejoin.
    #[error(
        "no member has a leader. Complete the promotion, or abandon it with 'tripod center start \
         --without-remote'; see 'tripod center status'"
    )]
    NoLeader,
    /// There is nothing to fail back from.
    #[error("no site was promoted; see 'tripod center status'")]
    NotPromoted,
    /// `member` knows of an `epoch` above the leader's.
    #[error(
        "{member} knows of epoch {epoch}, which has no leader; start the remote members or run \
         'tripod center promote' again. If that promotion was abandoned, stop {member}, move its \
         data directory aside and start it again"
    )]
    NewerEpoch { member: String, epoch: u64 },
    /// This member was to be left out, but responds.
    #[error("{0} is reachable; remove it from --without")]
    Reachable(String),
    /// The network between `leader` and `member` is down.
    #[error("the leader {leader} cannot reach {member}; repair the network between them")]
    Partitioned { leader: String, member: String },
    /// `member` runs in `cluster_id`, which is not that of `leader`, and no epoch will fence it.
    #[error(
        "{member} belongs to another cluster ({cluster_id:x}) than the leader {leader}, because it \
         was restored, reinstalled or promoted separately. To give up that cluster, save a \
         snapshot of it, stop the member, move its data directory aside and start it again"
    )]
    Foreign { member: String, cluster_id: u64, leader: String },
    /// This member still runs in an earlier epoch.
    #[error(
        "{0} has not learned of the promotion; check that it reaches the remote site and can write \
         to its disk"
    )]
    NotFenced(String),
    /// See [`RecoveryError::unreachable`].
    #[error("some members are unreachable; start them, or leave them out with --without")]
    Unreachable,
    /// The remote members that are left out could have been promoted.
    #[error("{0}, so the others may have been promoted; start them")]
    MayBePromoted(Shortfall),
    /// Too many members are left out. Holds the primary site.
    #[error("--without must leave a majority of the manifest's voters, and a member of site {0}")]
    TooManyLeftOut(String),
    /// The members' data differs at `revision`. `hashes` has each member's name and hash.
    #[error(
        "the members' hashes differ at revision {revision}: {hashes:08x?}; stop the member that \
         differs, remove it from the cluster and move its data directory aside"
    )]
    HashesDiffer { revision: crate::Revision, hashes: Vec<(String, u32)> },
    /// Not every member returned a hash.
    #[error("some members returned no hash; see 'tripod center status'")]
    NoHash,
    /// No member needs to be started without the remote site.
    #[error("no member is waiting for the remote site; see 'tripod center status'")]
    NotWaiting,
    /// `member` knows that the remote site was promoted to `epoch`.
    #[error(
        "{member} knows of a promotion to epoch {epoch}; repair the network and run 'tripod center \
         failback'"
    )]
    WasPromoted { member: String, epoch: u64 },
    /// A member did not perform `step`.
    #[error("failed to {step}: {error}")]
    Request { step: String, error: RequestError },
    /// `member` stopped responding before it reached `goal`.
    #[error("member {member} stopped responding before it could {goal}: {error}")]
    StoppedResponding { member: String, goal: Goal, error: RequestError },
    /// `member` did not reach `goal` within half an hour.
    #[error("timed out waiting for member {member} to {goal}; check its log")]
    TimedOut { member: String, goal: Goal },
}
