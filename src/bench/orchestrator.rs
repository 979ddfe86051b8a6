//! Measures pod scheduling throughput and concurrent API latency, using Deployments on simulated
//! nodes.
//!
//! Some nodes have a label that some pod templates select, and some have a taint that some
//! templates tolerate. The member runs in a separate process so that its memory can be measured
//! independently. It shares the machine's cores with the benchmark.

use std::{
    collections::HashSet,
    fmt::Write as _,
    fs,
    path::{Path, PathBuf},
    time::{Duration, Instant},
};

use base64::{Engine as _, engine::general_purpose::STANDARD};
use bytes::{Bytes, BytesMut};
use hdrhistogram::Histogram;
use http_body_util::{BodyExt as _, Full};
use hyper::{
    Method, Request, Response,
    body::Incoming,
    client::conn::http1::{self, SendRequest},
    header,
};
use hyper_util::rt::TokioIo;
use serde::Deserialize;
use serde_json::{Value, json};
use tokio::sync::watch;

use super::{
    compare::server::{Cluster, Side, StartError, Supervisor, free_ports},
    output,
    plan::{TlsConnectors, TlsFiles},
    process,
    progress::Progress,
    wire::Stream,
};

/// Interval between probe requests of the same kind.
const PROBE_INTERVAL: Duration = Duration::from_millis(50);
/// Polling interval while waiting for a condition.
const POLL_INTERVAL: Duration = Duration::from_millis(100);
/// Largest latency the histogram can record.
const LATENCY_US_MAX: u64 = 60_000_000;
/// How long to wait for the member to start, and for it to create its nodes.
const START_TIMEOUT: Duration = Duration::from_secs(30);
const PODS: &str = "/api/v1/namespaces/default/pods";
const DEPLOYMENTS: &str = "/apis/apps/v1/namespaces/default/deployments";
const CONFIG_MAPS: &str = "/api/v1/namespaces/default/configmaps";

/// Benchmark parameters.
#[derive(Clone, Debug)]
pub struct Plan {
    /// Number of simulated nodes.
    pub nodes: usize,
    /// Total number of pods.
    pub pods: usize,
    /// Number of Deployments, each with a distinct pod template.
    pub templates: usize,
    /// Directory for the member's data.
    pub dir: PathBuf,
    /// How long to wait for all pods to be running.
    pub timeout: Duration,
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
    /// Not all pods were running before the timeout.
    #[error("timed out after {after:?}: {running} of {pods} pods running, {bound} bound")]
    Timeout {
        /// The timeout.
        after: Duration,
        /// Number of running pods.
        running: usize,
        /// Number of pods bound to a node.
        bound: usize,
        /// Desired number of pods.
        pods: usize,
    },
}

fn api_error(operation: &str) -> impl FnOnce(&dyn std::fmt::Display) -> Error {
    let operation = operation.to_owned();
    move |reason| Error::Api { operation, reason: reason.to_string() }
}

/// Latencies of one kind of probe request, in microseconds.
#[derive(Debug)]
pub struct ProbeLatency {
    operation: &'static str,
    latencies: Histogram<u64>,
}

/// Benchmark results.
#[derive(Debug)]
pub struct Report {
    /// Time until all pods were bound.
    pub bound: Duration,
    /// Time until all pods were running.
    pub running: Duration,
    /// Latencies of concurrent API requests.
    pub probes: Vec<ProbeLatency>,
    /// The member's CPU time.
    pub cpu: Option<Duration>,
    /// The member's final and peak resident memory, in bytes.
    pub memory: Option<(u64, u64)>,
}

#[expect(clippy::cast_precision_loss, reason = "far below 2^52")]
fn ms(us: u64) -> f64 {
    us as f64 / 1e3
}

impl Report {
    /// Returns the probe with the highest p99 latency, and that latency in milliseconds.
    #[must_use]
    pub fn slowest(&self) -> (&'static str, f64) {
        let p99 = |probe: &ProbeLatency| (probe.operation, probe.latencies.value_at_quantile(0.99));
        let (operation, us) =
            self.probes.iter().map(p99).max_by_key(|(_, us)| *us).unwrap_or_default();
        (operation, ms(us))
    }

