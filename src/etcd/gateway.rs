//! Plain HTTP on the client port: the JSON gateway and the endpoints around it.
//!
//! Invariants:
//! - every answer carries the CORS headers that `--cors` allows, `OPTIONS` is always 200;
//! - cleartext requests for hosts outside `--host-whitelist` are refused with 421;
//! - foreign pages may not use a browser's certificate;
//! - the gateway adds no meaning: it translates bodies, calls [`Services`] by gRPC path and
//!   translates back;
//! - a call ends when its client goes away;
//! - a websocket is a POST whose body goes on ([`Websocket::Open`]), and no other way in.
//!
//! Absent on purpose: everything that needs the cluster (see [`HealthSource`]).
//!
//! [`Websocket::Open`]: crate::net::transport::service::Websocket::Open
//! Source: recorded answers of etcd 3.5.1; `etcdhttp` of later releases for the probes.

mod access;
pub(in crate::etcd) mod body;
pub(super) mod context;
pub(in crate::etcd) mod form;
mod health;
mod monitor;
mod observe;
pub(in crate::etcd) mod path;
mod requests;
pub(in crate::etcd) mod response;
mod routes;
pub(super) mod rpc;
mod stream;
#[cfg(test)]
pub(super) mod tests;
mod ui;
mod version;
mod websocket;

use std::{rc::Rc, time::Duration};

use futures::future::LocalBoxFuture;
use hyper::{Method, Request, Response, StatusCode, header};

pub(crate) use self::access::reject_cross_origin;
pub use self::{health::HealthSource, monitor::Monitor, observe::Observer};
use self::{
    path::Target,
    routes::{Route, Routes},
};
use super::v2::{self, V2};
use crate::net::transport::service::{CallContext, HttpBody, HttpHandler, Services};

/// Room that gRPC leaves above the request limit for everything but the payload, in bytes.
/// Source: etcd's `grpcOverheadBytes`.
pub const GRPC_OVERHEAD_BYTES: usize = 512 * 1024;

/// JSON text of one request, as a multiple of the protobuf message it may make. Base64 takes
/// 4/3; the rest is room for escapes, names and spaces.
const JSON_EXPANSION: usize = 4;

/// Time a client has for the body of a request: for the largest at half a megabit per second.
pub const BODY_TIMEOUT: Duration = Duration::from_secs(30);

/// Bytes of an oversized body that are read and dropped so that the client, busy sending,
/// gets to read the answer; beyond this the connection is closed instead.
const DISCARD_BYTES_MAX: usize = 64 * 1024 * 1024;

/// An answer in the making. Each kind of request boxes its own, so that a small one stays small.
type ResponseFuture = LocalBoxFuture<'static, Response<HttpBody>>;

fn ready_response(response: Response<HttpBody>) -> ResponseFuture {
    Box::pin(std::future::ready(response))
}

/// What the handler has to know about the server's configuration.
#[derive(Clone, Debug)]
pub struct GatewayConfig {
    /// `--max-request-bytes`: payload of one request, in bytes; the services enforce it, the
    /// gateway refuses what gRPC itself would refuse.
    pub max_request_bytes: usize,
    /// Time until the body of a request has come, for calls that stream until its first message.
    pub body_timeout: Duration,
    /// `--cors`: origins whose pages may read answers; `*` or none at all: any.
    pub cors: Vec<String>,
    /// `--host-whitelist`: hosts a cleartext request may be for; `*` or none at all: any.
    pub host_whitelist: Vec<String>,
    /// `--enable-grpc-gateway`: answer under `/v3/`.
    pub grpc_gateway: bool,
    /// `--enable-ui`: serve the page of the cluster.
    pub ui: bool,
    /// The store has the keys of a Kubernetes cluster: no foreign page may ask.
    pub backs_kubernetes: bool,
}

impl Default for GatewayConfig {
    fn default() -> Self {
        Self {
            max_request_bytes: 1536 * 1024,
            body_timeout: BODY_TIMEOUT,
            cors: Vec::new(),
            host_whitelist: Vec::new(),
            grpc_gateway: true,
            ui: true,
            backs_kubernetes: false,
        }
    }
}

impl GatewayConfig {
    /// Bytes of one protobuf request, as gRPC bounds it.
    fn wire_bytes_max(&self) -> usize {
        self.max_request_bytes.saturating_add(GRPC_OVERHEAD_BYTES)
    }

    /// Bytes of one JSON request held in memory.
    fn json_bytes_max(&self) -> usize {
        self.wire_bytes_max().saturating_mul(JSON_EXPANSION)
    }
}

/// Answers everything on the client port that is not gRPC. One per front-end thread; cheap to
/// clone. Streaming calls are spawned on the thread's `LocalSet`.
#[derive(Clone)]
pub struct Gateway {
    pub(super) services: Rc<dyn Services>,
    health: Rc<dyn HealthSource>,
    routes: &'static Routes,
    pub(super) config: Rc<GatewayConfig>,
    v2: Option<Rc<V2>>,
    observer: Option<Rc<dyn Observer>>,
}

impl Gateway {
    /// A gateway to `services`; `health` answers for the node.
    pub fn new(
        services: Rc<dyn Services>,
        health: Rc<dyn HealthSource>,
        config: GatewayConfig,
    ) -> Self {
        let (routes, config) = (Routes::etcd(), Rc::new(config));
        Self { services, health, routes, config, v2: None, observer: None }
    }

    /// The same with `/metrics` and `/debug`; without an observer they do not exist.
    #[must_use]
    pub fn with_observer(self, observer: Rc<dyn Observer>) -> Self {
        Self { observer: Some(observer), ..self }
    }

    /// The same with the v2 API; without it its paths are unknown.
    #[must_use]
    pub fn with_v2(self, v2: Option<V2>) -> Self {
        Self { v2: v2.map(Rc::new), ..self }
    }

    /// The RPC behind a path; none without the gateway.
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

    /// Answers what is no RPC by its usual path.
    async fn dispatch_fallback(
        self,
        request: Request<HttpBody>,
        context: CallContext,
    ) -> Response<HttpBody> {
        let path = request.uri().path();
        if path.starts_with("/kv/") {
            return self.kv(request, context).await;
        }
        if let Some(v2) = &self.v2 {
            if let Some(path) = v2::match_path(request.uri()) {
                return v2.serve(&path, request, self.health.auth_enabled()).await;
            }
            if path.starts_with("/v2/") {
                // A broken escape.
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
            if let Some(response) = observe::debug(&**observer, path).await {
                return response;
            }
        }
        // Other families of paths join here.
        match path {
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
    /// Answers a request from where it is allowed to come.
    fn handle(&self, request: Request<HttpBody>, context: CallContext) -> ResponseFuture {
        if !context.is_tls
            && let Some(rejection) =
                access::reject_host(request.headers(), &self.config.host_whitelist)
        {
            return ready_response(rejection);
        }
        if (context.has_certificate || self.config.backs_kubernetes)
            && let Some(rejection) =
                reject_cross_origin(&request, &self.config.cors, context.is_tls)
        {
            return ready_response(rejection);
        }
        if access::allows_any(&self.config.cors) {
            return self.dispatch(request, context);
        }
        let config = Rc::clone(&self.config);
        let origin = request.headers().get(header::ORIGIN).cloned();
        let pending = self.dispatch(request, context);
        Box::pin(async move {
            let mut response = pending.await;
            access::apply_cors(&mut response, origin.as_ref(), &config.cors);
            response
        })
    }
}
