//! The agent's connection to one member, and the choice of that member.
//!
//! A member without a leader keeps its connections open while its watches go silent, so a working
//! TCP connection proves nothing. The agent therefore uses a member only while `/readyz`, which
//! needs a linearizable read, succeeds.

use std::{
    sync::{Arc, Weak},
    time::Duration,
};

use bytes::Bytes;
use futures::{FutureExt as _, future::select_ok};
use http_body_util::Full;
use hyper::{
    Request, Response,
    body::Incoming,
    client::conn::http2::{self, SendRequest},
};
use hyper_util::rt::{TokioExecutor, TokioIo, TokioTimer};
use tokio::{
    sync::watch,
    time::{Instant, sleep, timeout, timeout_at},
};

use super::{ApiError, RETRY_BACKOFF};
use crate::{ClientConfig, TlsProvider};

/// How long each member is tried before the attempt to connect fails.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(5);
/// Head start of each member over the next one in the list. Members are tried concurrently, because
/// those of a lost site do not answer at all.
const HEAD_START: Duration = Duration::from_millis(250);
/// The members after this many start together.
const HEAD_STARTS_MAX: u32 = 8;
/// HTTP/2 keepalive ping interval and timeout.
const KEEPALIVE_INTERVAL: Duration = Duration::from_secs(5);
/// Interval between readiness checks of the connected member.
const READINESS_INTERVAL: Duration = Duration::from_secs(3);
/// Timeout of a readiness check. Longer than an election, which is no reason to leave.
const READINESS_TIMEOUT: Duration = Duration::from_secs(3);

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
enum State {
    InUse,
    /// New requests and watches use another connection. Pending requests may finish.
    Retired,
    /// The member is not ready, so pending requests fail too.
    Failed,
}

/// An HTTP/2 connection to a member that was ready when last checked.
#[derive(Debug)]
pub(super) struct Connection {
    /// `HOST:PORT` of the member.
    pub(super) server: String,
    sender: SendRequest<Full<Bytes>>,
    state: watch::Sender<State>,
}

impl Connection {
    /// Connects to the first member of `config` that is ready, favoring the earlier ones.
    pub(super) async fn open(
        tls: &dyn TlsProvider,
        config: &ClientConfig,
    ) -> Result<Arc<Self>, ApiError> {
        if config.servers.is_empty() {
            return Err(ApiError::unreachable("no servers configured"));
        }
        let attempts = config.servers.iter().zip(0..).map(|(server, position)| {
            async move {
                sleep(HEAD_START * HEAD_STARTS_MAX.min(position)).await;
                Self::wait_until_ready(tls, config, server).await
            }
            .boxed()
        });
        let connection = Arc::new(select_ok(attempts).await?.0);
        tokio::spawn(monitor(Arc::downgrade(&connection)));
        Ok(connection)
    }

    async fn wait_until_ready(
        tls: &dyn TlsProvider,
        config: &ClientConfig,
        server: &str,
    ) -> Result<Self, ApiError> {
        let deadline = Instant::now() + CONNECT_TIMEOUT;
        let mut reason = format!("no response within {CONNECT_TIMEOUT:?}");
        while Instant::now() < deadline {
            match timeout_at(deadline, Self::dial(tls, config, server)).await {
                Ok(Ok(connection)) => return Ok(connection),
                Ok(Err(error)) => reason = error,
                Err(_) => break,
            }
            sleep(RETRY_BACKOFF).await;
        }
        Err(ApiError::unreachable(format!("{server}: {reason}")))
    }

    async fn dial(
        tls: &dyn TlsProvider,
        config: &ClientConfig,
        server: &str,
    ) -> Result<Self, String> {
        let io = tls.dial(server, config, true).await.map_err(|error| error.to_string())?;
        let (sender, driver) = http2::Builder::new(TokioExecutor::new())
            .timer(TokioTimer::new())
            .keep_alive_interval(KEEPALIVE_INTERVAL)
            .keep_alive_timeout(KEEPALIVE_INTERVAL)
            .keep_alive_while_idle(true)
            .handshake(TokioIo::new(io))
            .await
            .map_err(|error| error.to_string())?;
        tokio::spawn(driver);
        let state = watch::Sender::new(State::InUse);
        let connection = Self { server: server.to_owned(), sender, state };
        connection.check_readiness().await?;
        Ok(connection)
    }

    /// Rejected credentials pass this check, so that the actual request reports them.
    async fn check_readiness(&self) -> Result<(), String> {
        let request = Request::get(format!("https://{}/readyz", self.server)).body(Full::default());
        let status = self.send(request.map_err(|error| error.to_string())?).await?.status();
        if status.is_server_error() { Err(format!("not ready (HTTP {status})")) } else { Ok(()) }
    }

    /// Sends a request and waits for the response headers.
    pub(super) async fn send(
        &self,
        request: Request<Full<Bytes>>,
    ) -> Result<Response<Incoming>, String> {
        let mut sender = self.sender.clone();
        tokio::select! {
            response = sender.send_request(request) => response.map_err(|error| error.to_string()),
            () = self.reach(State::Failed) => Err("not ready".to_owned()),
        }
    }

    pub(super) fn is_usable(&self) -> bool {
        *self.state.borrow() == State::InUse && !self.sender.is_closed()
    }

    /// Moves new requests and all watches to another connection.
    pub(super) fn retire(&self) {
        self.state.send_modify(|state| *state = State::Retired.max(*state));
    }

    /// Retires the connection because of a problem with the member.
    pub(super) fn leave(&self, reason: &str) {
        if *self.state.borrow() == State::InUse {
            tracing::info!(server = self.server, reason, "leaving member");
        }
        self.retire();
    }

    /// Waits until the connection is retired.
    pub(super) async fn retired(&self) {
        self.reach(State::Retired).await;
    }

    async fn reach(&self, state: State) {
        // This fails only if the sender is dropped, and `self` owns it.
        let _ = self.state.subscribe().wait_for(|current| *current >= state).await;
    }
}

/// Checks the member's readiness until a check fails or the connection is dropped.
async fn monitor(connection: Weak<Connection>) {
    loop {
        sleep(READINESS_INTERVAL).await;
        let Some(connection) = connection.upgrade() else { return };
        let reason = match timeout(READINESS_TIMEOUT, connection.check_readiness()).await {
            Ok(Ok(())) => continue,
            Ok(Err(reason)) => reason,
            Err(_) => format!("readiness check timed out after {READINESS_TIMEOUT:?}"),
        };
        connection.leave(&reason);
        connection.state.send_replace(State::Failed);
        return;
    }
}
