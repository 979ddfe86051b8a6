//! The API server: Kubernetes' HTTP API over the registry.
//!
//! | module | answers |
//! |---|---|
//! | `target` | what a path and its query mean |
//! | `body`, `answer` | bodies in and out: JSON, YAML, protobuf; tables, lists, errors |
//! | `discovery` | what there is: groups, resources, OpenAPI, versions |
//! | `impersonation` | acting as somebody else |
//! | `reading`, `watching` | get, list, watch |
//! | `writing` | create, update, patch, delete |
//! | `applying` | server-side apply |
//! | `subresources`, `reviews` | scale, binding, eviction, tokens; who may what |
//! | `streams` | logs, exec, attach and port-forward, through the tunnels of the nodes |
//!
//! One [`ApiServer`] serves a thread; what threads share is in [`Shared`]. It knows no port and no TLS: requests come with
//! whom their connection names.

mod apply;
mod body;
mod discovery;
mod impersonation;
mod read;
mod response;
mod reviews;
mod streams;
mod subresources;
mod target;
mod watch;
mod write;

use std::{rc::Rc, sync::Arc};

use bytes::Bytes;
use futures::future::LocalBoxFuture;
use http_body_util::combinators::UnsyncBoxBody;
use hyper::{Method, Request, Response};
use response::Reply;
use target::{Query, Target};
use tokio::io::{AsyncRead, AsyncWrite};
use tripod_kube_api::status::Status;

use crate::{
    authn::{Authenticator, Certificate, User},
    authz::{Action, Authorizer},
    registry::Registry,
    tunnels::Tunnels,
};

/// Bodies of requests and answers.
pub type Body = UnsyncBoxBody<Bytes, std::io::Error>;

/// A connection that HTTP has left.
pub trait Duplex: AsyncRead + AsyncWrite + Unpin {}

impl<IO: AsyncRead + AsyncWrite + Unpin> Duplex for IO {}

/// What goes on with such a connection.
pub type UpgradeHandler = Box<dyn FnOnce(Box<dyn Duplex>) -> LocalBoxFuture<'static, ()>>;

/// A request and what is known of its connection.
pub struct ApiRequest {
    /// The request.
    pub request: Request<Body>,
    /// Its verified client certificate.
    pub certificate: Option<Certificate>,
    /// Takes over the connection after an answer of status 101, if the request offers that.
    pub upgrade: Option<Box<dyn FnOnce(UpgradeHandler)>>,
}

/// An answer.
pub struct ApiResponse {
    /// The response.
    pub response: Response<Body>,
    /// It goes on for as long as its client listens.
    pub is_long_running: bool,
}

/// What all threads of a member share.
#[derive(Debug)]
pub struct Shared {
    /// Who callers are.
    pub authenticator: Authenticator,
    /// What they may do.
    pub authorizer: Authorizer,
    /// Ways to the nodes.
    pub tunnels: Arc<Tunnels>,
    /// What `/version` says of the program behind the API's version.
    pub version: String,
}

/// Told with every answer about the older of two kinds.
const ENDPOINTS_DEPRECATION_WARNING: &str =
    "v1 Endpoints is deprecated in v1.33+; use discovery.k8s.io/v1 EndpointSlice";

/// See the module.
#[derive(Debug)]
pub struct ApiServer {
    registry: Registry,
    shared: Arc<Shared>,
}

/// A request on its way through the server.
struct RequestContext {
    method: Method,
    query: Query,
    headers: hyper::HeaderMap,
    user: User,
    body: Option<Body>,
    upgrade: Option<Box<dyn FnOnce(UpgradeHandler)>>,
}

impl ApiServer {
    /// A server for one thread; the registry's store must be that thread's.
    #[must_use]
    pub fn new(registry: Registry, shared: Arc<Shared>) -> Rc<Self> {
        Rc::new(Self { registry, shared })
    }

    /// Answers one request.
    pub async fn serve(self: Rc<Self>, call: ApiRequest) -> ApiResponse {
        let (head, body) = call.request.into_parts();
        let accepts = response::Accepts::from_headers(&head.headers);
        let user = self.shared.authenticator.authenticate(&head.headers, call.certificate.as_ref());
        let user = match user.and_then(|user| self.impersonate(user, &head.headers)) {
            Ok(user) => user,
            Err(status) => return response::error(&status),
        };
        let ctx = RequestContext {
            query: Query::parse(head.uri.query().unwrap_or_default()),
            method: head.method,
            headers: head.headers,
            user,
            body: Some(body),
            upgrade: call.upgrade,
        };
        match self.route(head.uri.path(), ctx).await {
            Ok(reply) => reply.into_response(&accepts),
            Err(status) => response::error(&status),
        }
    }

    async fn route(&self, path: &str, ctx: RequestContext) -> Result<Reply, Status> {
        if path.starts_with(streams::AGENT_PATH_PREFIX) {
            return self.handle_agent(path, ctx);
        }
        let target = match Target::parse(path) {
            Some(target) => target?,
            None => return self.handle_non_resource(path, &ctx),
        };
        let action = target.action(&ctx.method, &ctx.query);
        self.authorize(&ctx.user, &action, &target)?;
        let is_deprecated = target.resource.kind == "Endpoints";
        let mut reply = self.handle(target, ctx).await?;
        reply.warnings.extend(is_deprecated.then(|| ENDPOINTS_DEPRECATION_WARNING.to_owned()));
        Ok(reply)
    }

    async fn handle(&self, target: Target, ctx: RequestContext) -> Result<Reply, Status> {
        if target.resource.key_prefix.is_empty() && target.subresource.is_empty() {
            return self.review(&target, ctx).await;
        }
        if !target.subresource.is_empty() {
            return self.subresource(target, ctx).await;
        }
        let verb = target.action(&ctx.method, &ctx.query).verb;
        match verb {
            "get" => self.get(&target, &ctx).await,
            "list" => self.list(&target, &ctx).await,
            "watch" => self.watch(&target, &ctx).await,
            "create" => self.create(&target, ctx).await,
            "update" => self.put(&target, ctx).await,
            "patch" => self.patch(&target, ctx).await,
            "delete" => self.delete(&target, ctx).await,
            // One request must not end everything.
            "deletecollection" if target.resource.kind != "Namespace" => {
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
        Err(Status::forbidden(target.resource, &target.name, &reason))
    }

    /// Paths that name no resource.
    fn handle_non_resource(&self, path: &str, ctx: &RequestContext) -> Result<Reply, Status> {
        let verb = ctx.method.as_str().to_lowercase();
        if !self.shared.authorizer.allows_path(&self.registry.cache, &ctx.user, &verb, path) {
            return Err(Status::forbidden_path(&ctx.user.name, &verb, path));
        }
        if ctx.method != Method::GET && ctx.method != Method::HEAD {
            return Err(Status::method_not_allowed());
        }
        discovery::handle(path, ctx, &self.shared.version)
    }
}
