//! The gRPC client: dialing, failover, authentication and timeouts.
//!
//! With several endpoints, the client uses the first that passes a [`Probe`]. They are tried in
//! order, without waiting for an unresponsive one to time out. A read fails over to the next endpoint if
//! one is unavailable. A write is sent only once, because it may have been applied even if its
//! response was lost.

use std::{cell::RefCell, time::Duration};

use bytes::Bytes;
use futures::{StreamExt as _, future::LocalBoxFuture, stream::FuturesUnordered};
use tokio::time::{Instant, sleep, timeout, timeout_at};
use tonic::{
    Code, Request, Response, Status,
    metadata::{Ascii, MetadataValue},
    service::{Interceptor, interceptor::InterceptedService},
    transport::{Channel, Endpoint},
};
use tripod::etcd::proto::{
    etcdserverpb::{AuthenticateRequest, MemberListRequest, StatusRequest},
    unary,
    unary::Unary,
};

use super::{
    args::GlobalFlags,
    dial::{Address, Dialer},
    exit::{BAD_CONNECTION, Exit, dial_error_text, status_text},
    password,
};

/// Delay before an endpoint or a request is retried.
const RETRY_BACKOFF: Duration = Duration::from_millis(100);

/// How long an endpoint may take to respond before the next one is tried as well.
const NEXT_ENDPOINT_DELAY: Duration = Duration::from_millis(300);

/// Minimum ping interval, as in grpc-go. Servers disconnect clients that ping more often.
const KEEPALIVE_TIME_MIN: Duration = Duration::from_secs(10);

/// A channel that attaches the auth token and durability level to every request.
pub(super) type Connection = InterceptedService<Channel, RequestMetadata>;

/// Optional metadata attached to every request.
#[derive(Clone, Debug, Default)]
pub(super) struct RequestMetadata {
    token: Option<MetadataValue<Ascii>>,
    durability: Option<MetadataValue<Ascii>>,
}

impl Interceptor for RequestMetadata {
    fn call(&mut self, mut request: Request<()>) -> Result<Request<()>, Status> {
        let metadata = [("token", &self.token), ("tripod-durability", &self.durability)];
        for (name, value) in metadata {
            if let Some(value) = value {
                request.metadata_mut().insert(name, value.clone());
            }
        }
        Ok(request)
    }
}

/// Parses `--durability`. Returns `None` to use the cluster's setting.
fn durability(global: &GlobalFlags) -> Result<Option<MetadataValue<Ascii>>, Exit> {
    match global.durability.as_str() {
        "" => Ok(None),
        "quorum" => Ok(Some(MetadataValue::from_static("quorum"))),
        "site" => Ok(Some(MetadataValue::from_static("site"))),
        other => Err(Exit::bad_args(format!(
            "invalid --durability {other}: expected 'quorum' or 'site'"
        ))),
    }
}

/// Whether a request is safe to retry if its response is lost.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Retry {
    /// The request is idempotent and may be retried.
    Allowed,
    /// The request may already have been applied and must not be retried.
    Never,
}

/// What one of several endpoints must prove before it is sent a request.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
enum Probe {
    /// It serves a linearizable read. Knowing a leader is not enough, because a member that was just
    /// partitioned still does.
    #[default]
    Quorum,
    /// It responds. Learners and members without a leader qualify.
    Liveness,
}

impl Probe {
    async fn send(self, connection: Connection) -> Result<(), Status> {
        match self {
            Self::Quorum => {
                unary::send(connection, &MemberListRequest { linearizable: true }).await.map(drop)
            }
            Self::Liveness => unary::send(connection, &StatusRequest {}).await.map(drop),
        }
    }
}

/// Why an endpoint cannot be used.
enum ConnectError {
    /// Another endpoint, or a later attempt, may succeed.
    Unavailable(String),
    /// Authentication failed.
    Rejected(Status),
}

/// One endpoint.
struct Server {
    /// The endpoint as given by the user.
    name: String,
    endpoint: Endpoint,
    /// Set if the endpoint uses TLS.
    dialer: Option<Dialer>,
}

