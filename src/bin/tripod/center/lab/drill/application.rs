//! The application's side of a drill: calls its Services from each surviving center, watches its
//! pods, and updates a Kubernetes object to check that none of its acknowledged changes is lost.
//!
//! The calls originate in the network namespace of a node, so this needs `tripod center up`.

use std::{
    fs::File,
    io::{self, Read as _, Write as _},
    net::{SocketAddr, TcpStream},
    os::fd::AsFd as _,
    path::{Path, PathBuf},
    thread,
    time::{Duration, Instant},
};

use anyhow::{Context as _, bail, ensure};
use futures::future::try_join_all;
use rustix::thread::{LinkNameSpaceType, move_into_link_name_space};
use serde::Serialize;
use serde_json::{Value, json};
use tokio::time::{sleep, timeout, timeout_at};
use tripod::centers::deploy::manifest::{Center, Manifest, Member};

use crate::{
    center::{kubernetes, lab::wan},
    kubernetes::{ApiError, Client},
};

/// When Services stop using the pods of a lost center, in milliseconds after the fault. Each node
/// misses five probes half a second apart, and then changes its rules.
pub(super) const PLANNED_RTO_MS: (f64, f64) = (2_000.0, 4_000.0);
/// Pause between the calls of one caller, and between updates of the object.
const CALL_INTERVAL: Duration = Duration::from_millis(100);
/// Timeout for a call to connect, and again for its response.
const CALL_TIMEOUT: Duration = Duration::from_secs(2);
/// A Service has recovered if no call fails during this last part of the fault.
const RECOVERY_WINDOW: Duration = Duration::from_secs(3);
/// Timeout for the API requests before and after the drill.
const API_TIMEOUT: Duration = Duration::from_secs(30);
/// Maximum number of Services in a drill. Each needs a thread per center.
const SERVICES_MAX: usize = 16;
/// Pause between lists of all pods.
const PODS_INTERVAL: Duration = Duration::from_millis(500);
const PODS: &str = "/api/v1/pods";
/// The collection and name of the object that holds the counter.
const CONFIG_MAPS: &str = "/api/v1/namespaces/kube-system/configmaps";
const COUNTER: &str = "tripod-drill";

/// The first TCP port of a Service.
#[derive(Clone, Debug, PartialEq, Eq)]
struct Service {
    /// `NAMESPACE/NAME`.
    name: String,
    address: SocketAddr,
    /// Whether a call is an HTTP request, rather than only a connection.
    is_http: bool,
}

/// The start time and outcome of a call.
type Call = (Instant, bool);

/// The application's results. Times are in milliseconds.
#[derive(Clone, Debug, Serialize)]
#[serde(rename_all = "camelCase")]
pub(super) struct ApplicationReport {
    pub(super) services: Vec<ServiceReport>,
    pub(super) planned_rto_ms: (f64, f64),
    /// Number of ready pods of ReplicaSets on the failed nodes.
    pub(super) pods_lost: usize,
    /// The time from the fault until as many are ready elsewhere, or `None` if that outlasts it.
    pub(super) pods_replaced_ms: Option<f64>,
    /// Number of acknowledged updates of a Kubernetes object.
    pub(super) written: u64,
    /// Measured RPO: the number of those updates that are missing afterward.
    pub(super) lost: u64,
}

/// The results of one Service.
#[derive(Clone, Debug, PartialEq, Serialize)]
#[serde(rename_all = "camelCase")]
pub(super) struct ServiceReport {
    pub(super) name: String,
    /// Measured RTO: the time from the fault to the last failed call, or `None` if calls were still
    /// failing when the fault ended.
    pub(super) rto_ms: Option<f64>,
    pub(super) calls: usize,
    pub(super) failed: usize,
}

/// The application's clients.
pub(super) struct Application {
    client: Client,
    services: Vec<Service>,
    /// One network namespace in each surviving center.
    namespaces: Vec<PathBuf>,
    /// The calls to each Service.
    calls: Vec<Vec<Call>>,
    /// The last acknowledged counter value.
    acknowledged: u64,
    surviving_nodes: Vec<String>,
    /// How many replicas were ready before the fault: in all, and on the other nodes.
    replicas: (usize, usize),
    /// When all were ready on the surviving nodes.
    replaced_at: Option<Instant>,
}

