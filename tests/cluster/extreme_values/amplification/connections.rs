//! Opens, floods and stalls connections and streams on every port.

use std::{net::Ipv4Addr, time::Duration};

use anyhow::Result;
use futures::StreamExt as _;
use serde_json::{Value, json};
use tokio::{
    io::{AsyncWrite, AsyncWriteExt as _},
    net::TcpStream,
    time::{sleep, timeout},
};
use tripod::net::tls::{Connector, Settings, Trust};
use tripod_test_support::{
    frames::{
        DATA, END_HEADERS, END_STREAM, HEADERS, PREFACE, PUT, RST_STREAM, SETTINGS, WATCH, call,
        frame, header, on_streams,
    },
    target::size,
};

use super::{LIMIT_BYTES, Search, sample};
use crate::extreme_values::Fixture;

/// Number of connections of an attack, and of those that are sending at a time.
const CONNECTIONS: usize = 2000;
const SENDERS: usize = 16;
/// `SETTINGS_INITIAL_WINDOW_SIZE = 0`.
const NO_WINDOW: [u8; 6] = [0, 4, 0, 0, 0, 0];
const CONFIG_MAPS: &str = "/api/v1/namespaces/a/configmaps";
/// The attacks that have been worst, which every sample includes.
const KNOWN: [&str; 4] = [
    "Anonymous: GET /api on HTTP/2 streams without a window",
    "Store: GET /kv/large on HTTP/2 streams with a window of one byte",
    "Anonymous: a long path on HTTP/2 streams with a window of one byte",
    "Store: POST /v3/kv/put with an unfinished body",
];

#[derive(Clone, Copy, Debug, PartialEq)]
enum Port {
    /// The Kubernetes API, without and with credentials.
    Anonymous,
    Tenant,
    Store,
    Peer,
}

/// What each connection sends. It then stays open, and reads nothing.
struct Attack {
    name: String,
    port: Port,
    input: Vec<u8>,
}

fn http2(frames: &[u8]) -> Vec<u8> {
    [PREFACE, &frame(SETTINGS, 0, 0, &NO_WINDOW), frames].concat()
}

/// Returns the ways to misuse a stream with the header `block`.
fn stream_inputs(block: &[u8], has_body: bool) -> Vec<(&'static str, Vec<u8>)> {
    let open = |id| frame(HEADERS, END_HEADERS | if has_body { 0 } else { END_STREAM }, id, block);
    let reset = |id| [open(id), frame(RST_STREAM, 0, id, &[0, 0, 0, 8])].concat();
    // The first stream indexes the field `a: b`, and each byte of the others repeats it.
    let repeated = |id| {
        let fields = if id == 1 { vec![0x40, 1, b'a', 1, b'b'] } else { vec![0x80 | 62; 1500] };
        frame(HEADERS, END_HEADERS, id, &[block, &fields].concat())
    };
    // With one byte of window, a server may take the whole response and buffer it.
    let one_byte = frame(SETTINGS, 0, 0, &[0, 4, 0, 0, 0, 1]);
    let mut inputs = vec![
        (
            "on HTTP/2 streams with a window of one byte",
            http2(&[one_byte, on_streams(1000, open)].concat()),
        ),
        ("on HTTP/2 streams without a window", http2(&on_streams(1000, open))),
        ("on more HTTP/2 streams than are allowed", http2(&on_streams(20_000, open))),
        ("on HTTP/2 streams that are reset", http2(&on_streams(5000, reset))),
        ("with compressed headers", http2(&on_streams(1000, repeated))),
    ];
    // The start of a gRPC message of a megabyte.
    let data = [&[0, 0, 16, 0, 0][..], &[b' '; 15_000]].concat();
    let unfinished = |id| [open(id), frame(DATA, 0, id, &data)].concat();
    inputs.extend(has_body.then(|| ("with unfinished DATA", http2(&on_streams(64, unfinished)))));
    // Each piece of the body may keep a read buffer alive, which an ignored frame fills.
    let piece = |id| [frame(DATA, 0, id, &[b' '; 256]), frame(0xee, 0, 0, &[0; 8000])].concat();
    let sparse = |id| [open(id), piece(id).repeat(100)].concat();
    inputs.extend(has_body.then(|| ("with sparse DATA", http2(&on_streams(64, sparse)))));
    inputs
}

