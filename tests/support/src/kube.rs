//! A Kubernetes API client that uses the admin certificate from a member's data directory.

use std::{
    fs,
    path::{Path, PathBuf},
    time::Duration,
};

use anyhow::{Context as _, Result, ensure};
use base64::{Engine as _, engine::general_purpose::STANDARD};
use serde_json::Value;
use tempfile::TempDir;
use tokio::{
    io::{AsyncReadExt as _, AsyncWriteExt as _},
    net::TcpStream,
};
use tokio_rustls::client::TlsStream;
use tripod::net::tls::{Connector, Settings, Trust};

/// Timeout for one call.
const CALL_TIMEOUT: Duration = Duration::from_secs(30);

/// Client credentials that are valid for all members of a cluster.
#[derive(Debug)]
pub struct Kube {
    ca_file: PathBuf,
    files: TempDir,
}

impl Kube {
    /// Loads the admin credentials that a member wrote to `data_dir`.
    pub fn from_data_dir(data_dir: &Path) -> Result<Self> {
        let ca_file = data_dir.join("kubernetes/ca.crt");
        let dir = data_dir.join("kubernetes");
        let config = fs::read_to_string(dir.join("admin.kubeconfig"))?;
        let files = tempfile::tempdir()?;
        for (field, name) in [("client-certificate-data: ", "crt"), ("client-key-data: ", "key")] {
            let data = config.lines().find_map(|line| line.trim().strip_prefix(field));
            fs::write(
                files.path().join(name),
                STANDARD.decode(data.context("kubeconfig has no embedded credentials")?)?,
            )?;
        }
        Ok(Self { ca_file, files })
    }

    /// Returns a client that uses another PEM certificate and key.
    pub fn with_identity(&self, certificate: &[u8], key: &[u8]) -> Result<Self> {
        let files = tempfile::tempdir()?;
        fs::write(files.path().join("crt"), certificate)?;
        fs::write(files.path().join("key"), key)?;
        Ok(Self { ca_file: self.ca_file.clone(), files })
    }

    /// Opens a TLS connection that offers these ALPN protocols.
    pub async fn connect(
        &self,
        port: u16,
        protocols: &'static [&'static [u8]],
    ) -> Result<TlsStream<TcpStream>> {
        let settings = Settings {
            cert_file: self.files.path().join("crt"),
            key_file: self.files.path().join("key"),
            protocols,
            ..Settings::default()
        };
        let connector = Connector::new(settings, Trust::File(self.ca_file.clone()))?;
        let socket = TcpStream::connect(("127.0.0.1", port)).await?;
        Ok(connector.connect(socket, "127.0.0.1").await?)
    }

    /// Sends one request on a new connection. `PATCH` is a merge patch, and a null body is omitted.
    pub async fn call(&self, port: u16, method: &str, path: &str, body: &Value) -> Result<Value> {
        tokio::time::timeout(CALL_TIMEOUT, self.exchange(port, method, path, body))
            .await
            .context("request timed out")?
    }

    async fn exchange(&self, port: u16, method: &str, path: &str, body: &Value) -> Result<Value> {
        let mut stream = self.connect(port, &[]).await?;
        let body = if body.is_null() { String::new() } else { body.to_string() };
        let content_type =
            if method == "PATCH" { "application/merge-patch+json" } else { "application/json" };
        // HTTP/1.0 has no chunked encoding, so the response ends when the connection closes.
        let head = format!(
            "{method} {path} HTTP/1.0\r\nhost: a\r\ncontent-type: {content_type}\r\ncontent-length: {}\r\n\r\n",
            body.len()
        );
        stream.write_all(head.as_bytes()).await?;
        stream.write_all(body.as_bytes()).await?;
        stream.flush().await?;
        let mut response = Vec::new();
        // Tolerate a close without close_notify.
        let _ = stream.read_to_end(&mut response).await;
        let text = String::from_utf8_lossy(&response);
        let (head, body) = text.split_once("\r\n\r\n").context("no response")?;
        let status: u16 = head.split(' ').nth(1).context("no status")?.parse()?;
        ensure!(status < 300, "{method} {path}: {status}: {body}");
        serde_json::from_str(body)
            .with_context(|| format!("{method} {path} returned {head}\n{body}"))
    }
}
