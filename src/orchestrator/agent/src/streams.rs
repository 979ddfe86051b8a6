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

use crate::{Parts, Stream, cri::proto, logs, pod::UID};

/// Time between two looks for new members.
const LOOK: Duration = Duration::from_secs(5);
/// Silence after which a member is taken for gone; it says something more often.
const SILENCE: Duration = Duration::from_secs(20);
/// Longest request, in bytes.
const LINE_BYTES_MAX: u64 = 1 << 20;

/// Keeps connections to all members; never returns.
pub(crate) async fn serve(parts: &Parts) {
    let mut open: std::collections::BTreeMap<String, JoinHandle<()>> =
        std::collections::BTreeMap::new();
    let keep = async {
        loop {
            let servers: BTreeSet<String> = parts.client.access().servers.into_iter().collect();
            for server in servers {
                if open.get(&server).is_none_or(JoinHandle::is_finished) {
                    open.insert(server.clone(), tokio::spawn(listen(parts.clone(), server)));
                }
            }
            sleep(LOOK).await;
        }
    };
    tokio::join!(keep, logs::rotate(parts));
}

/// Leaves HTTP at a path of a member.
async fn upgrade(parts: &Parts, server: &str, path: &str) -> io::Result<Box<dyn Stream>> {
    let stream = timeout(SILENCE, parts.client.dial(server)).await??;
    let (mut sender, connection) =
        http1::handshake(TokioIo::new(stream)).await.map_err(io::Error::other)?;
    tokio::spawn(connection.with_upgrades());
    let mut request = Request::get(path)
        .header(header::HOST, server)
        .header(header::CONNECTION, "upgrade")
        .header(header::UPGRADE, "tripod-tunnel");
    if let Some(token) = parts.client.access().token {
        request = request.header(header::AUTHORIZATION, format!("Bearer {token}"));
    }
    let request = request.body(Empty::<Bytes>::new()).map_err(io::Error::other)?;
    let response =
        timeout(SILENCE, sender.send_request(request)).await?.map_err(io::Error::other)?;
    if response.status() != StatusCode::SWITCHING_PROTOCOLS {
        return Err(io::Error::other(format!("{path}: {}", response.status())));
    }
    let upgraded = hyper::upgrade::on(response).await.map_err(io::Error::other)?;
    Ok(Box::new(TokioIo::new(upgraded)))
}

/// Takes the requests of one member.
async fn listen(parts: Parts, server: String) {
    let path = format!("/tripod.io/nodes/{}/tunnel", parts.options.name);
    let stream = match upgrade(&parts, &server, &path).await {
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
        match timeout(SILENCE, limited.read_line(&mut line)).await {
            Ok(Ok(1..)) => {}
            _ => return,
        }
        if line.trim().is_empty() {
            continue;
        }
        let Ok(request) = serde_json::from_str::<Value>(&line) else { return };
        let (parts, server) = (parts.clone(), server.clone());
        tokio::spawn(async move {
            if let Err(error) = answer(&parts, &server, &request).await {
                tracing::debug!(%error, kind = text(&request, "kind"), "a stream ended early");
            }
        });
    }
}

/// Serves one request over a connection of its own.
async fn answer(parts: &Parts, server: &str, request: &Value) -> io::Result<()> {
    let path = format!("/tripod.io/nodes/{}/streams/{}", parts.options.name, text(request, "id"));
    let mut stream = upgrade(parts, server, &path).await?;
    let (uid, container) = (text(request, "uid"), text(request, "container"));
    let refuse = |why: String| format!("{}\n", json!({ "error": why }));
    const GOOD: &str = "{}\n";
    match text(request, "kind") {
        "log" => {
            let wish = logs::Wish::of(request);
            match logs::find(parts, uid, container, &wish) {
                Ok(found) => {
                    stream.write_all(GOOD.as_bytes()).await?;
                    let (mut from, mut to) = tokio::io::split(&mut stream);
                    tokio::select! {
                        sent = logs::send(parts, uid, container, found, &wish, &mut to) => sent?,
                        // The reader says nothing: it has gone.
                        _ = from.read_u8() => {}
                    }
                }
                Err(why) => stream.write_all(refuse(why).as_bytes()).await?,
            }
        }
        "portforward" => match connect(parts, uid, request).await {
            Ok(mut socket) => {
                stream.write_all(GOOD.as_bytes()).await?;
                copy_bidirectional(&mut stream, &mut socket).await?;
            }
            Err(why) => stream.write_all(refuse(why).as_bytes()).await?,
        },
        kind => match running(parts, uid, container).await {
            Some(id) => {
                stream.write_all(GOOD.as_bytes()).await?;
                if kind == "exec" {
                    exec::run(&id, request, stream).await?;
                } else {
                    attach::run(parts, &id, request, stream).await?;
                }
                return Ok(());
            }
            None => {
                let why = format!("container not found (\"{container}\")");
                stream.write_all(refuse(why).as_bytes()).await?;
            }
        },
    }
    stream.shutdown().await
}

/// The container of a pod that runs now.
async fn running(parts: &Parts, uid: &str, name: &str) -> Option<String> {
    let all = parts.engine.list_containers(proto::ListContainersRequest {}).await.ok()?.containers;
    let is_it = |one: &proto::Container| {
        one.labels.get(UID).is_some_and(|known| known == uid)
            && one.metadata.as_ref().is_some_and(|known| known.name == name)
            && one.state == i32::from(proto::ContainerState::ContainerRunning)
    };
    all.into_iter().find(is_it).map(|one| one.id)
}

/// Connects to a port as the pod itself would: on its own loopback address.
async fn connect(parts: &Parts, uid: &str, request: &Value) -> Result<TcpStream, String> {
    let port =
        request["port"].as_u64().and_then(|port| u16::try_from(port).ok()).ok_or("no such port")?;
    let all = parts
        .engine
        .list_pod_sandbox(proto::ListPodSandboxRequest {})
        .await
        .map_err(|error| error.message)?;
    let is_it = |one: &&proto::PodSandbox| {
        one.labels.get(UID).is_some_and(|known| known == uid)
            && one.state == i32::from(proto::PodSandboxState::SandboxReady)
    };
    let sandbox = all.items.iter().find(is_it).ok_or("the pod does not run")?;
    let process =
        parts.engine.process_of_sandbox(&sandbox.id).await.ok_or("the pod has no process")?;
    let dial = move || -> io::Result<std::net::TcpStream> {
        // This thread ends here: nobody else is moved.
        let network = std::fs::File::open(format!("/proc/{process}/ns/net"))?;
        rustix::thread::move_into_link_name_space(
            std::os::fd::AsFd::as_fd(&network),
            Some(rustix::thread::LinkNameSpaceType::Network),
        )?;
        let socket = std::net::TcpStream::connect(("127.0.0.1", port))
            .or_else(|first| std::net::TcpStream::connect(("::1", port)).map_err(|_| first))?;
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