    /// Formats the report as text.
    #[must_use]
    pub fn to_text(&self) -> String {
        let ms = |us| format!("{:.1}", ms(us));
        let rows: Vec<Vec<String>> = self
            .probes
            .iter()
            .map(|ProbeLatency { operation, latencies }| {
                let percentile = |quantile| ms(latencies.value_at_quantile(quantile));
                vec![
                    (*operation).to_owned(),
                    latencies.len().to_string(),
                    percentile(0.5),
                    percentile(0.99),
                    ms(latencies.max()),
                ]
            })
            .collect();
        let mut text = output::table(
            &["API call under load", "requests", "p50 ms", "p99 ms", "max ms"],
            &rows,
        );
        let _ = write!(
            text,
            "\n\nall bound after {:.2} s, all running after {:.2} s",
            self.bound.as_secs_f64(),
            self.running.as_secs_f64()
        );
        if let (Some(cpu), Some((resident, peak))) = (self.cpu, self.memory) {
            let _ = write!(
                text,
                "\nserver: {:.1} s CPU time, {} MB resident, {} MB peak",
                cpu.as_secs_f64(),
                resident >> 20,
                peak >> 20
            );
        }
        text
    }
}

/// Runs the benchmark, blocking the calling thread.
///
/// # Errors
/// Fails if the member does not start, an API request fails, or the run times out.
pub fn run(plan: &Plan, binary: &Path, progress: &mut Progress) -> Result<Report, Error> {
    let io = |source| StartError::Io { action: "prepare the run".to_owned(), source };
    let port = free_ports(1).map_err(io)?.first().copied().unwrap_or_default();
    let address = format!("127.0.0.1:{port}");
    let args = [
        binary.display().to_string(),
        "serve".to_owned(),
        format!("--orchestrator-listen={address}"),
        format!("--sim-nodes={}", plan.nodes),
    ];
    let supervisor = Supervisor::new()?;
    let member =
        Cluster::start(&supervisor, &Side::candidate(&args)?, 1, None, &plan.dir, START_TIMEOUT)?;
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build().map_err(io)?;
    let pid = member.pids().first().copied().unwrap_or_default();
    runtime.block_on(async {
        let client = ApiClient::open(address, &member.data_dir(0).join("kubernetes")).await?;
        prepare_nodes(&client, plan).await?;
        let cpu = process::cpu_time(pid);
        let mut report = measure(&client, plan, progress).await?;
        report.cpu =
            process::cpu_time(pid).zip(cpu).map(|(now, before)| now.saturating_sub(before));
        report.memory =
            process::memory_usage(pid).map(|memory| (memory.resident_bytes, memory.peak_bytes));
        Ok(report)
    })
}

/// Address and credentials of the API server.
#[derive(Clone, Debug)]
struct ApiClient {
    address: String,
    tls: TlsConnectors,
}

impl ApiClient {
    /// Loads the admin certificate, which the member writes once it is serving.
    async fn open(address: String, dir: &Path) -> Result<Self, Error> {
        let to_error = |reason: &dyn std::fmt::Display| {
            api_error("read the administrator's certificate")(reason)
        };
        let started = Instant::now();
        let config = loop {
            match fs::read_to_string(dir.join("admin.kubeconfig")) {
                Ok(config) => break config,
                Err(error) if started.elapsed() > START_TIMEOUT => return Err(to_error(&error)),
                Err(_) => tokio::time::sleep(POLL_INTERVAL).await,
            }
        };
        let mut files = TlsFiles { cacert: dir.join("ca.crt"), ..TlsFiles::default() };
        for (field, path, name) in [
            ("client-certificate-data: ", &mut files.cert, "admin.crt"),
            ("client-key-data: ", &mut files.key, "admin.key"),
        ] {
            let data =
                config.lines().find_map(|line| line.trim().strip_prefix(field)).unwrap_or_default();
            let text = STANDARD.decode(data).map_err(|error| to_error(&error))?;
            *path = dir.join(name);
            // Only the owner can access this directory.
            fs::write(&path, text).map_err(|error| to_error(&error))?;
        }
        Ok(Self { address, tls: TlsConnectors::new(&files).map_err(|error| to_error(&error))? })
    }

    async fn connect(&self) -> Result<Connection, Error> {
        let to_error = api_error("connect to the API server");
        let started = Instant::now();
        let stream = loop {
            match Stream::connect(&self.address, Some(&self.tls.http)).await {
                Ok(stream) => break stream,
                Err(error) if started.elapsed() > START_TIMEOUT => return Err(to_error(&error)),
                Err(_) => tokio::time::sleep(POLL_INTERVAL).await,
            }
        };
        let (sender, driver) =
            http1::handshake(TokioIo::new(stream)).await.map_err(|error| to_error(&error))?;
        tokio::spawn(driver);
        Ok(Connection { sender, host: self.address.clone() })
    }
}

/// One connection, one request at a time.
struct Connection {
    sender: SendRequest<Full<Bytes>>,
    host: String,
}

