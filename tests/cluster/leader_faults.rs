//! Leaders that fail in all the ways there are, beside etcd's: how long nobody can write.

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
        cluster::{Cluster, Options, START_LIMIT},
        lab::{self, Loss, Room},
        random::number,
        wait,
    },
};

/// Rounds of all faults when `TRIPOD_FAULT_ROUNDS` does not say otherwise.
const ROUNDS: u64 = 2;
/// Seconds that a fault lasts when `TRIPOD_FAULT_SECONDS` does not say otherwise.
const SECONDS: u64 = 4;
/// Patience of a client with one attempt, and its pause between two.
const ATTEMPT: Duration = Duration::from_millis(300);
const PAUSE: Duration = Duration::from_millis(5);
/// etcd needs 1 to 2 s, whichever of two followers is first: 1.33 s on average, and the clients some more.
const USUAL_GAP: Duration = Duration::from_millis(1_500);
/// Further rounds of a fault that seems to take longer than in etcd: the times of two scatter too much to tell.
const MORE_ROUNDS: u64 = 5;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Fault {
    Killed,
    Paused,
    DiskHangs,
    SendsNothing,
    HearsNothing,
    CutOff,
}

const FAULTS: [Fault; 6] = [
    Fault::Killed,
    Fault::Paused,
    Fault::DiskHangs,
    Fault::SendsNothing,
    Fault::HearsNothing,
    Fault::CutOff,
];

impl fmt::Display for Fault {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.pad(match self {
            Self::Killed => "leader killed",
            Self::Paused => "leader paused",
            Self::DiskHangs => "leader's disk hangs",
            Self::SendsNothing => "leader sends nothing",
            Self::HearsNothing => "leader hears nothing",
            Self::CutOff => "leader cut off",
        })
    }
}

/// Clients that write without end, each through a member of its own.
#[derive(Debug)]
struct Writers {
    stop: Arc<AtomicBool>,
    written: Arc<Mutex<Vec<Instant>>>,
    tasks: Vec<JoinHandle<()>>,
}

impl Writers {
    fn start(urls: impl Iterator<Item = String>) -> Self {
        let (stop, written) = (Arc::<AtomicBool>::default(), Arc::<Mutex<Vec<Instant>>>::default());
        let write = |url: String| {
            let (stop, written) = (Arc::clone(&stop), Arc::clone(&written));
            async move {
                let client = Client::with_limit(&url, ATTEMPT);
                while !stop.load(Ordering::SeqCst) {
                    if client.put("k", "v").await.is_ok() {
                        written.lock().push(Instant::now());
                    }
                    tokio::time::sleep(PAUSE).await;
                }
            }
        };
        let tasks = urls.map(|url| tokio::spawn(write(url))).collect();
        Self { stop, written, tasks }
    }

    /// Ends them; the longest time from `since` on in which nobody wrote.
    async fn finish(self, since: Instant) -> Result<Duration> {
        self.stop.store(true, Ordering::SeqCst);
        for task in self.tasks {
            task.await?;
        }
        let mut written = std::mem::take(&mut *self.written.lock());
        written.retain(|at| *at > since);
        written.push(Instant::now());
        written.sort_unstable();
        let before = std::iter::once(&since).chain(&written);
        let gaps = before.zip(&written).map(|(before, after)| *after - *before);
        Ok(gaps.max().unwrap_or_default())
    }
}

/// Lets `fault` befall the leader for `time`; the longest time without a write through the others.
async fn befall(cluster: &mut Cluster, fault: Fault, time: Duration) -> Result<Duration> {
    let leader = cluster.leader().await?;
    let others = cluster.members.iter().enumerate().filter(|(at, _)| *at != leader);
    let writers = Writers::start(others.map(|(_, member)| member.client_url()));
    wait::eventually("writes go on", START_LIMIT, || async {
        ensure!(writers.written.lock().len() > 20);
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
            disk = Some(tokio::task::block_in_place(|| SlowDisk::of(member, 2 * time))?);
        }
        Fault::SendsNothing => member.room()?.lose(Loss::Sent)?,
        Fault::HearsNothing => member.room()?.lose(Loss::Heard)?,
        Fault::CutOff => member.room()?.lose(Loss::All)?,
    }
    tokio::time::sleep(time).await;
    drop(disk);
    match fault {
        Fault::Killed => member.start()?,
        Fault::Paused => member.resume()?,
        Fault::DiskHangs => {}
        Fault::SendsNothing | Fault::HearsNothing | Fault::CutOff => member.room()?.heal()?,
    }
    // Its return is no reason to wait either.
    cluster.healthy().await?;
    writers.finish(since).await
}

