//! A minimal client of the Kubernetes API.

use std::{fs, path::Path, time::Instant};

use base64::{Engine as _, engine::general_purpose::STANDARD};
use bytes::Bytes;
use hyper::{Method, Request, Response, body::Incoming, header};
use serde_json::{Value, json};
use tripod_net::http_client::{self, read_body};

use super::{Error, POLL_INTERVAL, START_TIMEOUT, api_error};
use crate::plan::{TlsConnectors, TlsFiles};

/// Above the size of a list of all pods in the largest run.
const RESPONSE_BYTES_MAX: usize = 1 << 30;

/// Address and credentials of the API server.
#[derive(Clone, Debug)]
pub(super) struct ApiClient {
    address: String,
    tls: TlsConnectors,
}

impl ApiClient {
    /// Loads the admin certificate, which the member writes once it is serving.
    pub(super) async fn open(address: String, dir: &Path) -> Result<Self, Error> {
        let to_error = |reason: &dyn std::fmt::Display| {
            api_error("read the administrator's certificate")(reason)
        };
        let started = Instant::now();
        let config = loop {
            match fs::read_to_string(dir.join("admin.kubeconfig")) {
                Ok(config) => break config,
                Err(error) if started.elapsed() > START_TIMEOUT => return Err(to_error(&error)),
                Err(_) => tokio::time::sleep(POLL_INTERVAL).await,
            }
        };
        let mut files = TlsFiles { cacert: dir.join("ca.crt"), ..TlsFiles::default() };
        for (field, path, name) in [
            ("client-certificate-data: ", &mut files.cert, "admin.crt"),
            ("client-key-data: ", &mut files.key, "admin.key"),
        ] {
            let data =
                config.lines().find_map(|line| line.trim().strip_prefix(field)).unwrap_or_default();
            let text = STANDARD.decode(data).map_err(|error| to_error(&error))?;
            *path = dir.join(name);
            // Only the owner can access this directory.
            fs::write(&path, text).map_err(|error| to_error(&error))?;
        }
        Ok(Self { address, tls: TlsConnectors::new(&files).map_err(|error| to_error(&error))? })
    }

    pub(super) async fn connect(&self) -> Result<Connection, Error> {
        let to_error = api_error("connect to the API server");
        let started = Instant::now();
        loop {
            match http_client::Connection::open(&self.address, Some(&self.tls.http)).await {
                Ok(connection) => return Ok(Connection(connection)),
                Err(error) if started.elapsed() > START_TIMEOUT => return Err(to_error(&error)),
                Err(_) => tokio::time::sleep(POLL_INTERVAL).await,
            }
        }
    }
}

/// Compacts the store to its current revision through the etcd API at `address`.
pub(super) async fn compact(address: &str) -> Result<(), Error> {
    let store = http_client::Connection::open(address, None).await;
    let mut store = Connection(store.map_err(|error| api_error("connect to the store")(&error))?);
    let range = store.call(Method::POST, "/v3/kv/range", &json!({ "key": "AA==" })).await?;
    let range: Value = serde_json::from_slice(&range).unwrap_or_default();
    let request = json!({ "revision": range["header"]["revision"], "physical": true });
    store.call(Method::POST, "/v3/kv/compaction", &request).await.map(drop)
}

/// A connection for JSON requests, one at a time.
pub(super) struct Connection(http_client::Connection);

impl Connection {
    /// Returns a successful response. Its body is readable while this connection exists.
    pub(super) async fn send(
        &mut self,
        method: Method,
        path: &str,
        body: &Value,
    ) -> Result<Response<Incoming>, Error> {
        let operation = format!("{method} {path}");
        let content_type = if method == Method::PATCH {
            "application/merge-patch+json"
        } else {
            "application/json"
        };
        let body = if body.is_null() { Bytes::new() } else { body.to_string().into() };
        let head = Request::builder().method(method).uri(path);
        let response = self.0.send(head.header(header::CONTENT_TYPE, content_type), body).await;
        let response = response.map_err(|error| api_error(&operation)(&error))?;
        if response.status().is_success() {
            return Ok(response);
        }
        let status = response.status();
        let text = read_body(response.into_body(), RESPONSE_BYTES_MAX).await.unwrap_or_default();
        Err(api_error(&operation)(&format!("{status}: {}", String::from_utf8_lossy(&text))))
    }

    pub(super) async fn call(
        &mut self,
        method: Method,
        path: &str,
        body: &Value,
    ) -> Result<Bytes, Error> {
        let body = self.send(method, path, body).await?.into_body();
        read_body(body, RESPONSE_BYTES_MAX).await.map_err(|error| api_error(path)(&error))
    }
}
