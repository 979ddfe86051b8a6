//! Predicts the RTO and RPO of each failure before the cluster is deployed.
//!
//! The plan enumerates every single fault and every pair of faults, and applies Raft's election and
//! commit rules, the leader [`preference`](crate::centers::rules::preference) and the rules of the
//! [`tiebreaker`](crate::centers::rules::tiebreaker). `tripod center drill` measures the same figures on a running cluster.
//!
//! Disk latency and clients inside a failed center are not modeled.

mod faults;
mod page;
mod recovery;
mod text;

use faults::Topology;
pub use faults::{FailureDomain, Fault};
pub use recovery::{PromotionRpo, Rpo, SiteRecovery};
use serde::Serialize;
use tripod_common::durability::{Durability, WhenSiteLost};

use crate::centers::{
    deploy::{manifest::Manifest, rendered},
    rules::preference::{CHECK_INTERVAL, REMOTE_LOST_MIN},
};

/// Upper bound of the time to an election, in election timeouts; the lower bound is 1. openraft
/// waits for the old leader's lease to expire and then for a random delay (docs/design.md#failover).
const ELECTION_TIMEOUTS_MAX: f64 = 1.4;
/// How long proposals forwarded to a failed leader wait for its successor, in election timeouts.
const FAILOVER_GRACE: f64 = 0.2;
/// Round trips in an election: pre-vote, vote and the first entry of the new term.
const ELECTION_ROUNDS: f64 = 3.0;

/// Round trips until a member can write through a new leader: a TLS connection in each direction,
/// log matching and the write itself.
const CONNECT_ROUNDS: f64 = 10.0;

/// The predicted behavior of a cluster under failures.
#[derive(Clone, Debug, Serialize)]
#[serde(rename_all = "camelCase")]
pub struct Plan {
    /// Name of the cluster.
    pub cluster: String,
    /// Number of voters.
    pub voters: usize,
    /// Number of learners.
    pub learners: usize,
    /// The outcome with no faults.
    #[serde(rename = "usual")]
    pub baseline: Outcome,
    /// Single faults first, then pairs.
    pub rows: Vec<Row>,
    /// A note on site-durable writes, if there are several sites.
    pub site_writes: Option<String>,
    /// Promotion, partition and cold start of the primary site, unless there is no other site, or
    /// Raft alone survives the loss of any.
    pub site_recovery: Option<SiteRecovery>,
}

/// A scenario of one or two faults and its outcome.
#[derive(Clone, Debug, Serialize)]
#[serde(rename_all = "camelCase")]
pub struct Row {
    /// The simultaneous faults.
    pub faults: Vec<Fault>,
    /// The predicted outcome.
    pub outcome: Outcome,
}

/// The state of the cluster after failover.
#[derive(Clone, Debug, PartialEq, Serialize)]
#[serde(rename_all = "camelCase")]
pub struct Outcome {
    /// The leader, or `None` if quorum is lost and no site takes over by itself.
    pub leader: Option<Leader>,
    /// RTO: the minimum and maximum write downtime in milliseconds, which is zero if the leader is
    /// unchanged and need not give up on the remote site. `None` if writes stop until a repair or a
    /// command, because quorum or a required remote site is lost.
    pub rto_ms: Option<(f64, f64)>,
    /// RPO: the acknowledged writes that may be lost.
    #[serde(rename = "lost")]
    pub data_loss: DataLoss,
    /// Number of additional member failures that the cluster is guaranteed to tolerate.
    #[serde(rename = "tolerates")]
    pub fault_tolerance: usize,
}

/// The leader and its write latency.
#[derive(Clone, Debug, PartialEq, Serialize)]
#[serde(rename_all = "camelCase")]
pub struct Leader {
    /// The leader's name.
    pub member: String,
    /// The leader's center.
    pub center: String,
    /// Network latency of a write with the default durability in milliseconds, for a client next to
    /// the leader.
    pub write_ms: f64,
}

