//! Streaming request and response bodies of the JSON gateway.

use std::time::{Duration, Instant};

use anyhow::{Context as _, Result, ensure};
use serde_json::{Value, json};
use tripod_test_support::{
    cluster::{Cluster, Options},
    http::Lines,
};

/// A handler may respond without reading the body. The client must still get the full response, and
/// the connection stays open if the body is short.
#[tokio::test(flavor = "multi_thread")]
async fn early_response_reaches_uploading_client() -> Result<()> {
    let cluster = Cluster::start(Options::candidate(1)?).await?;
    let port = cluster.members[0].client_port();
    tokio::task::spawn_blocking(move || -> Result<()> {
        for (method, path, status) in [
            ("POST", "/nope", 404),
            ("PATCH", "/metrics", 200),
            ("POST", "/health", 405),
            ("GET", "/v3/kv/range", 405),
            ("OPTIONS", "/v3/kv/put", 200),
            ("PUT", "/v2/keys", 0),
        ] {
            let mut upload = Upload::start(port, method, path, 40_000)?;
            upload.send(40_000)?;
            let response = upload.read_response()?;
            ensure!(status == 0 || response.0 == status, "{method} {path}: {response:?}");
            // Reuse the connection.
            upload.send_request("GET", "/version")?;
            ensure!(
                upload.read_response()?.1.contains("etcdserver"),
                "{method} {path}: connection was closed"
            );
        }
        // Above the drain limit, the server responds and closes the connection.
        let mut upload = Upload::start(port, "POST", "/nope", 3_000_000)?;
        // The connection may close during the upload.
        drop(upload.send(3_000_000));
        let response = upload.read_response()?;
        ensure!(response == (404, "404 page not found\n".to_owned()), "{response:?}");
        // With `Expect: 100-continue`, the server responds immediately.
        let mut upload = Upload::start(port, "POST", "/nope\r\nExpect: 100-continue", 40_000)?;
        ensure!(upload.read_response()?.0 == 404);
        Ok(())
    })
    .await??;
    cluster.close()
}

/// A request whose body is sent in chunks after the headers.
struct Upload {
    stream: std::net::TcpStream,
}

impl Upload {
    fn start(port: u16, method: &str, path: &str, length: usize) -> Result<Self> {
        let stream = std::net::TcpStream::connect(("127.0.0.1", port))?;
        stream.set_nodelay(true)?;
        stream.set_read_timeout(Some(Duration::from_secs(20)))?;
        let mut upload = Self { stream };
        let (path, extra) = path.split_once("\r\n").unwrap_or((path, "X-None: 1"));
        let head = format!("{method} {path} HTTP/1.1\r\nHost: a\r\n{extra}\r\n");
        upload.write(format!("{head}Content-Length: {length}\r\n\r\n").as_bytes())?;
        std::thread::sleep(Duration::from_millis(20));
        Ok(upload)
    }

    fn write(&mut self, bytes: &[u8]) -> Result<()> {
        Ok(std::io::Write::write_all(&mut self.stream, bytes)?)
    }

    fn send(&mut self, length: usize) -> Result<()> {
        let chunk = [b'x'; 10_000];
        for _ in 0..length / chunk.len() {
            self.write(&chunk)?;
            std::thread::sleep(Duration::from_millis(1));
        }
        Ok(())
    }

    fn send_request(&mut self, method: &str, path: &str) -> Result<()> {
        self.write(format!("{method} {path} HTTP/1.1\r\nHost: a\r\n\r\n").as_bytes())
    }

    /// Reads a response and returns its status and body.
    fn read_response(&mut self) -> Result<(u16, String)> {
        let mut bytes = Vec::new();
        loop {
            let text = String::from_utf8_lossy(&bytes);
            if let Some((head, body)) = text.split_once("\r\n\r\n") {
                let head = head.to_lowercase();
                let length = head.split("content-length: ").nth(1).context("no length")?;
                let length: usize = length.lines().next().context("no length")?.parse()?;
                if body.len() >= length {
                    let status = head.split(' ').nth(1).context("no status")?.parse()?;
                    return Ok((status, body.to_owned()));
                }
            }
            let mut chunk = [0; 64 * 1024];
            let read = std::io::Read::read(&mut self.stream, &mut chunk)?;
            ensure!(read > 0, "connection closed after {} bytes", bytes.len());
            bytes.extend_from_slice(&chunk[..read]);
        }
    }
}

/// Clients such as etcd3gw and lua-resty-etcd parse chunk by chunk, so each chunk must hold exactly
/// one document, even under load.
#[tokio::test(flavor = "multi_thread")]
async fn each_watch_chunk_is_one_document() -> Result<()> {
    const WRITERS: usize = 8;
    const WRITES: usize = 100;
    let cluster = Cluster::start(Options::candidate(1)?).await?;
    let create = json!({"create_request": {"key": "AA==", "range_end": "AA=="}}).to_string();
    let port = cluster.members[0].client_port();
    let mut watch = Lines::post(port, "/v3/watch", create.as_bytes())?;
    let deadline = Instant::now() + Duration::from_secs(30);
    let mut documents = 0;
    let mut events = 0;
    let mut read = |watch: &mut Lines| -> Result<usize> {
        let chunk = watch.next_chunk(deadline)?.context("the watch ended")?;
        let document: Value = serde_json::from_slice(&chunk)
            .with_context(|| format!("invalid JSON: {}", String::from_utf8_lossy(&chunk)))?;
        documents += 1;
        Ok(document["result"]["events"].as_array().map_or(0, Vec::len))
    };
    read(&mut watch)?;
    let client = cluster.members[0].client();
    for writer in 0..WRITERS {
        let client = client.clone();
        tokio::spawn(async move {
            for number in 0..WRITES {
                drop(client.put(format!("{writer}/{number}"), "x").await);
            }
        });
    }
    // Stop reading briefly so that events queue up.
    tokio::time::sleep(Duration::from_millis(300)).await;
    while events < WRITERS * WRITES {
        events += read(&mut watch)?;
    }
    ensure!(documents > 10, "only {documents} documents, too few to be meaningful");
    cluster.close()
}
