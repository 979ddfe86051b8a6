//! On malformed input the server must return an error or close the connection, keep its data, keep
//! serving other clients and not leak memory.

use std::{
    io::{Read as _, Write as _},
    net::TcpStream,
    time::{Duration, Instant},
};

use anyhow::{Context as _, Result, ensure};
use base64::{Engine as _, engine::general_purpose::STANDARD};
use serde_json::{Value, json};
use tripod_test_support::{
    client::Client,
    cluster::{Cluster, Options},
    frames,
    http::Http,
    latency,
    random::{Random, seed},
    wait,
};

/// Number of keys written before the bad input. All must survive it.
const SEEDED_KEYS: usize = 100;
/// Maximum resident memory at the end of a test, in bytes.
const RSS_MAX: u64 = 1 << 30;
/// Timeout for a well-behaved client's request.
const PROBE_TIMEOUT: Duration = Duration::from_secs(10);
/// How long to read after sending bad bytes. The server need not respond.
const READ_TIMEOUT: Duration = Duration::from_millis(150);
/// Request size limit of etcd, in bytes.
const REQUEST_BYTES_MAX: usize = 1_572_864;
/// Message size limit of the gRPC layer, in bytes.
const MESSAGE_BYTES_MAX: usize = REQUEST_BYTES_MAX + 512 * 1024;

/// A member with seeded data, plus health checks.
struct Target {
    runtime: tokio::runtime::Runtime,
    cluster: Cluster,
    probes: usize,
}

impl Target {
    fn start() -> Result<Self> {
        let runtime =
            tokio::runtime::Builder::new_multi_thread().worker_threads(1).enable_all().build()?;
        let cluster = runtime.block_on(Cluster::start(Options::candidate(1)?))?;
        let mut http = cluster.members[0].http();
        for number in 0..SEEDED_KEYS {
            let key = STANDARD.encode(format!("kept/{number:03}"));
            let response = http.post("/v3/kv/put", &json!({ "key": key, "value": "MQ==" }))?;
            ensure!(response.status == 200, "{}", response.text());
        }
        Ok(Self { runtime, cluster, probes: 0 })
    }

    fn client_port(&self) -> u16 {
        self.cluster.members[0].client_port()
    }

    /// Checks that a new client is served in time over both JSON and gRPC.
    fn check_serving(&mut self, after: &str) -> Result<()> {
        self.cluster.members[0].check_running().with_context(|| format!("after {after}"))?;
        self.probes += 1;
        let value = STANDARD.encode(self.probes.to_string());
        let start = Instant::now();
        let probe = || -> Result<()> {
            let mut http = Http::new(self.client_port()).timeout(PROBE_TIMEOUT);
            http.post("/v3/kv/put", &json!({ "key": "cHJvYmU=", "value": value }))?;
            let response = http.post("/v3/kv/range", &json!({ "key": "cHJvYmU=" }))?.json()?;
            let read = response.pointer("/kvs/0/value").and_then(Value::as_str);
            ensure!(read == Some(&value), "{response}");
            let url = self.cluster.members[0].client_url();
            self.runtime.block_on(async {
                let response = Client::with_timeout(&url, PROBE_TIMEOUT).get("probe").await?;
                ensure!(response.kvs.len() == 1, "gRPC: {response:?}");
                Ok(())
            })
        };
        probe().with_context(|| format!("after {after}"))?;
        latency::report("probe max", start.elapsed());
        Ok(())
    }

    /// Checks that memory is bounded and that the seeded keys exist before and after a restart.
    fn finish(mut self) -> Result<()> {
        let rss = resident_bytes(self.cluster.members[0].pid()?)?;
        ensure!(rss < RSS_MAX, "the server holds {} MiB", rss >> 20);
        eprintln!("bad input: {} probes, {} MiB resident", self.probes, rss >> 20);
        self.check_seeded_keys()?;
        self.cluster.members[0].kill()?;
        self.runtime.block_on(self.cluster.start_stopped())?;
        self.check_seeded_keys()?;
        self.cluster.close()
    }

    fn check_seeded_keys(&self) -> Result<()> {
        let mut http = self.cluster.members[0].http();
        let prefix = json!({ "key": "a2VwdC8=", "range_end": "a2VwdDA=", "count_only": true });
        let response = http.post("/v3/kv/range", &prefix)?.json()?;
        ensure!(response.get("count") == Some(&json!(SEEDED_KEYS.to_string())), "{response}");
        Ok(())
    }
}

