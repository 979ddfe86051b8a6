//! HTTP on the client port: the JSON gateway and the auxiliary endpoints.
//!
//! Invariants:
//! - every response carries the CORS headers that `--cors` allows, and `OPTIONS` always returns
//!   200;
//! - cleartext requests for hosts outside `--host-whitelist` are rejected with 421;
//! - cross-origin pages cannot use a browser's client certificate;
//! - the gateway only transcodes bodies and calls [`Services`] by gRPC path;
//! - a call is canceled when its client disconnects;
//! - a WebSocket is handled as a POST with an open-ended body ([`Websocket::Open`]) and passes the
//!   same checks.
//!
//! Cluster state is accessed only through [`HealthSource`].
//!
//! Source: recorded responses of etcd 3.5.1; `etcdhttp` of later releases for the probes.
//!
//! [`Websocket::Open`]: tripod_net::transport::service::Websocket::Open

mod access;
mod health;
mod monitor;
mod observe;
mod requests;
mod routes;
pub(super) mod rpc;
mod stream;
#[cfg(test)]
pub(super) mod tests;
mod ui;
mod version;
mod websocket;

use std::{
    rc::Rc,
    sync::{Arc, atomic::AtomicUsize},
    time::Duration,
};

use futures::future::LocalBoxFuture;
use hyper::{Method, Request, Response, StatusCode};
use tripod_common::role::ClientRole;
use tripod_net::transport::service::{CallContext, HttpBody, HttpHandler, Services};

#[cfg(feature = "kubernetes")]
pub(crate) use self::access::is_browser;
use self::routes::{Route, Routes};
pub(crate) use self::{
    access::BrowserAccess,
    ui::{UI_DATA_PATH, serve as serve_ui},
};
pub(crate) use self::{health::HealthSource, monitor::MetricsHandler, observe::Observer};
use super::{
    http::{
        body::BODY_TIMEOUT,
        path::{self, Target},
        response,
    },
    v2::{self, V2},
};

/// Allowance for non-payload bytes on top of the request size limit.
/// Source: etcd's `grpcOverheadBytes`.
pub(crate) const GRPC_OVERHEAD_BYTES: usize = 512 * 1024;

/// Maximum size of a JSON request as a multiple of the protobuf limit. Base64 needs 4/3; the rest
/// allows for escapes, field names and whitespace.
const JSON_EXPANSION: usize = 4;

/// A pending response. Each handler boxes its own future, so small ones stay small.
type ResponseFuture = LocalBoxFuture<'static, Response<HttpBody>>;

fn ready_response(response: Response<HttpBody>) -> ResponseFuture {
    Box::pin(std::future::ready(response))
}

/// Configuration of the [`Gateway`].
#[derive(Clone, Debug)]
pub(crate) struct GatewayConfig {
    /// `--max-request-bytes`: maximum request payload. The services enforce it; the gateway only
    /// enforces gRPC's message size limit.
    pub max_request_bytes: usize,
    /// Timeout for receiving a request body, or the first message of a streaming call.
    pub body_timeout: Duration,
    /// `--enable-grpc-gateway`: serve `/v3/`.
    pub grpc_gateway: bool,
    /// `--enable-ui`: serve the cluster dashboard.
    pub ui: bool,
    /// `--client-cert-roles`: restrict `/v2` and `/debug` by certificate role. The services
    /// restrict everything else.
    pub enforces_roles: bool,
}

impl Default for GatewayConfig {
    fn default() -> Self {
        Self {
            max_request_bytes: 1536 * 1024,
            body_timeout: BODY_TIMEOUT,
            grpc_gateway: true,
            ui: true,
            enforces_roles: false,
        }
    }
}

impl GatewayConfig {
    /// Returns gRPC's maximum request message size.
    fn wire_bytes_max(&self) -> usize {
        self.max_request_bytes.saturating_add(GRPC_OVERHEAD_BYTES)
    }

    /// Returns the maximum size of a buffered JSON request.
    fn json_bytes_max(&self) -> usize {
        self.wire_bytes_max().saturating_mul(JSON_EXPANSION)
    }
}

/// Serves all non-gRPC requests on the client port. There is one per front-end thread, and it is
/// cheap to clone. Streaming calls are spawned on the thread's `LocalSet`.
#[derive(Clone)]
pub(crate) struct Gateway {
    pub(super) services: Rc<dyn Services>,
    health: Rc<dyn HealthSource>,
    routes: &'static Routes,
    pub(super) config: Rc<GatewayConfig>,
    v2: Option<Rc<V2>>,
    observer: Option<Rc<dyn Observer>>,
    /// The input that all streaming bodies hold.
    streamed_bytes: Arc<AtomicUsize>,
}

