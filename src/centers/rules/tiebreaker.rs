//! When the primary site goes on alone, and when the remote site takes over.
//!
//! The log records whether writes are acknowledged without the remote site. The tiebreaker's record
//! changes only by compare-and-swap, against the value that was read in the first step:
//!
//! | Who | Steps, in order |
//! |---|---|
//! | The leader [goes on alone](Step::GoAlone) | Read. Commit an entry. Swap to `Alone`, even if it is. Commit `Alone(true)` in that term. |
//! | The leader [attests](Step::Attest) | Read. Commit an entry, and check that it is not alone. Have the remote site confirm that entry and a new heartbeat. Swap to `InSync`. |
//! | The remote site takes over | [Swap](claim) to `Promoted`. Fence. Swap again. [Wait](Timing::lease_wait) for the read lease. Decide. |
//!
//! See `docs/design.md#the-tiebreaker` for the arguments.

use std::time::Duration;

use tripod_common::durability::Policy;

use super::promotion::{Sites, is_irrevocable};
use crate::centers::protocol::{Grant, MemberReport};

/// The delays of a failover, which follow from the election timeout in it.
#[derive(Clone, Copy, Debug)]
pub struct Timing(pub Duration);

impl Timing {
    /// Returns how long the leader waits before it goes on alone, once the remote site has been silent
    /// for an election timeout.
    #[must_use]
    pub fn patience(self) -> Duration {
        self.0 * 5 / 4
    }

    /// Returns how long after a heartbeat that the remote site answers the leader serves linearizable
    /// reads. It outlasts the time to go on alone, so that reads do not pause.
    #[must_use]
    pub fn lease(self) -> Duration {
        self.0 * 7 / 2
    }

    /// Returns how long a promotion waits after its fence. The rates of two clocks may differ by a tenth.
    #[must_use]
    pub fn lease_wait(self) -> Duration {
        self.lease() * 11 / 10
    }

    /// Returns how long a write waits for the remote site to confirm it, or the cluster to go on alone.
    #[must_use]
    pub fn write_timeout(self) -> Duration {
        self.0 * 7
    }
}

/// Whether the remote site keeps up with the leader.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub enum Link {
    /// It does.
    Up,
    /// It does not, but only since a moment.
    Doubtful,
    /// It has not for too long.
    Lost,
}

/// What the leader does next.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub enum Step {
    /// Get the tiebreaker's grant, if there is one, and record that writes no longer wait.
    GoAlone,
    /// Record that writes wait for the remote site again.
    Resume,
    /// Tell the tiebreaker that both sites have every acknowledged write.
    Attest,
}

/// Returns the leader's next step. `is_alone` is the state in its log, and `grant` the last one that it has read.
#[must_use]
pub fn next_step(
    policy: Policy,
    is_alone: bool,
    link: Link,
    grant: Option<&Grant>,
) -> Option<Step> {
    if is_alone && (link == Link::Up || is_promoted(grant)) {
        Some(Step::Resume)
    } else if is_alone {
        // An operator has let the cluster go on, or the tiebreaker has restarted.
        (policy.has_tiebreaker && grant != Some(&Grant::Alone)).then_some(Step::GoAlone)
    } else if link == Link::Lost {
        (policy.falls_back() && (!policy.has_tiebreaker || may_go_alone(grant, false)))
            .then_some(Step::GoAlone)
    } else {
        (policy.has_tiebreaker && link == Link::Up && grant != Some(&Grant::InSync))
            .then_some(Step::Attest)
    }
}

/// Returns whether the tiebreaker has let the remote site take over.
#[must_use]
pub fn is_promoted(grant: Option<&Grant>) -> bool {
    matches!(grant, Some(Grant::Promoted(_) | Grant::Forced(_)))
}

/// Returns whether the leader may replace `grant` with [`Grant::Alone`]. A void record may have been a
/// promotion, unless the log has said `is_alone` since it was read.
#[must_use]
pub fn may_go_alone(grant: Option<&Grant>, is_alone: bool) -> bool {
    !is_promoted(grant) && (grant.is_some() || is_alone)
}

/// Returns what replaces `grant` when `site` takes over, or `None` if it may not. With `is_forced`, an
/// operator has accepted the risk.
#[must_use]
pub fn claim(grant: Option<&Grant>, site: &str, is_forced: bool) -> Option<Grant> {
    let promoted = Grant::Promoted(site.to_owned());
    match grant {
        Some(grant) if [&Grant::InSync, &promoted].contains(&grant) => Some(promoted),
        _ => is_forced.then(|| Grant::Forced(site.to_owned())),
    }
}

