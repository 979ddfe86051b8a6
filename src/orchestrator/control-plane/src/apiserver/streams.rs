//! Logs, exec, attach and port-forward, proxied to a container through its node's tunnel.
//!
//! ```text
//! client --websocket or SPDY--> channels --> frames --> tunnels --> agent --> container
//! ```
//!
//! | module | responsibility |
//! |---|---|
//! | `websocket`, `spdy` | client-facing channel protocols |
//! | `frames` | agent-facing framing |
//! | `exec`, `port_forward` | proxying for exec and attach; for port-forward |

mod exec;
mod frames;
mod port_forward;
mod spdy;
mod websocket;

use std::sync::Arc;

use bytes::{Bytes, BytesMut};
use exec::StreamOptions;
use futures::{future::LocalBoxFuture, stream};
use http_body_util::{BodyExt as _, StreamBody};
use hyper::{
    HeaderMap, StatusCode,
    body::Frame,
    header::{SEC_WEBSOCKET_PROTOCOL, UPGRADE},
};
use port_forward::Forwarder;
use serde_json::{Value, json};
use tokio::{io::AsyncReadExt as _, sync::mpsc};
use tripod_kube_api::{
    meta::{items, text},
    status::{FieldError, Status},
};

use super::{
    ApiServer, Body, Duplex, RequestContext,
    negotiation::Accepts,
    response::{Content, Reply},
    target::{Query, Target},
};
use crate::{
    authz::{Action, node},
    resources::pods,
    sim,
    tunnels::{Error, TunnelStream},
};

/// A channel ID and its data. `None` closes the channel.
type Chunk = (u32, Option<Bytes>);
/// Response headers.
type Headers = Vec<(&'static str, String)>;

/// Read buffer size.
const CHUNK_BYTES: usize = 32 << 10;
/// Maximum number of chunks in a queue. The buffers that a flow reserves depend on it.
const QUEUED_CHUNKS_MAX: usize = 4;
/// Path prefix of the endpoints that agents connect to.
pub(super) const AGENT_PATH_PREFIX: &str = "/tripod.io/nodes/";
/// Subprotocols for exec and attach, in order of preference.
const EXEC_PROTOCOLS: [&str; 5] = [
    "v5.channel.k8s.io",
    "v4.channel.k8s.io",
    "v4.base64.channel.k8s.io",
    "channel.k8s.io",
    "base64.channel.k8s.io",
];
/// Subprotocols for logs.
const LOG_PROTOCOLS: [&str; 2] = ["binary.k8s.io", "base64.binary.k8s.io"];
/// Subprotocol for SPDY tunneled over a websocket.
const SPDY_OVER_WEBSOCKET: &str = "SPDY/3.1+portforward.k8s.io";
/// Subprotocols for port-forward.
const PORT_FORWARD_PROTOCOLS: [&str; 3] =
    [SPDY_OVER_WEBSOCKET, "v4.channel.k8s.io", "v4.base64.channel.k8s.io"];

/// The protocol that a connection is upgraded to.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Transport {
    Websocket(&'static str),
    Spdy,
}

/// Returns the entries of a comma-separated header.
fn header_list<'a>(headers: &'a HeaderMap, name: &str) -> Vec<&'a str> {
    let values = headers.get_all(name).iter().filter_map(|value| value.to_str().ok());
    values
        .flat_map(|value| value.split(','))
        .map(str::trim)
        .filter(|entry| !entry.is_empty())
        .collect()
}

fn is_upgrade_to(headers: &HeaderMap, transport: &str) -> bool {
    header_list(headers, UPGRADE.as_str()).iter().any(|entry| entry.eq_ignore_ascii_case(transport))
}

pub(super) fn is_websocket(headers: &HeaderMap) -> bool {
    is_upgrade_to(headers, "websocket")
}

/// Upgrades to a websocket, and sends each frame of `events` as a message.
pub(super) fn send_events(
    ctx: RequestContext,
    events: Body,
    is_binary: bool,
) -> Result<Reply, Status> {
    // As in Kubernetes, the subprotocol has no meaning. A browser needs one beside its token.
    let offered = header_list(&ctx.headers, SEC_WEBSOCKET_PROTOCOL.as_str());
    let (_, response_headers) = websocket::accept(&ctx.headers, &offered)?;
    accept_upgrade(ctx, response_headers, true, move |io| {
        Box::pin(websocket::relay_frames(io, events, is_binary))
    })
}

