//! The gRPC client: dialing, failover, authentication and timeouts.
//!
//! With several endpoints, the client uses the first that passes a `Probe`. They are tried in
//! order, without waiting for an unresponsive one to time out. A read fails over to the next endpoint if
//! one is unavailable. A write is sent only once, because it may have been applied even if its
//! response was lost.

use std::{cell::RefCell, time::Duration};

use bytes::Bytes;
use futures::{
    StreamExt as _,
    future::{LocalBoxFuture, join_all},
    stream::FuturesUnordered,
};
use rustix::io::Errno;
use tokio::time::{Instant, sleep, timeout, timeout_at};
use tonic::{
    Request, Response, Status,
    metadata::{Ascii, MetadataValue},
    service::{Interceptor, interceptor::InterceptedService},
    transport::{Channel, Endpoint},
};
use tripod_proto::{
    etcdserverpb::{AuthenticateRequest, MemberListRequest, StatusRequest},
    unary::{self, Unary},
};

use super::{
    Settings,
    dial::{Address, Dialer},
    error::{Error, ErrorKind},
};

/// Delay before an endpoint or a request is retried.
const RETRY_BACKOFF: Duration = Duration::from_millis(100);
/// How long a request is repeated for a user over its rate, which is at least one per second.
const RATE_QUOTA_WAIT_MAX: Duration = Duration::from_secs(2);

/// How long an endpoint may take to respond before the next one is tried as well.
const NEXT_ENDPOINT_DELAY: Duration = Duration::from_millis(300);

/// Minimum ping interval, as in grpc-go. Servers disconnect clients that ping more often.
const KEEPALIVE_TIME_MIN: Duration = Duration::from_secs(10);

/// A channel that attaches the auth token and durability level to every request.
pub type Connection = InterceptedService<Channel, RequestMetadata>;

/// Optional metadata attached to every request.
#[derive(Clone, Debug, Default)]
pub struct RequestMetadata {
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
fn durability(settings: &Settings) -> Result<Option<MetadataValue<Ascii>>, Error> {
    match settings.durability.as_str() {
        "" => Ok(None),
        "quorum" => Ok(Some(MetadataValue::from_static("quorum"))),
        "site" => Ok(Some(MetadataValue::from_static("site"))),
        other => {
            Err(Error::usage(format!("invalid --durability {other}: expected 'quorum' or 'site'")))
        }
    }
}

/// Whether a request is safe to retry if its response is lost.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Retry {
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
    async fn send(self, connection: Connection) -> Result<(), Error> {
        let result = match self {
            Self::Quorum => {
                unary::send(connection, &MemberListRequest { linearizable: true }).await.map(drop)
            }
            Self::Liveness => unary::send(connection, &StatusRequest {}).await.map(drop),
        };
        result.map_err(Error::from)
    }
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
pub struct Client {
    servers: Vec<Server>,
    settings: Settings,
    /// Name and password.
    user: Option<(String, String)>,
    /// What every request has, unless a login provides the token.
    metadata: RequestMetadata,
    state: RefCell<State>,
}

/// State retained between requests.
#[derive(Default)]
struct State {
    /// Endpoint to use or try next.
    index: usize,
    connection: Option<Connection>,
    probe: Probe,
    /// The most recent endpoint failure, shown to the user on timeout.
    last_error: Option<String>,
}

impl Client {
    /// Creates a client for `settings.endpoints`. It connects lazily.
    ///
    /// # Errors
    /// Fails if there are no endpoints, or if an endpoint or the TLS flags are invalid.
    pub fn new(settings: &Settings) -> Result<Self, Error> {
        if settings.endpoints.is_empty() {
            return Err(Error::new(ErrorKind::NoEndpoints, "etcdclient: no available endpoints"));
        }
        let is_secure = |name: &str| Address::parse(name, settings).secure;
        let dialer = if settings.endpoints.iter().any(|name| is_secure(name)) {
            Some(Dialer::new(settings)?)
        } else {
            None
        };
        let endpoints = settings.endpoints.iter().map(|name| {
            let endpoint = Endpoint::from_shared(Address::parse(name, settings).uri())
                .map_err(|error| Error::usage(format!("bad endpoint {name:?}: {error}")))?
                .connect_timeout(settings.dial_timeout)
                .http2_keep_alive_interval(settings.keepalive_time.max(KEEPALIVE_TIME_MIN))
                .keep_alive_timeout(settings.keepalive_timeout);
            let dialer = dialer.clone().filter(|_| is_secure(name));
            Ok::<_, Error>(Server { name: name.clone(), endpoint, dialer })
        });
        let token = Some(&settings.auth_jwt_token)
            .filter(|token| !token.is_empty())
            .map(|token| token.parse());
        let token = token.transpose().map_err(|_| Error::usage("--auth-jwt-token is not ASCII"))?;
        Ok(Self {
            servers: endpoints.collect::<Result<_, _>>()?,
            settings: settings.clone(),
            user: credentials(settings),
            metadata: RequestMetadata { token, durability: durability(settings)? },
            state: RefCell::default(),
        })
    }

