//! The steps that every request passes before and after routing, and the limits that they enforce.
//!
//! ```text
//! authentication -> impersonation -> seat -> timeout -> authorization -> size limits -> handler
//! ```
//!
//! A panic in a handler fails only its own request.

use std::{panic::AssertUnwindSafe, rc::Rc, sync::Arc, time::Duration};

use bytes::Bytes;
use futures::{FutureExt as _, future::LocalBoxFuture, stream};
use http_body_util::{BodyExt as _, StreamBody};
use hyper::{Method, body::Body as _};
use tokio::time::{Instant, timeout};
use tripod_kube_api::status::Status;

use super::{
    ApiRequest, ApiResponse, ApiServer, Body, RequestContext, Route, UpgradeHandler,
    audit::Auditor,
    body,
    flow_control::{Charge, Connection, Flow, Rejection, flow_name},
    negotiation::Accepts,
    response::{self, Content},
    seat::{MovableSeat, too_many_requests},
    target::{Query, Target},
};
use crate::{
    admission::{RequestSeat, Warnings},
    authn::User,
    authz::{is_public_path, node::node_name},
    metrics::{Family, Gauge},
    registry::custom::has_conversion_webhook,
    resources::{leases, nodes},
};

/// Maximum length of a label or field selector. Both are evaluated for every object.
const SELECTOR_BYTES_MAX: usize = 16 << 10;
/// Maximum number of requirements in a selector.
const SELECTOR_TERMS_MAX: usize = 100;
/// Maximum number of watches and streams of a flow, plus an allowance per node for DaemonSets.
const LONG_RUNNING_MAX: usize = 1000;
const LONG_RUNNING_PER_NODE: usize = 10;
/// Buffers of a log stream, which flows in one direction.
const LOG_BUFFER_BYTES: usize = 256 << 10;
/// Buffers of an exec or attach session, or of a request that is forwarded to another server.
const SESSION_BUFFER_BYTES: usize = 1 << 20;
/// Buffers and stream tables of a port-forward session, without those of its connections.
const PORT_FORWARD_BUFFER_BYTES: usize = 2 << 20;
/// Size from which a response counts against its flow until it is sent.
const LARGE_RESPONSE_BYTES: u64 = 64 << 10;

const REQUESTS: Family<9> = Family::new(
    "apiserver_request_total",
    "Number of API requests.",
    [
        "code",
        "component",
        "dry_run",
        "group",
        "resource",
        "scope",
        "subresource",
        "verb",
        "version",
    ],
);
const DURATION: Family<8> = Family::new(
    "apiserver_request_duration_seconds",
    "Time until the response starts.",
    ["component", "dry_run", "group", "resource", "scope", "subresource", "verb", "version"],
);
const IN_FLIGHT: Family<1> = Family::new(
    "apiserver_current_inflight_requests",
    "Number of requests that are executing.",
    ["request_kind"],
);
const LONG_RUNNING: Family<7> = Family::new(
    "apiserver_longrunning_requests",
    "Number of open watches and streams.",
    ["component", "group", "resource", "scope", "subresource", "verb", "version"],
);

/// What the filters know about a request before it is routed.
struct RequestInfo {
    route: Route,
    /// The verb as metrics name it.
    verb: &'static str,
    is_dry_run: bool,
}

impl RequestInfo {
    fn new(route: Route, ctx: &RequestContext) -> Self {
        let (is_stream, action) = match &route {
            Route::Resource(target) | Route::Metrics(target) => {
                ctx.auditor.record_target(target, &ctx.method, &ctx.query);
                (target.is_stream(), target.verb(&ctx.method, &ctx.query))
            }
            _ if ctx.query.is_true("watch") && ctx.method == Method::GET => (false, "watch"),
            _ => (false, ""),
        };
        let verb = match ctx.method {
            _ if is_stream => "CONNECT",
            _ if action == "watch" => "WATCH",
            _ if action == "list" => "LIST",
            Method::GET | Method::HEAD => "GET",
            Method::PATCH if ctx.content_type().starts_with("application/apply-patch") => "APPLY",
            Method::PATCH => "PATCH",
            Method::POST => "POST",
            Method::PUT => "PUT",
            Method::DELETE => "DELETE",
            _ => "other",
        };
        Self { route, verb, is_dry_run: ctx.query.dry_run() == Ok(true) }
    }

