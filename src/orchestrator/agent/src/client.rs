//! Talks to the API server: any member, the next one when it does not answer.

use std::{
    collections::HashMap,
    fmt,
    sync::{Arc, OnceLock},
    time::{Duration, SystemTime},
};

use bytes::{Bytes, BytesMut};
use futures::lock::Mutex;
use http_body_util::{BodyExt as _, Full};
use hyper::{
    Method, Request, Response,
    body::Incoming,
    client::conn::http2::{self, SendRequest},
    header,
};
use hyper_util::rt::{TokioExecutor, TokioIo, TokioTimer};
use serde_json::{Value, json};
use tokio::{sync::mpsc, time::timeout};
use tripod_kube_api::meta::{items, text};

use crate::{ClientConfig, Stream, TlsProvider};

/// Time for a connection, and for an answer to begin.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(10);
/// Time for a connection to be made, before the next member is tried: all requests wait for it.
const DIAL_TIMEOUT: Duration = Duration::from_secs(3);
/// Silence after which a connection is asked whether it lives; as long again, and it is given up.
const KEEPALIVE_INTERVAL: Duration = Duration::from_secs(5);
/// Events that are remembered, to count equal ones; beyond it all are forgotten.
const EVENT_CACHE_MAX: usize = 1024;
/// Pause before what failed is tried again.
const RETRY_BACKOFF: Duration = Duration::from_millis(500);
/// Changes of a list that wait for whoever follows it.
const WATCH_QUEUE_MAX: usize = 64;
/// Events that wait for the API server; more are lost.
const EVENT_QUEUE_MAX: usize = 1024;
/// Longest answer, and longest line of a watch, in bytes.
const RESPONSE_BYTES_MAX: usize = 64 << 20;

/// What the API server answered instead, or that it did not.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ApiError {
    /// HTTP status; 0 if there was no answer.
    pub code: u16,
    /// One word.
    pub reason: String,
    /// The sentence.
    pub message: String,
}

impl std::error::Error for ApiError {}

impl fmt::Display for ApiError {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.message)
    }
}

impl ApiError {
    fn unreachable(reason: impl fmt::Display) -> Self {
        Self {
            code: 0,
            reason: "Unreachable".to_owned(),
            message: format!("no API server answers: {reason}"),
        }
    }

    /// The object is not there.
    #[must_use]
    pub fn is_not_found(&self) -> bool {
        self.code == 404
    }

    /// Somebody was faster.
    #[must_use]
    pub fn is_conflict(&self) -> bool {
        self.code == 409
    }

    /// It may do later, or elsewhere.
    #[must_use]
    pub fn is_transient(&self) -> bool {
        self.code == 0 || self.code == 429 || self.code >= 500
    }
}

#[derive(Debug)]
struct Inner {
    tls: Arc<dyn TlsProvider>,
    config: std::sync::RwLock<ClientConfig>,
    connection: Mutex<Option<SendRequest<Full<Bytes>>>>,
    /// Paths and events on their way.
    events: OnceLock<mpsc::Sender<(String, Value)>>,
}

/// Names and counts of events by object, reason and message.
type EventCache = HashMap<[String; 3], (String, u64)>;

/// See the module. Cheap to clone.
#[derive(Clone, Debug)]
pub struct Client(Arc<Inner>);

impl Client {
    /// A client that is not connected yet.
    #[must_use]
    pub fn new(tls: Arc<dyn TlsProvider>, config: ClientConfig) -> Self {
        Self(Arc::new(Inner {
            tls,
            config: config.into(),
            connection: Mutex::new(None),
            events: OnceLock::new(),
        }))
    }

    pub(crate) fn config(&self) -> ClientConfig {
        self.0.config.read().unwrap_or_else(std::sync::PoisonError::into_inner).clone()
    }

    /// Takes another identity; the next request uses it. Members that were learned of meanwhile stay known.
    pub(crate) fn set_config(&self, config: ClientConfig) {
        let known_servers = self.config().servers;
        *self.0.config.write().unwrap_or_else(std::sync::PoisonError::into_inner) = config;
        self.add_servers(&known_servers);
        if let Some(mut connection) = self.0.connection.try_lock() {
            *connection = None;
        }
    }

    /// A connection of its own to a member, for what leaves HTTP.
    pub(crate) async fn dial(&self, server: &str) -> std::io::Result<Box<dyn Stream>> {
        self.0.tls.dial(server, &self.config(), false).await
    }

    /// An encrypted connection to whoever answers there.
    pub(crate) async fn dial_insecure(&self, server: &str) -> std::io::Result<Box<dyn Stream>> {
        self.0.tls.dial_insecure(server).await
    }

