//! `/kv/KEY`: the v3 key space as plain bytes, for `curl` and browsers.
//!
//! ```text
//! GET     the value; ?rev=N ?serializable          HEAD: headers only
//! GET     ?prefix: list keys, one per line or as JSON; ?limit=N ?keys_only
//! GET     ?watch: server-sent events; ?prefix ?rev=N, or Last-Event-ID to resume
//! PUT     the body becomes the value; ?lease=ID
//! DELETE  the key; ?prefix: all keys with that prefix
//! If-Match: "N" and If-None-Match: * make PUT and DELETE conditional on mod_revision
//! Tripod-Durability: site or quorum overrides the default durability of PUT and DELETE
//! ```
//!
//! Invariants:
//! - the key is the percent-decoded path after `/kv/`, without normalization;
//! - every call goes through [`Services`](tripod_net::transport::service::Services), so
//!   authorization and limits match gRPC;
//! - errors are plain text.

mod get;
mod kv_json;
mod params;
#[cfg(test)]
mod tests;
mod watch;
mod write;

use bytes::Bytes;
use hyper::{
    HeaderMap, Method, Request, Response, StatusCode,
    header::{self, HeaderName, HeaderValue},
};
use prost::Message;
use tripod_net::transport::service::{CallContext, Cause, Code, HttpBody, Status};

use self::params::Params;
use crate::{
    etcd::{
        error::http_status,
        gateway::{
            Gateway,
            rpc::{malformed, with_deadline},
        },
        http::{context, form, response},
    },
    service::prefix_end,
};

/// A request without its body.
struct Call {
    key: Bytes,
    params: Params,
    headers: HeaderMap,
    context: CallContext,
}

/// An HTTP status and a plain-text error message.
#[derive(Debug)]
struct KvError(StatusCode, String);

impl KvError {
    fn bad_request(text: impl Into<String>) -> Self {
        Self(StatusCode::BAD_REQUEST, text.into())
    }
}

impl From<Status> for KvError {
    fn from(status: Status) -> Self {
        let http = match status.cause {
            Some(Cause::RequestTooLarge) => StatusCode::PAYLOAD_TOO_LARGE,
            // Of the calls that `/kv` makes, only a refused site-durable write has this code.
            _ if status.code == Code::FailedPrecondition => StatusCode::SERVICE_UNAVAILABLE,
            _ => http_status(status.code),
        };
        Self(http, status.message)
    }
}

impl From<KvError> for Response<HttpBody> {
    fn from(error: KvError) -> Self {
        response::text(error.0, &error.1)
    }
}

type KvResult = Result<Response<HttpBody>, KvError>;

impl Gateway {
    /// Serves a request under `/kv/`.
    pub(super) async fn kv(
        &self,
        request: Request<HttpBody>,
        connection: CallContext,
    ) -> Response<HttpBody> {
        self.kv_dispatch(request, connection).await.unwrap_or_else(Response::from)
    }

    async fn kv_dispatch(&self, request: Request<HttpBody>, connection: CallContext) -> KvResult {
        let (parts, body) = request.into_parts();
        let allowed = [Method::GET, Method::HEAD, Method::PUT, Method::DELETE];
        if !allowed.contains(&parts.method) {
            let text = "use GET, HEAD, PUT or DELETE";
            let mut response = response::text(StatusCode::METHOD_NOT_ALLOWED, text);
            let allow = HeaderValue::from_static("GET,HEAD,PUT,DELETE");
            response.headers_mut().insert(header::ALLOW, allow);
            return Ok(response);
        }
        let raw = parts.uri.path().strip_prefix("/kv/").unwrap_or_default();
        let key = form::unescape(raw.as_bytes(), false).map_err(KvError::bad_request)?;
        let params = Params::parse(&parts.method, parts.uri.query().unwrap_or_default())
            .map_err(KvError::bad_request)?;
        if key.is_empty() && !params.prefix {
            return Err(KvError::bad_request(
                "missing key: use /kv/KEY, or /kv/?prefix to list all keys",
            ));
        }
        let context = context::from_headers(&parts.headers, connection)?;
        let call = Call { key: key.into(), params, headers: parts.headers, context };
        match parts.method {
            Method::PUT => self.kv_put(&call, body).await,
            Method::DELETE => self.kv_delete(&call, body).await,
            _ if call.params.watch => self.kv_watch(&call).await,
            _ if call.params.prefix => self.kv_list(&call).await,
            _ => self.kv_get(&call).await,
        }
    }

    /// Makes a unary gRPC call.
    async fn kv_call<M: Message + Default>(
        &self,
        path: &str,
        request: &impl Message,
        context: &CallContext,
    ) -> Result<M, Status> {
        let request = Bytes::from(request.encode_to_vec());
        self.check_size(&request)?;
        if self.services.method(path).is_none() {
            return Err(Status::new(Code::Unimplemented, "the KV service is not available"));
        }
        let call = self.services.unary(path, request, context.clone());
        let response = with_deadline(context.timeout, call).await?;
        M::decode(response).map_err(malformed)
    }
}

impl Call {
    /// Returns the request's `key` and `range_end`.
    fn range(&self) -> (Bytes, Bytes) {
        if !self.params.prefix {
            (self.key.clone(), Bytes::new())
        } else if self.key.is_empty() {
            (Bytes::from_static(b"\0"), Bytes::from_static(b"\0"))
        } else {
            (self.key.clone(), prefix_end(&self.key))
        }
    }

    fn wants_json(&self) -> bool {
        let accept = self.headers.get(header::ACCEPT).map(|accept| accept.as_bytes());
        accept.is_some_and(|accept| {
            accept.split(|&byte| byte == b',').any(|part| {
                let kind = part.split(|&byte| byte == b';').next().unwrap_or_default();
                kind.trim_ascii().eq_ignore_ascii_case(b"application/json")
            })
        })
    }
}

/// Sets a numeric header.
fn set_header(response: &mut Response<HttpBody>, name: &'static str, value: i64) {
    response.headers_mut().insert(HeaderName::from_static(name), HeaderValue::from(value));
}

fn set_etag(response: &mut Response<HttpBody>, mod_revision: i64) {
    if let Ok(value) = HeaderValue::from_str(&format!("\"{mod_revision}\"")) {
        response.headers_mut().insert(header::ETAG, value);
    }
}
