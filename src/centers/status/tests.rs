//! Assesses the example deployment in each phase of an incident.

mod sites;

use std::time::Duration;

use tripod_raft::ReplicationLag;
use tripod_storage::apply::Promotion;

use super::*;
use crate::centers::protocol::{MembershipEntry, PeerContact, Phase, RaftReport};

/// Member IDs are positions in this list, starting at 1.
const MEMBERS: [&str; 7] = ["p1", "p2", "d1", "d2", "r1", "r2", "r3"];
const PRIMARY: &str = "p1 p2 d1 d2";
const REMOTE: &str = "r1 r2 r3";

fn location(name: &str) -> (String, String) {
    let (center, site) = match &name[..1] {
        "p" => ("production", "east"),
        "d" => ("recovery", "east"),
        _ => ("remote", "west"),
    };
    (center.to_owned(), site.to_owned())
}

fn healthy() -> Observations {
    let entry = |(id, name): (u64, &str)| MembershipEntry {
        id,
        name: name.into(),
        is_learner: id > 5,
        peer_urls: Vec::new(),
    };
    let raft = RaftReport {
        leader: Some(1),
        term: 2,
        last_log_index: 100,
        applied_index: 100,
        ack_set: vec![5, 6, 7],
        members: (1..).zip(MEMBERS).map(entry).collect(),
        ..RaftReport::default()
    };
    let contact = |name: &str| {
        let (center, site) = location(name);
        let (last_contact_ms, round_trip_us) = (Some(100), Some(1_500));
        PeerContact {
            name: name.into(),
            center,
            site,
            is_reachable: true,
            last_contact_ms,
            round_trip_us,
            ..PeerContact::default()
        }
    };
    let observe = |(member_id, name): (u64, &str)| {
        let (center, site) = location(name);
        let report = MemberReport {
            cluster: "city".into(),
            name: name.into(),
            site: site.clone(),
            phase: Phase::Serving,
            cluster_id: 10,
            member_id,
            has_data: true,
            raft: Some(raft.clone()),
            peers: MEMBERS.into_iter().filter(|other| *other != name).map(contact).collect(),
            ..MemberReport::default()
        };
        Observation {
            name: name.into(),
            center,
            site,
            report: Some(report),
            ..Observation::default()
        }
    };
    Observations {
        cluster: "city".into(),
        primary_site: "east".into(),
        members: (1..).zip(MEMBERS).map(observe).collect(),
        time: Timestamp::from_second(3_600).unwrap(),
        ..Observations::default()
    }
}

impl Observations {
    fn edit(mut self, names: &str, change: impl Fn(&mut MemberReport)) -> Self {
        let members = self.members.iter_mut().filter(|member| names.contains(&member.name));
        members.filter_map(|member| member.report.as_mut()).for_each(change);
        self
    }

    fn raft(self, names: &str, change: impl Fn(&mut RaftReport)) -> Self {
        self.edit(names, |report| report.raft.iter_mut().for_each(&change))
    }

    /// Makes the polls from `from` to `to` fail.
    fn cut(self, from: &str, to: &str) -> Self {
        self.edit(from, |report| {
            for peer in report.peers.iter_mut().filter(|peer| to.contains(&peer.name)) {
                (peer.is_reachable, peer.last_contact_ms) = (false, Some(12_000));
            }
        })
    }

    /// Makes members unreachable for the observer only.
    fn hide(mut self, names: &str) -> Self {
        for member in self.members.iter_mut().filter(|member| names.contains(&member.name)) {
            member.report = None;
        }
        self
    }

    fn down(self, names: &str) -> Self {
        self.cut(&MEMBERS.join(" "), names).hide(names)
    }

    fn leaderless(self) -> Self {
        self.raft(&MEMBERS.join(" "), |raft| raft.leader = None)
    }

    fn fence(self, names: &str, newest_epoch: u64) -> Self {
        self.edit(names, |report| {
            (report.phase, report.raft) = (Phase::Fenced, None);
            (report.fenced_epoch, report.newest_epoch) = (1, newest_epoch);
        })
    }

    fn promote(self) -> Self {
        let promoted = self.edit(REMOTE, |report| {
            (report.cluster_id, report.epoch, report.fenced_epoch, report.newest_epoch) =
                (11, 1, 1, 1);
        });
        promoted.raft(REMOTE, |raft| {
            raft.members.retain(|member| member.id >= 5);
            raft.members.iter_mut().for_each(|member| member.is_learner = false);
            (raft.leader, raft.alarms) = (Some(5), vec!["PROMOTED".into()]);
            raft.promotions =
                vec![Promotion { epoch: 1, site: "west".into(), ..Promotion::default() }];
        })
    }
}

