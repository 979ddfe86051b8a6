//! Opens, floods and stalls connections and streams on every port.

mod peers;
mod spdy;
mod unread;
mod users;

use std::{fs, net::Ipv4Addr, time::Duration};

use anyhow::{Context as _, Result, ensure};
use futures::{StreamExt as _, future::join_all};
use serde_json::{Value, json};
use tokio::{
    io::{AsyncRead, AsyncReadExt as _, AsyncWrite, AsyncWriteExt as _},
    net::{TcpListener, TcpStream, UdpSocket},
    time::{sleep, timeout},
};
use tripod_net::tls::{Connector, Settings, Trust};
use tripod_test_support::{
    cluster::START_TIMEOUT,
    frames::{
        DATA, END_HEADERS, END_STREAM, HEADERS, PREFACE, PUT, RST_STREAM, SETTINGS, WATCH, call,
        frame, header, on_streams,
    },
    namespaces,
    target::size,
    tenants::Fixture,
    tls::Certificates,
    wait,
};

use super::{LIMIT_BYTES, Search, agent, sample};

/// Number of connections of most attacks.
const CONNECTIONS: usize = 2000;
/// How much of an attack is sent to see whether it is accepted.
const PROBE_BYTES: usize = 4096;
/// The host of an Ingress.
const HOST: &str = "a.test";
/// The store's second client port, which requires a client certificate.
const SECURE_PORT: u16 = 2479;
/// The second peer port, which does too.
const SECURE_PEER_PORT: u16 = 2480;
const MEMBER_METRICS_PORT: u16 = 2481;
const HEALTH_CHECK_PORT: u16 = 30_000;
const CLUSTER_DNS: Ipv4Addr = Ipv4Addr::new(10, 96, 0, 10);
/// `SETTINGS_INITIAL_WINDOW_SIZE = 0`.
const NO_WINDOW: [u8; 6] = [0, 4, 0, 0, 0, 0];
const CONFIG_MAPS: &str = "/api/v1/namespaces/a/configmaps";
/// A pod whose container and server write without end.
const POD: &str = "/api/v1/namespaces/a/pods/loud";
const TENANT: (&str, &str) = ("impersonate-user", "system:serviceaccount:a:default");
const OK: &[u8] = b"HTTP/1.1 200";
const SWITCHING: &[u8] = b"HTTP/1.1 101";
/// The attacks that have been worst, which every sample includes.
const KNOWN: [&str; 5] = [
    "SecureIngress: GET / on HTTP/2 streams without a window",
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
    /// The store's port with TLS, with and without a client certificate.
    SecureStore,
    NoCertificate,
    Peer,
    /// The peer port with TLS, and the name of the client certificate, if any.
    SecurePeer(&'static str),
    /// `--listen-metrics-urls`, which closes HTTP/2 connections at their preface.
    MemberMetrics,
    /// The agent's ports.
    ApiProxy,
    HealthCheck,
    Ingress,
    SecureIngress,
    Metrics,
    Dns,
    /// Here, each connection is a socket that sends the input as a datagram, many times.
    UdpDns,
    /// A port with TLS, which gets the input in place of a handshake.
    Handshake(&'static Self),
}

impl Port {
    fn address(self, fixture: &Fixture) -> (Ipv4Addr, u16) {
        let (member, local) = (&fixture.cluster.members[0], Ipv4Addr::LOCALHOST);
        match self {
            Self::Anonymous | Self::Tenant => (local, fixture.port.number),
            Self::Store => (local, member.client_port()),
            Self::SecureStore | Self::NoCertificate => (local, SECURE_PORT),
            Self::Peer => (local, member.peer_port()),
            Self::SecurePeer(_) => (local, SECURE_PEER_PORT),
            Self::MemberMetrics => (local, MEMBER_METRICS_PORT),
            Self::ApiProxy => (CLUSTER_DNS, 6443),
            Self::HealthCheck => (agent::ADDRESS, HEALTH_CHECK_PORT),
            Self::Ingress => (agent::ADDRESS, 80),
            Self::SecureIngress => (agent::ADDRESS, 443),
            Self::Metrics => (agent::ADDRESS, 10250),
            Self::Dns | Self::UdpDns => (CLUSTER_DNS, 53),
            Self::Handshake(port) => port.address(fixture),
        }
    }
}

/// What each connection sends. It then stays open.
struct Attack {
    name: String,
    port: Port,
    connections: usize,
    input: Vec<u8>,
    /// HTTP requests that write the keys which the connections watch.
    writes: Vec<Vec<u8>>,
    /// How the response starts, if the attack depends on being accepted.
    response: &'static [u8],
    /// Whether responses are read, so that the member goes on with later requests.
    reads: bool,
    /// How long each connection tries to send the input.
    write_timeout: Duration,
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

/// Returns the attacks on TLS itself, and those on the store in `plain` for its port with TLS.
fn tls_attacks(plain: &[Attack]) -> Vec<Attack> {
    let secure = plain.iter().filter(|it| it.port == Port::Store).map(|it| Attack {
        name: format!("Secure{}", it.name),
        port: Port::SecureStore,
        input: it.input.clone(),
        writes: it.writes.clone(),
        response: if it.name.ends_with("GET /kv/large pipelined") { OK } else { &[] },
        ..*it
    });
    let mut attacks: Vec<_> = secure.collect();
    attacks.push(Attack::new(Port::NoCertificate, "handshakes", http2(&[])));
    // Four records of 15,000 bytes, which start a ClientHello of 65,000.
    let hello = [&[1, 0, 0xfd, 0xe8][..], &[3; 59_996]].concat();
    let records = hello.chunks(15_000).flat_map(|it| [&[22, 3, 1, 0x3a, 0x98], it].concat());
    let input: Vec<u8> = records.collect();
    for port in &[
        Port::Anonymous,
        Port::SecureStore,
        Port::SecurePeer(""),
        Port::SecureIngress,
        Port::Metrics,
    ] {
        let attack = Attack::new(*port, "an unfinished ClientHello", input.clone());
        attacks.push(Attack { port: Port::Handshake(port), ..attack });
    }
    attacks
}

/// Returns the ways to misuse one request, which has the header `user`.
fn http_attacks(port: Port, method: &str, path: &str, user: Option<(&str, &str)>) -> Vec<Attack> {
    let line = user.map(|(name, user)| format!("{name}: {user}\r\n")).unwrap_or_default();
    let head = format!("{method} {path} HTTP/1.1\r\nhost: 127.0.0.1\r\n{line}");
    let fields =
        [(":method", method), (":scheme", "http"), (":path", path), (":authority", "127.0.0.1")];
    let block: Vec<u8> =
        fields.into_iter().chain(user).flat_map(|(name, it)| header(name, it)).collect();
    let has_http2 = ![Port::Ingress, Port::Metrics, Port::HealthCheck].contains(&port);
    let mut inputs = if has_http2 { stream_inputs(&block, method != "GET") } else { Vec::new() };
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
    let attack = |(how, input)| Attack::new(port, &format!("{method} {path} {how}"), input);
    inputs.into_iter().map(attack).collect()
}

/// `token` may read the agent's metrics.
fn generate(token: &str) -> Vec<Attack> {
    let mut attacks = Vec::new();
    let (large, watch) = (format!("{CONFIG_MAPS}/large"), format!("{CONFIG_MAPS}?watch=1"));
    let log = format!("{POD}/log?follow=true");
    for (port, method, path) in [
        (Port::Anonymous, "GET", "/api"),
        (Port::Anonymous, "GET", "/readyz"),
        (Port::Anonymous, "POST", CONFIG_MAPS),
        (Port::Tenant, "GET", &large),
        (Port::Tenant, "GET", &watch),
        (Port::Tenant, "GET", &log),
        (Port::Tenant, "GET", "/openapi/v2"),
        (Port::Tenant, "POST", CONFIG_MAPS),
        (Port::Store, "GET", "/kv/large"),
        (Port::Store, "GET", "/metrics"),
        (Port::Store, "POST", "/v3/kv/put"),
        (Port::Store, "POST", "/v3/watch"),
        (Port::Store, "PUT", "/v2/keys/a"),
        (Port::Peer, "POST", "/"),
        (Port::MemberMetrics, "GET", "/metrics"),
        (Port::MemberMetrics, "POST", "/health"),
        (Port::ApiProxy, "POST", CONFIG_MAPS),
        (Port::HealthCheck, "GET", "/"),
        (Port::Ingress, "GET", "/"),
        (Port::Ingress, "POST", "/"),
        (Port::SecureIngress, "GET", "/"),
        (Port::SecureIngress, "POST", "/"),
        (Port::Metrics, "GET", "/metrics/cadvisor"),
    ] {
        let user = match port {
            Port::Tenant => Some(TENANT),
            Port::Metrics => Some(("authorization", "Bearer a")),
            _ => None,
        };
        attacks.extend(http_attacks(port, method, path, user));
    }
    for (path, protocol) in [
        (watch, ""),
        (log, "binary.k8s.io"),
        (format!("{POD}/attach?stdout=true"), "v4.channel.k8s.io"),
        (format!("{POD}/exec?stdout=true&command=yes"), "v4.channel.k8s.io"),
        (format!("{POD}/portforward?ports=80"), "v4.channel.k8s.io"),
    ] {
        let input = format!(
            "GET {path} HTTP/1.1\r\nhost: 127.0.0.1\r\n{}: {}\r\nconnection: upgrade\r\n\
             upgrade: websocket\r\nsec-websocket-version: 13\r\nsec-websocket-protocol: {protocol}\r\n\
             sec-websocket-key: AAAAAAAAAAAAAAAAAAAAAA==\r\n\r\n",
            TENANT.0, TENANT.1
        );
        let what = format!("GET {path} on a WebSocket");
        attacks.push(Attack::new(Port::Tenant, &what, input.into()).expecting(SWITCHING));
    }
    for path in ["/metrics/cadvisor", "/stats/summary"] {
        let input =
            format!("GET {path} HTTP/1.1\r\nhost: a\r\nauthorization: Bearer {token}\r\n\r\n");
        let what = format!("GET {path} with a valid token");
        attacks.push(Attack::new(Port::Metrics, &what, input.into()).expecting(OK));
    }
    for path in [PUT, WATCH] {
        let attack = |(how, input)| Attack::new(Port::Store, &format!("{path} {how}"), input);
        attacks.extend(stream_inputs(&call(path), true).into_iter().map(attack));
    }
    // An error repeats the path.
    let path = format!("/{}", "a".repeat(14_999));
    let fields = [(":method", "GET"), (":scheme", "http"), (":authority", "a"), (":path", &path)];
    let block = fields.map(|(name, value)| header(name, value)).concat();
    let (how, input) = stream_inputs(&block, false).remove(0);
    attacks.push(Attack::new(Port::Anonymous, &format!("a long path {how}"), input));
    // A query for the A record of `a.`, which is forwarded, after its length.
    let query = [0, 19, 0, 1, 1, 0, 0, 1, 0, 0, 0, 0, 0, 0, 1, b'a', 0, 0, 1, 0, 1];
    for (how, input) in
        [("pipelined queries", query.repeat(3000)), ("an unfinished query", vec![255; 65_000])]
    {
        attacks.push(Attack::new(Port::Dns, how, input));
    }
    for (how, input) in [("queries", query[2..].to_vec()), ("large datagrams", vec![255; 60_000])] {
        attacks.push(Attack::new(Port::UdpDns, how, input));
    }
    for port in
        [Port::Anonymous, Port::Store, Port::Peer, Port::SecureIngress, Port::Metrics, Port::Dns]
    {
        attacks.push(Attack::new(port, "silence", Vec::new()));
    }
    attacks.extend(spdy::generate());
    attacks.extend(tls_attacks(&attacks));
    attacks
}

trait Connection: AsyncRead + AsyncWrite + Unpin {}

impl<T: AsyncRead + AsyncWrite + Unpin> Connection for T {}

impl Attack {
    fn new(port: Port, what: &str, input: Vec<u8>) -> Self {
        let (name, write_timeout) = (format!("{port:?}: {what}"), Duration::from_secs(1));
        let (connections, writes) = (CONNECTIONS, Vec::new());
        Self { name, port, connections, input, writes, response: &[], reads: false, write_timeout }
    }

    fn expecting(self, response: &'static [u8]) -> Self {
        Self { response, ..self }
    }

    fn renamed(self, suffix: &str) -> Self {
        Self { name: format!("{} {suffix}", self.name), ..self }
    }

    /// Connects once, and checks the response if one is expected.
    async fn probe(&self, fixture: &Fixture, tls: &Connector) -> Result<()> {
        let mut connection = self.connect(fixture, tls).await?;
        if !self.response.is_empty() {
            // The member may respond before it has read a long input.
            connection.write_all(&self.input[..self.input.len().min(PROBE_BYTES)]).await?;
            let mut response = vec![0; self.response.len()];
            connection.read_exact(&mut response).await?;
            ensure!(response == self.response, "{}", response.escape_ascii());
        }
        // A SYN_REPLY shows that the member has understood the frames.
        let mut received = Vec::new();
        while self.name.ends_with("on SPDY") && !received.ends_with(&[0x80, 3, 0, 2]) {
            received.push(connection.read_u8().await?);
        }
        Ok(())
    }

    fn protocols(&self) -> &'static [&'static [u8]] {
        if self.input.starts_with(PREFACE) { &[b"h2"] } else { &[] }
    }

    fn connector(&self, certificates: &Certificates) -> Result<Connector> {
        let mut settings = Settings { protocols: self.protocols(), ..Settings::default() };
        let name = match self.port {
            Port::SecureStore => "eve",
            Port::SecurePeer(name) => name,
            _ => "",
        };
        if !name.is_empty() {
            settings.cert_file = certificates.path(name);
            settings.key_file = certificates.path(&format!("{name}-key"));
        }
        Ok(Connector::new(settings, Trust::Insecure)?)
    }

    async fn connect(&self, fixture: &Fixture, tls: &Connector) -> Result<Box<dyn Connection>> {
        let socket = TcpStream::connect(self.port.address(fixture));
        Ok(match self.port {
            Port::Tenant => {
                Box::new(fixture.kube.connect(fixture.port.number, self.protocols()).await?)
            }
            Port::Anonymous
            | Port::SecureStore
            | Port::NoCertificate
            | Port::SecurePeer(_)
            | Port::ApiProxy
            | Port::SecureIngress
            | Port::Metrics => Box::new(tls.connect(socket.await?, HOST).await?),
            _ => Box::new(socket.await?),
        })
    }

    async fn send_datagrams(&self) -> Result<u64> {
        let mut sent = 0;
        for _ in 0..CONNECTIONS {
            let socket = UdpSocket::bind((Ipv4Addr::UNSPECIFIED, 0)).await?;
            for _ in 0..50 {
                sent += socket.send_to(&self.input, (CLUSTER_DNS, 53)).await? as u64;
            }
            // Without a pause, the kernel would drop most datagrams before the agent reads them.
            sleep(Duration::from_millis(1)).await;
        }
        Ok(sent)
    }

    /// Returns the bytes sent. The member may close any connection, or stop reading from it.
    async fn run(&self, fixture: &Fixture, certificates: &Certificates) -> Result<u64> {
        if self.port == Port::UdpDns {
            return self.send_datagrams().await;
        }
        let tls = self.connector(certificates)?;
        let send = async |_| {
            let mut connection = self.connect(fixture, &tls).await.ok()?;
            let write = async {
                connection.write_all(&self.input).await?;
                connection.flush().await
            };
            let _ = timeout(self.write_timeout, write).await;
            Some(connection)
        };
        let count =
            self.connections.min(usize::try_from(LIMIT_BYTES)? * 5 / 4 / self.input.len().max(1));
        // The port may still be busy with the last attack, and this one would then send nothing.
        let answers = || async { timeout(START_TIMEOUT, self.probe(fixture, &tls)).await? };
        wait::eventually("the port", START_TIMEOUT * 6, answers).await?;
        let sending = futures::stream::iter(0..count).map(send).buffer_unordered(size(16, 128));
        let mut sending = sending.filter_map(std::future::ready);
        // Many handshakes at once can still wait behind it, so the time runs from the first.
        let first = timeout(START_TIMEOUT, sending.next()).await.unwrap_or_default();
        let mut open: Vec<_> = sending.take_until(sleep(Duration::from_secs(8))).collect().await;
        open.extend(first);
        let opened = open.len();
        if !self.writes.is_empty() {
            unread::write_when_watched(fixture, &self.writes, opened).await?;
        }
        if self.reads {
            let read = async |it| tokio::io::copy(it, &mut tokio::io::sink()).await;
            let _ = timeout(Duration::from_secs(30), join_all(open.iter_mut().map(read))).await;
        }
        sleep(Duration::from_secs(size(1, 3) as u64)).await;
        // A busy machine can keep the sample's debug build from accepting any in time.
        ensure!(opened >= size(0, 1), "no connection was opened");
        // A handshake takes about a kilobyte.
        Ok((opened * (1000 + self.input.len())) as u64)
    }
}

/// Starts [`POD`], and returns a token that may read the agent's metrics.
async fn start_pod(fixture: &Fixture) -> Result<String> {
    let script = "nc -ll -p 80 -e yes & while :; do head -c 100000 /dev/zero | tr '\\0' a; echo; sleep 1; done";
    let container = json!({ "name": "a", "image": agent::IMAGE, "command": ["sh", "-c", script] });
    let spec = json!({ "nodeName": agent::NODE, "containers": [container] });
    let pod = json!({ "metadata": { "name": "loud" }, "spec": spec });
    fixture.call("POST", "/api/v1/namespaces/a/pods", pod).await?;
    fixture.wait_for(POD, "/status/phase", json!("Running")).await?;
    let binding = json!({
        "metadata": { "name": "metrics" }, "roleRef": { "kind": "ClusterRole", "name": "cluster-admin" },
        "subjects": [{ "kind": "ServiceAccount", "namespace": "default", "name": "default" }],
    });
    fixture.call("POST", "/apis/rbac.authorization.k8s.io/v1/clusterrolebindings", binding).await?;
    let path = "/api/v1/namespaces/default/serviceaccounts/default/token";
    let issued = fixture.call("POST", path, json!({ "spec": {} })).await?;
    Ok(issued["status"]["token"].as_str().context("no token")?.to_owned())
}

/// Creates an Ingress whose backend answers a GET with a megabyte, and is slow to read anything else.
async fn serve_ingress(fixture: &Fixture) -> Result<()> {
    // The kernel's buffers would otherwise take gigabytes.
    for name in ["tcp_rmem", "tcp_wmem"] {
        fs::write(format!("/proc/sys/net/ipv4/{name}"), "4096 65536 262144")?;
    }
    let listener = TcpListener::bind((agent::ADDRESS, 9000)).await?;
    let head = "HTTP/1.1 200 OK\r\ncontent-length: 1000000\r\n\r\n";
    let response = bytes::Bytes::from(head.to_owned() + &"a".repeat(1_000_000));
    tokio::spawn(async move {
        loop {
            let (Ok((mut socket, _)), response) = (listener.accept().await, response.clone())
            else {
                continue;
            };
            tokio::spawn(async move {
                if socket.read_u8().await? == b'G' {
                    socket.write_all(&response).await?;
                } else {
                    sleep(Duration::from_secs(10)).await;
                }
                tokio::io::copy(&mut socket, &mut tokio::io::sink()).await
            });
        }
    });
    let certificates = Certificates::generate()?;
    let [certificate, key] =
        ["member", "member-key"].map(|it| fs::read_to_string(certificates.path(it)));
    let (ports, backend) =
        (json!([{ "port": 9000 }]), json!({ "name": "a", "port": { "number": 9000 } }));
    let tls = json!([{ "hosts": [HOST], "secretName": "a" }]);
    for (prefix, plural, mut object) in [
        (
            "api/v1",
            "secrets",
            json!({ "stringData": { "tls.crt": certificate?, "tls.key": key? }, "type": "kubernetes.io/tls" }),
        ),
        ("api/v1", "services", json!({ "spec": { "ports": ports } })),
        (
            "api/v1",
            "endpoints",
            json!({ "subsets": [{ "addresses": [{ "ip": agent::ADDRESS }], "ports": ports }] }),
        ),
        (
            "apis/networking.k8s.io/v1",
            "ingresses",
            json!({ "spec": { "defaultBackend": { "service": backend }, "tls": tls } }),
        ),
    ] {
        object["metadata"]["name"] = "a".into();
        fixture.call("POST", &format!("/{prefix}/namespaces/a/{plural}"), object).await?;
    }
    wait::eventually("the Ingress", START_TIMEOUT, || async {
        let socket = TcpStream::connect((agent::ADDRESS, 443)).await?;
        let mut stream =
            Connector::new(Settings::default(), Trust::Insecure)?.connect(socket, HOST).await?;
        stream.write_all(b"GET / HTTP/1.1\r\nhost: 127.0.0.1\r\n\r\n").await?;
        let mut status = [0; 12];
        stream.read_exact(&mut status).await?;
        ensure!(status.ends_with(b"200"), "{}", status.escape_ascii());
        Ok(())
    })
    .await
}

/// Starts a search whose member also has a metrics port, and a client and a peer port with TLS.
async fn start() -> Result<(Search, Certificates)> {
    tripod_test_support::process::require_open_files(4 * CONNECTIONS as u64)?;
    let (mut search, certificates) = (Search::start(&[]).await?, Certificates::generate()?);
    let member = &mut search.fixture.cluster.members[0];
    let (client, peer) = (member.client_url(), member.peer_url());
    member.add_flag(format!("--listen-client-urls={client},https://127.0.0.1:{SECURE_PORT}"));
    member.add_flag(format!("--listen-peer-urls={peer},https://127.0.0.1:{SECURE_PEER_PORT}"));
    member.add_flag(format!("--listen-metrics-urls=http://127.0.0.1:{MEMBER_METRICS_PORT}"));
    certificates.flags().into_iter().for_each(|flag| member.add_flag(flag));
    search.fixture.restart().await?;
    Ok((search, certificates))
}

async fn run_all(
    search: &mut Search,
    certificates: &Certificates,
    attacks: impl IntoIterator<Item = Attack>,
) -> Result<()> {
    // A pool keeps its idle threads for ten seconds.
    let threads =
        |it: &Fixture| super::proc_number(it.cluster.members[0].pid()?, "status", "Threads:");
    let threads_max = threads(&search.fixture)? + 24;
    for attack in attacks {
        // A member that is still busy with closed connections would hardly read the new ones.
        let files = format!("/proc/{}/fd", search.fixture.cluster.members[0].pid()?);
        let _ = wait::eventually("idleness", Duration::from_secs(size(0, 60) as u64), || async {
            ensure!(fs::read_dir(&files)?.count() < CONNECTIONS / 10);
            Ok(())
        })
        .await;
        let run = async |fixture: &Fixture| {
            let (sent_bytes, threads) =
                (attack.run(fixture, certificates).await?, threads(fixture)?);
            ensure!(threads <= threads_max, "the member has {threads} threads");
            Ok(sent_bytes)
        };
        search.measure(attack.name.clone(), run).await?;
    }
    Ok(())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn no_connection_takes_a_member_or_agent_over_the_limit() -> Result<()> {
    if !namespaces::enter()? {
        return Ok(());
    }
    let (mut search, certificates) = start().await?;
    let (fixture, value) = (&search.fixture, "a".repeat(1_000_000));
    fixture.add_tenant("a", "admin").await?;
    let large: Value = json!({ "metadata": { "name": "large" }, "data": { "a": value } });
    fixture.call("POST", CONFIG_MAPS, large).await?;
    fixture.cluster.members[0].client().put("large", value).await?;
    serve_ingress(fixture).await?;
    let balanced = json!({ "metadata": { "name": "balanced" }, "spec": {
        "type": "LoadBalancer", "externalTrafficPolicy": "Local", "ports": [{ "port": 1 }],
        "allocateLoadBalancerNodePorts": false, "healthCheckNodePort": HEALTH_CHECK_PORT,
    } });
    fixture.call("POST", "/api/v1/namespaces/a/services", balanced).await?;
    let token = start_pod(fixture).await?;
    let header = search.client().status().await?.header.context("no header")?;
    let attacks = generate(&token).into_iter().chain(peers::generate(&header));
    let (known, others): (Vec<_>, _) = attacks.partition(|it| KNOWN.contains(&&*it.name));
    assert_eq!(known.len(), KNOWN.len());
    let attacks = known.into_iter().chain(sample(others, 1, |it| &it.name));
    run_all(&mut search, &certificates, attacks).await?;
    let delete = format!("{POD}?gracePeriodSeconds=1");
    wait::eventually("the API", START_TIMEOUT, || {
        search.fixture.call("DELETE", &delete, Value::Null)
    })
    .await?;
    search.finish().await
}
