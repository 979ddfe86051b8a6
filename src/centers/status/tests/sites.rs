//! The state of the sites, the cost of losing each, and the advice, under each policy.

use tripod_common::durability::{Durability, Policy, WhenSiteLost, settings};

use super::{ALL, ALL_UP, PRIMARY, REMOTE, check, healthy};
use crate::centers::{
    protocol::{Grant, Phase, TiebreakerReport},
    status::{
        Failover::{
            self, Automatic, GoAlone, Promote, PromoteAcceptDataLoss, PromotePrimaryIsDown,
        },
        Health, Observations, ProblemKind, SyncState, TiebreakerState,
        WritesAtRisk::{self, Nothing, Unknown, Unreplicated},
        assess,
    },
};

fn site_durable(when_site_lost: WhenSiteLost, has_tiebreaker: bool) -> Observations {
    let mut observations = healthy().edit(ALL, |report| report.has_served = true);
    observations.durability.policy =
        Policy { default: Durability::Site, when_site_lost, has_tiebreaker };
    observations
}

fn plain() -> Observations {
    site_durable(WhenSiteLost::FallBack, false)
}

fn with_record(grant: Option<Grant>) -> Observations {
    let contact = TiebreakerReport { grant, error: None };
    site_durable(WhenSiteLost::FallBack, true).edit(ALL, |it| it.tiebreaker = Some(contact.clone()))
}

fn with_tiebreaker() -> Observations {
    with_record(Some(Grant::InSync))
}

fn cut_from_tiebreaker(names: &str) -> Observations {
    let contact = TiebreakerReport { grant: None, error: Some("timed out".into()) };
    with_tiebreaker().edit(names, |report| report.tiebreaker = Some(contact.clone()))
}

fn alone(observations: Observations) -> Observations {
    observations.raft(PRIMARY, |raft| raft.alarms = vec!["REMOTE".into(), "ALONE".into()])
}

fn refusing() -> Observations {
    site_durable(WhenSiteLost::Fail, false)
        .raft(PRIMARY, |raft| raft.alarms = vec!["REMOTE".into()])
        .edit(PRIMARY, |report| report.refuses_writes = true)
}

/// Two voters in the east, two in the north and one in the west.
fn three_sites() -> Observations {
    let mut observations =
        healthy().edit("d1 d2", |it| it.site = "north".into()).raft(ALL, |it| it.ack_set.clear());
    for member in &mut observations.members[2..4] {
        member.site = "north".into();
    }
    observations.durability.is_spread = true;
    observations
}

fn outlook(observations: &Observations) -> (SyncState, Vec<(Failover, WritesAtRisk)>) {
    let sites = assess(observations).sites.unwrap();
    (sites.state, sites.if_lost.iter().map(|it| (it.failover, it.at_risk)).collect())
}

#[test]
fn cost_of_each_site_follows_the_policy_and_the_state() {
    use SyncState::{Alone, InSync, Promoted, Quorum, RefusingWrites};
    let (free, vouched, asked) =
        ((Automatic, Nothing), (PromotePrimaryIsDown, Nothing), (GoAlone, Nothing));
    let forced = (PromoteAcceptDataLoss, Unreplicated);
    let cases = [
        (healthy(), Quorum, (Promote, Unreplicated), free),
        (plain(), InSync, vouched, free),
        (site_durable(WhenSiteLost::Block, false), InSync, (Promote, Nothing), asked),
        (with_tiebreaker(), InSync, free, free),
        (with_record(None), InSync, vouched, asked),
        (cut_from_tiebreaker(REMOTE), InSync, vouched, free),
        (cut_from_tiebreaker(PRIMARY), InSync, free, asked),
        (with_tiebreaker().down("r2 r3"), InSync, (PromoteAcceptDataLoss, Unknown), free),
        (with_tiebreaker().down("d1 d2"), InSync, free, (Failover::Repair, Unknown)),
        (alone(plain()), Alone, forced, free),
        (alone(with_record(Some(Grant::Alone))).down(REMOTE), Alone, forced, free),
        (refusing(), RefusingWrites, (Promote, Nothing), asked),
        (plain().down(PRIMARY).promote(), Promoted, free, (Failover::Repair, Unreplicated)),
    ];
    for (number, (observations, state, east, west)) in cases.into_iter().enumerate() {
        assert_eq!(outlook(&observations), (state, vec![east, west]), "case {number}");
    }
    let mut one_site = healthy();
    one_site.members.truncate(4);
    assert_eq!(assess(&one_site).sites, None);
}