/// The acknowledged writes lost in a failure (RPO).
#[derive(Clone, Copy, Debug, PartialEq, Serialize)]
#[serde(rename_all = "camelCase")]
pub enum DataLoss {
    /// No writes are lost.
    Nothing,
    /// No writes are lost, but they are unavailable until enough members recover.
    #[serde(rename = "untilBack")]
    Unavailable,
    /// If the failed members never recover, the writes of this many milliseconds are lost.
    LastMs(f64),
    /// If the failed members never recover, promoting the remote site resumes writes with this RPO.
    Promotion(PromotionRpo),
    /// If the failed members never recover, all data is lost.
    Everything,
}

impl Plan {
    /// Computes the plan. Takes under 100 ms for the largest valid manifest.
    #[must_use]
    pub fn new(manifest: &Manifest) -> Self {
        let topology = Topology::new(manifest);
        let baseline = outcome(manifest, &topology, &topology);
        let faults = faults::all(manifest);
        let row = |faults: Vec<Fault>| {
            let degraded =
                faults.iter().fold(topology.clone(), |topology, fault| topology.with_fault(fault));
            Row { outcome: outcome(manifest, &topology, &degraded), faults }
        };
        let pairs = faults.iter().enumerate().flat_map(|(index, first)| {
            let others =
                faults.iter().skip(index + 1).filter(|second| !first.subsumes(second, manifest));
            let others = others.filter(|second| !second.subsumes(first, manifest));
            others.map(|second| vec![first.clone(), second.clone()])
        });
        let rows = faults.iter().map(|fault| vec![fault.clone()]).chain(pairs).map(row).collect();
        let learners = manifest.members().filter(|(_, member)| member.learner).count();
        Self {
            cluster: manifest.cluster.value.clone(),
            voters: manifest.members().count() - learners,
            learners,
            site_writes: (manifest.sites().len() > 1).then(|| site_writes(manifest, &baseline)),
            site_recovery: SiteRecovery::new(manifest),
            baseline,
            rows,
        }
    }

    /// Returns the outcome of any number of simultaneous faults.
    #[must_use]
    pub fn simulate(manifest: &Manifest, faults: &[Fault]) -> Outcome {
        let topology = Topology::new(manifest);
        let degraded =
            faults.iter().fold(topology.clone(), |topology, fault| topology.with_fault(fault));
        outcome(manifest, &topology, &degraded)
    }

    /// Returns the minimum and maximum write downtime of a planned leadership transfer, in
    /// milliseconds.
    ///
    /// The transfer takes two quorum round trips, and members learn of the new leader with its next
    /// heartbeat. The most distant voter resumes last because it must connect first.
    #[must_use]
    pub fn leader_transfer_ms(manifest: &Manifest) -> (f64, f64) {
        let topology = Topology::new(manifest);
        let Some(leader) = topology.best_leader() else { return (0.0, 0.0) };
        let transfer_ms = 2.0 * topology.write_ms(leader).unwrap_or_default();
        let connecting = CONNECT_ROUNDS * topology.farthest_ms(leader);
        (transfer_ms, transfer_ms + rendered::heartbeat_ms(manifest) as f64 + connecting)
    }

    /// Returns the single-fault rows.
    pub fn single_faults(&self) -> impl Iterator<Item = &Row> {
        self.rows.iter().filter(|row| row.faults.len() == 1)
    }

    /// Returns the row for exactly these faults.
    #[must_use]
    pub fn row(&self, faults: &[Fault]) -> Option<&Row> {
        self.rows.iter().find(|row| row.faults == faults)
    }
}

/// Describes site-durable writes. The rows describe writes with the default durability.
fn site_writes(manifest: &Manifest, baseline: &Outcome) -> String {
    let default_ms = baseline.leader.as_ref().map_or(0.0, |leader| leader.write_ms);
    let time = text::format_ms(default_ms.max(manifest.round_trips().between_sites));
    if manifest.is_spread() {
        return format!(
            "Every quorum spans two sites, so all writes take {time} and survive the loss of any one \
             site, without a tiebreaker or a command."
        );
    }
    let is_default = manifest.durability() == Durability::Site;
    let behavior = match manifest.when_site_lost {
        WhenSiteLost::Fail => "they fail",
        WhenSiteLost::Block => "they wait",
        WhenSiteLost::FallBack => "the cluster goes on alone, and raises the ALONE alarm",
    };
    let subject = match is_default {
        true => "By default, writes wait for the remote site (durability: site). They take",
        false => "Site-durable writes (tripod-durability: site) take",
    };
    let command = match manifest.requires_remote_quorum() {
        true => ", unless you run 'tripod center go-alone'",
        false => "",
    };
    format!(
        "{subject} {time} and are persisted at both sites. While the remote site is \
         unavailable, {behavior}{command}."
    )
}

