//! API server client with failover between members.

mod connection;
#[cfg(test)]
mod tests;

use std::{
    collections::HashMap,
    fmt,
    sync::{Arc, OnceLock},
    time::{Duration, SystemTime},
};

use bytes::{Bytes, BytesMut};
use futures::lock::Mutex;
use http_body_util::{BodyExt as _, Full};
use hyper::{Method, Request, Response, body::Incoming, header};
use serde_json::{Value, json};
use tokio::{sync::mpsc, time::timeout};
use tripod_kube_api::meta::{items, text};

use self::connection::Connection;
use crate::{ClientConfig, Stream, TlsProvider};

/// Timeout for the response headers, and again for the body.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(10);
/// Maximum number of Events cached for deduplication. The cache is cleared when full.
const EVENT_CACHE_MAX: usize = 1024;
/// Delay before retrying a failed list or watch.
const RETRY_BACKOFF: Duration = Duration::from_millis(500);
/// How many lists in a row are refused for being older than what the watch has already seen. Such
/// a list comes from a site that was replaced and is not fenced yet. If no member has a newer one,
/// the cluster was restored from a snapshot.
const OLDER_LISTS_MAX: u32 = 10;
/// Maximum number of watch events buffered for the consumer.
const WATCH_QUEUE_MAX: usize = 64;
/// Maximum number of Events queued for the API server. Further Events are dropped.
const EVENT_QUEUE_MAX: usize = 1024;
/// Maximum size of a response body or a single watch event.
const RESPONSE_BYTES_MAX: usize = 64 << 20;

/// An error response from the API server, or a failure to reach it.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ApiError {
    /// HTTP status code, or 0 if there was no response.
    pub code: u16,
    /// Machine-readable reason.
    pub reason: String,
    /// Human-readable description.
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
            message: format!("API server is unreachable: {reason}"),
        }
    }

    /// Returns whether the object does not exist.
    #[must_use]
    pub fn is_not_found(&self) -> bool {
        self.code == 404
    }

    /// Returns whether the request conflicted with another write.
    #[must_use]
    pub fn is_conflict(&self) -> bool {
        self.code == 409
    }

    /// Returns whether a retry may succeed, possibly on another member.
    #[must_use]
    pub fn is_transient(&self) -> bool {
        self.code == 0 || self.code == 429 || self.code >= 500
    }
}

#[derive(Debug)]
struct Inner {
    tls: Arc<dyn TlsProvider>,
    config: std::sync::RwLock<ClientConfig>,
    connection: Mutex<Option<Arc<Connection>>>,
    /// Queue of Events to write, each with its request path.
    events: OnceLock<mpsc::Sender<(String, Value)>>,
}

/// Maps (object UID, reason, message) to the Event's name and count.
type EventCache = HashMap<[String; 3], (String, u64)>;

/// A client for the Kubernetes API. Cheap to clone.
#[derive(Clone, Debug)]
pub struct Client(Arc<Inner>);

impl Client {
    /// Creates a client that connects on first use.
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

    /// Switches credentials for subsequent requests. Previously discovered members are kept.
    pub(crate) fn set_config(&self, config: ClientConfig) {
        let known_servers = self.config().servers;
        *self.0.config.write().unwrap_or_else(std::sync::PoisonError::into_inner) = config;
        self.add_servers(&known_servers);
        if let Some(connection) = self.0.connection.try_lock().and_then(|mut held| held.take()) {
            connection.retire();
        }
    }

    /// Opens a dedicated connection to a member for a protocol upgrade.
    pub(crate) async fn dial(&self, server: &str) -> std::io::Result<Box<dyn Stream>> {
        self.0.tls.dial(server, &self.config(), false).await
    }

    /// Opens a TLS connection without verifying the server certificate.
    pub(crate) async fn dial_insecure(&self, server: &str) -> std::io::Result<Box<dyn Stream>> {
        self.0.tls.dial_insecure(server).await
    }

    /// Returns the current connection, or connects to the next member that is ready.
    async fn connect(&self) -> Result<Arc<Connection>, ApiError> {
        let mut current = self.0.connection.lock().await;
        if let Some(previous) = current.take_if(|connection| !connection.is_usable()) {
            self.rotate_servers(&previous.server, 1);
        }
        if let Some(connection) = &*current {
            return Ok(Arc::clone(connection));
        }
        let connection = Connection::open(&*self.0.tls, &self.config()).await?;
        tracing::info!(server = connection.server, "connected to member");
        self.rotate_servers(&connection.server, 0);
        Ok(Arc::clone(current.insert(connection)))
    }