/// Checks the health, each member's state, and the next command.
#[track_caller]
fn check(observations: &Observations, health: Health, states: &str, command: &str) -> Assessment {
    let assessment = assess(observations);
    let found: Vec<&str> = assessment.members.iter().map(|member| member.state.name()).collect();
    let next = assessment.next.as_ref().map_or("", |next| &next.command);
    assert_eq!((assessment.health, found.join(" ").as_str(), next), (health, states, command));
    assert_eq!(assessment.problems.is_empty(), health == Health::Healthy);
    assessment
}

fn link_states(assessment: &Assessment) -> Vec<LinkState> {
    assessment.links.iter().map(|link| link.state).collect()
}

const ALL_UP: &str = "leader follower follower follower follower learner learner";
const PRIMARY_DOWN: &str = "unreachable unreachable unreachable unreachable";

#[test]
fn healthy_cluster_shows_lag_links_and_rpo() {
    let mut observations = healthy().raft("r3", |raft| raft.last_log_index = 93);
    let lag = ReplicationLag { writes: 3, bytes: 1_234, age: Duration::from_millis(41) };
    observations.site_losses = vec![SiteLoss { site: "east".into(), lag }];
    let assessment = check(&observations, Health::Healthy, ALL_UP, "");
    assert_eq!(assessment.members[6].lag_entries, Some(7));
    assert_eq!(link_states(&assessment), [LinkState::Up; 3]);
    assert_eq!(assessment.links[0].round_trip_ms, Some(1.5));
    assert_eq!(assessment.rpo[0].description, "41 ms (3 writes, 1.2 kB)");
}

#[test]
fn stopped_member_is_not_a_failed_link() {
    let states = "leader follower unreachable follower follower learner learner";
    let assessment =
        check(&healthy().down("d1"), Health::Degraded, states, "systemctl status tripod");
    assert_eq!(link_states(&assessment), [LinkState::Up; 3]);
    assert_eq!(assessment.members[2].last_contact_ms, Some(12_000));
}

#[test]
fn restarted_member_is_not_a_failed_link() {
    let restarted = healthy().edit("d1", |report| report.has_just_started = true);
    check(&restarted, Health::Healthy, ALL_UP, "");
    let restarted = restarted.cut("p1 r1", "d1").cut("d1", "d2");
    let assessment = check(&restarted, Health::Degraded, ALL_UP, "journalctl -u tripod");
    let messages: Vec<_> = assessment.problems.iter().map(|it| it.message.as_str()).collect();
    assert_eq!(messages, ["Just started, and not yet in contact with all members: d1."]);
    assert_eq!(link_states(&assessment), [LinkState::Up; 3]);
}

#[test]
fn member_that_stopped_between_two_polls_is_not_a_failed_link() {
    for (age_ms, is_new, want) in
        [(600, false, false), (12_000, true, false), (12_000, false, true)]
    {
        let observations = healthy().cut("p1", "d1").hide("d1").edit(ALL, |report| {
            let peer = report.peers.iter_mut().find(|peer| peer.name == "d1").unwrap();
            peer.last_contact_ms = Some(if peer.is_reachable { 100 } else { age_ms });
            peer.had_just_started = is_new;
        });
        let problems = assess(&observations).problems;
        assert_eq!(problems.iter().any(|it| it.kind == ProblemKind::Link), want, "{problems:?}");
    }
}

#[test]
fn failed_link_is_not_a_stopped_member() {
    let cut = healthy().cut("p1 p2", "d1 d2").cut("d1 d2", "p1 p2").cut("p2", "r3");
    let assessment = check(&cut, Health::Degraded, ALL_UP, "tripod center status");
    assert_eq!(link_states(&assessment), [LinkState::Down, LinkState::Partial, LinkState::Up]);
}

#[test]
fn loss_of_primary_site_has_unknown_rpo() {
    let mut lost = healthy().down(PRIMARY).leaderless();
    lost.dir = Some("deploy".into());
    let states = format!("{PRIMARY_DOWN} leaderless leaderless leaderless");
    let command = "tripod center promote remote --dir deploy";
    let assessment = check(&lost, Health::Unavailable, &states, command);
    let rpo = &assessment.rpo[0];
    assert_eq!(rpo.writes, None);
    assert_eq!(rpo.description, "unknown; last contact 12 s ago, at 1970-01-01T00:59:48Z");
    assert!(assessment.next.unwrap().reason.contains("site writes are kept"));
    let reason = assess(&lost.down("r2 r3")).next.unwrap().reason;
    assert!(reason.contains("Even site writes may be lost"), "{reason}");
}

