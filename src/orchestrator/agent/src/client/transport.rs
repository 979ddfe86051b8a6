//! The tower service that carries the requests of a [`kube::Client`] to a member that is ready.
//!
//! Invariants:
//! - no request is repeated: a failure is returned, and the next request goes to another member;
//! - a response is bounded in time and size, and a watch in the size of each event;
//! - a watch ends without an error when its connection is retired, so that `kube` resumes it.

use std::{sync::Arc, time::Duration};

use bytes::Bytes;
use futures::stream;
use http_body_util::{BodyExt as _, Full, Limited, StreamBody, combinators::UnsyncBoxBody};
use hyper::{
    Request, Response,
    body::{Frame, Incoming},
    header::{self, HeaderValue},
};
use k8s_openapi::apimachinery::pkg::apis::meta::v1::ListMeta;
use parking_lot::{Mutex, RwLock};
use serde::Deserialize;
use tokio::{sync::watch, time::timeout};

use super::{ApiError, connection::Connection};
use crate::{ClientConfig, TlsProvider};

const USER_AGENT: &str = concat!("tripod-agent/", env!("CARGO_PKG_VERSION"));
/// Timeout for the response headers, and again for the body.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(10);
/// How many lists in a row are refused for being older than what the watch has already seen. Such
/// a list comes from a site that was replaced and is not fenced yet. If no member has a newer one,
/// the cluster was restored from a snapshot.
const OLDER_LISTS_MAX: u32 = 10;
/// Maximum size of a response body or a single watch event.
pub(super) const RESPONSE_BYTES_MAX: usize = 64 << 20;

type Body = UnsyncBoxBody<Bytes, ApiError>;

/// The known members, the credentials, and the connection that all requests share.
pub(super) struct Members {
    pub(super) tls: Arc<dyn TlsProvider>,
    config: RwLock<ClientConfig>,
    connection: futures::lock::Mutex<Option<Arc<Connection>>>,
    /// The error of the last attempt to connect, until one succeeds.
    outage: watch::Sender<Option<ApiError>>,
}

impl Members {
    pub(super) fn new(tls: Arc<dyn TlsProvider>, config: ClientConfig) -> Self {
        Self {
            tls,
            config: config.into(),
            connection: None.into(),
            outage: watch::Sender::new(None),
        }
    }

    pub(super) fn has_outage(&self) -> bool {
        self.outage.borrow().is_some()
    }

    /// Like `connect`, but fails at once if no member is known to be ready. Other callers, such as
    /// watches, keep trying to connect.
    async fn connect_or_fail(&self) -> Result<Arc<Connection>, ApiError> {
        let mut outage = self.outage.subscribe();
        let failure = async { outage.wait_for(Option::is_some).await.ok()?.clone() };
        tokio::select! {
            biased;
            Some(error) = failure => Err(error),
            connected = self.connect() => connected,
        }
    }

    pub(super) fn config(&self) -> ClientConfig {
        self.config.read().clone()
    }

    pub(super) fn set_config(&self, config: ClientConfig) {
        let previous = std::mem::replace(&mut *self.config.write(), config);
        self.add_servers(&previous.servers);
        if let Some(connection) = self.connection.try_lock().and_then(|mut held| held.take()) {
            connection.retire();
        }
    }

    /// Returns the current connection, or connects to the next member that is ready.
    async fn connect(&self) -> Result<Arc<Connection>, ApiError> {
        let mut current = self.connection.lock().await;
        if let Some(previous) = current.take_if(|connection| !connection.is_usable()) {
            self.rotate_servers(&previous.server, 1);
        }
        if let Some(connection) = &*current {
            return Ok(Arc::clone(connection));
        }
        let opened = Connection::open(&*self.tls, &self.config()).await;
        let previous = self.outage.send_replace(opened.as_ref().err().cloned());
        // Requests queue for the connection, so their own errors can take minutes to appear.
        if let Err(error) = &opened
            && previous.is_none_or(|previous| previous.message != error.message)
        {
            tracing::warn!(
                %error,
                "failed to connect to any member; if the cause is a certificate, restart the agent \
                 with a new kubeconfig"
            );
        }
        let connection = opened?;
        tracing::info!(server = connection.server, "connected to member");
        self.rotate_servers(&connection.server, 0);
        Ok(Arc::clone(current.insert(connection)))
    }

    /// Rotates the server list so that it starts `offset` (0 or 1) places after `server`.
    fn rotate_servers(&self, server: &str, offset: usize) {
        let mut config = self.config.write();
        if let Some(index) = config.servers.iter().position(|candidate| candidate == server) {
            config.servers.rotate_left(index + offset);
        }
    }

    /// Adds members to the server list. Returns whether any was new.
    pub(super) fn add_servers(&self, servers: &[String]) -> bool {
        let mut config = self.config.write();
        let previous_count = config.servers.len();
        for server in servers {
            if !config.servers.contains(server) {
                config.servers.push(server.clone());
            }
        }
        config.servers.len() > previous_count
    }
}

/// What a watch knows about its earlier lists.
#[derive(Debug, Default)]
struct ListHistory {
    /// Resource version of the last list.
    revision: u64,
    /// Number of consecutive lists that were older than `revision`.
    older_lists: u32,
}

