//! What each failure costs, before anything is deployed.
//!
//! A pure enumeration over the manifest: every single fault and every pair, against the rules by which Raft elects
//! and commits and by which [`preference`](crate::centers::planning::preference) places the leader. `tripod center drill` measures the
//! same figures on a running cluster.
//!
//! Left out: the time that disks take, which each write pays besides, and clients that stand in a lost center.

mod faults;
mod page;
mod text;

use faults::Topology;
pub use faults::{FailureDomain, Fault};
use serde::Serialize;

use crate::{
    centers::planning::{deploy, manifest::Manifest},
    durability::{Durability, WhenSiteLost},
};

/// A leader is elected after one election timeout at least, and after this many at most: openraft honours the old
/// leader for a lease and campaigns a random time after it (docs/decisions/0013).
const ELECTION_TIMEOUTS_MAX: f64 = 1.4;
/// Election timeouts for which what was forwarded to a lost leader waits for its successor.
const FAILOVER_GRACE: f64 = 0.2;
/// Messages and answers from the first question to the first write: pre-vote, vote, and an entry of the new term.
const ELECTION_ROUNDS: f64 = 3.0;

/// Messages and answers until a member writes through a new leader: a connection in either direction, with TLS, where its log
/// goes on, and the write.
const CONNECT_ROUNDS: f64 = 10.0;

/// What a cluster is in for.
#[derive(Clone, Debug, Serialize)]
#[serde(rename_all = "camelCase")]
pub struct Plan {
    /// Name of the cluster.
    pub cluster: String,
    /// Members that vote.
    pub voters: usize,
    /// Members that only keep the data.
    pub learners: usize,
    /// Without any fault.
    #[serde(rename = "usual")]
    pub baseline: Outcome,
    /// Single faults first, then pairs.
    pub rows: Vec<Row>,
    /// What is different for writes that wait for another site, where there is one.
    pub site_writes: Option<String>,
}

/// One fault or two at a time, and what comes of it.
#[derive(Clone, Debug, Serialize)]
#[serde(rename_all = "camelCase")]
pub struct Row {
    /// What is lost.
    pub faults: Vec<Fault>,
    /// What is left.
    pub outcome: Outcome,
}

/// How a cluster goes on.
#[derive(Clone, Debug, PartialEq, Serialize)]
#[serde(rename_all = "camelCase")]
pub struct Outcome {
    /// Who leads, and so whether writes are possible.
    pub leader: Option<Leader>,
    /// Milliseconds without a write, at least and at most; zero where the leader stays. `None` where no leader is
    /// left, or all writes wait for a site that confirms none: until the fault ends, or for good.
    pub pause_ms: Option<(f64, f64)>,
    /// What acknowledged writes may be gone.
    pub lost: DataLoss,
    /// Whichever members fail besides, so many of them stop no write.
    pub tolerates: usize,
}

/// Who leads, and what that means for writes.
#[derive(Clone, Debug, PartialEq, Serialize)]
#[serde(rename_all = "camelCase")]
pub struct Leader {
    /// The member.
    pub member: String,
    /// Its center.
    pub center: String,
    /// Milliseconds that a write takes on the way, for a client beside the leader.
    pub write_ms: f64,
}

/// Acknowledged writes that a fault takes with it.
#[derive(Clone, Copy, Debug, PartialEq, Serialize)]
#[serde(rename_all = "camelCase")]
pub enum DataLoss {
    /// None.
    Nothing,
    /// None, but they can be read again only once enough members are back.
    #[serde(rename = "untilBack")]
    Unavailable,
    /// If those members never come back: what was written in the last milliseconds.
    LastMs(f64),
    /// If those members never come back: everything.
    Everything,
}