#[test]
fn does_not_suggest_promotion_while_the_primary_site_may_serve() {
    let states = "unknown unknown unknown unknown follower learner learner";
    let assessment =
        check(&healthy().hide(PRIMARY), Health::Degraded, states, "tripod center status");
    assert_eq!(assessment.leader.as_deref(), Some("p1"));
    let blind = healthy().down(PRIMARY).down(REMOTE);
    let states = ["unreachable"; 7].join(" ");
    let assessment = check(&blind, Health::Unavailable, &states, "systemctl status tripod");
    assert_eq!((assessment.epoch, assessment.rpo), (None, Vec::new()));
}

#[test]
fn only_an_undecided_promotion_is_abandoned() {
    let states = "leader follower follower follower fenced fenced fenced";
    let fenced = healthy().fence(REMOTE, 0);
    check(&fenced, Health::Degraded, states, "tripod center failback");
    let decision =
        crate::centers::protocol::Decision { epoch: 1, site: "west".into(), ..Default::default() };
    let decided = fenced.edit("r2", |report| report.decision = Some(decision.clone()));
    check(&decided, Health::Degraded, states, "tripod center promote west");
}

#[test]
fn promotion_that_cannot_finish_is_abandoned() {
    let next = |observations| {
        let next = assess(&observations).next.unwrap();
        next.command + if next.reason.contains("--accept-data-loss") { ", forced" } else { "" }
    };
    let interrupted = healthy()
        .edit(PRIMARY, |report| (report.phase, report.raft) = (Phase::Waiting, None))
        .fence(REMOTE, 0)
        .edit("r1 r3", |report| report.log = Some(tripod_raft::LogSummary::default()));
    let promote = "tripod center promote remote";
    assert_eq!(next(interrupted.clone()), promote);
    assert_eq!(next(interrupted.clone().down("r2")), promote, "r2 may have a decision");
    let stuck = interrupted.edit("r2", |report| report.has_data = false);
    assert_eq!(next(stuck.clone()), "tripod center start --without-remote");
    assert_eq!(next(stuck.clone().hide("r2")), promote, "r2 may have its data");
    let with_voters = |names: &str| {
        let reports = stuck.members.iter().filter(|member| names.contains(&member.name));
        let voters: Vec<_> = reports.map(|it| it.report.as_ref().unwrap().member_id).collect();
        stuck
            .clone()
            .edit("r1 r3", |report| report.log.as_mut().unwrap().voters.clone_from(&voters))
    };
    assert_eq!(next(with_voters("p1 d1 r1")), "tripod center start --without-remote");
    assert_eq!(next(with_voters("p1 d1 r1 r3")), format!("{promote}, forced"));
    assert_eq!(next(with_voters("p1 d1 r1 r3").down("p2")), promote, "p2 may know more");
    let wiped = with_voters("p1 p2 d1 d2 r1").edit("p1 p2", |report| report.has_data = false);
    assert_eq!(next(wiped), format!("{promote}, forced"));
    let forgotten = stuck.clone().edit("r1", |report| report.has_data = false);
    assert_eq!(next(forgotten.clone()), "tripod center start --without-remote");
    let warns = |it| assess(it).next.unwrap().reason.contains("may hold a promoted cluster");
    assert!(warns(&forgotten) && !warns(&stuck));
    assert_eq!(next(forgotten.clone().fence("p1", 0)), "tripod center start --without-remote");
    assert_eq!(next(forgotten.clone().fence("p1 d1", 0)), format!("{promote}, forced"));
    let wiped = forgotten.clone().edit("p1 d1", |report| report.has_data = false);
    assert_eq!(next(wiped), format!("{promote}, forced"));
    let started = forgotten.clone().edit(PRIMARY, |report| report.phase = Phase::Starting);
    assert_eq!(next(started), "tripod center status", "the primary site can elect a leader");
    let all_fenced = forgotten.fence(PRIMARY, 0);
    assert_eq!(next(all_fenced.clone()), format!("{promote}, forced"));
    assert_eq!(next(all_fenced.clone().edit("r3", |it| it.has_data = false)), "lsblk --fs");
    let restored = all_fenced.clone().edit("p1 p2 d1 d2 r1 r2", |it| it.restored_us = Some(1));
    let restored = restored.edit("r3", |it| (it.restored_us, it.cluster_id) = (Some(0), 9));
    assert_eq!(
        next(restored.clone()),
        "systemctl stop tripod",
        "r3 has data from before a restore"
    );
    assert!(
        assess(&restored).next.unwrap().reason.contains("r3 is from before a restore: move it")
    );
    let emptied = restored.edit("r3", |it| (it.has_data, it.cluster_id) = (false, 0));
    assert_eq!(next(emptied), "lsblk --fs", "the advice goes on once r3 is empty");
    assert_eq!(next(all_fenced.hide("r2")), promote, "r2 may have its data");
    assert!(assess(&stuck.clone().down("p2")).next.unwrap().reason.contains("start those of p2"));
    let decision = crate::centers::protocol::Decision { epoch: 1, ..Default::default() };
    let decided = stuck.edit("r1", |report| report.decision = Some(decision.clone()));
    assert_eq!(next(decided.clone()), format!("{promote}, forced"));
    assert_eq!(next(decided.down("r2")), promote, "r2 may have its data");
}

