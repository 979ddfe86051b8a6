//! The safety rules of site promotion and fencing, as pure functions of member reports.
//!
//! A promotion is one round of single-decree Paxos, with the epoch as the ballot:
//! 1. *Fence.* Remote members promise the epoch and stop, which freezes their logs. Once a majority
//!    of the ack set has, the old epoch cannot confirm another `site` write, and every confirmed one
//!    is in a frozen log ([`check_fence`]).
//! 2. *Decide.* The most up-to-date frozen log is chosen ([`decide`]), and a majority of the remote
//!    members persist that choice ([`Promise::accept`]).
//! 3. *Activate.* The voters continue that log in a new cluster.
//!
//! See `docs/design.md#promotion` for the arguments.

use std::cmp::Reverse;

use serde::{Deserialize, Serialize};
use tripod_raft::{LogPosition, LogSummary};
use tripod_storage::command::AlarmKind;

use super::{durability::majority, switchover, tiebreaker::may_go_alone};
use crate::centers::protocol::{Decision, Grant, MemberReport, Primary, Voter};

/// Upper bound for epochs, which leaves room for further promotions.
const EPOCH_MAX: u64 = u32::MAX as u64;
/// With the default election timeout, a vote request times out after this long.
const ROUND_TRIP_US_MAX: u64 = 350_000;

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
    let lowest = |member: &MemberReport| member.fenced_epoch.max(member.decided_epoch() + 1);
    members.iter().map(lowest).max().unwrap_or(1)
}

/// Returns whether a promotion is past the point of no return: a majority of the remote members is
/// fenced, and its decision may have been persisted or the tiebreaker has granted it. A leader of the old
/// epoch no longer prevents it.
#[must_use]
pub fn is_irrevocable(sites: Sites<'_>, members: &[MemberReport]) -> bool {
    let is_stopped = |member: &&MemberReport| member.is_fenced() || member.decision.is_some();
    let stopped: Vec<_> = members.iter().filter(is_stopped).cloned().collect();
    let is_granted = |member: &MemberReport| {
        member.tiebreaker.iter().any(|it| it.grant == Some(Grant::Promoted(member.site.clone())))
    };
    stopped.iter().any(|member| member.decision.is_some() || is_granted(member))
        && check_majority(sites, &stopped).is_ok()
}

/// Returns the decision of an interrupted promotion, if all of its voters can still complete it and
/// no remote member has returned that it did not consider.
#[must_use]
pub fn resumable_decision<'a>(
    sites: Sites<'_>,
    members: &'a [MemberReport],
) -> Option<&'a Decision> {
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
    let is_new = |member: &MemberReport| {
        sites.is_remote(member) && member.has_data && member.fenced_epoch < epoch
    };
    (is_unanimous && can_complete && !members.iter().any(is_new)).then_some(decision)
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
/// `log` is the most up-to-date remote log. Intersecting the majorities of its ack sets is not
/// enough: the leader may be one change ahead, and only a majority of a set is certain to intersect
/// a majority of its successor. The first ack set may be any single remote member. During a
/// switchover, the ack set may be in either site, and a write has reached only one member of the other.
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
    if (!log.is_ack_set_applied || switchover::is_open(members)) && !log.is_promoted {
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

/// Applies [`check_fence`] to the best log of the remote `members`. It is a prediction until they are
/// fenced. A survivor of the primary site may have a better log, but confirms no writes, so fencing
/// it cannot raise the number of members needed.
///
/// # Errors
/// Returns the first [`Shortfall`].
pub fn check_remote(sites: Sites<'_>, members: &[MemberReport]) -> Result<(), Shortfall> {
    match best_log(sites, members.iter().filter(|member| sites.is_remote(member))) {
        Some(log) => check_fence(sites, members, &log),
        // Members that wait to start have no log to judge by, and must not be fenced in vain.
        None if matches!(
            Primary::newest(members),
            Primary { is_switching: true, generation: 1.., .. }
        ) =>
        {
            require(remote_ids(sites, members).len(), sites.remote_members)
        }
        None => check_majority(sites, members),
    }
}

/// Returns the log that [`choose_seed`] chooses among `members`, or is likely to once they are fenced.
pub(super) fn best_log<'a>(
    sites: Sites<'_>,
    members: impl IntoIterator<Item = &'a MemberReport>,
) -> Option<LogSummary> {
    let freeze =
        |member: &MemberReport| MemberReport { log: expected_log(member), ..member.clone() };
    let frozen: Vec<_> = members.into_iter().map(freeze).collect();
    choose_seed(sites, &frozen).map(|(_, log)| log.clone())
}

