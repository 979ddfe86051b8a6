//! `tripod bench`: command-line interface of the benchmarks.

mod large;

use std::{
    fs,
    path::{Path, PathBuf},
    time::Duration,
};

use anyhow::{Context, bail};
use tripod_bench::{
    Observer, Op, Plan, Progress, Protocol, StopCondition, Summary,
    compare::{self, Comparison, Filter},
    load, orchestrator,
    output::format_thousands,
    plan::{self, TlsConnectors, TlsFiles},
    verify,
    watch::WatchPlan,
};

use crate::output;

/// Measure the throughput and latency of an etcd endpoint
#[derive(Debug, clap::Args)]
#[command(args_conflicts_with_subcommands = true)]
pub(crate) struct BenchArgs {
    #[command(subcommand)]
    command: Option<BenchCommand>,
    #[command(flatten)]
    load: LoadArgs,
}

#[derive(Debug, clap::Subcommand)]
enum BenchCommand {
    /// Compare with upstream etcd in alternating runs on fresh clusters
    Compare(Box<CompareArgs>),
    /// Load a large store, then page, compact, restart, add a member, back up and restore
    Large(large::LargeArgs),
    /// Measure pod startup throughput on simulated nodes
    Orchestrator(OrchestratorArgs),
}

/// Arguments of `bench orchestrator`.
#[derive(Debug, clap::Args)]
pub(crate) struct OrchestratorArgs {
    /// Number of simulated nodes
    #[arg(long, default_value_t = 100, value_parser = clap::value_parser!(u16).range(1..=5000))]
    nodes: u16,
    /// Total number of pods
    #[arg(long, default_value_t = 2000, value_parser = clap::value_parser!(u32).range(1..=500_000))]
    pods: u32,
    /// Number of Deployments, each with a distinct pod template and a Service [default: one per 30
    /// pods]
    #[arg(long, value_parser = clap::value_parser!(u16).range(1..=20_000))]
    templates: Option<u16>,
    /// Number of namespaces [default: one per 3,000 pods]
    #[arg(long, value_parser = clap::value_parser!(u16).range(1..=10_000))]
    namespaces: Option<u16>,
    /// Directory for the member's data
    #[arg(long, value_name = "DIR", default_value_os_t = std::env::temp_dir())]
    dir: PathBuf,
    /// The Tripod binary to measure [default: this one]
    #[arg(long, value_name = "FILE")]
    server: Option<PathBuf>,
    /// Maximum time to wait for each phase, such as for all pods to be running
    #[arg(long, default_value_t = 900.0, value_name = "SECONDS")]
    deadline: f64,
    /// Fail if the p99 latency of any API call exceeds this many milliseconds
    #[arg(long, value_name = "MS")]
    p99_max: Option<f64>,
    /// Also run at a tenth of the size, print the ratios of CPU time per change, and fail if one
    /// exceeds this
    #[arg(long, value_name = "RATIO")]
    ratio_max: Option<f64>,
}

fn run_orchestrator(args: &OrchestratorArgs) -> anyhow::Result<()> {
    // One connection per node.
    crate::serve::raise_file_limit();
    let pods = usize::try_from(args.pods)?;
    let plan = orchestrator::Plan {
        nodes: args.nodes.into(),
        pods,
        templates: args.templates.map_or(pods.div_ceil(30), usize::from),
        namespaces: args.namespaces.map_or(pods.div_ceil(3000), usize::from),
        dir: args.dir.clone(),
        timeout: duration_from_flag("deadline", args.deadline)?,
    };
    let server = args.server.clone().map_or_else(std::env::current_exe, Ok)?;
    let run = |plan: &orchestrator::Plan| {
        let report = orchestrator::run(plan, &server, &mut Progress::new(plan.pods as u64))?;
        output::print_line(&report.to_text());
        anyhow::Ok(report)
    };
    let small = args.ratio_max.map(|_| run(&plan.tenth())).transpose()?;
    let report = run(&plan)?;
    if let Some((small, limit)) = small.as_ref().zip(args.ratio_max) {
        let scaling = orchestrator::Scaling { small, large: &report };
        output::print_line(&scaling.to_text());
        let (change, ratio) = scaling.worst().context("failed to read the server's CPU time")?;
        anyhow::ensure!(
            ratio <= limit,
            "CPU time per {change} grew {ratio:.2} times, which exceeds the limit of {limit}"
        );
    }
    let (slowest, p99_ms) = report.slowest();
    if let Some(limit) = args.p99_max.filter(|limit| p99_ms > *limit) {
        anyhow::bail!("{slowest}: p99 latency of {p99_ms:.1} ms exceeds the limit of {limit} ms");
    }
    Ok(())
}

