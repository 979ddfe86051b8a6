//! A Kubernetes API client that uses the admin certificate from a member's data directory.

use std::{
    fs,
    net::{Ipv4Addr, SocketAddr},
    path::{Path, PathBuf},
    time::Duration,
};

use anyhow::{Context as _, Result, ensure};
use base64::{Engine as _, engine::general_purpose::STANDARD};
use serde_json::{Value, json};
use tempfile::TempDir;
use tokio::{
    io::{AsyncReadExt as _, AsyncWriteExt as _},
    net::TcpStream,
};
use tokio_rustls::client::TlsStream;
use tripod_net::tls::{Connector, Settings, Trust};

use crate::http::HttpResponse;

/// Timeout for one call.
const CALL_TIMEOUT: Duration = Duration::from_secs(30);
const NODE_LEASES: &str = "/apis/coordination.k8s.io/v1/namespaces/kube-node-lease/leases";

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
        self.connect_to((Ipv4Addr::LOCALHOST, port).into(), protocols).await
    }

    async fn connect_to(
        &self,
        address: SocketAddr,
        protocols: &'static [&'static [u8]],
    ) -> Result<TlsStream<TcpStream>> {
        let settings = Settings {
            cert_file: self.files.path().join("crt"),
            key_file: self.files.path().join("key"),
            protocols,
            ..Settings::default()
        };
        let connector = Connector::new(settings, Trust::File(self.ca_file.clone()))?;
        let socket = TcpStream::connect(address).await?;
        Ok(connector.connect(socket, &address.ip().to_string()).await?)
    }

    /// Sends one request on a new connection. `PATCH` is a merge patch, and a null body is omitted.
    pub async fn call(&self, port: u16, method: &str, path: &str, body: &Value) -> Result<Value> {
        self.call_at((Ipv4Addr::LOCALHOST, port).into(), method, path, body).await
    }

    /// Like [`Kube::call`], for a member at any address.
    pub async fn call_at(
        &self,
        address: SocketAddr,
        method: &str,
        path: &str,
        body: &Value,
    ) -> Result<Value> {
        let response = self.request(address, method, path, &[], body).await?;
        ensure!(response.status < 300, "{method} {path}: {}: {}", response.status, response.text());
        response.json().with_context(|| format!("{method} {path}"))
    }

    /// Like [`Kube::call_at`], with extra headers. Returns the response whatever its status.
    pub async fn request(
        &self,
        address: SocketAddr,
        method: &str,
        path: &str,
        headers: &[(&str, &str)],
        body: &Value,
    ) -> Result<HttpResponse> {
        let body = if body.is_null() { String::new() } else { body.to_string() };
        self.request_text(address, method, path, headers, &body).await
    }

    /// Like [`Kube::request`], with a body that is already encoded.
    pub async fn request_text(
        &self,
        address: SocketAddr,
        method: &str,
        path: &str,
        headers: &[(&str, &str)],
        body: &str,
    ) -> Result<HttpResponse> {
        tokio::time::timeout(CALL_TIMEOUT, self.exchange(address, method, path, headers, body))
            .await
            .context("request timed out")?
    }

    /// Registers a ready node, named after its center, that has no agent. The caller sends its
    /// heartbeats.
    pub async fn register_node(&self, api: SocketAddr, center: &str, site: &str) -> Result<()> {
        let labels =
            json!({ "topology.kubernetes.io/zone": center, "topology.kubernetes.io/region": site });
        let allocatable = json!({ "cpu": "4", "memory": "8Gi", "pods": "110" });
        let node = json!({
            "apiVersion": "v1", "kind": "Node", "metadata": { "name": center, "labels": labels },
            "status": { "allocatable": allocatable },
        });
        self.call_at(api, "POST", "/api/v1/nodes", &node).await?;
        let metadata = json!({ "name": center });
        let lease = json!({ "apiVersion": "coordination.k8s.io/v1", "kind": "Lease", "metadata": metadata });
        self.call_at(api, "POST", NODE_LEASES, &lease).await?;
        self.heartbeat(api, center).await
    }

    /// Renews a node's Lease and reports it ready, as its agent does.
    pub async fn heartbeat(&self, api: SocketAddr, node: &str) -> Result<()> {
        let nanos = std::time::UNIX_EPOCH.elapsed()?.as_nanos();
        let renewal = json!({ "spec": { "holderIdentity": format!("{node}-{nanos}") } });
        self.call_at(api, "PATCH", &format!("{NODE_LEASES}/{node}"), &renewal).await?;
        let ready = json!({ "status": { "conditions": [{ "type": "Ready", "status": "True" }] } });
        self.call_at(api, "PATCH", &format!("/api/v1/nodes/{node}/status"), &ready).await.map(drop)
    }

    /// Returns the keys of a node's taints.
    pub async fn taints(&self, api: SocketAddr, node: &str) -> Result<Vec<String>> {
        let node = self.call_at(api, "GET", &format!("/api/v1/nodes/{node}"), &Value::Null).await?;
        let taints = node["spec"]["taints"].as_array().into_iter().flatten();
        Ok(taints.filter_map(|taint| taint["key"].as_str()).map(str::to_owned).collect())
    }

    async fn exchange(
        &self,
        address: SocketAddr,
        method: &str,
        path: &str,
        headers: &[(&str, &str)],
        body: &str,
    ) -> Result<HttpResponse> {
        let mut stream = self.connect_to(address, &[]).await?;
        let headers: String =
            headers.iter().map(|(name, value)| format!("{name}: {value}\r\n")).collect();
        let content_type =
            if method == "PATCH" { "application/merge-patch+json" } else { "application/json" };
        // HTTP/1.0 has no chunked encoding, so the response ends when the connection closes.
        let head = format!(
            "{method} {path} HTTP/1.0\r\nhost: a\r\n{headers}content-type: {content_type}\r\ncontent-length: {}\r\n\r\n",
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
        let fields = head.lines().filter_map(|line| line.split_once(": "));
        let headers = fields.map(|(name, value)| (name.to_lowercase(), value.to_owned())).collect();
        Ok(HttpResponse { status, headers, body: body.into() })
    }
}
