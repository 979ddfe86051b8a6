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
//! One [`Api`] serves a thread; what threads share is in [`Shared`]. It knows no port and no TLS: requests come with
//! whom their connection names.

mod answer;
mod applying;
mod body;
mod discovery;
mod impersonation;
mod reading;
mod reviews;
mod streams;
mod subresources;
mod target;
mod watching;
mod writing;

use std::{rc::Rc, sync::Arc};

use answer::Reply;
use bytes::Bytes;
use futures::future::LocalBoxFuture;
use http_body_util::combinators::UnsyncBoxBody;
use hyper::{Method, Request, Response};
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
pub type Successor = Box<dyn FnOnce(Box<dyn Duplex>) -> LocalBoxFuture<'static, ()>>;

/// A request and what is known of its connection.
pub struct Call {
    /// The request.
    pub request: Request<Body>,
    /// Its verified client certificate.
    pub certificate: Option<Certificate>,
    /// Takes over the connection after an answer of status 101, if the request offers that.
    pub upgrade: Option<Box<dyn FnOnce(Successor)>>,
}

/// An answer.
pub struct Answer {
    /// The response.
    pub response: Response<Body>,
    /// It goes on for as long as its client listens.
    pub is_endless: bool,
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
const ENDPOINTS: &str =
    "v1 Endpoints is deprecated in v1.33+; use discovery.k8s.io/v1 EndpointSlice";

/// See the module.
#[derive(Debug)]
pub struct Api {
    registry: Registry,
    shared: Arc<Shared>,
}

/// A request on its way through the server.
struct Exchange {
    method: Method,
    query: Query,
    headers: hyper::HeaderMap,
    user: User,
    body: Option<Body>,
    upgrade: Option<Box<dyn FnOnce(Successor)>>,
}

impl Api {
    /// A server for one thread; the registry's store must be that thread's.
    #[must_use]
    pub fn new(registry: Registry, shared: Arc<Shared>) -> Rc<Self> {
        Rc::new(Self { registry, shared })
    }

    /// Answers one request.
    pub async fn serve(self: Rc<Self>, call: Call) -> Answer {
        let (head, body) = call.request.into_parts();
        let accepts = answer::Accepts::of(&head.headers);
        let user = self.shared.authenticator.user(&head.headers, call.certificate.as_ref());
        let user = match user.and_then(|user| self.acting(user, &head.headers)) {
            Ok(user) => user,
            Err(status) => return answer::error(&status),
        };
        let exchange = Exchange {
            query: Query::parse(head.uri.query().unwrap_or_default()),
            method: head.method,
            headers: head.headers,
            user,
            body: Some(body),
            upgrade: call.upgrade,
        };
        match self.route(head.uri.path(), exchange).await {
            Ok(reply) => reply.into_answer(&accepts),
            Err(status) => answer::error(&status),
        }
    }

    async fn route(&self, path: &str, exchange: Exchange) -> Result<Reply, Status> {
        if path.starts_with(streams::AGENTS) {
            return self.agent(path, exchange);
        }
        let target = match Target::parse(path) {
            Some(target) => target?,
            None => return self.plain(path, &exchange),
        };
        let action = target.action(&exchange.method, &exchange.query);
        self.allow(&exchange.user, &action, &target)?;
        let is_old = target.resource.kind == "Endpoints";
        let mut reply = self.handle(target, exchange).await?;
        reply.warnings.extend(is_old.then(|| ENDPOINTS.to_owned()));
        Ok(reply)
    }

    async fn handle(&self, target: Target, exchange: Exchange) -> Result<Reply, Status> {
        if target.resource.folder.is_empty() && target.subresource.is_empty() {
            return self.review(&target, exchange).await;
        }
        if !target.subresource.is_empty() {
            return self.subresource(target, exchange).await;
        }
        let verb = target.action(&exchange.method, &exchange.query).verb;
        match verb {
            "get" => self.get(&target, &exchange).await,
            "list" => self.list(&target, &exchange).await,
            "watch" => self.watch(&target, &exchange).await,
            "create" => self.create(&target, exchange).await,
            "update" => self.put(&target, exchange).await,
            "patch" => self.patch(&target, exchange).await,
            "delete" => self.delete(&target, exchange).await,
            // One request must not end everything.
            "deletecollection" if target.resource.kind != "Namespace" => {
                self.delete_all(&target, exchange).await
            }
            _ => Err(Status::method_not_allowed()),
        }
    }

    fn allow(&self, user: &User, action: &Action<'_>, target: &Target) -> Result<(), Status> {
        let denied = match self.shared.authorizer.check(&self.registry.hub, user, action) {
            Ok(()) => return Ok(()),
            Err(denied) => denied,
        };
        Err(Status::forbidden(target.resource, &target.name, &denied))
    }

    /// Paths that name no resource.
    fn plain(&self, path: &str, exchange: &Exchange) -> Result<Reply, Status> {
        let verb = exchange.method.as_str().to_lowercase();
        if !self.shared.authorizer.allows_path(&self.registry.hub, &exchange.user, &verb, path) {
            return Err(Status::forbidden_path(&exchange.user.name, &verb, path));
        }
        if exchange.method != Method::GET && exchange.method != Method::HEAD {
            return Err(Status::method_not_allowed());
        }
        discovery::answer(path, exchange, &self.shared.version)
    }
}
