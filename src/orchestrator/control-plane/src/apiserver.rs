//! The API server, which serves the Kubernetes HTTP API from the registry.
//!
//! | module | responsibility |
//! |---|---|
//! | `filters`, `flow_control`, `seat` | authentication, limits and metrics; per-client fairness |
//! | `startup` | holds requests back until the watch cache is filled |
//! | `target` | path and query parsing |
//! | `body`, `negotiation`, `response` | request decoding; tables and other formats; encoding |
//! | `discovery`, `openapi` | groups, resources and versions; OpenAPI documents |
//! | `monitoring` | health checks and `/metrics` |
//! | `resource_metrics` | `metrics.k8s.io` and `/metrics/resource` |
//! | `credentials` | rotation of the CAs and the token key |
//! | `audit` | attributes for the host's audit log |
//! | `impersonation` | user impersonation |
//! | `read`, `watch`, `list_options` | get, list, watch; their options |
//! | `custom` | conversion of custom resources for lists and watches |
//! | `write` | create, update, patch, delete |
//! | `durability` | which requests wait for the remote site |
//! | `apply` | server-side apply |
//! | `subresources`, `reviews` | scale, binding, eviction, tokens; access reviews |
//! | `aggregated`, `proxy`, `forward` | APIService and `proxy` requests, and their relay |
//! | `streams` | logs, exec, attach and port-forward over node tunnels |
//! | `kubelet` | the same for nodes that run a kubelet |
//!
//! Each thread has its own [`ApiServer`], and cross-thread state lives in `Shared`. Listeners and
//! TLS are handled by the caller, which passes the connection's identity with each request.

mod aggregated;
mod apply;
mod audit;
mod body;
mod credentials;
mod custom;
mod discovery;
mod durability;
mod filters;
mod flow_control;
mod forward;
mod impersonation;
mod kubelet;
mod list_options;
mod monitoring;
mod negotiation;
mod network_view;
mod openapi;
mod proxy;
mod read;
mod resource_metrics;
mod response;
mod reviews;
mod seat;
mod startup;
mod streams;
mod subresources;
mod target;
#[cfg(test)]
mod tests;
mod watch;
mod write;

use std::{
    rc::Rc,
    sync::{Arc, Weak},
};

use aggregated::RemoteDiscovery;
pub use audit::{AuditAttributes, AuditContext, AuditTarget};
use bytes::Bytes;
pub use flow_control::Connection;
use flow_control::{Flow, FlowControl};
use futures::future::LocalBoxFuture;
use http_body_util::combinators::UnsyncBoxBody;
use hyper::{Method, Request, Response};
use negotiation::Accepts;
use openapi::OpenApiCache;
use response::Reply;
use target::{Query, Target};
use tokio::io::{AsyncRead, AsyncWrite};
use tripod_kube_api::status::Status;

use crate::{
    admission::{RequestSeat, Warnings},
    aggregation::RemoteApi,
    authn::Authenticator,
    authz::{Action, Authorizer},
    ca,
    registry::Registry,
    resources::custom_resource_definitions,
    runtime::health::ControllerHealth,
    store::WriteDurability,
    tunnels::Tunnels,
};
pub use crate::{
    authn::{Certificate, User},
    authz::is_public_path,
};

/// A request or response body.
pub type Body = UnsyncBoxBody<Bytes, std::io::Error>;

/// A connection after an HTTP upgrade.
pub trait Duplex: AsyncRead + AsyncWrite + Unpin {}

impl<IO: AsyncRead + AsyncWrite + Unpin> Duplex for IO {}

/// Serves an upgraded connection.
pub type UpgradeHandler = Box<dyn FnOnce(Box<dyn Duplex>) -> LocalBoxFuture<'static, ()>>;

/// A request and its connection metadata.
pub struct ApiRequest {
    /// The HTTP request.
    pub request: Request<Body>,
    /// The verified client certificate, if any.
    pub certificate: Option<Certificate>,
    /// Takes over the connection after a 101 response. Present only for upgrade requests.
    pub upgrade: Option<Box<dyn FnOnce(UpgradeHandler)>>,
}

/// A response from the API server.
pub struct ApiResponse {
    /// The HTTP response.
    pub response: Response<Body>,
    /// Whether the response streams until the client disconnects.
    pub is_long_running: bool,
}