/// Returns the member's frozen log, or else what it is likely to be.
pub(crate) fn expected_log(member: &MemberReport) -> Option<LogSummary> {
    member.log.clone().or_else(|| {
        let raft = member.raft.as_ref()?;
        let ack_set = Some(raft.ack_set.clone()).filter(|ids| !ids.is_empty());
        Some(LogSummary {
            epoch: raft.promotions.last().map_or(0, |promotion| promotion.epoch),
            is_promoted: raft.promoted_site().is_some(),
            last: LogPosition { term: raft.term, index: raft.last_log_index },
            revision: raft.revision,
            is_ack_set_applied: ack_set.is_some(),
            ack_sets: ack_set.into_iter().collect(),
            voters: raft.members.iter().filter(|it| !it.is_learner).map(|it| it.id).collect(),
            is_alone: raft.has_alarm(AlarmKind::Alone),
            ..LogSummary::default()
        })
    })
}

fn remote_ids(sites: Sites<'_>, members: &[MemberReport]) -> Vec<u64> {
    let counted = members.iter().filter(|member| sites.is_remote(member) && member.has_data);
    let is_readable = |member: &&MemberReport| member.error.is_none() || member.raft.is_some();
    counted.filter(is_readable).map(|member| member.member_id).collect()
}

/// Returns whether `name` is a remote member that reaches no other one, while a majority of them do.
/// A link counts only if it is fast enough for an election, and its connections last.
#[must_use]
pub fn is_cut_off(sites: Sites<'_>, name: &str, members: &[MemberReport]) -> bool {
    let remote = || members.iter().filter(|member| sites.is_remote(member));
    let is_linked = |member: &&MemberReport| {
        let mut fast =
            member.peers.iter().filter(|peer| peer.round_trip_us <= Some(ROUND_TRIP_US_MAX));
        let unstable = member.raft.as_ref().map_or(&[][..], |raft| &raft.unstable_links);
        let stable = || remote().filter(|other| !unstable.contains(&other.member_id));
        fast.any(|peer| peer.is_reachable && stable().any(|other| other.name == peer.name))
    };
    remote().any(|member| member.name == name && !is_linked(&member))
        && remote().filter(is_linked).count() >= majority(sites.remote_members)
}

