//! An HTTP/1.1 client for one member's recovery API.

use std::{sync::Arc, time::Duration};

use bytes::Bytes;
use hyper::{Method, Request, body::Incoming};
use serde::{Serialize, de::DeserializeOwned};
use tokio::time::timeout;
use tripod_net::{
    http_client::{Connection, read_body},
    tls::Connector,
};

use super::{
    ACTION_PATH, Action, ActionResult, DIVERGENCE_PATH, DivergenceRequest, MEMBER_PATH,
    MemberReport,
};
use crate::config::Url;

/// Maximum size of a buffered response.
const RESPONSE_BYTES_MAX: usize = 4 << 20;

/// A failed request.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum RequestError {
    /// There was no valid response. An action may have taken effect.
    #[error("{0}")]
    Unreachable(String),
    /// The member rejected the request.
    #[error("{message}")]
    Rejected {
        /// The HTTP status. 503 means that a retry may succeed.
        status: u16,
        /// The member's explanation.
        message: String,
    },
}

impl RequestError {
    /// Returns whether a retry may succeed.
    #[must_use]
    pub fn is_transient(&self) -> bool {
        matches!(self, Self::Unreachable(_) | Self::Rejected { status: 503, .. })
    }
}

fn unreachable(error: impl std::fmt::Display) -> RequestError {
    RequestError::Unreachable(error.to_string())
}

/// A connection to one member, which is opened on demand and dropped after a failure.
#[derive(Debug)]
pub struct RecoveryClient {
    url: Url,
    tls: Option<Arc<Connector>>,
    /// The generation of `tls` that `connection` was opened with.
    generation: u64,
    connection: Option<Connection>,
}

impl RecoveryClient {
    /// Creates a client for the client port at `url`. `tls` is required for an `https` URL.
    #[must_use]
    pub fn new(url: Url, tls: Option<Arc<Connector>>) -> Self {
        Self { url, tls, generation: 0, connection: None }
    }

    /// Fetches the member's report.
    ///
    /// # Errors
    /// Returns a [`RequestError`], at the latest after `limit`.
    pub async fn report(&mut self, limit: Duration) -> Result<MemberReport, RequestError> {
        self.get(MEMBER_PATH, limit).await
    }

    /// Fetches the JSON document at `path`.
    ///
    /// # Errors
    /// Returns a [`RequestError`], at the latest after `limit`.
    pub async fn get<T: DeserializeOwned>(
        &mut self,
        path: &str,
        limit: Duration,
    ) -> Result<T, RequestError> {
        self.call(Method::GET, path, Vec::new(), limit).await
    }

    /// Performs an action.
    ///
    /// # Errors
    /// Returns a [`RequestError`], at the latest after `limit`.
    pub async fn act(
        &mut self,
        action: &Action,
        limit: Duration,
    ) -> Result<ActionResult, RequestError> {
        self.post(ACTION_PATH, action, limit).await
    }

    /// Sends a JSON document to `path`, and returns the one in the response.
    pub(crate) async fn post<T: DeserializeOwned>(
        &mut self,
        path: &str,
        body: &(impl Serialize + Sync),
        limit: Duration,
    ) -> Result<T, RequestError> {
        let body = serde_json::to_vec(body).map_err(unreachable)?;
        self.call(Method::POST, path, body, limit).await
    }

    /// Starts a divergence report. The body is readable while this client exists.
    ///
    /// # Errors
    /// Returns a [`RequestError`]. The caller must apply a timeout.
    pub async fn divergence(
        &mut self,
        request: &DivergenceRequest,
    ) -> Result<Incoming, RequestError> {
        let body = serde_json::to_vec(request).map_err(unreachable)?;
        self.send(Method::POST, DIVERGENCE_PATH, body).await
    }

    async fn call<T: DeserializeOwned>(
        &mut self,
        method: Method,
        path: &str,
        body: Vec<u8>,
        limit: Duration,
    ) -> Result<T, RequestError> {
        let call = async { collect(self.send(method, path, body).await?).await };
        let result = timeout(limit, call).await.unwrap_or_else(|_| Err(unreachable("timed out")));
        if matches!(result, Err(RequestError::Unreachable(_))) {
            self.connection = None;
        }
        serde_json::from_slice(&result?).map_err(unreachable)
    }

    async fn send(
        &mut self,
        method: Method,
        path: &str,
        body: Vec<u8>,
    ) -> Result<Incoming, RequestError> {
        let generation = self.tls.as_ref().map_or(0, |tls| tls.refresh());
        if std::mem::replace(&mut self.generation, generation) != generation {
            // Present the new certificate, and verify the member against the new CAs.
            self.connection = None;
        }
        let connection = match self.connection.take().filter(|connection| !connection.is_closed()) {
            Some(connection) => connection,
            None => self.connect().await?,
        };
        let head = Request::builder().method(method).uri(path);
        let response = self.connection.insert(connection).send(head, body.into()).await;
        let response = response.map_err(unreachable)?;
        let status = response.status();
        if status.is_success() {
            return Ok(response.into_body());
        }
        let message = collect(response.into_body()).await?;
        let message = String::from_utf8_lossy(&message).trim().to_owned();
        Err(RequestError::Rejected { status: status.as_u16(), message })
    }

    async fn connect(&self) -> Result<Connection, RequestError> {
        let tls = if self.url.scheme().is_secure() {
            Some(self.tls.as_ref().ok_or_else(|| unreachable("TLS is not configured"))?)
        } else {
            None
        };
        Connection::open(&self.url.authority(), tls).await.map_err(unreachable)
    }
}

async fn collect(body: Incoming) -> Result<Bytes, RequestError> {
    read_body(body, RESPONSE_BYTES_MAX).await.map_err(unreachable)
}
