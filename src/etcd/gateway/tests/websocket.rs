//! Tests of WebSocket upgrades and of calls over a WebSocket.

use tripod_net::transport::service::{CertificateIdentity, Websocket};

use super::*;

/// Sends a WebSocket upgrade request.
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
    let response = fixture.gateway.handle(request, context);
    tokio::time::timeout(TEST_TIMEOUT, response).await.expect("timed out waiting for the response")
}

#[test]
fn upgrades_only_allowed_gateway_requests() {
    run(async {
        let upgradable =
            || CallContext { websocket: Websocket::Upgradable, ..CallContext::default() };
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
            let response = handshake(&fixture, method, path, upgradable()).await;
            assert_eq!(response.status().as_u16(), want, "{method} {path}");
        }
        let rejection = handshake(&fixture, "POST", "/v3/watch", upgradable()).await;
        assert_eq!(header(&rejection, "sec-websocket-version"), Some("13"));
        let accepted = handshake(&fixture, "GET", "/v3/watch", upgradable()).await;
        assert_eq!(header(&accepted, "sec-websocket-accept"), Some("s3pPLMBiTxaQ9kYGzzhZRbK+xOo="));
        // Connections that cannot be upgraded, such as HTTP/2.
        let response = handshake(&fixture, "GET", "/v3/watch", CallContext::default()).await;
        assert_eq!(response.status(), StatusCode::METHOD_NOT_ALLOWED);
        let response =
            handshake(&Fixture::without_gateway(), "GET", "/v3/watch", upgradable()).await;
        assert_eq!(response.status(), StatusCode::NOT_FOUND);
        // CVE-2018-16886: the gateway must not authenticate by common name.
        let fixture = Fixture::with_health(FakeHealth { auth: true, ..FakeHealth::default() });
        let with_cert = CallContext {
            certificate: CertificateIdentity::with_common_name("root"),
            ..upgradable()
        };
        let response = handshake(&fixture, "GET", "/v3/watch", with_cert).await;
        assert_eq!(response.status(), StatusCode::BAD_REQUEST);
    });
}

#[test]
fn unary_call_uses_first_document() {
    run(async {
        let fixture = Fixture::new();
        let open = || CallContext { websocket: Websocket::Open, ..CallContext::default() };
        let (sender, body) = open_body();
        let response = fixture.gateway.handle(request("POST", "/v3/kv/put", body), open());
        sender.send(Bytes::from_static(b"{\"lease\"")).unwrap();
        sender.send(Bytes::from_static(b":\"7\"}\n{\"lease\":\"8\"}")).unwrap();
        let response = tokio::time::timeout(TEST_TIMEOUT, response)
            .await
            .expect("timed out waiting for the response");
        assert_eq!(text(response).await, r#"{"header":{"revision":"7"}}"#);
        assert!(sender.is_closed(), "the body was dropped");
    });
}

/// A client may idle between documents but not within one, because its bytes are buffered.
#[test]
fn partial_document_times_out() {
    run(async {
        let timeout = Duration::from_millis(100);
        let config = GatewayConfig { body_timeout: timeout, ..GatewayConfig::default() };
        let fixture = Fixture::with_config(config);
        let open = || CallContext { websocket: Websocket::Open, ..CallContext::default() };
        for (path, want) in [
            ("/v3/kv/put", r#"{"error":"unexpected EOF","code":3,"message":"unexpected EOF"}"#),
            ("/v3/watch", r#"{"error":"unexpected EOF","code":2,"message":"unexpected EOF"}"#),
        ] {
            let (sender, body) = open_body();
            let response = fixture.gateway.handle(request("POST", path, body), open());
            let response = tokio::task::spawn_local(response);
            tokio::time::sleep(3 * timeout).await;
            assert!(!response.is_finished(), "{path}: an idle client must not time out");
            sender.send(Bytes::from_static(b"{\"lease\"")).unwrap();
            let response =
                tokio::time::timeout(TEST_TIMEOUT, response).await.expect("timed out").unwrap();
            assert_eq!(text(response).await, want, "{path}");
        }
        // The timeout also applies to later documents of a stream.
        let (sender, body) = open_body();
        let response = fixture.gateway.handle(request("POST", "/v3/watch", body), open());
        sender.send(Bytes::from_static(b"{}{\"create_request\"")).unwrap();
        let mut response = tokio::time::timeout(TEST_TIMEOUT, response).await.expect("timed out");
        assert!(read_chunk(response.body_mut()).await.is_some());
        tokio::time::sleep(3 * timeout).await;
        let rest = Bytes::from_static(b":{\"key\":\"YQ==\"}}");
        assert!(sender.send(rest).is_ok(), "the body stays open, as after any bad request");
        let more = tokio::time::timeout(3 * timeout, response.body_mut().frame()).await;
        assert!(more.is_err(), "late data must be ignored: {more:?}");
    });
}