impl Gateway {
    /// Creates a gateway to `services`, with `health` backing the health endpoints.
    pub(crate) fn new(
        services: Rc<dyn Services>,
        health: Rc<dyn HealthSource>,
        config: GatewayConfig,
    ) -> Self {
        let (routes, config) = (Routes::etcd(), Rc::new(config));
        Self {
            services,
            health,
            routes,
            config,
            v2: None,
            observer: None,
            streamed_bytes: Arc::default(),
        }
    }

    /// Enables `/metrics` and `/debug`.
    #[must_use]
    pub(crate) fn with_observer(self, observer: Rc<dyn Observer>) -> Self {
        Self { observer: Some(observer), ..self }
    }

    /// Enables the v2 API if `v2` is set.
    #[must_use]
    pub(crate) fn with_v2(self, v2: Option<V2>) -> Self {
        Self { v2: v2.map(Rc::new), ..self }
    }

    /// Returns the RPC for `path`, or `None` if it is unknown or the gateway is disabled.
    fn route(&self, path: &str) -> Option<&'static Route> {
        self.routes.find(path).filter(|_| self.config.grpc_gateway)
    }

    fn dispatch(&self, request: Request<HttpBody>, context: CallContext) -> ResponseFuture {
        if request.method() == Method::OPTIONS {
            return ready_response(response::empty(StatusCode::OK));
        }
        if let Some(response) = self.handshake(&request, &context) {
            return ready_response(response);
        }
        match self.route(request.uri().path()) {
            Some(route) => self.call(route, request, context),
            None => Box::pin(self.clone().dispatch_fallback(request, context)),
        }
    }

    /// Serves a request whose path is not the canonical path of an RPC.
    async fn dispatch_fallback(
        self,
        request: Request<HttpBody>,
        context: CallContext,
    ) -> Response<HttpBody> {
        let path = request.uri().path();
        if path.starts_with("/kv/") {
            let unsent = context.unsent.clone();
            return response::bounded(self.kv(request, context).await, &unsent).await;
        }
        let role =
            if self.config.enforces_roles { context.role() } else { Some(ClientRole::Operator) };
        if let Some(v2) = &self.v2 {
            if let Some(path) = v2::match_path(request.uri()) {
                let (auth_enabled, unsent) = (self.health.auth_enabled(), &context.unsent);
                let response = v2.serve(&path, request, auth_enabled, role, unsent).await;
                return response::bounded(response, unsent).await;
            }
            if path.starts_with("/v2/") {
                // The path has an invalid escape.
                return response::plain(StatusCode::BAD_REQUEST, "400 Bad Request".to_owned());
            }
        }
        let target = path::resolve(path);
        let path = match &target {
            Target::Path(path) => path.as_ref(),
            Target::Redirect(location) => {
                let query = request.uri().query().map(|query| format!("?{query}"));
                let location = format!("{location}{}", query.unwrap_or_default());
                return response::redirect(request.method(), &location);
            }
        };
        if let Some(route) = self.route(path) {
            return self.call(route, request, context).await;
        }
        if let Some(observer) = &self.observer {
            if path == "/metrics" {
                return observe::metrics(&**observer, request.headers()).await;
            }
            if path == ui::UI_DATA_PATH && self.config.ui {
                if let Err(denied) = ClientRole::Member.require(role) {
                    return response::text(StatusCode::FORBIDDEN, &denied.to_string());
                }
                return self.ui_data(&**observer, &request, context).await;
            }
            if path.starts_with("/debug/")
                && let Err(denied) = ClientRole::Operator.require(role)
            {
                return response::text(StatusCode::FORBIDDEN, &denied.to_string());
            }
            if let Some(response) = observe::debug(&**observer, path).await {
                return response;
            }
        }
        match path {
            "/" if self.config.ui && request.method() == Method::GET => ui::redirect(),
            "/ui" if self.config.ui => ui::serve(request.method()),
            "/version" => version::serve(request.method(), &*self.health),
            "/health" => health::health(request.method(), request.uri(), &*self.health).await,
            _ if path.starts_with("/v3/") && self.config.grpc_gateway => {
                response::text(StatusCode::NOT_FOUND, "Not Found")
            }
            _ => match health::Probe::find(path) {
                Some(probe) => probe.serve(request.method(), request.uri(), &*self.health).await,
                None => response::text(StatusCode::NOT_FOUND, "404 page not found"),
            },
        }
    }
}

impl HttpHandler for Gateway {
    fn handle(&self, request: Request<HttpBody>, context: CallContext) -> ResponseFuture {
        self.dispatch(request, context)
    }
}
