//! A cluster under load, its resource usage, and a well-behaved probe client that measures latency.

use std::{
    future::Future,
    sync::{
        Arc,
        atomic::{AtomicBool, Ordering},
    },
    time::{Duration, Instant},
};

use anyhow::{Context as _, Result, ensure};
use bytes::Bytes;
use futures::{StreamExt as _, TryStreamExt as _};
use tokio::{runtime::Runtime, task::JoinHandle};
use tripod_proto::{
    etcdserverpb as pb,
    etcdserverpb::{RequestOp, request_op::Request as Operation},
};

use crate::{
    client::Client,
    cluster::{Cluster, Options},
    http::Http,
    latency,
    process::require_open_files,
};

/// Open files that a test needs for its connections.
pub const OPEN_FILES_MIN: u64 = 8_192;
/// Timeout for one probe request under any load.
const PROBE_TIMEOUT: Duration = Duration::from_secs(30);
/// Interval between probe requests.
const PROBE_INTERVAL: Duration = Duration::from_millis(10);
/// Puts per transaction in `fill`.
const FILL_BATCH: usize = 128;
/// Concurrent transactions in `fill`.
const FILL_CONCURRENCY: usize = 8;

/// Runs a test that returns whether the leader stayed the same. Retries once, because a brief host
/// stall can also cause an election.
pub fn with_stable_leader(test: impl Fn() -> Result<bool>) -> Result<()> {
    ensure!(test()? || test()?, "leader changed in both attempts");
    Ok(())
}

/// Returns the CI size, or the full size with `TRIPOD_LIMITS=full`.
pub fn size(ci: usize, full: usize) -> usize {
    if std::env::var("TRIPOD_LIMITS").is_ok_and(|value| value == "full") { full } else { ci }
}

/// Converts bytes to MiB.
pub fn mib(bytes: u64) -> u64 {
    bytes >> 20
}

/// A cluster and a runtime for its clients.
pub struct Target {
    pub runtime: Runtime,
    pub cluster: Cluster,
}

impl Target {
    /// Starts one member with these flags.
    pub fn single(flags: &[&str]) -> Result<Self> {
        let options = Options::candidate(1)?;
        Self::start(flags.iter().fold(options, |options, flag| options.flag(*flag)))
    }

    pub fn start(options: Options) -> Result<Self> {
        require_open_files(OPEN_FILES_MIN)?;
        let runtime =
            tokio::runtime::Builder::new_multi_thread().worker_threads(2).enable_all().build()?;
        let cluster = runtime.block_on(Cluster::start(options))?;
        Ok(Self { runtime, cluster })
    }

    pub fn client(&self) -> Client {
        self.client_for(0, Duration::from_secs(60))
    }

    /// Returns a client for one member with the given call timeout.
    pub fn client_for(&self, index: usize, timeout: Duration) -> Client {
        // A client starts a task for its connection.
        let _guard = self.runtime.enter();
        Client::with_timeout(&self.cluster.members[index].client_url(), timeout)
    }

    pub fn http(&self) -> Http {
        self.cluster.members[0].http().timeout(Duration::from_secs(60))
    }

    pub fn port(&self) -> u16 {
        self.cluster.members[0].client_port()
    }

    pub fn run<T>(&self, work: impl Future<Output = Result<T>>) -> Result<T> {
        self.runtime.block_on(work)
    }

    /// Resident bytes of the first member.
    pub fn resident(&self) -> Result<u64> {
        resident_bytes(self.cluster.members[0].pid()?)
    }

    /// Open files of the first member.
    pub fn open_files(&self) -> Result<usize> {
        let pid = self.cluster.members[0].pid()?;
        Ok(std::fs::read_dir(format!("/proc/{pid}/fd"))?.count())
    }

    pub fn revision(&self) -> Result<i64> {
        self.run(self.client().revision())
    }

    /// Starts a client that writes and reads on its own connection until stopped.
    pub fn start_probe(&self) -> Probe {
        let client = self.client_for(0, PROBE_TIMEOUT);
        let stop = Arc::new(AtomicBool::new(false));
        let stopped = Arc::clone(&stop);
        let task = self.runtime.spawn(async move {
            let mut latencies = Vec::new();
            // Probe at least once, even if the scenario ends before this task starts.
            while latencies.is_empty() || !stopped.load(Ordering::Relaxed) {
                let value = Bytes::from(latencies.len().to_string());
                let start = Instant::now();
                client.put("probe", value.clone()).await.context("probe put")?;
                latencies.push(start.elapsed());
                let start = Instant::now();
                let read = client.get("probe").await.context("probe get")?;
                latencies.push(start.elapsed());
                ensure!(read.kvs.first().is_some_and(|kv| kv.value == value), "{read:?}");
                tokio::time::sleep(PROBE_INTERVAL).await;
            }
            Ok(latencies)
        });
        Probe { stop, task }
    }