    async fn connect(&self) -> Result<SendRequest<Full<Bytes>>, ApiError> {
        let mut connection = self.0.connection.lock().await;
        if let Some(sender) = connection.as_ref().filter(|sender| !sender.is_closed()) {
            return Ok(sender.clone());
        }
        let config = self.config();
        let mut last_error = ApiError::unreachable("none is named");
        for server in &config.servers {
            let open = async {
                let io =
                    self.0.tls.dial(server, &config, true).await.map_err(ApiError::unreachable)?;
                let mut builder = http2::Builder::new(TokioExecutor::new());
                builder
                    .timer(TokioTimer::new())
                    .keep_alive_interval(KEEPALIVE_INTERVAL)
                    .keep_alive_timeout(KEEPALIVE_INTERVAL);
                builder.keep_alive_while_idle(true);
                builder.handshake(TokioIo::new(io)).await.map_err(ApiError::unreachable)
            };
            match timeout(DIAL_TIMEOUT, open).await {
                Ok(Ok((sender, driver))) => {
                    tokio::spawn(driver);
                    self.prefer(server);
                    *connection = Some(sender.clone());
                    return Ok(sender);
                }
                Ok(Err(error)) => last_error = error,
                Err(_) => {
                    last_error = ApiError::unreachable(format!(
                        "{server} does not answer in {DIAL_TIMEOUT:?}"
                    ))
                }
            }
        }
        Err(last_error)
    }

    /// The member that answered is asked first from now on.
    fn prefer(&self, server: &str) {
        let mut config = self.0.config.write().unwrap_or_else(std::sync::PoisonError::into_inner);
        if let Some(index) = config.servers.iter().position(|candidate| candidate == server) {
            config.servers.rotate_left(index);
        }
    }

    /// Learns of other members; those known stay. Whether one was new.
    pub(crate) fn add_servers(&self, servers: &[String]) -> bool {
        let mut config = self.0.config.write().unwrap_or_else(std::sync::PoisonError::into_inner);
        let previous_count = config.servers.len();
        for server in servers {
            if !config.servers.contains(server) {
                config.servers.push(server.clone());
            }
        }
        config.servers.len() > previous_count
    }

    async fn send(
        &self,
        method: &Method,
        path: &str,
        content_type: &str,
        body: Bytes,
    ) -> Result<Response<Incoming>, ApiError> {
        let mut sender = self.connect().await?;
        let config = self.config();
        let host = config.servers.first().map_or("localhost", String::as_str);
        let mut request = Request::builder()
            .method(method)
            .uri(format!("https://{host}{path}"))
            .header(header::ACCEPT, "application/json")
            .header(header::USER_AGENT, concat!("tripod-agent/", env!("CARGO_PKG_VERSION")));
        if !content_type.is_empty() {
            request = request.header(header::CONTENT_TYPE, content_type);
        }
        if let Some(token) = &config.token {
            request = request.header(header::AUTHORIZATION, format!("Bearer {token}"));
        }
        let request = request.body(Full::new(body)).map_err(ApiError::unreachable)?;
        match timeout(REQUEST_TIMEOUT, sender.send_request(request)).await {
            Ok(Ok(response)) => Ok(response),
            Ok(Err(error)) => {
                self.fail_over().await;
                Err(ApiError::unreachable(error))
            }
            Err(_) => {
                self.fail_over().await;
                Err(ApiError::unreachable(format!(
                    "no answer to {method} {path} in {REQUEST_TIMEOUT:?}"
                )))
            }
        }
    }

    /// The next request goes over a new connection, to the next member if there is one.
    async fn fail_over(&self) {
        *self.0.connection.lock().await = None;
        let mut config = self.0.config.write().unwrap_or_else(std::sync::PoisonError::into_inner);
        if config.servers.len() > 1 {
            config.servers.rotate_left(1);
        }
    }

    async fn call(
        &self,
        method: Method,
        path: &str,
        content_type: &str,
        body: Option<&Value>,
    ) -> Result<Value, ApiError> {
        let bytes = body.map(|body| Bytes::from(body.to_string())).unwrap_or_default();
        let content_type = if body.is_some() { content_type } else { "" };
        let response = self.send(&method, path, content_type, bytes).await?;
        let code = response.status().as_u16();
        let limited = http_body_util::Limited::new(response.into_body(), RESPONSE_BYTES_MAX);
        let collected = timeout(REQUEST_TIMEOUT, limited.collect()).await;
        let collected =
            collected.map_err(ApiError::unreachable)?.map_err(ApiError::unreachable)?.to_bytes();
        let value: Value = serde_json::from_slice(&collected).unwrap_or_default();
        if code < 300 {
            return Ok(value);
        }
        let message = match text(&value, "message") {
            "" => format!("{method} {path}: HTTP status {code}"),
            message => message.to_owned(),
        };
        Err(ApiError { code, reason: text(&value, "reason").to_owned(), message })
    }

