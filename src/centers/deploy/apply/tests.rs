//! The order of steps, and the refusals. The simulator runs plans under faults.

use std::collections::BTreeMap;

use super::*;
use crate::centers::{
    deploy::manifest::tests::EXAMPLE,
    protocol::{Grant, PeerContact, TiebreakerReport},
};

const THREE: &str = include_str!("../../../../examples/three-center/one-center.yaml");
const SETTING: &str = "settings: {log-level: warn}\n";

fn without(text: &str, names: &[&str]) -> String {
    let lines =
        text.lines().filter(|line| names.iter().all(|it| !line.contains(&format!("{it},"))));
    lines.flat_map(|line| [line, "\n"]).collect()
}

/// Returns the machines of a healthy cluster, whose first member leads.
fn running(text: &str) -> Vec<Machine> {
    let manifest = Manifest::parse(text).unwrap();
    let entries = (1..).zip(manifest.members()).map(|(id, (_, member))| MembershipEntry {
        id,
        name: member.name.clone(),
        is_learner: member.learner,
        peer_urls: vec![rendered::url(&manifest, member, rendered::PEER_PORT)],
    });
    let raft = RaftReport {
        store_bytes: Some(5_000_000),
        quota_bytes: 2 << 30,
        leader: Some(1),
        members: entries.collect(),
        ..RaftReport::default()
    };
    let members = rendered::center_members(&manifest).into_iter().zip(manifest.members());
    let machines = (1..).zip(members).map(|(member_id, (listed, (center, member)))| {
        let config = Some(rendered::config(&manifest, center, member, ClusterState::Existing));
        let state = MachineState { config, has_data: true, is_running: true, ..Default::default() };
        let (phase, raft) = (Phase::Serving, Some(raft.clone()));
        let report = MemberReport { phase, member_id, has_data: true, raft, ..Default::default() };
        Machine { report: Some(report), ..Machine::new(listed, Ok(state)) }
    });
    machines.collect()
}

/// Returns the plan for `text` without its reloads, and what blocks it; or the refusals.
fn plan(mut former: Vec<Machine>, text: &str) -> String {
    let manifest = Manifest::parse(text).unwrap();
    let machines = rendered::center_members(&manifest).into_iter().map(|member| {
        match former.iter().position(|it| it.host() == member.client_url.host()) {
            Some(index) => Machine { member, ..former.remove(index) },
            None => Machine::new(member, Ok(MachineState::default())),
        }
    });
    let observed =
        Observed { manifest: &manifest, layout: &manifest, machines: machines.collect(), former };
    let steps = match observed.plan() {
        Ok(steps) => steps,
        Err(refusals) => return refusals.join("; "),
    };
    let shown = steps.iter().filter(|step| step.kind != StepKind::Reload);
    let shown =
        shown.map(|it| format!("{:?} {}{}", it.kind, it.member, it.downtime.map_or("", |_| "!")));
    shown
        .chain(steps.first().and_then(|step| observed.blocker(step)))
        .collect::<Vec<_>>()
        .join(", ")
}

#[test]
fn takes_only_the_necessary_steps_in_a_safe_order() {
    let one = without(THREE, &["m2", "m3"]);
    assert_eq!(plan(Vec::new(), THREE), "Bootstrap m1, Bootstrap m2, Bootstrap m3, Elect ");
    for (old, new, want) in [
        (THREE, THREE.to_owned(), ""),
        (&one, THREE.to_owned(), "Start m2, Start m3, Add m2, Promote m2, Add m3, Promote m3"),
        (THREE, THREE.to_owned() + SETTING, "Restart m2, Restart m3, Restart m1"),
        (&one, one.clone() + SETTING, "Restart m1!"),
        (
            THREE,
            THREE.replace("1.3", "1.9"),
            "Remove m3, Uninstall m3, Start m3, Add m3, Promote m3",
        ),
        (THREE, THREE.replace('3', "9"), "Start m9, Add m9, Promote m9, Remove m3, Uninstall m3"),
        (
            EXAMPLE,
            EXAMPLE.replace("3.2, learner: true", "3.2").replace("3.1", "3.1, learner: true"),
            "Promote r2, Demote r1",
        ),
    ] {
        assert_eq!(plan(running(old), &new), want, "{new}");
    }
    for policy in ["fail", "fall-back"] {
        let thin =
            without(EXAMPLE, &["r3"]) + &format!("durability: site\nwhen-site-lost: {policy}\n");
        let plan = plan(running(&thin), &(thin.clone() + SETTING));
        assert!(plan.starts_with("Restart r2!, Restart r1!, Restart p2,"), "{plan}");
    }
}

