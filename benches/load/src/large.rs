//! Measures what grows with the size of a store: pages, compaction, a restart and a new member.
//!
//! One client keeps writing during each maintenance task, and its slowest put is reported. The run fails
//! unless the new member and a restored backup have the original's hash.

use std::{
    ffi::OsStr,
    path::{Path, PathBuf},
    process::Command,
    time::{Duration, Instant},
};

use anyhow::{Context as _, Result, ensure};
use tokio::runtime::Runtime;
use tonic::transport::Channel;
use tripod_proto::etcdserverpb::{
    CompactionRequest, DefragmentRequest, HashKvRequest, PutRequest, RangeRequest,
    kv_client::KvClient, maintenance_client::MaintenanceClient,
};

use super::{
    Observer, Progress, StopCondition,
    compare::{
        Side,
        server::{Cluster, Supervisor},
    },
    load, members,
    output::format_thousands,
    process, render,
    stats::median,
};

/// Keys per page, as kube-apiserver reads them, and the number of pages that are timed.
const PAGE_KEYS: i64 = 500;
const PAGES: u64 = 15;
/// The share of the keys that are written again, and so of the revisions that are compacted.
const REWRITE_DIVISOR: u64 = 5;
/// Pause between the puts during a task, and between the checks of a new member.
const PAUSE: Duration = Duration::from_millis(10);

/// Parameters of a run.
#[derive(Clone, Debug)]
pub struct Plan {
    /// Number of keys.
    pub keys: u64,
    /// Size of a value in bytes.
    pub value_bytes: usize,
    /// The Tripod binary.
    pub tripod: PathBuf,
    /// An etcd binary to measure afterward.
    pub etcd: Option<PathBuf>,
    /// Whether to defragment too, which rewrites the store.
    pub defragments: bool,
    /// Parent of the data directories. It needs room for four copies of the data.
    pub dir: PathBuf,
    /// How long one step may take.
    pub timeout: Duration,
}

impl Plan {
    /// Returns the most that a run stores: two members, a snapshot, and the rewritten keys.
    fn bytes_max(&self) -> u64 {
        self.keys.saturating_mul(4 * (self.value_bytes as u64 + 100))
    }
}

/// Runs the benchmark, and returns a table with a row for each step and a column for each server.
///
/// # Errors
/// Fails if a server does not start, a request fails, a step times out, or two hashes differ.
pub fn run(plan: &Plan) -> Result<String> {
    std::fs::create_dir_all(&plan.dir).with_context(|| format!("create {}", plan.dir.display()))?;
    let (dir, disk) = (plan.dir.display(), rustix::fs::statvfs(&plan.dir)?);
    let [needed, free] =
        [plan.bytes_max(), disk.f_bavail.saturating_mul(disk.f_frsize)].map(|it| it / 1_000_000);
    ensure!(
        needed <= free,
        "the run needs {needed} MB, but {dir} has {free}; lower --keys, or change --dir"
    );
    Progress::new(1)
        .println(&format!("using up to {needed} MB in {dir}, which is freed at the end"));
    let mut tripod = Side::baseline(&plan.tripod);
    tripod.name = "Tripod";
    let sides = [Some(tripod), plan.etcd.as_deref().map(Side::etcd)];
    let (supervisor, mut header, mut rows) = (Supervisor::new()?, vec!["step"], Vec::new());
    for side in sides.iter().flatten() {
        let cluster = Cluster::create(&supervisor, side, 2, None, &plan.dir)?;
        let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build()?;
        let mut run = Run { plan, side, cluster, runtime, results: Vec::new() };
        run.all_steps().with_context(|| side.name)?;
        header.push(side.name);
        rows.resize(rows.len().max(run.results.len()), Vec::new());
        for (row, (step, result)) in rows.iter_mut().zip(run.results) {
            row.extend(row.is_empty().then(|| step.to_owned()).into_iter().chain([result]));
        }
    }
    rows.iter_mut().for_each(|row| row.resize(header.len(), "not measured".to_owned()));
    Ok(tripod_common::table::table(&header, &rows))
}

struct Run<'a> {
    plan: &'a Plan,
    side: &'a Side,
    cluster: Cluster,
    runtime: Runtime,
    results: Vec<(&'static str, String)>,
}

struct LoadProgress(Progress, u64);

impl Observer for LoadProgress {
    fn on_progress(&mut self, completed: u64, _: Duration) {
        self.0.set(completed, self.1, || "puts".to_owned());
    }
}

