//! The checked configurations, and a counterexample for each rule.

use super::*;
use crate::check::{assert_safe, assert_violates};

/// Three remote members that all confirm, one leader and one write.
fn base() -> Confirmation {
    Confirmation {
        remote: Members::first(3),
        ack_set: Members::first(3),
        targets: Vec::new(),
        terms_max: 1,
        writes_max: 1,
        changes_max: 0,
        wipes_max: 0,
        has_survivor: false,
        without: None,
    }
}

fn leader_changes() -> Confirmation {
    Confirmation { terms_max: 3, has_survivor: true, ..base() }
}

/// A deposed leader can have more entries than its successor.
fn long_stale_log() -> Confirmation {
    let (remote, ack_set) = (Members::first(2), Members::of(&[1]));
    Confirmation { remote, ack_set, terms_max: 2, writes_max: 3, ..base() }
}

fn lost_disk() -> Confirmation {
    Confirmation { terms_max: 2, wipes_max: 1, ..base() }
}

/// A new cluster, whose leaders choose the first ack set while the remote members join.
fn first_ack_set() -> Confirmation {
    let (ack_set, targets) = (Members::default(), Members::first(3).subsets().collect());
    Confirmation { ack_set, targets, terms_max: 2, writes_max: 0, changes_max: 2, ..base() }
}

/// The ack set grows from one of five members, so a majority of them need not intersect it.
fn growing_ack_set() -> Confirmation {
    let (remote, ack_set) = (Members::first(5), Members::first(1));
    let targets = vec![Members::first(3)];
    Confirmation { remote, ack_set, targets, writes_max: 0, changes_max: 2, ..base() }
}

/// Members join and leave the remote site in any order.
fn changing_ack_set() -> Confirmation {
    let remote = Members::first(4);
    let targets = remote.subsets().collect();
    Confirmation { remote, targets, writes_max: 0, changes_max: 3, ..base() }
}

/// The leader changes while members join and leave.
fn changing_ack_set_and_leader() -> Confirmation {
    let (ack_set, targets) = (Members::of(&[0, 1]), Members::first(3).subsets().collect());
    Confirmation { ack_set, targets, terms_max: 2, writes_max: 0, changes_max: 2, ..base() }
}

#[test]
fn site_writes_survive_leader_changes() {
    let reachable = [PROMOTED_WITHOUT_MEMBER, FIGURE_8, MEMBER_LEFT_OUT, SURVIVOR_IS_SEED];
    assert_safe(leader_changes(), &reachable);
}

#[test]
fn site_writes_survive_a_long_stale_log() {
    assert_safe(long_stale_log(), &[QUORUM_WRITE_LOST]);
}

#[test]
fn site_writes_survive_a_lost_disk() {
    assert_safe(lost_disk(), &[PROMOTED_WITHOUT_MEMBER, WIPED_MEMBER_COUNTS]);
}

#[test]
fn site_writes_survive_the_first_ack_set() {
    assert_safe(first_ack_set(), &[PROMOTED_WITHOUT_MEMBER, ACK_SET_CHANGED_TWICE]);
}

#[test]
fn site_writes_survive_a_growing_ack_set() {
    assert_safe(growing_ack_set(), &[PROMOTED_WITHOUT_MEMBER, ACK_SET_CHANGED_TWICE]);
}

#[test]
fn site_writes_survive_ack_set_changes() {
    assert_safe(changing_ack_set(), &[PROMOTED_WITHOUT_MEMBER, ACK_SET_CHANGED_TWICE]);
}

#[test]
fn site_writes_survive_ack_set_changes_across_leaders() {
    assert_safe(changing_ack_set_and_leader(), &[PROMOTED_WITHOUT_MEMBER, ACK_SET_CHANGED_TWICE]);
}

#[test]
fn voter_must_not_have_applied_what_the_seed_lacks() {
    let model = Confirmation { without: Some(Rule::SeedHasApplied), ..leader_changes() };
    assert_violates(model, VOTERS_CAN_FOLLOW);
}

macro_rules! counterexamples {
    ($($name:ident: $rule:ident in $model:ident;)*) => {$(
        #[test]
        fn $name() {
            let model = Confirmation { without: Some(Rule::$rule), ..$model() };
            assert_violates(model, NO_SITE_WRITE_LOST);
        }
    )*};
}

counterexamples! {
    confirmation_needs_a_majority: ConfirmOnMajority in base;
    confirmation_needs_an_entry_of_the_leaders_term: ConfirmInOwnTerm in leader_changes;
    ack_set_must_change_by_one_member: ChangeOneMember in growing_ack_set;
    ack_set_change_must_follow_apply: ChangeAfterApply in first_ack_set;
    ack_set_change_must_follow_replication: ChangeAfterReplication in growing_ack_set;
    removed_members_must_not_answer_the_fence: RetireRemovedMembers in changing_ack_set;
    fence_must_cover_the_ack_set: FenceAckSet in growing_ack_set;
    fence_must_cover_unapplied_ack_sets: FenceLogTail in growing_ack_set;
    fence_needs_everyone_without_an_applied_ack_set: FenceAllWithoutAckSet in first_ack_set;
    wiped_member_must_not_count: CountOnlyCaughtUp in lost_disk;
    seed_must_have_the_highest_term: SeedByTerm in long_stale_log;
    seed_must_keep_unapplied_entries: KeepLogTail in base;
}
