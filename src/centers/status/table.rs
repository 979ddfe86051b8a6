//! The rules of `status`: the evidence of each problem, the finding that reports it, and the advice.
//!
//! Problems are reported in the order of their [`Kind`]. After a change, rewrite the manual's table
//! with `UPDATE_GOLDENFILES=1 cargo test --lib documentation_matches_the_rules`.

use super::{
    MemberState as State, NextStep, Problem, ProblemKind as Kind, advice, certificates,
    evidence::{self, in_state, when, with_cause},
    links,
    rule::{
        Advice::{Center, Choose, Run},
        Rule, all, apply, each, unexplained,
    },
    view::View,
};

/// Returns all problems, most severe first, and what to do next.
pub(super) fn evaluate(view: &View<'_>) -> (Vec<Problem>, Option<NextStep>) {
    let (store, next) = apply(STORE, view);
    let next = next.or_else(|| (!store.is_empty()).then(|| advice::check_network(view)));
    let next = next.filter(|_| !certificates::is_locked_out(&view.certificate_warnings));
    let (expired, renew) = apply(CERTIFICATES, view);
    // Its step comes last, because the store still works.
    let (kubernetes, repair) = apply(KUBERNETES, view);
    ([store, kubernetes, expired].concat(), next.or(renew).or(repair))
}