    pub(crate) async fn get(&self, path: &str) -> Result<Value, ApiError> {
        self.call(Method::GET, path, "", None).await
    }

    pub(crate) async fn create(&self, path: &str, object: &Value) -> Result<Value, ApiError> {
        self.call(Method::POST, path, "application/json", Some(object)).await
    }

    /// Merges a change into an object.
    pub(crate) async fn merge_patch(&self, path: &str, patch: &Value) -> Result<Value, ApiError> {
        self.call(Method::PATCH, path, "application/merge-patch+json", Some(patch)).await
    }

    pub(crate) async fn delete(&self, path: &str, options: &Value) -> Result<Value, ApiError> {
        self.call(Method::DELETE, path, "application/json", Some(options)).await
    }

    /// Tells people what happened to an object. Nobody waits until it is written.
    pub(crate) fn record_event(
        &self,
        object: &Value,
        is_warning: bool,
        reason: &str,
        message: &str,
        node: &str,
    ) {
        let namespace = match text(object, "metadata.namespace") {
            "" => "default",
            namespace => namespace,
        };
        let now = tripod_kube_api::time::format(now());
        let name = text(object, "metadata.name");
        // Lists are sorted by name, so names tell the time.
        let timestamp = SystemTime::UNIX_EPOCH.elapsed().unwrap_or_default().as_nanos();
        let event = json!({
            "apiVersion": "v1", "kind": "Event", "metadata": { "name": format!("{name}.{timestamp:016x}") },
            "involvedObject": {
                "apiVersion": object["apiVersion"], "kind": object["kind"], "namespace": object["metadata"]["namespace"],
                "name": name, "uid": object["metadata"]["uid"],
            },
            "type": if is_warning { "Warning" } else { "Normal" }, "reason": reason, "message": message, "count": 1,
            "source": { "component": "kubelet", "host": node }, "reportingComponent": "kubelet",
            "reportingInstance": node, "firstTimestamp": now, "lastTimestamp": now,
        });
        let path = format!("/api/v1/namespaces/{namespace}/events");
        if self.0.events.get_or_init(|| self.spawn_event_writer()).try_send((path, event)).is_err()
        {
            tracing::debug!(reason, "too many events wait: one is lost");
        }
    }

    /// One after the other, so that they come in order.
    fn spawn_event_writer(&self) -> mpsc::Sender<(String, Value)> {
        let (sender, mut events) = mpsc::channel::<(String, Value)>(EVENT_QUEUE_MAX);
        let client = self.clone();
        tokio::spawn(async move {
            let mut cache = HashMap::new();
            while let Some((path, event)) = events.recv().await {
                if cache.len() >= EVENT_CACHE_MAX {
                    cache.clear();
                }
                if let Err(error) = client.write_event(&path, &event, &mut cache).await {
                    tracing::debug!(%error, %event, "an event was not written");
                }
            }
        });
        sender
    }

    /// Writes an event; one that was told before is counted.
    async fn write_event(
        &self,
        path: &str,
        event: &Value,
        cache: &mut EventCache,
    ) -> Result<(), ApiError> {
        let get = |field| text(event, field).to_owned();
        let key = [get("involvedObject.uid"), get("reason"), get("message")];
        if let Some((name, count)) = cache.get_mut(&key) {
            let patch = json!({ "count": *count + 1, "lastTimestamp": event["lastTimestamp"] });
            match self.merge_patch(&format!("{path}/{name}"), &patch).await {
                Err(error) if error.is_not_found() => {}
                result => {
                    *count += 1;
                    return result.map(drop);
                }
            }
        }
        self.create(path, event).await?;
        cache.insert(key, (get("metadata.name"), 1));
        Ok(())
    }

    /// Follows a list: all of it, then every change. Whoever stops waiting for the next one misses nothing.
    pub(crate) fn watch(&self, path: &str) -> Watch {
        let (sender, receiver) = mpsc::channel(WATCH_QUEUE_MAX);
        let mut reflector = Reflector { client: self.clone(), path: path.to_owned(), stream: None };
        tokio::spawn(async move {
            loop {
                let event = tokio::select! {
                    event = reflector.next() => event,
                    () = sender.closed() => return,
                };
                if sender.send(event).await.is_err() {
                    return;
                }
            }
        });
        Watch(receiver)
    }
}