    /// Rotates the server list so that it starts `offset` (0 or 1) places after `server`.
    fn rotate_servers(&self, server: &str, offset: usize) {
        let mut config = self.0.config.write().unwrap_or_else(std::sync::PoisonError::into_inner);
        if let Some(index) = config.servers.iter().position(|candidate| candidate == server) {
            config.servers.rotate_left(index + offset);
        }
    }

    /// Adds members to the server list. Returns whether any was new.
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

    /// Sends a request. Leaves the member if it does not respond or returns a server error.
    async fn send(
        &self,
        connection: &Connection,
        method: &Method,
        path: &str,
        content_type: &str,
        body: Bytes,
    ) -> Result<Response<Incoming>, ApiError> {
        let (config, host) = (self.config(), &connection.server);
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
        let timed_out = |_| Err(format!("{method} {path} timed out after {REQUEST_TIMEOUT:?}"));
        match timeout(REQUEST_TIMEOUT, connection.send(request)).await.unwrap_or_else(timed_out) {
            Ok(response) => {
                if response.status().is_server_error() {
                    connection.leave(&format!("{method} {path}: HTTP {}", response.status()));
                }
                Ok(response)
            }
            Err(reason) => {
                connection.leave(&reason);
                Err(ApiError::unreachable(format!("{host}: {reason}")))
            }
        }
    }

    async fn call(
        &self,
        method: Method,
        path: &str,
        content_type: &str,
        body: Option<&Value>,
    ) -> Result<Value, ApiError> {
        self.call_on(&*self.connect().await?, method, path, content_type, body).await
    }

