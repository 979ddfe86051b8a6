//! Tests of streaming calls.

use super::*;

#[test]
fn watch_responds_on_first_message_and_stays_open() {
    run(async {
        let fixture = Fixture::new();
        let (sender, body) = open_body();
        let call = request("POST", "/v3/watch", body);
        let mut call = fixture.gateway.handle(call, CallContext::default());
        for _ in 0..20 {
            assert!(futures::poll!(&mut call).is_pending(), "no headers yet");
            tokio::task::yield_now().await;
        }
        sender.send(r#"{"create_request":{}}{"create"#.into()).unwrap();
        let response = tokio::time::timeout(TEST_TIMEOUT, call).await.unwrap();
        assert_eq!(response.status(), StatusCode::OK);
        assert_eq!(header(&response, "grpc-metadata-content-type"), Some("application/grpc"));
        let mut body = response.into_body();
        assert_eq!(body.size_hint().exact(), None, "chunked");
        let line = "{\"result\":{\"watch_id\":\"2\"}}\n";
        assert_eq!(read_chunk(&mut body).await.as_deref(), Some(line));
        sender.send("_request\":{\"key\":\"YQ==\"}}x".into()).unwrap();
        let line = "{\"result\":{\"watch_id\":\"5\"}}\n";
        assert_eq!(read_chunk(&mut body).await.as_deref(), Some(line));
        // Malformed input closes only the request side, like the end of the body.
        drop(sender);
        for _ in 0..20 {
            tokio::task::yield_now().await;
            assert!(futures::poll!(body.frame()).is_pending(), "the watch stays open");
        }
        assert_eq!(Rc::weak_count(&fixture.fake.in_flight), 1);
        drop(body);
        fixture.wait_until_idle().await;
    });
}

#[test]
fn disconnect_before_first_message_cancels_call() {
    run(async {
        let fixture = Fixture::new();
        let call = request("POST", "/v3/watch", full(""));
        let mut call = fixture.gateway.handle(call, CallContext::default());
        while Rc::weak_count(&fixture.fake.in_flight) == 0 {
            assert!(futures::poll!(&mut call).is_pending());
            tokio::task::yield_now().await;
        }
        drop(call);
        fixture.wait_until_idle().await;
    });
}

#[test]
fn keep_alive_ends_after_last_request() {
    run(async {
        let fixture = Fixture::new();
        let lines = |ids: &[u8]| {
            let line = |id| format!("{{\"result\":{{\"ID\":\"{id}\"}}}}\n");
            ids.iter().map(line).collect::<String>()
        };
        let cases = [
            (r#"{"ID":1}{"ID":"2"}"#, lines(&[1, 2])),
            ("{\"ID\":1}\n{\"ID\":2}\n", lines(&[1, 2])),
            (r#"{"ID":1}{"ID":"x"}{"ID":3}"#, lines(&[1])),
            (r#"{"ID":1}, {"ID":2}"#, lines(&[1])),
            ("", String::new()),
        ];
        for (body, want) in cases {
            let got = fixture.call("POST", "/v3/lease/keepalive", body).await;
            assert_eq!(got, (200, want), "{body}");
        }
        let many: String = (0..200).map(|_| "{\"ID\":5}").collect();
        let (_, body) = fixture.call("POST", "/v3/lease/keepalive", &many).await;
        assert_eq!(body, lines(&[5; 200]), "more requests than the channel capacity");
        fixture.wait_until_idle().await;
    });
}

/// etcd3gw and lua-resty-etcd parse every chunk as one document.
#[test]
fn sends_each_message_in_its_own_chunk() {
    run(async {
        let fixture = Fixture::new();
        fixture.fake.fails_later.set(true);
        *fixture.fake.failure.borrow_mut() = Some(Status::new(Code::Unavailable, "gone"));
        for (path, request, want) in
            [("/v3/maintenance/snapshot", "{}", 2), ("/v3/lease/keepalive", r#"{"ID":1}"#, 2)]
        {
            let mut body =
                fixture.send(self::request("POST", path, full(request))).await.into_body();
            // Let the call queue all its messages before reading the first chunk.
            fixture.wait_until_idle().await;
            let mut chunks = Vec::new();
            while let Some(chunk) = read_chunk(&mut body).await {
                chunks.push(chunk);
            }
            assert_eq!(chunks.len(), want, "{path}: {chunks:?}");
            assert!(chunks.iter().all(|chunk| chunk.trim().lines().count() == 1), "{chunks:?}");
        }
    });
}

#[test]
fn malformed_first_request_fails_with_code_2() {
    run(async {
        let fixture = Fixture::new();
        for body in ["{", "[]", "x", "[{\"ID\":1}]", r#"{"create_request":{"key":"!"}}"#] {
            let (status, response) = fixture.call("POST", "/v3/watch", body).await;
            assert_eq!(status, 500, "{body}");
            assert!(response.contains(r#","code":2,"message":""#), "{response}");
        }
        let (status, response) = fixture.call("POST", "/v3/maintenance/snapshot", "{").await;
        assert_eq!(status, 400);
        assert!(response.contains(r#","code":3,"message":""#), "{response}");
        assert_eq!(Rc::weak_count(&fixture.fake.in_flight), 0);
    });
}

#[test]
fn stream_errors_use_stream_format() {
    run(async {
        let fixture = Fixture::new();
        let failure = Status::new(Code::Unknown, "auth: user name is empty");
        *fixture.fake.failure.borrow_mut() = Some(failure);
        let response = fixture.send(request("POST", "/v3/maintenance/snapshot", full("{}"))).await;
        assert_eq!(response.status(), StatusCode::INTERNAL_SERVER_ERROR);
        assert_eq!(header(&response, "content-type"), Some("application/json"));
        assert_eq!(header(&response, "grpc-metadata-content-type"), None);
        assert_eq!(response.body().size_hint().exact(), None, "chunked");
        assert_eq!(
            text(response).await,
            r#"{"error":{"grpc_code":2,"http_code":500,"message":"auth: user name is empty","http_status":"Internal Server Error"}}"#
        );
        fixture.fake.fails_later.set(true);
        let (status, body) = fixture.call("POST", "/v3/lease/keepalive", r#"{"ID":1}"#).await;
        assert_eq!(status, 200, "the status was sent with the first message");
        assert_eq!(
            body,
            "{\"result\":{\"ID\":\"1\"}}\n{\"error\":{\"grpc_code\":14,\"http_code\":503,\"message\":\"etcdserver: no leader\",\"http_status\":\"Service Unavailable\"}}"
        );
    });
}

#[test]
fn snapshot_sends_one_line_per_blob() {
    run(async {
        let fixture = Fixture::new();
        let got = fixture.call("POST", "/v3/maintenance/snapshot", "").await;
        let lines = "{\"result\":{\"blob\":\"b25l\"}}\n{\"result\":{\"blob\":\"dHdv\"}}\n";
        assert_eq!(got, (200, lines.to_owned()));
    });
}