impl Transport {
    /// Returns the requested transport and the response headers that accept it.
    fn negotiate(
        headers: &HeaderMap,
        websocket: &[&'static str],
        spdy: &'static str,
    ) -> Result<(Self, Headers), Status> {
        if is_websocket(headers) {
            let (protocol, response) = websocket::accept(headers, websocket)?;
            return Ok((Self::Websocket(protocol), response));
        }
        if is_upgrade_to(headers, "SPDY/3.1") {
            return Ok((Self::Spdy, spdy::accept(headers, &[spdy])?));
        }
        Err(Status::bad_request("Upgrade request required"))
    }
}

/// Returns the container named in the query, or the pod's only container.
fn select_container(pod: &Value, query: &Query) -> Result<String, Status> {
    let name = text(pod, "metadata.name");
    let names_in = |list: &str| {
        items(pod, list).map(|container| text(container, "name").to_owned()).collect::<Vec<_>>()
    };
    let containers = names_in("spec.containers");
    match (query.get("container"), containers.as_slice()) {
        ("", [only]) => Ok(only.clone()),
        ("", names) => Err(Status::bad_request(format!(
            "a container name must be specified for pod {name}, choose one of: [{}]",
            names.join(" ")
        ))),
        (requested, _) => {
            let all_names = [
                containers.clone(),
                names_in("spec.initContainers"),
                names_in("spec.ephemeralContainers"),
            ]
            .concat();
            let candidate = all_names.into_iter().find(|candidate| candidate == requested);
            candidate.ok_or_else(|| {
                Status::bad_request(format!("container {requested} is not valid for pod {name}"))
            })
        }
    }
}

/// Returns whether a container has terminated and is waiting to restart.
fn is_awaiting_restart(pod: &Value, container: &str) -> bool {
    ["status.containerStatuses", "status.initContainerStatuses"].iter().any(|list| {
        items(pod, list).any(|status| {
            text(status, "name") == container
                && status["state"]["waiting"].is_object()
                && status["lastState"]["terminated"].is_object()
        })
    })
}

/// Validates the log options and builds the request for the agent.
fn log_request(target: &Target, query: &Query) -> Result<Value, Status> {
    let [tail, bytes, seconds] =
        ["tailLines", "limitBytes", "sinceSeconds"].map(|name| query.number(name));
    let (tail, bytes, seconds) = (tail?, bytes?, seconds?);
    let mut errors = Vec::new();
    if let Some(tail) = tail.filter(|tail| *tail < 0) {
        errors.push(FieldError::invalid("tailLines", tail, "must be greater than or equal to 0"));
    }
    for (field, value) in [("limitBytes", bytes), ("sinceSeconds", seconds)] {
        errors.extend(
            value
                .filter(|value| *value < 1)
                .map(|value| FieldError::invalid(field, value, "must be greater than 0")),
        );
    }
    let since = query.get("sinceTime");
    if seconds.is_some() && !since.is_empty() {
        errors.push(FieldError::forbidden(
            "",
            "at most one of `sinceTime` or `sinceSeconds` may be specified",
        ));
    }
    if !errors.is_empty() {
        return Err(Status::invalid(&target.resource, &target.name, &errors));
    }
    Ok(json!({
        "kind": "log", "follow": query.is_true("follow"), "previous": query.is_true("previous"),
        "timestamps": query.is_true("timestamps"), "tailLines": tail, "limitBytes": bytes, "sinceSeconds": seconds,
        "sinceTime": since,
    }))
}

/// Returns the kubelet's message for a container without a log, which is the only reason for an
/// agent to reject a log request.
fn missing_log_message(pod: &Value, container: &str, is_previous: bool) -> String {
    let name = text(pod, "metadata.name");
    if is_previous {
        return format!(
            "previous terminated container \"{container}\" in pod \"{name}\" not found"
        );
    }
    let lists = [
        "status.containerStatuses",
        "status.initContainerStatuses",
        "status.ephemeralContainerStatuses",
    ];
    let status = lists
        .into_iter()
        .flat_map(|list| items(pod, list))
        .find(|status| text(status, "name") == container);
    let reason = match status.map_or("", |status| text(status, "state.waiting.reason")) {
        "ErrImagePull" => "image can't be pulled",
        "ImagePullBackOff" => "trying and failing to pull image",
        "" => "ContainerCreating",
        other => other,
    };
    format!("container \"{container}\" in pod \"{name}\" is waiting to start: {reason}")
}

/// Returns a response whose body is what an agent sends.
pub(super) fn relay(content_type: &'static str, tunnel: TunnelStream) -> Reply {
    let chunks = stream::unfold(tunnel, |mut tunnel| async {
        let mut chunk = BytesMut::with_capacity(CHUNK_BYTES);
        match tunnel.read_buf(&mut chunk).await {
            Ok(0) => None,
            read => Some((read.map(|_| Frame::data(chunk.freeze())), tunnel)),
        }
    });
    let body = StreamBody::new(chunks).boxed_unsync();
    Reply::new(Content::Stream { content_type, body })
}

impl ApiServer {
    /// Accepts an agent's tunnel connection, or a stream that was requested over the tunnel.
    pub(super) fn handle_agent(&self, path: &str, ctx: RequestContext) -> Result<Reply, Status> {
        let parts = path.strip_prefix(AGENT_PATH_PREFIX).and_then(|rest| rest.split_once('/'));
        let (name, endpoint) = parts.ok_or_else(Status::no_such_path)?;
        if node::node_name(&ctx.user) != Some(name) {
            return Err(Status::forbidden_path(&ctx.user.name, "get", path));
        }
        let stream = endpoint.strip_prefix("streams/");
        if stream.is_none() && endpoint != "tunnel" {
            return Err(Status::no_such_path());
        }
        let (tunnels, name, stream) =
            (Arc::clone(&self.shared.tunnels), name.to_owned(), stream.map(str::to_owned));
        let (usage, env) = (self.registry.usage.clone(), Arc::clone(&self.registry.env));
        // Some agents of format version 6 report their usage only if the last header asks for it.
        let response_headers =
            [("upgrade", "tripod-tunnel"), ("connection", "Upgrade"), ("tripod-accept-usage", "1")];
        let response_headers =
            response_headers.map(|(name, value)| (name, value.to_owned())).into();
        // A tunnel never ends, so shutdown must not wait for it.
        accept_upgrade(ctx, response_headers, stream.is_none(), |io| {
            Box::pin(async move {
                match stream {
                    Some(id) => tunnels.deliver(&name, &id, io).await,
                    None => {
                        tunnels.serve(&name, io, |line| usage.insert(&name, line, env.now())).await;
                        usage.prune(env.now());
                    }
                }
            })
        })
    }

