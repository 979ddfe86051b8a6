//! Connections to servers: dialing, failover, the auth token, deadlines.
//!
//! Endpoints are tried in turn. A request that only reads moves on to the next endpoint when one
//! is unavailable; a write is sent once, since nobody knows whether a lost one took effect.

use std::{cell::RefCell, time::Duration};

use bytes::Bytes;
use futures::future::LocalBoxFuture;
use tokio::time::{Instant, sleep, timeout, timeout_at};
use tonic::{
    Code, Request, Response, Status,
    metadata::{Ascii, MetadataValue},
    service::{Interceptor, interceptor::InterceptedService},
    transport::{Channel, Endpoint},
};
use tripod::etcd::proto::{etcdserverpb::AuthenticateRequest, unary, unary::Unary};

use super::{
    args::Global,
    dial::{Address, Dialer},
    exit::{BAD_CONNECTION, Exit, dial_error_text, status_text},
    password,
};

/// Pause before the endpoints are tried again after all of them failed.
const RETRY_BACKOFF: Duration = Duration::from_millis(100);

/// Shortest time between pings, as in gRPC's Go library: servers drop clients that ping more.
const KEEPALIVE_TIME_MIN: Duration = Duration::from_secs(10);

/// A connection that says with every request who asks and how safe writes shall be.
pub(super) type Connection = InterceptedService<Channel, RequestMetadata>;

/// What every request says, where there is something to say.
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

/// The value of `--durability`; none where the cluster decides.
fn durability(global: &Global) -> Result<Option<MetadataValue<Ascii>>, Exit> {
    match global.durability.as_str() {
        "" => Ok(None),
        "quorum" => Ok(Some(MetadataValue::from_static("quorum"))),
        "site" => Ok(Some(MetadataValue::from_static("site"))),
        other => Err(Exit::bad_args(format!("--durability {other}: 'quorum' or 'site'"))),
    }
}

/// Whether a request may be sent again when its answer was lost.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Effect {
    /// It changes nothing.
    Reads,
    /// It may have changed something already.
    Writes,
}

/// One endpoint.
struct Server {
    /// As the user wrote it.
    name: String,
    endpoint: Endpoint,
    /// Speaks TLS.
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

/// A client of several equal endpoints.
pub(super) struct Client {
    servers: Vec<Server>,
    dial_timeout: Duration,
    command_timeout: Duration,
    /// Name and password.
    user: Option<(String, String)>,
    durability: Option<MetadataValue<Ascii>>,
    state: RefCell<State>,
}

/// What is remembered between requests.
#[derive(Default)]
struct State {
    /// Endpoint to use or try next.
    index: usize,
    connection: Option<Connection>,
    /// A server refused the user of the flags.
    auth_failed: bool,
    /// Why the last endpoint did not answer, for the user.
    last_error: Option<String>,
}

impl Client {
    /// A client of all `global.endpoints`. Connects only when it is used.
    ///
    /// # Errors
    /// No endpoint at all, one that is no address, or certificates that cannot be used.
    pub(super) fn new(global: &Global) -> Result<Self, Exit> {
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

    /// A client of one endpoint alone, with the flags of a client that exists already.
    pub(super) fn for_endpoint(&self, global: &Global, endpoint: &str) -> Result<Self, Exit> {
        let global = Global { endpoints: vec![endpoint.to_owned()], ..global.clone() };
        Self::new(&global)
    }

    /// Sends a request, at the latest within the command timeout.
    ///
    /// # Errors
    /// The server's refusal, or that the time is up.
    pub(super) async fn call<R: Unary>(
        &self,
        effect: Effect,
        request: &R,
    ) -> Result<R::Response, Exit> {
        let response = self.exchange(effect, R::PATH, request.encode_to_vec().into()).await?;
        Ok(unary::decode(response)?)
    }

    /// Boxed, or it would be compiled into each of its callers.
    fn exchange(
        &self,
        effect: Effect,
        path: &'static str,
        request: Bytes,
    ) -> LocalBoxFuture<'_, Result<Bytes, Exit>> {
        let send = async move |connection| unary::exchange(connection, path, request.clone()).await;
        Box::pin(self.call_with(effect, send))
    }

