//! Host header and cross-origin checks.
//!
//! `--host-whitelist` lists the hosts allowed in cleartext requests. It defends against DNS
//! rebinding (CVE-2018-1099), where the browser sends the attacker's host name. `--cors` lists the
//! origins that may read responses. Both default to `*`, as in etcd.
//!
//! The server uses neither cookies nor HTTP authentication, so a client certificate is the only
//! credential a browser sends automatically. Connections with one accept only same-origin requests
//! and origins listed in `--cors`, which leaves a cross-origin page with anonymous access at most.
//! If the store backs a Kubernetes cluster, even that is unsafe and the check applies to all
//! connections.

use std::net::IpAddr;

use hyper::{
    Request, Response, StatusCode,
    header::{self, HeaderMap, HeaderValue},
};

use super::response;
use crate::net::transport::service::HttpBody;

/// Strips the port from a Host header value.
fn host_name(host: &str) -> &str {
    if let Some(rest) = host.strip_prefix('[') {
        return rest.split_once(']').map_or(host, |(name, _)| name);
    }
    match host.split_once(':') {
        Some((name, port)) if !port.contains(':') => name,
        _ => host,
    }
}

/// Returns whether the allowlist permits everything.
pub(super) fn allows_any(list: &[String]) -> bool {
    list.is_empty() || list.iter().any(|entry| entry == "*")
}

/// Returns an error response if the request's host is not in `whitelist`.
pub(super) fn reject_host(headers: &HeaderMap, whitelist: &[String]) -> Option<Response<HttpBody>> {
    if allows_any(whitelist) {
        return None;
    }
    let host = headers.get(header::HOST).map(|host| String::from_utf8_lossy(host.as_bytes()));
    let host = host.unwrap_or_default();
    let name = host_name(&host);
    if whitelist.iter().any(|entry| entry == name) {
        return None;
    }
    let text = format!(
        "host {name:?} is not allowed; use an allowed host name, use https, or start the \
         server with --host-whitelist {name:?}"
    );
    Some(response::text(StatusCode::MISDIRECTED_REQUEST, &text))
}

/// Returns an error response if a WebSocket handshake's origin is not allowed. Non-browser clients
/// send no origin.
pub(super) fn reject_origin(headers: &HeaderMap, allowed: &[String]) -> Option<Response<HttpBody>> {
    let origin = headers.get(header::ORIGIN)?;
    if allows_any(allowed) || allowed.iter().any(|entry| entry.as_bytes() == origin.as_bytes()) {
        return None;
    }
    let text = "websocket connections from this origin are not allowed; see --cors";
    Some(response::text(StatusCode::FORBIDDEN, text))
}

/// Returns whether `name` is safe from DNS rebinding: an IP address, a single label or
/// `*.localhost`.
fn is_local_host(name: &str) -> bool {
    name.parse::<IpAddr>().is_ok() || !name.contains('.') || name.ends_with(".localhost")
}

/// Returns an error response for a cross-origin browser request, to prevent CSRF. This is needed
/// when the connection has a client certificate, which browsers present for any page, and when the
/// store backs a Kubernetes cluster, which developers often run locally without authentication.
pub(crate) fn reject_cross_origin<B>(
    request: &Request<B>,
    allowed: &[String],
    is_tls: bool,
) -> Option<Response<HttpBody>> {
    let headers = request.headers();
    let is_browser = headers
        .get(header::USER_AGENT)
        .is_some_and(|agent| agent.as_bytes().starts_with(b"Mozilla/"));
    let origin = headers.get(header::ORIGIN).map(HeaderValue::as_bytes);
    if origin.is_none() && !is_browser {
        return None;
    }
    let host = request.headers().get(header::HOST).map(HeaderValue::as_bytes);
    let host = request.uri().authority().map(|name| name.as_str().as_bytes()).or(host);
    let host = String::from_utf8_lossy(host.unwrap_or_default());
    let scheme: &[u8] = if is_tls { b"https://" } else { b"http://" };
    // Browsers omit `Origin` on same-origin reads.
    let is_same_origin = origin.is_none_or(|origin| {
        origin.strip_prefix(scheme).is_some_and(|name| name == host.as_bytes())
    });
    // Without TLS, any host name may resolve to this server (DNS rebinding).
    let is_trusted = is_same_origin && (is_tls || is_local_host(host_name(&host)));
    let request_origin = [scheme, host.as_bytes()].concat();
    if is_trusted
        || allowed.iter().any(|entry| entry.as_bytes() == origin.unwrap_or(&request_origin))
    {
        return None;
    }
    let text = "requests from this origin are not allowed; see --cors";
    Some(response::text(StatusCode::FORBIDDEN, text))
}

