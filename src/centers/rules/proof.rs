//! Whether a promotion can know that the primary site has acknowledged nothing alone.
//!
//! [`check_fence`](super::promotion::check_fence) shows that the chosen log has every write that the
//! remote site has confirmed. These rules show that no other write was acknowledged, or can be.

use tripod_common::durability::{Durability, Policy};

use super::{
    durability::majority,
    promotion::{Sites, best_log, check_remote},
    tiebreaker::claim,
};
use crate::centers::protocol::{Grant, MemberReport};

/// Why a promotion needs no word from the operator.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub enum Proof {
    /// The tiebreaker has not let the primary site go on alone, and no longer will.
    Tiebreaker,
    /// A majority of the voters takes part, so the chosen log has every committed write.
    Voters,
    /// The primary site goes on alone only by a command, whose operator vouches that the remote site is
    /// down. The remote site has been running.
    NeverAlone,
    /// Nothing was promised: the default durability is `quorum`, by the manifest or since an earlier
    /// promotion.
    NotPromised,
}

/// Why a promotion may lose writes that were acknowledged with the default durability.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum Doubt {
    /// The primary site may have gone on alone, and there is no tiebreaker to ask.
    #[error(
        "the remote site cannot know whether the primary site is down, or is cut off and \
         acknowledges writes alone"
    )]
    MayBeAlone,
    /// The same, because the tiebreaker gives no answer, for this reason.
    #[error(
        "the remote site cannot know whether the primary site acknowledges writes alone, because \
         the tiebreaker {0}"
    )]
    Tiebreaker(String),
    /// Too few remote members have run without a break since they last caught up.
    #[error(
        "the remote members have restarted since they last followed the leader, so they cannot \
         know whether the primary site went on alone meanwhile, or whether their disks are older copies"
    )]
    Restarted,
    /// Members have other durability settings than expected.
    #[error(
        "the members' durability settings differ from the manifest or from each other, so some may \
         acknowledge writes alone"
    )]
    Settings,
    /// The log or the tiebreaker says that the primary site went on alone.
    #[error("the primary site has gone on alone, and the remote site has not caught up since")]
    WasAlone,
    /// A failback has moved the votes, but writes do not wait for the remote site yet.
    #[error("a failback has not finished, so the primary site has acknowledged writes alone")]
    FailingBack,
    /// No site has a majority of the voters.
    #[error(
        "this cluster survives the loss of any one site without a promotion, and a write may be only \
         in the two sites that do not respond"
    )]
    ThreeSites,
}

impl Doubt {
    /// Returns whether the operator's word that the primary site is down, and was not alone, removes it.
    #[must_use]
    pub fn can_be_vouched_for(&self) -> bool {
        !matches!(self, Self::WasAlone | Self::FailingBack | Self::ThreeSites)
    }
}

/// What the members are expected to be configured with.
#[derive(Clone, Debug, Default)]
pub struct Expected {
    /// Their policy.
    pub policy: Policy,
    /// Their [`MemberReport::durability_settings`].
    pub settings: Vec<String>,
    /// See [`is_spread`](super::durability::is_spread).
    pub is_spread: bool,
}

/// Returns whether the remote members that have caught up since they started have every confirmed write.
/// Any other one may have an older disk, or have missed that the primary site went on alone.
#[must_use]
pub fn has_stayed_up(sites: Sites<'_>, members: &[MemberReport]) -> bool {
    let served: Vec<_> = members.iter().filter(|member| member.has_served).cloned().collect();
    check_remote(sites, &served).is_ok()
}

/// Returns what the tiebreaker has answered to any of the remote `members`, or why there is no answer.
///
/// # Errors
/// Returns the reason as a member reports it.
pub fn reported_grant(sites: Sites<'_>, members: &[MemberReport]) -> Result<Option<Grant>, String> {
    let remote = members.iter().filter(|member| sites.is_remote(member) && member.has_data);
    let reports = remote.filter_map(|member| member.tiebreaker.clone());
    let best = reports.max_by_key(|report| (report.error.is_none(), report.grant.is_some()));
    let best = best.ok_or("no remote member has one")?;
    best.error.map_or(Ok(best.grant), Err)
}

