//! Asks the store for large or many events and responses in each protocol, and reads none of them.

use anyhow::{Context as _, Result, ensure};
use base64::{Engine as _, engine::general_purpose::STANDARD};
use prost::Message as _;
use serde_json::json;
use tokio::{
    io::{AsyncReadExt as _, AsyncWriteExt as _},
    net::TcpStream,
    time::timeout,
};
use tripod_proto::etcdserverpb as pb;
use tripod_test_support::{
    cluster::START_TIMEOUT,
    frames::{DATA, END_HEADERS, END_STREAM, HEADERS, PREFACE, WATCH, frame, header, on_streams},
    namespaces,
    tenants::Fixture,
    wait,
};

use super::{
    Attack, OK, Port, SWITCHING, http2, run_all, sample, start,
    users::{OBSERVE, calls, compress, post, websocket},
};

const REFLECTION: &str = "/grpc.reflection.v1.ServerReflection/ServerReflectionInfo";
const LARGE_BYTES: usize = 1_000_000;
/// About as many streams as a connection can open whatever the others do.
const STREAMS: u32 = 16;
/// Number of transactions of 100 small keys below `m/`.
const BATCHES: usize = 40;

/// Returns a put of control characters, which JSON expands most.
fn put(key: &str, bytes: usize) -> serde_json::Value {
    json!({ "key": STANDARD.encode(key), "value": STANDARD.encode(vec![1; bytes]) })
}

fn puts(key: &str, bytes: usize, count: usize) -> Vec<Vec<u8>> {
    vec![post("/v3/kv/put", "", &put(key, bytes).to_string(), 1); count]
}

/// Returns a request on HTTP/1.1 and on HTTP/2 streams. It is a POST if it has a body.
fn requests(what: &str, path: &str, body: &str, streams: u32) -> [Attack; 2] {
    let method = if body.is_empty() { "GET" } else { "POST" };
    let fields = [(":method", method), (":scheme", "http"), (":path", path), (":authority", "a")];
    let mut block = fields.map(|(name, value)| header(name, value)).concat();
    block.extend(header("accept", "application/json"));
    let streams = on_streams(streams, |id| {
        [frame(HEADERS, END_HEADERS, id, &block), frame(DATA, END_STREAM, id, body.as_bytes())]
            .concat()
    });
    let text = format!(
        "{method} {path} HTTP/1.1\r\nhost: a\r\naccept: application/json\r\n\
         content-length: {}\r\n\r\n{body}",
        body.len()
    );
    [
        Attack::new(Port::Store, &format!("{what} on HTTP/1.1"), text.into()).expecting(OK),
        Attack::new(Port::Store, &format!("{what} on HTTP/2"), http2(&streams)),
    ]
}

/// Returns a watch of `{directory}/` in each protocol.
fn watches(directory: &str, start_revision: i64, prev_kv: bool, streams: u32) -> Vec<Attack> {
    let (key, end) = (format!("{directory}/"), format!("{directory}0"));
    let body = json!({ "create_request": {
        "key": STANDARD.encode(&key), "range_end": STANDARD.encode(&end),
        "start_revision": start_revision, "prev_kv": prev_kv,
    } });
    let body = body.to_string().repeat(2);
    let start = if start_revision > 0 { format!("&rev={start_revision}") } else { String::new() };
    let events = format!("/kv/{key}?prefix&watch{start}");
    let (key, range_end) = (key.into(), end.into());
    let create =
        pb::WatchCreateRequest { key, range_end, start_revision, prev_kv, ..Default::default() };
    let request_union = Some(pb::watch_request::RequestUnion::CreateRequest(create));
    let request = pb::WatchRequest { request_union }.encode_to_vec();
    let mut attacks = vec![
        Attack::new(Port::Store, "gRPC watches", calls(&[WATCH], "", streams, &request, 2)),
        Attack::new(Port::Store, "WebSocket watches", websocket("", &body)).expecting(SWITCHING),
    ];
    attacks.extend(requests("JSON watches", "/v3/watch", &body, streams));
    if !prev_kv {
        attacks.extend(requests("server-sent events", &events, "", streams));
    }
    attacks
}

