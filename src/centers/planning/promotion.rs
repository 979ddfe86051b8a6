//! The safety rules of site promotion and fencing, as pure functions of member reports.
//!
//! A promotion is one round of single-decree Paxos, with the epoch as the ballot:
//! 1. *Fence.* Remote members promise the epoch and stop, which freezes their logs. Once a majority
//!    of the ack set has, the old epoch cannot confirm another `site` write, and every confirmed one
//!    is in a frozen log ([`check_fence`]).
//! 2. *Decide.* The most advanced frozen log is chosen ([`decide`]), and a majority of the remote
//!    members persist that choice ([`Promise::accept`]).
//! 3. *Activate.* The voters continue that log in a new cluster.
//!
//! See `docs/decisions/0020-site-promotion.md` for the arguments.

use serde::{Deserialize, Serialize};
use tripod_raft::LogSummary;

use super::durability::majority;
use crate::centers::recovery::{Decision, MemberReport, Voter};

/// Upper bound for epochs, which leaves room for further promotions.
const EPOCH_MAX: u64 = u32::MAX as u64;

/// The sites of a deployment, from its manifest.
#[derive(Clone, Copy, Debug)]
pub struct Sites<'a> {
    /// The site of the most preferred center.
    pub primary: &'a str,
    /// The number of members outside that site, including learners.
    pub remote_members: usize,
}

impl Sites<'_> {
    /// Returns whether `member` is outside the primary site.
    #[must_use]
    pub fn is_remote(&self, member: &MemberReport) -> bool {
        member.site != self.primary
    }
}

/// What a member has durably promised. It outlives the member's data.
#[derive(Clone, Debug, Default, PartialEq, Eq, Hash, Serialize, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub struct Promise {
    /// See [`MemberReport::epoch`].
    pub epoch: u64,
    /// See [`MemberReport::fenced_epoch`].
    pub fenced_epoch: u64,
    /// See [`MemberReport::newest_epoch`].
    pub newest_epoch: u64,
    /// See [`MemberReport::decision`].
    pub decision: Option<Decision>,
}

/// The reason that a member rejects a step.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum Conflict {
    /// Another promotion got there first.
    #[error("another promotion has reached epoch {0}; see 'tripod center status'")]
    Superseded(u64),
    /// An earlier step is missing.
    #[error("this member has not completed the previous step for epoch {0}")]
    OutOfOrder(u64),
}

impl Promise {
    /// Returns whether the member must not run.
    #[must_use]
    pub fn is_fenced(&self) -> bool {
        self.fenced_epoch > self.epoch
    }

    /// Records that `epoch` has started somewhere, which fences a member of an older one.
    pub fn learn(&mut self, epoch: u64) {
        self.newest_epoch = self.newest_epoch.max(epoch);
        self.fenced_epoch = self.fenced_epoch.max(epoch);
    }

    /// Promises to take no further part in any epoch below `epoch`.
    ///
    /// # Errors
    /// Fails if `epoch` has already started, or a higher one was promised.
    pub fn fence(&mut self, epoch: u64) -> Result<(), Conflict> {
        if epoch < self.fenced_epoch || epoch <= self.newest_epoch {
            return Err(Conflict::Superseded(self.fenced_epoch.max(self.newest_epoch)));
        }
        if epoch > EPOCH_MAX {
            return Err(Conflict::OutOfOrder(epoch));
        }
        self.fenced_epoch = epoch;
        Ok(())
    }

    /// Accepts the first decision for the promised epoch.
    ///
    /// # Errors
    /// Fails for any other epoch, and for a second decision.
    pub fn accept(&mut self, decision: &Decision) -> Result<(), Conflict> {
        self.check_promised(decision.epoch)?;
        match self.decision.as_ref().filter(|accepted| accepted.epoch == decision.epoch) {
            Some(accepted) if accepted == decision => Ok(()),
            None if decision.epoch > self.newest_epoch => {
                self.decision = Some(decision.clone());
                Ok(())
            }
            _ => Err(Conflict::Superseded(decision.epoch)),
        }
    }

    /// Returns the decision to start `epoch` with.
    ///
    /// # Errors
    /// Fails unless a decision was accepted for `epoch` and no higher epoch was promised since.
    pub fn decision_for(&self, epoch: u64) -> Result<&Decision, Conflict> {
        self.check_promised(epoch)?;
        let decision = self.decision.as_ref().filter(|decision| decision.epoch == epoch);
        decision.ok_or(Conflict::OutOfOrder(epoch))
    }