/// Checks that promoting `site` with the usable logs of `members` loses no write that was acknowledged
/// with the default durability. `grant` is the tiebreaker's answer, if the policy has one.
///
/// It is a prediction until the members are fenced, and `grant` has been replaced after that.
///
/// # Errors
/// Returns the [`Doubt`].
pub fn prove(
    sites: Sites<'_>,
    expected: &Expected,
    site: &str,
    members: &[MemberReport],
    grant: &Result<Option<Grant>, String>,
) -> Result<Proof, Doubt> {
    let (Expected { policy, settings, is_spread }, log) = (expected, best_log(sites, members));
    let log = log.unwrap_or_default();
    let counted = |include: &dyn Fn(&MemberReport) -> bool| {
        let voters = members.iter().filter(|it| it.has_data && log.voters.contains(&it.member_id));
        voters.filter(|member| include(member)).count()
    };
    // A failback moves the votes before it ends the promotion.
    let is_failing_back = || {
        let present = members.iter().filter(|it| sites.is_remote(it) && it.has_data).count();
        let remote_max =
            counted(&|it| sites.is_remote(it)) + sites.remote_members.saturating_sub(present);
        log.voters.len() > remote_max
    };
    let differs = |member: &MemberReport| {
        member.peer_settings_differ || member.durability_settings != *settings
    };
    let doubt = if *is_spread {
        return Err(Doubt::ThreeSites);
    } else if policy.default == Durability::Quorum || log.is_promoted && !is_failing_back() {
        return Ok(Proof::NotPromised);
    } else if log.is_promoted {
        Doubt::FailingBack
    } else if log.is_alone || policy.has_tiebreaker && *grant == Ok(Some(Grant::Alone)) {
        Doubt::WasAlone
    } else if members.iter().any(differs) {
        Doubt::Settings
    } else if policy.falls_back() && !policy.has_tiebreaker {
        Doubt::MayBeAlone
    } else if !has_stayed_up(sites, members) {
        Doubt::Restarted
    } else if !policy.has_tiebreaker {
        return Ok(Proof::NeverAlone);
    } else {
        Doubt::Tiebreaker(match grant {
            Ok(grant) if claim(grant.as_ref(), site, false).is_some() => {
                return Ok(Proof::Tiebreaker);
            }
            Ok(None) => "has restarted or lost its record since both sites confirmed it".to_owned(),
            Ok(Some(_)) => "has recorded another promotion".to_owned(),
            Err(error) => format!("does not respond ({error})"),
        })
    };
    if counted(&|_| true) >= majority(log.voters.len()) { Ok(Proof::Voters) } else { Err(doubt) }
}

#[cfg(test)]
mod tests {
    use tripod_common::durability::WhenSiteLost;
    use tripod_raft::LogSummary;

    use super::*;

    const SITES: Sites<'_> = Sites { primary: "east", remote_members: 3 };

    /// Members 1 to 3 are remote, and 3 to 7 vote.
    fn member(member_id: u64) -> MemberReport {
        let log = LogSummary {
            ack_sets: vec![vec![1, 2, 3]],
            is_ack_set_applied: true,
            voters: (3..=7).collect(),
            ..LogSummary::default()
        };
        MemberReport {
            site: if member_id <= 3 { "west" } else { "east" }.into(),
            member_id,
            has_data: true,
            has_served: true,
            log: Some(log),
            ..MemberReport::default()
        }
    }

    fn check(
        (when_site_lost, has_tiebreaker): (WhenSiteLost, bool),
        ids: &[u64],
        change: fn(&mut MemberReport),
        grant: Option<Grant>,
    ) -> Result<Proof, Doubt> {
        let policy = Policy { default: Durability::Site, when_site_lost, has_tiebreaker };
        let mut members: Vec<_> = ids.iter().copied().map(member).collect();
        members.iter_mut().for_each(change);
        prove(SITES, &Expected { policy, ..Expected::default() }, "west", &members, &Ok(grant))
    }

    const FAIL: (WhenSiteLost, bool) = (WhenSiteLost::Fail, false);
    const PLAIN: (WhenSiteLost, bool) = (WhenSiteLost::FallBack, false);
    const TIEBREAKER: (WhenSiteLost, bool) = (WhenSiteLost::FallBack, true);

    #[test]
    fn each_policy_has_its_proof() {
        assert_eq!(check(FAIL, &[1, 2], |_| {}, None), Ok(Proof::NeverAlone));
        assert_eq!(check(PLAIN, &[1, 2, 3, 4], |_| {}, None), Err(Doubt::MayBeAlone));
        assert_eq!(check(PLAIN, &[1, 2, 3, 4, 5], |_| {}, None), Ok(Proof::Voters));
        let answer = |grant| check(TIEBREAKER, &[1, 2], |_| {}, grant);
        assert_eq!(answer(Some(Grant::InSync)), Ok(Proof::Tiebreaker));
        assert_eq!(answer(Some(Grant::Alone)), Err(Doubt::WasAlone));
        for grant in [None, Some(Grant::Forced("west".into()))] {
            assert!(matches!(answer(grant), Err(Doubt::Tiebreaker(_))));
        }
    }

    #[test]
    fn restart_other_settings_or_the_log_void_a_proof() {
        for policy in [FAIL, TIEBREAKER] {
            let changed = |change| check(policy, &[1, 2, 3], change, Some(Grant::InSync));
            assert!(changed(|it| it.has_served = it.member_id != 1).is_ok());
            assert_eq!(changed(|it| it.has_served = it.member_id == 1), Err(Doubt::Restarted));
            assert_eq!(changed(|it| it.peer_settings_differ = true), Err(Doubt::Settings));
            assert_eq!(
                changed(|it| it.log.as_mut().unwrap().is_alone = true),
                Err(Doubt::WasAlone)
            );
        }
    }

    #[test]
    fn promoted_site_promises_nothing_until_the_votes_move_back() {
        let promoted: fn(&mut MemberReport) = |it| {
            let log = it.log.as_mut().unwrap();
            (log.is_promoted, log.voters) = (true, vec![1, 2, 3]);
        };
        assert_eq!(check(PLAIN, &[1, 2], promoted, None), Ok(Proof::NotPromised));
        let failing_back: fn(&mut MemberReport) = |it| it.log.as_mut().unwrap().is_promoted = true;
        assert_eq!(check(FAIL, &[1, 2, 3], failing_back, None), Err(Doubt::FailingBack));
    }
}
