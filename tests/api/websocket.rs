//! Tests the JSON gateway over websockets with an independent client. Behavior that etcd supports
//! is compared with etcd; the rest are Tripod extensions.

mod limits;

use std::time::Duration;

use anyhow::{Context as _, Result, bail, ensure};
use base64::{Engine as _, prelude::BASE64_STANDARD};
use futures::{SinkExt as _, StreamExt as _};
use serde_json::{Value, json};
use tokio::{net::TcpStream, time::timeout};
use tokio_tungstenite::{
    WebSocketStream, client_async,
    tungstenite::{Error, Message, client::IntoClientRequest as _, http::HeaderValue},
};

use crate::support::{
    cluster::{Cluster, Options},
    http::Http,
};

/// Timeout for an expected message.
const TIMEOUT: Duration = Duration::from_secs(20);

fn base64(text: &str) -> String {
    BASE64_STANDARD.encode(text)
}

/// Extra handshake headers.
type Headers<'a> = &'a [(&'static str, &'a str)];

/// A message received from the server.
#[derive(Debug, PartialEq)]
enum Received {
    /// A text message that parses as JSON.
    Json(Value),
    /// Any other text.
    Text(String),
    /// The connection closed, with the close frame's code if there was one.
    Closed(Option<u16>),
}

/// One websocket.
struct Socket(WebSocketStream<TcpStream>);

impl Socket {
    async fn open(port: u16, path: &str) -> Result<Self> {
        Self::open_with(port, path, &[]).await?.map_err(|status| anyhow::anyhow!("status {status}"))
    }

    /// Returns the websocket, or the HTTP status if the handshake is rejected.
    async fn open_with(port: u16, path: &str, headers: Headers<'_>) -> Result<Result<Self, u16>> {
        let mut request = format!("ws://127.0.0.1:{port}{path}").into_client_request()?;
        for (name, value) in headers {
            request.headers_mut().insert(*name, HeaderValue::from_str(value)?);
        }
        let stream = TcpStream::connect(("127.0.0.1", port)).await?;
        match timeout(TIMEOUT, client_async(request, stream)).await? {
            Ok((socket, _)) => Ok(Ok(Self(socket))),
            Err(Error::Http(response)) => Ok(Err(response.status().as_u16())),
            Err(error) => Err(error.into()),
        }
    }

    async fn send_text(&mut self, text: &str) -> Result<()> {
        Ok(self.0.send(Message::text(text)).await?)
    }

    async fn send_json(&mut self, value: Value) -> Result<()> {
        self.send_text(&value.to_string()).await
    }

    async fn next(&mut self) -> Result<Received> {
        loop {
            match timeout(TIMEOUT, self.0.next())
                .await
                .context("timed out waiting for a message")?
            {
                Some(Ok(Message::Text(text))) => {
                    let json = serde_json::from_str(&text).map(Received::Json);
                    return Ok(json.unwrap_or_else(|_| Received::Text(text.to_string())));
                }
                Some(Ok(Message::Close(close))) => {
                    return Ok(Received::Closed(close.map(|close| close.code.into())));
                }
                Some(Ok(Message::Ping(_) | Message::Pong(_))) => {}
                None | Some(Err(Error::Protocol(_) | Error::Io(_) | Error::ConnectionClosed)) => {
                    return Ok(Received::Closed(None));
                }
                other => bail!("unexpected: {other:?}"),
            }
        }
    }

    /// Returns the next message, which must be a result.
    async fn result(&mut self) -> Result<Value> {
        match self.next().await? {
            Received::Json(mut value) if value["result"].is_object() => Ok(value["result"].take()),
            other => bail!("no result: {other:?}"),
        }
    }
}

/// Sends one request and collects all messages until the websocket closes.
async fn call(port: u16, path: &str, body: Value) -> Result<Vec<Received>> {
    let mut socket = Socket::open(port, path).await?;
    socket.send_json(body).await?;
    let mut received = Vec::new();
    loop {
        let next = socket.next().await?;
        let is_closed = matches!(next, Received::Closed(_));
        received.push(next);
        if is_closed {
            return Ok(received);
        }
    }
}

