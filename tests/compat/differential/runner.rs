//! Executes steps on one server and converts every response to the gateway's JSON format.

use std::{
    collections::{BTreeMap, HashSet},
    sync::OnceLock,
    time::{Duration, Instant},
};

use anyhow::{Context as _, Result, ensure};
use bytes::Bytes;
use prost_reflect::{
    DescriptorPool, DynamicMessage, MessageDescriptor, SerializeOptions, prost::Message as _,
};
use serde_json::{Value, json};
use tokio::runtime::Runtime;
use tonic::{Status, Streaming};
use tripod_proto::DESCRIPTORS;
use tripod_test_support::{
    client::{Client, open_ended},
    cluster::{Cluster, Options},
    http::{Http, Lines},
};

use super::{
    normalize::media_type,
    step::{Method, Step, Transport, integer},
};

/// Timeout for one response or one complete watch.
const TIMEOUT: Duration = Duration::from_secs(10);

/// The revisions that a trace's placeholders refer to, tracked from the reference's responses.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Revisions {
    /// Current revision of the store.
    current: i64,
    /// Compacted revision, if any.
    compacted: Option<i64>,
}

impl Default for Revisions {
    fn default() -> Self {
        Self { current: 1, compacted: None }
    }
}

impl Revisions {
    /// Returns the compacted revision, or 1 before the first compaction.
    pub(crate) fn compact_revision(self) -> i64 {
        self.compacted.unwrap_or(1)
    }

    /// Resolves a placeholder such as `@now-3`, `@now+1` or `@compacted`.
    pub(crate) fn revision(self, text: &str) -> i64 {
        let (base, offset) = match text.strip_prefix("@compacted") {
            Some(offset) => (self.compact_revision(), offset),
            None => (self.current, text.trim_start_matches("@now")),
        };
        let offset: i64 = offset.trim_start_matches('+').parse().unwrap_or(0);
        base + offset
    }

    /// Updates the revisions from a response of the reference.
    pub(crate) fn update(&mut self, step: &Step, response: &Value) {
        let mut newest = self.current;
        // This matches only headers, because key revisions use other field names.
        super::visit_fields(&mut response.clone(), "revision", &mut |revision| {
            newest = newest.max(integer(revision).unwrap_or(0));
        });
        self.current = newest;
        if let Step::Call { method: Method::Compact, body, .. } = step
            && response.get("ok").is_some()
        {
            self.compacted = self.compacted.max(body.get("revision").and_then(integer));
        }
    }

    /// Returns whether a watch starting at `start` (0 for now) requests compacted history.
    fn is_compacted(self, start: i64) -> bool {
        start != 0 && self.compacted.is_some_and(|compacted| start < compacted)
    }
}

/// Executes steps on a fresh single-member server.
#[derive(Debug)]
pub(crate) struct Runner {
    runtime: Runtime,
    cluster: Cluster,
    http: Http,
    client: Client,
}

impl Runner {
    /// Starts a server with no data.
    pub(crate) fn start(options: Options) -> Result<Self> {
        let runtime =
            tokio::runtime::Builder::new_multi_thread().worker_threads(1).enable_all().build()?;
        let mut cluster = runtime.block_on(Cluster::start(options))?;
        cluster.suppress_logs();
        let http = cluster.members[0].http().timeout(TIMEOUT);
        let client = {
            let _guard = runtime.enter();
            cluster.members[0].client()
        };
        Ok(Self { runtime, cluster, http, client })
    }

    /// Returns the server's client port.
    pub(crate) fn port(&self) -> u16 {
        self.cluster.members[0].client_port()
    }

    /// Executes a resolved step. Returns `{"ok": body}`, `{"code": N, "message": T}`, or the
    /// messages of each watch.
    pub(crate) fn execute(&mut self, step: &Step, revisions: Revisions) -> Result<Value> {
        match step {
            Step::Call { transport: Transport::Json, method, body } => self.json(*method, body),
            Step::Call { transport: Transport::Grpc, method, body } => self.grpc(*method, body),
            Step::KeepAlive { transport, ids } => self.keep_alive(*transport, ids),
            Step::Watch { transport, creates, during } => {
                self.watch(*transport, creates, during, revisions)
            }
        }
    }

