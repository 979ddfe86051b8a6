//! The client whose writes must succeed during every attack.

use std::{
    net::Ipv4Addr,
    sync::LazyLock,
    time::{Duration, Instant},
};

use anyhow::{Context as _, Result, ensure};
use http_body_util::BodyExt as _;
use hyper_util::rt::TokioIo;
use tokio::{
    net::TcpStream,
    runtime::{Builder, Runtime},
    sync::oneshot,
    time::{sleep, timeout},
};
use tripod_net::frontend::PREFERRED_CONNECTIONS_MAX_DEFAULT;
use tripod_proto::etcdserverpb::PutRequest;
use tripod_test_support::{auth, client::Client, cluster::START_TIMEOUT};

/// The client must not wait for the tasks of an attack.
static RUNTIME: LazyLock<Runtime> = LazyLock::new(|| {
    Builder::new_multi_thread().worker_threads(1).enable_all().build().expect("a thread can start")
});

enum Connection {
    Grpc(Client),
    Http(hyper::client::conn::http1::SendRequest<String>),
}

impl Connection {
    async fn put(&mut self, token: &str) -> Result<()> {
        let value = "a".repeat(256);
        match self {
            Self::Grpc(client) => {
                let (key, value) = ("innocent".into(), value.into());
                let request = PutRequest { key, value, ..PutRequest::default() };
                client.kv().put(auth::with_token(token, request)).await?;
            }
            Self::Http(sender) => {
                let mut request = hyper::Request::put("/kv/innocent").header("host", "127.0.0.1");
                if !token.is_empty() {
                    request = request.header("authorization", token);
                }
                sender.ready().await?;
                let (head, body) = sender.send_request(request.body(value)?).await?.into_parts();
                let body = body.collect().await?.to_bytes();
                ensure!(head.status.is_success(), "{}: {body:?}", head.status);
            }
        }
        Ok(())
    }
}

/// Writes once on each connection, and returns the latencies.
async fn round(connections: &mut [(&str, Connection)], token: &str) -> Result<Vec<Duration>> {
    let mut latencies = Vec::new();
    for (name, connection) in connections {
        let (started, put) = (Instant::now(), timeout(START_TIMEOUT, connection.put(token)));
        async { put.await? }
            .await
            .with_context(|| format!("the innocent write on {name} failed"))?;
        latencies.push(started.elapsed());
        sleep(Duration::from_millis(5)).await;
    }
    Ok(latencies)
}

/// The consensus thread serves the first few connections, which shelters them from a flood. The
/// second and third one therefore connect while it is full.
async fn connect(port: u16, token: String) -> Result<Vec<(&'static str, Connection)>> {
    let url = format!("http://127.0.0.1:{port}");
    let grpc = || Connection::Grpc(Client::with_timeout(&url, START_TIMEOUT));
    let socket = || TcpStream::connect((Ipv4Addr::LOCALHOST, port));
    let mut connections = vec![("the first connection", grpc())];
    round(&mut connections, &token).await?;
    let idle = (0..PREFERRED_CONNECTIONS_MAX_DEFAULT).map(|_| socket());
    let _idle = futures::future::try_join_all(idle).await?;
    let (sender, http) =
        hyper::client::conn::http1::handshake(TokioIo::new(socket().await?)).await?;
    tokio::spawn(http);
    connections.extend([("HTTP/1.1", Connection::Http(sender)), ("gRPC", grpc())]);
    round(&mut connections[1..], &token).await?;
    Ok(connections)
}

/// Runs `attack` while writing to the store at `port`. Also returns the latencies, in ascending order.
pub(super) async fn beside<T>(
    port: u16,
    token: String,
    attack: impl Future<Output = Result<T>>,
) -> Result<(T, Vec<Duration>)> {
    let mut connections = RUNTIME.spawn(connect(port, token.clone())).await??;
    let (attacking, guard) = oneshot::channel::<()>();
    let writes = RUNTIME.spawn(async move {
        let (mut latencies, mut is_last) = (Vec::new(), false);
        // The member may stall for longer than the attack takes, so one round follows it.
        while !is_last {
            is_last = attacking.is_closed();
            latencies.extend(round(&mut connections, &token).await?);
        }
        latencies.sort();
        anyhow::Ok(latencies)
    });
    let attack = async {
        let _guard = guard;
        attack.await
    };
    tokio::try_join!(attack, async { writes.await? })
}
