//! Measures what a change costs the control plane, using Deployments on simulated nodes.
//!
//! A run fills the cluster, and then measures single changes to the full cluster: Services, node
//! updates, standalone pods and pod churn. Last, a second member takes over. Each node has its own connection and pod watch, as an
//! agent would. The member runs in a separate process so that its CPU time and memory can be
//! measured independently. It shares the machine's cores with the benchmark.

mod client;
mod objects;
mod probes;
mod report;
mod watches;

use std::{
    path::{Path, PathBuf},
    sync::Arc,
    time::{Duration, Instant},
};

use hyper::Method;
use serde_json::Value;
use tonic::transport::Channel;
use tripod_proto::etcdserverpb::{MoveLeaderRequest, maintenance_client::MaintenanceClient};

pub use self::report::{Cost, Report, Scaling};
use self::{
    client::{ApiClient, Connection},
    probes::{Prober, Probes},
    watches::PodCounts,
};
use super::{
    compare::server::{Cluster, Side, StartError, Supervisor, free_ports},
    members, process,
    progress::Progress,
};

/// Polling interval while waiting for a condition.
const POLL_INTERVAL: Duration = Duration::from_millis(100);
/// How long to wait for the member to start.
const START_TIMEOUT: Duration = Duration::from_secs(30);
/// Maximum number of Services, standalone pods and replaced pods that a phase measures.
const SAMPLES_MAX: usize = 500;
/// Node updates per sample of the other phases. They are cheap, and CPU time has 10 ms resolution.
const NODE_UPDATES_PER_SAMPLE: usize = 4;
/// Interval between pod deletions during churn.
const CHURN_INTERVAL: Duration = Duration::from_millis(20);
/// The member is idle once it uses at most a tenth of a core for this long.
const IDLE_WINDOW: Duration = Duration::from_millis(300);
/// How long to wait for the member to become idle. A member that never does is charged for it.
const IDLE_TIMEOUT: Duration = Duration::from_secs(120);
/// Time for the member to start removing compacted history, which it does in the background.
const COMPACTION_DELAY: Duration = Duration::from_secs(2);
/// Backend quota of the member: the largest that etcd recommends.
const QUOTA_BYTES: u64 = 8 << 30;

/// Benchmark parameters.
#[derive(Clone, Debug)]
pub struct Plan {
    /// Number of simulated nodes.
    pub nodes: usize,
    /// Total number of pods.
    pub pods: usize,
    /// Number of Deployments, each with a distinct pod template and a Service.
    pub templates: usize,
    /// Number of namespaces over which the Deployments are distributed.
    pub namespaces: usize,
    /// Directory for the member's data.
    pub dir: PathBuf,
    /// How long to wait for each phase, such as for all pods to be running.
    pub timeout: Duration,
}

impl Plan {
    /// Returns the same plan at a tenth of the size.
    #[must_use]
    pub fn tenth(&self) -> Self {
        Self {
            nodes: self.nodes.div_ceil(10),
            pods: self.pods.div_ceil(10),
            templates: self.templates.div_ceil(10),
            namespaces: self.namespaces.div_ceil(10),
            ..self.clone()
        }
    }

    fn samples(&self) -> usize {
        self.pods.div_ceil(10).min(SAMPLES_MAX)
    }
}

/// An error that aborts the benchmark.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum Error {
    /// The member did not start.
    #[error(transparent)]
    Start(#[from] StartError),
    /// An API request failed or returned an unexpected response.
    #[error("{operation}: {reason}")]
    Api {
        /// The operation that failed.
        operation: String,
        /// The cause of the failure.
        reason: String,
    },
    /// A phase did not finish before the deadline.
    #[error("timed out after {after:?}: {done} of {total} {what}")]
    Timeout {
        /// The timeout.
        after: Duration,
        /// What the phase counts, such as "pods running".
        what: &'static str,
        /// The count at the deadline.
        done: usize,
        /// The count that ends the phase.
        total: usize,
    },
}