impl Server {
    async fn connect(&self) -> Result<Channel, tonic::transport::Error> {
        match &self.dialer {
            Some(dialer) => self.endpoint.connect_with_connector(dialer.clone()).await,
            None => self.endpoint.connect().await,
        }
    }
}

/// A client for a set of interchangeable endpoints.
pub(crate) struct Client {
    servers: Vec<Server>,
    dial_timeout: Duration,
    command_timeout: Duration,
    /// Name and password.
    user: Option<(String, String)>,
    durability: Option<MetadataValue<Ascii>>,
    state: RefCell<State>,
}

/// State retained between requests.
#[derive(Default)]
struct State {
    /// Endpoint to use or try next.
    index: usize,
    connection: Option<Connection>,
    probe: Probe,
    /// Whether a server rejected the credentials.
    auth_failed: bool,
    /// The most recent endpoint failure, shown to the user on timeout.
    last_error: Option<String>,
}

impl Client {
    /// Creates a client for `global.endpoints`. It connects lazily.
    ///
    /// # Errors
    /// Fails if there are no endpoints, or if an endpoint or the TLS flags are invalid.
    pub(crate) fn new(global: &GlobalFlags) -> Result<Self, Exit> {
        if global.endpoints.is_empty() {
            return Err(Exit::new(BAD_CONNECTION, "etcdclient: no available endpoints"));
        }
        let is_secure = |name: &str| Address::parse(name, global).secure;
        let dialer = if global.endpoints.iter().any(|name| is_secure(name)) {
            Some(Dialer::new(global)?)
        } else {
            None
        };
        let endpoints = global.endpoints.iter().map(|name| {
            let endpoint = Endpoint::from_shared(Address::parse(name, global).uri())
                .map_err(|error| Exit::bad_args(format!("bad endpoint {name:?}: {error}")))?
                .connect_timeout(global.dial_timeout)
                .http2_keep_alive_interval(global.keepalive_time.max(KEEPALIVE_TIME_MIN))
                .keep_alive_timeout(global.keepalive_timeout);
            let dialer = dialer.clone().filter(|_| is_secure(name));
            Ok::<_, Exit>(Server { name: name.clone(), endpoint, dialer })
        });
        Ok(Self {
            servers: endpoints.collect::<Result<_, _>>()?,
            dial_timeout: global.dial_timeout,
            command_timeout: global.command_timeout,
            user: credentials(global)?,
            durability: durability(global)?,
            state: RefCell::default(),
        })
    }

    /// Creates a client for a single endpoint with the same flags.
    pub(super) fn for_endpoint(&self, global: &GlobalFlags, endpoint: &str) -> Result<Self, Exit> {
        let global = GlobalFlags { endpoints: vec![endpoint.to_owned()], ..global.clone() };
        Self::new(&global)
    }

    /// Also accepts endpoints that have no quorum or are learners, for requests that a member serves
    /// from its local state.
    pub(super) fn allow_local_reads(&self) {
        self.state.borrow_mut().probe = Probe::Liveness;
    }

    /// Sends a request, subject to the command timeout.
    ///
    /// # Errors
    /// Fails if the server returns an error or the timeout expires.
    pub(crate) async fn call<R: Unary>(
        &self,
        retry: Retry,
        request: &R,
    ) -> Result<R::Response, Exit> {
        let response = self.exchange(retry, R::PATH, request.encode_to_vec().into()).await?;
        Ok(unary::decode(response)?)
    }