impl Connection {
    async fn send(
        &mut self,
        method: Method,
        path: &str,
        body: &Value,
    ) -> Result<Response<Incoming>, Error> {
        let operation = format!("{method} {path}");
        let content_type = if method == Method::PATCH {
            "application/merge-patch+json"
        } else {
            "application/json"
        };
        let body = if body.is_null() { Bytes::new() } else { body.to_string().into() };
        let request = Request::builder().method(method).uri(path);
        let request =
            request.header(header::HOST, &self.host).header(header::CONTENT_TYPE, content_type);
        let request =
            request.body(Full::new(body)).map_err(|error| api_error(&operation)(&error))?;
        self.sender.ready().await.map_err(|error| api_error(&operation)(&error))?;
        let response = self
            .sender
            .send_request(request)
            .await
            .map_err(|error| api_error(&operation)(&error))?;
        if response.status().is_success() {
            return Ok(response);
        }
        let status = response.status();
        let text = response
            .into_body()
            .collect()
            .await
            .map(|collected| collected.to_bytes())
            .unwrap_or_default();
        Err(api_error(&operation)(&format!("{status}: {}", String::from_utf8_lossy(&text))))
    }

    async fn call(&mut self, method: Method, path: &str, body: &Value) -> Result<Bytes, Error> {
        let response = self.send(method, path, body).await?;
        Ok(response
            .into_body()
            .collect()
            .await
            .map_err(|error| api_error(path)(&error))?
            .to_bytes())
    }
}

/// Waits for the nodes, then labels and taints them.
async fn prepare_nodes(client: &ApiClient, plan: &Plan) -> Result<(), Error> {
    let mut connection = client.connect().await?;
    let started = Instant::now();
    let names: Vec<String> = loop {
        let list = connection.call(Method::GET, "/api/v1/nodes", &Value::Null).await?;
        let list: Value =
            serde_json::from_slice(&list).map_err(|error| api_error("list nodes")(&error))?;
        let names = list["items"].as_array().into_iter().flatten();
        let names: Vec<String> =
            names.filter_map(|node| Some(node["metadata"]["name"].as_str()?.to_owned())).collect();
        if names.len() >= plan.nodes {
            break names;
        }
        if started.elapsed() > START_TIMEOUT {
            return Err(api_error("wait for nodes")(&format!("found only {}", names.len())));
        }
        tokio::time::sleep(POLL_INTERVAL).await;
    };
    for (index, name) in names.iter().enumerate() {
        let disk = if index % 2 == 0 { "ssd" } else { "hdd" };
        let mut patch = json!({ "metadata": { "labels": { "disk": disk } } });
        if index % 10 == 0 {
            patch["spec"]["taints"] =
                json!([{ "key": "dedicated", "value": "batch", "effect": "NoSchedule" }]);
        }
        connection.call(Method::PATCH, &format!("/api/v1/nodes/{name}"), &patch).await?;
    }
    Ok(())
}

fn deployment(index: usize, replicas: usize) -> Value {
    let name = format!("load-{index}");
    let requests = json!({ "cpu": format!("{}m", 100 + index % 5 * 100), "memory": format!("{}Mi", 64 << (index % 4)) });
    let mut pod = json!({ "containers": [{ "name": "c", "image": "registry.k8s.io/pause", "resources": { "requests": requests } }] });
    if index.is_multiple_of(3) {
        pod["nodeSelector"] = json!({ "disk": "ssd" });
    }
    if index.is_multiple_of(5) {
        pod["tolerations"] =
            json!([{ "key": "dedicated", "value": "batch", "effect": "NoSchedule" }]);
    }
    json!({
        "apiVersion": "apps/v1", "kind": "Deployment", "metadata": { "name": name },
        "spec": {
            "replicas": replicas, "selector": { "matchLabels": { "app": name } },
            "template": { "metadata": { "labels": { "app": name } }, "spec": pod },
        },
    })
}