fn outcome(manifest: &Manifest, before: &Topology, degraded: &Topology) -> Outcome {
    let baseline = before.best_leader();
    // A leader that still has a quorum stays in place, with no election.
    let leader =
        baseline.filter(|&baseline| degraded.can_lead(baseline)).or_else(|| degraded.best_leader());
    let Some(elected) = leader else {
        return takeover(manifest, degraded).unwrap_or_else(|| Outcome {
            leader: None,
            rto_ms: None,
            data_loss: data_loss(manifest, before, degraded),
            fault_tolerance: 0,
        });
    };
    let has_remote_site = manifest.sites().len() > 1 && !manifest.is_spread();
    let can_confirm = |leader| {
        !has_remote_site
            || degraded.reaches_other_site(leader)
                && manifest.has_remote_quorum_without(|_, it| !degraded.reaches(leader, &it.name))
    };
    // A leader that cannot reach the remote site transfers leadership to a voter that can.
    let index = Some(manifest.primary_site())
        .filter(|_| !can_confirm(elected))
        .and_then(|site| degraded.best_leader_at(site, can_confirm))
        .unwrap_or(elected);
    let policy = manifest.policy();
    let waits = has_remote_site && policy.default == Durability::Site;
    let may_go_alone = policy.falls_back() && policy.has_tiebreaker == degraded.has_tiebreaker;
    let election =
        if leader == baseline { (0.0, 0.0) } else { election_ms(manifest, degraded, index) };
    let pause = if waits && may_go_alone && !can_confirm(elected) {
        recovery::go_alone_ms(manifest)
    } else if index != elected {
        link_failover_ms(manifest, waits)
    } else {
        (0.0, 0.0)
    };
    let rto_ms = (election.0 + pause.0, election.1 + pause.1);
    let floor_ms =
        if waits && can_confirm(index) { manifest.round_trips().between_sites } else { 0.0 };
    let outcome = led_by(manifest, degraded, index, floor_ms, rto_ms);
    if !waits || may_go_alone {
        return outcome;
    }
    let tolerance = manifest.remote_fault_tolerance(|_, it| !degraded.reaches(index, &it.name));
    match tolerance.filter(|_| can_confirm(index)) {
        Some(tolerance) => {
            Outcome { fault_tolerance: outcome.fault_tolerance.min(tolerance), ..outcome }
        }
        // A quorum still commits writes, but they are never acknowledged.
        None => Outcome {
            rto_ms: None,
            data_loss: DataLoss::Unavailable,
            fault_tolerance: 0,
            ..outcome
        },
    }
}

/// Returns the outcome in which member `index` leads, and a write takes at least `floor_ms`.
fn led_by(
    manifest: &Manifest,
    topology: &Topology,
    index: usize,
    floor_ms: f64,
    rto_ms: (f64, f64),
) -> Outcome {
    let (center, member) =
        manifest.members().nth(index).expect("the topology has the manifest's members");
    let write_ms = topology.write_ms(index).unwrap_or_default().max(floor_ms);
    Outcome {
        leader: Some(Leader { member: member.name.clone(), center: center.name.clone(), write_ms }),
        rto_ms: Some(rto_ms),
        data_loss: DataLoss::Nothing,
        fault_tolerance: topology.fault_tolerance(),
    }
}

