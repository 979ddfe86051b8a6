//! Unary gateway calls, and the checks shared by all calls.

use std::{borrow::BorrowMut, future::Future, time::Duration};

use bytes::Bytes;
use hyper::{Method, Request, Response, StatusCode};
use tripod_net::transport::service::{CallContext, Code, HttpBody, Status, Websocket};

use super::{Gateway, ResponseFuture, ready_response, requests::Requests, routes::Route};
use crate::etcd::{
    http::{
        body::{self, BodyError},
        context,
        response::{self, invalid},
    },
    json::{JsonError, Schema},
};

/// JSON size from which the underlying response may hold a memory permit.
const LARGE_RESPONSE_BYTES: usize = 2 << 20;
/// Error for a client certificate with a common name while authentication is enabled. Source: etcd
/// 3.5.
const COMMON_NAME_ERROR: &str = "CommonName of client sending a request against gateway will \
                                   be ignored and not used as expected";

impl Gateway {
    /// Handles an HTTP request routed to an RPC.
    pub(super) fn call(
        &self,
        route: &'static Route,
        request: Request<HttpBody>,
        connection: CallContext,
    ) -> ResponseFuture {
        if request.method() != Method::POST {
            let rejection = response::text(StatusCode::METHOD_NOT_ALLOWED, "Method Not Allowed");
            return ready_response(rejection);
        }
        if let Some(rejection) = self.reject_common_name(&connection) {
            return ready_response(rejection);
        }
        let (head, body) = request.into_parts();
        let context = match context::from_headers(&head.headers, connection) {
            Ok(context) => context,
            Err(status) => return ready_response(response::failure(&status)),
        };
        let gateway = self.clone();
        if route.method.client_streaming || route.method.server_streaming {
            return Box::pin(async move { gateway.stream(route, body, context).await });
        }
        Box::pin(async move {
            match gateway.unary(route, body, context).await {
                Ok(json) => response::result(json),
                Err(status) => response::failure(&status),
            }
        })
    }

    /// Rejects a certificate with a common name, because the gateway does not authenticate by
    /// certificate.
    pub(super) fn reject_common_name(&self, context: &CallContext) -> Option<Response<HttpBody>> {
        let has_common_name = context.common_name().is_some_and(|name| !name.is_empty());
        (has_common_name && self.health.auth_enabled())
            .then(|| response::text(StatusCode::BAD_REQUEST, COMMON_NAME_ERROR))
    }

    async fn unary(
        &self,
        route: &Route,
        mut body: HttpBody,
        context: CallContext,
    ) -> Result<Bytes, Status> {
        let request = self.single_request(route, &mut body, &context).await?;
        // Release the body early.
        drop(body);
        if self.services.method(route.method_path).is_none() {
            return Err(unknown_method(route));
        }
        let timeout = context.timeout;
        let call = self.services.unary(route.method_path, request, context);
        let response = with_deadline(timeout, call).await?;
        let mut json = Vec::new();
        Schema::etcd().encode(route.method.output, &response, &mut json).map_err(malformed)?;
        if json.len() < LARGE_RESPONSE_BYTES {
            return Ok(json.into());
        }
        // Keep the protobuf bytes, and with them their memory permit, until the JSON is sent.
        Ok(tripod_common::guarded::bytes(json.into(), response))
    }

    /// Reads the request of a call without client streaming and transcodes it to protobuf.
    pub(super) async fn single_request(
        &self,
        route: &Route,
        body: &mut HttpBody,
        context: &CallContext,
    ) -> Result<Bytes, Status> {
        let read = async {
            if context.websocket == Websocket::Open {
                return self.first_document(body).await;
            }
            match body::collect(body, self.config.json_bytes_max()).await {
                Ok(text) => Ok(text),
                Err(BodyError::TooLarge(length)) => {
                    body::discard(body).await;
                    Err(self.too_large(length))
                }
                Err(BodyError::Io(error)) => Err(invalid(error.to_string())),
            }
        };
        let text = with_deadline(self.body_timeout(context), read).await?;
        let decoded = Schema::etcd().decode(route.method.input, &text);
        let request = decoded.map_err(|error| invalid(error.to_string()))?.wire;
        self.check_size(&request)?;
        Ok(request.into())
    }

    /// Reads the first JSON document of an open-ended body.
    async fn first_document(&self, body: &mut HttpBody) -> Result<Bytes, Status> {
        let mut requests = self.requests(body);
        requests.timeout = Some(self.config.body_timeout);
        match requests.next().await {
            Ok(Some(document)) => Ok(document),
            Ok(None) => Err(invalid(JsonError::UnexpectedEnd.to_string())),
            Err(error) => Err(self.exceeded(&error).unwrap_or_else(|| invalid(error.to_string()))),
        }
    }

    /// Returns a reader of the JSON documents in `body` that enforces the request size limit.
    pub(super) fn requests<B: BorrowMut<HttpBody>>(&self, body: B) -> Requests<B> {
        Requests::new(body, self.config.json_bytes_max(), self.streamed_bytes.clone())
    }

    /// Returns the status for a document that exceeds a limit, or `None` for a malformed one.
    pub(super) fn exceeded(&self, error: &JsonError) -> Option<Status> {
        match error {
            JsonError::TooLarge { limit } => Some(self.too_large(*limit)),
            JsonError::Overloaded => Some(Status::new(Code::ResourceExhausted, error.to_string())),
            _ => None,
        }
    }

    /// Returns the timeout for reading the first request. A WebSocket has none until the client
    /// starts sending a document.
    pub(super) fn body_timeout(&self, context: &CallContext) -> Option<Duration> {
        (context.websocket != Websocket::Open).then_some(self.config.body_timeout)
    }

    /// Enforces gRPC's maximum message size.
    pub(in crate::etcd) fn check_size(&self, request: &[u8]) -> Result<(), Status> {
        if request.len() > self.config.wire_bytes_max() {
            return Err(self.too_large(request.len()));
        }
        Ok(())
    }

    pub(super) fn too_large(&self, length: usize) -> Status {
        let limit = self.config.wire_bytes_max();
        let text = format!("grpc: received message larger than max ({length} vs. {limit})");
        Status::new(Code::ResourceExhausted, text)
    }
}

/// Fails `call` with `DeadlineExceeded` after `timeout`.
pub(in crate::etcd) async fn with_deadline<T>(
    timeout: Option<Duration>,
    call: impl Future<Output = Result<T, Status>>,
) -> Result<T, Status> {
    match timeout {
        None => call.await,
        Some(timeout) => match tokio::time::timeout(timeout, call).await {
            Ok(result) => result,
            Err(_) => Err(Status::new(Code::DeadlineExceeded, "context deadline exceeded")),
        },
    }
}

/// Returns the status for an unimplemented RPC.
pub(super) fn unknown_method(route: &Route) -> Status {
    let path = route.method_path.trim_start_matches('/');
    let (service, method) = path.split_once('/').unwrap_or((path, ""));
    let text = format!("unknown method {method} for service {service}");
    Status::new(Code::Unimplemented, text)
}

/// Returns the status for a service response that cannot be decoded.
pub(in crate::etcd) fn malformed(error: impl std::fmt::Display) -> Status {
    Status::new(Code::Internal, error.to_string())
}
