//! `/ui`: a live cluster dashboard. It loads its data from this member's JSON gateway with the
//! viewer's permissions.

use hyper::{Method, Response, StatusCode, header, header::HeaderValue};

use super::response;
use crate::net::transport::service::HttpBody;

const PAGE: &str = include_str!("ui.html");
/// Forbids external resources and framing.
const POLICY: HeaderValue = HeaderValue::from_static(
    "default-src 'none'; style-src 'unsafe-inline'; script-src 'unsafe-inline'; connect-src 'self'; \
     frame-ancestors 'none'; base-uri 'none'; form-action 'none'",
);

/// Serves the dashboard page.
pub(crate) fn serve(method: &Method) -> Response<HttpBody> {
    if method != Method::GET {
        return response::only_get();
    }
    let mut page = response::plain(StatusCode::OK, PAGE.to_owned());
    let headers = page.headers_mut();
    headers.insert(header::CONTENT_TYPE, HeaderValue::from_static("text/html; charset=utf-8"));
    headers.insert(header::CONTENT_SECURITY_POLICY, POLICY);
    page
}