/// Returns the outcome if the tiebreaker lets the remote site replace a lost quorum.
fn takeover(manifest: &Manifest, degraded: &Topology) -> Option<Outcome> {
    if !degraded.has_tiebreaker {
        return None;
    }
    let promoted = degraded.promoted(manifest.primary_site());
    let index = promoted.best_leader().filter(|&index| {
        manifest.has_remote_quorum_without(|_, member| !degraded.reaches(index, &member.name))
    })?;
    let (min, max) = recovery::takeover_ms(manifest, degraded.reaches_other_site(index))?;
    // As much time as for the election is allowed for the fence and the start of the new epoch.
    let (_, election) = election_ms(manifest, &promoted, index);
    Some(led_by(manifest, &promoted, index, 0.0, (min, max + 2.0 * election)))
}

/// Returns the minimum and maximum write downtime, in milliseconds, until member `index` is elected.
fn election_ms(manifest: &Manifest, topology: &Topology, index: usize) -> (f64, f64) {
    let timeout = rendered::election_timeout_ms(manifest) as f64;
    let rounds = ELECTION_ROUNDS * topology.write_ms(index).unwrap_or_default();
    // Forwarded proposals wait briefly for the new leader, and the most distant member must
    // connect to it.
    let forwarded = timeout * FAILOVER_GRACE + CONNECT_ROUNDS * topology.farthest_ms(index);
    (timeout, timeout * ELECTION_TIMEOUTS_MAX + rounds + forwarded)
}

/// Returns the minimum and maximum write downtime, in milliseconds, when the leader loses its link
/// to the remote site and another voter takes over. `waits` is whether writes wait for that site.
fn link_failover_ms(manifest: &Manifest, waits: bool) -> (f64, f64) {
    let (min, max) = Plan::leader_transfer_ms(manifest);
    if !waits {
        return (min, max);
    }
    // Site-durable writes also wait for the detection: one missed election timeout, a check
    // whose probes take one or two more, and further checks until the outage has lasted long enough.
    let timeout = rendered::election_timeout_ms(manifest) as f64;
    let detection = timeout + REMOTE_LOST_MIN.as_secs_f64() * 1e3;
    let check_max = CHECK_INTERVAL.as_secs_f64() * 1e3 + 2.0 * timeout;
    (min + detection + timeout, max + detection + 2.0 * check_max)
}

/// Returns the data loss when no leader can be elected.
fn data_loss(manifest: &Manifest, before: &Topology, degraded: &Topology) -> DataLoss {
    // Every acknowledged write is on a majority, so it survives unless a majority is lost.
    if !degraded.has_lost_majority() {
        return DataLoss::Unavailable;
    }
    if let Some(rpo) = recovery::promotion_rpo(manifest, degraded) {
        return DataLoss::Promotion(rpo);
    }
    match before.best_leader().and_then(|leader| before.lag_ms(leader, degraded)) {
        Some(ms) => DataLoss::LastMs(ms),
        None => DataLoss::Everything,
    }
}

#[cfg(test)]
mod tests {
    use std::time::{Duration, Instant};

    use super::*;
    use crate::centers::deploy::manifest::tests::EXAMPLE;

    fn example() -> Manifest {
        Manifest::parse(EXAMPLE).unwrap()
    }

    fn center(name: &str) -> Fault {
        Fault::Lost(FailureDomain::Center(name.to_owned()))
    }

    fn site(name: &str) -> Fault {
        Fault::Lost(FailureDomain::Site(name.to_owned()))
    }

    fn example_with(extra: &str) -> Manifest {
        Manifest::parse(&format!("{EXAMPLE}{extra}\n")).unwrap()
    }

    const TIEBREAKER: &str = "tiebreaker: { address: 10.81.4.1 }";

    /// Returns the cells for the write latency, the RTO and the RPO.
    fn cost(manifest: &Manifest, faults: &[Fault]) -> String {
        text::cells("", &Plan::simulate(manifest, faults))[2..5].join(" | ")
    }