#[test]
fn no_member_is_taken_away_while_another_is_behind() {
    let mut machines = running(THREE);
    machines[2].report = None;
    assert_eq!(plan(machines.clone(), &without(THREE, &["m3"])), "Remove m3, Uninstall m3");
    machines[1].state.as_mut().unwrap().needs_restart = vec!["the binary".into()];
    assert_eq!(plan(machines.clone(), THREE), "Restart m2, m3 has not caught up");
    // The leader has a quorum, so one of the two only looks down.
    machines[1].report = None;
    assert!(plan(machines, THREE).ends_with("which is no quorum"));
}

#[test]
fn no_member_is_taken_away_if_the_quorum_would_need_a_failed_disk() {
    let mut machines = running(THREE);
    let report = machines[2].report.as_mut().unwrap();
    (report.name, report.disk_error) = ("m3".into(), Some("stalled".into()));
    assert_eq!(plan(machines.clone(), &without(THREE, &["m3"])), "Remove m3, Uninstall m3");
    assert!(plan(machines, &(THREE.to_owned() + SETTING)).ends_with("disk or link of m3"));
}

#[test]
fn member_that_has_missed_an_election_does_not_count_as_failed() {
    let more = [4, 5].map(|n| format!("      - {{ name: m{n}, address: 10.81.1.{n} }}\n"));
    let five = THREE.to_owned() + &more.concat();
    let mut machines = running(&five);
    machines[4].report = None;
    machines[1].state.as_mut().unwrap().needs_restart = vec!["the binary".into()];
    machines[1].report.as_mut().unwrap().raft.as_mut().unwrap().leader = Some(3);
    assert_eq!(plan(machines.clone(), &five), "Restart m2");
    for (at, name, other) in [(0, "m1", "m2"), (1, "m2", "m1")] {
        let peer = PeerContact { name: other.into(), is_reachable: true, ..Default::default() };
        let report = machines[at].report.as_mut().unwrap();
        (report.name, report.peers) = (name.into(), vec![peer]);
    }
    assert_eq!(plan(machines, &five), "Restart m2, m5 has not caught up");
}

#[test]
fn poll_of_a_former_address_blocks_nothing() {
    let mut machines = running(THREE);
    let failed = PeerContact { name: "m2".into(), ..Default::default() };
    machines[0].report.as_mut().unwrap().peers = vec![failed];
    machines[1].report.as_mut().unwrap().name = "m2".into();
    assert_eq!(plan(machines, &without(THREE, &["m3"])), "Remove m3, Uninstall m3");
}

#[test]
fn finds_former_members_that_only_the_membership_names() {
    let manifest = Manifest::parse(&without(THREE, &["m1"])).unwrap();
    let unlisted = |machines: &[Machine]| {
        let (machines, former) = (machines.to_vec(), Vec::new());
        let observed = Observed { manifest: &manifest, layout: &manifest, machines, former };
        let members = observed.unlisted().into_iter();
        members.map(|it| format!("{} {}", it.name, it.client_url)).collect::<Vec<_>>()
    };
    let machines = running(THREE);
    assert_eq!(unlisted(&machines), [""; 0]);
    assert_eq!(unlisted(&machines[..2]), ["m3 https://10.81.1.3:2379"]);
    assert!(unlisted(&machines[1..]).contains(&"m1 https://10.81.1.1:2379".to_owned()));
}