#[test]
fn fenced_member_reports_why_it_cannot_read_its_data() {
    let fenced = healthy().fence(REMOTE, 0).edit("r2", |it| it.error = Some("I/O error".into()));
    let problems = assess(&fenced).problems;
    let expected = "Fenced, and unable to read the data: r2 (I/O error).";
    assert!(problems.iter().any(|problem| problem.message == expected), "{problems:?}");
}

#[test]
fn damaged_member_does_not_keep_site_writes() {
    let lost = healthy().down("p1 p2 d1 d2 r1").leaderless();
    let reason = |observations| assess(&observations).next.unwrap().reason;
    let unknown = lost.clone().raft(REMOTE, |raft| raft.ack_set.clear());
    assert!(reason(unknown).contains("2 of the 3 required"), "no ack set is known");
    assert!(reason(lost.clone()).contains("site writes are kept"));
    let damaged = lost.edit("r2", |report| {
        (report.phase, report.raft, report.error) = (Phase::Starting, None, Some("corrupt".into()));
    });
    assert!(reason(damaged).contains("site writes may be lost"));
}

#[test]
fn removed_learner_needs_a_failback() {
    let removed = Observations { learners: Some(vec!["r2".into(), "r3".into()]), ..healthy() }
        .raft(ALL, |raft| raft.members.retain(|member| member.name != "r3"))
        .edit("r3", |report| {
            (report.phase, report.raft, report.member_id) = (Phase::Starting, None, 0)
        });
    assert_eq!(assess(&removed).next.unwrap().command, "tripod center failback");
}

#[test]
fn follows_promotion_and_failback() {
    let (promote, failback) = ("tripod center promote remote", "tripod center failback");
    let interrupted = healthy().down(PRIMARY).fence(REMOTE, 0);
    let states = format!("{PRIMARY_DOWN} fenced fenced fenced");
    let assessment = check(&interrupted, Health::Unavailable, &states, promote);
    assert!(assessment.next.unwrap().reason.contains("resume"));

    let states = format!("{PRIMARY_DOWN} leader follower follower");
    let assessment = check(&healthy().down(PRIMARY).promote(), Health::Degraded, &states, failback);
    assert_eq!((assessment.epoch, assessment.promoted_site.as_deref()), (Some(1), Some("west")));

    let skipped = healthy().down(PRIMARY).promote().fence("r3", 1).edit("r3", |it| it.epoch = 0);
    check(&skipped, Health::Degraded, &format!("{PRIMARY_DOWN} leader follower fenced"), promote);

    let returned = healthy().promote().fence(PRIMARY, 1);
    check(
        &returned,
        Health::Degraded,
        "fenced fenced fenced fenced leader follower follower",
        failback,
    );
    let states = "fenced fenced fenced fenced unreachable unreachable unreachable";
    let assessment =
        check(&returned.down(REMOTE), Health::Unavailable, states, "tripod center status");
    assert_eq!(assessment.epoch, Some(1));
}

#[test]
fn old_epoch_with_a_leader_is_split_brain() {
    let split = healthy().promote().cut(PRIMARY, REMOTE).cut(REMOTE, PRIMARY);
    let states = "stale-epoch stale-epoch stale-epoch stale-epoch leader follower follower";
    let assessment = check(&split, Health::SplitBrain, states, "systemctl stop tripod");
    assert_eq!(assessment.leader.as_deref(), Some("r1"), "the larger group is the stale one");
    let refusing = split.edit(PRIMARY, |report| report.refuses_writes = true);
    check(&refusing, Health::Degraded, states, "tripod center failback");
}