    /// Builds a manifest with this many voters in the production, recovery and remote centers.
    fn layout(voters: [usize; 3]) -> Manifest {
        let roles = [("production", "a"), ("local-recovery", "a"), ("remote-recovery", "b")];
        let mut text = "cluster: c\ndurability: quorum\ncenters:\n".to_owned();
        for (index, (role, site)) in
            roles.iter().enumerate().filter(|(index, _)| voters[*index] > 0)
        {
            text += &format!("- name: {role}\n  site: {site}\n  role: {role}\n  members:\n");
            for member in 0..voters[index] {
                text += &format!(
                    "  - {{name: m{index}{member}, address: 10.0.{index}.{}}}\n",
                    member + 1
                );
            }
        }
        text += "round-trip-ms: {within-center: 0.2, within-site: 1, between-sites: 30}\n";
        Manifest::parse(&text).unwrap()
    }

    /// 2-2-1 is TiDB's published layout. The other expectations were enumerated by hand.
    #[test]
    fn predicts_latency_and_fault_tolerance_per_layout() {
        // Write latency and fault tolerance when healthy, and without the production, recovery and
        // remote center.
        type Cost = Option<(f64, usize)>;
        let cases: [([usize; 3], [Cost; 4]); 6] = [
            ([2, 2, 1], [Some((1.0, 2)), Some((30.0, 0)), Some((30.0, 0)), Some((1.0, 1))]),
            ([1, 1, 1], [Some((1.0, 1)), Some((30.0, 0)), Some((30.0, 0)), Some((1.0, 0))]),
            ([3, 3, 1], [Some((1.0, 3)), Some((30.0, 0)), Some((30.0, 0)), Some((1.0, 2))]),
            ([2, 1, 2], [Some((1.0, 2)), Some((30.0, 0)), Some((30.0, 1)), Some((1.0, 0))]),
            ([2, 2, 3], [Some((1.0, 3)), Some((30.0, 1)), Some((30.0, 1)), Some((1.0, 0))]),
            ([3, 2, 0], [Some((0.2, 2)), None, Some((0.2, 0)), None]),
        ];
        for (voters, want) in cases {
            let plan = Plan::new(&layout(voters));
            let cost = |outcome: &Outcome| {
                Some((outcome.leader.as_ref()?.write_ms, outcome.fault_tolerance))
            };
            assert_eq!(cost(&plan.baseline), want[0], "{voters:?}");
            for (role, want) in
                ["production", "local-recovery", "remote-recovery"].iter().zip(&want[1..])
            {
                let row = plan.row(&[center(role)]);
                assert_eq!(
                    row.and_then(|row| cost(&row.outcome)),
                    *want,
                    "{voters:?} without {role}"
                );
            }
        }
    }

    #[test]
    fn only_leader_failure_causes_downtime() {
        let plan = Plan::new(&example());
        let member =
            |name: &str| plan.row(&[Fault::Lost(FailureDomain::Member(name.to_owned()))]).unwrap();
        assert_eq!(plan.baseline.leader.as_ref().unwrap().member, "p1");
        assert_eq!(member("d1").outcome.rto_ms, Some((0.0, 0.0)));
        assert_eq!(member("p1").outcome.leader.as_ref().unwrap().member, "p2");
        let (min, max) = member("p1").outcome.rto_ms.unwrap();
        assert!(min >= 1_000.0 && max < 2_000.0, "{min} to {max}");
        assert_eq!(
            plan.row(&[center("production")]).unwrap().outcome.leader.as_ref().unwrap().center,
            "recovery"
        );
    }

    #[test]
    fn losing_half_the_voters_loses_no_data() {
        let plan = Plan::new(&layout([2, 2, 0]));
        let outcome = &plan.row(&[center("production")]).unwrap().outcome;
        assert_eq!((&outcome.leader, outcome.data_loss), (&None, DataLoss::Unavailable));
    }