    /// Sends an encoded request. The future is boxed so that its code is not duplicated in every
    /// caller.
    fn exchange(
        &self,
        retry: Retry,
        path: &'static str,
        request: Bytes,
    ) -> LocalBoxFuture<'_, Result<Bytes, Exit>> {
        let send = async move |connection| unary::exchange(connection, path, request.clone()).await;
        Box::pin(self.call_with(retry, send))
    }

    /// Like [`Client::call`], but runs an arbitrary `request` on the connection.
    pub(super) async fn call_with<T>(
        &self,
        retry: Retry,
        request: impl AsyncFn(Connection) -> Result<Response<T>, Status>,
    ) -> Result<T, Exit> {
        self.call_status(retry, request).await.map_err(|status| {
            let reason = self.state.borrow_mut().last_error.take();
            if let Some(reason) = reason.filter(|_| is_endpoint_failure(&status)) {
                eprintln!("warning: {reason}");
            }
            self.to_exit(status)
        })
    }

    /// Like [`Client::call_with`], but returns the raw gRPC status on failure.
    async fn call_status<T>(
        &self,
        retry: Retry,
        request: impl AsyncFn(Connection) -> Result<Response<T>, Status>,
    ) -> Result<T, Status> {
        let attempts = async {
            loop {
                let connection = self.connection().await?;
                match request(connection).await {
                    Ok(response) => return Ok(response.into_inner()),
                    Err(status) if is_unavailable(&status) && retry == Retry::Allowed => {
                        self.fail_over(status_text(&status));
                        sleep(RETRY_BACKOFF).await;
                    }
                    Err(status) => return Err(status),
                }
            }
        };
        let result = timeout(self.command_timeout, attempts)
            .await
            .unwrap_or_else(|_| Err(Status::deadline_exceeded("context deadline exceeded")));
        // The connection exists only if the request was sent.
        let was_sent = self.state.borrow().connection.is_some();
        if was_sent && self.servers.len() > 1 && result.as_ref().is_err_and(is_endpoint_failure) {
            self.fail_over(match retry {
                Retry::Allowed => "no response".to_owned(),
                Retry::Never => "the request may have been applied, so it was not sent to another \
                                 endpoint; check its result before repeating it"
                    .to_owned(),
            });
        }
        result
    }

    /// Connects within the dial timeout. Used for streams that outlive the command timeout.
    ///
    /// # Errors
    /// Fails if no endpoint is reachable or authentication fails.
    pub(super) async fn dial(&self) -> Result<Connection, Exit> {
        match timeout_at(Instant::now() + self.dial_timeout, self.connection()).await {
            Ok(connection) => connection.map_err(|status| self.to_exit(status)),
            Err(_) => {
                if let Some(reason) = self.state.borrow_mut().last_error.take() {
                    eprintln!("warning: {reason}");
                }
                Err(Exit::deadline())
            }
        }
    }

    /// Drops the current connection and advances to the next endpoint.
    pub(super) fn fail_over(&self, reason: String) {
        let mut state = self.state.borrow_mut();
        state.connection = None;
        let name = &self.servers[state.index % self.servers.len()].name;
        state.last_error = Some(format!("{name}: {reason}"));
        state.index += 1;
    }

    /// Returns the current connection, or connects to the first usable endpoint. Retries
    /// indefinitely, so the caller must apply a timeout.
    async fn connection(&self) -> Result<Connection, Status> {
        if let Some(connection) = self.state.borrow().connection.clone() {
            return Ok(connection);
        }
        let (first, count) = (self.state.borrow().index, self.servers.len());
        let mut untried = (first..first + count).map(|index| index % count);
        let attempt = async |index: usize, is_retry: bool| {
            if is_retry {
                sleep(RETRY_BACKOFF).await;
            }
            (index, self.connect(&self.servers[index]).await)
        };
        let mut attempts = FuturesUnordered::new();
        loop {
            attempts.extend(untried.next().map(|index| attempt(index, false)));
            let Ok(Some((index, result))) = timeout(NEXT_ENDPOINT_DELAY, attempts.next()).await
            else {
                continue;
            };
            let mut state = self.state.borrow_mut();
            match result {
                Ok(connection) => {
                    (state.index, state.connection) = (index, Some(connection.clone()));
                    return Ok(connection);
                }
                Err(ConnectError::Unavailable(reason)) => {
                    state.last_error = Some(format!("{}: {reason}", self.servers[index].name));
                    attempts.push(attempt(index, true));
                }
                Err(ConnectError::Rejected(status)) => {
                    state.auth_failed = true;
                    return Err(status);
                }
            }
        }
    }

    /// Connects to `server` and authenticates. If there is a choice of endpoints, also probes it.
    async fn connect(&self, server: &Server) -> Result<Connection, ConnectError> {
        let channel = server.connect().await;
        let channel =
            channel.map_err(|error| ConnectError::Unavailable(dial_error_text(&error)))?;
        let has_choice = self.servers.len() > 1;
        let unavailable = |status: &Status| ConnectError::Unavailable(status_text(status));
        let metadata = match self.authenticate(&channel).await {
            Ok(metadata) => metadata,
            Err(status) if has_choice && is_unavailable(&status) => {
                return Err(unavailable(&status));
            }
            Err(status) => return Err(ConnectError::Rejected(status)),
        };
        let connection = InterceptedService::new(channel, metadata);
        let probe = self.state.borrow().probe;
        // Other errors, such as a missing permission, are left for the request itself to report.
        if has_choice
            && let Err(status) = probe.send(connection.clone()).await
            && is_endpoint_failure(&status)
        {
            return Err(unavailable(&status));
        }
        Ok(connection)
    }

    /// Obtains an auth token, unless authentication is disabled on the server.
    async fn authenticate(&self, channel: &Channel) -> Result<RequestMetadata, Status> {
        let metadata = RequestMetadata { token: None, durability: self.durability.clone() };
        let Some((name, password)) = &self.user else { return Ok(metadata) };
        let request = AuthenticateRequest { name: name.clone(), password: password.clone() };
        match unary::send(
            InterceptedService::new(channel.clone(), RequestMetadata::default()),
            &request,
        )
        .await
        {
            Ok(response) => {
                let token = response.token.parse().map_err(|_| {
                    Status::unauthenticated("the server's token cannot be sent as metadata")
                })?;
                Ok(RequestMetadata { token: Some(token), ..metadata })
            }
            Err(status) if status.message().contains("authentication is not enabled") => {
                Ok(metadata)
            }
            Err(status) => Err(status),
        }
    }

    /// Converts a status to an exit. As in etcdctl, an authentication failure counts as a
    /// connection error.
    fn to_exit(&self, status: Status) -> Exit {
        let exit = Exit::from(status);
        if self.state.borrow().auth_failed { Exit { code: BAD_CONNECTION, ..exit } } else { exit }
    }
}

