//! Benchmarks upstream etcd against a candidate, alternating between them on the same machine.
//!
//! Each round starts both sides from scratch: new data directory, new ports, identical flags, fsync
//! enabled. The side that runs first alternates between rounds. A row reports the median across
//! rounds, and its ratio is the median of the per-round ratios, which cancels out slow drift in
//! machine performance.
//!
//! Invariants:
//! - the two sides never run at the same time;
//! - every spawned process is killed at the end of its round, on error or panic, and on Ctrl-C or
//!   SIGTERM;
//! - a run with failed requests or incorrect values is flagged and never reported as clean.

mod certificates;
mod chart;
mod environment;
mod etcd;
mod report;
mod rows;
pub(super) mod server;

use std::{
    path::{Path, PathBuf},
    time::Duration,
};

use super::{
    load::{self, LoadError, Observer},
    plan::{Op, Plan, PlanError, StopCondition, TlsConnectors},
    process::{self, Memory},
    progress::Progress,
    verify::{self, RpcError},
    watch::{self, WatchPlan},
};
use certificates::Certificates;
pub use environment::Environment;
pub use etcd::{EtcdError, find as find_etcd};
pub use report::Report;
use rows::Group;
pub use rows::{Filter, FilterError, Row, RowOp};
use server::{Cluster, Supervisor};
pub use server::{Side, StartError};

/// Number of clients that preload keys for read workloads, regardless of the row.
const PRELOAD_CLIENTS: usize = 64;
/// Number of writing clients in the memory benchmark.
const MEMORY_CLIENTS: usize = 256;
/// Number of keys in the memory benchmark.
const MEMORY_KEYS: u64 = 100_000;
/// Value size in the memory benchmark.
const MEMORY_VALUE_BYTES: usize = 256;
/// Delay between the last write and the memory measurement, to let background work finish.
const MEMORY_SETTLE_TIME: Duration = Duration::from_secs(5);
/// Delay after startup, to keep startup work out of the measurement.
const START_SETTLE_TIME: Duration = Duration::from_millis(500);

/// Parameters of a comparison.
#[derive(Clone, Debug)]
pub struct Comparison {
    /// Path to the upstream etcd binary.
    pub etcd: PathBuf,
    /// Another Tripod build to use as the baseline instead of etcd.
    pub baseline: Option<PathBuf>,
    /// Candidate command line. The etcd flags replace `{flags}`, or are appended if it is absent.
    pub candidate: Vec<String>,
    /// Number of times each row is measured on each side.
    pub rounds: usize,
    /// Selects the rows to run.
    pub filter: Filter,
    /// Measurement duration of each load row.
    pub duration: Duration,
    /// Warm-up time before measurement starts.
    pub warmup: Duration,
    /// Number of keys in load rows.
    pub key_space: u64,
    /// Value size of load rows in bytes.
    pub value_bytes: usize,
    /// Random seed for keys and values.
    pub seed: u64,
    /// Number of load generator threads.
    pub threads: usize,
    /// Number of puts in the memory benchmark.
    pub memory_puts: u64,
    /// Parameters of the watch benchmark.
    pub watch: WatchPlan,
    /// Parent directory for the data directories.
    pub dir: PathBuf,
    /// How long to wait for a cluster to become healthy.
    pub start_timeout: Duration,
    /// Whether to use TLS for client and peer connections.
    pub tls: bool,
}

