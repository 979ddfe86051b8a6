//! Tests the JSON gateway over websockets with an independent client.

mod limits;

use anyhow::{Context as _, Result, bail, ensure};
use serde_json::json;
use tripod_test_support::{
    cluster::{Cluster, Options},
    http::Http,
    websocket::{Headers, Received, Socket, base64, call, post, put},
};

#[tokio::test(flavor = "multi_thread")]
async fn multiplexes_and_cancels_watches() -> Result<()> {
    let cluster = Cluster::start(Options::candidate(1)?).await?;
    let port = cluster.members[0].client_port();
    let mut watch = Socket::open(port, "/v3/watch").await?;
    for (key, id) in [("a", "1"), ("b", "2")] {
        let create = json!({"create_request": {"key": base64(key), "watch_id": id}});
        watch.send_json(create).await?;
        let created = watch.result().await?;
        ensure!(created["created"] == true && created["watch_id"] == id, "{created}");
    }
    for (key, id) in [("a", "1"), ("b", "2"), ("a", "1")] {
        put(port, key, id).await?;
        let event = watch.result().await?;
        ensure!(event["watch_id"] == id, "{event}");
        ensure!(event["events"][0]["kv"]["key"] == base64(key), "{event}");
    }
    watch.send_json(json!({"cancel_request": {"watch_id": "1"}})).await?;
    let canceled = watch.result().await?;
    ensure!(canceled["canceled"] == true && canceled["watch_id"] == "1", "{canceled}");
    put(port, "a", "unseen").await?;
    put(port, "b", "seen").await?;
    let event = watch.result().await?;
    ensure!(event["events"][0]["kv"]["value"] == base64("seen"), "{event}");
    cluster.close()
}

/// etcd never responds to a unary call over a websocket, because it waits for the end of the body.
/// Tripod treats the first document as the request.
#[tokio::test(flavor = "multi_thread")]
async fn unary_call_responds_and_closes() -> Result<()> {
    let cluster = Cluster::start(Options::candidate(1)?).await?;
    let port = cluster.members[0].client_port();
    let key = base64("k");
    let received = call(port, "/v3/kv/put", json!({"key": key, "value": base64("v")})).await?;
    assert!(
        matches!(&received[..], [Received::Json(_), Received::Closed(Some(1000))]),
        "{received:?}"
    );
    let received = call(port, "/v3/kv/range", json!({"key": key})).await?;
    let [Received::Json(range), Received::Closed(Some(1000))] = &received[..] else {
        bail!("{received:?}")
    };
    ensure!(range["kvs"][0]["value"] == base64("v") && range["count"] == "1", "{range}");
    let mut plain = Http::new(port);
    for (path, body) in [
        ("/v3/kv/put", r#"{"key":"}"#),
        ("/v3/kv/put", r#"{"key":"!"}"#),
        ("/v3/kv/put", "xxx"),
        ("/v3/kv/range", "{}"),
        ("/v3/lease/revoke", r#"{"ID":"5"}"#),
    ] {
        let mut socket = Socket::open(port, path).await?;
        socket.send_text(body).await?;
        if body.ends_with("\"}") && body.contains(":\"}") {
            // The document continues in the next message.
            socket.send_text("\"}").await?;
        }
        let Received::Json(error) = socket.next().await? else { bail!("{path} {body}: no error") };
        ensure!(error["code"].is_number() && error["message"].is_string(), "{error}");
        ensure!(matches!(socket.next().await?, Received::Closed(Some(1000))), "{path} {body}");
        if !body.contains(":\"}") {
            let want = tokio::task::block_in_place(|| plain.call("POST", path, body.as_bytes()))?;
            let mut want = want.json()?;
            if body == "xxx" {
                // The error message differs when the input does not start a document.
                want = json!({"code": want["code"], "message": error["message"],
                    "error": error["error"]});
            }
            assert_eq!(error, want, "{path} {body}");
        }
    }
    let received = call(port, "/v3/maintenance/snapshot", json!({})).await?;
    ensure!(
        received.len() > 1 && received.last() == Some(&Received::Closed(Some(1000))),
        "{}",
        received.len()
    );
    cluster.close()
}

#[tokio::test(flavor = "multi_thread")]
async fn accepts_token_as_subprotocol() -> Result<()> {
    let cluster = Cluster::start(Options::candidate(1)?.flag("--bcrypt-cost=4")).await?;
    let port = cluster.members[0].client_port();
    for (path, body) in [
        ("/v3/auth/user/add", json!({"name": "root", "password": "r"})),
        ("/v3/auth/user/grant", json!({"user": "root", "role": "root"})),
        ("/v3/auth/enable", json!({})),
    ] {
        post(port, path, body).await?;
    }
    let login = json!({"name": "root", "password": "r"});
    let login = post(port, "/v3/auth/authenticate", login).await?;
    let token = login["token"].as_str().context("missing token")?;
    let create = json!({"create_request": {"key": base64("a")}});
    let bearer = format!("Bearer, {token}");
    let cookie = format!("token={token}");
    let cases: [(Headers<'_>, bool); 6] = [
        (&[], false),
        (&[("sec-websocket-protocol", &bearer)], true),
        (&[("sec-websocket-protocol", "Bearer, nonsense.1")], false),
        (&[("sec-websocket-protocol", "Bearer, a.1"), ("authorization", token)], false),
        (&[("authorization", token)], true),
        (&[("cookie", &cookie)], false),
    ];
    for (headers, allowed) in cases {
        let opened = Socket::open_with(port, "/v3/watch", headers).await?;
        let Ok(mut watch) = opened else { bail!("handshake rejected: {headers:?}") };
        watch.send_json(create.clone()).await?;
        let created = watch.result().await?;
        assert_eq!(created.get("canceled").is_none(), allowed, "{headers:?}: {created}");
    }
    let rejected = call(port, "/v3/kv/range", json!({"key": base64("a")})).await?;
    let [Received::Json(error), Received::Closed(_)] = &rejected[..] else { bail!("{rejected:?}") };
    ensure!(error["message"] == "etcdserver: user name is empty", "{error}");
    cluster.close()
}

/// CVE-2018-1099 and similar: a web page can open a websocket to any host.
#[tokio::test(flavor = "multi_thread")]
async fn rejects_disallowed_hosts_and_origins() -> Result<()> {
    let options = Options::candidate(1)?
        .flag("--host-whitelist=127.0.0.1")
        .flag("--cors=http://a.example,http://b.example");
    let cluster = Cluster::start(options).await?;
    let port = cluster.members[0].client_port();
    let cases: [(Headers<'_>, Option<u16>); 6] = [
        (&[], None),
        (&[("origin", "http://b.example")], None),
        (&[("origin", "http://evil.example")], Some(403)),
        (&[("origin", "null")], Some(403)),
        (&[("host", "evil.example")], Some(421)),
        (&[("sec-websocket-version", "8")], Some(400)),
    ];
    for (headers, want) in cases {
        let opened = Socket::open_with(port, "/v3/watch", headers).await?;
        assert_eq!(opened.err(), want, "{headers:?}");
    }
    // Only gateway paths accept websockets.
    for path in ["/health", "/version", "/kv/a", "/v2/keys/a", "/"] {
        ensure!(Socket::open_with(port, path, &[]).await?.is_err(), "{path}");
    }
    cluster.close()
}