/// Middle and longest of some times.
#[derive(Clone, Copy, Debug)]
struct Gaps {
    median: Duration,
    worst: Duration,
}

impl From<&[Duration]> for Gaps {
    fn from(gaps: &[Duration]) -> Self {
        let mut gaps = gaps.to_vec();
        gaps.sort_unstable();
        let median = (gaps[(gaps.len() - 1) / 2] + gaps[gaps.len() / 2]) / 2;
        Self { median, worst: gaps[gaps.len() - 1] }
    }
}

impl fmt::Display for Gaps {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{:5.2} ({:5.2})", self.median.as_secs_f64(), self.worst.as_secs_f64())
    }
}

/// Times without a write of both, for one fault.
type Pair = (Vec<Duration>, Vec<Duration>);

/// All times of one of them together.
fn total(gaps: &[Pair], of: fn(&Pair) -> &Vec<Duration>) -> Duration {
    gaps.iter().flat_map(of).sum()
}

/// Longer than in etcd, and longer than usual.
fn is_late(tripod: &[Duration], etcd: &[Duration]) -> bool {
    Gaps::from(tripod).median > Gaps::from(etcd).median.max(USUAL_GAP)
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn writes_go_on_as_soon_as_in_etcd_whatever_befalls_the_leader() -> Result<()> {
    if !lab::enter()? {
        return Ok(());
    }
    let rounds = number("TRIPOD_FAULT_ROUNDS").unwrap_or(ROUNDS);
    let time = Duration::from_secs(number("TRIPOD_FAULT_SECONDS").unwrap_or(SECONDS));
    let rooms = (0..6).map(|at| Ok(Arc::new(Room::make(at)?))).collect::<Result<Vec<_>>>()?;
    let (ours, theirs) = rooms.split_at(3);
    let candidate = Options { rooms: ours.to_vec(), ..Options::candidate(3)? };
    let reference = Options { rooms: theirs.to_vec(), size: 3, ..Options::reference()? };
    let mut ours = Cluster::start(candidate).await?;
    let mut theirs = Cluster::start(reference).await?;
    let mut gaps = [(); FAULTS.len()].map(|()| (Vec::new(), Vec::new()));
    for round in 0..rounds + MORE_ROUNDS {
        let is_behind = total(&gaps, |(tripod, _)| tripod) > total(&gaps, |(_, etcd)| etcd);
        for (fault, (tripod, etcd)) in FAULTS.into_iter().zip(&mut gaps) {
            let is_done = tripod.len() as u64 == rounds && !is_late(tripod, etcd);
            if round >= rounds && is_done && !is_behind {
                continue;
            }
            // Side by side: whatever else the machine does holds both up.
            let (here, there) =
                tokio::join!(befall(&mut ours, fault, time), befall(&mut theirs, fault, time));
            tripod.push(here?);
            etcd.push(there?);
        }
    }
    eprintln!(
        "longest time without a write in s, median (worst) of {rounds} or more, fault for {time:?}"
    );
    eprintln!("{:22}| {:13} | etcd 3.5.1", "fault", "Tripod");
    let mut late = Vec::new();
    for (fault, (tripod, etcd)) in FAULTS.into_iter().zip(&gaps) {
        if is_late(tripod, etcd) {
            late.push(fault);
        }
        eprintln!("{fault:22}| {} | {}", Gaps::from(&tripod[..]), Gaps::from(&etcd[..]));
    }
    let tripod = total(&gaps, |(tripod, _)| tripod);
    let etcd = total(&gaps, |(_, etcd)| etcd);
    ensure!(late.is_empty(), "longer than etcd: {late:?}");
    ensure!(tripod <= etcd, "all together {tripod:?}, etcd {etcd:?}");
    ours.close()?;
    theirs.close()
}