    /// Moves a member that discards its log, or has none, into a cluster in `epoch`. That epoch may
    /// be below the promised one only if that promotion was abandoned before its decision.
    ///
    /// # Errors
    /// Fails if a newer epoch has started or may still start, or the member has a log and is not
    /// fenced.
    pub fn rejoin(&mut self, epoch: u64, is_empty: bool) -> Result<(), Conflict> {
        let decided = self.decision.as_ref().map_or(0, |decision| decision.epoch);
        if epoch < self.newest_epoch.max(decided) {
            return Err(Conflict::Superseded(self.newest_epoch.max(decided)));
        }
        if !(is_empty || self.is_fenced()) || epoch > EPOCH_MAX {
            return Err(Conflict::OutOfOrder(epoch));
        }
        *self = Self { epoch, fenced_epoch: epoch, newest_epoch: epoch, decision: None };
        Ok(())
    }

    fn check_promised(&self, epoch: u64) -> Result<(), Conflict> {
        match self.fenced_epoch.cmp(&epoch) {
            std::cmp::Ordering::Greater => Err(Conflict::Superseded(self.fenced_epoch)),
            std::cmp::Ordering::Less => Err(Conflict::OutOfOrder(epoch)),
            std::cmp::Ordering::Equal => Ok(()),
        }
    }
}

/// Returns the epoch for a new promotion: the highest promised one if it is still undecided, so
/// that an interrupted promotion resumes, or else the next.
#[must_use]
pub fn next_epoch(members: &[MemberReport]) -> u64 {
    let lowest = |member: &MemberReport| {
        let decided = member.decision.as_ref().map_or(0, |decision| decision.epoch);
        member.fenced_epoch.max(member.newest_epoch.max(decided) + 1)
    };
    members.iter().map(lowest).max().unwrap_or(1)
}

/// Returns the decision of an interrupted promotion, if all of its voters can still complete it.
#[must_use]
pub fn resumable_decision(members: &[MemberReport]) -> Option<&Decision> {
    let epoch = members.iter().map(|member| member.fenced_epoch).max()?;
    let mut decisions = members.iter().filter_map(|member| member.decision.as_ref());
    let decision = decisions.clone().find(|decision| decision.epoch == epoch)?;
    let is_unanimous = decisions.all(|other| other.epoch < epoch || other == decision);
    // A member forgets the decision once it has served, and then the promotion is complete.
    let has_served = |member: &MemberReport| member.epoch == epoch && member.decision.is_none();
    let is_intact = |voter: &Voter| {
        members.iter().any(|member| {
            member.member_id == voter.id && member.has_data && member.fenced_epoch == epoch
        })
    };
    let can_complete = decision.voters.iter().all(is_intact) && !members.iter().any(has_served);
    (is_unanimous && can_complete).then_some(decision)
}

/// Too few remote members are available to guarantee that no `site` write is lost.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[error("only {available} of the {needed} required remote members are reachable with their data")]
pub struct Shortfall {
    /// The number of members that count.
    pub available: usize,
    /// The number required.
    pub needed: usize,
}

fn require(available: usize, needed: usize) -> Result<(), Shortfall> {
    if available >= needed { Ok(()) } else { Err(Shortfall { available, needed }) }
}

/// Checks that `members` include a majority of the remote members. Any two promotions then share a
/// member. A member without data does not count, because it may have forgotten a promise.
///
/// # Errors
/// Returns the [`Shortfall`].
pub fn check_majority(sites: Sites<'_>, members: &[MemberReport]) -> Result<(), Shortfall> {
    require(remote_ids(sites, members).len(), majority(sites.remote_members))
}