    fn json(&mut self, method: Method, body: &Value) -> Result<Value> {
        let response = self.http.post(method.json_path(), body)?;
        let mut result = response.json()?;
        ensure!(result.is_object(), "the response is not an object: {result}");
        if response.status == 200 {
            result = json!({ "ok": result });
        }
        result["http"] = json!(response.status);
        result["content_type"] = json!(media_type(response.header("content-type")));
        Ok(result)
    }

    fn grpc(&mut self, method: Method, body: &Value) -> Result<Value> {
        let request = encode(&method.request(), body)?;
        let path = method.grpc_path();
        match self.runtime.block_on(self.client.unary(&path, request)) {
            Ok(response) => Ok(json!({ "ok": decode(&method.response(), response)? })),
            Err(status) => Ok(status_to_json(&status)),
        }
    }

    fn keep_alive(&mut self, transport: Transport, ids: &[i64]) -> Result<Value> {
        let requests: Vec<Value> = ids.iter().map(|id| json!({ "ID": id })).collect();
        let mut stream = Stream::open(self, transport, &KEEP_ALIVE, &requests, false)?;
        let deadline = Instant::now() + TIMEOUT;
        let mut responses = Vec::new();
        while responses.len() < ids.len() {
            match stream.next(&self.runtime, deadline)? {
                Some(response) => responses.push(response),
                None => break,
            }
        }
        Ok(json!({ "ok": responses }))
    }

    fn watch(
        &mut self,
        transport: Transport,
        creates: &[Value],
        during: &[Step],
        revisions: Revisions,
    ) -> Result<Value> {
        let requests: Vec<Value> =
            creates.iter().map(|create| json!({ "create_request": create })).collect();
        let mut stream = Stream::open(self, transport, &WATCH, &requests, true)?;
        let deadline = Instant::now() + TIMEOUT;
        let mut watches = WatchLog::default();
        while watches.created.len() < creates.len() {
            let message = stream.next(&self.runtime, deadline)?.context("the watch ended")?;
            if message.get("error").is_some() {
                return Ok(json!({ "failed": message }));
            }
            watches.record(&message);
        }
        let during = during.iter().map(|step| self.execute(step, revisions));
        let during = during.collect::<Result<Vec<Value>>>()?;
        let sentinels = self.write_sentinels(creates)?;
        let ends: Vec<WatchEnd> = creates
            .iter()
            .zip(&sentinels)
            .map(|(create, sentinels)| WatchEnd::new(create, *sentinels, revisions))
            .collect();
        while !watches.is_complete(&ends) {
            let Some(message) = stream
                .next(&self.runtime, deadline)
                .with_context(|| format!("so far {watches:?}, waiting for {sentinels:?}"))?
            else {
                break;
            };
            watches.record(&message);
        }
        Ok(json!({ "ok": watches.into_value(&ends), "during": during, "sentinels": sentinels }))
    }

    /// Puts and deletes the start key of each watched range, and returns both revisions.
    fn write_sentinels(&mut self, creates: &[Value]) -> Result<Vec<(i64, i64)>> {
        creates
            .iter()
            .map(|create| {
                let key = create.get("key").filter(|key| **key != json!(""));
                let key = key.cloned().unwrap_or_else(|| json!("AA=="));
                let put = self.json(Method::Put, &json!({ "key": key, "value": "bGFzdA==" }))?;
                let delete = self.json(Method::DeleteRange, &json!({ "key": key }))?;
                Ok((header_revision(&put)?, header_revision(&delete)?))
            })
            .collect()
    }
}

fn header_revision(response: &Value) -> Result<i64> {
    let revision = response.pointer("/ok/header/revision").and_then(integer);
    revision.with_context(|| format!("no revision in {response}"))
}

/// Groups the messages of a JSON watch stream by watch, however their events are batched.
pub(crate) fn group_by_watch(messages: &[Value]) -> Value {
    let (mut watches, mut errors) = (WatchLog::default(), Vec::new());
    for message in messages {
        match message.get("result") {
            Some(result) => watches.record(result),
            None => errors.push(message.clone()),
        }
    }
    json!({ "ok": watches.into_value(&[]), "errors": errors })
}