impl Plan {
    /// Works out all rows. Under 100 ms for the largest manifest that is taken.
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
            baseline,
            rows,
        }
    }

    /// What comes of any number of faults at once.
    #[must_use]
    pub fn simulate(manifest: &Manifest, faults: &[Fault]) -> Outcome {
        let topology = Topology::new(manifest);
        let degraded =
            faults.iter().fold(topology.clone(), |topology, fault| topology.with_fault(fault));
        outcome(manifest, &topology, &degraded)
    }

    /// Milliseconds without a write, at least and at most, while a leader hands over of its own accord: two round trips to
    /// a quorum, and members hear of the new one with its next heartbeat. The last one to write again is the most distant
    /// voter, which has to connect first.
    #[must_use]
    pub fn leader_transfer_ms(manifest: &Manifest) -> (f64, f64) {
        let topology = Topology::new(manifest);
        let Some(leader) = topology.best_leader() else { return (0.0, 0.0) };
        let transfer_ms = 2.0 * topology.write_ms(leader).unwrap_or_default();
        let connecting = CONNECT_ROUNDS * topology.farthest_ms(leader);
        (transfer_ms, transfer_ms + deploy::heartbeat_ms(manifest) as f64 + connecting)
    }

    /// Rows of a single fault.
    pub fn single_faults(&self) -> impl Iterator<Item = &Row> {
        self.rows.iter().filter(|row| row.faults.len() == 1)
    }

    /// The row of exactly these faults.
    #[must_use]
    pub fn row(&self, faults: &[Fault]) -> Option<&Row> {
        self.rows.iter().find(|row| row.faults == faults)
    }
}

/// The rows are of writes that wait for a quorum; this is of those that wait for another site, too.
fn site_writes(manifest: &Manifest, baseline: &Outcome) -> String {
    let quorum_ms = baseline.leader.as_ref().map_or(0.0, |leader| leader.write_ms);
    let write_ms = quorum_ms.max(manifest.round_trip_ms.value.between_sites);
    let behavior = match manifest.when_site_lost {
        WhenSiteLost::Fail => "they fail",
        WhenSiteLost::Block => "they wait",
        WhenSiteLost::FallBack => "they are as safe as the table says",
    };
    let subject = match manifest.durability() {
        Durability::Site => "Writes wait for the other site, too (durability: site): they take",
        _ => "Writes that ask for the other site, too (tripod-durability: site), take",
    };
    let time = text::format_ms(write_ms);
    format!(
        "{subject} {time}, and no lost site takes them with it. While the other site is away {behavior}."
    )
}

fn outcome(manifest: &Manifest, before: &Topology, degraded: &Topology) -> Outcome {
    let baseline = before.best_leader();
    // A leader that still has its quorum stays: nobody else is elected.
    let leader =
        baseline.filter(|&baseline| degraded.can_lead(baseline)).or_else(|| degraded.best_leader());
    let Some(index) = leader else {
        return Outcome {
            leader: None,
            pause_ms: None,
            lost: data_loss(before, degraded),
            tolerates: 0,
        };
    };
    let write_ms = degraded.write_ms(index).unwrap_or_default();
    let pause_ms = if leader == baseline {
        (0.0, 0.0)
    } else {
        let timeout = deploy::election_timeout_ms(manifest) as f64;
        // What was forwarded waits a little for the successor, and the most distant member connects to it first.
        let forwarded = timeout * FAILOVER_GRACE + CONNECT_ROUNDS * degraded.farthest_ms(index);
        (timeout, timeout * ELECTION_TIMEOUTS_MAX + ELECTION_ROUNDS * write_ms + forwarded)
    };
    let (center, member) =
        manifest.members().nth(index).expect("the world has the manifest's members");
    let (member, center) = (member.name.clone(), center.name.clone());
    let outcome = Outcome {
        leader: Some(Leader { member, center, write_ms }),
        pause_ms: Some(pause_ms),
        lost: DataLoss::Nothing,
        tolerates: degraded.fault_tolerance(),
    };
    if !manifest.requires_remote_quorum() {
        return outcome;
    }
    match manifest.remote_fault_tolerance(|_, member| !degraded.reaches(index, &member.name)) {
        Some(tolerance) => Outcome { tolerates: outcome.tolerates.min(tolerance), ..outcome },
        // A quorum writes, and nobody hears that it is done.
        None => Outcome { pause_ms: None, lost: DataLoss::Unavailable, tolerates: 0, ..outcome },
    }
}