impl Application {
    /// Prepares to call the Services in `names` from the centers of `survivors`, or all Services
    /// with ready endpoints if there are no names. Returns `None` if `up` runs no nodes here.
    ///
    /// # Errors
    /// Fails if a named Service cannot be called, or if the Kubernetes API is unavailable.
    pub(super) async fn prepare(
        manifest: &Manifest,
        dir: &Path,
        survivors: &[(&Center, &Member)],
        names: &[String],
    ) -> anyhow::Result<Option<Self>> {
        let mut callers = survivors.to_vec();
        callers.dedup_by_key(|(center, _)| &center.name);
        let namespace = |(_, member): &(&Center, &Member)| {
            wan::namespace_path(&wan::namespace(&manifest.cluster.value, &member.name))
        };
        let namespaces: Vec<PathBuf> = callers.iter().map(namespace).collect();
        if !manifest.kubernetes || !namespaces.iter().all(|namespace| namespace.exists()) {
            ensure!(
                names.is_empty(),
                "--service needs a cluster that 'tripod center up' runs with 'kubernetes: true'"
            );
            return Ok(None);
        }
        let client = kubernetes::client(dir, survivors.iter().map(|(_, member)| *member))?;
        let services = retry(|| client.get("/api/v1/services")).await?;
        let slices = retry(|| client.get("/apis/discovery.k8s.io/v1/endpointslices")).await?;
        let services = select_services(&services, &slices, names)?;
        let object =
            json!({ "apiVersion": "v1", "kind": "ConfigMap", "metadata": { "name": COUNTER } });
        retry(|| async {
            match client.create(CONFIG_MAPS, &object).await {
                Err(error) if !error.is_conflict() => Err(error),
                _ => set_counter(&client, 0).await,
            }
        })
        .await?;
        let surviving_nodes: Vec<_> = survivors.iter().map(|(_, it)| it.name.clone()).collect();
        let replicas = count_replicas(&retry(|| client.get(PODS)).await?, &surviving_nodes);
        let (calls, acknowledged, replaced_at) = Default::default();
        Ok(Some(Self {
            client,
            services,
            namespaces,
            calls,
            acknowledged,
            surviving_nodes,
            replicas,
            replaced_at,
        }))
    }

    /// Calls the Services and updates the object until `deadline`.
    pub(super) async fn run(&mut self, deadline: Instant) -> anyhow::Result<()> {
        let call_from_all_centers = |service| {
            try_join_all(self.namespaces.iter().map(move |path| call_from(path, service, deadline)))
        };
        let calls = try_join_all(self.services.iter().map(call_from_all_centers));
        let updates = timeout_at(deadline.into(), async {
            loop {
                if set_counter(&self.client, self.acknowledged + 1).await.is_ok() {
                    self.acknowledged += 1;
                }
                sleep(CALL_INTERVAL).await;
            }
        });
        let replaced = timeout_at(deadline.into(), async {
            loop {
                let pods = timeout(CALL_TIMEOUT, self.client.get(PODS)).await;
                let pods = pods.ok().and_then(Result::ok).unwrap_or_default();
                let (all, lost) = count_replicas(&pods, &self.surviving_nodes);
                if all - lost >= self.replicas.0 {
                    return Instant::now();
                }
                sleep(PODS_INTERVAL).await;
            }
        });
        let (calls, _, replaced_at) = tokio::join!(calls, updates, replaced);
        self.replaced_at = replaced_at.ok();
        self.calls = calls?.iter().map(|by_center| by_center.concat()).collect();
        Ok(())
    }