    /// Returns the target pod. Fails if it is not bound to a node.
    async fn get_scheduled_pod(&self, target: &Target) -> Result<Value, Status> {
        let pod = self.registry.get(pods(), &target.namespace, &target.name).await?;
        if text(&pod, "spec.nodeName").is_empty() {
            return Err(Status::bad_request(format!(
                "pod {} does not have a host assigned",
                target.name
            )));
        }
        Ok(pod)
    }

    /// Sends a request for a container to the pod's node agent and returns the resulting stream.
    async fn open(
        &self,
        pod: &Value,
        container: &str,
        mut request: Value,
    ) -> Result<TunnelStream, Error> {
        request["uid"] = pod["metadata"]["uid"].clone();
        request["container"] = container.into();
        let id = self.registry.env.uid();
        self.shared.tunnels.open(text(pod, "spec.nodeName"), &id, request).await
    }

    pub(super) async fn log(&self, target: &Target, ctx: RequestContext) -> Result<Reply, Status> {
        let reply = self.open_log(target, &ctx).await?;
        if !is_websocket(&ctx.headers) {
            return Ok(reply);
        }
        let (protocol, response_headers) = websocket::accept(&ctx.headers, &LOG_PROTOCOLS)?;
        let body = reply.into_response(&Accepts::default()).response.into_body();
        accept_upgrade(ctx, response_headers, true, move |io| {
            Box::pin(websocket::relay_body(io, protocol, body))
        })
    }

    async fn open_log(&self, target: &Target, ctx: &RequestContext) -> Result<Reply, Status> {
        let pod = self.registry.get(pods(), &target.namespace, &target.name).await?;
        let container = select_container(&pod, &ctx.query)?;
        let mut request = log_request(target, &ctx.query)?;
        if text(&pod, "spec.nodeName").is_empty() {
            return Ok(Reply::text(""));
        }
        if let Some(kubelet) = self.kubelet(text(&pod, "spec.nodeName"))? {
            return Box::pin(self.kubelet_log(&kubelet, &pod, &container, &request)).await;
        }
        if is_awaiting_restart(&pod, &container) {
            // While a restart is pending, the previous run is the agent's most recent one.
            request["previous"] = false.into();
        }
        if sim::is_simulated(&pod) {
            return Ok(Reply::text(&sim::placeholder_log(&pod)));
        }
        let is_previous = request["previous"] == true;
        let tunnel = self.open(&pod, &container, request).await.map_err(|error| match error {
            Error::Rejected(_) => {
                Status::bad_request(missing_log_message(&pod, &container, is_previous))
            }
            unreachable @ Error::Unreachable(_) => Status::internal(unreachable),
        })?;
        Ok(relay("text/plain", tunnel))
    }