    /// Creates a client for a single endpoint with the same settings.
    pub fn for_endpoint(&self, endpoint: &str) -> Result<Self, Error> {
        Self::new(&Settings { endpoints: vec![endpoint.to_owned()], ..self.settings.clone() })
    }

    pub(in crate::operations) fn settings(&self) -> &Settings {
        &self.settings
    }

    /// Also accepts endpoints that have no quorum or are learners, for requests that a member serves
    /// from its local state.
    pub fn allow_local_reads(&self) {
        self.state.borrow_mut().probe = Probe::Liveness;
    }

    /// Sends a request, subject to the command timeout.
    ///
    /// # Errors
    /// Fails if the server returns an error or the timeout expires.
    pub async fn call<R: Unary>(&self, retry: Retry, request: &R) -> Result<R::Response, Error> {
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
    ) -> LocalBoxFuture<'_, Result<Bytes, Error>> {
        let send = async move |connection| unary::exchange(connection, path, request.clone()).await;
        Box::pin(self.call_with(retry, send))
    }

    /// Like [`Client::call`], but runs an arbitrary `request` on the connection.
    pub async fn call_with<T>(
        &self,
        retry: Retry,
        request: impl AsyncFn(Connection) -> Result<Response<T>, Status>,
    ) -> Result<T, Error> {
        let attempts = async {
            let mut waited = Duration::ZERO;
            loop {
                let connection = self.connection().await?;
                let error = match request(connection).await {
                    Ok(response) => return Ok(response.into_inner()),
                    // The quota of a user refused it, so it had no effect.
                    Err(status)
                        if status.message().starts_with("etcdserver: too many requests: user")
                            && waited < RATE_QUOTA_WAIT_MAX =>
                    {
                        waited += RETRY_BACKOFF;
                        sleep(RETRY_BACKOFF).await;
                        continue;
                    }
                    Err(status) => Error::from(status),
                };
                if retry == Retry::Never || !error.is_unavailable() {
                    return Err(error);
                }
                self.fail_over(error.message);
                sleep(RETRY_BACKOFF).await;
            }
        };
        let result: Result<T, Error> = timeout(self.settings.command_timeout, attempts)
            .await
            .unwrap_or_else(|_| Err(Error::timeout()));
        let has_endpoint_failed = result.as_ref().is_err_and(Error::is_endpoint_failure);
        // The connection exists only if the request was sent.
        let was_sent = self.state.borrow().connection.is_some();
        if was_sent && self.servers.len() > 1 && has_endpoint_failed {
            self.fail_over(match retry {
                Retry::Allowed => "no response".to_owned(),
                Retry::Never => "the request may have been applied, so it was not sent to another \
                                 endpoint; check its result before repeating it"
                    .to_owned(),
            });
        }
        if result.is_err() {
            let reason = self.state.borrow_mut().last_error.take();
            if let Some(reason) = reason.filter(|_| has_endpoint_failed) {
                (self.settings.on_warning)(&reason);
            }
        }
        result
    }