/// Returns how long `local` must have been without a leader before it promotes its site, or `None` if
/// it has no reason to. `peers` are the members that it reaches. Safety does not depend on this.
///
/// After the loss of the link, the primary site asks the tiebreaker first, because that needs no
/// failback. If some of its members respond, they may be about to elect a leader. The remote members
/// take turns, so that they do not supersede each other's promotions.
#[must_use]
pub fn takeover_delay(
    sites: Sites<'_>,
    Timing(election_timeout): Timing,
    local: &MemberReport,
    peers: &[MemberReport],
) -> Option<Duration> {
    let can_lead = |member: &MemberReport| {
        sites.is_remote(member)
            && member.has_data
            && member.tiebreaker.as_ref().is_some_and(|it| it.error.is_none())
    };
    let all = [peers, std::slice::from_ref(local)].concat();
    // The link has returned too late: the leader can get neither a confirmation nor a grant.
    let is_begun = is_irrevocable(sites, &all);
    let has_leader = all.iter().any(|member| sites.is_remote(member) && member.leader().is_some());
    if !can_lead(local) || has_leader && !is_begun {
        return None;
    }
    let turn = peers.iter().filter(|peer| can_lead(peer) && peer.name < local.name).count();
    let timeouts = if is_begun || peers.iter().all(|peer| sites.is_remote(peer)) { 3 } else { 30 };
    Some(election_timeout * u32::try_from(timeouts + 20 * turn).ok()?)
}

#[cfg(test)]
mod tests {
    use tripod_common::durability::{Durability, WhenSiteLost};

    use super::*;
    use crate::centers::protocol::{RaftReport, TiebreakerReport};

    #[test]
    fn leader_goes_on_alone_only_by_its_policy_and_with_a_grant() {
        use Link::{Doubtful, Lost, Up};
        use Step::{Attest, GoAlone, Resume};
        let policy = |when_site_lost, has_tiebreaker| Policy {
            default: Durability::Site,
            when_site_lost,
            has_tiebreaker,
        };
        let fail = policy(WhenSiteLost::Fail, false);
        let [plain, tiebreaker] = [false, true].map(|it| policy(WhenSiteLost::FallBack, it));
        let promoted = Some(Grant::Promoted("west".into()));
        for (policy, is_alone, link, grant, want) in [
            (fail, false, Lost, None, None),
            (fail, true, Lost, None, None),
            (fail, true, Up, None, Some(Resume)),
            (plain, false, Doubtful, None, None),
            (plain, false, Lost, None, Some(GoAlone)),
            (plain, false, Up, None, None),
            (tiebreaker, false, Lost, Some(Grant::InSync), Some(GoAlone)),
            (tiebreaker, false, Lost, None, None),
            (tiebreaker, false, Lost, promoted.clone(), None),
            (tiebreaker, true, Lost, Some(Grant::Alone), None),
            (tiebreaker, true, Lost, Some(Grant::InSync), Some(GoAlone)),
            (tiebreaker, true, Lost, Some(Grant::Forced("west".into())), Some(Resume)),
            (tiebreaker, false, Up, promoted, Some(Attest)),
            (tiebreaker, false, Up, Some(Grant::InSync), None),
        ] {
            let step = next_step(policy, is_alone, link, grant.as_ref());
            assert_eq!(step, want, "{policy:?} {is_alone} {link:?} {grant:?}");
        }
    }

    #[test]
    fn forced_promotion_never_passes_for_a_granted_one() {
        let (granted, forced) = (Grant::Promoted("west".into()), Grant::Forced("west".into()));
        for grant in [Grant::InSync, granted.clone()] {
            assert_eq!(claim(Some(&grant), "west", true), Some(granted.clone()));
        }
        let other = Grant::Promoted("east".into());
        for grant in [None, Some(&Grant::Alone), Some(&forced), Some(&other)] {
            assert_eq!(claim(grant, "west", false), None);
            assert_eq!(claim(grant, "west", true), Some(forced.clone()));
        }
    }

    #[test]
    fn remote_members_take_turns_and_wait_for_a_primary_site_that_responds() {
        let member = |name: &str| MemberReport {
            name: name.into(),
            site: if name.starts_with('r') { "west" } else { "east" }.into(),
            has_data: true,
            tiebreaker: Some(TiebreakerReport::default()),
            ..MemberReport::default()
        };
        let raft = Some(RaftReport { leader: Some(1), ..RaftReport::default() });
        let sites = Sites { primary: "east", remote_members: 3 };
        for (local, peer, want_s) in [
            ("r1", member("r2"), Some(3)),
            ("r2", member("r1"), Some(23)),
            ("r2", MemberReport { has_data: false, ..member("r1") }, Some(3)),
            ("r1", member("p1"), Some(30)),
            ("r1", MemberReport { raft: raft.clone(), ..member("r2") }, None),
            ("p1", member("p2"), None),
        ] {
            let timing = Timing(Duration::from_secs(1));
            let delay = takeover_delay(sites, timing, &member(local), &[peer]);
            assert_eq!(delay, want_s.map(Duration::from_secs), "{local}");
        }
        let fenced = |name, grant| {
            let tiebreaker = Some(TiebreakerReport { grant: Some(grant), error: None });
            MemberReport { fenced_epoch: 1, tiebreaker, ..member(name) }
        };
        for (grant, goes_on) in [(Grant::Promoted("west".into()), true), (Grant::Alone, false)] {
            let peers =
                [fenced("r2", grant.clone()), MemberReport { raft: raft.clone(), ..member("r3") }];
            let delay = takeover_delay(sites, Timing(Duration::ZERO), &fenced("r1", grant), &peers);
            assert_eq!(delay.is_some(), goes_on, "r3 has heard the leader again");
        }
    }
}