/// `revision` precedes the writes of [`fill`].
fn generate(revision: i64) -> Vec<Attack> {
    let field = |number, value: &[u8]| {
        let mut message = Vec::new();
        prost::encoding::bytes::encode(number, &value.to_vec(), &mut message);
        message
    };
    let grpc = |what, path, request: Vec<u8>, count| {
        Attack::new(Port::Store, what, calls(&[path], "", STREAMS, &request, count))
    };
    let mut attacks = vec![
        grpc("observers of a large value", OBSERVE, field(1, b"l"), 1),
        grpc("reflection of a file", REFLECTION, field(4, b"etcdserverpb.KV"), 30),
        grpc(
            "reflection of a long name",
            REFLECTION,
            compress(&field(4, &vec![1; LARGE_BYTES])),
            2,
        ),
    ];
    for (what, path, body) in [
        ("JSON observers of a large value", "/v3/election/observe", r#"{"name":"bA=="}"#),
        ("ranges of 2 MB", "/v3/kv/range", r#"{"key":"bC8=","range_end":"bDA=","limit":2}"#),
        ("ranges of 5 MB", "/v3/kv/range", r#"{"key":"bC8=","range_end":"bDA="}"#),
        ("listings of large values", "/kv/l/?prefix&limit=1", ""),
        ("v2 reads of a large value", "/v2/keys/l", ""),
        ("v2 watches of a large value", "/v2/keys/l?wait=true&waitIndex=1", ""),
    ] {
        attacks.extend(requests(what, path, body, STREAMS));
    }
    let delete = post("/v3/kv/deleterange", "", r#"{"key":"bS8=","range_end":"bTA="}"#, 1);
    // So few connections do not crowd a thread, and some of them get the consensus thread.
    let filtered =
        r#"{"key":"bS8=","range_end":"bTA=","serializable":true,"min_mod_revision":99999999}"#;
    let few = watches("m", revision + 1, false, 1000).into_iter();
    for attack in few.chain(requests("filtered ranges", "/v3/kv/range", filtered, 1000)) {
        let attack = Attack { connections: 8, ..attack.renamed("with 1,000 streams") };
        attacks.extend(attack.input.starts_with(PREFACE).then_some(attack));
    }
    let watches = |directory, start, prev_kv| watches(directory, start, prev_kv, STREAMS);
    for (what, watches, writes) in [
        ("of large events", watches("l", 0, false), puts("l/0", LARGE_BYTES, 3)),
        ("of many events", watches("s", 0, false), puts("s/0", 3900, 40)),
        ("of large previous values", watches("l", 0, true), puts("l/0", 1, 1)),
        ("of large past events", watches("l", revision + 1, false), Vec::new()),
        ("of a large delete", watches("m", 0, false), vec![delete]),
    ] {
        attacks.extend(
            watches.into_iter().map(|it| Attack { writes: writes.clone(), ..it.renamed(what) }),
        );
    }
    attacks
}

/// Sends HTTP requests, whose responses must start with `want`.
async fn write(fixture: &Fixture, requests: &[Vec<u8>], want: &[u8]) -> Result<()> {
    // New connections may have to wait once the first event is out.
    let connect = |_| TcpStream::connect(Port::Store.address(fixture));
    let sockets = futures::future::try_join_all(requests.iter().map(connect)).await?;
    for (mut socket, request) in sockets.into_iter().zip(requests) {
        let mut status = [0; OK.len()];
        socket.write_all(request).await?;
        timeout(START_TIMEOUT, socket.read_exact(&mut status)).await.context("a write")??;
        ensure!(status == want, "{}", status.escape_ascii());
    }
    Ok(())
}

/// Sends `writes` once the member has at least `watchers`.
pub(super) async fn write_when_watched(
    fixture: &Fixture,
    writes: &[Vec<u8>],
    watchers: usize,
) -> Result<()> {
    wait::eventually("the watchers", START_TIMEOUT, || async {
        let metrics = fixture.cluster.members[0].http().get("/metrics")?.text();
        let count =
            metrics.lines().find_map(|it| it.strip_prefix("etcd_debugging_mvcc_watcher_total "));
        ensure!(count.unwrap_or_default().parse::<usize>()? >= watchers, "{count:?} of {watchers}");
        Ok(())
    })
    .await?;
    write(fixture, writes, OK).await
}

/// Writes five large keys below `l/`, and many small ones below `m/`.
async fn fill(fixture: &Fixture) -> Result<()> {
    let large = (0..5).flat_map(|index| puts(&format!("l/{index}"), LARGE_BYTES, 1));
    let small = (0..BATCHES).map(|batch| {
        let put = |index| json!({ "request_put": put(&format!("m/{batch}/{index}"), 1) });
        let success: Vec<_> = (0..100).map(put).collect();
        post("/v3/kv/txn", "", &json!({ "success": success }).to_string(), 1)
    });
    write(fixture, &large.chain(small).collect::<Vec<_>>(), OK).await
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn no_unread_response_takes_a_member_over_the_limit() -> Result<()> {
    if !namespaces::enter()? {
        return Ok(());
    }
    // The kernel's buffers would otherwise take the responses.
    for name in ["tcp_rmem", "tcp_wmem"] {
        std::fs::write(format!("/proc/sys/net/ipv4/{name}"), "4096 65536 262144")?;
    }
    let (mut search, certificates) = start().await?;
    let form = format!("value={}", "%01".repeat(LARGE_BYTES));
    let request = format!(
        "PUT /v2/keys/l HTTP/1.1\r\nhost: a\r\ncontent-length: {}\r\n\
         content-type: application/x-www-form-urlencoded\r\n\r\n{form}",
        form.len()
    );
    write(&search.fixture, &[request.into()], b"HTTP/1.1 201").await?;
    for Attack { name, .. } in sample(generate(0), 1, |it| &it.name) {
        // The member may still be busy with the last attack.
        let prepare = || async {
            search.make_room().await?;
            let revision = search.client().status().await?.header.context("no header")?.revision;
            fill(&search.fixture).await.map(|()| revision)
        };
        let revision = wait::eventually("the keys", START_TIMEOUT * 6, prepare).await?;
        let attack = generate(revision).into_iter().find(|it| it.name == name);
        run_all(&mut search, &certificates, attack).await?;
    }
    search.finish().await
}
