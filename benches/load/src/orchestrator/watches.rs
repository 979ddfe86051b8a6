//! One pod watch per node. The benchmark learns the state of pods only through them.

use std::{collections::HashMap, sync::Arc};

use bytes::BytesMut;
use http_body_util::BodyExt as _;
use hyper::{Method, body::Incoming};
use parking_lot::Mutex;
use serde::Deserialize;
use serde_json::Value;

use super::{
    Error, POLL_INTERVAL,
    client::{ApiClient, Connection},
};

/// What the watches have seen. Pods stay counted after their deletion.
#[derive(Debug, Default)]
pub(super) struct PodCounts(Mutex<Counts>);

#[derive(Debug, Default)]
struct Counts {
    /// Whether each bound pod has been running, by UID.
    bound: HashMap<String, bool>,
    /// API paths of the pods that have been running, in that order.
    started: Vec<String>,
    watch_restarts: usize,
}

impl PodCounts {
    pub(super) fn bound(&self) -> usize {
        self.0.lock().bound.len()
    }

    pub(super) fn started(&self) -> usize {
        self.0.lock().started.len()
    }

    /// Returns the API path of the pod that started as number `index`.
    pub(super) fn path(&self, index: usize) -> String {
        self.0.lock().started.get(index).cloned().unwrap_or_default()
    }

    /// Returns how often the server ended a watch.
    pub(super) fn watch_restarts(&self) -> usize {
        self.0.lock().watch_restarts
    }

    fn record(&self, Pod { metadata, status }: Pod) {
        let counts = &mut *self.0.lock();
        let has_started = counts.bound.entry(metadata.uid).or_default();
        if status.phase == "Running" && !std::mem::replace(has_started, true) {
            let path = format!("/api/v1/namespaces/{}/pods/{}", metadata.namespace, metadata.name);
            counts.started.push(path);
        }
    }
}

/// The parts of a watch event needed for counting. Bookmarks and errors do not parse as one.
#[derive(Deserialize)]
struct Event {
    object: Pod,
}

#[derive(Deserialize)]
struct Pod {
    metadata: PodMeta,
    status: PodStatus,
}

#[derive(Deserialize)]
struct PodMeta {
    namespace: String,
    name: String,
    uid: String,
}

#[derive(Deserialize)]
struct PodStatus {
    phase: String,
}

/// Watches the pods of `node` on a new connection until the runtime stops.
pub(super) async fn start(
    client: &ApiClient,
    node: &str,
    counts: &Arc<PodCounts>,
) -> Result<(), Error> {
    let path =
        format!("/api/v1/pods?watch=1&resourceVersion=0&fieldSelector=spec.nodeName%3D{node}");
    let (client, counts) = (client.clone(), Arc::clone(counts));
    let mut events = Some(open(&client, &path).await?);
    tokio::spawn(async move {
        loop {
            if let Some((_connection, events)) = events {
                read(events, &counts).await;
            }
            counts.0.lock().watch_restarts += 1;
            tokio::time::sleep(POLL_INTERVAL).await;
            events = open(&client, &path).await.ok();
        }
    });
    Ok(())
}

async fn open(client: &ApiClient, path: &str) -> Result<(Connection, Incoming), Error> {
    let mut connection = client.connect().await?;
    let events = connection.send(Method::GET, path, &Value::Null).await?.into_body();
    Ok((connection, events))
}

async fn read(mut events: Incoming, counts: &PodCounts) {
    let mut buffer = BytesMut::new();
    while let Some(Ok(frame)) = events.frame().await {
        let Ok(bytes) = frame.into_data() else { continue };
        buffer.extend_from_slice(&bytes);
        while let Some(end) = buffer.iter().position(|byte| *byte == b'\n') {
            if let Ok(Event { object }) = serde_json::from_slice(&buffer.split_to(end + 1)) {
                counts.record(object);
            }
        }
    }
}
