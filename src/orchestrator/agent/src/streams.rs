//! Serves logs, metrics, exec, attach, port-forward and connections to pods over reverse tunnels.
//!
//! The agent keeps a tunnel to every member and receives requests on it as JSON lines. For each
//! request it opens a new connection, sends one status line and then streams data. Exec and attach
//! use frames: a channel byte, a four-byte length and the payload. Channel numbers are those of the
//! Kubernetes WebSocket protocol.

mod frames;
mod runc;
mod session;

use std::{collections::BTreeSet, io, net::SocketAddr, time::Duration};

use bytes::Bytes;
use http_body_util::Empty;
use hyper::{Request, StatusCode, client::conn::http1, header};
use hyper_util::rt::TokioIo;
use serde_json::{Value, json};
use tokio::{
    io::{
        AsyncBufReadExt as _, AsyncRead, AsyncReadExt as _, AsyncWriteExt as _, BufReader,
        copy_bidirectional,
    },
    net::TcpStream,
    task::JoinHandle,
    time::{sleep, timeout},
};
use tripod_kube_api::meta::text;

use crate::{AgentContext, Stream, cri::proto, logs, metrics, pod::POD_UID_LABEL};

/// Interval for connecting to new or disconnected members.
const RECONNECT_INTERVAL: Duration = Duration::from_secs(5);
/// Idle time after which a tunnel is considered dead. Members send keepalives more often.
const IDLE_TIMEOUT: Duration = Duration::from_secs(20);
/// Timeout for connecting to a pod on a member's behalf.
const DIAL_TIMEOUT: Duration = Duration::from_secs(5);
/// Maximum size of a request line.
const LINE_BYTES_MAX: u64 = 1 << 20;

/// Maintains a tunnel to every member. Never returns.
pub(crate) async fn serve(agent: &AgentContext) {
    let mut tunnels: std::collections::BTreeMap<String, JoinHandle<()>> =
        std::collections::BTreeMap::new();
    let mut renewed = agent.credentials.renewed.subscribe();
    let maintain = async {
        loop {
            let servers: BTreeSet<String> = agent.client.config().servers.into_iter().collect();
            for server in servers {
                if tunnels.get(&server).is_none_or(JoinHandle::is_finished) {
                    tunnels.insert(server.clone(), tokio::spawn(run_tunnel(agent.clone(), server)));
                }
            }
            tokio::select! {
                () = sleep(RECONNECT_INTERVAL) => {}
                // A member closes the connections of a retired CA, so new tunnels must be open by
                // then. It ends each old tunnel when the new one arrives.
                Ok(()) = renewed.changed() => tunnels.clear(),
            }
        }
    };
    tokio::join!(maintain, logs::rotate(agent));
}

/// Opens a connection to a member and upgrades it at `path`.
async fn upgrade(agent: &AgentContext, server: &str, path: &str) -> io::Result<Box<dyn Stream>> {
    let stream = timeout(IDLE_TIMEOUT, agent.client.dial(server)).await??;
    let (mut sender, connection) =
        http1::handshake(TokioIo::new(stream)).await.map_err(io::Error::other)?;
    tokio::spawn(connection.with_upgrades());
    let mut request = Request::get(path)
        .header(header::HOST, server)
        .header(header::CONNECTION, "upgrade")
        .header(header::UPGRADE, "tripod-tunnel");
    if let Some(token) = agent.client.config().token {
        request = request.header(header::AUTHORIZATION, format!("Bearer {token}"));
    }
    let request = request.body(Empty::<Bytes>::new()).map_err(io::Error::other)?;
    let response =
        timeout(IDLE_TIMEOUT, sender.send_request(request)).await?.map_err(io::Error::other)?;
    if response.status() != StatusCode::SWITCHING_PROTOCOLS {
        return Err(io::Error::other(format!("{path}: {}", response.status())));
    }
    let upgraded = hyper::upgrade::on(response).await.map_err(io::Error::other)?;
    Ok(Box::new(TokioIo::new(upgraded)))
}

/// Receives requests from one member, and reports resource usage to it, until the tunnel fails.
async fn run_tunnel(agent: AgentContext, server: String) {
    let path = format!("/tripod.io/nodes/{}/tunnel", agent.options.name);
    let stream = match upgrade(&agent, &server, &path).await {
        Ok(upgraded) => upgraded,
        Err(error) => {
            tracing::debug!(%error, server, "failed to open tunnel to member");
            return;
        }
    };
    let (reader, writer) = tokio::io::split(stream);
    tokio::select! {
        () = receive_requests(&agent, &server, reader) => {}
        _ = agent.usage.send(writer) => {}
    }
}

async fn receive_requests(agent: &AgentContext, server: &str, tunnel: impl AsyncRead + Unpin) {
    let mut lines = BufReader::new(tunnel);
    let mut line = String::new();
    loop {
        line.clear();
        let mut limited = (&mut lines).take(LINE_BYTES_MAX);
        match timeout(IDLE_TIMEOUT, limited.read_line(&mut line)).await {
            Ok(Ok(1..)) => {}
            _ => return,
        }
        if line.trim().is_empty() {
            continue;
        }
        let Ok(request) = serde_json::from_str::<Value>(&line) else { return };
        let (agent, server) = (agent.clone(), server.to_owned());
        tokio::spawn(async move {
            if let Err(error) = handle_request(&agent, &server, &request).await {
                tracing::debug!(%error, kind = text(&request, "kind"), "stream failed");
            }
        });
    }
}

