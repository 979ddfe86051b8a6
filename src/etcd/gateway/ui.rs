//! `/ui`: the incident console. The page polls [`UI_DATA_PATH`], and reads drill reports from the JSON
//! gateway with the viewer's permissions.

use bytes::Bytes;
use hyper::{Method, Request, Response, StatusCode, header, header::HeaderValue};
use tripod_net::transport::service::{CallContext, HttpBody};

use super::{Gateway, Observer};
use crate::etcd::http::{context, response};

/// The path of the page's data.
pub(crate) const UI_DATA_PATH: &str = "/ui/data";
/// An RPC that needs no leader, and the same permissions as the page's data.
const STATUS_RPC: &str = "/etcdserverpb.Maintenance/Status";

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

/// Leads to the page. The redirect is temporary, because browsers keep a permanent one for whatever
/// uses the port next.
pub(super) fn redirect() -> Response<HttpBody> {
    let mut found = response::text(StatusCode::FOUND, "see /ui");
    found.headers_mut().insert(header::LOCATION, HeaderValue::from_static("/ui"));
    found
}

impl Gateway {
    /// Serves the page's data.
    pub(super) async fn ui_data(
        &self,
        observer: &dyn Observer,
        request: &Request<HttpBody>,
        connection: CallContext,
    ) -> Response<HttpBody> {
        if request.method() != Method::GET {
            return response::only_get();
        }
        let authorized = match context::from_headers(request.headers(), connection) {
            Ok(context) => self.services.unary(STATUS_RPC, Bytes::new(), context).await,
            Err(status) => return response::failure(&status),
        };
        let needs_login = match authorized {
            Ok(_) => false,
            Err(_) if self.health.auth_enabled() => true,
            Err(status) => return response::failure(&status),
        };
        let mut data = response::json(StatusCode::OK, observer.console(needs_login).await);
        data.headers_mut().insert(header::CACHE_CONTROL, HeaderValue::from_static("no-store"));
        data
    }
}