fn api_error(operation: &str) -> impl FnOnce(&dyn std::fmt::Display) -> Error {
    let operation = operation.to_owned();
    move |reason| Error::Api { operation, reason: reason.to_string() }
}

/// Runs the benchmark, blocking the calling thread. `binary` is the member to measure.
///
/// # Errors
/// Fails if the member does not start, an API request fails, or a phase times out.
pub fn run(plan: &Plan, binary: &Path, progress: &mut Progress) -> Result<Report, Error> {
    let io = |source| StartError::Io { action: "prepare the run".to_owned(), source };
    let addresses = free_ports(2).map_err(io)?.into_iter().map(|port| format!("127.0.0.1:{port}"));
    let addresses: Vec<String> = addresses.collect();
    let side = Side::candidate(&[binary.display().to_string(), "serve".to_owned()])?;
    let mut cluster = Cluster::create(&Supervisor::new()?, &side, 2, None, &plan.dir)?;
    let keys = cluster.data_dir(0).with_file_name("encryption.keys");
    let mut generate = std::process::Command::new(binary);
    let generated =
        generate.args(["encryption", "generate-key"]).arg(&keys).output().map_err(io)?;
    if !generated.status.success() {
        return Err(io(std::io::Error::other(String::from_utf8_lossy(&generated.stderr))).into());
    }
    let launch = |cluster: &mut Cluster, member: usize, timeout| {
        let flags = [
            format!("--encryption-key-file={}", keys.display()),
            format!("--orchestrator-listen={}", addresses[member]),
            format!("--sim-nodes={}", plan.nodes),
            format!("--quota-backend-bytes={QUOTA_BYTES}"),
            "--allow-anonymous-admin".to_owned(),
        ];
        cluster
            .launch(&side, member, member + 1, &flags)
            .and_then(|()| cluster.wait_healthy(&side, timeout))
    };
    launch(&mut cluster, 0, START_TIMEOUT)?;
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build().map_err(io)?;
    let (pid, store) = (cluster.pids()[0], &cluster.endpoints()[0].clone());
    runtime.block_on(async {
        let open = async |cluster: &Cluster, member: usize| {
            ApiClient::open(addresses[member].clone(), &cluster.data_dir(member).join("kubernetes"))
                .await
        };
        let client = open(&cluster, 0).await?;
        let api = client.connect().await?;
        let mut run = Run { plan, progress, pid, store, client, api, pods: Arc::default() };
        let report = run.measure().await?;
        let take_over = async {
            let leader = members::channel(&cluster, 0, plan.timeout)?;
            let id = members::add_learner(&cluster, leader.clone()).await?;
            let timeout = plan.timeout.max(START_TIMEOUT);
            // The health check has a runtime of its own.
            let started =
                std::thread::scope(|it| it.spawn(|| launch(&mut cluster, 1, timeout)).join());
            started.map_err(|_| anyhow::anyhow!("the start has panicked"))??;
            members::promote(leader.clone(), id, timeout).await?;
            run.api = open(&cluster, 1).await?.connect().await?;
            run.wait_for_object("/readyz").await?;
            run.hand_over(leader, id).await
        };
        let takeover = take_over
            .await
            .map_err(|error| api_error("change the leader")(&format!("{error:#}")))?;
        Ok(Report { takeover, ..report })
    })
}

/// One run against a started member.
struct Run<'a> {
    plan: &'a Plan,
    progress: &'a mut Progress,
    /// The member's process.
    pid: u32,
    /// The address of its etcd API.
    store: &'a str,
    client: ApiClient,
    api: Connection,
    pods: Arc<PodCounts>,
}