fn seconds(time: Duration) -> String {
    format!("{:.1} s", time.as_secs_f64())
}

/// Returns the revision that a member has applied.
async fn revision(channel: &Channel) -> Result<i64> {
    let request = RangeRequest { key: "x".into(), serializable: true, ..Default::default() };
    let response = KvClient::new(channel.clone()).range(request).await?.into_inner();
    Ok(response.header.context("no header")?.revision)
}

impl Run<'_> {
    fn all_steps(&mut self) -> Result<()> {
        self.launch(0, 1)?;
        self.load("load", self.plan.keys, true)?;
        let memory =
            process::memory_usage(self.cluster.pids()[0]).context("cannot read the memory")?;
        self.record("resident memory", format!("{} MB", memory.resident_bytes / 1_000_000));
        self.pages()?;
        self.load("rewrite a fifth", self.plan.keys.div_ceil(REWRITE_DIVISOR), false)?;
        self.maintain("compact", async |channel| {
            let request = CompactionRequest { revision: revision(&channel).await?, physical: true };
            Ok(KvClient::new(channel).compact(request).await.map(drop)?)
        })?;
        if self.plan.defragments {
            self.maintain("defragment", async |channel| {
                Ok(MaintenanceClient::new(channel)
                    .defragment(DefragmentRequest {})
                    .await
                    .map(drop)?)
            })?;
        }
        let revision = self.runtime.block_on(revision(&self.channel(0)?))?;
        let hash = self.hash(0, revision)?;
        self.cluster.kill(0);
        let started = Instant::now();
        self.launch(0, 1)?;
        self.record("restart after a kill", seconds(started.elapsed()));
        self.add_member()?;
        for member in [0, 1] {
            ensure!(self.hash(member, revision)? == hash, "member {member} has another hash");
        }
        // etcd restores with another program.
        if self.side.binary == self.plan.tripod {
            self.back_up_and_restore()?;
            ensure!(self.hash(0, revision)? == hash, "the restored member has another hash");
        }
        Ok(())
    }

    fn record(&mut self, step: &'static str, result: String) {
        Progress::new(1).println(&format!("{}: {step}: {result}", self.side.name));
        self.results.push((step, result));
    }

    fn channel(&self, member: usize) -> Result<Channel> {
        let _runtime = self.runtime.enter();
        members::channel(&self.cluster, member, self.plan.timeout)
    }

    fn spawn(&mut self, member: usize, members: usize) -> Result<()> {
        let quota = self.plan.bytes_max().max(1 << 31);
        let flags = [format!("--quota-backend-bytes={quota}")];
        Ok(self.cluster.launch(self.side, member, members, &flags)?)
    }

    fn launch(&mut self, member: usize, members: usize) -> Result<()> {
        self.spawn(member, members)?;
        Ok(self.cluster.wait_healthy(self.side, self.plan.timeout)?)
    }

    fn load(&mut self, step: &'static str, puts: u64, sequential: bool) -> Result<()> {
        let plan = super::Plan {
            endpoints: self.cluster.endpoints()[..1].to_vec(),
            warmup: Duration::ZERO,
            stop: StopCondition::Total(puts),
            key_space: self.plan.keys,
            value_bytes: self.plan.value_bytes,
            sequential,
            ..super::Plan::default()
        };
        let mut progress = LoadProgress(Progress::new(puts), puts);
        let summary = load::run(&plan, &mut progress)?.summary;
        progress.0.finish();
        ensure!(summary.is_clean(), "{step}: {}", summary.problems().join("; "));
        self.record(step, format!("{} puts/s", format_thousands(summary.per_second)));
        Ok(())
    }

    /// Reads pages from the first half of the keys, each with the count of all the remaining ones.
    fn pages(&mut self) -> Result<()> {
        let (mut client, mut times) = (KvClient::new(self.channel(0)?), Vec::new());
        for first in (0..PAGES).map(|page| page * self.plan.keys / (2 * PAGES)) {
            let (key, range_end) = (render::key(first).to_vec().into(), vec![0].into());
            let request = RangeRequest { key, range_end, limit: PAGE_KEYS, ..Default::default() };
            let started = Instant::now();
            let count = self.runtime.block_on(client.range(request))?.into_inner().count;
            times.push(started.elapsed().as_secs_f64() * 1e3);
            ensure!(count.cast_unsigned() == self.plan.keys - first, "a page counts {count} keys");
        }
        self.record("page of 500 keys", format!("{:.1} ms", median(&times).unwrap_or_default()));
        Ok(())
    }

    /// Times `task`, which gets a connection to the first member, and the puts during it.
    fn maintain(
        &mut self,
        step: &'static str,
        task: impl AsyncFnOnce(Channel) -> Result<()>,
    ) -> Result<()> {
        let (mut client, channel) = (KvClient::new(self.channel(0)?), self.channel(0)?);
        let (started, mut slowest, mut sent_at) = (Instant::now(), Duration::ZERO, None);
        let mut progress = Progress::new(1);
        let puts = async {
            loop {
                let sent = *sent_at.insert(Instant::now());
                client.put(PutRequest { key: "probe".into(), ..Default::default() }).await?;
                (slowest, sent_at) = (slowest.max(sent.elapsed()), None);
                ensure!(started.elapsed() < self.plan.timeout, "timed out");
                progress.set(0, 1, || format!("{step}: {}", seconds(started.elapsed())));
                tokio::time::sleep(PAUSE).await;
            }
        };
        let result = self.runtime.block_on(async {
            tokio::select! { result = task(channel) => result, result = puts => result }
        });
        progress.finish();
        result.context(step)?;
        let slowest = slowest.max(sent_at.map_or(Duration::ZERO, |at| at.elapsed())).as_millis();
        self.record(step, format!("{}; slowest put {slowest} ms", seconds(started.elapsed())));
        Ok(())
    }

    fn add_member(&mut self) -> Result<()> {
        let id = self.runtime.block_on(members::add_learner(&self.cluster, self.channel(0)?))?;
        self.spawn(1, 2)?;
        let new = self.channel(1)?;
        self.maintain("a new member catches up", async |first| {
            let mut target = 0;
            // The first round brings it to the snapshot, and the second to the puts of the meantime.
            for _ in 0..2 {
                target = target.max(revision(&first).await?);
                while !revision(&new).await.is_ok_and(|revision| revision >= target) {
                    tokio::time::sleep(PAUSE).await;
                }
            }
            Ok(())
        })?;
        // etcd's learners compute no hash.
        self.runtime.block_on(members::promote(self.channel(0)?, id, self.plan.timeout))?;
        Ok(self.cluster.wait_healthy(self.side, self.plan.timeout)?)
    }

    fn hash(&self, member: usize, revision: i64) -> Result<u32> {
        Progress::new(1).println(&format!("{}: hashing member {member}", self.side.name));
        let mut client = MaintenanceClient::new(self.channel(member)?);
        Ok(self.runtime.block_on(client.hash_kv(HashKvRequest { revision }))?.into_inner().hash)
    }

    fn snapshot(
        &mut self,
        step: &'static str,
        verb: &str,
        file: &Path,
        flags: &[&OsStr],
    ) -> Result<()> {
        let (mut command, started) = (Command::new(&self.plan.tripod), Instant::now());
        Progress::new(1).println(&format!("{}: starting the {step}", self.side.name));
        let output = command.args(["snapshot", verb]).arg(file).args(flags).output()?;
        ensure!(output.status.success(), "{step}: {}", String::from_utf8_lossy(&output.stderr));
        self.record(step, seconds(started.elapsed()));
        Ok(())
    }

    fn back_up_and_restore(&mut self) -> Result<()> {
        let [first, second] = [0, 1].map(|member| self.cluster.data_dir(member));
        // It makes room for the backup, which needs no quorum.
        self.cluster.kill(1);
        std::fs::remove_dir_all(&second)?;
        let endpoint = format!("--endpoints=http://{}", self.cluster.endpoints()[0]);
        self.snapshot("backup", "save", &second, &[endpoint.as_ref()])?;
        self.cluster.kill(0);
        std::fs::remove_dir_all(&first)?;
        let url = self.cluster.peer_url(0);
        let flags =
            [format!("--initial-cluster=m0={url}"), format!("--initial-advertise-peer-urls={url}")];
        let flags = [
            "--name=m0".as_ref(),
            "--bump-revision=0".as_ref(),
            flags[0].as_ref(),
            flags[1].as_ref(),
            "--data-dir".as_ref(),
            first.as_os_str(),
        ];
        self.snapshot("restore", "restore", &second, &flags)?;
        self.launch(0, 1)
    }
}