/// Keeps the CORS headers only if `origin` is allowed.
pub(super) fn apply_cors(
    response: &mut Response<HttpBody>,
    origin: Option<&HeaderValue>,
    allowed: &[String],
) {
    if allows_any(allowed) {
        return;
    }
    let headers = response.headers_mut();
    let origin =
        origin.filter(|origin| allowed.iter().any(|entry| entry.as_bytes() == origin.as_bytes()));
    match origin {
        Some(origin) => {
            headers.insert(header::ACCESS_CONTROL_ALLOW_ORIGIN, origin.clone());
        }
        None => {
            headers.remove(header::ACCESS_CONTROL_ALLOW_ORIGIN);
            headers.remove(header::ACCESS_CONTROL_ALLOW_METHODS);
            headers.remove(header::ACCESS_CONTROL_ALLOW_HEADERS);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// CVE-2018-1099: DNS rebinding.
    #[test]
    fn hosts_are_compared_without_their_port() {
        let list = |names: &[&str]| names.iter().map(|name| (*name).to_owned()).collect::<Vec<_>>();
        for (host, whitelist, allowed) in [
            ("evil.example:2379", vec![], true),
            ("evil.example:2379", list(&["*"]), true),
            ("evil.example:2379", list(&["localhost"]), false),
            ("localhost:2379", list(&["localhost"]), true),
            ("localhost", list(&["a", "localhost"]), true),
            ("[::1]:2379", list(&["::1"]), true),
            ("::1", list(&["::1"]), true),
            ("", list(&["localhost"]), false),
        ] {
            let mut headers = HeaderMap::new();
            headers.insert(header::HOST, HeaderValue::from_str(host).unwrap());
            let rejection = reject_host(&headers, &whitelist);
            assert_eq!(rejection.is_none(), allowed, "{host} {whitelist:?}");
            if let Some(rejection) = rejection {
                assert_eq!(rejection.status(), StatusCode::MISDIRECTED_REQUEST);
            }
        }
    }

    #[test]
    fn rejects_rebindable_hosts_without_tls() {
        for (host, is_rejected) in [
            ("127.0.0.1:2379", false),
            ("[::1]:2379", false),
            ("localhost:2379", false),
            ("box:2379", false),
            ("evil.example:2379", true),
        ] {
            let request = Request::post("/v3/auth/enable").header("host", host);
            let request = request.header("origin", format!("http://{host}")).body(()).unwrap();
            assert_eq!(reject_cross_origin(&request, &[], false).is_some(), is_rejected, "{host}");
            let read = Request::get("/kv/?prefix").header("host", host);
            let read = read.header("user-agent", "Mozilla/5.0").body(()).unwrap();
            assert_eq!(reject_cross_origin(&read, &[], false).is_some(), is_rejected, "{host}");
        }
    }

    #[test]
    fn client_certificate_requires_same_origin() {
        let any = ["*".to_owned()];
        let listed = ["https://a.example".to_owned()];
        let is_rejected =
            |origin: Option<&str>, uri: &str, host: Option<&str>, allowed: &[String]| {
                let mut request = Request::post(uri);
                for (name, value) in [("origin", origin), ("host", host)] {
                    if let Some(value) = value {
                        request = request.header(name, value);
                    }
                }
                reject_cross_origin(&request.body(()).unwrap(), allowed, true).is_some()
            };
        let host = Some("10.0.0.1:2379");
        assert!(!is_rejected(None, "/v3/kv/put", host, &any), "not a browser");
        assert!(!is_rejected(Some("https://10.0.0.1:2379"), "/v3/kv/put", host, &any));
        assert!(
            !is_rejected(Some("https://b:2379"), "https://b:2379/v3/kv/put", None, &any),
            "HTTP/2"
        );
        for origin in ["https://a.example", "https://10.0.0.1", "http://10.0.0.1:2379", "null"] {
            assert!(is_rejected(Some(origin), "/v3/kv/put", host, &any), "{origin}");
        }
        assert!(!is_rejected(Some("https://a.example"), "/v3/kv/put", host, &listed));
    }

    #[test]
    fn only_listed_origins_get_cross_origin_headers() {
        let allowed = ["http://a.example".to_owned()];
        for (origin, want) in [
            (Some("http://a.example"), Some("http://a.example")),
            (Some("http://b"), None),
            (None, None),
        ] {
            let mut response = response::empty(StatusCode::OK);
            let origin = origin.map(HeaderValue::from_static);
            apply_cors(&mut response, origin.as_ref(), &allowed);
            let got = response.headers().get(header::ACCESS_CONTROL_ALLOW_ORIGIN);
            assert_eq!(got.map(HeaderValue::as_bytes), want.map(str::as_bytes));
        }
    }
}
