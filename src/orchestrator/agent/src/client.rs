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

use crate::{Access, Security, Stream};

/// Time for a connection, and for an answer to begin.
const PATIENCE: Duration = Duration::from_secs(10);
/// Time for a connection to be made, before the next member is tried: all requests wait for it.
const DIAL: Duration = Duration::from_secs(3);
/// Silence after which a connection is asked whether it lives; as long again, and it is given up.
const ALIVE: Duration = Duration::from_secs(5);
/// Events that are remembered, to count equal ones; beyond it all are forgotten.
const TOLD_MAX: usize = 1024;
/// Pause before what failed is tried again.
const PAUSE: Duration = Duration::from_millis(500);
/// Changes of a list that wait for whoever follows it.
const FOLLOWED_MAX: usize = 64;
/// Events that wait for the API server; more are lost.
const EVENTS_MAX: usize = 1024;
/// Longest answer, and longest line of a watch, in bytes.
const ANSWER_BYTES_MAX: usize = 64 << 20;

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
    fn unreachable(why: impl fmt::Display) -> Self {
        Self {
            code: 0,
            reason: "Unreachable".to_owned(),
            message: format!("no API server answers: {why}"),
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
    pub fn is_passing(&self) -> bool {
        self.code == 0 || self.code == 429 || self.code >= 500
    }
}

#[derive(Debug)]
struct Inner {
    security: Arc<dyn Security>,
    access: std::sync::RwLock<Access>,
    connection: Mutex<Option<SendRequest<Full<Bytes>>>>,
    /// Paths and events on their way.
    events: OnceLock<mpsc::Sender<(String, Value)>>,
}

/// Names and counts of events by object, reason and message.
type Told = HashMap<[String; 3], (String, u64)>;

/// See the module. Cheap to clone.
#[derive(Clone, Debug)]
pub struct Client(Arc<Inner>);

impl Client {
    /// A client that is not connected yet.
    #[must_use]
    pub fn new(security: Arc<dyn Security>, access: Access) -> Self {
        Self(Arc::new(Inner {
            security,
            access: access.into(),
            connection: Mutex::new(None),
            events: OnceLock::new(),
        }))
    }

    pub(crate) fn access(&self) -> Access {
        self.0.access.read().unwrap_or_else(std::sync::PoisonError::into_inner).clone()
    }

    /// Takes another identity; the next request uses it. Members that were learned of meanwhile stay known.
    pub(crate) fn change_access(&self, access: Access) {
        let before = self.access().servers;
        *self.0.access.write().unwrap_or_else(std::sync::PoisonError::into_inner) = access;
        self.learn_servers(&before);
        if let Some(mut connection) = self.0.connection.try_lock() {
            *connection = None;
        }
    }

    /// A connection of its own to a member, for what leaves HTTP.
    pub(crate) async fn dial(&self, server: &str) -> std::io::Result<Box<dyn Stream>> {
        self.0.security.dial(server, &self.access(), false).await
    }

    /// An encrypted connection to whoever answers there.
    pub(crate) async fn dial_anyone(&self, server: &str) -> std::io::Result<Box<dyn Stream>> {
        self.0.security.dial_anyone(server).await
    }

    async fn connect(&self) -> Result<SendRequest<Full<Bytes>>, ApiError> {
        let mut connection = self.0.connection.lock().await;
        if let Some(known) = connection.as_ref().filter(|known| !known.is_closed()) {
            return Ok(known.clone());
        }
        let access = self.access();
        let mut last = ApiError::unreachable("none is named");
        for server in &access.servers {
            let open = async {
                let io = self
                    .0
                    .security
                    .dial(server, &access, true)
                    .await
                    .map_err(ApiError::unreachable)?;
                let mut builder = http2::Builder::new(TokioExecutor::new());
                builder
                    .timer(TokioTimer::new())
                    .keep_alive_interval(ALIVE)
                    .keep_alive_timeout(ALIVE);
                builder.keep_alive_while_idle(true);
                builder.handshake(TokioIo::new(io)).await.map_err(ApiError::unreachable)
            };
            match timeout(DIAL, open).await {
                Ok(Ok((sender, driver))) => {
                    tokio::spawn(driver);
                    self.prefer(server);
                    *connection = Some(sender.clone());
                    return Ok(sender);
                }
                Ok(Err(error)) => last = error,
                Err(_) => {
                    last = ApiError::unreachable(format!("{server} does not answer in {DIAL:?}"))
                }
            }
        }
        Err(last)
    }

    /// The member that answered is asked first from now on.
    fn prefer(&self, server: &str) {
        let mut access = self.0.access.write().unwrap_or_else(std::sync::PoisonError::into_inner);
        if let Some(place) = access.servers.iter().position(|one| one == server) {
            access.servers.rotate_left(place);
        }
    }

    /// Learns of other members; those known stay. Whether one was new.
    pub(crate) fn learn_servers(&self, servers: &[String]) -> bool {
        let mut access = self.0.access.write().unwrap_or_else(std::sync::PoisonError::into_inner);
        let known = access.servers.len();
        for server in servers {
            if !access.servers.contains(server) {
                access.servers.push(server.clone());
            }
        }
        access.servers.len() > known
    }

    async fn send(
        &self,
        method: &Method,
        path: &str,
        of_type: &str,
        body: Bytes,
    ) -> Result<Response<Incoming>, ApiError> {
        let mut sender = self.connect().await?;
        let access = self.access();
        let host = access.servers.first().map_or("localhost", String::as_str);
        let mut request = Request::builder()
            .method(method)
            .uri(format!("https://{host}{path}"))
            .header(header::ACCEPT, "application/json")
            .header(header::USER_AGENT, concat!("tripod-agent/", env!("CARGO_PKG_VERSION")));
        if !of_type.is_empty() {
            request = request.header(header::CONTENT_TYPE, of_type);
        }
        if let Some(token) = &access.token {
            request = request.header(header::AUTHORIZATION, format!("Bearer {token}"));
        }
        let request = request.body(Full::new(body)).map_err(ApiError::unreachable)?;
        match timeout(PATIENCE, sender.send_request(request)).await {
            Ok(Ok(response)) => Ok(response),
            Ok(Err(error)) => {
                self.forget().await;
                Err(ApiError::unreachable(error))
            }
            Err(_) => {
                self.forget().await;
                Err(ApiError::unreachable(format!("no answer to {method} {path} in {PATIENCE:?}")))
            }
        }
    }

    /// The next request goes over a new connection, to the next member if there is one.
    async fn forget(&self) {
        *self.0.connection.lock().await = None;
        let mut access = self.0.access.write().unwrap_or_else(std::sync::PoisonError::into_inner);
        if access.servers.len() > 1 {
            access.servers.rotate_left(1);
        }
    }

    async fn call(
        &self,
        method: Method,
        path: &str,
        of_type: &str,
        body: Option<&Value>,
    ) -> Result<Value, ApiError> {
        let bytes = body.map(|body| Bytes::from(body.to_string())).unwrap_or_default();
        let of_type = if body.is_some() { of_type } else { "" };
        let response = self.send(&method, path, of_type, bytes).await?;
        let code = response.status().as_u16();
        let limited = http_body_util::Limited::new(response.into_body(), ANSWER_BYTES_MAX);
        let whole = timeout(PATIENCE, limited.collect()).await;
        let whole =
            whole.map_err(ApiError::unreachable)?.map_err(ApiError::unreachable)?.to_bytes();
        let value: Value = serde_json::from_slice(&whole).unwrap_or_default();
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
    pub(crate) async fn merge(&self, path: &str, change: &Value) -> Result<Value, ApiError> {
        self.call(Method::PATCH, path, "application/merge-patch+json", Some(change)).await
    }

    pub(crate) async fn delete(&self, path: &str, options: &Value) -> Result<Value, ApiError> {
        self.call(Method::DELETE, path, "application/json", Some(options)).await
    }

    /// Tells people what happened to an object. Nobody waits until it is written.
    pub(crate) fn event(
        &self,
        about: &Value,
        is_warning: bool,
        reason: &str,
        message: &str,
        node: &str,
    ) {
        let namespace = match text(about, "metadata.namespace") {
            "" => "default",
            namespace => namespace,
        };
        let now = tripod_kube_api::time::format(now());
        let name = text(about, "metadata.name");
        // Lists are sorted by name, so names tell the time.
        let stamp = SystemTime::UNIX_EPOCH.elapsed().unwrap_or_default().as_nanos();
        let event = json!({
            "apiVersion": "v1", "kind": "Event", "metadata": { "name": format!("{name}.{stamp:016x}") },
            "involvedObject": {
                "apiVersion": about["apiVersion"], "kind": about["kind"], "namespace": about["metadata"]["namespace"],
                "name": name, "uid": about["metadata"]["uid"],
            },
            "type": if is_warning { "Warning" } else { "Normal" }, "reason": reason, "message": message, "count": 1,
            "source": { "component": "kubelet", "host": node }, "reportingComponent": "kubelet",
            "reportingInstance": node, "firstTimestamp": now, "lastTimestamp": now,
        });
        let path = format!("/api/v1/namespaces/{namespace}/events");
        if self.0.events.get_or_init(|| self.tell_events()).try_send((path, event)).is_err() {
            tracing::debug!(reason, "too many events wait: one is lost");
        }
    }

    /// One after the other, so that they come in order.
    fn tell_events(&self) -> mpsc::Sender<(String, Value)> {
        let (to, mut events) = mpsc::channel::<(String, Value)>(EVENTS_MAX);
        let client = self.clone();
        tokio::spawn(async move {
            let mut told = HashMap::new();
            while let Some((path, event)) = events.recv().await {
                if told.len() >= TOLD_MAX {
                    told.clear();
                }
                if let Err(error) = client.tell(&path, &event, &mut told).await {
                    tracing::debug!(%error, %event, "an event was not written");
                }
            }
        });
        to
    }

    /// Writes an event; one that was told before is counted.
    async fn tell(&self, path: &str, event: &Value, told: &mut Told) -> Result<(), ApiError> {
        let of = |field| text(event, field).to_owned();
        let identity = [of("involvedObject.uid"), of("reason"), of("message")];
        if let Some((name, count)) = told.get_mut(&identity) {
            let change = json!({ "count": *count + 1, "lastTimestamp": event["lastTimestamp"] });
            match self.merge(&format!("{path}/{name}"), &change).await {
                Err(error) if error.is_not_found() => {}
                done => {
                    *count += 1;
                    return done.map(drop);
                }
            }
        }
        self.create(path, event).await?;
        told.insert(identity, (of("metadata.name"), 1));
        Ok(())
    }

    /// Follows a list: all of it, then every change. Whoever stops waiting for the next one misses nothing.
    pub(crate) fn follow(&self, path: &str) -> Follow {
        let (to, next) = mpsc::channel(FOLLOWED_MAX);
        let mut follower = Follower { client: self.clone(), path: path.to_owned(), watching: None };
        tokio::spawn(async move {
            loop {
                let one = tokio::select! {
                    one = follower.next() => one,
                    () = to.closed() => return,
                };
                if to.send(one).await.is_err() {
                    return;
                }
            }
        });
        Follow(next)
    }
}

/// Seconds since 1970.
pub(crate) fn now() -> i64 {
    let since = std::time::SystemTime::UNIX_EPOCH.elapsed().unwrap_or_default();
    i64::try_from(since.as_secs()).unwrap_or(i64::MAX)
}

/// What comes next of a list.
#[derive(Clone, Debug, PartialEq)]
pub(crate) enum Followed {
    /// All of it; what is not in it is gone.
    All(Vec<Value>),
    /// One came or changed.
    Changed(Value),
    /// One went; this was its last state.
    Gone(Value),
}

struct Watching {
    body: Incoming,
    rest: BytesMut,
    revision: String,
}

/// See [`Client::follow`].
pub(crate) struct Follow(mpsc::Receiver<Followed>);

impl Follow {
    /// Waits for what comes next.
    pub(crate) async fn next(&mut self) -> Followed {
        match self.0.recv().await {
            Some(next) => next,
            // Its task ends only with the program.
            None => std::future::pending().await,
        }
    }
}

struct Follower {
    client: Client,
    path: String,
    watching: Option<Watching>,
}

impl Follower {
    /// Waits for what comes next, through lost connections and members.
    async fn next(&mut self) -> Followed {
        loop {
            let Some(watching) = &mut self.watching else {
                match self.begin().await {
                    Ok(all) => return Followed::All(all),
                    Err(error) => {
                        tracing::debug!(%error, path = self.path, "cannot follow; trying again");
                        tokio::time::sleep(PAUSE).await;
                        continue;
                    }
                }
            };
            match watching.next().await {
                Some(Ok(next)) => return next,
                Some(Err(())) => self.watching = None,
                None => {
                    let revision = watching.revision.clone();
                    match self.resume(&revision).await {
                        Ok(()) => {}
                        Err(error) => {
                            tracing::debug!(%error, path = self.path, "cannot go on; listing again");
                            self.watching = None;
                            tokio::time::sleep(PAUSE).await;
                        }
                    }
                }
            }
        }
    }

    async fn begin(&mut self) -> Result<Vec<Value>, ApiError> {
        let list = self.client.get(&self.path).await?;
        let revision = text(&list, "metadata.resourceVersion").to_owned();
        self.resume(&revision).await?;
        Ok(items(&list, "items").cloned().collect())
    }

    async fn resume(&mut self, revision: &str) -> Result<(), ApiError> {
        let sign = if self.path.contains('?') { '&' } else { '?' };
        let path = format!(
            "{}{sign}watch=1&allowWatchBookmarks=true&resourceVersion={revision}",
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
        self.watching =
            Some(Watching { body: response.into_body(), rest: BytesMut::new(), revision });
        Ok(())
    }
}

impl Watching {
    /// The next event; an error if the list must be read again, `None` at the end of the stream.
    async fn next(&mut self) -> Option<Result<Followed, ()>> {
        loop {
            if let Some(end) = self.rest.iter().position(|byte| *byte == b'\n') {
                let line = self.rest.split_to(end + 1);
                let Ok(event) = serde_json::from_slice::<Value>(&line) else {
                    return Some(Err(()));
                };
                let object = event["object"].clone();
                let revision = text(&object, "metadata.resourceVersion");
                if !revision.is_empty() {
                    revision.clone_into(&mut self.revision);
                }
                match text(&event, "type") {
                    "ADDED" | "MODIFIED" => return Some(Ok(Followed::Changed(object))),
                    "DELETED" => return Some(Ok(Followed::Gone(object))),
                    "BOOKMARK" => continue,
                    _ => return Some(Err(())),
                }
            }
            if self.rest.len() > ANSWER_BYTES_MAX {
                return Some(Err(()));
            }
            match self.body.frame().await? {
                Ok(frame) => {
                    if let Ok(data) = frame.into_data() {
                        self.rest.extend_from_slice(&data);
                    }
                }
                Err(_) => return None,
            }
        }
    }
}