fn generate() -> Vec<Attack> {
    let mut attacks = Vec::new();
    let (large, watch) = (format!("{CONFIG_MAPS}/large"), format!("{CONFIG_MAPS}?watch=1"));
    for (port, method, path) in [
        (Port::Anonymous, "GET", "/api"),
        (Port::Anonymous, "GET", "/readyz"),
        (Port::Anonymous, "POST", CONFIG_MAPS),
        (Port::Tenant, "GET", &large),
        (Port::Tenant, "GET", &watch),
        (Port::Tenant, "GET", "/openapi/v2"),
        (Port::Tenant, "POST", CONFIG_MAPS),
        (Port::Store, "GET", "/kv/large"),
        (Port::Store, "GET", "/metrics"),
        (Port::Store, "POST", "/v3/kv/put"),
        (Port::Store, "POST", "/v3/watch"),
        (Port::Store, "PUT", "/v2/keys/a"),
        (Port::Peer, "POST", "/"),
    ] {
        let user = (port == Port::Tenant)
            .then_some(("impersonate-user", "system:serviceaccount:a:default"));
        let line = user.map(|(name, user)| format!("{name}: {user}\r\n")).unwrap_or_default();
        let head = format!("{method} {path} HTTP/1.1\r\nhost: 127.0.0.1\r\n{line}");
        let fields = [
            (":method", method),
            (":scheme", "http"),
            (":path", path),
            (":authority", "127.0.0.1"),
        ];
        let block: Vec<u8> =
            fields.into_iter().chain(user).flat_map(|(name, it)| header(name, it)).collect();
        let mut inputs = stream_inputs(&block, method != "GET");
        inputs.push(("with an unfinished head", format!("{head}a: {}", "a".repeat(60_000)).into()));
        inputs.push(match method {
            "GET" => ("pipelined", format!("{head}\r\n").repeat(50).into()),
            _ => {
                let body = " ".repeat(1_500_000);
                (
                    "with an unfinished body",
                    format!("{head}content-length: 1500001\r\n\r\n{body}").into(),
                )
            }
        });
        let attack =
            |(how, input)| Attack { name: format!("{port:?}: {method} {path} {how}"), port, input };
        attacks.extend(inputs.into_iter().map(attack));
    }
    for path in [PUT, WATCH] {
        let attack = |(how, input)| Attack {
            name: format!("Store: {path} {how}"),
            port: Port::Store,
            input,
        };
        attacks.extend(stream_inputs(&call(path), true).into_iter().map(attack));
    }
    // An error repeats the path. 15,000 is 127 + 0x19 + 128 * 0x74 as an HPACK integer.
    let path = [&[4, 127, 0x99, 0x74, b'/'][..], &[b'a'; 14_999]].concat();
    let block =
        [header(":method", "GET"), header(":scheme", "http"), header(":authority", "a"), path];
    let (how, input) = stream_inputs(&block.concat(), false).remove(0);
    attacks.push(Attack {
        name: format!("Anonymous: a long path {how}"),
        port: Port::Anonymous,
        input,
    });
    for port in [Port::Anonymous, Port::Store, Port::Peer] {
        attacks.push(Attack { name: format!("{port:?}: silence"), port, input: Vec::new() });
    }
    attacks
}

impl Attack {
    async fn connect(&self, fixture: &Fixture) -> Result<Box<dyn AsyncWrite + Unpin>> {
        let member = &fixture.cluster.members[0];
        let socket = |port| TcpStream::connect((Ipv4Addr::LOCALHOST, port));
        let protocols: &[&[u8]] = if self.input.starts_with(PREFACE) { &[b"h2"] } else { &[] };
        Ok(match self.port {
            Port::Store => Box::new(socket(member.client_port()).await?),
            Port::Peer => Box::new(socket(member.peer_port()).await?),
            Port::Tenant => Box::new(fixture.kube.connect(fixture.port.number, protocols).await?),
            Port::Anonymous => {
                let trust = Trust::File(member.data_dir.join("kubernetes/ca.crt"));
                let connector =
                    Connector::new(Settings { protocols, ..Settings::default() }, trust)?;
                Box::new(connector.connect(socket(fixture.port.number).await?, "127.0.0.1").await?)
            }
        })
    }

    /// Returns the bytes sent. The member may close any connection, or stop reading from it.
    async fn run(&self, fixture: &Fixture) -> Result<u64> {
        let send = async |_| {
            let mut connection = self.connect(fixture).await.ok()?;
            let write = async {
                connection.write_all(&self.input).await?;
                connection.flush().await
            };
            let _ = timeout(Duration::from_secs(1), write).await;
            Some(connection)
        };
        let count =
            CONNECTIONS.min(usize::try_from(LIMIT_BYTES)? * 5 / 4 / self.input.len().max(1));
        let deadline = sleep(Duration::from_secs(size(10, 20) as u64));
        let sending = futures::stream::iter(0..count).map(send).buffer_unordered(SENDERS);
        let connections: Vec<_> = sending.take_until(deadline).collect().await;
        sleep(Duration::from_secs(1)).await;
        // A handshake takes about a kilobyte.
        Ok((connections.iter().flatten().count() * (1000 + self.input.len())) as u64)
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn no_connection_takes_a_member_over_its_limit() -> Result<()> {
    tripod_test_support::process::require_open_files(4 * CONNECTIONS as u64)?;
    let mut search = Search::start().await?;
    let (fixture, value) = (&search.fixture, "a".repeat(1_000_000));
    fixture.add_tenant("a", "admin").await?;
    let large: Value = json!({ "metadata": { "name": "large" }, "data": { "a": value } });
    fixture.call("POST", CONFIG_MAPS, large).await?;
    fixture.cluster.members[0].client().put("large", value).await?;
    let (known, others): (Vec<_>, _) =
        generate().into_iter().partition(|it| KNOWN.contains(&&*it.name));
    assert_eq!(known.len(), KNOWN.len());
    for attack in known.into_iter().chain(sample(others, 1, |it| &it.name)) {
        search.measure(attack.name.clone(), async |fixture| attack.run(fixture).await).await?;
    }
    search.finish().await
}
