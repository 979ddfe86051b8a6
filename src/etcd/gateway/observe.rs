//! The `/metrics` and `/debug` endpoints.
//!
//! `/debug/vars` and, with `--enable-pprof`, `/debug/pprof/` report process statistics that are
//! cheap to collect. They do not serve Go profiles.

use futures::future::LocalBoxFuture;
use hyper::{
    HeaderMap, Response, StatusCode,
    header::{self, HeaderValue},
};
use tripod_net::transport::service::HttpBody;

use crate::{etcd::http::response, metrics::CONTENT_TYPE};

/// The data source of the metrics and debug endpoints. The server implements it.
pub(crate) trait Observer: 'static {
    /// Renders all metrics in the Prometheus text format, compressed if `gzip` is set. The result
    /// is empty if too many are being rendered.
    fn metrics(&self, gzip: bool) -> LocalBoxFuture<'static, Vec<u8>>;

    /// Renders the JSON document for `/debug/vars`.
    fn variables(&self) -> String;

    /// Renders the report `name`, or returns `None` if it is unknown. `index` lists the reports.
    fn profile(&self, name: &str) -> LocalBoxFuture<'static, Option<String>>;

    /// Returns whether `--enable-pprof` is set.
    fn has_profiles(&self) -> bool;

    /// Renders the JSON document for `/ui`. If the viewer `needs_login`, it has only public data.
    fn console(&self, needs_login: bool) -> LocalBoxFuture<'static, Vec<u8>>;
}

const VARS: &str = "/debug/vars";
const PROFILES: &str = "/debug/pprof";

/// Serves `/metrics` for any HTTP method, as etcd does, with gzip if the client accepts it.
pub(super) async fn metrics(
    observer: &dyn Observer,
    request_headers: &HeaderMap,
) -> Response<HttpBody> {
    let gzip = accepts_gzip(request_headers);
    let metrics = observer.metrics(gzip).await;
    if metrics.is_empty() {
        return response::text(StatusCode::SERVICE_UNAVAILABLE, "too many scrapes at once; retry");
    }
    let mut response = response::full(StatusCode::OK, metrics);
    let headers = response.headers_mut();
    headers.insert(header::CONTENT_TYPE, HeaderValue::from_static(CONTENT_TYPE));
    if gzip {
        headers.insert(header::CONTENT_ENCODING, HeaderValue::from_static("gzip"));
    }
    response
}

/// Returns whether the client accepts gzip (RFC 9110, section 12.5.3). `*` is ignored, as in the
/// Prometheus client library.
fn accepts_gzip(request_headers: &HeaderMap) -> bool {
    let lists = request_headers
        .get_all(header::ACCEPT_ENCODING)
        .iter()
        .filter_map(|list| list.to_str().ok());
    lists.flat_map(|list| list.split(',')).any(|coding| {
        let (name, weight) = coding.split_once(';').unwrap_or((coding, ""));
        let weight = weight.trim().strip_prefix("q=").map(str::parse::<f32>);
        name.trim().eq_ignore_ascii_case("gzip") && weight != Some(Ok(0.0))
    })
}

/// Serves paths under `/debug/`. Returns `None` for unknown paths.
pub(super) async fn debug(observer: &dyn Observer, path: &str) -> Option<Response<HttpBody>> {
    if path == VARS {
        return Some(response::json(StatusCode::OK, observer.variables()));
    }
    let rest = path.strip_prefix(PROFILES)?;
    let name = match rest.strip_prefix('/') {
        Some(name) => name,
        None if rest.is_empty() => "",
        None => return None,
    };
    if !observer.has_profiles() {
        let text = "404 page not found: start the member with --enable-pprof";
        return Some(response::text(StatusCode::NOT_FOUND, text));
    }
    let name = if name.is_empty() { "index" } else { name };
    Some(match observer.profile(name).await {
        Some(report) => response::no_sniff(response::plain(StatusCode::OK, report)),
        None => {
            let text = format!(
                "404 page not found: unknown profile {name:?}, see {PROFILES}/; for CPU \
                 profiles use perf record"
            );
            response::text(StatusCode::NOT_FOUND, &text)
        }
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn negotiates_gzip() {
        for (accept_encoding, want) in [
            ("gzip", true),
            ("deflate, GZIP;q=0.5", true),
            ("identity", false),
            ("gzip;q=0, *", false),
            ("gzip; q=0.0", false),
            ("x-gzip", false),
            ("", false),
        ] {
            let headers = [(header::ACCEPT_ENCODING, HeaderValue::from_static(accept_encoding))];
            assert_eq!(accepts_gzip(&headers.into_iter().collect()), want, "{accept_encoding}");
        }
    }
}
