//! Runs probe and lifecycle handlers: exec, sleep, HTTP, gRPC and TCP.

use std::{io, time::Duration};

use serde_json::Value;
use tokio::{
    io::{AsyncReadExt as _, AsyncWriteExt as _},
    net::TcpStream,
};
use tonic::transport::Endpoint;
use tripod_kube_api::meta::{items, text};

use crate::{AgentContext, Stream};

/// Maximum response bytes to read. Only the status line is needed.
const RESPONSE_BYTES_MAX: usize = 1024;
/// Method of the gRPC health checking protocol.
const GRPC_HEALTH_PATH: &str = "/grpc.health.v1.Health/Check";
/// The status that a healthy gRPC server reports.
const SERVING: i32 = 1;

/// The container that a handler runs against.
pub(super) struct HandlerTarget {
    pub(super) agent: AgentContext,
    /// The container ID.
    pub(super) id: String,
    /// The container spec.
    pub(super) container: Value,
    /// The address for network handlers.
    pub(super) address: String,
}

/// Returns the address at which the host reaches the pod.
pub(super) fn pod_address(pod: &Value, ip: &str) -> String {
    if pod["spec"]["hostNetwork"] == true { "127.0.0.1".to_owned() } else { ip.to_owned() }
}

#[derive(Clone, PartialEq, prost::Message)]
struct HealthRequest {
    #[prost(string, tag = "1")]
    service: String,
}

#[derive(Clone, PartialEq, prost::Message)]
struct HealthResponse {
    #[prost(int32, tag = "1")]
    status: i32,
}

impl HandlerTarget {
    /// Runs a probe or hook handler with a timeout.
    ///
    /// # Errors
    /// Returns a human-readable failure message.
    pub(super) async fn run(&self, handler: &Value, timeout: Duration) -> Result<(), String> {
        let result = tokio::time::timeout(timeout, self.dispatch(handler, timeout)).await;
        result.unwrap_or_else(|_| Err(format!("timed out after {} s", timeout.as_secs())))
    }

    async fn dispatch(&self, handler: &Value, timeout: Duration) -> Result<(), String> {
        if let Some(exec) = handler.get("exec") {
            let command = items(exec, "command").filter_map(Value::as_str).map(str::to_owned);
            let response = self.agent.runtime.exec_sync(&self.id, command.collect(), timeout).await;
            let response = response.map_err(|error| error.message)?;
            let output = [response.stdout, response.stderr].concat();
            let output = String::from_utf8_lossy(&output).trim().to_owned();
            return match (response.exit_code, output.is_empty()) {
                (0, _) => Ok(()),
                (code, true) => Err(format!("exit code {code}")),
                (_, false) => Err(output),
            };
        }
        if let Some(sleep) = handler.get("sleep") {
            tokio::time::sleep(Duration::from_secs(sleep["seconds"].as_u64().unwrap_or(0))).await;
            return Ok(());
        }
        if let Some(get) = handler.get("httpGet") {
            return self.http_get(get).await;
        }
        if let Some(grpc) = handler.get("grpc") {
            return self.grpc_health(grpc).await;
        }
        let tcp = handler.get("tcpSocket").ok_or("no handler specified")?;
        let server = self.server(tcp)?;
        let connected = TcpStream::connect(&server).await;
        connected.map(drop).map_err(|error| format!("dial tcp {server}: {error}"))
    }

    /// Returns the handler's `HOST:PORT`, resolving a named port.
    fn server(&self, source: &Value) -> Result<String, String> {
        let port = match &source["port"] {
            Value::String(name) => {
                let mut ports = items(&self.container, "ports");
                ports
                    .find(|port| text(port, "name") == name)
                    .and_then(|port| port["containerPort"].as_u64())
            }
            other => other.as_u64(),
        };
        let host = match text(source, "host") {
            "" => &self.address,
            host => host,
        };
        port.map(|port| format!("{host}:{port}")).ok_or_else(|| "port not found".to_owned())
    }

    /// Sends a GET request. Status codes 200 to 399 count as success.
    async fn http_get(&self, get: &Value) -> Result<(), String> {
        let server = self.server(get)?;
        let path = if text(get, "path").is_empty() { "/" } else { text(get, "path") };
        let is_secure = text(get, "scheme") == "HTTPS";
        let url = format!("{}://{server}{path}", if is_secure { "https" } else { "http" });
        let describe = |error: io::Error| format!("Get \"{url}\": {error}");
        let socket: Box<dyn Stream> = if is_secure {
            self.agent.client.dial_insecure(&server).await.map_err(describe)?
        } else {
            Box::new(TcpStream::connect(&server).await.map_err(describe)?)
        };
        let code = http_status(socket, &server, path, get).await.map_err(describe)?;
        if (200..400).contains(&code) {
            Ok(())
        } else {
            Err(format!("HTTP probe failed with statuscode: {code}"))
        }
    }

    /// Performs a gRPC health check.
    async fn grpc_health(&self, grpc: &Value) -> Result<(), String> {
        let server = self.server(grpc)?;
        let describe = |error: &dyn std::fmt::Display| format!("health rpc to {server}: {error}");
        let endpoint = Endpoint::from_shared(format!("http://{server}"));
        let channel = endpoint.map_err(|error| describe(&error))?.connect().await;
        let mut client = tonic::client::Grpc::new(channel.map_err(|error| describe(&error))?);
        client.ready().await.map_err(|error| describe(&error))?;
        let request = HealthRequest { service: text(grpc, "service").to_owned() };
        let codec = tonic_prost::ProstCodec::<HealthRequest, HealthResponse>::default();
        let path = hyper::http::uri::PathAndQuery::from_static(GRPC_HEALTH_PATH);
        let response = client.unary(tonic::Request::new(request), path, codec).await;
        match response.map_err(|status| describe(&status.message()))?.get_ref().status {
            SERVING => Ok(()),
            other => Err(format!("service unhealthy (status {other})")),
        }
    }
}

/// Sends the handler's request and returns the status code, or 0 if the response has none.
async fn http_status(
    mut socket: Box<dyn Stream>,
    server: &str,
    path: &str,
    get: &Value,
) -> io::Result<u16> {
    let headers = items(get, "httpHeaders")
        .map(|header| format!("{}: {}\r\n", text(header, "name"), text(header, "value")));
    let headers: String = headers.collect();
    let is_host_header = |header: &Value| text(header, "name").eq_ignore_ascii_case("host");
    let host_header = if items(get, "httpHeaders").any(is_host_header) {
        String::new()
    } else {
        format!("Host: {server}\r\n")
    };
    let request = format!(
        "GET {path} HTTP/1.1\r\n{host_header}{headers}User-Agent: kube-probe/1.36\r\nAccept: */*\r\nConnection: close\r\n\r\n"
    );
    socket.write_all(request.as_bytes()).await?;
    socket.flush().await?;
    let mut response = Vec::new();
    while response.len() < RESPONSE_BYTES_MAX
        && !response.contains(&b'\n')
        && socket.read_buf(&mut response).await? > 0
    {}
    let line = String::from_utf8_lossy(&response).lines().next().unwrap_or_default().to_owned();
    Ok(line.split(' ').nth(1).and_then(|code| code.parse().ok()).unwrap_or(0))
}
