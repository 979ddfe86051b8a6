//! Measures the write outage for each kind of leader failure and compares it with etcd.

use std::{
    fmt,
    sync::{
        Arc,
        atomic::{AtomicBool, Ordering},
    },
    time::{Duration, Instant},
};

use anyhow::{Result, ensure};
use parking_lot::Mutex;
use tokio::task::JoinHandle;

use crate::{
    slow_disk::SlowDisk,
    support::{
        client::Client,
        cluster::{Cluster, Options, START_TIMEOUT},
        lab::{self, NetNs, PacketLoss},
        random::env_number,
        wait,
    },
};

/// Default for `TRIPOD_FAULT_ROUNDS`. Each round injects every fault once.
const ROUNDS: u64 = 2;
/// Default for `TRIPOD_FAULT_SECONDS`, the duration of a fault.
const SECONDS: u64 = 4;
/// Timeout of one write attempt, and the interval between attempts.
const ATTEMPT_TIMEOUT: Duration = Duration::from_millis(300);
const WRITE_INTERVAL: Duration = Duration::from_millis(5);
/// In etcd the first of two followers times out after 1 to 2 s, 1.33 s on average. Clients add some
/// delay.
const TYPICAL_GAP: Duration = Duration::from_millis(1_500);
/// Extra rounds for a fault that looks slower than in etcd, because two samples are too noisy.
const EXTRA_ROUNDS: u64 = 5;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Fault {
    Killed,
    Paused,
    DiskHangs,
    EgressDropped,
    IngressDropped,
    Partitioned,
}

const FAULTS: [Fault; 6] = [
    Fault::Killed,
    Fault::Paused,
    Fault::DiskHangs,
    Fault::EgressDropped,
    Fault::IngressDropped,
    Fault::Partitioned,
];

impl fmt::Display for Fault {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.pad(match self {
            Self::Killed => "leader killed",
            Self::Paused => "leader paused",
            Self::DiskHangs => "leader's disk hangs",
            Self::EgressDropped => "leader egress lost",
            Self::IngressDropped => "leader ingress lost",
            Self::Partitioned => "leader partitioned",
        })
    }
}

/// Clients that write continuously, one per member.
#[derive(Debug)]
struct Writers {
    stop: Arc<AtomicBool>,
    write_times: Arc<Mutex<Vec<Instant>>>,
    tasks: Vec<JoinHandle<()>>,
}

impl Writers {
    fn start(urls: impl Iterator<Item = String>) -> Self {
        let (stop, write_times) =
            (Arc::<AtomicBool>::default(), Arc::<Mutex<Vec<Instant>>>::default());
        let write = |url: String| {
            let (stop, write_times) = (Arc::clone(&stop), Arc::clone(&write_times));
            async move {
                let client = Client::with_timeout(&url, ATTEMPT_TIMEOUT);
                while !stop.load(Ordering::SeqCst) {
                    if client.put("k", "v").await.is_ok() {
                        write_times.lock().push(Instant::now());
                    }
                    tokio::time::sleep(WRITE_INTERVAL).await;
                }
            }
        };
        let tasks = urls.map(|url| tokio::spawn(write(url))).collect();
        Self { stop, write_times, tasks }
    }

    /// Stops the writers and returns the longest interval without a write after `since`.
    async fn finish(self, since: Instant) -> Result<Duration> {
        self.stop.store(true, Ordering::SeqCst);
        for task in self.tasks {
            task.await?;
        }
        let mut write_times = std::mem::take(&mut *self.write_times.lock());
        write_times.retain(|time| *time > since);
        write_times.push(Instant::now());
        write_times.sort_unstable();
        let before = std::iter::once(&since).chain(&write_times);
        let gaps = before.zip(&write_times).map(|(before, after)| *after - *before);
        Ok(gaps.max().unwrap_or_default())
    }
}

/// Injects `fault` into the leader for `duration`. Returns the longest write outage seen through
/// the other members.
async fn inject(cluster: &mut Cluster, fault: Fault, duration: Duration) -> Result<Duration> {
    let leader = cluster.leader().await?;
    let others = cluster.members.iter().enumerate().filter(|(index, _)| *index != leader);
    let writers = Writers::start(others.map(|(_, member)| member.client_url()));
    wait::eventually("writes succeed", START_TIMEOUT, || async {
        ensure!(writers.write_times.lock().len() > 20);
        Ok(())
    })
    .await?;
    let since = Instant::now();
    let mut disk = None;
    let member = &mut cluster.members[leader];
    match fault {
        Fault::Killed => member.kill()?,
        Fault::Paused => member.pause()?,
        Fault::DiskHangs => {
            disk = Some(tokio::task::block_in_place(|| SlowDisk::attach(member, 2 * duration))?);
        }
        Fault::EgressDropped => member.netns()?.drop_packets(PacketLoss::Egress)?,
        Fault::IngressDropped => member.netns()?.drop_packets(PacketLoss::Ingress)?,
        Fault::Partitioned => member.netns()?.drop_packets(PacketLoss::All)?,
    }
    tokio::time::sleep(duration).await;
    drop(disk);
    match fault {
        Fault::Killed => member.start()?,
        Fault::Paused => member.resume()?,
        Fault::DiskHangs => {}
        Fault::EgressDropped | Fault::IngressDropped | Fault::Partitioned => {
            member.netns()?.heal()?
        }
    }
    // Keep measuring while the old leader rejoins, which must not stall writes either.
    cluster.wait_healthy().await?;
    writers.finish(since).await
}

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

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn recovers_from_leader_faults_as_fast_as_etcd() -> Result<()> {
    if !lab::enter()? {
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
                inject(&mut tripod_cluster, fault, duration),
                inject(&mut etcd_cluster, fault, duration)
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
