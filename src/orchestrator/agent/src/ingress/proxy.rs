//! Handles one request: finds its route, rewrites its headers and relays the response.
//!
//! Source: RFC 9110, section 7.6 (message forwarding), and RFC 9113, section 8.2.3 (cookies).

use std::{sync::Arc, time::Duration};

use bytes::Bytes;
use http_body_util::{Either, Full, Limited};
use hyper::{
    HeaderMap, Method, Request, Response, StatusCode, Uri, Version,
    body::{Body as _, Incoming},
    header::{self, HeaderName, HeaderValue},
    http::uri::Authority,
    upgrade::OnUpgrade,
};
use hyper_util::rt::TokioIo;
use tokio::{
    io::copy_bidirectional,
    sync::{Semaphore, watch},
};

use super::{
    backend::{BackendBody, Failure},
    routes::{Routes, normalize},
    socket::IdleTimeout,
};

/// How much longer than a backend its client may be silent, so that it receives the 504.
const CLIENT_GRACE: Duration = Duration::from_secs(10);
const HOP_BY_HOP: [&str; 7] = [
    "connection",
    "keep-alive",
    "proxy-authorization",
    "proxy-connection",
    "te",
    "transfer-encoding",
    "upgrade",
];
const FORWARDED_FOR: HeaderName = HeaderName::from_static("x-forwarded-for");
const FORWARDED_HOST: HeaderName = HeaderName::from_static("x-forwarded-host");
const FORWARDED_PROTO: HeaderName = HeaderName::from_static("x-forwarded-proto");
const REAL_IP: HeaderName = HeaderName::from_static("x-real-ip");