/// Seconds since 1970.
pub(crate) fn now() -> i64 {
    let elapsed = std::time::SystemTime::UNIX_EPOCH.elapsed().unwrap_or_default();
    i64::try_from(elapsed.as_secs()).unwrap_or(i64::MAX)
}

/// What comes next of a list.
#[derive(Clone, Debug, PartialEq)]
pub(crate) enum WatchEvent {
    /// All of it; what is not in it is gone.
    Listed(Vec<Value>),
    /// One came or changed.
    Changed(Value),
    /// One went; this was its last state.
    Deleted(Value),
}

struct WatchStream {
    body: Incoming,
    buffer: BytesMut,
    revision: String,
}

/// See [`Client::follow`].
pub(crate) struct Watch(mpsc::Receiver<WatchEvent>);

impl Watch {
    /// Waits for what comes next.
    pub(crate) async fn next(&mut self) -> WatchEvent {
        match self.0.recv().await {
            Some(event) => event,
            // Its task ends only with the program.
            None => std::future::pending().await,
        }
    }
}

struct Reflector {
    client: Client,
    path: String,
    stream: Option<WatchStream>,
}

impl Reflector {
    /// Waits for what comes next, through lost connections and members.
    async fn next(&mut self) -> WatchEvent {
        loop {
            let Some(stream) = &mut self.stream else {
                match self.list_and_watch().await {
                    Ok(objects) => return WatchEvent::Listed(objects),
                    Err(error) => {
                        tracing::debug!(%error, path = self.path, "cannot follow; trying again");
                        tokio::time::sleep(RETRY_BACKOFF).await;
                        continue;
                    }
                }
            };
            match stream.next().await {
                Some(Ok(event)) => return event,
                Some(Err(())) => self.stream = None,
                None => {
                    let revision = stream.revision.clone();
                    match self.resume(&revision).await {
                        Ok(()) => {}
                        Err(error) => {
                            tracing::debug!(%error, path = self.path, "cannot go on; listing again");
                            self.stream = None;
                            tokio::time::sleep(RETRY_BACKOFF).await;
                        }
                    }
                }
            }
        }
    }

    async fn list_and_watch(&mut self) -> Result<Vec<Value>, ApiError> {
        let list = self.client.get(&self.path).await?;
        let revision = text(&list, "metadata.resourceVersion").to_owned();
        self.resume(&revision).await?;
        Ok(items(&list, "items").cloned().collect())
    }

    async fn resume(&mut self, revision: &str) -> Result<(), ApiError> {
        let separator = if self.path.contains('?') { '&' } else { '?' };
        let path = format!(
            "{}{separator}watch=1&allowWatchBookmarks=true&resourceVersion={revision}",
            self.path
        );
        let response = self.client.send(&Method::GET, &path, "", Bytes::new()).await?;
        if !response.status().is_success() {
            let code = response.status().as_u16();
            return Err(ApiError {
                code,
                reason: String::new(),
                message: format!("the watch was refused: {code}"),
            });
        }
        let revision = revision.to_owned();
        self.stream =
            Some(WatchStream { body: response.into_body(), buffer: BytesMut::new(), revision });
        Ok(())
    }
}

impl WatchStream {
    /// The next event; an error if the list must be read again, `None` at the end of the stream.
    async fn next(&mut self) -> Option<Result<WatchEvent, ()>> {
        loop {
            if let Some(end) = self.buffer.iter().position(|byte| *byte == b'\n') {
                let line = self.buffer.split_to(end + 1);
                let Ok(event) = serde_json::from_slice::<Value>(&line) else {
                    return Some(Err(()));
                };
                let object = event["object"].clone();
                let revision = text(&object, "metadata.resourceVersion");
                if !revision.is_empty() {
                    revision.clone_into(&mut self.revision);
                }
                match text(&event, "type") {
                    "ADDED" | "MODIFIED" => return Some(Ok(WatchEvent::Changed(object))),
                    "DELETED" => return Some(Ok(WatchEvent::Deleted(object))),
                    "BOOKMARK" => continue,
                    _ => return Some(Err(())),
                }
            }
            if self.buffer.len() > RESPONSE_BYTES_MAX {
                return Some(Err(()));
            }
            match self.body.frame().await? {
                Ok(frame) => {
                    if let Ok(data) = frame.into_data() {
                        self.buffer.extend_from_slice(&data);
                    }
                }
                Err(_) => return None,
            }
        }
    }
}
