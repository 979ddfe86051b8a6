//! The WebSocket opening handshake and token extraction.
//!
//! Browsers let a page set only the subprotocol header, so a token may be sent as
//! `Sec-WebSocket-Protocol: Bearer, TOKEN`. Tokens are never read from cookies, which would allow
//! cross-site WebSocket hijacking.

use hyper::{
    Method, Request, StatusCode,
    header::{self, HeaderMap, HeaderName, HeaderValue},
};
use tungstenite::handshake::derive_accept_key;

/// The only supported protocol version.
const VERSION: &str = "13";
/// The subprotocol that carries a token.
const BEARER: &str = "Bearer";

/// Extension on a 101 response that upgrades the connection to a WebSocket.
#[derive(Clone, Copy, Debug)]
pub struct Accepted {
    /// Maximum payload of a message.
    pub message_bytes_max: usize,
}

/// Returns whether a comma-separated header contains `token`, ignoring case.
fn has_token(headers: &HeaderMap, name: HeaderName, token: &str) -> bool {
    let values = headers.get_all(name).iter().filter_map(|value| value.to_str().ok());
    values.flat_map(|value| value.split(',')).any(|entry| entry.trim().eq_ignore_ascii_case(token))
}

/// Returns whether the headers request a WebSocket upgrade.
pub fn is_upgrade_request(headers: &HeaderMap) -> bool {
    headers.contains_key(header::UPGRADE)
        && has_token(headers, header::UPGRADE, "websocket")
        && has_token(headers, header::CONNECTION, "upgrade")
}

/// Validates an upgrade request and returns the response headers.
///
/// # Errors
/// Returns the status code with which to reject the request.
pub fn accept(
    method: &Method,
    headers: &HeaderMap,
) -> Result<Vec<(HeaderName, HeaderValue)>, StatusCode> {
    if *method != Method::GET {
        return Err(StatusCode::METHOD_NOT_ALLOWED);
    }
    if !has_token(headers, header::SEC_WEBSOCKET_VERSION, VERSION) {
        return Err(StatusCode::BAD_REQUEST);
    }
    let key = headers.get(header::SEC_WEBSOCKET_KEY).filter(|key| !key.is_empty());
    let key = key.ok_or(StatusCode::BAD_REQUEST)?;
    let accept_key = HeaderValue::from_str(&derive_accept_key(key.as_bytes()));
    let accept_key = accept_key.map_err(|_| StatusCode::BAD_REQUEST)?;
    let mut response = vec![
        (header::UPGRADE, HeaderValue::from_static("websocket")),
        (header::CONNECTION, HeaderValue::from_static("Upgrade")),
        (header::SEC_WEBSOCKET_ACCEPT, accept_key),
    ];
    if protocols(headers).split(',').next().is_some_and(|first| first.trim() == BEARER) {
        response.push((header::SEC_WEBSOCKET_PROTOCOL, HeaderValue::from_static(BEARER)));
    }
    Ok(response)
}

/// Returns the offered subprotocols as one comma-separated list.
fn protocols(headers: &HeaderMap) -> String {
    let values = headers.get_all(header::SEC_WEBSOCKET_PROTOCOL).iter();
    let values: Vec<&str> = values.filter_map(|value| value.to_str().ok()).collect();
    values.join(",")
}

/// Builds the equivalent POST request, with the same path and headers. A subprotocol token becomes
/// the `Authorization` header.
pub(super) fn to_post_request<B>(request: &Request<B>) -> Request<()> {
    let mut post = Request::new(());
    *post.method_mut() = Method::POST;
    *post.uri_mut() = request.uri().clone();
    *post.headers_mut() = request.headers().clone();
    let protocols = protocols(request.headers());
    let token = protocols.strip_prefix(BEARER).and_then(|rest| rest.strip_prefix(','));
    if let Some(Ok(token)) = token.map(|token| HeaderValue::from_str(token.trim())) {
        post.headers_mut().insert(header::AUTHORIZATION, token);
    }
    post
}

#[cfg(test)]
mod tests {
    use super::*;

    fn request(method: &str, headers: &[(&str, &str)]) -> Request<()> {
        let mut request = Request::builder().method(method).uri("/v3/watch?method=PUT");
        for (name, value) in headers {
            request = request.header(*name, *value);
        }
        request.body(()).unwrap()
    }