    fn is_read(&self) -> bool {
        ["GET", "LIST", "WATCH"].contains(&self.verb)
    }

    fn is_bulk_read(&self) -> bool {
        ["LIST", "WATCH"].contains(&self.verb)
    }

    /// Returns the target, if the path names a resource that this server handles itself.
    fn target(&self) -> Option<&Target> {
        if let Route::Resource(target) = &self.route { Some(target) } else { None }
    }

    /// Returns the memory that relaying the request to a node or another server can take.
    fn buffer_bytes(&self) -> usize {
        match &self.route {
            Route::Remote(_) => SESSION_BUFFER_BYTES,
            Route::Resource(target) if self.verb == "CONNECT" => match &*target.subresource {
                "log" => LOG_BUFFER_BYTES,
                "portforward" => PORT_FORWARD_BUFFER_BYTES,
                _ => SESSION_BUFFER_BYTES,
            },
            _ => 0,
        }
    }

    /// Returns the labels `group`, `resource`, `scope`, `subresource` and `version`.
    fn labels(&self) -> [&str; 5] {
        let Some(target) = self.target() else { return [""; 5] };
        let scope = match (target.name.is_empty(), target.namespace.is_empty()) {
            (true, true) if self.verb != "POST" => "cluster",
            (true, false) if self.verb != "POST" => "namespace",
            _ => "resource",
        };
        let resource = &target.resource;
        [&resource.group, &resource.plural, scope, &target.subresource, &resource.version]
    }
}

/// Counts in a gauge until it is dropped.
pub(super) struct Counted(Gauge);

impl Counted {
    fn new(gauge: Gauge) -> Self {
        gauge.add(1);
        Self(gauge)
    }
}

impl Drop for Counted {
    fn drop(&mut self) {
        self.0.add(-1);
    }
}

/// Accounts for a watch or a stream for as long as it is open.
pub(super) type StreamGuard = Arc<(Counted, Option<[Charge; 2]>)>;

fn charged(flow: Option<&Flow>, bytes: Bytes) -> Bytes {
    let Some(flow) = flow else { return bytes };
    flow.charge_response(bytes.len()).with(bytes)
}

/// Runs `work` within the limits of `flow`, and turns a panic into an error.
async fn contain<F: Future>(
    flow: Option<&Flow>,
    is_bulk_read: bool,
    work: F,
) -> Result<F::Output, Status> {
    let work = AssertUnwindSafe(work).catch_unwind();
    let outcome = match flow {
        Some(flow) => flow.pace(is_bulk_read, work).await,
        None => work.await,
    };
    outcome.map_err(|_| Status::internal("the request handler panicked; see the member's log"))
}

impl ApiServer {
    /// Registers a new client connection.
    #[must_use]
    pub fn connect(&self) -> Arc<Connection> {
        Arc::new(Connection::new(Arc::clone(&self.shared.flow_control)))
    }

