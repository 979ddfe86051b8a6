//! Calls with many messages: one message, one piece of the answer.

use super::*;

#[test]
fn a_watch_answers_nothing_before_its_first_message_and_stays_open() {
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
        let response = tokio::time::timeout(PATIENCE, call).await.unwrap();
        assert_eq!(response.status(), StatusCode::OK);
        assert_eq!(header(&response, "grpc-metadata-content-type"), Some("application/grpc"));
        let mut body = response.into_body();
        assert_eq!(body.size_hint().exact(), None, "chunked");
        let line = "{\"result\":{\"watch_id\":\"2\"}}\n";
        assert_eq!(piece(&mut body).await.as_deref(), Some(line));
        sender.send("_request\":{\"key\":\"YQ==\"}}x".into()).unwrap();
        let line = "{\"result\":{\"watch_id\":\"5\"}}\n";
        assert_eq!(piece(&mut body).await.as_deref(), Some(line));
        // Rubbish closes only the request side, as the end of the body does.
        drop(sender);
        for _ in 0..20 {
            tokio::task::yield_now().await;
            assert!(futures::poll!(body.frame()).is_pending(), "the watch stays");
        }
        assert_eq!(Rc::weak_count(&fixture.script.running), 1);
        drop(body);
        fixture.until_idle().await;
    });
}

#[test]
fn a_client_that_leaves_before_the_first_message_ends_the_call() {
    run(async {
        let fixture = Fixture::new();
        let call = request("POST", "/v3/watch", full(""));
        let mut call = fixture.gateway.handle(call, CallContext::default());
        while Rc::weak_count(&fixture.script.running) == 0 {
            assert!(futures::poll!(&mut call).is_pending());
            tokio::task::yield_now().await;
        }
        drop(call);
        fixture.until_idle().await;
    });
}

#[test]
fn a_keep_alive_ends_after_the_last_request() {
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
        assert_eq!(body, lines(&[5; 200]), "more than the channels hold");
        fixture.until_idle().await;
    });
}

/// Clients that read chunk by chunk take each for one document: etcd3gw, lua-resty-etcd.
#[test]
fn messages_that_are_ready_together_are_pieces_of_their_own() {
    run(async {
        let fixture = Fixture::new();
        fixture.script.fails_later.set(true);
        *fixture.script.failure.borrow_mut() = Some(Status::new(Code::Unavailable, "gone"));
        for (path, request, want) in
            [("/v3/maintenance/snapshot", "{}", 2), ("/v3/lease/keepalive", r#"{"ID":1}"#, 2)]
        {
            let mut body =
                fixture.send(self::request("POST", path, full(request))).await.into_body();
            // All that the call has to say is there before the first piece is taken.
            fixture.until_idle().await;
            let mut pieces = Vec::new();
            while let Some(piece) = piece(&mut body).await {
                pieces.push(piece);
            }
            assert_eq!(pieces.len(), want, "{path}: {pieces:?}");
            assert!(pieces.iter().all(|piece| piece.trim().lines().count() == 1), "{pieces:?}");
        }
    });
}

#[test]
fn a_malformed_first_request_of_a_stream_is_code_2() {
    run(async {
        let fixture = Fixture::new();
        for body in ["{", "[]", "x", "[{\"ID\":1}]", r#"{"create_request":{"key":"!"}}"#] {
            let (status, answer) = fixture.call("POST", "/v3/watch", body).await;
            assert_eq!(status, 500, "{body}");
            assert!(answer.contains(r#","code":2,"message":""#), "{answer}");
        }
        let (status, answer) = fixture.call("POST", "/v3/maintenance/snapshot", "{").await;
        assert_eq!(status, 400);
        assert!(answer.contains(r#","code":3,"message":""#), "{answer}");
        assert_eq!(Rc::weak_count(&fixture.script.running), 0);
    });
}

#[test]
fn a_stream_tells_its_failure_in_its_own_shape() {
    run(async {
        let fixture = Fixture::new();
        let failure = Status::new(Code::Unknown, "auth: user name is empty");
        *fixture.script.failure.borrow_mut() = Some(failure);
        let response = fixture.send(request("POST", "/v3/maintenance/snapshot", full("{}"))).await;
        assert_eq!(response.status(), StatusCode::INTERNAL_SERVER_ERROR);
        assert_eq!(header(&response, "content-type"), Some("application/json"));
        assert_eq!(header(&response, "grpc-metadata-content-type"), None);
        assert_eq!(response.body().size_hint().exact(), None, "chunked");
        assert_eq!(
            text(response).await,
            r#"{"error":{"grpc_code":2,"http_code":500,"message":"auth: user name is empty","http_status":"Internal Server Error"}}"#
        );
        fixture.script.fails_later.set(true);
        let (status, body) = fixture.call("POST", "/v3/lease/keepalive", r#"{"ID":1}"#).await;
        assert_eq!(status, 200, "the first message decided");
        assert_eq!(
            body,
            "{\"result\":{\"ID\":\"1\"}}\n{\"error\":{\"grpc_code\":14,\"http_code\":503,\"message\":\"etcdserver: no leader\",\"http_status\":\"Service Unavailable\"}}"
        );
    });
}

#[test]
fn a_snapshot_is_a_line_for_each_blob() {
    run(async {
        let fixture = Fixture::new();
        let got = fixture.call("POST", "/v3/maintenance/snapshot", "").await;
        let lines = "{\"result\":{\"blob\":\"b25l\"}}\n{\"result\":{\"blob\":\"dHdv\"}}\n";
        assert_eq!(got, (200, lines.to_owned()));
    });
}