/// Arguments of `bench compare`.
#[derive(Debug, clap::Args)]
pub(crate) struct CompareArgs {
    /// Upstream etcd binary [default: the one installed by scripts/install-etcd.sh, or etcd on
    /// PATH]
    #[arg(long, value_name = "PATH")]
    etcd: Option<PathBuf>,
    /// Use another Tripod binary, run as `PATH serve`, as the baseline instead of etcd
    #[arg(long, value_name = "PATH", conflicts_with = "etcd")]
    baseline: Option<PathBuf>,
    /// Candidate binary, run as `PATH serve` [default: this binary]
    #[arg(long, value_name = "PATH")]
    tripod: Option<PathBuf>,
    /// Custom candidate command, split on whitespace; `{flags}` expands to the etcd flags
    #[arg(long, value_name = "TEMPLATE", conflicts_with = "tripod")]
    candidate_cmd: Option<String>,
    /// Number of times each benchmark runs against each server
    #[arg(long, default_value_t = 5)]
    rounds: usize,
    /// Filter benchmarks by members=, clients=, protocol= and op= (put, get, serializable, txn,
    /// mixed, memory, watch); repeat a name to select several values
    #[arg(long, value_name = "NAME=VALUE,...", default_value = "")]
    only: Vec<String>,
    /// Measurement duration of each benchmark
    #[arg(long, default_value_t = 3.0, value_name = "SECONDS")]
    duration: f64,
    /// Warm-up time before measurement starts
    #[arg(long, default_value_t = 1.0, value_name = "SECONDS")]
    warmup: f64,
    /// Number of keys
    #[arg(long, default_value_t = 10_000)]
    key_space: u64,
    /// Size of a value in bytes
    #[arg(long, default_value_t = 256, value_name = "BYTES")]
    value_size: usize,
    /// Random seed for keys and values
    #[arg(long, default_value_t = 1)]
    seed: u64,
    /// Number of load generator threads (1 or 2)
    #[arg(long, default_value_t = 1)]
    threads: usize,
    /// Number of puts in the memory benchmark
    #[arg(long, default_value_t = 1_000_000)]
    memory_puts: u64,
    /// Number of watchers in the watch benchmark
    #[arg(long, default_value_t = 10_000)]
    watchers: usize,
    /// Number of keys in the watch benchmark, each written once per second
    #[arg(long, default_value_t = 100)]
    watch_keys: u64,
    /// Duration in seconds of each watch benchmark phase (without and with watchers)
    #[arg(long, default_value_t = 5)]
    watch_seconds: u32,
    /// Parent of the data directories; should be on the disk under test
    #[arg(long, value_name = "DIR", default_value_os_t = compare::default_dir())]
    dir: PathBuf,
    /// Maximum time to wait for a cluster to become healthy
    #[arg(long, default_value_t = 30.0, value_name = "SECONDS")]
    start_deadline: f64,
    /// Use client and peer TLS, with the same certificates for both servers
    #[arg(long)]
    tls: bool,
    /// Print JSON instead of tables
    #[arg(long)]
    json: bool,
    /// Also write the JSON report to this file
    #[arg(long, value_name = "FILE")]
    out: Option<PathBuf>,
    /// Write an SVG chart of the throughput results to this file
    #[arg(long, value_name = "FILE")]
    chart: Option<PathBuf>,
}

/// Maximum number of rounds in a comparison.
const ROUNDS_MAX: usize = 1_000;
/// Limits of the watch benchmark.
const WATCHERS_MAX: usize = 1_000_000;
const WATCH_KEYS_MAX: u64 = 10_000;
const WATCH_SECONDS_MAX: u32 = 3_600;

