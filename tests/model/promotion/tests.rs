//! The checked configurations, and a counterexample for each rule.

use super::*;
use crate::check::{assert_safe, assert_violates};

/// A site write that members 0 and 2 have confirmed.
fn confirmed_write() -> Vec<Action> {
    let replicate = |to| Action::Replicate { cluster: 0, to };
    vec![Action::Write { cluster: 0 }, replicate(0), replicate(2)]
}

/// A promotion of all three remote members, up to the point where all of them serve.
fn complete_promotion() -> Vec<Action> {
    let (epoch, cluster) = (1, 1);
    let each = |action: &dyn Fn(Id) -> Action| (0..REMOTE_MEMBERS).map(action).collect::<Vec<_>>();
    [
        each(&|member| Action::Fence { member, epoch }),
        vec![Action::Decide { fenced: Members::first(REMOTE_MEMBERS), epoch }],
        each(&|member| Action::Accept { cluster, member }),
        each(&|member| Action::Activate { cluster, member }),
        each(&|to| Action::Replicate { cluster, to }),
        each(&|to| Action::Replicate { cluster, to }),
    ]
    .concat()
}

/// Two commands compete for one epoch while the first site keeps writing.
fn concurrent() -> Promotion {
    Promotion { epoch_max: 1, decisions_max: 2, writes_max: 1, ..Promotion::default() }
}

/// A second promotion overtakes the first at any point.
fn repeated() -> Promotion {
    Promotion { prologue: confirmed_write(), epoch_max: 2, ..concurrent() }
}

fn lost_disk() -> Promotion {
    Promotion { decisions_max: 1, wipes_max: 1, rejoins_max: 1, ..concurrent() }
}

fn self_repair() -> Promotion {
    Promotion { has_self_repair: true, ..lost_disk() }
}

fn survivor() -> Promotion {
    Promotion { decisions_max: 1, has_survivor: true, ..concurrent() }
}

/// The first site is lost again at any point of a failback, or after it.
fn failback() -> Promotion {
    Promotion {
        prologue: complete_promotion(),
        only_cluster: Some(1),
        epoch_max: 2,
        has_failback: true,
        ..concurrent()
    }
}

/// A promotion is accepted but not activated when the next one begins.
fn overtaken() -> Promotion {
    let mut prologue = complete_promotion();
    prologue.truncate(2 * REMOTE_MEMBERS + 1);
    Promotion { prologue, ..failback() }
}

/// The same, with a survivor as the seed. It and one remote member are a quorum.
fn survivor_overtaken() -> Promotion {
    let (epoch, cluster, fenced) = (1, 1, Members::of(&[0, 1, SURVIVOR]));
    let mut prologue =
        vec![Action::Write { cluster: 0 }, Action::Replicate { cluster: 0, to: SURVIVOR }];
    prologue.extend(fenced.iter().map(|member| Action::Fence { member, epoch }));
    prologue.push(Action::Decide { fenced, epoch });
    prologue.extend(fenced.iter().map(|member| Action::Accept { cluster, member }));
    Promotion { prologue, has_survivor: true, has_failback: false, ..failback() }
}

/// Member 2 missed the promotion, and follows the old site into a higher term.
fn old_site_in_higher_term() -> Promotion {
    let (epoch, cluster) = (1, 1);
    let prologue = vec![
        Action::Fence { member: 0, epoch },
        Action::Fence { member: 1, epoch },
        Action::Decide { fenced: Members::of(&[0, 1]), epoch },
        Action::Elect { cluster: 0 },
        Action::Replicate { cluster: 0, to: 2 },
        Action::Accept { cluster, member: 0 },
        Action::Accept { cluster, member: 1 },
        Action::Activate { cluster, member: 0 },
        Action::Activate { cluster, member: 1 },
    ];
    Promotion { prologue, ..failback() }
}

#[test]
fn concurrent_promotions_are_safe() {
    assert_safe(concurrent(), &[PROMOTED, RIVAL_DECISIONS, COLD_START_SERVES]);
}

#[test]
fn repeated_promotions_are_safe() {
    assert_safe(repeated(), &[PROMOTED, PROMOTED_TWICE]);
}

#[test]
fn promotion_with_a_lost_disk_is_safe() {
    assert_safe(lost_disk(), &[PROMOTED, REJOINED]);
}

#[test]
fn self_repair_is_safe() {
    assert_safe(self_repair(), &[PROMOTED, REJOINED]);
}

#[test]
fn promotion_with_a_survivor_is_safe() {
    assert_safe(survivor(), &[PROMOTED, SURVIVOR_IS_SEED]);
}

#[test]
fn promotion_that_overtakes_a_survivor_is_safe() {
    assert_safe(survivor_overtaken(), &[SURVIVOR_IS_SEED, PROMOTED_TWICE]);
}

#[test]
fn promotion_after_failback_is_safe() {
    assert_safe(failback(), &[SITE_WRITE_AFTER_FAILBACK, PROMOTED_TWICE]);
}

#[test]
fn promotion_with_a_member_of_an_older_epoch_is_safe() {
    assert_safe(old_site_in_higher_term(), &[SITE_WRITE_AFTER_FAILBACK, PROMOTED_TWICE]);
}

macro_rules! counterexamples {
    ($($name:ident: $rule:ident in $model:ident breaks $property:ident;)*) => {$(
        #[test]
        fn $name() {
            assert_violates(Promotion { without: Some(Rule::$rule), ..$model() }, $property);
        }
    )*};
}

counterexamples! {
    fence_must_stop_raft: FenceStopsRaft in concurrent breaks NO_SITE_WRITE_AFTER_FENCE;
    decision_needs_a_majority: MajorityAccepts in concurrent breaks ONE_HISTORY_PER_EPOCH;
    member_must_accept_one_decision: OneDecisionPerEpoch in concurrent breaks ONE_HISTORY_PER_EPOCH;
    activation_must_match_the_decision: ActivateOwnDecision in concurrent breaks ONE_HISTORY_PER_EPOCH;
    promise_must_block_older_epochs: PromiseBlocksOlderEpochs in overtaken breaks NO_SITE_WRITE_AFTER_FENCE;
    seed_must_have_the_highest_epoch: SeedByEpoch in old_site_in_higher_term breaks NO_SITE_WRITE_LOST;
    seed_epoch_must_come_from_its_log: SeedByLogEpoch in repeated breaks NO_SITE_WRITE_LOST;
    campaign_must_wait_for_the_promotion: CampaignAfterPromotion in failback breaks ONE_HISTORY_PER_EPOCH;
    fence_must_cover_decided_voters: FenceDecidedVoters in survivor_overtaken breaks NO_EPOCH_LOST;
    wiped_member_must_get_a_new_id: WipedMemberGetsNewId in lost_disk breaks NO_SITE_WRITE_AFTER_FENCE;
    repair_must_ask_the_whole_site: RepairAsksWholeSite in self_repair breaks COLD_START_WAITS;
    repair_must_respect_fences: RepairNeedsUnfenced in self_repair breaks COLD_START_WAITS;
    failback_must_wait_for_the_ack_set: FailbackAfterAckSet in failback breaks NO_SITE_WRITE_LOST;
    gate_must_intersect_every_majority: GateIntersectsMajorities in concurrent breaks COLD_START_WAITS;
    gate_must_ignore_wiped_members: GateNeedsData in lost_disk breaks COLD_START_WAITS;
    gate_must_ignore_fenced_members: GateNeedsUnfenced in concurrent breaks COLD_START_WAITS;
}
