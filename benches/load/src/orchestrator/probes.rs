//! Measures API latency while the cluster is under load.

use std::{
    collections::BTreeMap,
    thread::{self, JoinHandle},
    time::{Duration, Instant},
};

use futures::future::try_join_all;
use hyper::Method;
use serde_json::{Value, json};
use tokio::sync::watch;

use super::{Error, api_error, client::ApiClient, objects};

pub(super) const GET: &str = "get a node";
pub(super) const CREATE: &str = "create a ConfigMap";
const LIST: &str = "list 500 pods";
/// Each probe and the interval between its requests. Lists are rare, because the server's CPU time
/// includes them.
const PROBES: [(&str, Duration); 3] = [
    (GET, Duration::from_millis(50)),
    (CREATE, Duration::from_millis(50)),
    (LIST, Duration::from_secs(1)),
];

/// Latencies by kind of request, in ascending order.
#[derive(Debug, Default)]
pub(super) struct Probes(pub(super) BTreeMap<&'static str, Vec<Duration>>);

/// Running probes. They stop when this is dropped.
pub(super) struct Prober {
    stop: watch::Sender<()>,
    thread: JoinHandle<Result<Vec<Vec<Duration>>, Error>>,
}

impl Prober {
    /// Starts the probes on their own thread, so that the benchmark's watches do not delay them.
    /// `phase` makes the names of created objects unique.
    pub(super) fn start(client: &ApiClient, phase: &'static str) -> Self {
        let (client, (stop, stopped)) = (client.clone(), watch::channel(()));
        let thread = thread::spawn(move || {
            let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build();
            let runtime = runtime.map_err(|error| api_error("start the API probes")(&error))?;
            let probes = PROBES.map(|probe| repeat(&client, probe, phase, stopped.clone()));
            runtime.block_on(try_join_all(probes))
        });
        Self { stop, thread }
    }

    /// Stops the probes and adds their latencies to `probes`.
    pub(super) fn finish(self, probes: &mut Probes) -> Result<(), Error> {
        drop(self.stop);
        let panicked = |_| api_error("run the API probes")(&"the thread panicked");
        for ((operation, _), new) in PROBES.into_iter().zip(self.thread.join().map_err(panicked)??)
        {
            let latencies = probes.0.entry(operation).or_default();
            latencies.extend(new);
            latencies.sort_unstable();
        }
        Ok(())
    }
}

/// Repeats one request until `stopped` closes, and returns its latencies.
async fn repeat(
    client: &ApiClient,
    (operation, interval): (&str, Duration),
    phase: &str,
    mut stopped: watch::Receiver<()>,
) -> Result<Vec<Duration>, Error> {
    let (mut connection, mut latencies) = (client.connect().await?, Vec::new());
    let namespace = format!("/api/v1/namespaces/{}", objects::namespace(0));
    loop {
        let (method, path, body) = match operation {
            GET => (Method::GET, format!("/api/v1/nodes/{}", objects::node_name(0)), Value::Null),
            LIST => (Method::GET, format!("{namespace}/pods?limit=500"), Value::Null),
            _ => {
                let metadata = json!({ "name": format!("{phase}-{}", latencies.len()) });
                let object = json!({ "metadata": metadata, "data": { "a": "b" } });
                (Method::POST, format!("{namespace}/configmaps"), object)
            }
        };
        let started = Instant::now();
        connection.call(method, &path, &body).await?;
        latencies.push(started.elapsed());
        if tokio::time::timeout_at((started + interval).into(), stopped.changed()).await.is_ok() {
            return Ok(latencies);
        }
    }
}