    /// Handles one request.
    pub fn serve(self: Rc<Self>, api_request: ApiRequest) -> LocalBoxFuture<'static, ApiResponse> {
        // As an `async fn`, all handlers would be compiled in the caller's crate.
        Box::pin(self.respond(api_request))
    }

    async fn respond(self: Rc<Self>, api_request: ApiRequest) -> ApiResponse {
        let started = Instant::now();
        let (mut head, body) = api_request.request.into_parts();
        let connection = head.extensions.remove::<Arc<Connection>>();
        let open = connection.as_deref().map(|it| it.open_request(!body.is_end_stream()));
        let certificate = api_request.certificate.as_ref();
        let (path, client) = (head.uri.path(), &self.registry.outbound);
        let user = match self.wait_for_first_list(path).await {
            Ok(()) => {
                let authenticator = &self.shared.authenticator;
                authenticator.authenticate(path, &mut head.headers, certificate, client).await
            }
            Err(status) => Err(status),
        };
        let query = Query::parse(head.uri.query().unwrap_or_default());
        let ctx = RequestContext {
            accepts: Accepts::parse(&head.headers, &query),
            query,
            method: head.method,
            headers: head.headers,
            user: User::default(),
            flow: None,
            body: Some(body),
            upgrade: api_request.upgrade,
            warnings: Warnings::default(),
            seat: None,
            auditor: Auditor(head.extensions.remove()),
        };
        ctx.auditor.record(|request| request.user = user.as_ref().ok().cloned());
        let mut info = RequestInfo::new(self.resolve(path), &ctx);
        let outcome = match user {
            Ok(user) => self.admit_and_run(path, &mut info, user, connection, ctx).await,
            Err(status) => Err(status),
        };
        let mut response = outcome.unwrap_or_else(|status| response::error(&status));
        if let Some(open) = open {
            let body = response.response.body_mut();
            *body = open.respond(std::mem::take(body));
        }
        let (metrics, code) = (&self.registry.metrics, response.response.status());
        let (verb, dry_run) = (info.verb, if info.is_dry_run { "All" } else { "" });
        let [group, resource, scope, part, version] = info.labels();
        let labels = ["apiserver", dry_run, group, resource, scope, part, verb, version];
        metrics.histogram(&DURATION, labels).observe(started.elapsed());
        let labels =
            [code.as_str(), "apiserver", dry_run, group, resource, scope, part, verb, version];
        metrics.counter(&REQUESTS, labels).inc();
        response
    }

    fn flow_of(&self, path: &str, info: &RequestInfo, user: &User) -> Option<Arc<Flow>> {
        // An agent opens streams only on behalf of other flows.
        if matches!(info.route, Route::Agent) && node_name(user).is_some() {
            return None;
        }
        let is_heartbeat = info.target().is_some_and(|target| {
            (target.resource.is(leases()) || target.resource.is(nodes())) && !info.is_bulk_read()
        });
        let name = flow_name(user, is_heartbeat)?;
        // Health checks must not queue behind the client's other requests.
        let name = if is_public_path(path) { format!("health {name}") } else { name };
        Some(self.shared.flow_control.flow(name))
    }

    /// Returns the lane of a request. It is empty unless the request depends on another server.
    /// Admission moves it to another lane once it knows which webhooks to call.
    fn lane(info: &RequestInfo) -> String {
        match &info.route {
            Route::Remote(api) => api.group.clone(),
            Route::Resource(target) if info.verb == "CONNECT" => target.subresource.clone(),
            Route::Resource(target) if has_conversion_webhook(&target.resource) => {
                target.resource.qualified_name()
            }
            _ => String::new(),
        }
    }

    async fn seat(
        &self,
        flow: Option<&Arc<Flow>>,
        lane: String,
    ) -> Result<Option<Arc<dyn RequestSeat>>, Status> {
        let Some(flow) = flow else { return Ok(None) };
        let seat = MovableSeat::shared(Arc::clone(flow), Arc::clone(&self.registry.metrics));
        seat.move_to(lane).await?;
        Ok(Some(seat))
    }

    async fn admit_and_run(
        &self,
        path: &str,
        info: &mut RequestInfo,
        user: User,
        connection: Option<Arc<Connection>>,
        mut ctx: RequestContext,
    ) -> Result<ApiResponse, Status> {
        ctx.user = if ctx.headers.keys().any(|name| name.as_str().starts_with("impersonate-")) {
            let own = flow_name(&user, false).map(|name| self.shared.flow_control.flow(name));
            let impersonate = async { self.impersonate(user, &ctx.headers) };
            let other = contain(own.as_deref(), false, impersonate).await??;
            ctx.auditor.record(|request| request.impersonated_user = Some(other.clone()));
            other
        } else {
            user
        };
        let flow = self.flow_of(path, info, &ctx.user);
        if let Some(connection) = connection {
            let own = || Some(self.shared.flow_control.flow(flow_name(&ctx.user, false)?));
            connection.join(flow.clone().or_else(own).as_ref());
        }
        let mut limit = self.shared.flow_control.request_timeout;
        let timed_out =
            |_| Status::timeout("Timeout: request did not complete within the allotted timeout");
        if may_be_new_resource(path, &info.route) {
            let _seat = self.seat(flow.as_ref(), String::new()).await?;
            timeout(limit, Box::pin(self.sync_cache())).await.map_err(timed_out)??;
            *info = RequestInfo::new(self.resolve(path), &ctx);
        }
        let seat = self.seat(flow.as_ref(), Self::lane(info)).await?;
        if let Some(Err(reason)) = flow.as_ref().map(|it| it.check_memory(info.verb == "DELETE")) {
            return Err(too_many_requests(&self.registry.metrics, reason));
        }
        ctx.seat = seat.as_ref().map(Arc::downgrade);
        ctx.flow.clone_from(&flow);
        let guard = self.open_stream(info, &mut ctx)?;
        let kind = if info.is_read() { "readOnly" } else { "mutating" };
        let _in_flight = Counted::new(self.registry.metrics.gauge(&IN_FLIGHT, [kind]));
        if info.target().is_some_and(|target| target.subresource == "proxy") {
            limit = Duration::MAX;
        }
        // Boxed, because the handlers' futures are large and would be copied by each wrapper.
        let run = Box::pin(self.run(path, info, guard, ctx));
        let run = contain(flow.as_deref(), info.is_bulk_read(), run);
        timeout(limit, run).await.map_err(timed_out)??
    }

    /// Counts a watch or a stream against its flow. Returns `None` for other requests.
    fn open_stream(
        &self,
        info: &RequestInfo,
        ctx: &mut RequestContext,
    ) -> Result<Option<StreamGuard>, Status> {
        let buffer_bytes = info.buffer_bytes();
        if buffer_bytes == 0 && info.verb != "WATCH" && ctx.upgrade.is_none() {
            return Ok(None);
        }
        let count_max =
            LONG_RUNNING_MAX + LONG_RUNNING_PER_NODE * self.registry.cache.count(nodes());
        let charge = ctx.flow.as_deref().map(|flow| -> Result<_, Rejection> {
            Ok([flow.open_long_running(count_max)?, flow.reserve_buffers(buffer_bytes)?])
        });
        let metrics = &self.registry.metrics;
        let charge = charge.transpose().map_err(|reason| too_many_requests(metrics, reason))?;
        let [group, resource, scope, part, version] = info.labels();
        let labels = ["apiserver", group, resource, scope, part, info.verb, version];
        let guard =
            Arc::new((Counted::new(self.registry.metrics.gauge(&LONG_RUNNING, labels)), charge));
        if let Some(upgrade) = ctx.upgrade.take() {
            let (guard, flow) = (Arc::clone(&guard), ctx.flow.clone());
            ctx.upgrade = Some(Box::new(move |handler: UpgradeHandler| {
                upgrade(Box::new(move |io| {
                    Box::pin(async move {
                        // After a panic there is no response left to send, so the session just ends.
                        let session = contain(None, false, handler(io));
                        let _ = match &flow {
                            Some(flow) => flow.pace_session(session).await,
                            None => session.await,
                        };
                        drop(guard);
                    })
                }));
            }));
        }
        Ok(Some(guard))
    }

    async fn run(
        &self,
        path: &str,
        info: &RequestInfo,
        guard: Option<StreamGuard>,
        ctx: RequestContext,
    ) -> Result<ApiResponse, Status> {
        let (accepts, warnings) = (ctx.accepts, ctx.warnings.clone());
        let (flow, auditor) = (ctx.flow.clone(), ctx.auditor.clone());
        let outcome = self.route(path, &info.route, ctx).await;
        auditor.record(|request| request.annotations.extend(warnings.take_annotations()));
        let is_forwarded =
            outcome.as_ref().is_ok_and(|reply| matches!(reply.content, Content::Forwarded(_)));
        let mut response = match outcome {
            Ok(reply) => reply.into_response(&accepts),
            Err(status) => response::error(&status),
        };
        response::add_warnings(response.response.headers_mut(), &warnings.take());
        let body = response.response.body_mut();
        if is_forwarded || response.is_long_running {
            // A relayed body has buffers until it ends, even if its length is known.
            if !body.is_end_stream() {
                let may_pause = info.is_bulk_read() || info.buffer_bytes() > 0;
                *body = contain_stream(std::mem::take(body), flow, may_pause, guard);
            }
        } else if body.size_hint().exact() >= Some(LARGE_RESPONSE_BYTES) {
            let bytes = std::mem::take(body).collect().await.map_err(Status::internal)?.to_bytes();
            let mut bytes = charged(flow.as_deref(), bytes);
            if let Some(flow) = flow.filter(|_| !info.is_bulk_read()) {
                bytes = flow.charge_unpaced(bytes.len()).with(bytes);
            }
            *body = response::full_body(bytes);
        }
        Ok(response)
    }
}