/// An error that aborts a comparison.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum CompareError {
    /// No usable etcd binary was found.
    #[error(transparent)]
    Etcd(#[from] EtcdError),
    /// A server did not start.
    #[error(transparent)]
    Start(#[from] StartError),
    /// The load generator failed.
    #[error(transparent)]
    Load(#[from] LoadError),
    /// An RPC outside the measured workload failed.
    #[error(transparent)]
    Rpc(#[from] RpcError),
    /// The plan is invalid.
    #[error(transparent)]
    Plan(#[from] PlanError),
    /// Certificate generation failed.
    #[error(transparent)]
    Tls(#[from] tripod_net::tls::Error),
    /// The filter matches no rows.
    #[error("no benchmark matches the filter")]
    NoMatchingRows,
}

/// One measurement of one row on one side.
#[derive(Clone, Debug, Default, serde::Serialize)]
pub struct Sample {
    /// Zero-based round number.
    pub round: usize,
    /// Measured value: requests per second, bytes, or microseconds of CPU time.
    pub value: f64,
    /// Median latency in microseconds.
    pub p50_us: Option<f64>,
    /// 99th percentile of latency in microseconds.
    pub p99_us: Option<f64>,
    /// CPU time of all servers per request, in microseconds.
    pub server_cpu_us: Option<f64>,
    /// CPU time of the load generator per request, in microseconds.
    pub client_cpu_us: Option<f64>,
    /// Additional metrics by name.
    #[serde(rename = "more")]
    pub extra_metrics: Vec<(&'static str, f64)>,
    /// Problems that make this sample unreliable.
    #[serde(rename = "faults")]
    pub problems: Vec<String>,
}

/// Runs the comparison.
///
/// # Errors
/// Fails if either side cannot be measured at all. Failed requests are recorded in
/// [`Sample::problems`] instead.
pub fn run(comparison: &Comparison, progress: &mut Progress) -> Result<Report, CompareError> {
    let reference = match &comparison.baseline {
        Some(binary) => Side::baseline(binary),
        None => {
            etcd::check(&comparison.etcd)?;
            Side::etcd(&comparison.etcd)
        }
    };
    let groups = rows::groups(&comparison.filter);
    if groups.is_empty() {
        return Err(CompareError::NoMatchingRows);
    }
    let supervisor = Supervisor::new()?;
    let certificates =
        comparison.tls.then(|| Certificates::generate(&comparison.dir)).transpose()?;
    let sides = [reference, Side::candidate(&comparison.candidate)?];
    let environment = Environment::read(&comparison.dir, &sides, comparison.seed);
    let mut report = Report::new(environment, comparison, sides[0].name, &groups);
    let steps = comparison.rounds * groups.len() * sides.len();
    let mut step = 0;
    for round in 0..comparison.rounds {
        for group in &groups {
            for offset in 0..sides.len() {
                let index = (offset + round) % sides.len();
                let side = &sides[index];
                let text =
                    format!("round {} of {}, {}, {group}", round + 1, comparison.rounds, side.name);
                progress.set(as_u64(step), as_u64(steps), || text.clone());
                let mut bench = Bench {
                    comparison,
                    supervisor: &supervisor,
                    certificates: certificates.as_ref(),
                    side,
                    round,
                    progress,
                };
                for (row, sample) in bench.run_group(group)? {
                    bench
                        .progress
                        .println(&format!("{text}: {}", report::format_sample(&row, &sample)));
                    report.add(&row, index, sample);
                }
                step += 1;
            }
        }
    }
    progress.finish();
    Ok(report)
}

fn as_u64(value: usize) -> u64 {
    u64::try_from(value).unwrap_or(u64::MAX)
}

/// One side in one round.
struct Bench<'a> {
    comparison: &'a Comparison,
    supervisor: &'a Supervisor,
    certificates: Option<&'a Certificates>,
    side: &'a Side,
    round: usize,
    progress: &'a mut Progress,
}

impl Bench<'_> {
    fn run_group(&mut self, group: &Group) -> Result<Vec<(Row, Sample)>, CompareError> {
        let cluster = Cluster::start(
            self.supervisor,
            self.side,
            group.members,
            self.certificates,
            &self.comparison.dir,
            self.comparison.start_timeout,
        )?;
        std::thread::sleep(START_SETTLE_TIME);
        match group.rows.first().map(|row| row.op) {
            Some(RowOp::Memory) => self.run_memory_row(group, &cluster),
            Some(RowOp::Watch) => self.run_watch_row(group, &cluster),
            _ => self.run_load_rows(group, &cluster),
        }
    }

    fn tls_connectors(&self) -> Option<TlsConnectors> {
        self.certificates.map(|certificates| certificates.connectors.clone())
    }

    fn plan(&self, cluster: &Cluster, row: &Row, op: Op) -> Plan {
        Plan {
            endpoints: cluster.endpoints().to_vec(),
            tls: self.tls_connectors(),
            clients: row.clients,
            threads: self.comparison.threads,
            warmup: self.comparison.warmup,
            stop: StopCondition::After(self.comparison.duration),
            op,
            protocol: row.protocol,
            key_space: self.comparison.key_space,
            value_bytes: self.comparison.value_bytes,
            seed: self.comparison.seed,
            ..Plan::default()
        }
    }

    fn run_load_rows(
        &self,
        group: &Group,
        cluster: &Cluster,
    ) -> Result<Vec<(Row, Sample)>, CompareError> {
        let mut samples = vec![];
        let mut problems = vec![];
        if group.rows.iter().any(|row| row.op.load_op().is_some_and(Op::reads)) {
            let plan = Plan {
                clients: PRELOAD_CLIENTS,
                endpoints: cluster.endpoints().to_vec(),
                tls: self.tls_connectors(),
                key_space: self.comparison.key_space,
                value_bytes: self.comparison.value_bytes,
                seed: self.comparison.seed,
                ..Plan::default()
            };
            problems = load::preload(&plan, &mut ())?.summary.problems();
        }
        for row in &group.rows {
            let Some(op) = row.op.load_op() else { continue };
            let mut sample = self.run_load(cluster, &self.plan(cluster, row, op))?;
            sample.problems.extend(problems.iter().cloned());
            samples.push((row.clone(), sample));
        }
        Ok(samples)
    }

    fn run_load(&self, cluster: &Cluster, plan: &Plan) -> Result<Sample, CompareError> {
        let mut meter = CpuMeter { pids: cluster.pids(), cpu_at_start: None, cpu_at_end: None };
        let result = load::run(plan, &mut meter)?;
        let mut summary = result.summary;
        if plan.op.writes() {
            summary.verification = Some(verify::run(plan, &result.acked_writes)?);
        }
        #[expect(clippy::cast_precision_loss, reason = "counts are far below 2^52")]
        let requests = summary.requests as f64;
        Ok(Sample {
            round: self.round,
            value: summary.per_second,
            p50_us: Some(summary.latency_us.p50),
            p99_us: Some(summary.latency_us.p99),
            server_cpu_us: meter.cpu_time().map(|used| used.as_secs_f64() * 1e6 / requests),
            client_cpu_us: summary.client_cpu_us_per_request,
            extra_metrics: vec![],
            problems: summary.problems(),
        })
    }

    fn run_memory_row(
        &self,
        group: &Group,
        cluster: &Cluster,
    ) -> Result<Vec<(Row, Sample)>, CompareError> {
        let Some(row) = group.rows.first() else { return Ok(vec![]) };
        let plan = Plan {
            clients: MEMORY_CLIENTS,
            warmup: Duration::ZERO,
            stop: StopCondition::Total(self.comparison.memory_puts),
            key_space: MEMORY_KEYS,
            value_bytes: MEMORY_VALUE_BYTES,
            sequential: true,
            ..self.plan(cluster, row, Op::Put)
        };
        let mut sample = self.run_load(cluster, &plan)?;
        std::thread::sleep(MEMORY_SETTLE_TIME);
        let memory: Vec<Memory> =
            cluster.pids().into_iter().filter_map(process::memory_usage).collect();
        #[expect(clippy::cast_precision_loss, reason = "bytes of memory are far below 2^52")]
        let total = |field: fn(&Memory) -> u64| memory.iter().map(field).sum::<u64>() as f64;
        if memory.is_empty() {
            sample.problems.push("failed to read memory usage".into());
        }
        sample.extra_metrics = vec![
            ("puts_per_second", sample.value),
            ("anonymous_bytes", total(|m| m.anonymous_bytes)),
            ("peak_bytes", total(|m| m.peak_bytes)),
        ];
        sample.value = total(|m| m.resident_bytes);
        Ok(vec![(row.clone(), sample)])
    }

    fn run_watch_row(
        &self,
        group: &Group,
        cluster: &Cluster,
    ) -> Result<Vec<(Row, Sample)>, CompareError> {
        let Some(row) = group.rows.first() else { return Ok(vec![]) };
        let plan = WatchPlan {
            endpoints: cluster.endpoints().to_vec(),
            tls: self.tls_connectors(),
            ..self.comparison.watch.clone()
        };
        let pids = cluster.pids();
        let summary = watch::run(&plan, &|| total_cpu_time(&pids))?;
        let sample = Sample {
            round: self.round,
            value: summary.server_cpu_us_per_delivery.unwrap_or(f64::NAN),
            p50_us: Some(summary.latency_us.p50),
            p99_us: Some(summary.latency_us.p99),
            server_cpu_us: None,
            client_cpu_us: None,
            extra_metrics: summary.metrics(),
            problems: summary.problems(),
        };
        Ok(vec![(row.clone(), sample)])
    }
}

fn total_cpu_time(pids: &[u32]) -> Option<Duration> {
    pids.iter().map(|&pid| process::cpu_time(pid)).sum()
}

/// Measures server CPU time during the measurement window.
struct CpuMeter {
    pids: Vec<u32>,
    cpu_at_start: Option<Duration>,
    cpu_at_end: Option<Duration>,
}

impl CpuMeter {
    fn cpu_time(&self) -> Option<Duration> {
        self.cpu_at_end?.checked_sub(self.cpu_at_start?)
    }
}

impl Observer for CpuMeter {
    fn on_window_open(&mut self) {
        self.cpu_at_start = total_cpu_time(&self.pids);
    }

    fn on_window_close(&mut self) {
        self.cpu_at_end = total_cpu_time(&self.pids);
    }
}

/// Returns the default parent of the data directories: under `target`, on the same disk as the
/// sources.
pub fn default_dir() -> PathBuf {
    Path::new("target").join("bench-data")
}