#[test]
fn cold_start_without_remote_site_suggests_the_override() {
    let wait = |report: &mut MemberReport| (report.phase, report.raft) = (Phase::Waiting, None);
    let cold = healthy().edit(PRIMARY, wait).leaderless().down("r2 r3");
    let states = "waiting waiting waiting waiting leaderless unreachable unreachable";
    check(&cold, Health::Unavailable, states, "tripod center start --without-remote");
}

#[test]
fn member_that_missed_a_restore_is_emptied_before_a_promotion() {
    let lost = healthy().edit(REMOTE, |it| it.restored_us = Some(1)).down(PRIMARY).leaderless();
    let command = |it: &Observations| assess(it).next.unwrap().command;
    assert_eq!(command(&lost), "tripod center promote remote");
    let missed = lost.edit("r3", |it| (it.restored_us, it.cluster_id) = (Some(0), 9));
    assert_eq!(command(&missed), "systemctl stop tripod");
    assert!(assess(&missed).next.unwrap().reason.starts_with("Stop r3"));
}

#[test]
fn restore_of_a_minority_is_questioned_while_the_others_serve() {
    let restored = healthy().edit(ALL, |it| it.restored_us = Some(0)).edit("r1 r2", |it| {
        (it.restored_us, it.cluster_id) = (Some(1), 9);
    });
    let Assessment { summary, next, .. } = assess(&restored.raft("r1 r2", |it| it.leader = None));
    assert!(summary.starts_with("Only members from before a restore have a leader"), "{summary}");
    let reason = next.unwrap().reason;
    assert!(reason.starts_with("If the restore of r1, r2 was a mistake"), "{reason}");
}

#[test]
fn slow_disk_explains_failed_polls_only_briefly() {
    let blames_link = |it| assess(it).problems.iter().any(|it| it.kind == ProblemKind::Link);
    let cut = healthy().cut("p1", "p2").cut("p2", "d1");
    let slow = cut.clone().raft("p1", |raft| raft.slow_disks = vec![2]);
    let lasting = slow.clone().edit("p1", |it| it.peers[0].last_contact_ms = Some(15_000));
    assert_eq!([&cut, &slow, &lasting].map(blames_link), [true, false, true]);
}

#[test]
fn detects_foreign_members() {
    let states = "leader follower follower follower foreign learner learner";
    let forced = healthy().raft("r1", |raft| {
        raft.members.retain(|member| member.id == 5);
        (raft.leader, raft.term) = (Some(5), 9);
    });
    let restored =
        forced.clone().edit("r1", |report| (report.cluster_id, report.member_id) = (99, 5));
    let misplaced =
        healthy().edit("r1", |report| (report.cluster, report.epoch) = ("other".into(), 3));
    let renumbered = healthy().edit("r1", |report| report.cluster_id = 99);
    for (observations, health) in [
        (forced, Health::SplitBrain),
        (restored, Health::SplitBrain),
        (renumbered, Health::SplitBrain),
        (misplaced, Health::Degraded),
    ] {
        let assessment = check(&observations, health, states, "systemctl stop tripod");
        assert_eq!(assessment.epoch, Some(0));
    }
}

#[test]
fn deposed_leader_is_not_the_leader() {
    let elected =
        healthy().raft("d1 d2 r1 r2 r3 p2", |raft| (raft.leader, raft.term) = (Some(3), 3));
    let states = "leaderless follower leader follower follower learner learner";
    check(&elected, Health::Degraded, states, "journalctl -u tripod");
}

#[test]
fn alarms_degrade_the_cluster() {
    for (alarm, command) in [
        ("NOSPACE", "tripod ctl alarm disarm"),
        ("CORRUPT", "tripod ctl endpoint hashkv --cluster"),
        ("REMOTE", "tripod center status"),
        ("BACKUP", "journalctl -u tripod --grep backup"),
    ] {
        let raised = healthy().raft("p1", |raft| raft.alarms = vec![alarm.into()]);
        assert_eq!(check(&raised, Health::Degraded, ALL_UP, command).alarms, [alarm]);
    }
}