#[test]
fn late_founder_keeps_its_id() {
    let plan = |phase, has_lost_data| {
        let mut machines = running(THREE);
        for report in machines.iter_mut().filter_map(|machine| machine.report.as_mut()) {
            report.raft.as_mut().unwrap().members[2].name.clear();
        }
        let join_error = Some("why".to_owned());
        machines[2].state.as_mut().unwrap().has_data = false;
        machines[2].report =
            Some(MemberReport { phase, has_lost_data, join_error, ..Default::default() });
        plan(machines, THREE)
    };
    assert_eq!(plan(Phase::Waiting, false), "Add m3, Promote m3, m3 is joining: why");
    assert_eq!(plan(Phase::Waiting, true), "Add m3, Promote m3");
    assert_eq!(plan(Phase::Starting, false), "Add m3, Promote m3");
}

#[test]
fn election_says_how_to_start_without_the_remote_site() {
    let plan = |phase| {
        let mut machines = running(EXAMPLE);
        for report in machines.iter_mut().filter_map(|machine| machine.report.as_mut()) {
            report.raft = None;
        }
        machines[0].report.as_mut().unwrap().phase = phase;
        plan(machines, EXAMPLE)
    };
    assert!(plan(Phase::Waiting).contains("run 'tripod center start --without-remote'"));
    assert!(plan(Phase::Starting).starts_with("Elect , none of these leads: p1, p2, "));
}

#[test]
fn never_bootstraps_a_second_cluster() {
    let (mut wiped, mut lost) = (running(THREE), running(THREE));
    for machine in &mut wiped {
        (machine.report, machine.state.as_mut().unwrap().has_data) = (None, false);
    }
    assert!(plan(wiped, THREE).contains("has run before"));
    for machine in &mut lost {
        *machine = Machine::new(machine.member.clone(), Err("no route".into()));
    }
    assert!(plan(lost, &THREE.replace("81.1", "81.7")).contains("has run before"));
    let mut stopped = running(&without(THREE, &["m2", "m3"]));
    stopped[0].report = None;
    assert_eq!(plan(stopped, THREE), "Start m2, Start m3, Elect ");
}

#[test]
fn refuses_what_would_harm_the_cluster() {
    let one = without(THREE, &["m2", "m3"]);
    let two_sites = one
        .replace("    members:", "    site: east\n    role: production\n    members:")
        + "  - { name: far, site: west, role: remote-recovery, members: [{ name: r1, address: 10.81.3.1 }] }\n"
        + "round-trip-ms: { within-center: 0.2, within-site: 1, between-sites: 30 }\n";
    let swapped = EXAMPLE
        .replace("remote-recovery", "PRODUCTION")
        .replace("local-recovery", "remote-recovery")
        .replace("role: production", "role: remote-recovery");
    for (old, new, want) in [
        (THREE, THREE.replace("m2", "m7"), "it holds member \"m2\""),
        (THREE, THREE.replace("shop", "bank"), "of cluster \"shop\""),
        (THREE, THREE.to_owned() + "tls: false", "'tls' cannot be changed"),
        (&one, one.replace("81.1", "81.7"), "m1 is the only voter"),
        (THREE, THREE.to_owned() + "quota-backend-bytes: 2MiB", "would stop all writes"),
        (EXAMPLE, swapped, "switchover"),
        (&one, two_sites, "main is the primary site; keep that name"),
    ] {
        let refusal = plan(running(old), &new);
        assert!(refusal.contains(want), "{refusal}");
    }
}

#[test]
fn finds_each_fault_of_a_machine() {
    let manifest = Manifest::parse(&format!("{THREE}kubernetes: true")).unwrap();
    let files = BTreeMap::from([(rendered::CA_FILE, b"-----B-----ours-----E-----".to_vec())]);
    let expected = Expected {
        manifest: &manifest,
        name: "m1",
        address: "10.81.1.1",
        files: &files,
        binary_digest: "ab",
        architecture: "x86_64",
        time_s: 1_000,
    };
    let faults = |change: &str| {
        let fit = "MainPID 0\ntime 990\narchitecture x86_64\naddresses 10.0.0.1 10.81.1.1 \n\
                   free  2000000\nlistening 0016\nprograms containerd runc nft\n";
        Facts::parse(&format!("{fit}{change}")).faults(&expected).unwrap()
    };
    assert_eq!(faults(""), [""; 0]);
    for (change, want) in [
        ("time 1061", "61 s off"),
        ("architecture aarch64", "x86_64"),
        ("addresses 10.81.1.11", "does not have this address"),
        ("free 2048", "only 2 MiB"),
        ("listening 0016 192B", "port 6443"),
        ("programs runc nft", "containerd"),
        ("packaged cd", "Debian package"),
        ("ca LS0tLS1CLS0tLS1vdGhlci0tLS0tRS0tLS0t", "another CA"),
    ] {
        assert!(matches!(&faults(change)[..], [fault] if fault.contains(want)), "{change}");
    }
}