    async fn call_on(
        &self,
        connection: &Connection,
        method: Method,
        path: &str,
        content_type: &str,
        body: Option<&Value>,
    ) -> Result<Value, ApiError> {
        let bytes = body.map(|body| Bytes::from(body.to_string())).unwrap_or_default();
        let content_type = if body.is_some() { content_type } else { "" };
        let response = self.send(connection, &method, path, content_type, bytes).await?;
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

    /// Reads an object or a list.
    ///
    /// # Errors
    /// Fails if no member is ready or the API server rejects the request.
    pub async fn get(&self, path: &str) -> Result<Value, ApiError> {
        self.call(Method::GET, path, "", None).await
    }

    /// Creates an object in the collection at `path`.
    ///
    /// # Errors
    /// Fails if no member is ready or the API server rejects the request.
    pub async fn create(&self, path: &str, object: &Value) -> Result<Value, ApiError> {
        self.call(Method::POST, path, "application/json", Some(object)).await
    }

    /// Applies a JSON merge patch to an object.
    ///
    /// # Errors
    /// Fails if no member is ready or the API server rejects the request.
    pub async fn merge_patch(&self, path: &str, patch: &Value) -> Result<Value, ApiError> {
        self.call(Method::PATCH, path, "application/merge-patch+json", Some(patch)).await
    }

    /// Deletes an object, with `DeleteOptions`.
    ///
    /// # Errors
    /// Fails if no member is ready or the API server rejects the request.
    pub async fn delete(&self, path: &str, options: &Value) -> Result<Value, ApiError> {
        self.call(Method::DELETE, path, "application/json", Some(options)).await
    }

    /// Records an Event for `object` in the background.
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
        // Lists are sorted by name, so a timestamp suffix keeps Events in order.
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
            tracing::debug!(reason, "event queue is full; dropping event");
        }
    }

    /// Spawns the task that writes Events sequentially, preserving their order.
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
                    tracing::debug!(%error, %event, "failed to write event");
                }
            }
        });
        sender
    }

    /// Creates an Event, or increments the count of an identical earlier one.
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

    /// Lists a collection and then watches it. [`Watch::next`] is cancel safe.
    pub(crate) fn watch(&self, path: &str) -> Watch {
        let (sender, receiver) = mpsc::channel(WATCH_QUEUE_MAX);
        let mut reflector = Reflector {
            client: self.clone(),
            path: path.to_owned(),
            stream: None,
            revision: 0,
            older_lists: 0,
        };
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

/// Returns the Unix time in seconds.
pub(crate) fn now() -> i64 {
    let elapsed = std::time::SystemTime::UNIX_EPOCH.elapsed().unwrap_or_default();
    i64::try_from(elapsed.as_secs()).unwrap_or(i64::MAX)
}

/// An update to a watched collection.
#[derive(Clone, Debug, PartialEq)]
pub(crate) enum WatchEvent {
    /// The full list, which replaces all previous state.
    Listed(Vec<Value>),
    /// An object was added or modified.
    Changed(Value),
    /// An object was deleted. Carries its last state.
    Deleted(Value),
}

struct WatchStream {
    connection: Arc<Connection>,
    body: Incoming,
    buffer: BytesMut,
    resource_version: String,
}

/// The stream of updates returned by [`Client::watch`].
pub(crate) struct Watch(mpsc::Receiver<WatchEvent>);

impl Watch {
    /// Waits for the next event.
    pub(crate) async fn next(&mut self) -> WatchEvent {
        match self.0.recv().await {
            Some(event) => event,
            // The reflector task only stops when the process exits.
            None => std::future::pending().await,
        }
    }
}

struct Reflector {
    client: Client,
    path: String,
    stream: Option<WatchStream>,
    /// Resource version of the last list.
    revision: u64,
    /// Number of consecutive lists that were older than `revision`.
    older_lists: u32,
}

impl Reflector {
    /// Waits for the next event, reconnecting and relisting as needed.
    async fn next(&mut self) -> WatchEvent {
        loop {
            let Some(stream) = &mut self.stream else {
                match self.list_and_watch().await {
                    Ok(objects) => return WatchEvent::Listed(objects),
                    Err(error) => {
                        tracing::debug!(%error, path = self.path, "failed to list and watch; retrying");
                        tokio::time::sleep(RETRY_BACKOFF).await;
                        continue;
                    }
                }
            };
            match stream.next().await {
                Some(Ok(event)) => return event,
                Some(Err(())) => self.stream = None,
                None => {
                    let resource_version = stream.resource_version.clone();
                    match self.resume(&resource_version).await {
                        Ok(()) => {}
                        Err(error) => {
                            tracing::debug!(%error, path = self.path, "failed to resume watch; relisting");
                            self.stream = None;
                            tokio::time::sleep(RETRY_BACKOFF).await;
                        }
                    }
                }
            }
        }
    }

    async fn list_and_watch(&mut self) -> Result<Vec<Value>, ApiError> {
        let connection = self.client.connect().await?;
        let list = self.client.call_on(&connection, Method::GET, &self.path, "", None).await?;
        let resource_version = text(&list, "metadata.resourceVersion").to_owned();
        let revision = resource_version.parse().unwrap_or(self.revision);
        if revision < self.revision && self.older_lists < OLDER_LISTS_MAX {
            self.older_lists += 1;
            let reason = format!("resource version {revision} is older than {}", self.revision);
            connection.leave(&reason);
            return Err(ApiError::unreachable(reason));
        }
        (self.revision, self.older_lists) = (revision, 0);
        self.resume(&resource_version).await?;
        Ok(items(&list, "items").cloned().collect())
    }

    async fn resume(&mut self, resource_version: &str) -> Result<(), ApiError> {
        let separator = if self.path.contains('?') { '&' } else { '?' };
        let path = format!(
            "{}{separator}watch=1&allowWatchBookmarks=true&resourceVersion={resource_version}",
            self.path
        );
        let connection = self.client.connect().await?;
        let response = self.client.send(&connection, &Method::GET, &path, "", Bytes::new()).await?;
        if !response.status().is_success() {
            let code = response.status().as_u16();
            return Err(ApiError {
                code,
                reason: String::new(),
                message: format!("watch request failed with HTTP status {code}"),
            });
        }
        let resource_version = resource_version.to_owned();
        self.stream = Some(WatchStream {
            connection,
            body: response.into_body(),
            buffer: BytesMut::new(),
            resource_version,
        });
        Ok(())
    }
}

impl WatchStream {
    /// Returns the next event, an error if a relist is required, or `None` if the stream has ended
    /// or must move to another connection.
    async fn next(&mut self) -> Option<Result<WatchEvent, ()>> {
        loop {
            if let Some(end) = self.buffer.iter().position(|byte| *byte == b'\n') {
                let line = self.buffer.split_to(end + 1);
                let Ok(event) = serde_json::from_slice::<Value>(&line) else {
                    return Some(Err(()));
                };
                let object = event["object"].clone();
                let resource_version = text(&object, "metadata.resourceVersion");
                if !resource_version.is_empty() {
                    resource_version.clone_into(&mut self.resource_version);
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
            let frame = tokio::select! {
                frame = self.body.frame() => frame?,
                () = self.connection.retired() => return None,
            };
            match frame {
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