#[test]
fn tiebreaker_that_could_not_decide_degrades_the_cluster() {
    let ready = check(&with_tiebreaker(), Health::Healthy, ALL_UP, "");
    assert_eq!(ready.sites.unwrap().tiebreaker, Some(TiebreakerState::InSync));
    let alarmed =
        cut_from_tiebreaker("p1 r3").raft(ALL, |it| it.alarms = vec!["TIEBREAKER".into()]);
    for (observations, state, detail) in [
        (with_record(None), TiebreakerState::Void, "has not yet recorded"),
        (with_record(Some(Grant::Alone)), TiebreakerState::Alone, "has not yet recorded"),
        (cut_from_tiebreaker("r3"), TiebreakerState::Unusable, "by r3 (timed out)."),
        (alarmed, TiebreakerState::Unusable, "by p1, r3 (timed out)."),
    ] {
        let found = check(&observations, Health::Degraded, ALL_UP, "tripod center status");
        assert_eq!(found.sites.unwrap().tiebreaker, Some(state));
        let [problem] = &found.problems[..] else { panic!("{:?}", found.problems) };
        assert!(problem.kind == ProblemKind::Tiebreaker && problem.message.contains(detail));
    }
}

#[test]
fn member_that_lacks_the_tiebreaker_has_other_settings() {
    let lines = |url| settings(Durability::Site, WhenSiteLost::FallBack, url);
    let mut outdated = with_tiebreaker().edit("p2", |it| it.durability_settings = lines(""));
    outdated.durability.settings = lines("http://t");
    let problems = check(&outdated, Health::Degraded, ALL_UP, "systemctl restart tripod").problems;
    assert!(problems[0].message.ends_with(": p2 lacks 'tiebreaker: http://t'."), "{problems:?}");
}

#[test]
fn going_on_alone_is_one_problem() {
    let found = check(&alone(plain()), Health::Degraded, ALL_UP, "tripod center status");
    assert!(found.summary.contains("accepts writes alone"), "{}", found.summary);
    assert!(found.problems.len() == 1 && found.problems[0].message.starts_with("Alarm ALONE"));
}

#[test]
fn going_on_alone_is_advised_only_while_the_remote_site_is_down() {
    let down = assess(&refusing().down("r2 r3"));
    assert!(down.summary.contains("refuses writes"), "{}", down.summary);
    assert_eq!(down.next.unwrap().command, "tripod center go-alone");
    let partitioned = refusing().cut(PRIMARY, REMOTE).cut(REMOTE, PRIMARY);
    assert_eq!(assess(&partitioned).next.unwrap().command, "tripod center status");
}

#[test]
fn lost_primary_site_is_promoted_with_the_flag_that_it_needs() {
    let (promote, vouch) = ("tripod center promote remote", "add --primary-is-down");
    let restarted = with_tiebreaker().edit(REMOTE, |report| report.has_served = false);
    for (observations, command, detail, is_zero) in [
        (with_tiebreaker(), "tripod center status", "takes over by itself", true),
        (with_tiebreaker().fence(REMOTE, 0), "tripod center status", "takes over by itself", true),
        (site_durable(WhenSiteLost::Fail, false), promote, "No write with the default", true),
        (plain(), promote, vouch, false),
        (restarted, promote, vouch, false),
        (cut_from_tiebreaker(ALL), promote, vouch, false),
        (with_record(Some(Grant::Alone)), promote, "add --accept-data-loss", false),
    ] {
        let found = assess(&observations.down(PRIMARY).leaderless());
        let next = found.next.unwrap();
        assert!(next.command == command && next.reason.contains(detail), "{next:?}");
        assert_eq!(found.rpo[0].description.starts_with("0 with"), is_zero, "{next:?}");
    }
}

#[test]
fn three_sites_need_a_promotion_only_once_two_are_gone() {
    check(&three_sites(), Health::Healthy, ALL_UP, "");
    assert_eq!(outlook(&three_sites()), (SyncState::InSync, vec![(Automatic, Nothing); 3]));
    assert_eq!(outlook(&three_sites().down(REMOTE)).1[0], (Failover::Repair, Unknown));
    let next = |observations: Observations| assess(&observations.leaderless()).next.unwrap();
    let waiting = three_sites().edit("p1", |it| (it.phase, it.raft) = (Phase::Waiting, None));
    for observations in [three_sites().down("p1 p2"), waiting.down("d1 d2 r1 r2 r3")] {
        let next = next(observations);
        assert_eq!(next.command, "systemctl status tripod");
        assert!(!next.reason.contains("promote"), "{next:?}");
    }
    let next = next(three_sites().down(PRIMARY));
    assert_eq!(next.command, "tripod center promote remote");
    assert!(next.reason.contains("add --accept-data-loss"), "{next:?}");
}

#[test]
fn sites_are_not_in_sync_before_the_members_have_the_new_default() {
    let old = settings(Durability::Quorum, WhenSiteLost::Fail, "");
    let observations = plain().edit("p2", |report| report.durability_settings.clone_from(&old));
    assert_eq!(outlook(&observations).0, SyncState::Quorum);
}
