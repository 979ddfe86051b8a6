//! Websocket sessions must get the same responses from etcd and Tripod.

use anyhow::Result;
use futures::SinkExt as _;
use serde_json::{Value, json};
use tokio_tungstenite::tungstenite::Message;
use tripod_test_support::{
    cluster::{Cluster, Options},
    websocket::{Received, Socket, base64, post, put},
};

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
