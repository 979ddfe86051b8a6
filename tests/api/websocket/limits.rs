//! Websocket clients that send oversized or invalid data, or do not read.

use std::time::Duration;

use anyhow::{Context as _, Result, bail, ensure};
use futures::SinkExt as _;
use serde_json::json;
use tokio::{
    io::{AsyncReadExt as _, AsyncWriteExt as _},
    net::TcpStream,
    time::timeout,
};
use tokio_tungstenite::tungstenite::Message;
use tripod_test_support::{
    cluster::{Cluster, Options},
    http::Http,
    random::{Random, seed},
    websocket::{Received, Socket, TIMEOUT, base64, call, put},
};

#[tokio::test(flavor = "multi_thread")]
async fn rejects_oversized_messages() -> Result<()> {
    let cluster = Cluster::start(Options::candidate(1)?).await?;
    let port = cluster.members[0].client_port();
    let large = |bytes: usize| json!({"key": base64("k"), "value": base64(&"x".repeat(bytes))});
    let received = call(port, "/v3/kv/put", large(1 << 20)).await?;
    ensure!(
        matches!(&received[..], [Received::Json(_), Received::Closed(Some(1000))]),
        "{received:?}"
    );
    let read = call(port, "/v3/kv/range", json!({"key": base64("k")})).await?;
    let [Received::Json(range), _] = &read[..] else { bail!("{}", read.len()) };
    ensure!(range["kvs"][0]["value"].as_str().is_some_and(|value| value.len() > 1 << 20));
    for bytes in [1_600_000, 2_500_000] {
        let received = call(port, "/v3/kv/put", large(bytes)).await?;
        let [Received::Json(error), Received::Closed(Some(1000))] = &received[..] else {
            bail!("{received:?}")
        };
        let want =
            tokio::task::block_in_place(|| Http::new(port).post("/v3/kv/put", &large(bytes)))?;
        assert_eq!(*error, want.json()?);
    }
    // Exceed the hard limit, first with one message and then with one document split across
    // messages.
    let mut socket = Socket::open(port, "/v3/kv/put").await?;
    let sent = socket.0.send(Message::binary(vec![b' '; 9 << 20])).await;
    match socket.next().await? {
        Received::Closed(Some(1009)) => {}
        other => bail!("{sent:?}, {other:?}"),
    }
    let mut socket = Socket::open(port, "/v3/watch").await?;
    socket.send_text("{\"create_request\":{\"key\":\"").await?;
    let chunk = "A".repeat(1 << 20);
    for _ in 0..12 {
        if socket.send_text(&chunk).await.is_err() {
            break;
        }
    }
    let Received::Json(error) = socket.next().await? else { bail!("no error") };
    ensure!(error["code"] == 8, "{error}");
    put(port, "k", "small").await?;
    cluster.close()
}

#[tokio::test(flavor = "multi_thread")]
async fn garbage_closes_only_its_own_websocket() -> Result<()> {
    let cluster = Cluster::start(Options::candidate(1)?).await?;
    let port = cluster.members[0].client_port();
    let mut healthy = Socket::open(port, "/v3/lease/keepalive").await?;
    let seed = seed();
    eprintln!("websocket: TRIPOD_TEST_SEED={seed}");
    let mut random = Random::new(seed);
    for round in 0..40 {
        let mut stream = TcpStream::connect(("127.0.0.1", port)).await?;
        let head = "GET /v3/watch HTTP/1.1\r\nHost: a\r\nUpgrade: websocket\r\nConnection: Upgrade\r\n\
                    Sec-WebSocket-Version: 13\r\nSec-WebSocket-Key: AAAA\r\n\r\n";
        let mut bytes = head.as_bytes().to_vec();
        // Start with an unmasked frame, so that the random bytes cannot form a valid message.
        bytes.extend_from_slice(&[0x81, 0x7f & random.bits().to_le_bytes()[0]]);
        for _ in 0..round * 20 {
            bytes.extend_from_slice(&random.bits().to_le_bytes());
        }
        stream.write_all(&bytes).await?;
        let mut got = Vec::new();
        let read = timeout(TIMEOUT, stream.read_to_end(&mut got)).await;
        ensure!(read.is_ok(), "round {round}: connection is still open");
        ensure!(got.starts_with(b"HTTP/1.1 101"), "round {round}");
        ensure!(got.ends_with(b"incorrect mask flag"), "round {round}");
    }
    healthy.send_json(json!({"ID": "5"})).await?;
    ensure!(healthy.result().await?["ID"] == "5");
    cluster.close()
}

/// Unread events stay in the store instead of being buffered, and all are eventually delivered.
#[tokio::test(flavor = "multi_thread")]
async fn slow_reader_gets_all_events_without_blocking_writers() -> Result<()> {
    const PUTS: usize = 300;
    let cluster = Cluster::start(Options::candidate(1)?).await?;
    let port = cluster.members[0].client_port();
    let mut slow = Socket::open(port, "/v3/watch").await?;
    slow.send_json(json!({"create_request": {"key": base64("k")}})).await?;
    slow.result().await?;
    let value = "v".repeat(64 << 10);
    for index in 0..PUTS {
        let value = format!("{index}:{value}");
        timeout(Duration::from_secs(5), put(port, "k", &value))
            .await
            .context("put blocked on the slow reader")??;
    }
    let mut next = 0;
    while next < PUTS {
        let message = slow.result().await?;
        for event in message["events"].as_array().context("events")? {
            let want = base64(&format!("{next}:{value}"));
            ensure!(event["kv"]["value"] == want, "event {next}");
            next += 1;
        }
    }
    cluster.close()
}