impl Run<'_> {
    async fn measure(&mut self) -> Result<Report, Error> {
        let (plan, samples) = (self.plan, self.plan.samples());
        self.prepare().await?;
        let mut probes = Probes::default();
        let mut costs = Vec::new();
        let mut cpu = self.idle_cpu_time().await?;

        let prober = Prober::start(&self.client, "fill");
        let (bound, running) = self.fill().await?;
        // Otherwise, automatic compaction would charge this history to whichever phase runs then.
        client::compact(self.store).await?;
        tokio::time::sleep(COMPACTION_DELAY).await;
        prober.finish(&mut probes)?;
        costs.push(self.cost("pod", plan.pods, &mut cpu).await?);

        self.add_services(samples).await?;
        costs.push(self.cost("Service", samples, &mut cpu).await?);

        let updates = samples * NODE_UPDATES_PER_SAMPLE;
        for index in 0..updates {
            let (path, patch) = objects::node_update(index, plan);
            self.api.call(Method::PATCH, &path, &patch).await?;
            self.show(index, updates, "node updates");
        }
        costs.push(self.cost("node update", updates, &mut cpu).await?);

        for index in 0..samples {
            let pod = objects::standalone_pod(index, plan);
            self.create(&format!("/api/v1/namespaces/{}/pods", objects::namespace(0)), &pod)
                .await?;
            self.show(index, samples, "standalone pods created");
        }
        let started = |run: &Self| run.pods.started() - plan.pods;
        self.wait(samples, "standalone pods running", started).await?;
        costs.push(self.cost("standalone pod", samples, &mut cpu).await?);

        let prober = Prober::start(&self.client, "churn");
        self.churn(samples).await?;
        prober.finish(&mut probes)?;
        costs.push(self.cost("replaced pod", samples, &mut cpu).await?);
        self.progress.finish();
        Ok(Report {
            nodes: plan.nodes,
            pods: plan.pods,
            bound,
            running,
            takeover: Duration::ZERO,
            costs,
            probes,
            watch_restarts: self.pods.watch_restarts(),
            memory: process::memory_usage(self.pid)
                .map(|memory| (memory.resident_bytes, memory.peak_bytes)),
        })
    }

    /// Moves the leadership to member `id`, and returns the time until it has bound a new pod.
    async fn hand_over(&mut self, leader: Channel, id: u64) -> anyhow::Result<Duration> {
        let (started, bound) = (Instant::now(), self.pods.bound());
        MaintenanceClient::new(leader).move_leader(MoveLeaderRequest { target_id: id }).await?;
        let pod = objects::standalone_pod(self.plan.samples(), self.plan);
        self.create(&format!("/api/v1/namespaces/{}/pods", objects::namespace(0)), &pod).await?;
        self.wait(1, "pod bound by the new leader", |run| run.pods.bound() - bound).await?;
        Ok(started.elapsed())
    }

    /// Labels and taints the nodes, starts their watches, and creates the namespaces.
    async fn prepare(&mut self) -> Result<(), Error> {
        for index in 0..self.plan.nodes {
            let name = objects::node_name(index);
            let path = format!("/api/v1/nodes/{name}");
            self.wait_for_object(&path).await?;
            self.api.call(Method::PATCH, &path, &objects::node_patch(index)).await?;
            watches::start(&self.client, &name, &self.pods).await?;
            self.show(index, self.plan.nodes, "nodes prepared");
        }
        for index in 0..self.plan.namespaces {
            let name = objects::namespace(index);
            let namespace = serde_json::json!({ "metadata": { "name": name } });
            self.create("/api/v1/namespaces", &namespace).await?;
            self.wait_for_object(&format!("/api/v1/namespaces/{name}/serviceaccounts/default"))
                .await?;
        }
        Ok(())
    }

    /// Creates the Deployments and their Services. Returns the times until all pods were bound and
    /// until all were running.
    async fn fill(&mut self) -> Result<(Duration, Duration), Error> {
        let (plan, started) = (self.plan, Instant::now());
        for index in 0..plan.templates {
            let namespace = objects::namespace(index % plan.namespaces);
            let service = objects::service(&format!("load-{index}"), index);
            self.create(&format!("/api/v1/namespaces/{namespace}/services"), &service).await?;
            let path = format!("/apis/apps/v1/namespaces/{namespace}/deployments");
            self.create(&path, &objects::deployment(index, plan)).await?;
            self.show(self.pods.started(), plan.pods, "pods running");
        }
        let mut all_bound = None;
        let running = |run: &Self| {
            if run.pods.bound() >= plan.pods {
                all_bound.get_or_insert(started.elapsed());
            }
            run.pods.started()
        };
        self.wait(plan.pods, "pods running", running).await?;
        Ok((all_bound.unwrap_or(started.elapsed()), started.elapsed()))
    }

    /// Creates more Services for existing Deployments, and waits for their endpoints.
    async fn add_services(&mut self, count: usize) -> Result<(), Error> {
        let mut last = String::new();
        for index in 0..count {
            let (name, target) = (format!("extra-{index}"), index * self.plan.templates / count);
            let namespace = objects::namespace(target % self.plan.namespaces);
            let path = format!("/api/v1/namespaces/{namespace}");
            self.create(&format!("{path}/services"), &objects::service(&name, target)).await?;
            last = format!("{path}/endpoints/{name}");
            self.show(index, count, "Services created");
        }
        self.wait_for_object(&last).await
    }

    /// Deletes pods of the Deployments at a steady rate, and waits for their replacements.
    async fn churn(&mut self, count: usize) -> Result<(), Error> {
        let before = self.pods.started();
        let mut ticks = tokio::time::interval(CHURN_INTERVAL);
        for index in 0..count {
            ticks.tick().await;
            let path = self.pods.path(index * self.plan.pods / count);
            self.api.call(Method::DELETE, &path, &Value::Null).await?;
            self.show(index, count, "pods deleted");
        }
        self.wait(count, "replacement pods running", |run| run.pods.started() - before).await
    }

    async fn create(&mut self, path: &str, object: &Value) -> Result<(), Error> {
        self.api.call(Method::POST, path, object).await.map(drop)
    }

    fn show(&mut self, done: usize, total: usize, what: &str) {
        self.progress.set(done as u64, total as u64, || what.to_owned());
    }

    /// Waits until `count` reaches `total`.
    async fn wait(
        &mut self,
        total: usize,
        what: &'static str,
        mut count: impl FnMut(&Self) -> usize,
    ) -> Result<(), Error> {
        let started = Instant::now();
        loop {
            let done = count(self);
            if done >= total {
                return Ok(());
            }
            if started.elapsed() > self.plan.timeout {
                return Err(Error::Timeout { after: self.plan.timeout, what, done, total });
            }
            self.show(done, total, what);
            tokio::time::sleep(POLL_INTERVAL).await;
        }
    }

    async fn wait_for_object(&mut self, path: &str) -> Result<(), Error> {
        let started = Instant::now();
        while let Err(error) = self.api.call(Method::GET, path, &Value::Null).await {
            if started.elapsed() > self.plan.timeout.max(START_TIMEOUT) {
                return Err(error);
            }
            tokio::time::sleep(POLL_INTERVAL).await;
        }
        Ok(())
    }

    /// Waits for the member to finish its work, and returns its total CPU time, if known.
    async fn idle_cpu_time(&mut self) -> Result<Option<Duration>, Error> {
        let started = Instant::now();
        let mut cpu = process::cpu_time(self.pid);
        while let Some(before) = cpu {
            tokio::time::sleep(IDLE_WINDOW).await;
            cpu = process::cpu_time(self.pid);
            let is_idle = cpu.is_some_and(|now| now.saturating_sub(before) <= IDLE_WINDOW / 10);
            if is_idle || started.elapsed() > IDLE_TIMEOUT {
                break;
            }
        }
        // The server closes connections that were idle during a long phase.
        self.api = self.client.connect().await?;
        Ok(cpu)
    }

    /// Returns the CPU time used since `cpu` for `count` changes, and advances `cpu`.
    async fn cost(
        &mut self,
        change: &'static str,
        count: usize,
        cpu: &mut Option<Duration>,
    ) -> Result<Cost, Error> {
        let before = std::mem::replace(cpu, self.idle_cpu_time().await?);
        let cpu = cpu.zip(before).map(|(now, before)| now.saturating_sub(before));
        let cost = Cost { change, count, cpu };
        self.progress.println(&format!("{count} x {change}: {} ms of CPU each", cost.format_ms()));
        Ok(cost)
    }
}