#[test]
fn remote_majority_is_needed_only_if_the_leader_cannot_go_on_without_it() {
    let has_downtime = |text: &str, tiebreaker: Option<Option<Grant>>| {
        let mut machines = running(text);
        let leader = machines[0].report.as_mut().unwrap();
        leader.raft.as_mut().unwrap().cluster_version = tripod_storage::version::FORMAT_VERSION_MAX;
        leader.tiebreaker = tiebreaker.map(|grant| TiebreakerReport { grant, error: None });
        let plan = plan(machines, &(text.to_owned() + SETTING));
        assert!(plan.starts_with("Restart "), "{plan}");
        plan.contains('!')
    };
    let thin = without(EXAMPLE, &["r3"]);
    assert!(!has_downtime(&thin, None) && !has_downtime(&thin, Some(Some(Grant::InSync))));
    assert!(has_downtime(&thin, Some(None)) && has_downtime(&(thin + "durability: site\n"), None));
    let spread = include_str!("../../../../examples/three-center/three-sites.yaml");
    assert!(!has_downtime(&(without(spread, &["p2", "r2"]) + "durability: site\n"), None));
}

#[test]
fn explains_the_new_default_durability_once() {
    let change = |old: &str, new: &str| {
        let installed = running(&format!("{EXAMPLE}{old}")).remove(0).installed.unwrap();
        installed.durability_change(&Manifest::parse(&format!("{EXAMPLE}{new}")).unwrap())
    };
    let text = change("durability: quorum", "").unwrap();
    assert!(text.contains("about 30 ms") && text.contains("set 'durability: quorum'"), "{text}");
    assert_eq!([change("", ""), change("durability: quorum", "durability: quorum")], [None, None]);
}

#[test]
fn tiebreaker_restarts_only_for_its_own_changes() {
    let parse = |text: &str| Manifest::parse(&format!("{text}tiebreaker: {{address: 10.81.4.1}}"));
    let (old, new) = (parse(EXAMPLE).unwrap(), without(EXAMPLE, &["r3"]) + SETTING);
    let (new, member) = (parse(&new).unwrap(), rendered::tiebreaker_member(&old).unwrap());
    let config = Some(rendered::tiebreaker_config(&old, old.tiebreaker_machine().unwrap()));
    let state = MachineState { config, has_data: true, is_running: true, ..Default::default() };
    let plan = |state, is_in_use| {
        let plan = TiebreakerPlan::new(&new, &Machine::new(member.clone(), state), is_in_use);
        plan.map(|plan| plan.update.map(|(step, ..)| step.kind))
    };
    assert_eq!(plan(Ok(state.clone()), true), Ok(None));
    let renewed = MachineState { outdated: vec!["member.pem".into()], ..state.clone() };
    assert_eq!(plan(Ok(renewed), true), Ok(Some(StepKind::Reload)));
    assert_eq!(plan(Ok(MachineState::default()), false), Ok(Some(StepKind::Start)));
    assert_eq!(plan(Err("no route".into()), true), Ok(None));
    assert!(plan(Err("no route".into()), false).is_err());
    let of_member = running(EXAMPLE).remove(0).state;
    assert!(plan(of_member.clone(), true).unwrap_err().contains("holds another member"));
    let mut plan = TiebreakerPlan::default();
    for state in [Ok(state), of_member, Err("no route".into())] {
        plan.retire(&new, Machine::new(member.clone(), state));
    }
    assert_eq!((plan.removals.len(), plan.warnings.len()), (1, 1));
}
