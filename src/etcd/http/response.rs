//! HTTP response constructors and common headers.

use std::{convert::Infallible, io, time::Duration};

use bytes::Bytes;
use http_body_util::{BodyExt as _, Full};
use hyper::{
    Method, Response, StatusCode,
    body::Body as _,
    header::{self, HeaderMap, HeaderName, HeaderValue},
};
use tripod_net::transport::service::{Code, HttpBody, LongRunning, Status, Unsent};

use crate::etcd::error::{http_status, json_body};

const METADATA_CONTENT_TYPE: HeaderName = HeaderName::from_static("grpc-metadata-content-type");
const JSON: HeaderValue = HeaderValue::from_static("application/json");
const PLAIN: HeaderValue = HeaderValue::from_static("text/plain; charset=utf-8");

/// Maximum number of headers in a response, used to preallocate the map.
const HEADERS_MAX: usize = 8;
/// Size up to which the transports bound the total of unsent responses.
const TRANSPORT_BOUNDED_BYTES_MAX: u64 = 4 << 20;
/// How long a dropped response waits for room. A stalled connection is closed within this time.
const ROOM_TIMEOUT: Duration = Duration::from_secs(5);

fn never(error: Infallible) -> io::Error {
    match error {}
}

/// Builds a response without headers.
pub(in crate::etcd) fn with_body(status: StatusCode, body: HttpBody) -> Response<HttpBody> {
    let mut response = Response::new(body);
    *response.status_mut() = status;
    *response.headers_mut() = HeaderMap::with_capacity(HEADERS_MAX);
    response
}

/// Builds a response with a complete body and no content type.
pub(in crate::etcd) fn full(status: StatusCode, body: impl Into<Bytes>) -> Response<HttpBody> {
    with_body(status, Full::new(body.into()).map_err(never).boxed_unsync())
}

/// Counts a large [`full`] response until it is sent, or replaces it with an error if there is no room.
pub(in crate::etcd) async fn bounded(
    mut response: Response<HttpBody>,
    unsent: &Unsent,
) -> Response<HttpBody> {
    if response.size_hint().lower() > TRANSPORT_BOUNDED_BYTES_MAX
        && let Ok(body) = Box::pin(response.body_mut().collect()).await
    {
        let body = body.to_bytes();
        let bytes = body.len();
        let Some(permit) = unsent.try_reserve(bytes) else {
            drop(body);
            // Only waiting closes the connections that do not read, so that a retry finds room.
            let _ = Box::pin(tokio::time::timeout(ROOM_TIMEOUT, unsent.reserve(bytes))).await;
            let line = "the request was executed, but its response was dropped: too many large \
                        responses are unread; read fewer keys, or read again later";
            return text(StatusCode::SERVICE_UNAVAILABLE, line);
        };
        *response.body_mut() = Full::new(permit.attach_to(body)).map_err(never).boxed_unsync();
    }
    response
}

fn with_header(
    mut response: Response<HttpBody>,
    name: HeaderName,
    value: HeaderValue,
) -> Response<HttpBody> {
    response.headers_mut().insert(name, value);
    response
}

/// Builds a response without a body or content type.
pub(in crate::etcd) fn empty(status: StatusCode) -> Response<HttpBody> {
    full(status, Bytes::new())
}

/// Builds a JSON response without gRPC metadata.
pub(in crate::etcd) fn json(status: StatusCode, body: impl Into<Bytes>) -> Response<HttpBody> {
    with_header(full(status, body), header::CONTENT_TYPE, JSON)
}

/// Builds the response to a successful unary call.
pub(in crate::etcd) fn result(body: impl Into<Bytes>) -> Response<HttpBody> {
    with_metadata(json(StatusCode::OK, body))
}

/// Adds the gRPC metadata header of a successful call.
pub(in crate::etcd) fn with_metadata(response: Response<HttpBody>) -> Response<HttpBody> {
    with_header(response, METADATA_CONTENT_TYPE, HeaderValue::from_static("application/grpc"))
}

/// Builds the response to a failed call.
pub(in crate::etcd) fn failure(status: &Status) -> Response<HttpBody> {
    json(http_status(status.code), json_body(status))
}

/// Builds a JSON response of unknown length for a streaming call.
pub(in crate::etcd) fn stream(status: StatusCode, body: HttpBody) -> Response<HttpBody> {
    with_header(with_body(status, body), header::CONTENT_TYPE, JSON)
}

/// Marks a response as [`LongRunning`].
pub(in crate::etcd) fn long_running(mut response: Response<HttpBody>) -> Response<HttpBody> {
    response.extensions_mut().insert(LongRunning);
    response
}

/// Builds a one-line text response like Go's `http.Error`.
pub(in crate::etcd) fn text(status: StatusCode, line: &str) -> Response<HttpBody> {
    no_sniff(plain(status, format!("{line}\n")))
}

/// Builds a plain-text response.
pub(in crate::etcd) fn plain(status: StatusCode, body: String) -> Response<HttpBody> {
    with_header(full(status, body), header::CONTENT_TYPE, PLAIN)
}

/// Disables MIME sniffing in browsers.
pub(in crate::etcd) fn no_sniff(response: Response<HttpBody>) -> Response<HttpBody> {
    with_header(response, header::X_CONTENT_TYPE_OPTIONS, HeaderValue::from_static("nosniff"))
}

/// Builds a 405 response for a GET-only endpoint.
pub(in crate::etcd) fn only_get() -> Response<HttpBody> {
    let response = text(StatusCode::METHOD_NOT_ALLOWED, "Method Not Allowed");
    with_header(response, header::ALLOW, HeaderValue::from_static("GET"))
}

/// Builds a permanent redirect to the canonical form of a path.
pub(in crate::etcd) fn redirect(method: &Method, location: &str) -> Response<HttpBody> {
    let Ok(target) = HeaderValue::from_str(location) else {
        return text(StatusCode::NOT_FOUND, "404 page not found");
    };
    let status = StatusCode::MOVED_PERMANENTLY;
    let response = if method == Method::GET || method == Method::HEAD {
        const HTML: HeaderValue = HeaderValue::from_static("text/html; charset=utf-8");
        let escaped = location.replace('&', "&amp;").replace('<', "&lt;").replace('"', "&#34;");
        let page = full(status, format!("<a href=\"{escaped}\">Moved Permanently</a>.\n\n"));
        with_header(page, header::CONTENT_TYPE, HTML)
    } else {
        empty(status)
    };
    with_header(response, header::LOCATION, target)
}

/// Returns the status for a malformed request.
pub(in crate::etcd) fn invalid(message: impl Into<String>) -> Status {
    Status::new(Code::InvalidArgument, message)
}
