//! Measures the write outage for each kind of leader failure and compares it with etcd.

use std::{fmt, sync::Arc, time::Duration};

use anyhow::{Result, ensure};
use tripod_test_support::{
    cluster::{Cluster, Options},
    leader_faults::{FAULTS, Until, inject},
    namespaces,
    namespaces::NetNs,
    random::env_number,
};

/// Default for `TRIPOD_FAULT_ROUNDS`. Each round injects every fault once.
const ROUNDS: u64 = 2;
/// Default for `TRIPOD_FAULT_SECONDS`, the duration of a fault.
const SECONDS: u64 = 4;
/// In etcd the first of two followers times out after 1 to 2 s, 1.33 s on average. Clients add some
/// delay.
const TYPICAL_GAP: Duration = Duration::from_millis(1_500);
/// Extra rounds for a fault that looks slower than in etcd, because two samples are too noisy.
const EXTRA_ROUNDS: u64 = 5;

/// Median and maximum write outage.
#[derive(Clone, Copy, Debug)]
struct GapStats {
    median: Duration,
    worst: Duration,
}

impl From<&[Duration]> for GapStats {
    fn from(gaps: &[Duration]) -> Self {
        let mut gaps = gaps.to_vec();
        gaps.sort_unstable();
        let median = (gaps[(gaps.len() - 1) / 2] + gaps[gaps.len() / 2]) / 2;
        Self { median, worst: gaps[gaps.len() - 1] }
    }
}

impl fmt::Display for GapStats {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{:5.2} ({:5.2})", self.median.as_secs_f64(), self.worst.as_secs_f64())
    }
}

/// Write outages for one fault, as (Tripod, etcd).
type Samples = (Vec<Duration>, Vec<Duration>);

/// Sums the outages of the server chosen by `select`.
fn total(gaps: &[Samples], select: fn(&Samples) -> &Vec<Duration>) -> Duration {
    gaps.iter().flat_map(select).sum()
}

/// Returns whether Tripod's median exceeds both etcd's and `TYPICAL_GAP`.
fn is_slower(tripod: &[Duration], etcd: &[Duration]) -> bool {
    GapStats::from(tripod).median > GapStats::from(etcd).median.max(TYPICAL_GAP)
}

/// Fails if Tripod recovers more slowly than etcd. Re-executes the benchmark in a test network.
#[tokio::main(worker_threads = 2)]
pub(crate) async fn compare_with_etcd() -> Result<()> {
    if !namespaces::enter()? {
        return Ok(());
    }
    let rounds = env_number("TRIPOD_FAULT_ROUNDS").unwrap_or(ROUNDS);
    let duration = Duration::from_secs(env_number("TRIPOD_FAULT_SECONDS").unwrap_or(SECONDS));
    let namespaces =
        (0..6).map(|index| Ok(Arc::new(NetNs::create(index)?))).collect::<Result<Vec<_>>>()?;
    let (tripod_namespaces, etcd_namespaces) = namespaces.split_at(3);
    let candidate = Options { namespaces: tripod_namespaces.to_vec(), ..Options::candidate(3)? };
    let reference =
        Options { namespaces: etcd_namespaces.to_vec(), size: 3, ..Options::reference()? };
    let mut tripod_cluster = Cluster::start(candidate).await?;
    let mut etcd_cluster = Cluster::start(reference).await?;
    let mut gaps = [(); FAULTS.len()].map(|()| (Vec::new(), Vec::new()));
    for round in 0..rounds + EXTRA_ROUNDS {
        let is_behind = total(&gaps, |(tripod, _)| tripod) > total(&gaps, |(_, etcd)| etcd);
        for (fault, (tripod, etcd)) in FAULTS.into_iter().zip(&mut gaps) {
            let is_done = tripod.len() as u64 == rounds && !is_slower(tripod, etcd);
            if round >= rounds && is_done && !is_behind {
                continue;
            }
            // Run both concurrently so that host noise affects them equally.
            let (tripod_gap, etcd_gap) = tokio::join!(
                inject(&mut tripod_cluster, fault, Until::Elapsed(duration)),
                inject(&mut etcd_cluster, fault, Until::Elapsed(duration))
            );
            tripod.push(tripod_gap?);
            etcd.push(etcd_gap?);
        }
    }
    eprintln!(
        "longest time without a write in s, median (worst) of {rounds} or more, fault for {duration:?}"
    );
    eprintln!("{:22}| {:13} | etcd 3.5.1", "fault", "Tripod");
    let mut slower = Vec::new();
    for (fault, (tripod, etcd)) in FAULTS.into_iter().zip(&gaps) {
        if is_slower(tripod, etcd) {
            slower.push(fault);
        }
        eprintln!("{fault:22}| {} | {}", GapStats::from(&tripod[..]), GapStats::from(&etcd[..]));
    }
    let tripod = total(&gaps, |(tripod, _)| tripod);
    let etcd = total(&gaps, |(_, etcd)| etcd);
    ensure!(slower.is_empty(), "longer than etcd: {slower:?}");
    ensure!(tripod <= etcd, "total outage {tripod:?}, etcd {etcd:?}");
    tripod_cluster.close()?;
    etcd_cluster.close()
}