#[rustfmt::skip]
static STORE: &[Rule] = &[
    Rule {
        meaning: "Members run in another cluster or an ended epoch. With a leader of their own, this is split brain.",
        findings: &[
            all(Kind::SplitBrain, "Writes accepted by {} never reach the current cluster.", evidence::diverging),
            all(Kind::Foreign, "In another cluster, as after a restore or --force-new-cluster: {}.", |view| in_state(view, State::Foreign)),
            all(Kind::StaleEpoch, "Still running in an earlier epoch: {}.", |view| in_state(view, State::StaleEpoch)),
        ],
        advice: Choose("Stop them.", |view, case| Some(advice::stop(view, case.evidence))),
    },
    Rule {
        meaning: "Members' revisions or hashes differ. `status` hashes stores of up to 256 MiB. The leader compares any size hourly (`corrupt-check-time`), and raises `CORRUPT`.",
        findings: &[all(Kind::Diverged, "The data differs from that of other members: {}.", evidence::diverged)],
        advice: Run("Compare the members. Then replace those that differ, as if they had lost their disks.", "tripod ctl endpoint hashkv --cluster"),
    },
    Rule {
        meaning: "No reachable member has a quorum.",
        findings: &[
            all(Kind::NoLeader, "Site {} is unreachable, and the remaining members have no quorum.", evidence::lost_site),
            all(Kind::NoLeader, "No reachable member is in contact with a quorum.", |view| when(view.leader.is_none() && !view.is_primary_site_lost())),
        ],
        advice: Choose("Bring members back, promote the remote site unless it takes over by itself, or [restore](runbooks/restore.md).", |view, _| Some(advice::restore_quorum(view))),
    },
    Rule {
        meaning: "The leader has a quorum, but has not committed a write for four seconds.",
        findings: &[all(Kind::Stalled, "A write has waited for a quorum for over four seconds.", |view| when(view.is_stalled()))],
        advice: Choose("Another problem gives the cause, or else it is the network.", |_, _| None),
    },
    Rule {
        meaning: "A promotion has stopped members, which have not rejoined.",
        findings: &[
            all(Kind::IncompletePromotion, "The promotion to epoch {} has not finished.", |view| view.pending_epoch().iter().map(u64::to_string).collect()),
            all(Kind::Fenced, "Fenced by a promotion: {}.", |view| in_state(view, State::Fenced)),
            all(Kind::Fenced, "Fenced, and unable to read the data: {}.", evidence::unreadable),
        ],
        advice: Choose("Resume the promotion if it is decided, and fail back.", |view, _| Some(advice::unfence(view))),
    },
    Rule {
        meaning: "A disk has under 1 MiB free, returns errors or takes five seconds to sync, or the data directory is gone. This alone causes no handover.",
        findings: &[all(Kind::DiskFailure, "The disk cannot be written: {}.", |view| with_cause(view, |it| it.disk_error.as_ref()))],
        advice: Run("If a directory is missing, put it back or restart that member. Otherwise free space on these members' disks, or repair or replace them. Then check again.", "df -h; journalctl -k"),
    },
    Rule {
        meaning: "The remote site is promoted, and has not failed back.",
        findings: &[all(Kind::Promoted, "Until failback, new writes may exist only at site {}.", |view| view.promoted_site().into_iter().map(str::to_owned).collect())],
        advice: Choose("Fail back once the primary site is reachable.", |view, case| Some(advice::fail_back(view, case))),
    },
    Rule {
        meaning: "An alarm such as `ALONE`, `REMOTE` or `NOSPACE` is active.",
        findings: &[each(Kind::Alarm, "Alarm {}.", evidence::alarms)],
        advice: Choose("Remove its cause. If writes are refused and the remote site is down, `tripod center go-alone`.", advice::clear_alarm),
    },
    Rule {
        meaning: "Members are in this state. One that stays `starting` may keep restarting.",
        findings: &[
            all(Kind::Waiting, "Waiting for the remote site before starting: {}.", |view| in_state(view, State::Waiting)),
            all(Kind::Starting, "Loading data or waiting for a quorum: {}.", |view| in_state(view, State::Starting)),
            all(Kind::Starting, "Just started, and not yet in contact with all members: {}.", links::just_started),
            all(Kind::Leaderless, "Not in contact with the leader: {}.", evidence::leaderless),
        ],
        advice: Choose("If this persists, read their logs.", |_, case| advice::read_log(case)),
    },
    Rule {
        meaning: "Members are `unreachable` or `unknown`.",
        findings: &[
            all(Kind::Unreachable, "Unreachable: {}.", |view| in_state(view, State::Unreachable)),
            all(Kind::Unreachable, "Unreachable from here, but not from other members: {}.", |view| in_state(view, State::Unknown)),
        ],
        advice: Choose("Check their machines, network and service.", |view, _| advice::check_unreachable(view)),
    },
    Rule {
        meaning: "Running members cannot reach each other's client ports.",
        findings: &[each(Kind::Link, "{}.", evidence::failed_links)],
        advice: Choose("Repair the network.", |view, _| Some(advice::check_network(view))),
    },
    Rule {
        meaning: "A member has no data, and has not [rejoined](deploy.md#self-repair).",
        findings: &[all(Kind::LostData, "Without data, and unable to join: {}.", evidence::lost_data)],
        advice: Center("A member that has lost its data rejoins by itself, or its log says why not. If this persists, add it with a new ID.", "failback"),
    },
    Rule {
        meaning: "Log syncs take at least 100 ms, and five times as long as another voter's.",
        findings: &[all(Kind::SlowDisk, "Log syncs are much slower than on other members: {}.", |view| view.slow_disks())],
        advice: Run("Look for other users of the slow members' disks.", "iostat -x 1"),
    },
    Rule {
        meaning: "The voters and learners differ from the manifest, so the failure plan does not hold.",
        findings: &[all(Kind::Layout, "The membership differs from the manifest: {}.", evidence::layout_differences)],
        advice: Choose("Remove a member that the manifest lacks, or else fail back.", |view, _| Some(advice::restore_layout(view))),
    },
    Rule {
        meaning: "A member's `default-durability`, `when-site-lost`, `tiebreaker` or `election-timeout` differs from the manifest, or it lacks `center-members` and cannot be fenced. Other settings are not compared.",
        findings: &[all(Kind::Settings, "Settings differ from the manifest or between members: {}.", evidence::other_settings)],
        advice: Run("Install the rendered configuration where it is outdated, and restart one member at a time.", "systemctl restart tripod"),
    },
    Rule {
        meaning: "A voter needs 35% of the election timeout to reach a quorum, too long for an election.",
        findings: &[all(Kind::SlowLink, "Round trips to the other voters are too long for an election: {}.", evidence::slow_links)],
        advice: Center("Repair the slow links, or raise round-trip-ms in the manifest and deploy it. A disk that stalls now and then looks the same. Then check again.", "status"),
    },
    Rule {
        meaning: "A member has lacked a committed write for four seconds, does not confirm `site` writes yet, or has applied no entry of the leader.",
        findings: &[
            all(Kind::Lagging, "More than four seconds behind the leader: {}.", evidence::lagging),
            unexplained(Kind::Lagging, "Not yet confirming site writes: {}.", evidence::incomplete_ack_set),
            unexplained(Kind::Lagging, "No entry of the current leader is applied yet: {}.", evidence::unconfirmed_history),
        ],
        advice: Center("Check the bandwidth to the lagging members, and their disks. Then check again.", "status"),
    },
    Rule {
        meaning: "A peer port is unreachable, or its connections keep breaking.",
        findings: &[all(Kind::PeerLink, "Requests to the peer port fail: {}.", evidence::failed_peer_links)],
        advice: Center("Open the peer port in both directions, check the MTU, or find what resets its connections; the members' logs give the errors. Then check again.", "status"),
    },
    Rule {
        meaning: "A member cannot use the tiebreaker, or its record is not current, as for a moment after a start. The loss of a site may then need an operator.",
        findings: &[
            all(Kind::Tiebreaker, "The tiebreaker cannot be used by {}.", evidence::without_tiebreaker),
            unexplained(Kind::Tiebreaker, "The tiebreaker has not yet recorded that the sites are in sync.", evidence::unattested),
        ],
        advice: Center("If this persists, check the tiebreaker's machine, its service and the links to it. Then check again.", "status"),
    },
    Rule {
        meaning: "A switchover has started, but has not finished.",
        findings: &[all(Kind::IncompleteSwitchover, "A switchover has not finished, so a promotion needs all members of its site.", |view| when(view.promoted_site().is_none() && view.is_switching()))],
        advice: Choose("Run it again, for either site.", |view, _| Some(advice::finish_switchover(view))),
    },
    Rule {
        meaning: "A disk has under 256 MiB free.",
        findings: &[all(Kind::DiskSpace, "The disk is nearly full: {}.", evidence::full_disks)],
        advice: Run("Free space on these members' disks before they stop.", "df -h"),
    },
    Rule {
        meaning: "85% of the quota is in use.",
        findings: &[all(Kind::Quota, "The store has filled {} % of its quota.", evidence::filled_quota)],
        advice: Run("Before writes are rejected, delete keys, shorten auto-compaction-retention or raise quota-backend-bytes.", "tripod ctl endpoint status --cluster"),
    },
    Rule {
        meaning: "85% of a [limit](limitations.md) on leases, users, watchers, connections or files is in use.",
        findings: &[all(Kind::Limit, "A limit is nearly reached: {}.", evidence::near_limits)],
        advice: Choose("Use less of it, or [raise it](runbooks/limits.md).", |view, _| Some(advice::raise_limit(view))),
    },
];