async fn measure(
    client: &ApiClient,
    plan: &Plan,
    progress: &mut Progress,
) -> Result<Report, Error> {
    let (counts, mut counts_rx) = watch::channel((0, 0));
    let mut watch_conn = client.connect().await?;
    let events = watch_conn
        .send(Method::GET, &format!("{PODS}?watch=1&resourceVersion=0"), &Value::Null)
        .await?;
    let counter_task = tokio::spawn(count_pods(events.into_body(), counts));
    let (stop, stopped) = watch::channel(());
    let probe_tasks = ["get a Deployment", "list 500 pods", "create a ConfigMap"]
        .map(|operation| tokio::spawn(run_probe(client.clone(), operation, stopped.clone())));
    let (started, mut create_conn) = (Instant::now(), client.connect().await?);
    for index in 0..plan.templates {
        let replicas = plan.pods / plan.templates + usize::from(index < plan.pods % plan.templates);
        create_conn.call(Method::POST, DEPLOYMENTS, &deployment(index, replicas)).await?;
    }
    let (mut all_bound, total) = (None, u64::try_from(plan.pods).unwrap_or(u64::MAX));
    let running = loop {
        let (bound, running) = *counts_rx.borrow_and_update();
        progress.set(u64::try_from(running).unwrap_or(0), total, || {
            format!("pods running, {bound} bound")
        });
        if bound >= plan.pods {
            all_bound.get_or_insert(started.elapsed());
        }
        if running >= plan.pods {
            break started.elapsed();
        }
        if started.elapsed() > plan.timeout {
            return Err(Error::Timeout { after: plan.timeout, running, bound, pods: plan.pods });
        }
        // If the watch ends, progress stalls and the timeout above fires.
        let _ = tokio::time::timeout(POLL_INTERVAL, counts_rx.changed()).await;
    };
    progress.finish();
    drop(stop);
    counter_task.abort();
    let mut probes = Vec::new();
    for task in probe_tasks {
        probes.push(task.await.map_err(|error| api_error("run API probe")(&error))??);
    }
    Ok(Report { bound: all_bound.unwrap_or(running), running, probes, cpu: None, memory: None })
}

/// The parts of a watch event needed for counting.
#[derive(Deserialize)]
struct Event {
    object: Pod,
}

#[derive(Deserialize)]
struct Pod {
    metadata: PodMeta,
    #[serde(default)]
    spec: PodSpec,
    #[serde(default)]
    status: PodStatus,
}

#[derive(Deserialize)]
struct PodMeta {
    #[serde(default)]
    name: String,
}

#[derive(Default, Deserialize)]
#[serde(rename_all = "camelCase")]
struct PodSpec {
    #[serde(default)]
    node_name: String,
}

#[derive(Default, Deserialize)]
struct PodStatus {
    #[serde(default)]
    phase: String,
}

/// Publishes the number of bound and running pods until the watch ends.
async fn count_pods(mut events: Incoming, counts: watch::Sender<(usize, usize)>) {
    let (mut buffer, mut bound, mut running) = (BytesMut::new(), HashSet::new(), HashSet::new());
    while let Some(Ok(frame)) = events.frame().await {
        let Ok(bytes) = frame.into_data() else { continue };
        buffer.extend_from_slice(&bytes);
        while let Some(end) = buffer.iter().position(|byte| *byte == b'\n') {
            let line = buffer.split_to(end + 1);
            let Ok(Event { object }) = serde_json::from_slice::<Event>(&line) else { continue };
            if object.status.phase == "Running" {
                running.insert(object.metadata.name.clone());
            }
            if !object.spec.node_name.is_empty() {
                bound.insert(object.metadata.name);
            }
        }
        counts.send_replace((bound.len(), running.len()));
    }
}

/// Repeats one request and records its latency until `stopped` closes.
async fn run_probe(
    client: ApiClient,
    operation: &'static str,
    mut stopped: watch::Receiver<()>,
) -> Result<ProbeLatency, Error> {
    let mut connection = client.connect().await?;
    let mut latencies = Histogram::new_with_bounds(1, LATENCY_US_MAX, 3)
        .map_err(|error| api_error(operation)(&error))?;
    let mut ticks = tokio::time::interval(PROBE_INTERVAL);
    ticks.set_missed_tick_behavior(tokio::time::MissedTickBehavior::Delay);
    for number in 0_u64.. {
        tokio::select! {
            _ = stopped.changed() => break,
            _ = ticks.tick() => {}
        }
        let started = Instant::now();
        match operation {
            "get a Deployment" => {
                // The Deployment may not exist yet.
                let _ = connection
                    .call(Method::GET, &format!("{DEPLOYMENTS}/load-0"), &Value::Null)
                    .await;
            }
            "list 500 pods" => drop(
                connection.call(Method::GET, &format!("{PODS}?limit=500"), &Value::Null).await?,
            ),
            _ => {
                let object = json!({ "metadata": { "name": format!("probe-{number}") }, "data": { "a": "b" } });
                connection.call(Method::POST, CONFIG_MAPS, &object).await?;
            }
        }
        latencies
            .saturating_record(u64::try_from(started.elapsed().as_micros()).unwrap_or(u64::MAX));
    }
    Ok(ProbeLatency { operation, latencies })
}