fn resident_bytes(pid: u32) -> Result<u64> {
    let statm = std::fs::read_to_string(format!("/proc/{pid}/statm"))?;
    let pages: u64 = statm.split(' ').nth(1).context("statm")?.parse()?;
    Ok(pages * 4096)
}

#[test]
fn rejects_malformed_json() -> Result<()> {
    let mut target = Target::start()?;
    let deep_list = "[".repeat(200_000);
    let deep_txn = format!("{}{}", r#"{"success":[{"request_txn":"#.repeat(5_000), "1");
    let long_number = format!(r#"{{"key":"YQ==","limit":{}}}"#, "9".repeat(5_000));
    // Path, body and acceptable statuses.
    let cases: [(&str, &str, &[u16]); 24] = [
        ("/v3/kv/range", r#"{"key":"#, &[400]),
        ("/v3/kv/range", r#"{"key":"YQ==""#, &[400]),
        ("/v3/kv/range", "key=YQ==", &[400]),
        ("/v3/kv/range", "[]", &[400]),
        ("/v3/kv/range", "\"text\"", &[400]),
        ("/v3/kv/range", "17", &[400]),
        ("/v3/kv/range", "{}", &[400]),
        ("/v3/kv/range", "", &[400]),
        ("/v3/kv/range", "\u{0}", &[400]),
        ("/v3/kv/range", r#"{"key":"not base64!"}"#, &[400]),
        ("/v3/kv/range", r#"{"key":5}"#, &[400]),
        ("/v3/kv/range", r#"{"key":["YQ=="]}"#, &[400]),
        ("/v3/kv/range", r#"{"key":"YQ==","limit":"many"}"#, &[400]),
        ("/v3/kv/range", r#"{"key":"YQ==","limit":9223372036854775808}"#, &[400]),
        ("/v3/kv/range", r#"{"key":"YQ==","serializable":"yes"}"#, &[400]),
        ("/v3/kv/range", r#"{"key":"YQ==","sort_order":"SIDEWAYS"}"#, &[400]),
        ("/v3/kv/txn", r#"{"success":{"request_put":{}}}"#, &[400]),
        ("/v3/kv/txn", r#"{"success":[{"request_put":{"key":""}}]}"#, &[400]),
        ("/v3/lease/grant", r#"{"TTL":{}}"#, &[400]),
        ("/v3/kv/range", &deep_list, &[400, 500]),
        ("/v3/kv/txn", &deep_txn, &[400, 500]),
        ("/v3/kv/range", &long_number, &[400]),
        ("/v3/no/such/path", "{}", &[404]),
        ("/no/such/path", "{}", &[404]),
    ];
    for (path, body, want) in cases {
        let name = format!("{path} {}", body.chars().take(60).collect::<String>());
        let mut http = target.cluster.members[0].http();
        let response = http.call("POST", path, body.as_bytes()).with_context(|| name.clone())?;
        ensure!(want.contains(&response.status), "{name}: {} {}", response.status, response.text());
        if path.starts_with("/v3/kv") {
            let body = response.json().with_context(|| name.clone())?;
            ensure!(body.get("code").is_some_and(Value::is_number), "{name}: {body}");
        }
        target.check_serving(&name)?;
    }
    for method in ["GET", "PUT", "DELETE", "BREW"] {
        let response = target.cluster.members[0].http().call(method, "/v3/kv/put", b"{}")?;
        ensure!(matches!(response.status, 400..=405 | 501), "{method}: {}", response.status);
        target.check_serving(method)?;
    }
    target.finish()
}

#[test]
fn enforces_request_size_limit() -> Result<()> {
    let mut target = Target::start()?;
    // Name, value size, and the expected HTTP status, gRPC code and message.
    let cases = [
        ("just below the limit", REQUEST_BYTES_MAX - 512, 200, 0, ""),
        ("just above", REQUEST_BYTES_MAX + 1, 400, 3, "etcdserver: request is too large"),
        ("above the gRPC limit", MESSAGE_BYTES_MAX + 1, 429, 8, "larger than max"),
        ("far above", 8 * MESSAGE_BYTES_MAX, 429, 8, "larger than max"),
    ];
    for (name, bytes, status, code, text) in cases {
        let value = STANDARD.encode(vec![b'x'; bytes]);
        let body = json!({ "key": STANDARD.encode("big"), "value": value });
        let response = target.cluster.members[0].http().post("/v3/kv/put", &body)?;
        ensure!(response.status == status, "{name}: JSON {} {}", response.status, response.text());
        if status != 200 {
            let body = response.json()?;
            ensure!(body.get("code") == Some(&json!(code)), "{name}: {body}");
            let message = body.get("message").and_then(Value::as_str).unwrap_or("");
            ensure!(message.contains(text), "{name}: {body}");
        }
        let url = target.cluster.members[0].client_url();
        let put = target.runtime.block_on(async {
            Client::with_timeout(&url, PROBE_TIMEOUT).put("big", vec![b'y'; bytes]).await
        });
        match put {
            Ok(_) => ensure!(code == 0, "{name}: gRPC put succeeded"),
            Err(status) => {
                ensure!(i32::from(status.code()) == code, "{name}: gRPC {status}");
                ensure!(status.message().contains(text), "{name}: gRPC {status}");
            }
        }
        target.check_serving(name)?;
    }
    let big = target.cluster.members[0].http().post("/v3/kv/range", &json!({ "key": "Ymln" }))?;
    let value = big.json()?.pointer("/kvs/0/value").and_then(Value::as_str).map(str::len);
    ensure!(value == Some((REQUEST_BYTES_MAX - 512).div_ceil(3) * 4), "stored {value:?}");
    target.finish()
}

#[test]
fn rejects_garbage_on_client_port() -> Result<()> {
    let mut target = Target::start()?;
    for (name, bytes) in frames::client_garbage() {
        send(target.client_port(), &bytes);
        target.check_serving(name)?;
    }
    target.finish()
}

#[test]
fn rejects_garbage_on_peer_port() -> Result<()> {
    let mut target = Target::start()?;
    let port = target.cluster.members[0].peer_port();
    let garbage = frames::peer_garbage().into_iter().chain(frames::client_garbage());
    for (name, bytes) in garbage {
        send(port, &bytes);
        target.check_serving(name)?;
    }
    target.finish()
}

#[test]
fn survives_mutated_requests() -> Result<()> {
    let seed = seed();
    eprintln!("mutated requests: TRIPOD_TEST_SEED={seed}");
    let mut random = Random::new(seed);
    let mut target = Target::start()?;
    let (client, peer) = (target.client_port(), target.cluster.members[0].peer_port());
    let valid = frames::valid_requests();
    for round in 0..40 {
        // Send concurrently, since only the server's state afterwards matters.
        std::thread::scope(|scope| {
            for _ in 0..16 {
                let bytes = frames::mutate(random.pick(&valid).clone(), &mut random);
                let port = if random.chance(75) { client } else { peer };
                scope.spawn(move || send(port, &bytes));
            }
        });
        target.check_serving(&format!("seed {seed}, round {round}"))?;
    }
    target.finish()
}

#[test]
fn half_open_connections_do_not_block_clients() -> Result<()> {
    let mut target = Target::start()?;
    let preface = frames::PREFACE;
    // Bytes that each connection sends before it stalls.
    let prefixes: [(&str, &[u8]); 5] = [
        ("nothing", b""),
        ("half a preface", &preface[..10]),
        ("a preface", preface),
        ("half a request head", b"POST /v3/kv/put HTTP/1.1\r\nHost: x\r\nContent-Le"),
        (
            "half a body",
            b"POST /v3/kv/put HTTP/1.1\r\nHost: x\r\nContent-Length: 100\r\n\r\n{\"key\"",
        ),
    ];
    let mut open = Vec::new();
    for (name, bytes) in prefixes {
        for _ in 0..60 {
            let mut stream = connect(target.client_port())?;
            // The server may close immediately, but the client keeps its end open.
            drop(stream.write_all(bytes));
            open.push(stream);
        }
        for _ in 0..20 {
            open.push(connect(target.cluster.members[0].peer_port())?);
        }
        target.check_serving(&format!("60 connections that send {name}"))?;
    }
    drop(open);
    target.check_serving("closing all connections")?;
    target.finish()
}

fn connect(port: u16) -> Result<TcpStream> {
    // Retry, because a briefly full accept backlog is not a server failure.
    wait::eventually_blocking("connect", Duration::from_secs(5), || {
        let address = std::net::SocketAddr::from(([127, 0, 0, 1], port));
        Ok(TcpStream::connect_timeout(&address, Duration::from_secs(1))?)
    })
}

/// Sends `bytes` and briefly drains the response, ignoring connection errors.
fn send(port: u16, bytes: &[u8]) {
    let exchange = || -> Result<()> {
        let mut stream = connect(port)?;
        stream.set_write_timeout(Some(Duration::from_secs(2)))?;
        stream.set_read_timeout(Some(READ_TIMEOUT))?;
        stream.write_all(bytes)?;
        let mut sink = [0; 4096];
        let start = Instant::now();
        while start.elapsed() < READ_TIMEOUT && stream.read(&mut sink)? > 0 {}
        Ok(())
    };
    drop(exchange());
}