impl CompareArgs {
    fn comparison(&self) -> anyhow::Result<Comparison> {
        if !(1..=ROUNDS_MAX).contains(&self.rounds) {
            bail!("--rounds {}: must be between 1 and {ROUNDS_MAX}", self.rounds);
        }
        if !(1..=WATCHERS_MAX).contains(&self.watchers)
            || !(1..=WATCH_KEYS_MAX).contains(&self.watch_keys)
            || !(1..=WATCH_SECONDS_MAX).contains(&self.watch_seconds)
        {
            bail!(
                "the watch benchmark requires 1-{WATCHERS_MAX} watchers, 1-{WATCH_KEYS_MAX} keys, 1-{WATCH_SECONDS_MAX} s"
            );
        }
        let serve = |path: &Path| vec![path.display().to_string(), "serve".into()];
        let candidate = match (&self.candidate_cmd, &self.tripod) {
            (Some(template), _) => template.split_whitespace().map(str::to_owned).collect(),
            (None, Some(path)) => serve(path),
            (None, None) => serve(&std::env::current_exe()?),
        };
        Ok(Comparison {
            etcd: match self.baseline {
                Some(_) => PathBuf::new(),
                None => compare::find_etcd(self.etcd.as_deref())?,
            },
            baseline: self.baseline.clone(),
            candidate,
            rounds: self.rounds,
            filter: self.only.join(",").parse::<Filter>()?,
            duration: duration_from_flag("duration", self.duration)?,
            warmup: duration_from_flag("warmup", self.warmup)?,
            key_space: self.key_space,
            value_bytes: self.value_size,
            seed: self.seed,
            threads: self.threads,
            memory_puts: self.memory_puts,
            watch: WatchPlan {
                watchers: self.watchers,
                keys: self.watch_keys,
                seconds: self.watch_seconds,
                value_bytes: self.value_size.max(WATCH_VALUE_BYTES_MIN),
                seed: self.seed,
                ..WatchPlan::default()
            },
            dir: self.dir.clone(),
            start_timeout: duration_from_flag("start-deadline", self.start_deadline)?,
            tls: self.tls,
        })
    }
}

/// Values must be large enough for the stamp that watchers use to check ordering.
const WATCH_VALUE_BYTES_MIN: usize = 24;

fn run_compare(args: &CompareArgs) -> anyhow::Result<()> {
    let comparison = args.comparison()?;
    let mut progress = Progress::new(1);
    let report = compare::run(&comparison, &mut progress)?;
    let json = serde_json::to_string_pretty(&report)?;
    if let Some(path) = &args.out {
        fs::write(path, &json).with_context(|| format!("cannot write {}", path.display()))?;
    }
    output::print_line(&if args.json { json } else { report.to_text() });
    if let Some(path) = &args.chart {
        fs::write(path, report.to_svg())
            .with_context(|| format!("cannot write {}", path.display()))?;
    }
    let problems = report.problems();
    if problems.is_empty() {
        Ok(())
    } else {
        bail!("comparison finished with {} problems", problems.len())
    }
}

/// Certificates for https endpoints.
#[derive(Debug, Default, clap::Args)]
pub(crate) struct TlsArgs {
    /// CA bundle for verifying server certificates [default: system roots]
    #[arg(long, value_name = "FILE")]
    cacert: Option<PathBuf>,
    /// Client certificate
    #[arg(long, value_name = "FILE", requires = "key")]
    cert: Option<PathBuf>,
    /// Private key for --cert
    #[arg(long, value_name = "FILE", requires = "cert")]
    key: Option<PathBuf>,
    /// Skip server certificate verification
    #[arg(long)]
    insecure_skip_tls_verify: bool,
}

impl TlsArgs {
    /// Returns TLS connectors if `endpoints` use HTTPS.
    fn connectors(&self, endpoints: &[String]) -> anyhow::Result<Option<TlsConnectors>> {
        let https_count = endpoints.iter().filter(|url| url.starts_with("https://")).count();
        if https_count == 0 {
            return Ok(None);
        }
        if https_count != endpoints.len() {
            bail!("--endpoints: cannot mix https:// and plaintext endpoints");
        }
        let files = TlsFiles {
            cacert: self.cacert.clone().unwrap_or_default(),
            cert: self.cert.clone().unwrap_or_default(),
            key: self.key.clone().unwrap_or_default(),
            skip_verify: self.insecure_skip_tls_verify,
        };
        Ok(Some(TlsConnectors::new(&files)?))
    }
}