/// A backend's body, or the proxy's own text.
type ResponseBody = Either<BackendBody, Full<Bytes>>;
/// The status and text of a response by the proxy itself.
type Rejection = (StatusCode, &'static str);

/// The connection on which a request arrived.
#[derive(Debug)]
pub(super) struct Peer {
    /// The client's IP address.
    pub(super) address: HeaderValue,
    pub(super) is_tls: bool,
    pub(super) idle_timeout: IdleTimeout,
}

/// The state that all requests share.
#[derive(Debug)]
pub(super) struct Proxy {
    pub(super) routes: watch::Receiver<Arc<Routes>>,
    /// One for each connection to a backend.
    pub(super) backend_permits: Arc<Semaphore>,
    /// The target of redirects.
    pub(super) https_port: u16,
}

impl Proxy {
    pub(super) async fn handle(
        &self,
        request: Request<Incoming>,
        peer: &Peer,
    ) -> Response<ResponseBody> {
        self.forward(request, peer).await.unwrap_or_else(|(status, text)| respond(status, text))
    }

    async fn forward(
        &self,
        mut request: Request<Incoming>,
        peer: &Peer,
    ) -> Result<Response<ResponseBody>, Rejection> {
        let authority = target(&request)?;
        let upgrade = is_websocket(&request).then(|| hyper::upgrade::on(&mut request));
        let (mut head, body) = request.into_parts();
        rewrite_headers(&mut head.headers, &authority, peer)?;
        let host = authority.host().trim_end_matches('.').to_ascii_lowercase();
        let routes = Arc::clone(&self.routes.borrow());
        let route = routes.find(&host, head.uri.path(), &head.headers);
        let route =
            route.ok_or((StatusCode::NOT_FOUND, "no Ingress rule matches the request\n"))?;
        let (options, backend) = (Arc::clone(&route.options), Arc::clone(&route.backend));
        // A slow request must not keep an old table alive.
        drop(routes);
        head.uri = head.uri.path_and_query().cloned().map(Uri::from).unwrap_or_default();
        if options.ssl_redirect && !peer.is_tls {
            return self.redirect(&host, &head.uri);
        }
        let limit = options.body_bytes_max.unwrap_or(u64::MAX);
        if body.size_hint().lower() > limit {
            return Err(rejection(Failure::BodyTooLarge));
        }
        peer.idle_timeout.extend(Duration::from_secs(options.timeout_s) + CLIENT_GRACE);
        head.version = Version::HTTP_11;
        if upgrade.is_some() {
            set_upgrade_headers(&mut head.headers);
        }
        let body = Limited::new(body, usize::try_from(limit).unwrap_or(usize::MAX));
        let request = Request::from_parts(head, Either::Left(body));
        let mut response = backend.send(request, &self.backend_permits).await.map_err(rejection)?;
        remove_hop_by_hop(response.headers_mut());
        *response.version_mut() = Version::HTTP_11;
        if response.status() == StatusCode::SWITCHING_PROTOCOLS {
            let client = upgrade.ok_or(rejection(Failure::Broken))?;
            tokio::spawn(tunnel(client, hyper::upgrade::on(&mut response)));
            set_upgrade_headers(response.headers_mut());
        }
        Ok(response.map(Either::Left))
    }

    fn redirect(&self, host: &str, path: &Uri) -> Result<Response<ResponseBody>, Rejection> {
        let location = match self.https_port {
            443 => format!("https://{host}{path}"),
            port => format!("https://{host}:{port}{path}"),
        };
        let mut response = respond(StatusCode::PERMANENT_REDIRECT, "");
        response.headers_mut().insert(header::LOCATION, header_value(location.as_bytes())?);
        Ok(response)
    }
}

fn respond(status: StatusCode, text: &'static str) -> Response<ResponseBody> {
    let mut response = Response::new(Either::Right(Full::from(text)));
    *response.status_mut() = status;
    response.headers_mut().insert(header::CONTENT_TYPE, HeaderValue::from_static("text/plain"));
    response
}

fn rejection(failure: Failure) -> Rejection {
    match failure {
        Failure::NoEndpoints => {
            (StatusCode::SERVICE_UNAVAILABLE, "the Service has no ready endpoints\n")
        }
        Failure::Overloaded => (StatusCode::SERVICE_UNAVAILABLE, "too many backend connections\n"),
        Failure::Unreachable => (StatusCode::BAD_GATEWAY, "failed to connect to the backend\n"),
        Failure::Broken => (StatusCode::BAD_GATEWAY, "the backend sent no valid response\n"),
        Failure::TimedOut => (StatusCode::GATEWAY_TIMEOUT, "the backend timed out\n"),
        Failure::BodyTooLarge => (StatusCode::PAYLOAD_TOO_LARGE, "the request body is too large\n"),
    }
}

fn header_value(bytes: &[u8]) -> Result<HeaderValue, Rejection> {
    HeaderValue::from_bytes(bytes).map_err(|_| (StatusCode::BAD_REQUEST, "invalid header value\n"))
}

/// Checks the target of a request and returns its host and port.
fn target(request: &Request<Incoming>) -> Result<Authority, Rejection> {
    if request.method() == Method::CONNECT {
        return Err((StatusCode::METHOD_NOT_ALLOWED, "CONNECT is not supported\n"));
    }
    if has_dot_segment(request.uri().path()) {
        return Err((StatusCode::BAD_REQUEST, "the path must not contain . or .. segments\n"));
    }
    let mut hosts = request.headers().get_all(header::HOST).iter();
    let authority = match (request.uri().authority(), hosts.next(), hosts.next()) {
        (Some(authority), ..) => Some(authority.clone()),
        (None, Some(host), None) => Authority::try_from(host.as_bytes()).ok(),
        _ => None,
    };
    let authority = authority.filter(|authority| !authority.as_str().contains('@'));
    authority.ok_or((StatusCode::BAD_REQUEST, "the request needs one valid Host header\n"))
}

/// A backend would resolve `/public/../admin` to a path that the Ingress does not expose.
fn has_dot_segment(path: &str) -> bool {
    normalize(path).split('/').any(|segment| matches!(segment, "." | ".."))
}

/// Other upgrades are not relayed: with `h2c`, a client could send requests past the routes.
fn is_websocket(request: &Request<Incoming>) -> bool {
    let protocol = request.headers().get(header::UPGRADE);
    request.version() == Version::HTTP_11
        && protocol.is_some_and(|name| name.as_bytes().eq_ignore_ascii_case(b"websocket"))
}

fn set_upgrade_headers(headers: &mut HeaderMap) {
    headers.insert(header::CONNECTION, HeaderValue::from_static("upgrade"));
    headers.insert(header::UPGRADE, HeaderValue::from_static("websocket"));
}

fn remove_hop_by_hop(headers: &mut HeaderMap) {
    let lists = headers.get_all(header::CONNECTION).iter().filter_map(|list| list.to_str().ok());
    let listed: Vec<&str> = lists.flat_map(|list| list.split(',')).map(str::trim).collect();
    let is_chunked = headers.contains_key(header::TRANSFER_ENCODING);
    let is_hop_by_hop = |name: &&HeaderName| {
        HOP_BY_HOP.contains(&name.as_str())
            || is_chunked && **name == header::CONTENT_LENGTH
            || listed.iter().any(|listed| listed.eq_ignore_ascii_case(name.as_str()))
    };
    let names: Vec<HeaderName> = headers.keys().filter(is_hop_by_hop).cloned().collect();
    for name in names {
        headers.remove(name);
    }
}

/// Prepares a client's headers for an HTTP/1.1 backend. No client is trusted to be a proxy.
fn rewrite_headers(
    headers: &mut HeaderMap,
    authority: &Authority,
    peer: &Peer,
) -> Result<(), Rejection> {
    remove_hop_by_hop(headers);
    let is_forwarding = |name: &&HeaderName| {
        // CGI-style servers do not tell an underscore from a hyphen.
        let has_prefix = |prefix: &str| {
            let bytes = name.as_str().bytes().map(|byte| if byte == b'_' { b'-' } else { byte });
            bytes.take(prefix.len()).eq(prefix.bytes())
        };
        **name == header::FORWARDED || has_prefix("x-forwarded-") || has_prefix("x-real-ip")
    };
    let forged: Vec<HeaderName> = headers.keys().filter(is_forwarding).cloned().collect();
    for name in forged {
        headers.remove(name);
    }
    if headers.get_all(header::COOKIE).iter().nth(1).is_some() {
        let parts = headers.get_all(header::COOKIE).iter().map(HeaderValue::as_bytes);
        let joined = parts.collect::<Vec<_>>().join(&b"; "[..]);
        headers.insert(header::COOKIE, header_value(&joined)?);
    }
    let host = header_value(authority.as_str().as_bytes())?;
    let scheme = HeaderValue::from_static(if peer.is_tls { "https" } else { "http" });
    headers.insert(header::HOST, host.clone());
    headers.insert(FORWARDED_HOST, host);
    headers.insert(FORWARDED_PROTO, scheme);
    headers.insert(FORWARDED_FOR, peer.address.clone());
    headers.insert(REAL_IP, peer.address.clone());
    Ok(())
}

/// Relays an upgraded connection until both sides have closed it or it times out.
async fn tunnel(client: OnUpgrade, backend: OnUpgrade) {
    if let Ok((client, backend)) = tokio::try_join!(client, backend) {
        let _ = copy_bidirectional(&mut TokioIo::new(client), &mut TokioIo::new(backend)).await;
    }
}