    #[test]
    fn site_durable_writes_stop_without_remote_quorum() {
        let small =
            EXAMPLE.replace("      - { name: r3, address: 10.81.3.3, learner: true }\n", "");
        assert_ne!(small, EXAMPLE);
        let rto = |extra: &str, fault: &Fault| {
            let plan = Plan::new(&Manifest::parse(&format!("{small}{extra}")).unwrap());
            plan.row(std::slice::from_ref(fault)).unwrap().outcome.rto_ms
        };
        let r1 = Fault::Lost(FailureDomain::Member("r1".to_owned()));
        assert_eq!(rto("durability: site\n", &r1), None, "both remote members must acknowledge");
        assert_eq!(rto("", &r1), Some((2_150.0, 3_500.0)), "the cluster goes on alone");
        assert_eq!(rto("durability: quorum\n", &r1), Some((0.0, 0.0)));
        let full = Plan::new(&Manifest::parse(&format!("{EXAMPLE}durability: site\n")).unwrap());
        assert_eq!(
            full.baseline.fault_tolerance, 1,
            "two of three remote members must acknowledge"
        );
    }

    #[test]
    fn reports_rpo_of_site_failure() {
        let plan = Plan::new(&example());
        let first = &plan.row(&[site("shanghai")]).unwrap().outcome;
        assert_eq!((&first.leader, first.rto_ms), (&None, None));
        let promotion = |site| {
            let default = if site == Rpo::Zero { Rpo::UnlessAlone } else { site };
            DataLoss::Promotion(PromotionRpo { default, site, quorum: Rpo::UnknownTail })
        };
        assert_eq!(first.data_loss, promotion(Rpo::Zero));
        let without = |members: &[&str]| {
            let members = members.iter().map(|name| FailureDomain::Member((*name).to_owned()));
            let faults: Vec<Fault> = members.map(Fault::Lost).chain([site("shanghai")]).collect();
            Plan::simulate(&example(), &faults).data_loss
        };
        assert_eq!(without(&["r1"]), promotion(Rpo::Zero), "learners confirm writes too");
        assert_eq!(without(&["r1", "r2"]), promotion(Rpo::UnknownTail));
        assert_eq!(without(&["r1", "r2", "r3"]), DataLoss::Everything);
        assert_eq!(plan.row(&[site("beijing")]).unwrap().outcome.data_loss, DataLoss::Nothing);
        let partition = Fault::partition("production", "recovery");
        let both = plan.row(&[partition, Fault::partition("production", "remote")]).unwrap();
        assert_eq!(both.outcome.leader.as_ref().unwrap().center, "recovery", "fails over");
    }

    #[test]
    fn leadership_follows_the_link_to_the_remote_site() {
        let manifest = Manifest::parse(&format!("{EXAMPLE}durability: site\n")).unwrap();
        let cut = |center| Fault::partition(center, "remote");
        let one = Plan::simulate(&manifest, &[cut("production")]);
        assert_eq!(one.leader.unwrap().center, "recovery");
        assert!(one.rto_ms.is_some_and(|(min, _)| min > 0.0));
        let both = Plan::simulate(&manifest, &[cut("production"), cut("recovery")]);
        assert_eq!((both.leader.unwrap().center.as_str(), both.rto_ms), ("production", None));
    }

    #[test]
    fn cost_of_a_site_or_the_link_follows_the_policy() {
        let (alone, refused) = ("1 ms | 2.1 to 3.5 s | 0", "1 ms | until go-alone | 0");
        for (extra, usual, primary, remote) in [
            ("", "30 ms", "- | until promote | 0 unless alone", alone),
            (TIEBREAKER, "30 ms", "0.2 ms | 8.8 to 12.1 s | 0", alone),
            ("durability: site", "30 ms", "- | until promote | 0", refused),
            ("when-site-lost: block", "30 ms", "- | until promote | 0", refused),
            (
                "durability: quorum",
                "1 ms",
                "- | until promote | site writes: 0; quorum: unknown",
                "1 ms | 0 | 0",
            ),
        ] {
            let manifest = example_with(extra);
            assert_eq!(cost(&manifest, &[]), format!("{usual} | 0 | 0"), "{extra}");
            assert_eq!(cost(&manifest, &[site("shanghai")]), primary, "{extra}");
            for fault in [site("beijing"), Fault::SitePartition("beijing".to_owned())] {
                assert!(Plan::new(&manifest).to_string().contains(&fault.to_string()), "{fault}");
                assert_eq!(cost(&manifest, &[fault]), remote, "{extra}");
            }
        }
    }