/// Arguments of a single load run.
#[derive(Debug, clap::Args)]
pub(crate) struct LoadArgs {
    /// Endpoints to distribute connections across
    #[arg(
        long,
        value_delimiter = ',',
        default_value = "http://127.0.0.1:2379",
        value_name = "URLS"
    )]
    endpoints: Vec<String>,
    /// Operation to benchmark
    #[arg(long, value_enum, default_value_t = Op::Put)]
    op: Op,
    /// Client protocol
    #[arg(long, value_enum, default_value_t = Protocol::Grpc)]
    protocol: Protocol,
    /// Number of clients, each with one request in flight
    #[arg(long, default_value_t = 256)]
    clients: usize,
    /// Number of gRPC connections shared by the clients [default: one per ten clients]
    #[arg(long)]
    conns: Option<usize>,
    /// Number of load generator threads (1 or 2)
    #[arg(long, default_value_t = 1)]
    threads: usize,
    /// Stop after this many measured requests
    #[arg(long, conflicts_with = "duration")]
    total: Option<u64>,
    /// Stop after measuring for this many seconds
    #[arg(long, default_value_t = 10.0, value_name = "SECONDS")]
    duration: f64,
    /// Warm-up time before measurement starts
    #[arg(long, default_value_t = 1.0, value_name = "SECONDS")]
    warmup: f64,
    /// Number of keys
    #[arg(long, default_value_t = 10_000)]
    key_space: u64,
    /// Size of a value in bytes
    #[arg(long, default_value_t = 256, value_name = "BYTES")]
    value_size: usize,
    /// Use sequential instead of random keys
    #[arg(long)]
    sequential: bool,
    /// Random seed for keys and values
    #[arg(long, default_value_t = 1)]
    seed: u64,
    /// Percentage of reads in the mixed workload
    #[arg(long, default_value_t = 50, value_name = "PERCENT")]
    read_percent: u8,
    /// Total requests per second across all clients [default: unlimited]
    #[arg(long)]
    rate: Option<f64>,
    /// Send all requests to the leader
    #[arg(long)]
    target_leader: bool,
    /// Do not preload keys before a read workload
    #[arg(long)]
    no_fill: bool,
    /// Do not verify written values after the run
    #[arg(long)]
    no_verify: bool,
    /// Print JSON instead of a table
    #[arg(long)]
    json: bool,
    #[command(flatten)]
    tls: TlsArgs,
}

impl LoadArgs {
    fn plan(&self) -> anyhow::Result<Plan> {
        let endpoints =
            self.endpoints.iter().map(|e| plan::parse_authority(e)).collect::<Result<_, _>>()?;
        let plan = Plan {
            tls: self.tls.connectors(&self.endpoints)?,
            endpoints,
            clients: self.clients,
            connections: self.conns,
            threads: self.threads,
            warmup: duration_from_flag("warmup", self.warmup)?,
            stop: match self.total {
                Some(total) => StopCondition::Total(total),
                None => StopCondition::After(duration_from_flag("duration", self.duration)?),
            },
            op: self.op,
            read_percent: self.read_percent,
            protocol: self.protocol,
            key_space: self.key_space,
            value_bytes: self.value_size,
            sequential: self.sequential,
            seed: self.seed,
            rate: self.rate,
        };
        plan.validate()?;
        Ok(plan)
    }
}

fn duration_from_flag(name: &str, value: f64) -> anyhow::Result<Duration> {
    Duration::try_from_secs_f64(value).with_context(|| format!("--{name} {value}"))
}

/// Runs the command, blocking the calling thread. The load runs on dedicated threads.
///
/// # Errors
/// Fails on invalid flags, unreachable endpoints, failed requests or verification mismatches.
pub(crate) fn run(args: &BenchArgs) -> anyhow::Result<()> {
    if let Some(notice) = crate::version::UNOPTIMIZED_NOTICE {
        output::print_progress(notice);
    }
    match &args.command {
        Some(BenchCommand::Compare(args)) => run_compare(args),
        Some(BenchCommand::Large(args)) => large::run(args),
        Some(BenchCommand::Orchestrator(args)) => run_orchestrator(args),
        None => run_load(&args.load),
    }
}

fn run_load(args: &LoadArgs) -> anyhow::Result<()> {
    let mut plan = args.plan()?;
    if args.target_leader {
        let leader = verify::find_leader(&plan)?;
        plan.endpoints = vec![leader.context("none of the endpoints is the leader")?];
    }
    if plan.op.reads() && !args.no_fill {
        let mut observer =
            ProgressObserver::new(&plan, StopCondition::Total(plan.key_space), "preloading keys");
        let preload_summary = load::preload(&plan, &mut observer)?.summary;
        observer.progress.finish();
        if !preload_summary.is_clean() {
            bail!("failed to preload keys: {}", preload_summary.problems().join("; "));
        }
    }
    let mut observer = ProgressObserver::new(&plan, plan.stop, "requests");
    let result = tripod_bench::run(&plan, &mut observer)?;
    observer.progress.finish();
    let mut summary = result.summary;
    if plan.op.writes() && !args.no_verify {
        summary.verification = Some(verify::run(&plan, &result.acked_writes)?);
    }
    if args.json {
        output::print_line(&serde_json::to_string_pretty(&summary)?);
    } else {
        output::print_line(&table(&summary));
    }
    if summary.is_clean() {
        Ok(())
    } else {
        bail!("run finished with problems: {}", summary.problems().join("; "))
    }
}

/// Reports the progress of a run on stderr.
struct ProgressObserver {
    progress: Progress,
    stop: StopCondition,
    warmup: Duration,
    label: &'static str,
}