    /// Connects within the dial timeout. Used for streams that outlive the command timeout.
    ///
    /// # Errors
    /// Fails if no endpoint is reachable or authentication fails.
    pub async fn dial(&self) -> Result<Connection, Error> {
        match timeout_at(Instant::now() + self.settings.dial_timeout, self.connection()).await {
            Ok(connection) => connection,
            Err(_) => {
                if let Some(reason) = self.state.borrow_mut().last_error.take() {
                    (self.settings.on_warning)(&reason);
                }
                Err(Error::timeout())
            }
        }
    }

    /// Returns whether nothing listens at any endpoint. A timeout does not show that.
    pub(in crate::operations) async fn is_refused_by_all(&self) -> bool {
        let refused = Error::connection(&std::io::Error::from(Errno::CONNREFUSED));
        let is_refused = async |server: &Server| {
            let result = timeout(self.settings.dial_timeout, server.connect()).await;
            matches!(result, Ok(Err(error)) if Error::connection(&error) == refused)
        };
        join_all(self.servers.iter().map(is_refused)).await.into_iter().all(|it| it)
    }

    /// Drops the current connection and advances to the next endpoint.
    pub fn fail_over(&self, reason: String) {
        let mut state = self.state.borrow_mut();
        state.connection = None;
        let name = &self.servers[state.index % self.servers.len()].name;
        state.last_error = Some(format!("{name}: {reason}"));
        state.index += 1;
    }

    /// Returns the current connection, or connects to the first usable endpoint. Retries
    /// indefinitely, so the caller must apply a timeout.
    async fn connection(&self) -> Result<Connection, Error> {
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
                Err(error) if error.kind == ErrorKind::Login => return Err(error),
                Err(error) => {
                    state.last_error = Some(format!("{}: {error}", self.servers[index].name));
                    attempts.push(attempt(index, true));
                }
            }
        }
    }

    /// Connects to `server` and authenticates. If there is a choice of endpoints, also probes it.
    /// After any error but [`ErrorKind::Login`], another endpoint or a later attempt may succeed.
    async fn connect(&self, server: &Server) -> Result<Connection, Error> {
        let channel = server.connect().await.map_err(|error| Error::connection(&error))?;
        let has_choice = self.servers.len() > 1;
        let metadata = match self.authenticate(&channel).await {
            Ok(metadata) => metadata,
            Err(error) if has_choice && error.is_unavailable() => return Err(error),
            Err(error) => return Err(Error { kind: ErrorKind::Login, ..error }),
        };
        let connection = InterceptedService::new(channel, metadata);
        let probe = self.state.borrow().probe;
        // Other errors, such as a missing permission, are left for the request itself to report.
        if has_choice
            && let Err(error) = probe.send(connection.clone()).await
            && error.is_endpoint_failure()
        {
            return Err(error);
        }
        Ok(connection)
    }

    /// Obtains an auth token, unless authentication is disabled on the server.
    async fn authenticate(&self, channel: &Channel) -> Result<RequestMetadata, Error> {
        let metadata = self.metadata.clone();
        let Some((name, password)) = &self.user else { return Ok(metadata) };
        let request = AuthenticateRequest { name: name.clone(), password: password.clone() };
        let anonymous = InterceptedService::new(channel.clone(), RequestMetadata::default());
        match unary::send(anonymous, &request).await.map_err(Error::from) {
            Ok(response) => {
                let token = response.token.parse().map_err(|_| {
                    Status::unauthenticated("the server's token cannot be sent as metadata")
                })?;
                Ok(RequestMetadata { token: Some(token), ..metadata })
            }
            Err(error) if error.kind == ErrorKind::AuthNotEnabled => Ok(metadata),
            Err(error) => Err(error),
        }
    }
}

/// Returns the user name and password from the settings.
fn credentials(settings: &Settings) -> Option<(String, String)> {
    // etcdctl ignores a password without a user.
    if settings.user.is_empty() || !settings.auth_jwt_token.is_empty() {
        return None;
    }
    if !settings.password.is_empty() {
        return Some((settings.user.clone(), settings.password.clone()));
    }
    let (name, password) = settings.user.split_once(':').unwrap_or((&settings.user, ""));
    Some((name.to_owned(), password.to_owned()))
}