    pub(super) async fn stream(
        &self,
        target: &Target,
        ctx: RequestContext,
    ) -> Result<Reply, Status> {
        // A websocket handshake is a GET, but these operations need more than read access.
        let action = target.action(&ctx.method, &ctx.query);
        self.authorize(&ctx.user, &Action { verb: "create", ..action }, target)?;
        self.admit_connect(target, &ctx).await?;
        let pod = self.get_scheduled_pod(target).await?;
        let is_forward = target.subresource == "portforward";
        let container =
            if is_forward { String::new() } else { select_container(&pod, &ctx.query)? };
        if let Some(kubelet) = self.kubelet(text(&pod, "spec.nodeName"))? {
            let stream = self.kubelet_stream(&kubelet, &target.subresource, &pod, &container, ctx);
            return Box::pin(stream).await;
        }
        if is_forward {
            return self.port_forward(&pod, ctx);
        }
        if sim::is_simulated(&pod) {
            return Err(Status::bad_request(sim::NO_CONTAINER));
        }
        let mut options = StreamOptions::from_query(&ctx.query)?;
        let (transport, response_headers) =
            Transport::negotiate(&ctx.headers, &EXEC_PROTOCOLS, "v4.channel.k8s.io")?;
        let command: Vec<&str> = ctx.query.all("command").collect();
        if target.subresource == "exec" && command.is_empty() {
            return Err(Status::bad_request("you must specify at least 1 command"));
        }
        let request = json!({
            "kind": target.subresource, "command": command, "stdin": options.stdin, "tty": options.tty,
        });
        let tunnel = match self.open(&pod, &container, request).await {
            Ok(tunnel) => tunnel,
            Err(error) => {
                // Plain text, because clients add their own prefix.
                let status = StatusCode::INTERNAL_SERVER_ERROR;
                return Ok(Reply { status, ..Reply::text(&error.to_string()) });
            }
        };
        options.is_legacy =
            matches!(transport, Transport::Websocket(protocol) if !protocol.starts_with('v'));
        accept_upgrade(ctx, response_headers, false, move |io| {
            Box::pin(serve_exec(io, transport, options, tunnel))
        })
    }

    fn port_forward(&self, pod: &Value, ctx: RequestContext) -> Result<Reply, Status> {
        if sim::is_simulated(pod) {
            return Err(Status::bad_request(sim::NO_CONTAINER));
        }
        let (transport, response_headers) =
            Transport::negotiate(&ctx.headers, &PORT_FORWARD_PROTOCOLS, "portforward.k8s.io")?;
        let forwarder = Forwarder {
            tunnels: Arc::clone(&self.shared.tunnels),
            env: Arc::clone(&self.registry.env),
            flow: ctx.flow.clone(),
            node: text(pod, "spec.nodeName").to_owned(),
            pod: text(pod, "metadata.name").to_owned(),
            uid: text(pod, "metadata.uid").to_owned(),
        };
        let ports = match transport {
            Transport::Websocket(protocol) if protocol != SPDY_OVER_WEBSOCKET => {
                port_forward::parse_ports(&ctx.query)?
            }
            _ => Vec::new(),
        };
        accept_upgrade(ctx, response_headers, false, move |io| {
            Box::pin(async move {
                match transport {
                    Transport::Spdy => forwarder.serve_spdy(io).await,
                    Transport::Websocket(SPDY_OVER_WEBSOCKET) => {
                        forwarder.serve_spdy_over_websocket(io).await
                    }
                    Transport::Websocket(protocol) => {
                        forwarder.serve_channels(io, protocol, ports).await
                    }
                }
            })
        })
    }
}

/// Accepts an HTTP upgrade and passes the connection to `handler`.
fn accept_upgrade(
    ctx: RequestContext,
    response_headers: Headers,
    is_long_running: bool,
    handler: impl FnOnce(Box<dyn Duplex>) -> LocalBoxFuture<'static, ()> + 'static,
) -> Result<Reply, Status> {
    let upgrade = ctx.upgrade.ok_or_else(|| Status::bad_request("Upgrade request required"))?;
    upgrade(Box::new(handler));
    Ok(Reply::new(Content::Upgraded { headers: response_headers, is_long_running }))
}

/// Connects a client to an exec command or, for attach, to the container's main process.
async fn serve_exec(
    io: Box<dyn Duplex>,
    transport: Transport,
    options: StreamOptions,
    tunnel: TunnelStream,
) {
    let (inbound, from_client) = mpsc::channel(QUEUED_CHUNKS_MAX);
    let (to_client, outbound) = mpsc::channel(QUEUED_CHUNKS_MAX);
    match transport {
        Transport::Websocket(protocol) => {
            // An empty first message signals that the streams are ready.
            let _ = to_client.send((options.first_channel(), Some(Bytes::new()))).await;
            let relay = websocket::relay(io, protocol, inbound, outbound);
            tokio::join!(exec::proxy(tunnel, options, from_client, to_client), relay);
        }
        Transport::Spdy => {
            let relay = spdy::relay(io, options.stream_count(), inbound, outbound);
            tokio::join!(exec::proxy(tunnel, options, from_client, to_client), relay);
        }
    }
}
