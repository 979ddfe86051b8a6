//! Serves the [recovery API](crate::centers::protocol), beside a member or on standby.

use std::{io, rc::Rc, sync::Arc, time::Duration};

use bytes::Bytes;
use futures::{StreamExt as _, future::LocalBoxFuture, stream};
use http_body_util::{BodyExt as _, Full, Limited, StreamBody};
use hyper::{
    Method, Request, Response, StatusCode,
    body::Frame,
    header::{self, HeaderValue},
};
use serde::{Serialize, de::DeserializeOwned};
use tokio::sync::mpsc;
use tripod_common::role::{ClientRole, RoleDenied};
use tripod_net::{
    frontend::{FrontendHandle, Handlers},
    transport::service::{CallContext, HttpBody, HttpHandler, NoServices},
};
use tripod_raft::MemberError;

use super::{Recovery, actions, divergence};
use crate::{
    centers::{
        protocol::{
            ACTION_PATH, Action, CLUSTER_PATH, DIVERGENCE_PATH, DivergenceRequest, MEMBER_PATH,
            PATH_PREFIX,
        },
        rules::promotion::Conflict,
    },
    etcd::{
        gateway::{BrowserAccess, UI_DATA_PATH, serve_ui},
        http::body::BODY_TIMEOUT,
    },
    server::{StartError, audit, clients, console::ConsoleData},
};

/// Maximum size of a request body.
const REQUEST_BYTES_MAX: usize = 256 << 10;
/// Lines of a divergence report that are buffered for the client.
const LINES_BUFFERED: usize = 64;
/// How long a divergence report waits for its client. It blocks promotion and failback meanwhile.
const STALL_TIMEOUT: Duration = Duration::from_secs(10);

/// An error response.
#[derive(Debug)]
pub(super) struct ApiError(StatusCode, pub(super) String);

impl ApiError {
    pub(super) fn invalid(message: impl ToString) -> Self {
        Self(StatusCode::BAD_REQUEST, message.to_string())
    }

    pub(super) fn conflict(message: impl ToString) -> Self {
        Self(StatusCode::CONFLICT, message.to_string())
    }

    /// A condition that may pass, so the client retries.
    pub(super) fn unavailable(message: impl ToString) -> Self {
        Self(StatusCode::SERVICE_UNAVAILABLE, message.to_string())
    }
}

impl From<Conflict> for ApiError {
    fn from(conflict: Conflict) -> Self {
        Self::conflict(conflict)
    }
}

impl From<MemberError> for ApiError {
    fn from(error: MemberError) -> Self {
        Self::unavailable(error)
    }
}

impl From<StartError> for ApiError {
    fn from(error: StartError) -> Self {
        Self(StatusCode::INTERNAL_SERVER_ERROR, describe(&error))
    }
}

/// Formats an error and its causes on one line.
pub(super) fn describe(error: &(dyn std::error::Error + 'static)) -> String {
    let causes = std::iter::successors(Some(error), |error| error.source());
    causes.map(ToString::to_string).collect::<Vec<_>>().join(": ")
}

/// Adds the recovery API to the HTTP handler of a serving member.
pub(in crate::server) fn with_recovery_api(
    recovery: &Arc<Recovery>,
    member: Rc<dyn HttpHandler>,
) -> Rc<dyn HttpHandler> {
    Rc::new(Handler { recovery: Arc::clone(recovery), member: Some(member) })
}

/// Serves only the recovery API and `/ui` on the client port.
pub(super) fn serve_standby(recovery: &Arc<Recovery>) -> Result<FrontendHandle, StartError> {
    let frontend = clients::bind_standby(&recovery.config, &recovery.certificates.inventory)?;
    let recovery = Arc::clone(recovery);
    Ok(frontend.run(Arc::new(move || Handlers {
        services: Rc::new(NoServices("this member is not serving")),
        http: audit::with_audit(
            &recovery.audit_log,
            BrowserAccess::from_config(&recovery.config)
                .guard(Rc::new(Handler { recovery: Arc::clone(&recovery), member: None })),
        ),
        connections: Arc::default(),
    }))?)
}

struct Handler {
    recovery: Arc<Recovery>,
    /// Handles all other paths while the member serves.
    member: Option<Rc<dyn HttpHandler>>,
}

impl HttpHandler for Handler {
    fn handle(
        &self,
        request: Request<HttpBody>,
        context: CallContext,
    ) -> LocalBoxFuture<'static, Response<HttpBody>> {
        if let Some(member) = &self.member
            && !request.uri().path().starts_with(PATH_PREFIX)
        {
            return member.handle(request, context);
        }
        let recovery = Arc::clone(&self.recovery);
        Box::pin(async move {
            route(recovery, request, context).await.unwrap_or_else(|ApiError(status, message)| {
                let mut response = respond("text/plain; charset=utf-8", full(message + "\n"));
                *response.status_mut() = status;
                response
            })
        })
    }
}

