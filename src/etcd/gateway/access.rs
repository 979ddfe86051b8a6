//! Who may ask from where: the Host header and cross-origin requests.
//!
//! `--host-whitelist` names the hosts a cleartext request may be for, against DNS rebinding
//! (CVE-2018-1099): a page of another host that resolves to this server sends its own name.
//! `--cors` names the origins whose pages may read answers. Both are `*` by default, as in etcd.
//! There is no cookie and no HTTP login. The one thing that a browser says by itself is its certificate:
//! a connection that has one takes requests of this server's own pages alone, and of origins that `--cors`
//! names. So a foreign page can do no more than a program without credentials. Where the store holds the keys of a
//! Kubernetes cluster that is too much, and all connections are taken like that.

use std::net::IpAddr;

use hyper::{
    Request, Response, StatusCode,
    header::{self, HeaderMap, HeaderValue},
};

use super::response;
use crate::net::transport::service::HttpBody;

/// The name in a Host header, without its port.
fn host_name(host: &str) -> &str {
    if let Some(rest) = host.strip_prefix('[') {
        return rest.split_once(']').map_or(host, |(name, _)| name);
    }
    match host.split_once(':') {
        Some((name, port)) if !port.contains(':') => name,
        _ => host,
    }
}

/// Whether a list leaves nobody out.
pub(super) fn allows_any(list: &[String]) -> bool {
    list.is_empty() || list.iter().any(|entry| entry == "*")
}

/// The refusal of a request for a host that is not in the list.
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
        "the Host header {name:?} is none of this server's names; ask by one of them, use https, \
         or start the server with --host-whitelist {name:?}"
    );
    Some(response::text(StatusCode::MISDIRECTED_REQUEST, &text))
}

/// The refusal of a handshake from a page whose origin may not read answers. Programs send no origin.
pub(super) fn reject_origin(headers: &HeaderMap, allowed: &[String]) -> Option<Response<HttpBody>> {
    let origin = headers.get(header::ORIGIN)?;
    if allows_any(allowed) || allowed.iter().any(|entry| entry.as_bytes() == origin.as_bytes()) {
        return None;
    }
    let text = "pages of this origin may not open websockets here; see --cors";
    Some(response::text(StatusCode::FORBIDDEN, text))
}

/// A name that nobody else can have lead to this machine: an address, or one without a domain.
fn is_local_host(name: &str) -> bool {
    name.parse::<IpAddr>().is_ok() || !name.contains('.') || name.ends_with(".localhost")
}

/// The refusal of a foreign page where being there is a credential: on a connection with a client's certificate, which the
/// browser shows for any page, and where the store holds the keys of a Kubernetes cluster, which a developer runs on his own
/// machine without any users. Whoever looks at the page has not asked for it.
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
    // Browsers name no origin where a page only reads what it takes for its own server.
    let is_same_origin = origin.is_none_or(|origin| {
        origin.strip_prefix(scheme).is_some_and(|name| name == host.as_bytes())
    });
    // Without TLS any name may lead here (DNS rebinding).
    let is_trusted = is_same_origin && (is_tls || is_local_host(host_name(&host)));
    let request_origin = [scheme, host.as_bytes()].concat();
    if is_trusted
        || allowed.iter().any(|entry| entry.as_bytes() == origin.unwrap_or(&request_origin))
    {
        return None;
    }
    let text = "pages of this origin may not ask here; see --cors";
    Some(response::text(StatusCode::FORBIDDEN, text))
}

/// Leaves the cross-origin headers on an answer only where the origin may read it.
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