/// Returns the member with the most up-to-date frozen log, preferring a remote one among equals.
///
/// The log's epoch comes first, because a lost site may have gone on to higher terms. Of two equal
/// logs, the one that has applied more of its ack sets needs fewer members in [`check_fence`].
#[must_use]
pub fn choose_seed<'a>(
    sites: Sites<'_>,
    members: &'a [MemberReport],
) -> Option<(&'a MemberReport, &'a LogSummary)> {
    let logs = members.iter().filter(|member| member.has_data);
    let logs = logs.filter_map(|member| Some((member, member.log.as_ref()?)));
    logs.max_by_key(|(member, log)| {
        let settled = (log.is_ack_set_applied, Reverse(log.ack_sets.len()));
        (log.epoch, log.last, sites.is_remote(member), settled, Reverse(member.member_id))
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
/// therefore needs the tiebreaker's word, a peer of its epoch that already has a leader, or enough
/// unfenced remote members to intersect every majority. Empty members count only when the cluster is first started, or when
/// the whole remote site responds: no promoted cluster exists then, and members that are still
/// catching up need this one for a quorum.
///
/// An empty remote member needs a running peer, which can tell it that it has lost its disk. It
/// would otherwise return under its old ID without the promises that it made.
#[must_use]
pub fn may_start(sites: Sites<'_>, local: &MemberReport, peers: &[MemberReport]) -> bool {
    let is_activated =
        local.decision.as_ref().is_some_and(|decision| decision.epoch == local.epoch);
    if sites.remote_members == 0 || is_activated {
        return true;
    }
    if sites.is_remote(local) {
        return local.member_id != 0 || peers.iter().any(|peer| peer.raft.is_some());
    }
    let current = peers.iter().filter(|peer| peer.fenced_epoch <= local.epoch);
    let has_leader = |peer: &MemberReport| peer.epoch == local.epoch && peer.leader().is_some();
    let confirms = |peer: &&MemberReport| {
        sites.is_remote(peer) && peer.epoch == local.epoch && (peer.has_data || !local.has_data)
    };
    let remote = current.clone().filter(|peer| sites.is_remote(peer));
    let has_joined = |peer: &MemberReport| peer.epoch == local.epoch && peer.member_id != 0;
    local.has_data && local.tiebreaker.iter().any(|it| may_go_alone(it.grant.as_ref(), false))
        || current.clone().any(has_leader)
        || remote.clone().count() == sites.remote_members && remote.clone().any(has_joined)
        || current.filter(confirms).count() > sites.remote_members - majority(sites.remote_members)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::centers::protocol::{PeerContact, RaftReport};

    const SITES: Sites<'_> = Sites { primary: "east", remote_members: 3 };

    /// Members 1 to 3 are remote.
    fn member(member_id: u64) -> MemberReport {
        let site = if member_id <= 3 { "west" } else { "east" }.to_owned();
        let name = member_id.to_string();
        MemberReport { name, site, member_id, has_data: true, ..MemberReport::default() }
    }

    fn with_log(member_id: u64, epoch: u64, (term, index): (u64, u64)) -> MemberReport {
        let last = LogPosition { term, index };
        let log =
            LogSummary { epoch, last, term, term_starts: vec![last], ..LogSummary::default() };
        MemberReport { log: Some(log), ..member(member_id) }
    }

    #[test]
    fn fence_needs_a_majority_of_every_known_ack_set() {
        let is_enough = |fenced: &[u64], sets: &[&[u64]], is_ack_set_applied| {
            let members: Vec<_> = fenced.iter().copied().map(member).collect();
            let ack_sets = sets.iter().map(|set| set.to_vec()).collect();
            let log = LogSummary { ack_sets, is_ack_set_applied, ..LogSummary::default() };
            check_fence(SITES, &members, &log).is_ok()
        };
        assert!(is_enough(&[2, 3], &[&[1, 2, 3]], true));
        assert!(!is_enough(&[3, 4], &[&[1, 2, 3]], true), "the primary site does not count");
        assert!(!is_enough(&[2, 3], &[&[1, 2], &[1, 2, 3]], true), "the change may be uncommitted");
        assert!(!is_enough(&[2, 3], &[&[3]], false), "another leader may have chosen member 1");
        assert!(is_enough(&[1, 2, 3], &[], false));
    }

    #[test]
    fn member_that_has_applied_less_does_not_prevent_a_promotion() {
        for informed in [1, 2] {
            let members = [(1, 9), (2, 9), (4, 10)].map(|(id, index)| {
                let mut member = with_log(id, 0, (1, index));
                let log = member.log.as_mut().unwrap();
                (log.ack_sets, log.is_ack_set_applied) = (vec![vec![1]], id == informed);
                member
            });
            assert_eq!(check_remote(SITES, &members), Ok(()));
            assert_eq!(decide(SITES, "west", 1, &members).unwrap().seed, 4);
        }
    }

    #[test]
    fn member_is_cut_off_if_all_its_links_are_unstable() {
        let contact = |id: u64| PeerContact {
            name: id.to_string(),
            is_reachable: true,
            ..PeerContact::default()
        };
        let mut members = [1, 2, 3].map(|id| MemberReport {
            peers: (1..=3).filter(|other| *other != id).map(contact).collect(),
            ..member(id)
        });
        for (unstable_links, want) in [(vec![], false), (vec![1], false), (vec![1, 2], true)] {
            members[2].raft = Some(RaftReport { unstable_links, ..RaftReport::default() });
            assert_eq!(is_cut_off(SITES, "3", &members), want);
        }
    }

    #[test]
    fn seed_has_the_newest_epoch_and_voters_have_committed_nothing_else() {
        let mut members = [with_log(1, 0, (2, 9)), with_log(2, 0, (3, 8)), with_log(3, 0, (2, 7))];
        let outcome = |members: &[MemberReport]| {
            let decision = decide(SITES, "west", 2, members).unwrap();
            (decision.seed, decision.term, decision.voters.len())
        };
        assert_eq!(outcome(&members), (2, 4, 3));
        members[0].log.as_mut().unwrap().committed = LogPosition { term: 2, index: 8 };
        assert_eq!(outcome(&members), (2, 4, 2), "member 1 committed another entry 8");
        members[2] = with_log(3, 1, (2, 5));
        assert_eq!(outcome(&members), (3, 4, 1));
    }

    #[test]
    fn member_accepts_one_decision_per_epoch_and_none_below_its_promise() {
        let decision = |epoch, seed| Decision { epoch, seed, ..Decision::default() };
        let mut promise = Promise::default();
        assert!(promise.accept(&decision(1, 1)).is_err() && promise.rejoin(0, false).is_err());
        promise.fence(1).unwrap();
        promise.accept(&decision(1, 1)).unwrap();
        assert!(promise.accept(&decision(1, 2)).is_err() && promise.rejoin(0, false).is_err());
        promise.fence(2).unwrap();
        assert!(promise.fence(1).is_err() && promise.decision_for(1).is_err());
    }

    #[test]
    fn decision_is_resumed_only_by_the_members_that_it_was_made_from() {
        let voters = vec![Voter { id: 1, ..Voter::default() }];
        let decision = Some(Decision { epoch: 1, seed: 1, voters, ..Decision::default() });
        let decided = MemberReport { fenced_epoch: 1, decision, ..member(1) };
        let fenced = MemberReport { fenced_epoch: 1, ..member(2) };
        let outcome = |members: &[MemberReport]| {
            let is_resumed = resumable_decision(SITES, members).is_some();
            (is_resumed, next_epoch(members), is_irrevocable(SITES, members))
        };
        assert_eq!(outcome(&[decided.clone(), fenced.clone()]), (true, 2, true));
        assert_eq!(outcome(&[decided, member(2)]), (false, 2, false), "member 2 has returned");
        assert_eq!(outcome(&[fenced, member(3)]), (false, 1, false), "undecided");
    }

    #[test]
    fn start_needs_confirmation_that_no_promotion_happened() {
        let running = |member_id, leader| MemberReport {
            raft: Some(RaftReport { leader, ..RaftReport::default() }),
            ..member(member_id)
        };
        let fenced = MemberReport { fenced_epoch: 1, ..member(2) };
        let empty = MemberReport { has_data: false, member_id: 0, ..member(2) };
        let decision = Some(Decision { epoch: 1, ..Decision::default() });
        let seed = MemberReport { epoch: 1, decision, ..member(4) };
        let cases = [
            ("two remote members", member(4), vec![member(1), member(2)], true),
            ("one remote member", member(4), vec![member(1), running(5, None)], false),
            ("one is fenced", member(4), vec![member(1), fenced], false),
            ("one is empty", member(4), vec![member(1), empty.clone()], false),
            ("all respond", member(4), vec![member(1), empty.clone(), empty.clone()], true),
            ("all are empty", member(4), vec![empty.clone(); 3], false),
            ("a peer has a leader", member(4), vec![running(5, Some(5))], true),
            ("the seed of a promotion", seed, vec![], true),
            ("a remote member", member(1), vec![], true),
            ("an empty remote member", empty.clone(), vec![member(1)], false),
            ("which has a peer to ask", empty, vec![running(1, None)], true),
        ];
        for (name, local, peers, expected) in cases {
            assert_eq!(may_start(SITES, &local, &peers), expected, "{name}");
        }
    }
}