#[test]
fn names_the_member_whose_data_differs() {
    let hashes = (1..=7).map(|id| (id, u32::from(id == 3))).collect();
    let sized = || healthy().raft(ALL, |raft| raft.store_bytes = Some(1));
    let lacks_a_write = sized().raft("d1", |raft| raft.revision -= 1);
    for observations in [Observations { hashes, ..healthy() }, lacks_a_write] {
        let command = "tripod ctl endpoint hashkv --cluster";
        let problems = check(&observations, Health::Degraded, ALL_UP, command).problems;
        assert_eq!(problems[0].message, "The data differs from that of other members: d1.");
    }
    let hashes = (1..=7).map(|id| (id, u32::from(id == 1))).collect();
    let leader = Observations { hashes, ..sized().raft("p1", |raft| raft.revision += 1) };
    let problems = assess(&leader).problems;
    assert_eq!(problems[0].message, "The data differs from that of other members: p1.");
    let behind = sized().raft("d1", |raft| (raft.applied_index, raft.revision) = (99, -1));
    check(&behind, Health::Healthy, ALL_UP, "");
}

#[test]
fn history_is_confirmed_by_an_entry_of_the_leader_or_by_a_hash() {
    let with_term = |term| {
        let all = healthy().raft(ALL, |raft| (raft.term, raft.applied_term) = (2, Some(2)));
        all.raft("d1", move |raft| raft.applied_term = term)
    };
    let problems = assess(&with_term(Some(1))).problems;
    assert_eq!(problems[0].message, "No entry of the current leader is applied yet: d1.");
    let hashed = Observations { hashes: (1..=7).map(|id| (id, 0)).collect(), ..with_term(Some(1)) };
    for observations in [with_term(Some(2)), with_term(None), hashed] {
        check(&observations, Health::Healthy, ALL_UP, "");
    }
}

#[test]
fn names_links_whose_connections_keep_breaking() {
    let problems = assess(&healthy().raft("p1", |raft| raft.unstable_links = vec![3])).problems;
    assert_eq!(problems[0].message, "Requests to the peer port fail: from p1 to d1.");
}

#[test]
fn names_slow_and_lagging_members_and_a_changed_layout() {
    let layout = |learners: &[&str]| Observations {
        learners: Some(learners.iter().map(|name| (*name).to_owned()).collect()),
        ..healthy()
    };
    let settings =
        |level| tripod_common::durability::settings(level, crate::WhenSiteLost::Fail, "");
    let outdated = Observations {
        durability: Expected { settings: settings(crate::Durability::Site), ..Expected::default() },
        ..healthy()
    }
    .edit("p2", |report| report.durability_settings = settings(crate::Durability::Quorum));
    // The other members report no timeout.
    let timeout = |ms| {
        Observations { election_timeout_ms: Some(1_000), ..healthy() }
            .edit("p2", |report| report.election_timeout_ms = Some(ms))
    };
    check(&timeout(1_000), Health::Healthy, ALL_UP, "");
    check(&layout(&["r2", "r3"]), Health::Healthy, ALL_UP, "");
    for (observations, command, detail) in [
        (healthy().raft("p1", |raft| raft.slow_disks = vec![2]), "iostat -x 1", ": p2."),
        (
            healthy().edit("p2", |it| it.name.clear()),
            "systemctl restart tripod",
            "cannot fence it.",
        ),
        (
            healthy().raft("p1", |raft| raft.slow_links = vec![2]),
            "tripod center status",
            "election: p2.",
        ),
        (
            healthy().raft("p1", |raft| (raft.lagging, raft.slow_links) = (vec![5], vec![5])),
            "tripod center status",
            "behind the leader: r1.",
        ),
        (
            healthy().edit("p2", |it| it.free_disk_bytes = Some(255 << 20)),
            "df -h",
            "p2 (255 MiB free).",
        ),
        (healthy().raft("p2", |raft| raft.slow_disks = vec![2]), "iostat -x 1", ": p2."),
        (
            healthy().raft("r2", |raft| raft.unreachable_peers = vec!["r3".into()]),
            "tripod center status",
            ": from r2 to r3.",
        ),
        (outdated, "systemctl restart tripod", ": p2 has 'default-durability: quorum'."),
        (
            timeout(500),
            "systemctl restart tripod",
            ": p2 has 'election-timeout: 500' instead of 1000.",
        ),
        (layout(&["r1", "r3"]), "tripod center failback", ": r1 votes, r2 does not vote."),
    ] {
        let problems = check(&observations, Health::Degraded, ALL_UP, command).problems;
        assert!(problems[0].message.ends_with(detail), "{problems:?}");
    }
}

const ALL: &str = "p1 p2 d1 d2 r1 r2 r3";