    /// As [`Client::call`], for whatever `request` does with a connection.
    pub(super) async fn call_with<T>(
        &self,
        effect: Effect,
        request: impl AsyncFn(Connection) -> Result<Response<T>, Status>,
    ) -> Result<T, Exit> {
        self.call_status(effect, request).await.map_err(|status| {
            if let (Code::DeadlineExceeded, Some(reason)) =
                (status.code(), self.state.borrow_mut().last_error.take())
            {
                eprintln!("warning: {reason}");
            }
            self.to_exit(status)
        })
    }

    /// [`Client::call_with`] with the server's status.
    async fn call_status<T>(
        &self,
        effect: Effect,
        request: impl AsyncFn(Connection) -> Result<Response<T>, Status>,
    ) -> Result<T, Status> {
        let attempts = async {
            loop {
                let connection = self.connection().await?;
                match request(connection).await {
                    Ok(response) => return Ok(response.into_inner()),
                    Err(status) if is_unavailable(&status) && effect == Effect::Reads => {
                        self.fail_over(status_text(&status));
                        sleep(RETRY_BACKOFF).await;
                    }
                    Err(status) => return Err(status),
                }
            }
        };
        timeout(self.command_timeout, attempts)
            .await
            .unwrap_or_else(|_| Err(Status::deadline_exceeded("context deadline exceeded")))
    }

    /// A connection within the dial timeout, for streams that live longer than a command.
    ///
    /// # Errors
    /// No endpoint could be reached, or the user was refused.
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

    /// Drops the connection in use, so that the next one goes to the next endpoint.
    pub(super) fn fail_over(&self, reason: String) {
        let mut state = self.state.borrow_mut();
        state.connection = None;
        let name = &self.servers[state.index % self.servers.len()].name;
        state.last_error = Some(format!("{name}: {reason}"));
        state.index += 1;
    }

    /// The connection in use, or a new one to the first endpoint that answers. Tries for ever;
    /// the caller has the deadline.
    async fn connection(&self) -> Result<Connection, Status> {
        if let Some(connection) = self.state.borrow().connection.clone() {
            return Ok(connection);
        }
        let mut failures = 0;
        loop {
            let index = self.state.borrow().index % self.servers.len();
            match self.servers[index].connect().await {
                Ok(channel) => {
                    let metadata = self.authenticate(&channel).await?;
                    let connection = InterceptedService::new(channel, metadata);
                    self.state.borrow_mut().connection = Some(connection.clone());
                    return Ok(connection);
                }
                Err(error) => {
                    self.fail_over(dial_error_text(&error));
                    failures += 1;
                    if failures % self.servers.len() == 0 {
                        sleep(RETRY_BACKOFF).await;
                    }
                }
            }
        }
    }

    /// Asks for a token. A server without authentication needs none.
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
            Err(status) => {
                self.state.borrow_mut().auth_failed = true;
                Err(status)
            }
        }
    }

    /// A refused user is as bad as no connection, as in etcdctl.
    fn to_exit(&self, status: Status) -> Exit {
        let exit = Exit::from(status);
        if self.state.borrow().auth_failed { Exit { code: BAD_CONNECTION, ..exit } } else { exit }
    }
}

/// The server is unavailable or the connection broke, so another server may do better.
pub(super) fn is_unavailable(status: &Status) -> bool {
    // Only a status made on this side has a cause; the wire carries none.
    status.code() == Code::Unavailable || std::error::Error::source(status).is_some()
}

/// Name and password of the flags.
fn credentials(global: &Global) -> Result<Option<(String, String)>, Exit> {
    // A password without a user means nothing to etcdctl.
    if global.user.is_empty() {
        return Ok(None);
    }
    if !global.password.is_empty() {
        return Ok(Some((global.user.clone(), global.password.clone())));
    }
    let (name, password) = global.user.split_once(':').unwrap_or((&global.user, ""));
    Ok(Some((name.to_owned(), password.to_owned())))
}

impl Global {
    /// Asks for the password where flags name a user alone. Once: each endpoint may have a client of its own.
    ///
    /// # Errors
    /// There is nobody to ask.
    pub(super) fn prompt_for_password(&mut self) -> Result<(), Exit> {
        if !self.user.is_empty() && self.password.is_empty() && !self.user.contains(':') {
            let password = password::prompt("Password: ")?;
            self.user = format!("{}:{password}", self.user);
        }
        Ok(())
    }
}