/// Checks that the fenced `members` intersect every set that could have confirmed a `site` write.
///
/// `log` is the most advanced of their logs. Intersecting the majorities of its ack sets is not
/// enough: the leader may be one change ahead, and only a majority of a set is certain to intersect
/// a majority of its successor. The first ack set may be any single remote member.
///
/// # Errors
/// Returns the first [`Shortfall`].
pub fn check_fence(
    sites: Sites<'_>,
    members: &[MemberReport],
    log: &LogSummary,
) -> Result<(), Shortfall> {
    check_majority(sites, members)?;
    let fenced = remote_ids(sites, members);
    // A promoted epoch confirms no writes, and ends only once its members know the new ack set.
    if !log.is_ack_set_applied && !log.is_promoted {
        return require(fenced.len(), sites.remote_members);
    }
    let count = |ids: &mut dyn Iterator<Item = u64>| ids.filter(|id| fenced.contains(id)).count();
    for set in &log.ack_sets {
        require(count(&mut set.iter().copied()), majority(set.len()))?;
    }
    // An epoch that is decided but absent from every fenced log must never have had a quorum.
    let decisions = members.iter().filter_map(|member| member.decision.as_ref());
    decisions.filter(|decision| decision.epoch > log.epoch).try_for_each(
        |Decision { voters, .. }| {
            let needed = voters.len() + 1 - majority(voters.len());
            require(count(&mut voters.iter().map(|voter| voter.id)), needed)
        },
    )
}

fn remote_ids(sites: Sites<'_>, members: &[MemberReport]) -> Vec<u64> {
    let counted = members.iter().filter(|member| sites.is_remote(member) && member.has_data);
    counted.map(|member| member.member_id).collect()
}

/// Returns the member with the most advanced frozen log, preferring a remote one among equals.
///
/// The log's epoch comes first, because a lost site may have gone on to higher terms.
#[must_use]
pub fn choose_seed<'a>(
    sites: Sites<'_>,
    members: &'a [MemberReport],
) -> Option<(&'a MemberReport, &'a LogSummary)> {
    let logs = members.iter().filter(|member| member.has_data);
    let logs = logs.filter_map(|member| Some((member, member.log.as_ref()?)));
    logs.max_by_key(|(member, log)| {
        (log.epoch, log.last, sites.is_remote(member), std::cmp::Reverse(member.member_id))
    })
}

/// Chooses the seed and the voters of `epoch` among the fenced `members`. Returns `None` if none
/// has a log.
///
/// A remote member votes if Raft can repair its log from the seed's, which requires the seed to
/// have everything that it has committed. The others must rejoin with new IDs.
#[must_use]
pub fn decide(
    sites: Sites<'_>,
    site: &str,
    epoch: u64,
    members: &[MemberReport],
) -> Option<Decision> {
    let (seed, seed_log) = choose_seed(sites, members)?;
    let can_follow = |log: &LogSummary| {
        log.epoch == seed_log.epoch && seed_log.contains_committed(log.committed)
    };
    let votes = |member: &&MemberReport| {
        member.name == seed.name
            || sites.is_remote(member) && member.has_data && member.log.iter().any(can_follow)
    };
    let voter = |member: &MemberReport| Voter {
        id: member.member_id,
        name: member.name.clone(),
        center: member.center.clone(),
        site: member.site.clone(),
        peer_urls: member.peer_urls.clone(),
    };
    let terms = members.iter().filter_map(|member| member.log.as_ref()).map(|log| log.term);
    Some(Decision {
        epoch,
        site: site.to_owned(),
        seed: seed.member_id,
        fork: seed_log.last,
        committed_revision: seed_log.revision,
        term: terms.max()? + 1,
        voters: members.iter().filter(votes).map(voter).collect(),
    })
}

/// Returns whether `local` may start Raft, given the current reports of the reachable `peers`.
///
/// A member of the primary site could form a quorum there that knows nothing of a promotion. It
/// therefore needs a peer of its epoch that already has a leader, or enough unfenced remote members
/// to intersect every majority. Empty members count only when the cluster is first started.
#[must_use]
pub fn may_start(sites: Sites<'_>, local: &MemberReport, peers: &[MemberReport]) -> bool {
    if sites.is_remote(local) || sites.remote_members == 0 {
        return true;
    }
    let current = peers.iter().filter(|peer| peer.fenced_epoch <= local.epoch);
    let has_leader = |peer: &MemberReport| peer.epoch == local.epoch && peer.leader().is_some();
    let confirms = |peer: &&MemberReport| {
        sites.is_remote(peer) && peer.epoch == local.epoch && (peer.has_data || !local.has_data)
    };
    current.clone().any(has_leader)
        || current.filter(confirms).count() > sites.remote_members - majority(sites.remote_members)
}