/// Returns whether the server is unavailable or the connection failed, so that another endpoint may
/// succeed.
pub(super) fn is_unavailable(status: &Status) -> bool {
    // Only locally created statuses have a source error.
    status.code() == Code::Unavailable || std::error::Error::source(status).is_some()
}

/// Returns whether the endpoint was unavailable or too slow, rather than rejecting the request. An
/// unconfirmed site-durable write also has the code `DeadlineExceeded`, but its outcome is known.
fn is_endpoint_failure(status: &Status) -> bool {
    is_unavailable(status)
        || status.code() == Code::DeadlineExceeded && !status.message().starts_with("etcdserver: ")
}

/// Returns the user name and password from the flags.
fn credentials(global: &GlobalFlags) -> Result<Option<(String, String)>, Exit> {
    // etcdctl ignores a password without a user.
    if global.user.is_empty() {
        return Ok(None);
    }
    if !global.password.is_empty() {
        return Ok(Some((global.user.clone(), global.password.clone())));
    }
    let (name, password) = global.user.split_once(':').unwrap_or((&global.user, ""));
    Ok(Some((name.to_owned(), password.to_owned())))
}

impl GlobalFlags {
    /// Prompts for the password if the flags give only a user name. It is stored so that
    /// per-endpoint clients do not prompt again.
    ///
    /// # Errors
    /// Fails if the password cannot be read.
    pub(crate) fn prompt_for_password(&mut self) -> Result<(), Exit> {
        if !self.user.is_empty() && self.password.is_empty() && !self.user.contains(':') {
            let password = password::prompt("Password: ")?;
            self.user = format!("{}:{password}", self.user);
        }
        Ok(())
    }
}