#[test]
fn failed_disk_comes_before_a_failback_and_explains_failed_probes() {
    let fail = |it: &mut MemberReport| {
        (it.disk_error, it.free_disk_bytes) = (Some("no space left".into()), Some(0));
    };
    let probed = healthy().raft("p1", |raft| raft.unreachable_peers = vec!["p2".into()]);
    let problems = assess(&probed.edit("p2", fail)).problems;
    let message = "The disk cannot be written: p2 (no space left).".to_owned();
    assert_eq!(problems, [Problem { kind: ProblemKind::DiskFailure, message }]);
    let returned = healthy().promote().fence(PRIMARY, 1).edit("p2", fail);
    assert_eq!(assess(&returned).next.unwrap().command, "df -h; journalctl -k");
}

#[test]
fn leader_that_cannot_commit_is_not_said_to_accept_writes() {
    let stalled = healthy().raft("p1", |raft| raft.is_stalled = true);
    let assessment = check(&stalled, Health::Degraded, ALL_UP, "tripod center status");
    assert!(assessment.summary.ends_with("writes do not reach a quorum."));
}

#[test]
fn remote_members_outside_the_ack_set_are_a_problem() {
    let problems =
        |ids: &[u64]| assess(&healthy().raft(ALL, |raft| raft.ack_set = ids.to_vec())).problems;
    assert_eq!(problems(&[5])[0].message, "Not yet confirming site writes: r2, r3.");
    assert_eq!(problems(&[])[0].message, "Not yet confirming site writes: r1, r2, r3.");
    assert_eq!(problems(&[5, 6, 7]), []);
}

/// A cluster at version 2 that runs a build which does not report itself, seen from a newer one.
fn before_upgrade() -> Observations {
    let build = Some(Build { version: "0.10.0".into(), format_version: 3 });
    Observations { build, format_version: Some(2), ..healthy() }
        .edit(ALL, |report| report.format_version_max = 2)
        .raft(ALL, |raft| raft.cluster_version = 2)
}

fn install(observations: Observations, names: &str, version: &str) -> Observations {
    let build = Build { version: version.into(), format_version: 3 };
    observations.edit(names, |report| report.build = Some(build.clone()))
}

#[test]
fn upgrade_takes_learners_then_followers_then_the_leader() {
    let (mut observations, mut order) = (before_upgrade(), Vec::new());
    while let Some(next) = assess(&observations).upgrade.next {
        observations = install(observations, &next, "0.10.0");
        order.push(next);
    }
    assert_eq!(order.join(" "), "r2 r3 r1 p2 d1 d2 p1");
    let held = assess(&observations).upgrade;
    assert!(held.is_complete && held.summary.contains("holds version 2"), "{held:?}");
    assert!(!assess(&observations.clone().down("r3")).upgrade.is_complete);
    observations.format_version = Some(3);
    assert_eq!(assess(&observations).upgrade.outdated, order, "the manifest ends the hold");
}

#[test]
fn builds_are_ordered_by_version() {
    for (version, is_outdated) in [("0.9.0", true), ("0.10.0-rc.1", true), ("0.10.0", false)] {
        let upgrade = assess(&install(before_upgrade(), ALL, version)).upgrade;
        assert_eq!(upgrade.is_complete, !is_outdated, "{version}");
    }
    let mixed = install(install(before_upgrade(), ALL, "0.10.0+git2"), "d1", "0.10.0+git1");
    assert_eq!(assess(&mixed).upgrade.outdated, ["d1"]);
}