    const UPGRADE_HEADERS: [(&str, &str); 4] = [
        ("Upgrade", "websocket"),
        ("Connection", "keep-alive, Upgrade"),
        ("Sec-WebSocket-Version", "13"),
        ("Sec-WebSocket-Key", "dGhlIHNhbXBsZSBub25jZQ=="),
    ];

    #[test]
    fn upgrade_requires_both_headers() {
        assert!(is_upgrade_request(request("GET", &UPGRADE_HEADERS).headers()));
        let others: [&[(&str, &str)]; 4] = [
            &[],
            &[("Upgrade", "websocket")],
            &[("Connection", "Upgrade")],
            &[("Upgrade", "h2c"), ("Connection", "Upgrade, HTTP2-Settings")],
        ];
        for headers in others {
            assert!(!is_upgrade_request(request("GET", headers).headers()), "{headers:?}");
        }
        let mixed = [("Upgrade", "h2c, WebSocket"), ("Connection", "UPGRADE")];
        assert!(is_upgrade_request(request("GET", &mixed).headers()));
    }

    /// Test vector from RFC 6455 section 1.3.
    #[test]
    fn computes_accept_key() {
        let upgrade = request("GET", &UPGRADE_HEADERS);
        let response = accept(upgrade.method(), upgrade.headers()).unwrap();
        let accept_key = response.iter().find(|(name, _)| name == header::SEC_WEBSOCKET_ACCEPT);
        assert_eq!(accept_key.unwrap().1, "s3pPLMBiTxaQ9kYGzzhZRbK+xOo=");
        assert_eq!(response.len(), 3);
    }

    /// The status codes match etcd 3.5.1.
    #[test]
    fn rejects_incomplete_handshake() {
        let without = |name: &str| {
            let headers: Vec<_> =
                UPGRADE_HEADERS.into_iter().filter(|(header, _)| *header != name).collect();
            request("GET", &headers)
        };
        let old = [
            UPGRADE_HEADERS[0],
            UPGRADE_HEADERS[1],
            UPGRADE_HEADERS[3],
            ("Sec-WebSocket-Version", "8"),
        ];
        for (request, want) in [
            (request("POST", &UPGRADE_HEADERS), StatusCode::METHOD_NOT_ALLOWED),
            (without("Sec-WebSocket-Key"), StatusCode::BAD_REQUEST),
            (without("Sec-WebSocket-Version"), StatusCode::BAD_REQUEST),
            (request("GET", &old), StatusCode::BAD_REQUEST),
        ] {
            assert_eq!(accept(request.method(), request.headers()), Err(want), "{request:?}");
        }
    }

    #[test]
    fn reads_token_from_subprotocol_or_header_only() {
        type Case<'a> = (&'a [(&'a str, &'a str)], Option<&'a str>, bool);
        let cases: [Case<'_>; 8] = [
            (&[], None, false),
            (&[("sec-websocket-protocol", "Bearer, a.1")], Some("a.1"), true),
            (&[("sec-websocket-protocol", "Bearer,a.1 ")], Some("a.1"), true),
            (
                &[("sec-websocket-protocol", "Bearer"), ("sec-websocket-protocol", "a.1")],
                Some("a.1"),
                true,
            ),
            (&[("sec-websocket-protocol", "Bearer")], None, true),
            (&[("sec-websocket-protocol", "x, Bearer, a.1")], None, false),
            (&[("authorization", "b.2")], Some("b.2"), false),
            (&[("cookie", "token=a.1")], None, false),
        ];
        for (headers, token, echoed) in cases {
            let combined: Vec<_> = UPGRADE_HEADERS.iter().chain(headers).copied().collect();
            let upgrade = request("GET", &combined);
            let post = to_post_request(&upgrade);
            let got = post.headers().get(header::AUTHORIZATION);
            assert_eq!(got.map(HeaderValue::as_bytes), token.map(str::as_bytes), "{headers:?}");
            assert_eq!((post.method(), post.uri().path()), (&Method::POST, "/v3/watch"));
            let response = accept(upgrade.method(), upgrade.headers()).unwrap();
            let protocol = response.iter().find(|(name, _)| name == header::SEC_WEBSOCKET_PROTOCOL);
            assert_eq!(protocol.is_some_and(|(_, value)| value == BEARER), echoed, "{headers:?}");
        }
    }
}