/// What is gone where nobody can lead any more.
fn data_loss(before: &Topology, degraded: &Topology) -> DataLoss {
    // Whatever was acknowledged is on a majority, so somebody who has it runs unless a majority is lost.
    if !degraded.has_lost_majority() {
        return DataLoss::Unavailable;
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
    use crate::centers::planning::manifest::tests::CITY;

    fn city() -> Manifest {
        Manifest::parse(CITY).unwrap()
    }

    fn center(name: &str) -> Fault {
        Fault::Lost(FailureDomain::Center(name.to_owned()))
    }

    /// Voters in production, recovery and remote center.
    fn layout(voters: [usize; 3]) -> Manifest {
        let roles = [("production", "a"), ("local-recovery", "a"), ("remote-recovery", "b")];
        let mut text = "cluster: c\ncenters:\n".to_owned();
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

    /// Of published deployments: TiDB's 2-2-1, and what was found by enumerating the others by hand.
    #[test]
    fn predicts_latency_and_fault_tolerance_per_layout() {
        // Write in milliseconds and members that may fail besides: healthy, production lost, recovery lost,
        // remote lost.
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
            let cost =
                |outcome: &Outcome| Some((outcome.leader.as_ref()?.write_ms, outcome.tolerates));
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
        let plan = Plan::new(&city());
        let member =
            |name: &str| plan.row(&[Fault::Lost(FailureDomain::Member(name.to_owned()))]).unwrap();
        assert_eq!(plan.baseline.leader.as_ref().unwrap().member, "p1");
        assert_eq!(member("d1").outcome.pause_ms, Some((0.0, 0.0)));
        assert_eq!(member("p1").outcome.leader.as_ref().unwrap().member, "p2");
        let (min, max) = member("p1").outcome.pause_ms.unwrap();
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
        assert_eq!((&outcome.leader, outcome.lost), (&None, DataLoss::Unavailable));
    }

    #[test]
    fn site_durable_writes_stop_without_remote_quorum() {
        let small = CITY.replace("      - { name: r3, address: 10.81.3.3, learner: true }\n", "");
        assert_ne!(small, CITY);
        let pause = |extra: &str, fault: &Fault| {
            let plan = Plan::new(&Manifest::parse(&format!("{small}{extra}")).unwrap());
            plan.row(std::slice::from_ref(fault)).unwrap().outcome.pause_ms
        };
        let r1 = Fault::Lost(FailureDomain::Member("r1".to_owned()));
        assert_eq!(pause("durability: site\n", &r1), None, "two of two have to confirm");
        assert_eq!(pause("durability: site\nwhen-site-lost: fall-back\n", &r1), Some((0.0, 0.0)));
        assert_eq!(pause("", &r1), Some((0.0, 0.0)));
        let full = Plan::new(&Manifest::parse(&format!("{CITY}durability: site\n")).unwrap());
        assert_eq!(full.baseline.tolerates, 1, "of three members two have to confirm");
    }

    #[test]
    fn reports_rpo_of_site_failure() {
        let plan = Plan::new(&city());
        let site = |name: &str| Fault::Lost(FailureDomain::Site(name.to_owned()));
        let first = &plan.row(&[site("shanghai")]).unwrap().outcome;
        assert_eq!((&first.leader, first.pause_ms), (&None, None));
        assert_eq!(first.lost, DataLoss::LastMs(15.0), "half a round trip");
        assert_eq!(plan.row(&[site("beijing")]).unwrap().outcome.lost, DataLoss::Nothing);
        let partition = Fault::partition("production", "recovery");
        let both = plan.row(&[partition, Fault::partition("production", "remote")]).unwrap();
        assert_eq!(both.outcome.leader.as_ref().unwrap().center, "recovery", "the others go on");
    }

    #[test]
    fn largest_plan_is_computed_quickly() {
        let largest = layout([5, 5, 5]);
        let started = Instant::now();
        let plan = Plan::new(&largest);
        assert!(plan.rows.len() > 300, "{}", plan.rows.len());
        // Unoptimized, and beside other tests.
        assert!(started.elapsed() < Duration::from_secs(1), "{:?}", started.elapsed());
    }
}