/// The messages received by each watch of a stream.
#[derive(Debug, Default)]
struct WatchLog {
    /// Keyed by watch ID, or by `rejected N` because all rejected watches share the ID -1.
    watches: BTreeMap<String, Vec<Value>>,
    /// Watch IDs in creation order, which is the request order.
    created: Vec<String>,
    canceled: HashSet<String>,
    violations: Vec<String>,
}

impl WatchLog {
    fn record(&mut self, message: &Value) {
        let has_flag = |name| message.get(name) == Some(&json!(true));
        let id = match message.get("watch_id").and_then(integer) {
            Some(-1) => format!("rejected {}", self.created.len()),
            id => id.unwrap_or(0).to_string(),
        };
        if has_flag("created") {
            self.created.push(id.clone());
        }
        if has_flag("canceled") {
            self.canceled.insert(id.clone());
        }
        let messages = self.watches.entry(id).or_default();
        let events = message.get("events").and_then(Value::as_array);
        let Some(events) = events.filter(|events| !events.is_empty()) else {
            messages.push(message.clone());
            return;
        };
        // Servers may batch events differently, but order and content must match.
        let header = message.pointer("/header/revision").and_then(integer).unwrap_or(0);
        for event in events {
            if mod_revision(event) > header {
                self.violations.push(format!("header revision {header} is behind {event}"));
            }
            messages.push(json!({ "events": [event] }));
        }
    }

    /// Returns whether every watch has reached its end. An unexpectedly canceled watch also counts;
    /// its messages show the difference.
    fn is_complete(&self, ends: &[WatchEnd]) -> bool {
        ends.iter().zip(&self.created).all(|(end, id)| {
            let messages = || self.watches.get(id).into_iter().flatten().filter_map(first_event);
            self.canceled.contains(id)
                || match *end {
                    WatchEnd::Open => true,
                    WatchEnd::Cancel => false,
                    WatchEnd::Change(end) => messages().any(|event| mod_revision(event) >= end),
                }
        })
    }

    /// Returns each watch's messages up to its sentinel. Later events belong to other watches'
    /// sentinels and may not have arrived yet.
    fn into_value(mut self, ends: &[WatchEnd]) -> Value {
        for (end, id) in ends.iter().zip(&self.created) {
            let Some(messages) = self.watches.get_mut(id) else { continue };
            messages.retain(|item| {
                first_event(item).is_none_or(|event| match *end {
                    WatchEnd::Open => false,
                    WatchEnd::Cancel => true,
                    WatchEnd::Change(end) => mod_revision(event) <= end,
                })
            });
        }
        json!({ "watches": self.watches, "faults": self.violations })
    }
}

/// The last message to wait for before comparing a watch.
#[derive(Clone, Copy, Debug)]
enum WatchEnd {
    /// The change with this revision.
    Change(i64),
    /// A cancellation, because the start revision is compacted. etcd takes up to 100 ms to send it.
    Cancel,
    /// Nothing after creation, because the watch need not see either sentinel.
    Open,
}

impl WatchEnd {
    /// Determines the end from the revisions of the sentinel put and delete, and the revisions
    /// before the watch.
    fn new(create: &Value, (put, delete): (i64, i64), revisions: Revisions) -> Self {
        let start = create.get("start_revision").and_then(integer).unwrap_or(0);
        if revisions.is_compacted(start) {
            return Self::Cancel;
        }
        let filters = create.get("filters").and_then(Value::as_array);
        let has_filter =
            |name: &str| filters.is_some_and(|filters| filters.iter().any(|filter| filter == name));
        let end = match (has_filter("NOPUT"), has_filter("NODELETE")) {
            (true, true) => return Self::Open,
            (false, true) => put,
            _ => delete,
        };
        // A watch that starts at a future revision may miss the sentinels.
        if start <= end { Self::Change(end) } else { Self::Open }
    }
}

fn first_event(item: &Value) -> Option<&Value> {
    item.pointer("/events/0")
}

fn mod_revision(event: &Value) -> i64 {
    event.pointer("/kv/mod_revision").and_then(integer).unwrap_or(0)
}

