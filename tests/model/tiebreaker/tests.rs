//! The checked configurations, and a counterexample for each rule.

use super::*;

fn one_leader(when_site_lost: WhenSiteLost, has_tiebreaker: bool) -> Failover {
    let mut policy = Expected::default().policy;
    (policy.default, policy.when_site_lost, policy.has_tiebreaker) =
        (Durability::Site, when_site_lost, has_tiebreaker);
    Failover {
        expected: Expected { policy, ..Expected::default() },
        grant: has_tiebreaker.then_some(Grant::InSync),
        has_successor: false,
        has_operator: false,
        without: Vec::new(),
    }
}

fn tiebreaker() -> Failover {
    one_leader(WhenSiteLost::FallBack, true)
}

fn two_leaders() -> Failover {
    Failover { has_successor: true, ..tiebreaker() }
}

fn fall_back() -> Failover {
    Failover { has_successor: true, ..one_leader(WhenSiteLost::FallBack, false) }
}

fn fail() -> Failover {
    Failover { has_successor: true, has_operator: true, ..one_leader(WhenSiteLost::Fail, false) }
}

fn without(rules: &[Rule], model: Failover) -> Failover {
    eprintln!("without {rules:?}:");
    Failover { without: rules.to_vec(), ..model }
}

const EVERYTHING: &[&str] = &[GOES_ALONE, RESUMES, TAKES_OVER, TAKES_OVER_AFTER_RESUMING];

#[test]
fn takeover_is_safe_across_a_leader_change() {
    assert_safe(Failover { has_operator: true, ..two_leaders() }, EVERYTHING);
}

#[test]
fn takeover_is_possible_and_safe_after_a_tiebreaker_restart() {
    assert_safe(Failover { grant: None, has_operator: true, ..tiebreaker() }, EVERYTHING);
}

#[test]
fn promotion_with_a_proof_is_safe_without_a_tiebreaker() {
    assert_safe(fall_back(), &[GOES_ALONE, RESUMES, TAKES_OVER]);
    assert_safe(fail(), EVERYTHING);
}

#[test]
fn each_rule_is_necessary() {
    for (rule, model, property) in [
        (Rule::SwapBeforeAlone, tiebreaker(), KEEPS_WRITES),
        (Rule::SwapEvenIfAlone, tiebreaker(), KEEPS_WRITES),
        (Rule::BarrierBeforeAlone, two_leaders(), KEEPS_WRITES),
        (Rule::VoidForbidsAlone, tiebreaker(), KEEPS_WRITES),
        (Rule::TermFence, two_leaders(), KEEPS_WRITES),
        (Rule::BarrierBeforeAttest, two_leaders(), KEEPS_WRITES),
        (Rule::ConfirmLog, tiebreaker(), KEEPS_WRITES),
        (Rule::CompareAndSwap, tiebreaker(), KEEPS_WRITES),
        (Rule::Incarnation, tiebreaker(), KEEPS_WRITES),
        (Rule::ForcedIsDistinct, tiebreaker(), KEEPS_WRITES),
        (Rule::SecondClaim, tiebreaker(), KEEPS_WRITES),
        (Rule::AloneInLog, fail(), KEEPS_WRITES),
        (Rule::HasServed, tiebreaker(), KEEPS_WRITES),
        (Rule::HasServed, fail(), KEEPS_WRITES),
        (Rule::FallBackNeedsVoters, fall_back(), KEEPS_WRITES),
        (Rule::LeaseWait, tiebreaker(), NO_READS),
        (Rule::ReadLease, tiebreaker(), NO_READS),
        (Rule::AloneAfterApplying, fail(), KEEPS_WRITES),
        (Rule::RenewalReadIndex, fail(), NO_RENEWALS),
        (Rule::RenewalHeartbeat, tiebreaker(), NO_RENEWALS),
    ] {
        assert_violates(without(&[rule], model), property);
    }
}

/// An attestation while alone puts `Alone(true)` into the remote log first, which denies the proof.
#[test]
fn not_alone_check_matters_only_without_the_check_of_the_remote_log() {
    assert_safe(without(&[Rule::NotAlone], two_leaders()), EVERYTHING);
    assert_safe(without(&[Rule::AloneInLog], tiebreaker()), EVERYTHING);
    assert_violates(without(&[Rule::NotAlone, Rule::AloneInLog], tiebreaker()), KEEPS_WRITES);
}

/// The barrier follows the read, so its confirmation already shows that the fence came later.
#[test]
fn heartbeat_adds_nothing_to_the_confirmation_of_the_barrier() {
    assert_safe(without(&[Rule::AttestHeartbeat], two_leaders()), EVERYTHING);
}