async fn route(
    recovery: Arc<Recovery>,
    request: Request<HttpBody>,
    context: CallContext,
) -> Result<Response<HttpBody>, ApiError> {
    let path = request.uri().path();
    if recovery.config.client_cert_roles && (path.starts_with(PATH_PREFIX) || path == UI_DATA_PATH)
    {
        let denied = |denied: RoleDenied| ApiError(StatusCode::FORBIDDEN, denied.to_string());
        ClientRole::Member.require(context.role()).map_err(denied)?;
    }
    match (request.method(), request.uri().path()) {
        (&Method::GET, MEMBER_PATH) => json(&recovery.report()),
        (&Method::GET, CLUSTER_PATH) => json(&recovery.cluster_report()),
        (&Method::POST, ACTION_PATH) => {
            let parameters = request.extensions().get::<audit::Parameters>().cloned();
            // A member can do as much through the peer port.
            let is_member =
                recovery.tiebreaker.is_some() && context.role() == Some(ClientRole::Member);
            let may_send = |action: &Action| action.is_part_of_takeover();
            let action = match is_member {
                true => Some(read_json(request).await?).filter(may_send).ok_or_else(denied)?,
                false => read_operator_request(&recovery, request, &context).await?,
            };
            parameters.unwrap_or_default().set(encode(&action)?.trim_end().to_owned());
            json(&actions::perform(&recovery, action).await?)
        }
        (&Method::POST, DIVERGENCE_PATH) => {
            let request = read_operator_request(&recovery, request, &context).await?;
            stream_divergence(recovery, request).await
        }
        (method, "/ui") if recovery.config.enable_ui => Ok(serve_ui(method)),
        (&Method::GET, UI_DATA_PATH) if recovery.config.enable_ui => {
            json(&ConsoleData::public(Some(&recovery), false))
        }
        (_, path) if path.starts_with(PATH_PREFIX) => {
            Err(ApiError(StatusCode::NOT_FOUND, "unknown method or path".to_owned()))
        }
        _ => Err(ApiError::unavailable(format!(
            "this member is {} and does not serve clients; see 'tripod center status'",
            recovery.report().phase.name()
        ))),
    }
}

/// Authorizes a request and parses its body. A deployment without TLS has no identities, and an
/// open peer port.
async fn read_operator_request<T: DeserializeOwned>(
    recovery: &Recovery,
    request: Request<HttpBody>,
    context: &CallContext,
) -> Result<T, ApiError> {
    let has_tls = context.is_tls || recovery.config.client_transport_security.has_certificate();
    let is_operator = !has_tls || context.role() == Some(ClientRole::Operator);
    if !is_operator {
        return Err(denied());
    }
    read_json(request).await
}

fn denied() -> ApiError {
    let message = "permission denied: this request requires the operator certificate";
    ApiError(StatusCode::FORBIDDEN, message.to_owned())
}

/// Browsers always send `Origin` with a POST, and no page has a reason to send one.
async fn read_json<T: DeserializeOwned>(request: Request<HttpBody>) -> Result<T, ApiError> {
    if request.headers().contains_key(header::ORIGIN) {
        return Err(denied());
    }
    let body = Limited::new(request.into_body(), REQUEST_BYTES_MAX).collect();
    let body = tokio::time::timeout(BODY_TIMEOUT, body).await.map_err(ApiError::invalid)?;
    serde_json::from_slice(&body.map_err(ApiError::invalid)?.to_bytes()).map_err(ApiError::invalid)
}

/// Responds once the first line is ready, so that early errors get a status. A later error aborts
/// the body before its summary line.
async fn stream_divergence(
    recovery: Arc<Recovery>,
    request: DivergenceRequest,
) -> Result<Response<HttpBody>, ApiError> {
    let (sender, mut lines) = mpsc::channel(LINES_BUFFERED);
    let runtime = tokio::runtime::Handle::current();
    tokio::task::spawn_blocking(move || {
        let send = |line| runtime.block_on(sender.send_timeout(line, STALL_TIMEOUT)).is_ok();
        let mut emit = |line| send(encode(&line));
        if let Err(error) = divergence::report(&recovery, &request, &mut emit) {
            send(Err(error));
        }
    });
    let first = lines.recv().await.ok_or(StartError::Stopped)??;
    let rest = stream::poll_fn(move |context| lines.poll_recv(context));
    let frames = stream::iter([Ok(first)]).chain(rest).map(|line| match line {
        Ok(line) => Ok(Frame::data(Bytes::from(line))),
        Err(ApiError(_, message)) => Err(io::Error::other(message)),
    });
    Ok(respond("application/jsonl", StreamBody::new(frames).boxed_unsync()))
}

fn encode(value: &impl Serialize) -> Result<String, ApiError> {
    Ok(serde_json::to_string(value).map_err(ApiError::invalid)? + "\n")
}

fn json(value: &impl Serialize) -> Result<Response<HttpBody>, ApiError> {
    Ok(respond("application/json", full(encode(value)?)))
}

fn full(text: String) -> HttpBody {
    Full::from(text).map_err(|never| match never {}).boxed_unsync()
}

fn respond(content_type: &'static str, body: HttpBody) -> Response<HttpBody> {
    let mut response = Response::new(body);
    let headers = response.headers_mut();
    headers.insert(header::CONTENT_TYPE, HeaderValue::from_static(content_type));
    headers.insert(header::CACHE_CONTROL, HeaderValue::from_static("no-store"));
    response
}