/// Sends a request over plain HTTP.
async fn post(port: u16, path: &'static str, body: Value) -> Result<Value> {
    tokio::task::spawn_blocking(move || {
        let response = Http::new(port).post(path, &body)?;
        ensure!(response.status == 200, "{path}: {}", response.text());
        response.json()
    })
    .await?
}

async fn put(port: u16, key: &str, value: &str) -> Result<Value> {
    post(port, "/v3/kv/put", json!({"key": base64(key), "value": base64(value)})).await
}

/// Strips the cluster-specific parts of a message.
fn normalize(mut received: Received) -> Received {
    if let Received::Json(value) = &mut received
        && let Some(header) = value.pointer_mut("/result/header").and_then(Value::as_object_mut)
    {
        for name in ["cluster_id", "member_id", "raft_term"] {
            header.remove(name);
        }
    }
    // Error messages for malformed documents are implementation-specific.
    if let Received::Json(value) = &mut received
        && value["code"] == 2
    {
        *value = json!({"code": 2});
    }
    // etcd closes the connection without a close frame.
    if let Received::Closed(_) = received { Received::Closed(None) } else { received }
}

/// Runs typical etcd client sessions and returns everything the server sent.
async fn record_transcript(port: u16) -> Result<Vec<Received>> {
    let mut received = Vec::new();
    let create =
        |key: &str, id: &str| json!({"create_request": {"key": base64(key), "watch_id": id}});

    // The parameter has no effect in etcd either, whose proxy makes every request a POST.
    let mut watch = Socket::open(port, "/v3/watch?method=PUT").await?;
    watch.send_json(create("a", "7")).await?;
    received.push(watch.next().await?);
    watch.send_json(create("b", "8")).await?;
    received.push(watch.next().await?);
    put(port, "a", "1").await?;
    received.push(watch.next().await?);
    watch.send_json(json!({"progress_request": {}})).await?;
    received.push(watch.next().await?);
    watch.send_json(json!({"cancel_request": {"watch_id": "7"}})).await?;
    received.push(watch.next().await?);
    put(port, "a", "2").await?;
    put(port, "b", "1").await?;
    received.push(watch.next().await?);
    // Document boundaries need not match message boundaries.
    watch.send_text(&format!("{}{}", create("c", "9"), create("d", "10"))).await?;
    received.push(watch.next().await?);
    received.push(watch.next().await?);
    watch.send_text("{\"create_request\":").await?;
    watch.0.send(Message::binary(&b"{\"key\":\"ZQ==\"}}"[..])).await?;
    received.push(watch.next().await?);
    watch.0.close(None).await?;
    received.push(watch.next().await?);

    post(port, "/v3/lease/grant", json!({"ID": "77", "TTL": "100"})).await?;
    let mut keep_alive = Socket::open(port, "/v3beta/lease/keepalive").await?;
    for id in ["77", "77", "78"] {
        keep_alive.send_json(json!({"ID": id})).await?;
        received.push(keep_alive.next().await?);
    }

    for (path, text) in [
        ("/v3/watch", "xxx"),
        ("/v3/lease/keepalive", "xxx"),
        ("/v3/nothing", "{}"),
        ("/v3/kv/range/", "{}"),
    ] {
        let mut socket = Socket::open(port, path).await?;
        // For an unknown path, the server responds and closes without reading, so the send may
        // fail.
        let _ = socket.send_text(text).await;
        received.push(socket.next().await?);
        received.push(socket.next().await?);
    }
    Ok(received.into_iter().map(normalize).collect())
}

#[tokio::test(flavor = "multi_thread")]
async fn websocket_sessions_match_etcd() -> Result<()> {
    let reference = Cluster::start(Options::reference()?.flag("--unsafe-no-fsync")).await?;
    let candidate = Cluster::start(Options::candidate(1)?).await?;
    let want = record_transcript(reference.members[0].client_port()).await?;
    let got = record_transcript(candidate.members[0].client_port()).await?;
    assert_eq!(got, want);
    reference.close()?;
    candidate.close()
}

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