/// Names of a streaming method.
struct StreamMethod {
    json_path: &'static str,
    grpc_path: &'static str,
    request: &'static str,
    response: &'static str,
}

const KEEP_ALIVE: StreamMethod = StreamMethod {
    json_path: "/v3/lease/keepalive",
    grpc_path: "/etcdserverpb.Lease/LeaseKeepAlive",
    request: "etcdserverpb.LeaseKeepAliveRequest",
    response: "etcdserverpb.LeaseKeepAliveResponse",
};

const WATCH: StreamMethod = StreamMethod {
    json_path: "/v3/watch",
    grpc_path: "/etcdserverpb.Watch/Watch",
    request: "etcdserverpb.WatchRequest",
    response: "etcdserverpb.WatchResponse",
};

/// An open stream over either transport.
enum Stream {
    Json(Lines),
    Grpc {
        stream: Box<Streaming<Bytes>>,
        response: &'static str,
    },
    /// The gRPC call failed immediately.
    Rejected(Option<Value>),
}

impl Stream {
    fn open(
        runner: &Runner,
        transport: Transport,
        method: &StreamMethod,
        requests: &[Value],
        stays_open: bool,
    ) -> Result<Self> {
        if transport == Transport::Json {
            let body: Vec<String> = requests.iter().map(Value::to_string).collect();
            let port = runner.port();
            return Ok(Self::Json(Lines::post(
                port,
                method.json_path,
                body.join("\n").as_bytes(),
            )?));
        }
        let encoded: Vec<Bytes> = requests
            .iter()
            .map(|request| encode(method.request, request))
            .collect::<Result<_>>()?;
        let opened = runner.runtime.block_on(async {
            if stays_open {
                runner.client.stream(method.grpc_path, open_ended(encoded)).await
            } else {
                runner.client.stream(method.grpc_path, futures::stream::iter(encoded)).await
            }
        });
        Ok(match opened {
            Ok(stream) => Self::Grpc { stream: Box::new(stream), response: method.response },
            Err(status) => Self::Rejected(Some(json!({ "error": status_to_json(&status) }))),
        })
    }

    /// Returns the next message in the gateway's format, without the `result` wrapper.
    fn next(&mut self, runtime: &Runtime, deadline: Instant) -> Result<Option<Value>> {
        match self {
            Self::Rejected(error) => Ok(error.take()),
            Self::Json(lines) => Ok(lines.next(deadline)?.map(|mut document| {
                match document.get_mut("result").map(Value::take) {
                    Some(result) => result,
                    None => document,
                }
            })),
            Self::Grpc { stream, response } => {
                let remaining = deadline.saturating_duration_since(Instant::now());
                let message = runtime.block_on(async {
                    tokio::time::timeout(remaining, stream.message())
                        .await
                        .context("timed out waiting for a message")
                })?;
                match message {
                    Ok(Some(bytes)) => Ok(Some(decode(response, bytes)?)),
                    Ok(None) => Ok(None),
                    Err(status) => Ok(Some(json!({ "error": status_to_json(&status) }))),
                }
            }
        }
    }
}

fn status_to_json(status: &Status) -> Value {
    json!({ "code": i32::from(status.code()), "message": status.message() })
}

fn descriptor(name: &str) -> Result<MessageDescriptor> {
    static POOL: OnceLock<Option<DescriptorPool>> = OnceLock::new();
    let pool = POOL.get_or_init(|| DescriptorPool::decode(DESCRIPTORS).ok());
    let pool = pool.as_ref().context("failed to decode descriptors")?;
    pool.get_message_by_name(name).with_context(|| format!("no message {name}"))
}

fn encode(name: &str, body: &Value) -> Result<Bytes> {
    let message = DynamicMessage::deserialize(descriptor(name)?, body.clone())
        .with_context(|| format!("{name} {body}"))?;
    Ok(message.encode_to_vec().into())
}

fn decode(name: &str, bytes: Bytes) -> Result<Value> {
    let message = DynamicMessage::decode(descriptor(name)?, bytes)?;
    ensure!(message.unknown_fields().next().is_none(), "{name} has unknown fields");
    let options = SerializeOptions::new().use_proto_field_name(true);
    Ok(message.serialize_with_options(serde_json::value::Serializer, &options)?)
}
