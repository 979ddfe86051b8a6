//! Which requests become websockets, and what a websocket's body is to a call.

use super::*;
use crate::net::transport::service::{CertificateOwner, Websocket};

/// A request for a websocket on a connection that can become one.
async fn handshake(
    fixture: &Fixture,
    method: &str,
    path: &str,
    context: CallContext,
) -> Response<HttpBody> {
    let mut request = request(method, path, full(""));
    for (name, value) in [
        ("host", "a"),
        ("upgrade", "websocket"),
        ("connection", "Upgrade"),
        ("sec-websocket-version", "13"),
        ("sec-websocket-key", "dGhlIHNhbXBsZSBub25jZQ=="),
    ] {
        request.headers_mut().insert(name, value.parse().unwrap());
    }
    let answer = fixture.gateway.handle(request, context);
    tokio::time::timeout(PATIENCE, answer).await.expect("an answer in time")
}

#[test]
fn websockets_are_for_the_gateways_paths_and_pass_its_checks() {
    run(async {
        let possible = || CallContext { websocket: Websocket::Possible, ..CallContext::default() };
        let fixture = Fixture::new();
        for (method, path, want) in [
            ("GET", "/v3/watch", 101),
            ("GET", "/v3beta/watch", 101),
            ("GET", "/v3/nope", 101),
            ("POST", "/v3/watch", 405),
            ("OPTIONS", "/v3/watch", 200),
            ("GET", "/v3", 301),
            ("GET", "/v3//watch", 301),
            ("GET", "/version", 200),
            ("GET", "/nope", 404),
        ] {
            let answer = handshake(&fixture, method, path, possible()).await;
            assert_eq!(answer.status().as_u16(), want, "{method} {path}");
        }
        let refused = handshake(&fixture, "POST", "/v3/watch", possible()).await;
        assert_eq!(header(&refused, "sec-websocket-version"), Some("13"));
        let accepted = handshake(&fixture, "GET", "/v3/watch", possible()).await;
        assert_eq!(header(&accepted, "sec-websocket-accept"), Some("s3pPLMBiTxaQ9kYGzzhZRbK+xOo="));
        // HTTP/2 and other connections that cannot.
        let answer = handshake(&fixture, "GET", "/v3/watch", CallContext::default()).await;
        assert_eq!(answer.status(), StatusCode::METHOD_NOT_ALLOWED);
        let answer = handshake(&Fixture::without_gateway(), "GET", "/v3/watch", possible()).await;
        assert_eq!(answer.status(), StatusCode::NOT_FOUND);
        // CVE-2018-16886: a certificate's name is nobody here.
        let fixture = Fixture::with_node(Node { auth: true, ..Node::default() });
        let named = CallContext { certificate: CertificateOwner::named("root"), ..possible() };
        let answer = handshake(&fixture, "GET", "/v3/watch", named).await;
        assert_eq!(answer.status(), StatusCode::BAD_REQUEST);
    });
}

#[test]
fn a_body_without_end_has_its_first_document_as_the_request() {
    run(async {
        let fixture = Fixture::new();
        let open = || CallContext { websocket: Websocket::Open, ..CallContext::default() };
        let (sender, body) = open_body();
        let answer = fixture.gateway.handle(request("POST", "/v3/kv/put", body), open());
        sender.send(Bytes::from_static(b"{\"lease\"")).unwrap();
        sender.send(Bytes::from_static(b":\"7\"}\n{\"lease\":\"8\"}")).unwrap();
        let answer = tokio::time::timeout(PATIENCE, answer).await.expect("an answer in time");
        assert_eq!(text(answer).await, r#"{"header":{"revision":"7"}}"#);
        assert!(sender.is_closed(), "nobody waits for more");
    });
}

/// Silence is allowed before a document, and not within one: its bytes are held.
#[test]
fn a_document_that_has_begun_must_end_in_time() {
    run(async {
        let time = Duration::from_millis(100);
        let config = GatewayConfig { body_timeout: time, ..GatewayConfig::default() };
        let fixture = Fixture::with_config(config);
        let open = || CallContext { websocket: Websocket::Open, ..CallContext::default() };
        for (path, want) in [
            ("/v3/kv/put", r#"{"error":"unexpected EOF","code":3,"message":"unexpected EOF"}"#),
            ("/v3/watch", r#"{"error":"unexpected EOF","code":2,"message":"unexpected EOF"}"#),
        ] {
            let (sender, body) = open_body();
            let answer = fixture.gateway.handle(request("POST", path, body), open());
            let answer = tokio::task::spawn_local(answer);
            tokio::time::sleep(3 * time).await;
            assert!(!answer.is_finished(), "{path}: a silent client may begin when it likes");
            sender.send(Bytes::from_static(b"{\"lease\"")).unwrap();
            let answer = tokio::time::timeout(PATIENCE, answer).await.expect("in time").unwrap();
            assert_eq!(text(answer).await, want, "{path}");
        }
        // The second document of a call that goes on.
        let (sender, body) = open_body();
        let answer = fixture.gateway.handle(request("POST", "/v3/watch", body), open());
        sender.send(Bytes::from_static(b"{}{\"create_request\"")).unwrap();
        let mut answer = tokio::time::timeout(PATIENCE, answer).await.expect("in time");
        assert!(piece(answer.body_mut()).await.is_some());
        tokio::time::sleep(3 * time).await;
        let rest = Bytes::from_static(b":{\"key\":\"YQ==\"}}");
        assert!(sender.send(rest).is_ok(), "the body stays open, as after any bad request");
        let more = tokio::time::timeout(3 * time, answer.body_mut().frame()).await;
        assert!(more.is_err(), "and what comes too late is not looked at: {more:?}");
    });
}