impl ProgressObserver {
    fn new(plan: &Plan, stop: StopCondition, label: &'static str) -> Self {
        let progress = Progress::new(1);
        progress.println(&format!(
            "{label}: {} clients, {} connections, {}",
            plan.clients,
            plan.connection_count(),
            plan.endpoints.join(" ")
        ));
        Self { progress, stop, warmup: plan.warmup, label }
    }
}

impl Observer for ProgressObserver {
    fn on_progress(&mut self, completed: u64, elapsed: Duration) {
        let (position, length) = match self.stop {
            StopCondition::Total(total) => (completed.min(total), total),
            StopCondition::After(time) => {
                let ms = |time: Duration| u64::try_from(time.as_millis()).unwrap_or(u64::MAX);
                (ms(elapsed), ms(self.warmup + time))
            }
        };
        #[expect(clippy::cast_precision_loss, reason = "display only")]
        let rate = completed as f64 / elapsed.as_secs_f64().max(0.001);
        let label = self.label;
        self.progress.set(position, length, || format!("{label}, {}/s", format_thousands(rate)));
    }
}

fn table(summary: &Summary) -> String {
    let latency = summary.latency_us;
    let ms = |us: f64| format!("{:.3}", us / 1e3);
    let name = |value: &dyn clap_name::Name| value.name();
    let mut rows = vec![
        vec!["op".into(), name(&summary.op)],
        vec!["protocol".into(), name(&summary.protocol)],
        vec!["endpoints".into(), summary.endpoints.join(" ")],
        vec![
            "clients / connections".into(),
            format!("{} / {}", summary.clients, summary.connections),
        ],
        vec![
            "measured".into(),
            format!("{} requests in {:.2} s", summary.requests, summary.seconds),
        ],
        vec!["requests per second".into(), format_thousands(summary.per_second)],
        vec![
            "latency ms p50 p90 p99 p99.9 max".into(),
            [latency.p50, latency.p90, latency.p99, latency.p99_9, latency.max].map(ms).join("  "),
        ],
        vec!["failed".into(), summary.failed.to_string()],
        vec![
            "client CPU us per request".into(),
            summary.client_cpu_us_per_request.map_or("-".into(), |us| format!("{us:.2}")),
        ],
    ];
    if let Some(verified) = &summary.verification {
        let text = format!("{} keys, {} mismatches", verified.checked, verified.mismatches);
        rows.push(vec!["verified".into(), text]);
    }
    output::table(&["result", ""], &rows)
}

/// Command-line names of enum values.
mod clap_name {
    use clap::ValueEnum;

    pub(super) trait Name {
        fn name(&self) -> String;
    }

    impl<T: ValueEnum> Name for T {
        fn name(&self) -> String {
            self.to_possible_value().map(|v| v.get_name().to_owned()).unwrap_or_default()
        }
    }
}

#[cfg(test)]
mod tests {
    use clap::Parser;

    use super::*;

    #[derive(Debug, Parser)]
    struct Cli {
        #[command(flatten)]
        bench: BenchArgs,
    }

    fn parse_plan(line: &str) -> anyhow::Result<Plan> {
        let args = std::iter::once("bench").chain(line.split_whitespace());
        Cli::try_parse_from(args)?.bench.load.plan()
    }

    #[test]
    fn builds_plan_from_flags() {
        let plan = parse_plan(
            "--endpoints http://127.0.0.1:1,127.0.0.1:2 --clients 1000 --op serializable \
             --protocol http --total 5 --key-space 7 --value-size 100 --seed 9 --rate 50",
        )
        .unwrap();
        assert_eq!(plan.endpoints, ["127.0.0.1:1", "127.0.0.1:2"]);
        assert_eq!((plan.clients, plan.connection_count()), (1000, 1000));
        assert_eq!((plan.op, plan.stop), (Op::Serializable, StopCondition::Total(5)));
        assert_eq!((plan.key_space, plan.value_bytes, plan.seed), (7, 100, 9));
        assert_eq!(plan.rate, Some(50.0));
    }

    #[test]
    fn rejects_invalid_flags() {
        for line in [
            "--clients 0",
            "--clients 4 --conns 5",
            "--op sideways",
            "--protocol ftp",
            "--endpoints https://127.0.0.1:1 --cacert missing.pem",
            "--endpoints https://127.0.0.1:1,http://127.0.0.1:2",
            "--duration -1",
            "--total 5 --duration 3",
            "--threads 3",
            "--rate 0",
        ] {
            assert!(parse_plan(line).is_err(), "{line}");
        }
    }
}