/// State shared by all API server threads of a member.
#[derive(Debug)]
pub(crate) struct Shared {
    /// Authenticates requests.
    pub(crate) authenticator: Authenticator,
    /// Authorizes requests.
    pub(crate) authorizer: Authorizer,
    /// Divides the API's capacity among clients.
    pub(crate) flow_control: Arc<FlowControl>,
    /// Whether this member's controllers are working.
    pub(crate) controller_health: ControllerHealth,
    /// Tunnels to the node agents.
    pub(crate) tunnels: Arc<Tunnels>,
    /// The OpenAPI documents that were requested.
    pub(crate) openapi: OpenApiCache,
    /// The resources of aggregated API servers.
    pub(crate) remote_discovery: RemoteDiscovery,
}

impl Shared {
    pub(crate) fn new(authenticator: Authenticator, memory: Arc<crate::memory::Memory>) -> Self {
        Self {
            authenticator,
            authorizer: Authorizer::default(),
            flow_control: Arc::new(FlowControl::new(memory)),
            controller_health: ControllerHealth::default(),
            tunnels: Arc::default(),
            openapi: OpenApiCache::default(),
            remote_discovery: RemoteDiscovery::default(),
        }
    }
}

/// A per-thread Kubernetes API server.
#[derive(Debug)]
pub struct ApiServer {
    registry: Registry,
    shared: Arc<Shared>,
}

/// An authenticated request being handled.
struct RequestContext {
    method: Method,
    query: Query,
    headers: hyper::HeaderMap,
    accepts: Accepts,
    user: User,
    /// `None` if the request is exempt from flow control.
    flow: Option<Arc<Flow>>,
    body: Option<Body>,
    upgrade: Option<Box<dyn FnOnce(UpgradeHandler)>>,
    /// Warnings from admission, which also accompany an error.
    warnings: Warnings,
    /// Weak, because a stream must not keep the seat of the request that opened it.
    seat: Option<Weak<dyn RequestSeat>>,
    auditor: audit::Auditor,
}

/// What handles a request. Limits, authorization and dispatch all use one resolution of the path,
/// because the catalog can change between two.
enum Route {
    Agent,
    Remote(Box<RemoteApi>),
    Resource(Box<Target>),
    /// The resource metrics of the nodes or pods that the target names.
    Metrics(Box<Target>),
    NonResource,
    Invalid(Status),
}

impl ApiServer {
    /// Creates a server for the current thread. The registry's store must belong to that thread.
    #[must_use]
    pub(crate) fn new(registry: Registry, shared: Arc<Shared>) -> Rc<Self> {
        // A request may write several objects, and waits for the remote site once, in `route`.
        Rc::new(Self { registry: registry.with_durability(WriteDurability::Quorum), shared })
    }

    fn resolve(&self, path: &str) -> Route {
        if path.starts_with(streams::AGENT_PATH_PREFIX) {
            return Route::Agent;
        }
        if let Some(api) = self.remote_api(path) {
            return Route::Remote(Box::new(api));
        }
        let catalog = self.registry.cache.catalog();
        if let Some(target) = self.metrics_target(&catalog, path) {
            return Route::Metrics(Box::new(target));
        }
        match Target::parse(&catalog, path) {
            Some(Ok(target)) => Route::Resource(Box::new(target)),
            Some(Err(status)) => Route::Invalid(status),
            None => Route::NonResource,
        }
    }

    /// Authorizes and handles a request. Its body is not read before it is authorized.
    async fn route(
        &self,
        path: &str,
        route: &Route,
        mut ctx: RequestContext,
    ) -> Result<Reply, Status> {
        let target = match route {
            Route::Agent => return self.handle_agent(path, ctx),
            Route::Remote(api) => {
                return Box::pin(self.forward_to_remote_api(api, path, ctx)).await;
            }
            Route::Metrics(target) => return self.resource_metrics(target, &ctx),
            Route::NonResource if path.starts_with(credentials::PATH) => {
                return Box::pin(self.handle_credentials(path, &ctx)).await;
            }
            Route::NonResource => return self.handle_non_resource(path, &ctx).await,
            Route::Invalid(status) => return Err(status.clone()),
            Route::Resource(target) => Target::clone(target),
        };
        let action = target.action(&ctx.method, &ctx.query);
        let is_node = crate::authz::node::node_name(&ctx.user).is_some();
        if !(is_node && network_view::is_requested(&target, &ctx)) {
            let decision = self.authorize(&ctx.user, &action, &target);
            ctx.auditor.record(|request| request.is_allowed = Some(decision.is_ok()));
            decision?;
        }
        filters::admit_size(&target, &mut ctx).await?;
        let deprecation_warning = target.resource.deprecation_warning.clone();
        let required = self.required_durability(&target, &ctx)?;
        let is_definition = target.resource.is(custom_resource_definitions());
        let outcome = self.handle(target, ctx).await;
        if is_definition && outcome.is_ok() {
            // The client's next request must find the catalog as new as this response. If the wait
            // fails, the response is still correct.
            let _ = self.sync_cache().await;
        }
        let (mut reply, reached) = self.registry.confirm(required, outcome).await?;
        reply.is_site_durable = reached == WriteDurability::Site;
        reply.warnings.extend(deprecation_warning);
        Ok(reply)
    }