/// Returns whether `path` may name a custom resource that the client has seen established on another
/// member.
fn may_be_new_resource(path: &str, route: &Route) -> bool {
    let group = path.strip_prefix("/apis/").and_then(|rest| rest.split('/').next());
    matches!(route, Route::Invalid(status) if status.is_not_found())
        && group.is_some_and(|group| group.contains('.'))
}

/// Applies the size limits to an authorized request, and reads its body unless that is relayed.
pub(super) async fn admit_size(target: &Target, ctx: &mut RequestContext) -> Result<(), Status> {
    if target.is_stream() {
        return Ok(());
    }
    check_selectors(&ctx.query)?;
    // Without a body, no handler can decode one outside of these limits.
    let body = ctx.body.take().filter(|_| ![Method::GET, Method::HEAD].contains(&ctx.method));
    let Some(body) = body else { return Ok(()) };
    ctx.body = Some(response::full_body(body::read(body).await?));
    Ok(())
}

/// Applies the limits of `flow` to a streaming response, and keeps `guard` until it ends.
pub(super) fn contain_stream(
    body: Body,
    flow: Option<Arc<Flow>>,
    may_pause: bool,
    guard: Option<StreamGuard>,
) -> Body {
    let frames = stream::unfold((body, flow, guard), move |(mut body, flow, guard)| async move {
        let frame = contain(flow.as_deref(), may_pause, body.frame()).await.ok()??;
        let frame = frame.map(|frame| frame.map_data(|bytes| charged(flow.as_deref(), bytes)));
        Some((frame, (body, flow, guard)))
    });
    StreamBody::new(futures::StreamExt::fuse(frames)).boxed_unsync()
}