    /// Stops the probe and checks that all of its requests succeeded.
    pub fn check_probe(&self, probe: Probe, scenario: &str) -> Result<()> {
        probe.stop.store(true, Ordering::Relaxed);
        let latencies = self.runtime.block_on(probe.task)?;
        let mut latencies = latencies.with_context(|| format!("during {scenario}"))?;
        latencies.sort_unstable();
        let last = latencies.len().checked_sub(1).context("the probe sent no requests")?;
        eprintln!("{scenario}: {} probe requests", latencies.len());
        latency::report("probe p99", latencies[last * 99 / 100]);
        latency::report("probe max", latencies[last]);
        Ok(())
    }

    /// Writes `count` keys of the form `PREFIX/000000000` with the same value, attached to `lease`
    /// unless it is 0.
    pub fn fill(&self, prefix: &str, count: usize, value: &[u8], lease: i64) -> Result<()> {
        let client = self.client();
        let value = Bytes::copy_from_slice(value);
        let batches = (0..count).step_by(FILL_BATCH).map(|first| {
            let puts = (first..count.min(first + FILL_BATCH))
                .map(|number| put_op(format!("{prefix}/{number:09}"), value.clone(), lease));
            let request = pb::TxnRequest { success: puts.collect(), ..Default::default() };
            let mut kv = client.kv();
            async move { kv.txn(request).await.map(drop) }
        });
        let writes = futures::stream::iter(batches)
            .buffer_unordered(FILL_CONCURRENCY)
            .try_collect::<Vec<()>>();
        self.run(async {
            writes.await?;
            Ok(())
        })
    }

    /// Counts the keys that start with `prefix/`.
    pub fn count(&self, prefix: &str) -> Result<i64> {
        let request = pb::RangeRequest {
            key: format!("{prefix}/").into(),
            range_end: format!("{prefix}0").into(),
            count_only: true,
            ..Default::default()
        };
        self.run(async { Ok(self.client().kv().range(request).await?.into_inner().count) })
    }

    /// Checks that a new client is served and that all members are still running.
    pub fn finish(self) -> Result<()> {
        self.run(async {
            let client = self.client();
            client.put("last", "1").await?;
            let read = client.get("last").await?;
            ensure!(read.kvs.len() == 1, "{read:?}");
            Ok(())
        })?;
        self.cluster.close()
    }
}

/// Builds a put operation for a transaction.
pub fn put_op(key: impl Into<Bytes>, value: impl Into<Bytes>, lease: i64) -> RequestOp {
    let put = pb::PutRequest { key: key.into(), value: value.into(), lease, ..Default::default() };
    RequestOp { request: Some(Operation::RequestPut(put)) }
}

/// Resident bytes of a process.
pub fn resident_bytes(pid: u32) -> Result<u64> {
    let statm = std::fs::read_to_string(format!("/proc/{pid}/statm"))?;
    let pages: u64 = statm.split(' ').nth(1).context("statm")?.parse()?;
    Ok(pages * 4096)
}

/// A running probe client, created by [`Target::start_probe`].
pub struct Probe {
    stop: Arc<AtomicBool>,
    task: JoinHandle<Result<Vec<Duration>>>,
}

/// Samples a process's resident memory and records the peak.
pub struct PeakMemory {
    stop: Arc<AtomicBool>,
    thread: std::thread::JoinHandle<u64>,
}

impl PeakMemory {
    pub fn watch(pid: u32) -> Self {
        let stop = Arc::new(AtomicBool::new(false));
        let stopped = Arc::clone(&stop);
        let thread = std::thread::spawn(move || {
            let mut peak = 0;
            while !stopped.load(Ordering::Relaxed) {
                peak = peak.max(resident_bytes(pid).unwrap_or_default());
                std::thread::sleep(Duration::from_millis(20));
            }
            peak
        });
        Self { stop, thread }
    }

    pub fn bytes(self) -> u64 {
        self.stop.store(true, Ordering::Relaxed);
        self.thread.join().unwrap_or(u64::MAX)
    }
}
