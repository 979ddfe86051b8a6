//! The API server client: a [`kube::Client`] whose transport fails over between members.
//!
//! | module | responsibility |
//! |---|---|
//! | `connection` | one HTTP/2 connection, and the readiness of its member |
//! | `transport` | the tower service below `kube`: failover, credentials, timeouts, size limits |
//! | `watch` | typed watches that never fail |
//! | `events` | the queue and deduplication of Events |

mod backlog;
mod budget;
mod connection;
mod events;
#[cfg(test)]
mod tests;
mod transport;
mod watch;

use std::{
    fmt,
    sync::{Arc, OnceLock},
    time::Duration,
};

use hyper::{Method, Request, header};
use k8s_openapi::{
    NamespaceResourceScope, api::core::v1::Event, apimachinery::pkg::apis::meta::v1::Time,
    jiff::Timestamp,
};
use kube::{Api, Resource};
use serde_json::Value;
use tokio::sync::mpsc;

use self::transport::{Members, Transport};
pub(crate) use self::watch::{Decoded, Object, RULES_DROPPED, Update, pods_of_node};
use crate::{ClientConfig, Stream, TlsProvider};

/// Delay before retrying a member that is not ready, and the shortest backoff of a watch.
const RETRY_BACKOFF: Duration = Duration::from_millis(500);

/// An error response from the API server, or a failure to reach it.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ApiError {
    /// HTTP status code, or 0 if there was no usable response.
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

impl From<kube::Error> for ApiError {
    fn from(error: kube::Error) -> Self {
        let new = |code, reason: &str, message| Self { code, reason: reason.to_owned(), message };
        match error {
            kube::Error::Api(status) if status.message.is_empty() => {
                new(status.code, &status.reason, format!("HTTP status {}", status.code))
            }
            kube::Error::Api(status) => new(status.code, &status.reason, status.message.clone()),
            kube::Error::Service(error) => {
                error.downcast::<Self>().map_or_else(Self::unreachable, |error| *error)
            }
            kube::Error::BuildRequest(error) => {
                new(400, "BadRequest", format!("failed to build request: {error}"))
            }
            error => new(0, "InvalidResponse", format!("failed to read response: {error}")),
        }
    }
}

/// A client for the Kubernetes API. Cheap to clone.
#[derive(Clone)]
pub struct Client {
    members: Arc<Members>,
    /// Like `events`, it has a task of its own and is therefore created on first use.
    kube: Arc<OnceLock<kube::Client>>,
    events: Arc<OnceLock<mpsc::Sender<Event>>>,
    watch_query: Option<&'static str>,
    fails_fast: bool,
}

impl fmt::Debug for Client {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Client").field("servers", &self.config().servers).finish_non_exhaustive()
    }
}

impl Client {
    /// Creates a client that connects on first use.
    #[must_use]
    pub fn new(tls: Arc<dyn TlsProvider>, config: ClientConfig) -> Self {
        let members = Arc::new(Members::new(tls, config));
        Self {
            members,
            kube: Arc::default(),
            events: Arc::default(),
            watch_query: None,
            fails_fast: false,
        }
    }

    fn kube(&self) -> kube::Client {
        self.kube
            .get_or_init(|| Transport::new(&self.members, self.fails_fast).into_client())
            .clone()
    }

    /// Returns the API of a cluster-scoped kind, or of a namespaced kind in all namespaces.
    pub(crate) fn api<K: Resource<DynamicType = ()>>(&self) -> Api<K> {
        Api::all(self.kube())
    }

    /// Returns the API of a kind in one namespace.
    pub(crate) fn namespaced<K>(&self, namespace: &str) -> Api<K>
    where
        K: Resource<DynamicType = (), Scope = NamespaceResourceScope>,
    {
        Api::namespaced(self.kube(), namespace)
    }

    /// Returns a client whose watches add `NAME=VALUE` to the query of their requests.
    pub(crate) fn with_watch_query(&self, query: &'static str) -> Self {
        Self { watch_query: Some(query), ..self.clone() }
    }

    /// Returns a client whose requests fail at once during an outage, instead of waiting in turn to
    /// connect. It relies on other users of `self` to find a member again.
    pub(crate) fn failing_fast(&self) -> Self {
        Self { kube: Arc::default(), fails_fast: true, ..self.clone() }
    }

    /// Returns whether the last attempt to connect found no member that was ready.
    pub(crate) fn has_outage(&self) -> bool {
        self.members.has_outage()
    }

    pub(crate) fn config(&self) -> ClientConfig {
        self.members.config()
    }

    /// Switches credentials for subsequent requests. Previously discovered members are kept.
    pub(crate) fn set_config(&self, config: ClientConfig) {
        self.members.set_config(config);
    }

    /// Adds members to the server list. Returns whether any was new.
    pub(crate) fn add_servers(&self, servers: &[String]) -> bool {
        self.members.add_servers(servers)
    }

    /// Opens a dedicated connection to a member for a protocol upgrade.
    pub(crate) async fn dial(&self, server: &str) -> std::io::Result<Box<dyn Stream>> {
        self.members.tls.dial(server, &self.config(), false).await
    }

    async fn request_json(
        &self,
        method: Method,
        path: &str,
        body: Option<(&str, &Value)>,
    ) -> Result<Value, ApiError> {
        let request = Request::builder().method(method).uri(path);
        let request = match body {
            Some((content_type, body)) => {
                request.header(header::CONTENT_TYPE, content_type).body(body.to_string().into())
            }
            None => request.body(Vec::new()),
        };
        Ok(self.kube().request(request.map_err(ApiError::unreachable)?).await?)
    }

    /// Reads an object or a list as JSON. Like the following methods, it serves callers outside the
    /// agent, which itself uses typed objects.
    ///
    /// # Errors
    /// Fails if no member is ready or the API server rejects the request.
    pub async fn get(&self, path: &str) -> Result<Value, ApiError> {
        self.request_json(Method::GET, path, None).await
    }

    /// Creates an object in the collection at `path`.
    ///
    /// # Errors
    /// Fails if no member is ready or the API server rejects the request.
    pub async fn create(&self, path: &str, object: &Value) -> Result<Value, ApiError> {
        self.request_json(Method::POST, path, Some(("application/json", object))).await
    }

    /// Applies a JSON merge patch to an object.
    ///
    /// # Errors
    /// Fails if no member is ready or the API server rejects the request.
    pub async fn merge_patch(&self, path: &str, patch: &Value) -> Result<Value, ApiError> {
        self.request_json(Method::PATCH, path, Some(("application/merge-patch+json", patch))).await
    }
}

/// Returns the Unix time in seconds.
pub(crate) fn now() -> i64 {
    let elapsed = std::time::SystemTime::UNIX_EPOCH.elapsed().unwrap_or_default();
    i64::try_from(elapsed.as_secs()).unwrap_or(i64::MAX)
}

/// Converts a Unix time in seconds. One outside the years -9999 to 9999 becomes the epoch.
pub(crate) fn timestamp(seconds: i64) -> Time {
    Time(Timestamp::from_second(seconds).unwrap_or_default())
}