pub(super) fn check_selectors(query: &Query) -> Result<(), Status> {
    for parameter in ["labelSelector", "fieldSelector"] {
        let selector = query.get(parameter);
        // Commas within parentheses separate the values of one requirement.
        let outside = selector.split(')').map(|part| part.split('(').next().unwrap_or(part));
        let commas: usize = outside.map(|part| part.matches(',').count()).sum();
        if selector.len() > SELECTOR_BYTES_MAX || commas >= SELECTOR_TERMS_MAX {
            return Err(Status::bad_request(format!(
                "{parameter} may have at most {SELECTOR_TERMS_MAX} requirements and \
                 {SELECTOR_BYTES_MAX} bytes"
            )));
        }
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn limits_requirements_but_not_values_of_a_selector() {
        let check =
            |selector: String| check_selectors(&Query::parse(&format!("labelSelector={selector}")));
        assert!(check(format!("a in ({}z),b", "v,".repeat(1000))).is_ok());
        assert!(check(format!("a in (v),{}b", "!a,".repeat(SELECTOR_TERMS_MAX))).is_err());
        assert!(check("a".repeat(SELECTOR_BYTES_MAX + 1)).is_err());
    }

    #[tokio::test]
    async fn panic_becomes_an_internal_error() {
        let outcome = contain(None, false, async { Vec::<u8>::new().remove(0) }).await;
        assert_eq!(outcome.unwrap_err().code, 500);
    }
}