#[test]
fn restarts_wait_for_catch_up_quorum_and_site_durability() {
    let keep = |ids: &'static [u64]| {
        before_upgrade().raft(ALL, |raft| {
            raft.members.retain(|member| ids.contains(&member.id));
            raft.ack_set.retain(|id| ids.contains(id));
        })
    };
    let lagging = before_upgrade().raft("p1 p2 d1 d2 r1 r3", |raft| {
        (raft.applied_index, raft.last_log_index) = (5_000, 5_000);
    });
    let starting = before_upgrade().edit("r2", |report| report.phase = Phase::Starting);
    let hang = |report: &mut MemberReport| report.disk_error = Some("stalled".into());
    let block = |raft: &mut RaftReport| raft.unreachable_peers = vec!["r1".into()];
    for (observations, name, reason) in [
        (before_upgrade(), "p1", ""),
        (before_upgrade().down("r2"), "r2", ""),
        (before_upgrade().down("r2").edit("r1", hang), "r2", ""),
        (before_upgrade().down("r2"), "d1", "r2 must be up and caught up first"),
        (lagging, "r3", "r2 must be up"),
        (starting, "r3", "r2 must be up"),
        (before_upgrade().down("d1 d2").hide("p2"), "p2", "2 of 5 voters"),
        (before_upgrade().down("r2").hide("r3"), "r3", "site-durable"),
        (before_upgrade().leaderless(), "d1", "no leader"),
        (keep(&[1, 2]), "p2", "1 of 2 voters"),
        (keep(&[1, 2, 5]), "r1", "site-durable"),
        (keep(&[1, 2, 5]), "p2", ""),
        (keep(&[1, 2, 5]).edit("p2", hang), "p1", "disk or link of p2"),
        (keep(&[1, 2, 5]).edit("p2", hang), "p2", ""),
        (keep(&[1, 2, 5]).raft("p1", |it| it.slow_links = vec![2]), "p1", "disk or link of p2"),
        (keep(&[1, 2, 5]).raft("p2", block), "p1", "link from p2 to r1"),
        (keep(&[1, 2, 5]).cut("r1", "p2"), "p1", "link from r1 to p2"),
        (keep(&[1, 2, 5]).cut("r1", "p2").edit("p2", |it| it.has_just_started = true), "p1", ""),
        (keep(&[1, 2, 5]).raft("p1", |it| it.lagging = vec![2]), "p1", "disk or link of p2"),
        (before_upgrade().raft("p1", block), "r3", "link from p1 to r1"),
        (keep(&[1, 2, 5]).raft("p2", block), "p2", ""),
        (before_upgrade().edit("r2", hang), "r3", "disk or link of r2"),
        (before_upgrade().edit("d1", hang).raft("p2", block), "r3", ""),
        (before_upgrade().fence(REMOTE, 0), "p2", "promotion"),
    ] {
        let upgrade = assess(&observations).upgrade;
        let found = upgrade.unsafe_to_restart.get(name).map_or("", String::as_str);
        assert!(found.contains(reason) && found.is_empty() == reason.is_empty(), "{name}: {found}");
    }
    let only_remote_left = install(keep(&[1, 2, 5]), "p2 d1 d2 r2 r3", "0.10.0");
    assert_eq!(assess(&only_remote_left).upgrade.next, None, "the leader still goes last");
}

#[test]
fn single_site_does_not_wait_for_a_remote_one() {
    let mut starting = healthy().edit("p2", |it| (it.phase, it.raft) = (Phase::Waiting, None));
    starting.members.truncate(4);
    assert_eq!(assess(&starting).members[1].state, MemberState::Starting);
}

#[test]
fn wiped_majority_is_not_blamed_on_the_network() {
    let wipe = |report: &mut MemberReport| {
        (report.phase, report.raft, report.has_data) = (Phase::Starting, None, false);
        (report.cluster_id, report.member_id, report.join_error) = (0, 0, Some("refused".into()));
    };
    for (names, advice) in [("p1, p2, d1", "disks of p1, p2, d1"), ("p1, p2, r2", "the network")] {
        let Assessment { problems, next, .. } = assess(&healthy().leaderless().edit(names, wipe));
        assert_eq!(problems[1].message, format!("Without data, and unable to join: {names}."));
        assert!(next.unwrap().reason.contains(advice), "{names}");
    }
}

#[test]
fn slow_disk_is_not_also_blamed_on_the_link() {
    let slow = healthy().raft("p1", |raft| (raft.slow_disks, raft.slow_links) = (vec![2], vec![2]));
    let kinds: Vec<_> = assess(&slow).problems.iter().map(|problem| problem.kind).collect();
    assert_eq!(kinds, [ProblemKind::SlowDisk]);
}

#[test]
fn stuck_controllers_are_reported_with_their_member() {
    let stuck = assess(&healthy().edit("p1", |it| it.controller_failure = Some("stuck".into())));
    let message = "The Kubernetes controllers fail: p1 (stuck).".to_owned();
    assert_eq!(stuck.problems, [Problem { kind: ProblemKind::Controllers, message }]);
    assert_eq!((stuck.health, stuck.next.is_some()), (Health::Degraded, true));
}

#[test]
fn store_close_to_its_quota_is_reported() {
    let filled = |bytes| {
        assess(&healthy().raft("p1", |it| (it.store_bytes, it.quota_bytes) = (Some(bytes), 200)))
    };
    assert_eq!(filled(169).health, Health::Healthy);
    assert_eq!(filled(186).problems[0].message, "The store has filled 93 % of its quota.");
    let near =
        assess(&healthy().edit("d1", |it| it.near_limits = vec![("lease_count".into(), 90)]));
    assert_eq!(near.problems[0].message, "A limit is nearly reached: d1 (lease_count at 90 %).");
}