    async fn handle(&self, target: Target, ctx: RequestContext) -> Result<Reply, Status> {
        let verb = target.verb(&ctx.method, &ctx.query);
        if !target.is_stream() {
            if verb.is_empty() {
                return Err(Status::method_not_allowed());
            }
            ctx.accepts.check(&target.resource)?;
        }
        if target.resource.builtin_kind() == "ComponentStatus" {
            return self.component_statuses(&target, &ctx).await;
        }
        if target.resource.key_prefix.is_empty() && target.subresource.is_empty() {
            return self.review(&target, ctx).await;
        }
        if !target.subresource.is_empty() {
            return self.subresource(target, ctx).await;
        }
        match verb {
            "get" => self.get(&target, &ctx).await,
            "list" => self.list(&target, &ctx).await,
            "watch" => self.watch(&target, ctx).await,
            "create" => self.create(&target, ctx).await,
            "update" => self.put(&target, ctx).await,
            "patch" => self.patch(&target, ctx).await,
            "delete" => self.delete(&target, ctx).await,
            "deletecollection" if target.resource.verbs.contains(&verb) => {
                self.delete_collection(&target, ctx).await
            }
            _ => Err(Status::method_not_allowed()),
        }
    }

    fn authorize(&self, user: &User, action: &Action<'_>, target: &Target) -> Result<(), Status> {
        let reason = match self.shared.authorizer.check(&self.registry.cache, user, action) {
            Ok(()) => return Ok(()),
            Err(reason) => reason,
        };
        Err(Status::forbidden(&target.resource, &target.name, &reason))
    }

    /// Authorizes an action on a resource that the catalog does not know.
    fn authorize_uncataloged(&self, user: &User, action: &Action<'_>) -> Result<(), Status> {
        self.shared.authorizer.check(&self.registry.cache, user, action).map_err(|reason| {
            let Action { group, resource, name, .. } = *action;
            let object = if name.is_empty() { String::new() } else { format!(" {name:?}") };
            let message = format!("{resource}.{group}{object} is forbidden: {reason}");
            let details = serde_json::json!({ "group": group, "kind": resource });
            Status { code: 403, reason: "Forbidden", message, details }
        })
    }

    /// Handles non-resource URLs.
    async fn handle_non_resource(&self, path: &str, ctx: &RequestContext) -> Result<Reply, Status> {
        let verb = ctx.method.as_str().to_lowercase();
        let is_allowed =
            self.shared.authorizer.allows_path(&self.registry.cache, &ctx.user, &verb, path);
        ctx.auditor.record(|request| request.is_allowed = Some(is_allowed));
        if !is_allowed {
            return Err(Status::forbidden_path(&ctx.user.name, &verb, path));
        }
        if ctx.method != Method::GET && ctx.method != Method::HEAD {
            return Err(Status::method_not_allowed());
        }
        match path.trim_matches('/').split_once('/').unwrap_or((path.trim_matches('/'), "")) {
            (endpoint @ ("healthz" | "livez" | "readyz"), check) => {
                self.health(endpoint, check, ctx).await
            }
            ("metrics", "") => Ok(self.metrics()),
            ("metrics", "resource") => Ok(self.resource_series(None)),
            (".well-known", "openid-configuration") => Ok(ca::openid_configuration().into()),
            ("openid", "v1/jwks") => Ok(self.shared.authenticator.key_set().into()),
            _ => self.discovery(path, ctx).await,
        }
    }
}
