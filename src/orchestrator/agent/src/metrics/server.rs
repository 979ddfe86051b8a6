//! Serves the metrics on the kubelet's port, for monitoring systems that dial each node.
//!
//! As with a kubelet, a client presents a bearer token, and needs `get` on `nodes/metrics` or
//! `nodes/stats`. Anyone can connect, so the connections and the reviews that they cause are bounded.
//! The certificate is the node's client certificate, which has no address; the kubelet's default one
//! cannot be verified either.

use std::{collections::HashMap, convert::Infallible, net::Ipv4Addr, sync::Arc, time::Duration};

use bytes::Bytes;
use http_body_util::Full;
use hyper::{
    Request, Response, StatusCode,
    body::Incoming,
    header::{AUTHORIZATION, CONTENT_TYPE, HeaderValue},
    server::conn::http1,
    service::service_fn,
};
use hyper_util::rt::TokioIo;
use rustls::{
    ServerConfig,
    pki_types::{CertificateDer, PrivateKeyDer, pem::PemObject as _},
};
use serde_json::json;
use sha2::{Digest as _, Sha256};
use tokio::{
    net::{TcpListener, TcpStream},
    sync::Mutex,
    task::JoinSet,
    time::{Instant, sleep, sleep_until, timeout},
};
use tokio_rustls::TlsAcceptor;
use tripod_kube_api::usage::metrics_content_type;

use crate::AgentContext;

/// Beyond this number of connections, the oldest of the address with the most is closed.
const CONNECTIONS_MAX: usize = 64;
/// A connection serves one request within this time.
const CONNECTION_TIMEOUT: Duration = Duration::from_secs(30);
const HEAD_BYTES_MAX: usize = 16 << 10;
/// Least time between two handshakes, and between two reviews.
const ACCEPT_INTERVAL: Duration = Duration::from_millis(5);
const REVIEW_INTERVAL: Duration = Duration::from_millis(100);
/// Shorter than the timeout after which the agent leaves its member, which a slow webhook would cause.
const REVIEW_TIMEOUT: Duration = Duration::from_secs(5);
/// How long a permission is remembered, and for how many tokens.
const GRANT_TTL: Duration = Duration::from_secs(120);
const GRANTS_MAX: usize = 256;

struct Server {
    agent: AgentContext,
    /// The expiry of permissions, by the digest of the subresource and the token.
    grants: parking_lot::Mutex<HashMap<Vec<u8>, Instant>>,
    next_review: Mutex<Instant>,
}

/// Opens the port, unless it is 0 or in use. The node works without it.
pub(crate) async fn bind(address: Ipv4Addr, port: u16) -> Option<TcpListener> {
    let bound = TcpListener::bind((address, Some(port).filter(|port| *port != 0)?)).await;
    let warn = |error: &_| {
        tracing::warn!(
            %error, port,
            "failed to open the metrics port, so metrics are served only through the API server; \
             choose another --metrics-port"
        );
    };
    bound.inspect_err(warn).ok()
}

/// Serves the port. Never returns.
pub(crate) async fn run(agent: &AgentContext, listener: Option<TcpListener>) {
    let Some(listener) = listener else { return std::future::pending().await };
    let (grants, next_review) = (parking_lot::Mutex::default(), Mutex::new(Instant::now()));
    let server = Arc::new(Server { agent: agent.clone(), grants, next_review });
    let (mut tasks, mut open) = (JoinSet::new(), Vec::new());
    loop {
        sleep(ACCEPT_INTERVAL).await;
        let Ok((stream, client)) = listener.accept().await else { continue };
        while tasks.try_join_next().is_some() {}
        let task = tasks.spawn(timeout(CONNECTION_TIMEOUT, Arc::clone(&server).serve(stream)));
        open.push((client.ip(), task));
        open.retain(|(_, task)| !task.is_finished());
        let share = |index: &usize| open.iter().filter(|(ip, _)| *ip == open[*index].0).count();
        if open.len() > CONNECTIONS_MAX
            && let Some(oldest) = (0..open.len()).rev().max_by_key(share)
        {
            open.remove(oldest).1.abort();
        }
    }
}

