//! Bytes between containers and whoever asks for them.
//!
//! The agent keeps a connection to every member, on which requests come as lines of JSON. For each it dials a new
//! connection, says in one line whether it can, and then carries bytes. Exec and attach have frames: a channel, a length
//! of four bytes, the content; channels are those of Kubernetes' websockets.

mod attach;
mod exec;

use std::{collections::BTreeSet, io, time::Duration};

use bytes::Bytes;
use http_body_util::Empty;
use hyper::{Request, StatusCode, client::conn::http1, header};
use hyper_util::rt::TokioIo;
use serde_json::{Value, json};
use tokio::{
    io::{
        AsyncBufReadExt as _, AsyncReadExt as _, AsyncWriteExt as _, BufReader, copy_bidirectional,
    },
    net::TcpStream,
    task::JoinHandle,
    time::{sleep, timeout},
};
use tripod_kube_api::meta::text;

use crate::{AgentContext, Stream, cri::proto, logs, pod::POD_UID_LABEL};

/// Time between two looks for new members.
const RECONNECT_INTERVAL: Duration = Duration::from_secs(5);
/// Silence after which a member is taken for gone; it says something more often.
const IDLE_TIMEOUT: Duration = Duration::from_secs(20);
/// Longest request, in bytes.
const LINE_BYTES_MAX: u64 = 1 << 20;

/// Keeps connections to all members; never returns.
pub(crate) async fn serve(agent: &AgentContext) {
    let mut tunnels: std::collections::BTreeMap<String, JoinHandle<()>> =
        std::collections::BTreeMap::new();
    let maintain = async {
        loop {
            let servers: BTreeSet<String> = agent.client.config().servers.into_iter().collect();
            for server in servers {
                if tunnels.get(&server).is_none_or(JoinHandle::is_finished) {
                    tunnels.insert(server.clone(), tokio::spawn(run_tunnel(agent.clone(), server)));
                }
            }
            sleep(RECONNECT_INTERVAL).await;
        }
    };
    tokio::join!(maintain, logs::rotate(agent));
}

/// Leaves HTTP at a path of a member.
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

/// Takes the requests of one member.
async fn run_tunnel(agent: AgentContext, server: String) {
    let path = format!("/tripod.io/nodes/{}/tunnel", agent.options.name);
    let stream = match upgrade(&agent, &server, &path).await {
        Ok(stream) => stream,
        Err(error) => {
            tracing::debug!(%error, server, "no tunnel to this member yet");
            return;
        }
    };
    let mut lines = BufReader::new(stream);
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
        let (agent, server) = (agent.clone(), server.clone());
        tokio::spawn(async move {
            if let Err(error) = handle_request(&agent, &server, &request).await {
                tracing::debug!(%error, kind = text(&request, "kind"), "a stream ended early");
            }
        });
    }
}

/// Serves one request over a connection of its own.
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
                        // The reader says nothing: it has gone.
                        _ = reader.read_u8() => {}
                    }
                }
                Err(reason) => stream.write_all(error_line(reason).as_bytes()).await?,
            }
        }
        "portforward" => match connect(agent, uid, request).await {
            Ok(mut socket) => {
                stream.write_all(OK_LINE.as_bytes()).await?;
                copy_bidirectional(&mut stream, &mut socket).await?;
            }
            Err(reason) => stream.write_all(error_line(reason).as_bytes()).await?,
        },
        kind => match running_container_id(agent, uid, container).await {
            Some(id) => {
                stream.write_all(OK_LINE.as_bytes()).await?;
                if kind == "exec" {
                    exec::run(&id, request, stream).await?;
                } else {
                    attach::run(agent, &id, request, stream).await?;
                }
                return Ok(());
            }
            None => {
                let reason = format!("container not found (\"{container}\")");
                stream.write_all(error_line(reason).as_bytes()).await?;
            }
        },
    }
    stream.shutdown().await
}

/// The container of a pod that runs now.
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

/// Connects to a port as the pod itself would: on its own loopback address.
async fn connect(agent: &AgentContext, uid: &str, request: &Value) -> Result<TcpStream, String> {
    let port =
        request["port"].as_u64().and_then(|port| u16::try_from(port).ok()).ok_or("no such port")?;
    let sandboxes = agent
        .runtime
        .list_pod_sandbox(proto::ListPodSandboxRequest {})
        .await
        .map_err(|error| error.message)?;
    let is_match = |sandbox: &&proto::PodSandbox| {
        sandbox.labels.get(POD_UID_LABEL).is_some_and(|label| label == uid)
            && sandbox.state == i32::from(proto::PodSandboxState::SandboxReady)
    };
    let sandbox = sandboxes.items.iter().find(is_match).ok_or("the pod does not run")?;
    let pid = agent.runtime.sandbox_pid(&sandbox.id).await.ok_or("the pod has no process")?;
    let dial = move || -> io::Result<std::net::TcpStream> {
        // This thread ends here: nobody else is moved.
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
    std::thread::spawn(move || drop(sender.send(dial())));
    let socket = receiver.await.map_err(|error| error.to_string())?;
    let socket =
        socket.map_err(|error| format!("dial tcp4 127.0.0.1:{port}: connect: {}", error.kind()))?;
    TcpStream::from_std(socket).map_err(|error| error.to_string())
}
