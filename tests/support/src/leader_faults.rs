//! Injects faults into a leader and measures the write outage.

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
    client::Client,
    cluster::{Cluster, START_TIMEOUT},
    namespaces::PacketLoss,
    slow_disk::SlowDisk,
    wait,
};

/// Timeout of one write attempt, and the interval between attempts.
const ATTEMPT_TIMEOUT: Duration = Duration::from_millis(300);
const WRITE_INTERVAL: Duration = Duration::from_millis(5);

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Fault {
    Killed,
    Paused,
    DiskHangs,
    EgressDropped,
    IngressDropped,
    Partitioned,
}

pub const FAULTS: [Fault; 6] = [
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

    /// Waits for more writes than can be in flight.
    async fn wait_for_progress(&self) -> Result<()> {
        let before = self.write_times.lock().len();
        wait::eventually("writes succeed", START_TIMEOUT, || async {
            ensure!(self.write_times.lock().len() > before + 20);
            Ok(())
        })
        .await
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

/// When a fault ends.
#[derive(Clone, Copy, Debug)]
pub enum Until {
    /// After a fixed time.
    Elapsed(Duration),
    /// Once the other members accept writes again. It is an error if they never do.
    WritesResume,
}

/// Injects `fault` into the leader. Returns the longest write outage seen through the other
/// members.
pub async fn inject(cluster: &mut Cluster, fault: Fault, until: Until) -> Result<Duration> {
    let duration = match until {
        Until::Elapsed(duration) => duration,
        Until::WritesResume => START_TIMEOUT,
    };
    let leader = cluster.leader().await?;
    let others = cluster.members.iter().enumerate().filter(|(index, _)| *index != leader);
    let writers = Writers::start(others.map(|(_, member)| member.client_url()));
    writers.wait_for_progress().await?;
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
    match until {
        Until::Elapsed(_) => tokio::time::sleep(duration).await,
        Until::WritesResume => writers.wait_for_progress().await?,
    }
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
    writers.wait_for_progress().await?;
    writers.finish(since).await
}