impl ListHistory {
    /// Records a list, or returns why it is refused.
    fn admit(&mut self, body: &[u8]) -> Result<(), String> {
        #[derive(Deserialize)]
        struct List {
            metadata: ListMeta,
        }
        let list = serde_json::from_slice::<List>(body).ok();
        let revision = list.and_then(|list| list.metadata.resource_version?.parse().ok());
        let revision = revision.unwrap_or(self.revision);
        if revision < self.revision && self.older_lists < OLDER_LISTS_MAX {
            self.older_lists += 1;
            return Err(format!("resource version {revision} is older than {}", self.revision));
        }
        *self = Self { revision, older_lists: 0 };
        Ok(())
    }
}

/// The transport of one [`kube::Client`].
pub(super) struct Transport {
    members: Arc<Members>,
    /// Set if the client serves a single watch, whose lists must not go back in time.
    lists: Option<Mutex<ListHistory>>,
    /// A parameter that is added to each query.
    query: Option<&'static str>,
    fails_fast: bool,
}

impl Transport {
    pub(super) fn new(members: &Arc<Members>, fails_fast: bool) -> Self {
        Self { members: Arc::clone(members), lists: None, query: None, fails_fast }
    }

    pub(super) fn for_watch(members: &Arc<Members>, query: Option<&'static str>) -> Self {
        Self { lists: Some(Mutex::default()), query, ..Self::new(members, false) }
    }

    pub(super) fn into_client(self) -> kube::Client {
        let transport = Arc::new(self);
        let service = tower::service_fn(move |request| Arc::clone(&transport).call(request));
        kube::Client::new(service, "default")
    }

    async fn call(
        self: Arc<Self>,
        request: Request<kube::client::Body>,
    ) -> Result<Response<Body>, ApiError> {
        let query = request.uri().query().unwrap_or_default();
        let is_watch = query.split('&').any(|parameter| parameter == "watch=true");
        let (head, body) = request.into_parts();
        let request = Request::from_parts(head, Full::new(body.collect_bytes().await?));
        let connection = if self.fails_fast {
            self.members.connect_or_fail().await?
        } else {
            self.members.connect().await?
        };
        let response = send(&connection, self.address(request, &connection.server)?).await?;
        let is_success = response.status().is_success();
        if is_watch && is_success {
            return Ok(response.map(|body| watch_body(connection, body)));
        }
        let (head, body) = response.into_parts();
        let body = timeout(REQUEST_TIMEOUT, Limited::new(body, RESPONSE_BYTES_MAX).collect()).await;
        let body = body.map_err(ApiError::unreachable)?.map_err(ApiError::unreachable)?.to_bytes();
        if let Some(lists) = self.lists.as_ref().filter(|_| is_success)
            && let Err(reason) = lists.lock().admit(&body)
        {
            connection.leave(&reason);
            return Err(ApiError::unreachable(reason));
        }
        let body = Full::new(body).map_err(|never| match never {}).boxed_unsync();
        Ok(Response::from_parts(head, body))
    }

    /// Adds the member's address and the credentials to a request.
    fn address<B>(&self, mut request: Request<B>, server: &str) -> Result<Request<B>, ApiError> {
        // The URI of a list or watch always has a query.
        let query = self.query.map(|query| format!("&{query}")).unwrap_or_default();
        let uri = format!("https://{server}{}{query}", request.uri());
        *request.uri_mut() = uri.parse().map_err(ApiError::unreachable)?;
        let headers = request.headers_mut();
        headers.entry(header::ACCEPT).or_insert(HeaderValue::from_static("application/json"));
        headers.insert(header::USER_AGENT, HeaderValue::from_static(USER_AGENT));
        if let Some(token) = &self.members.config.read().token {
            let bearer = format!("Bearer {token}").parse().map_err(ApiError::unreachable)?;
            headers.insert(header::AUTHORIZATION, bearer);
        }
        Ok(request)
    }
}

/// Sends a request. Leaves the member if it does not respond or returns a server error.
async fn send(
    connection: &Connection,
    request: Request<Full<Bytes>>,
) -> Result<Response<Incoming>, ApiError> {
    let operation = format!("{} {}", request.method(), request.uri().path());
    let timed_out = |_| Err(format!("{operation} timed out after {REQUEST_TIMEOUT:?}"));
    match timeout(REQUEST_TIMEOUT, connection.send(request)).await.unwrap_or_else(timed_out) {
        Ok(response) => {
            if response.status().is_server_error() {
                connection.leave(&format!("{operation}: HTTP {}", response.status()));
            }
            Ok(response)
        }
        Err(reason) => {
            connection.leave(&reason);
            Err(ApiError::unreachable(format!("{}: {reason}", connection.server)))
        }
    }
}

/// Passes on the events of a watch until its connection fails or is retired.
fn watch_body(connection: Arc<Connection>, body: Incoming) -> Body {
    let next = |(connection, mut body, line_bytes): (Arc<Connection>, Incoming, usize)| async move {
        if line_bytes > RESPONSE_BYTES_MAX {
            let reason = format!("watch event is larger than {RESPONSE_BYTES_MAX} bytes");
            return Some((Err(ApiError::unreachable(reason)), (connection, body, 0)));
        }
        let data = tokio::select! {
            frame = body.frame() => frame?.ok()?.into_data().ok()?,
            () = connection.retired() => return None,
        };
        let after_newline = data.iter().rev().position(|byte| *byte == b'\n');
        let line_bytes = after_newline.unwrap_or(line_bytes + data.len());
        Some((Ok(Frame::data(data)), (connection, body, line_bytes)))
    };
    StreamBody::new(stream::unfold((connection, body, 0), next)).boxed_unsync()
}
