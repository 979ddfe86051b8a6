//! A blocking HTTPS client that never reconnects, and writers that never retry.

use std::{
    net::SocketAddr,
    path::Path,
    sync::{
        Arc,
        atomic::{AtomicU64, Ordering},
    },
    thread::{self, JoinHandle},
    time::Duration,
};

use anyhow::{Context as _, Result, anyhow, ensure};
use bytes::Bytes;
use http_body_util::{BodyExt as _, Full};
use hyper::{Request, client::conn::http1};
use hyper_util::rt::TokioIo;
use serde_json::json;
use tokio::{
    io::AsyncReadExt as _,
    net::TcpStream,
    runtime::{Builder, Runtime},
    time::timeout,
};
use tripod_net::tls::{CertInfo, Connector, Settings, Trust};
use tripod_test_support::{wait::eventually_blocking, websocket::base64};

use super::TIMEOUT;

/// Returns a connector with `NAME.pem`, `NAME-key.pem` and `ca.pem` in `dir`, which it reloads.
pub(super) fn connector(dir: &Path, name: &str) -> Result<Arc<Connector>> {
    let [cert_file, key_file] = [".pem", "-key.pem"].map(|end| dir.join(format!("{name}{end}")));
    let settings = Settings { cert_file, key_file, ..Settings::default() };
    Ok(Arc::new(Connector::new(settings, Trust::File(dir.join("ca.pem")))?))
}

fn runtime() -> Result<Runtime> {
    Ok(Builder::new_current_thread().enable_all().build()?)
}

/// Connects and reads, because in TLS 1.3 a rejection arrives after the handshake.
pub(super) fn handshake(address: SocketAddr, tls: &Connector) -> Result<()> {
    runtime()?.block_on(async {
        let socket = TcpStream::connect(address).await?;
        let mut stream = tls.connect(socket, &address.ip().to_string()).await?;
        timeout(TIMEOUT, stream.read_u8()).await??;
        Ok(())
    })
}

pub(super) struct Https {
    sender: http1::SendRequest<Full<Bytes>>,
    /// The certificate that the server presented.
    pub(super) server: CertInfo,
    runtime: Runtime,
}

impl Https {
    pub(super) fn connect(address: SocketAddr, tls: &Connector) -> Result<Self> {
        let runtime = runtime()?;
        let (sender, server) = runtime.block_on(async {
            let socket = TcpStream::connect(address).await?;
            socket.set_nodelay(true)?;
            let stream = tls.connect(socket, &address.ip().to_string()).await?;
            let chain = stream.get_ref().1.peer_certificates().context("no certificate")?;
            let server = CertInfo::parse(&chain[0]).context("malformed certificate")?;
            let (sender, connection) = http1::handshake(TokioIo::new(stream)).await?;
            tokio::spawn(connection);
            anyhow::Ok((sender, server))
        })?;
        Ok(Self { sender, server, runtime })
    }

    fn call(&mut self, method: &str, path: &str, body: String) -> Result<String> {
        let request = Request::builder().method(method).uri(path).header("host", "localhost");
        let request = request.header("content-type", "application/json").body(Full::from(body))?;
        self.runtime.block_on(async {
            self.sender.ready().await?;
            let response = timeout(TIMEOUT, self.sender.send_request(request)).await??;
            let status = response.status();
            let body = String::from_utf8(response.collect().await?.to_bytes().to_vec())?;
            ensure!(status.is_success(), "{path}: {status} {body}");
            Ok(body)
        })
    }

    pub(super) fn get(&mut self, path: &str) -> Result<String> {
        self.call("GET", path, String::new())
    }

    pub(super) fn put(&mut self, key: &str) -> Result<()> {
        self.call("POST", "/v3/kv/put", json!({ "key": base64(key) }).to_string()).map(drop)
    }

    /// Returns the expiry of certificate `name` according to the metrics.
    pub(super) fn expiry(&mut self, name: &str) -> Result<i64> {
        let prefix = format!("tripod_certificate_expiry_timestamp_seconds{{name=\"{name}\"");
        let metrics = self.get("/metrics")?;
        let line = metrics.lines().find(|line| line.starts_with(&prefix)).context(prefix)?;
        Ok(line.rsplit(' ').next().unwrap_or_default().parse()?)
    }
}

/// One writer per member. Like an application, each reconnects when its own files change.
pub(super) struct Load {
    /// Each writer's count of writes. A writer stops once it is the only holder of its count.
    counts: Vec<Arc<AtomicU64>>,
    writers: Vec<JoinHandle<Result<()>>>,
}

impl Load {
    pub(super) fn start(addresses: &[SocketAddr], tls: &Arc<Connector>) -> Self {
        let start = |&address: &SocketAddr| {
            let (tls, count) = (Arc::clone(tls), Arc::<AtomicU64>::default());
            let shared = Arc::clone(&count);
            let writer = thread::spawn(move || {
                while Arc::strong_count(&count) > 1 {
                    let generation = tls.refresh();
                    let mut https = Https::connect(address, &tls)?;
                    while Arc::strong_count(&count) > 1 && tls.refresh() == generation {
                        https.put("load").with_context(|| format!("write to {address}"))?;
                        count.fetch_add(1, Ordering::Relaxed);
                        thread::sleep(Duration::from_millis(1));
                    }
                }
                Ok(())
            });
            (shared, writer)
        };
        let (counts, writers) = addresses.iter().map(start).unzip();
        Self { counts, writers }
    }

    fn counts(&self) -> Vec<u64> {
        self.counts.iter().map(|count| count.load(Ordering::Relaxed)).collect()
    }

    /// Waits until every writer has written again, or one has failed, which `stop` reports.
    pub(super) fn wait_for_progress(&self) -> Result<()> {
        let before = self.counts();
        eventually_blocking("more writes", TIMEOUT, || {
            let has_failed = self.writers.iter().any(JoinHandle::is_finished);
            ensure!(has_failed || self.counts().iter().zip(&before).all(|(a, b)| *a > b + 10));
            Ok(())
        })
    }

    /// Fails if any write has failed.
    pub(super) fn stop(self) -> Result<()> {
        self.wait_for_progress()?;
        eprintln!("acknowledged writes per member: {:?}", self.counts());
        drop(self.counts);
        let join = |writer: JoinHandle<Result<()>>| writer.join().map_err(|_| anyhow!("panic"))?;
        self.writers.into_iter().try_for_each(join)
    }
}