    #[test]
    fn neither_site_goes_on_by_itself_without_its_tiebreaker() {
        let manifest = example_with(TIEBREAKER);
        let plan = Plan::new(&manifest);
        assert_eq!(plan.row(&[Fault::Tiebreaker]).unwrap().outcome.rto_ms, Some((0.0, 0.0)));
        assert!(Plan::new(&example()).row(&[Fault::Tiebreaker]).is_none());
        let without = |name| cost(&manifest, &[Fault::Tiebreaker, site(name)]);
        assert_eq!(without("shanghai"), "- | until promote | 0 unless alone");
        assert_eq!(without("beijing"), "1 ms | until go-alone | 0");
    }

    #[test]
    fn takeover_needs_a_remote_majority_and_waits_for_survivors() {
        let member = |name: &str| Fault::Lost(FailureDomain::Member(name.to_owned()));
        let rto = |faults: &[Fault]| Plan::simulate(&example_with(TIEBREAKER), faults).rto_ms;
        assert_eq!(rto(&[site("shanghai"), member("r1"), member("r2")]), None);
        let (min, _) = rto(&[center("production"), member("r1")]).unwrap();
        assert!(min > 30_000.0, "the recovery center responds, but the RTO is {min} ms");
    }

    #[test]
    fn three_sites_need_no_command() {
        let text = EXAMPLE.replace(
            "site: shanghai\n    role: local-recovery",
            "site: wuhan\n    role: remote-recovery",
        );
        let plan = Plan::new(&Manifest::parse(&text).unwrap());
        for name in ["shanghai", "wuhan", "beijing"] {
            for fault in [site(name), Fault::SitePartition(name.to_owned())] {
                let outcome = &plan.row(&[fault]).unwrap().outcome;
                assert!(outcome.rto_ms.is_some_and(|(_, max)| max < 2_100.0), "{outcome:?}");
                assert_eq!(outcome.data_loss, DataLoss::Nothing);
            }
        }
        assert!(plan.site_recovery.is_none() && !plan.to_string().contains("promote"));
    }

    #[test]
    fn every_format_shows_promotion_partition_and_cold_start() {
        let hint = "A tiebreaker in the manifest";
        for (extra, lost, partitioned) in [
            ("", "with --primary-is-down", "It goes on alone, so do not promote"),
            (TIEBREAKER, "takes over by itself", "If it reaches the tiebreaker"),
            ("durability: site", "RPO: 0, if 2 of the 3", "It refuses writes"),
            ("durability: quorum", "an unknown tail", "can still accept quorum writes"),
        ] {
            let manifest = example_with(extra);
            let plan = Plan::new(&manifest);
            let text = plan.to_string().split_whitespace().collect::<Vec<_>>().join(" ");
            for output in [text, plan.to_html(&manifest)] {
                for expected in [
                    lost,
                    partitioned,
                    "'tripod center promote remote'",
                    "waits until 2 of the 3 remote members",
                    "'tripod center start --without-remote'",
                ] {
                    assert!(output.contains(expected), "{expected}: {output}");
                }
                assert_eq!(output.contains(hint), extra != TIEBREAKER, "{output}");
            }
        }
        let json = &serde_json::to_value(Plan::new(&example())).unwrap()["siteRecovery"];
        let rpo = serde_json::json!({ "default": "unlessAlone", "site": "zero", "quorum": "unknownTail" });
        assert_eq!(json["rpo"], rpo);
        assert_eq!(json["partitionedSiteAccepts"], serde_json::json!(["default", "quorum"]));
        assert_eq!(json["coldStartNeeds"], 2);
        assert_eq!(Plan::new(&layout([3, 2, 0])).site_recovery, None);
    }

    #[test]
    fn largest_plan_is_tractable() {
        let largest = layout([5, 5, 5]);
        let started = Instant::now();
        let plan = Plan::new(&largest);
        assert!(plan.rows.len() > 300, "{}", plan.rows.len());
        // Detects only a combinatorial explosion.
        assert!(started.elapsed() < Duration::from_secs(30), "{:?}", started.elapsed());
    }
}