#[rustfmt::skip]
static KUBERNETES: &[Rule] = &[
    Rule {
        meaning: "The Kubernetes API refuses all [tenants](kubernetes/tenants.md) for lack of memory. The store still serves.",
        findings: &[all(Kind::Memory, "The Kubernetes API is short of memory: {}.", |view| with_cause(view, |it| it.memory_shortage.as_ref()))],
        advice: Run("If this persists, delete Kubernetes objects, or raise memory-limit-bytes. The log of those members has the figures.", "journalctl -u tripod --grep memory"),
    },
    Rule {
        meaning: "A Kubernetes controller has failed, or has been stuck for 30 s.",
        findings: &[all(Kind::Controllers, "The Kubernetes controllers fail: {}.", |view| with_cause(view, |it| it.controller_failure.as_ref()))],
        advice: Run("Delete the object that the log of that member names. If this persists, restart the member.", "journalctl -u tripod --grep controller"),
    },
];

#[rustfmt::skip]
static CERTIFICATES: &[Rule] = &[
    Rule {
        meaning: "A member's or the operator's certificate has expired.",
        findings: &[each(Kind::Certificate, "New connections fail with the expired certificate of {}.", |view| certificates::expired(&view.certificate_warnings))],
        advice: Choose("Replace it.", |view, _| certificates::next_step(&view.certificate_warnings)),
    },
];

#[cfg(test)]
mod tests {
    use super::*;

    const START: &str = "<!-- Generated from src/centers/status/table.rs. -->\n";
    const END: &str = "<!-- End of the generated table. -->\n";

    fn row(rule: &Rule) -> String {
        let kinds = rule.findings.iter().map(|it| serde_json::to_string(&it.kind).unwrap());
        let mut kinds: Vec<_> = kinds.map(|kind| kind.replace('"', "`")).collect();
        kinds.dedup();
        let (Run(advice, _) | Center(advice, _) | Choose(advice, _)) = rule.advice;
        let advice = advice.trim_end_matches(" Then check again.");
        format!("| {} | {} | {advice} |\n", kinds.join(", "), rule.meaning)
    }

    #[test]
    fn documentation_matches_the_rules() {
        let rows: String =
            [STORE, KUBERNETES, CERTIFICATES].into_iter().flatten().map(row).collect();
        let path = concat!(env!("CARGO_MANIFEST_DIR"), "/docs/monitoring.md");
        let actual = std::fs::read_to_string(path).unwrap();
        let (before, after) =
            (actual.split_once(START).unwrap().0, actual.split_once(END).unwrap().1);
        let header = "| `kind` in `--json` | Meaning | Advice |\n|---|---|---|";
        let expected = format!("{before}{START}\n{header}\n{rows}\n{END}{after}");
        if std::env::var_os("UPDATE_GOLDENFILES").is_some() {
            std::fs::write(path, expected).unwrap();
        } else {
            assert!(actual == expected, "{path} is out of date; run with UPDATE_GOLDENFILES=1");
        }
    }
}