impl Server {
    /// Reads the certificate for each connection, because it is renewed.
    fn acceptor(&self) -> Option<TlsAcceptor> {
        let (certificate, key) = self.agent.client.config().certificate?;
        let chain = vec![CertificateDer::from_pem_file(certificate).ok()?];
        let config = ServerConfig::builder_with_provider(Arc::new(crate::crypto_provider()));
        let config = config.with_safe_default_protocol_versions().ok()?.with_no_client_auth();
        let config = config.with_single_cert(chain, PrivateKeyDer::from_pem_file(key).ok()?);
        Some(Arc::new(config.ok()?).into())
    }

    async fn serve(self: Arc<Self>, stream: TcpStream) -> Option<()> {
        let stream = self.acceptor()?.accept(stream).await.ok()?;
        let service = service_fn(|request| async {
            let (status, content_type, body) = match self.respond(request).await {
                Ok((content_type, body)) => (StatusCode::OK, content_type, body),
                Err((status, reason)) => (status, "text/plain", reason),
            };
            let mut response = Response::new(Full::new(Bytes::from(body)));
            *response.status_mut() = status;
            response.headers_mut().insert(CONTENT_TYPE, HeaderValue::from_static(content_type));
            Ok::<_, Infallible>(response)
        });
        let mut builder = http1::Builder::new();
        builder.keep_alive(false).max_buf_size(HEAD_BYTES_MAX);
        builder.serve_connection(TokioIo::new(stream), service).await.ok()
    }

    async fn respond(
        &self,
        request: Request<Incoming>,
    ) -> Result<(&'static str, String), (StatusCode, String)> {
        let (head, _) = request.into_parts();
        let header = head.headers.get(AUTHORIZATION).and_then(|value| value.to_str().ok());
        let bearer = header.and_then(|value| value.split_once(' '));
        let (_, token) = bearer
            .filter(|(scheme, _)| scheme.eq_ignore_ascii_case("bearer"))
            .ok_or_else(unauthorized)?;
        let path = head.uri.path();
        let content_type = metrics_content_type(path).ok_or_else(|| {
            (
                StatusCode::NOT_FOUND,
                "the node agent serves only /metrics, /metrics/cadvisor and /stats/summary"
                    .to_owned(),
            )
        })?;
        self.authorize(token, if path.starts_with("/stats") { "stats" } else { "metrics" }).await?;
        let document = super::render(&self.agent, path).await;
        Ok((content_type, document.map_err(|reason| (StatusCode::SERVICE_UNAVAILABLE, reason))?))
    }

    async fn authorize(&self, token: &str, subresource: &str) -> Result<(), (StatusCode, String)> {
        let key = Sha256::digest(format!("{subresource} {token}")).to_vec();
        if self.grants.lock().get(&key).is_some_and(|until| Instant::now() < *until) {
            return Ok(());
        }
        let mut next_review = self.next_review.lock().await;
        sleep_until(*next_review).await;
        *next_review = Instant::now() + REVIEW_INTERVAL;
        drop(next_review);
        let review = async |path: &str, spec| {
            let review = json!({ "spec": spec });
            let error = match timeout(REVIEW_TIMEOUT, self.agent.client.create(path, &review)).await
            {
                Ok(Ok(mut reviewed)) => return Ok(reviewed["status"].take()),
                Ok(Err(error)) => error.message,
                Err(error) => error.to_string(),
            };
            Err((StatusCode::SERVICE_UNAVAILABLE, format!("failed to review the token: {error}")))
        };
        let status =
            review("/apis/authentication.k8s.io/v1/tokenreviews", json!({ "token": token }))
                .await?;
        let user = Some(&status["user"])
            .filter(|_| status["authenticated"] == true)
            .ok_or_else(unauthorized)?;
        let node = &self.agent.options.name;
        let action =
            json!({ "verb": "get", "resource": "nodes", "subresource": subresource, "name": node });
        let spec = json!({ "user": user["username"], "groups": user["groups"], "resourceAttributes": action });
        if review("/apis/authorization.k8s.io/v1/subjectaccessreviews", spec).await?["allowed"]
            != true
        {
            let reason =
                format!("user {} may not get nodes/{subresource} of {node}", user["username"]);
            return Err((StatusCode::FORBIDDEN, reason));
        }
        let mut grants = self.grants.lock();
        if grants.len() >= GRANTS_MAX {
            grants.clear();
        }
        grants.insert(key, Instant::now() + GRANT_TTL);
        Ok(())
    }
}

fn unauthorized() -> (StatusCode, String) {
    (StatusCode::UNAUTHORIZED, "Unauthorized".to_owned())
}