    /// Evaluates a run in which the fault lasted for `duration` from `start`.
    pub(super) async fn report(
        &self,
        start: Instant,
        duration: Duration,
        planned_rto_ms: (f64, f64),
    ) -> anyhow::Result<ApplicationReport> {
        let path = format!("{CONFIG_MAPS}/{COUNTER}");
        let object = retry(|| self.client.get(&path)).await?;
        let stored = object["data"]["counter"].as_str().and_then(|text| text.parse().ok());
        let services = self.services.iter().zip(&self.calls);
        Ok(ApplicationReport {
            services: services
                .map(|(service, calls)| evaluate(&service.name, calls, start, duration))
                .collect(),
            planned_rto_ms,
            pods_lost: self.replicas.1,
            pods_replaced_ms: (self.replaced_at)
                .map(|at| at.saturating_duration_since(start).as_secs_f64() * 1e3),
            written: self.acknowledged,
            lost: self.acknowledged.saturating_sub(stored.unwrap_or(0)),
        })
    }
}

/// Returns how many pods of ReplicaSets are ready, and how many of those are not on `surviving_nodes`.
fn count_replicas(pods: &Value, surviving_nodes: &[String]) -> (usize, usize) {
    let replicas = kubernetes::elements(&pods["items"]).filter(|pod| {
        pod["metadata"]["ownerReferences"][0]["kind"] == "ReplicaSet" && kubernetes::is_ready(pod)
    });
    let replicas: Vec<_> = replicas.map(|pod| &pod["spec"]["nodeName"]).collect();
    let lost = replicas.iter().filter(|node| surviving_nodes.iter().all(|it| **node != it));
    (replicas.len(), lost.count())
}

async fn set_counter(client: &Client, counter: u64) -> Result<Value, ApiError> {
    let patch = json!({ "data": { "counter": counter.to_string() } });
    client.merge_patch(&format!("{CONFIG_MAPS}/{COUNTER}"), &patch).await
}

/// Repeats an API request while its errors are transient, for up to [`API_TIMEOUT`].
async fn retry<F>(request: impl Fn() -> F) -> anyhow::Result<Value>
where
    F: Future<Output = Result<Value, ApiError>>,
{
    let attempts = async {
        loop {
            match request().await {
                Err(error) if error.is_transient() => sleep(CALL_INTERVAL).await,
                result => return result,
            }
        }
    };
    let result = timeout(API_TIMEOUT, attempts).await;
    Ok(result.context("the Kubernetes API is unavailable; see 'tripod center status'")??)
}

/// Picks the Services to call from lists of all Services and EndpointSlices.
fn select_services(
    services: &Value,
    slices: &Value,
    names: &[String],
) -> anyhow::Result<Vec<Service>> {
    let callable = |service: &Value| {
        let (namespace, name) = (&service["metadata"]["namespace"], &service["metadata"]["name"]);
        let is_own = |slice: &&Value| {
            slice["metadata"]["namespace"] == *namespace
                && slice["metadata"]["labels"]["kubernetes.io/service-name"] == *name
        };
        let own_slices = kubernetes::elements(&slices["items"]).filter(is_own);
        let mut endpoints = own_slices.flat_map(|slice| kubernetes::elements(&slice["endpoints"]));
        endpoints.find(|endpoint| endpoint["conditions"]["ready"] != false)?;
        let port = kubernetes::elements(&service["spec"]["ports"])
            .find(|port| port["protocol"] == "TCP")?;
        let ip = service["spec"]["clusterIP"].as_str()?.parse().ok()?;
        Some(Service {
            name: format!("{}/{}", namespace.as_str()?, name.as_str()?),
            address: SocketAddr::new(ip, u16::try_from(port["port"].as_u64()?).ok()?),
            is_http: port["name"] == "http" || port["appProtocol"] == "http",
        })
    };
    let mut services: Vec<Service> =
        kubernetes::elements(&services["items"]).filter_map(callable).collect();
    if let Some(name) = names.iter().find(|name| !services.iter().any(|known| known.name == **name))
    {
        bail!(
            "--service {name}: expected NAMESPACE/NAME of a Service with a cluster IP, a TCP port and a ready endpoint"
        );
    }
    services.retain(|service| {
        names.contains(&service.name) || names.is_empty() && service.name != "default/kubernetes"
    });
    ensure!(
        services.len() <= SERVICES_MAX,
        "a drill calls at most {SERVICES_MAX} Services; select some with --service"
    );
    Ok(services)
}