/// Serves one request on a new connection.
async fn handle_request(agent: &AgentContext, server: &str, request: &Value) -> io::Result<()> {
    let path = format!("/tripod.io/nodes/{}/streams/{}", agent.options.name, text(request, "id"));
    let mut stream = upgrade(agent, server, &path).await?;
    let (uid, container) = (text(request, "uid"), text(request, "container"));
    let error_line = |reason: String| format!("{}\n", json!({ "error": reason }));
    const OK_LINE: &str = "{}\n";
    match text(request, "kind") {
        "log" => {
            let options = logs::LogOptions::from_request(request);
            match logs::find(agent, uid, container, &options) {
                Ok(log) => {
                    stream.write_all(OK_LINE.as_bytes()).await?;
                    let (mut reader, mut writer) = tokio::io::split(&mut stream);
                    tokio::select! {
                        sent = logs::send(agent, uid, container, log, &options, &mut writer) => sent?,
                        // The client sends nothing, so a completed read means it has disconnected.
                        _ = reader.read_u8() => {}
                    }
                }
                Err(reason) => stream.write_all(error_line(reason).as_bytes()).await?,
            }
        }
        "metrics" => match metrics::render(agent, text(request, "path")).await {
            Ok(document) => stream.write_all([OK_LINE, &document].concat().as_bytes()).await?,
            Err(reason) => stream.write_all(error_line(reason).as_bytes()).await?,
        },
        kind @ ("portforward" | "dial") => {
            let socket = if kind == "dial" {
                dial(request).await
            } else {
                connect(agent, uid, request).await
            };
            match socket {
                Ok(mut socket) => {
                    stream.write_all(OK_LINE.as_bytes()).await?;
                    stream.flush().await?;
                    copy_bidirectional(&mut stream, &mut socket).await?;
                }
                Err(reason) => stream.write_all(error_line(reason).as_bytes()).await?,
            }
        }
        _ => match running_container_id(agent, uid, container).await {
            Some(id) => {
                stream.write_all(OK_LINE.as_bytes()).await?;
                return session::run(agent, &id, request, stream).await;
            }
            None => {
                let reason = format!("container not found (\"{container}\")");
                stream.write_all(error_line(reason).as_bytes()).await?;
            }
        },
    }
    stream.shutdown().await
}

/// Returns the ID of the pod's running container with this name.
async fn running_container_id(agent: &AgentContext, uid: &str, name: &str) -> Option<String> {
    let containers =
        agent.runtime.list_containers(proto::ListContainersRequest {}).await.ok()?.containers;
    let is_match = |container: &proto::Container| {
        container.labels.get(POD_UID_LABEL).is_some_and(|label| label == uid)
            && container.metadata.as_ref().is_some_and(|metadata| metadata.name == name)
            && container.state == i32::from(proto::ContainerState::ContainerRunning)
    };
    containers.into_iter().find(is_match).map(|container| container.id)
}

/// Connects from the node's network to the address of a webhook, API server or proxy target. The
/// member has checked the address.
async fn dial(request: &Value) -> Result<TcpStream, String> {
    let address: SocketAddr = text(request, "address").parse().map_err(|_| "invalid address")?;
    let socket = timeout(DIAL_TIMEOUT, TcpStream::connect(address)).await;
    let socket = socket.map_err(|_| "i/o timeout")?;
    let socket = socket.map_err(|error| format!("connect: {}", error.kind()))?;
    socket.set_nodelay(true).map_err(|error| error.to_string())?;
    Ok(socket)
}

/// Connects to a loopback port in the pod's network namespace.
async fn connect(agent: &AgentContext, uid: &str, request: &Value) -> Result<TcpStream, String> {
    let port =
        request["port"].as_u64().and_then(|port| u16::try_from(port).ok()).ok_or("invalid port")?;
    let sandboxes = agent
        .runtime
        .list_pod_sandbox(proto::ListPodSandboxRequest {})
        .await
        .map_err(|error| error.message)?;
    let is_match = |sandbox: &&proto::PodSandbox| {
        sandbox.labels.get(POD_UID_LABEL).is_some_and(|label| label == uid)
            && sandbox.state == i32::from(proto::PodSandboxState::SandboxReady)
    };
    let sandbox = sandboxes.items.iter().find(is_match).ok_or("pod is not running")?;
    let pid = agent.runtime.sandbox_pid(&sandbox.id).await.ok_or("pod sandbox has no process")?;
    let dial = move || -> io::Result<std::net::TcpStream> {
        // `setns` affects only this short-lived thread.
        let netns = std::fs::File::open(format!("/proc/{pid}/ns/net"))?;
        rustix::thread::move_into_link_name_space(
            std::os::fd::AsFd::as_fd(&netns),
            Some(rustix::thread::LinkNameSpaceType::Network),
        )?;
        let socket = std::net::TcpStream::connect(("127.0.0.1", port)).or_else(|ipv4_error| {
            std::net::TcpStream::connect(("::1", port)).map_err(|_| ipv4_error)
        })?;
        socket.set_nonblocking(true)?;
        Ok(socket)
    };
    let (sender, receiver) = tokio::sync::oneshot::channel();
    let thread = std::thread::Builder::new().spawn(move || drop(sender.send(dial())));
    thread.map_err(|error| format!("the agent failed to start a thread: {error}"))?;
    let socket = receiver.await.map_err(|error| error.to_string())?;
    let socket =
        socket.map_err(|error| format!("dial tcp4 127.0.0.1:{port}: connect: {}", error.kind()))?;
    TcpStream::from_std(socket).map_err(|error| error.to_string())
}
