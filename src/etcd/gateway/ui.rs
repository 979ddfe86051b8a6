//! `/ui`: a live page of the cluster. It asks this member's JSON gateway for all that it shows, with the rights of whoever
//! looks at it.

use hyper::{Method, Response, StatusCode, header, header::HeaderValue};

use super::response;
use crate::net::transport::service::HttpBody;

const PAGE: &str = include_str!("ui.html");
/// Nothing from elsewhere, and not inside another page.
const POLICY: HeaderValue = HeaderValue::from_static(
    "default-src 'none'; style-src 'unsafe-inline'; script-src 'unsafe-inline'; connect-src 'self'; \
     frame-ancestors 'none'; base-uri 'none'; form-action 'none'",
);

/// The page.
pub(super) fn serve(method: &Method) -> Response<HttpBody> {
    if method != Method::GET {
        return response::only_get();
    }
    let mut page = response::plain(StatusCode::OK, PAGE.to_owned());
    let headers = page.headers_mut();
    headers.insert(header::CONTENT_TYPE, HeaderValue::from_static("text/html; charset=utf-8"));
    headers.insert(header::CONTENT_SECURITY_POLICY, POLICY);
    page
}