/// Calls a Service from a network namespace until `deadline`.
async fn call_from(
    namespace: &Path,
    service: &Service,
    deadline: Instant,
) -> anyhow::Result<Vec<Call>> {
    let context = || format!("cannot enter {}; run the drill as root", namespace.display());
    let (file, service) = (File::open(namespace).with_context(context)?, service.clone());
    let calls = move || -> io::Result<Vec<Call>> {
        // `setns` affects only this thread.
        move_into_link_name_space(file.as_fd(), Some(LinkNameSpaceType::Network))?;
        let mut calls = Vec::new();
        while Instant::now() < deadline {
            calls.push((Instant::now(), call(&service).is_ok_and(|is_healthy| is_healthy)));
            thread::sleep(CALL_INTERVAL);
        }
        Ok(calls)
    };
    let (sender, receiver) = tokio::sync::oneshot::channel();
    thread::Builder::new().spawn(move || drop(sender.send(calls())))?;
    receiver.await?.with_context(context)
}

/// Returns whether the Service accepts a connection and, for HTTP, responds without a server error.
fn call(service: &Service) -> io::Result<bool> {
    let mut stream = TcpStream::connect_timeout(&service.address, CALL_TIMEOUT)?;
    if !service.is_http {
        return Ok(true);
    }
    stream.set_read_timeout(Some(CALL_TIMEOUT))?;
    stream.write_all(format!("GET / HTTP/1.0\r\nHost: {}\r\n\r\n", service.address).as_bytes())?;
    let mut start = *b"HTTP/1.x 0";
    stream.read_exact(&mut start)?;
    Ok(start.starts_with(b"HTTP/") && !start.ends_with(b"5"))
}

fn evaluate(name: &str, calls: &[Call], start: Instant, duration: Duration) -> ServiceReport {
    let failures = calls.iter().filter(|(_, is_ok)| !is_ok);
    let failures: Vec<Duration> =
        failures.map(|(at, _)| at.saturating_duration_since(start)).collect();
    let rto = failures.iter().max().copied().unwrap_or_default();
    ServiceReport {
        name: name.to_owned(),
        rto_ms: (rto + RECOVERY_WINDOW <= duration).then_some(rto.as_secs_f64() * 1e3),
        calls: calls.len(),
        failed: failures.len(),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn rto_ends_with_the_last_failed_call() {
        let start = Instant::now();
        let rto_ms = |failed_at_s: &[u64]| {
            let call = |at| (start + Duration::from_secs(at), !failed_at_s.contains(&at));
            let calls: Vec<Call> = (0..30).map(call).collect();
            evaluate("a/b", &calls, start, Duration::from_secs(30)).rto_ms
        };
        assert_eq!(rto_ms(&[]), Some(0.0));
        assert_eq!(rto_ms(&[1, 17, 4]), Some(17_000.0));
        assert_eq!(rto_ms(&[1, 29]), None, "only the end of the fault stopped the failures");
    }

    #[test]
    fn calls_only_services_that_can_answer() {
        let all = [
            ("kubernetes", "10.96.0.1"),
            ("shop", "10.96.0.2"),
            ("headless", "None"),
            ("idle", "10.96.0.3"),
        ];
        let services = all.map(|(name, ip)| {
            json!({ "metadata": { "namespace": "default", "name": name },
                "spec": { "clusterIP": ip, "ports": [{ "protocol": "TCP", "port": 80 }] } })
        });
        let slices = all.map(|(name, _)| {
            json!({ "metadata": { "namespace": "default", "labels": { "kubernetes.io/service-name": name } },
                "endpoints": [{ "conditions": { "ready": name != "idle" } }] })
        });
        let (services, slices) = (json!({ "items": services }), json!({ "items": slices }));
        let select = |names: &[String]| select_services(&services, &slices, names);
        let names: Vec<String> = select(&[]).unwrap().into_iter().map(|found| found.name).collect();
        assert_eq!(names, ["default/shop"]);
        assert_eq!(select(&["default/kubernetes".into()]).unwrap().len(), 1);
        assert!(
            select(&["default/idle".into()]).unwrap_err().to_string().contains("ready endpoint")
        );
    }
}
