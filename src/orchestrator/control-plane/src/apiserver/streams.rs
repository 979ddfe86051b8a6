//! Logs, exec, attach and port-forward: bytes between a client and a container, through the tunnel of its node.
//!
//! ```text
//! client --websocket or SPDY--> channels --> frames --> tunnels --> agent --> container
//! ```
//!
//! | module | holds |
//! |---|---|
//! | `websocket`, `spdy` | how clients speak: channels, in one of two ways |
//! | `frames` | how agents speak |
//! | `commands`, `forward` | what joins them: exec and attach; port-forward |

mod commands;
mod forward;
mod frames;
mod spdy;
mod websocket;

use std::sync::Arc;

use bytes::{Bytes, BytesMut};
use commands::Wanted;
use forward::Forwarder;
use futures::{future::LocalBoxFuture, stream};
use http_body_util::{BodyExt as _, StreamBody};
use hyper::{HeaderMap, StatusCode, body::Frame, header::UPGRADE};
use serde_json::{Value, json};
use tokio::{io::AsyncReadExt as _, sync::mpsc};
use tripod_kube_api::{
    meta::{items, text},
    status::{FieldError, Status},
};

use super::{
    Api, Duplex, Exchange,
    answer::{Content, Reply},
    target::{Query, Target},
};
use crate::{
    authz::{Action, node},
    resources::pods,
    sim,
    tunnels::{Error, Opened},
};

/// Bytes of a channel, or word that it is closed.
type Piece = (u32, Option<Bytes>);
/// Headers of an answer.
type Headers = Vec<(&'static str, String)>;

/// Bytes read at once.
const PIECE_BYTES: usize = 32 << 10;
/// Pieces that wait to be written.
const PIECES_MAX: usize = 16;
/// Where agents dial.
pub(super) const AGENTS: &str = "/tripod.io/nodes/";
/// Protocols of commands, the best first.
const COMMANDS: [&str; 5] = [
    "v5.channel.k8s.io",
    "v4.channel.k8s.io",
    "v4.base64.channel.k8s.io",
    "channel.k8s.io",
    "base64.channel.k8s.io",
];
/// SPDY in a websocket.
const SPDY_INSIDE: &str = "SPDY/3.1+portforward.k8s.io";
/// Protocols of port-forward.
const FORWARD: [&str; 3] = [SPDY_INSIDE, "v4.channel.k8s.io", "v4.base64.channel.k8s.io"];

/// How a client goes on after HTTP.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Way {
    Websocket(&'static str),
    Spdy,
}

/// All entries of a header that is a list.
fn offered<'a>(headers: &'a HeaderMap, name: &str) -> Vec<&'a str> {
    let values = headers.get_all(name).iter().filter_map(|value| value.to_str().ok());
    values.flat_map(|value| value.split(',')).map(str::trim).filter(|one| !one.is_empty()).collect()
}

impl Way {
    /// The way that a client asks for, and the headers that accept it.
    fn of(
        headers: &HeaderMap,
        websocket: &[&'static str],
        spdy: &'static str,
    ) -> Result<(Self, Headers), Status> {
        let asked = offered(headers, UPGRADE.as_str());
        let asks = |way: &str| asked.iter().any(|one| one.eq_ignore_ascii_case(way));
        if asks("websocket") {
            let (protocol, answer) = websocket::accept(headers, websocket)?;
            return Ok((Self::Websocket(protocol), answer));
        }
        if asks("SPDY/3.1") {
            return Ok((Self::Spdy, spdy::accept(headers, &[spdy])?));
        }
        Err(Status::bad_request("Upgrade request required"))
    }
}

/// The container that a query names, or the only one.
fn container_of(pod: &Value, query: &Query) -> Result<String, Status> {
    let name = text(pod, "metadata.name");
    let of =
        |list: &str| items(pod, list).map(|one| text(one, "name").to_owned()).collect::<Vec<_>>();
    let first = of("spec.containers");
    match (query.get("container"), first.as_slice()) {
        ("", [only]) => Ok(only.clone()),
        ("", several) => Err(Status::bad_request(format!(
            "a container name must be specified for pod {name}, choose one of: [{}]",
            several.join(" ")
        ))),
        (asked, _) => {
            let all =
                [first.clone(), of("spec.initContainers"), of("spec.ephemeralContainers")].concat();
            let known = all.into_iter().find(|known| known == asked);
            known.ok_or_else(|| {
                Status::bad_request(format!("container {asked} is not valid for pod {name}"))
            })
        }
    }
}

/// A container waits for its next run.
fn waits_again(pod: &Value, container: &str) -> bool {
    ["status.containerStatuses", "status.initContainerStatuses"].iter().any(|list| {
        items(pod, list).any(|one| {
            text(one, "name") == container
                && one["state"]["waiting"].is_object()
                && one["lastState"]["terminated"].is_object()
        })
    })
}

/// What a reader of a log wants, for the agent.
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
        return Err(Status::invalid(target.resource, &target.name, &errors));
    }
    Ok(json!({
        "kind": "log", "follow": query.is_true("follow"), "previous": query.is_true("previous"),
        "timestamps": query.is_true("timestamps"), "tailLines": tail, "limitBytes": bytes, "sinceSeconds": seconds,
        "sinceTime": since,
    }))
}

/// Why a container has no log: an agent knows neither the name of the pod nor what is told of it.
fn why_no_log(pod: &Value, container: &str, refused: String) -> String {
    let name = text(pod, "metadata.name");
    if refused.starts_with("previous ") {
        return format!(
            "previous terminated container \"{container}\" in pod \"{name}\" not found"
        );
    }
    if !refused.contains("is waiting to start") {
        return refused;
    }
    let lists = [
        "status.containerStatuses",
        "status.initContainerStatuses",
        "status.ephemeralContainerStatuses",
    ];
    let status = lists
        .into_iter()
        .flat_map(|list| items(pod, list))
        .find(|one| text(one, "name") == container);
    let why = match status.map_or("", |status| text(status, "state.waiting.reason")) {
        "ErrImagePull" => "image can't be pulled",
        "ImagePullBackOff" => "trying and failing to pull image",
        "" => "ContainerCreating",
        other => other,
    };
    format!("container \"{container}\" in pod \"{name}\" is waiting to start: {why}")
}

impl Api {
    /// The tunnel of a node, or a stream that its agent was asked for.
    pub(super) fn agent(&self, path: &str, exchange: Exchange) -> Result<Reply, Status> {
        let parts = path.strip_prefix(AGENTS).and_then(|rest| rest.split_once('/'));
        let (name, what) = parts.ok_or_else(Status::no_such_path)?;
        if node::name_of(&exchange.user) != Some(name) {
            return Err(Status::forbidden_path(&exchange.user.name, "get", path));
        }
        let stream = what.strip_prefix("streams/");
        if stream.is_none() && what != "tunnel" {
            return Err(Status::no_such_path());
        }
        let (tunnels, name, stream) =
            (Arc::clone(&self.shared.tunnels), name.to_owned(), stream.map(str::to_owned));
        let accepted =
            vec![("upgrade", "tripod-tunnel".to_owned()), ("connection", "Upgrade".to_owned())];
        // Nobody waits for the end of a tunnel, which has none.
        upgraded(exchange, accepted, stream.is_none(), |io| {
            Box::pin(async move {
                match stream {
                    Some(id) => tunnels.deliver(&name, &id, io).await,
                    None => tunnels.keep(&name, io).await,
                }
            })
        })
    }

    /// The pod that a stream is about, on a node.
    async fn pod_of(&self, target: &Target) -> Result<Value, Status> {
        let pod = self.registry.get(pods(), &target.namespace, &target.name).await?;
        if text(&pod, "spec.nodeName").is_empty() {
            return Err(Status::bad_request(format!(
                "pod {} does not have a host assigned",
                target.name
            )));
        }
        Ok(pod)
    }

    /// Has the agent of a pod's node do something with one of its containers.
    async fn open(
        &self,
        pod: &Value,
        container: &str,
        mut request: Value,
    ) -> Result<Opened, Error> {
        request["uid"] = pod["metadata"]["uid"].clone();
        request["container"] = container.into();
        let id = self.registry.surroundings.uid();
        self.shared.tunnels.open(text(pod, "spec.nodeName"), &id, request).await
    }

    pub(super) async fn log(&self, target: &Target, exchange: Exchange) -> Result<Reply, Status> {
        let pod = self.registry.get(pods(), &target.namespace, &target.name).await?;
        let container = container_of(&pod, &exchange.query)?;
        let mut request = log_request(target, &exchange.query)?;
        if text(&pod, "spec.nodeName").is_empty() {
            return Ok(Reply::text(""));
        }
        if waits_again(&pod, &container) {
            // The run before the next one is the newest that there is.
            request["previous"] = false.into();
        }
        if sim::is_simulated(&pod) {
            return Ok(Reply::text(&sim::log_of(&pod)));
        }
        let opened = self.open(&pod, &container, request).await.map_err(|error| match error {
            Error::Refused(why) => Status::bad_request(why_no_log(&pod, &container, why)),
            unreachable @ Error::Unreachable(_) => Status::internal(unreachable),
        })?;
        let pieces = stream::unfold(opened, |mut opened| async {
            let mut piece = BytesMut::with_capacity(PIECE_BYTES);
            match opened.read_buf(&mut piece).await {
                Ok(0) => None,
                read => Some((read.map(|_| Frame::data(piece.freeze())), opened)),
            }
        });
        let body = StreamBody::new(pieces).boxed_unsync();
        Ok(Reply::with(Content::Stream { of_type: "text/plain", body }))
    }

    pub(super) async fn stream(
        &self,
        target: &Target,
        exchange: Exchange,
    ) -> Result<Reply, Status> {
        // A websocket begins with GET, but whoever runs something does more than read.
        let action = target.action(&exchange.method, &exchange.query);
        self.allow(&exchange.user, &Action { verb: "create", ..action }, target)?;
        let pod = self.pod_of(target).await?;
        if target.subresource == "portforward" {
            return self.forward(&pod, exchange);
        }
        let container = container_of(&pod, &exchange.query)?;
        if sim::is_simulated(&pod) {
            return Err(Status::bad_request(sim::NO_CONTAINER));
        }
        let mut wanted = Wanted::of(&exchange.query)?;
        let (way, accepted) = Way::of(&exchange.headers, &COMMANDS, "v4.channel.k8s.io")?;
        let command: Vec<&str> = exchange.query.all("command").collect();
        if target.subresource == "exec" && command.is_empty() {
            return Err(Status::bad_request("you must specify at least 1 command"));
        }
        let request = json!({
            "kind": target.subresource, "command": command, "stdin": wanted.stdin, "tty": wanted.tty,
        });
        let opened = match self.open(&pod, &container, request).await {
            Ok(opened) => opened,
            Err(error) => {
                // Clients put their own words before it.
                let status = StatusCode::INTERNAL_SERVER_ERROR;
                return Ok(Reply { status, ..Reply::text(&error.to_string()) });
            }
        };
        wanted.is_old = matches!(way, Way::Websocket(protocol) if !protocol.starts_with('v'));
        upgraded(exchange, accepted, false, move |io| Box::pin(command_of(io, way, wanted, opened)))
    }

    fn forward(&self, pod: &Value, exchange: Exchange) -> Result<Reply, Status> {
        if sim::is_simulated(pod) {
            return Err(Status::bad_request(sim::NO_CONTAINER));
        }
        let (way, accepted) = Way::of(&exchange.headers, &FORWARD, "portforward.k8s.io")?;
        let forwarder = Forwarder {
            tunnels: Arc::clone(&self.shared.tunnels),
            surroundings: Arc::clone(&self.registry.surroundings),
            node: text(pod, "spec.nodeName").to_owned(),
            pod: text(pod, "metadata.name").to_owned(),
            uid: text(pod, "metadata.uid").to_owned(),
        };
        let ports = match way {
            Way::Websocket(protocol) if protocol != SPDY_INSIDE => forward::ports(&exchange.query)?,
            _ => Vec::new(),
        };
        upgraded(exchange, accepted, false, move |io| {
            Box::pin(async move {
                match way {
                    Way::Spdy => forwarder.over_spdy(io).await,
                    Way::Websocket(SPDY_INSIDE) => forwarder.over_websocket(io).await,
                    Way::Websocket(protocol) => forwarder.over_channels(io, protocol, ports).await,
                }
            })
        })
    }
}

/// Accepts that a connection leaves HTTP.
fn upgraded(
    exchange: Exchange,
    accepted: Headers,
    is_endless: bool,
    successor: impl FnOnce(Box<dyn Duplex>) -> LocalBoxFuture<'static, ()> + 'static,
) -> Result<Reply, Status> {
    let upgrade =
        exchange.upgrade.ok_or_else(|| Status::bad_request("Upgrade request required"))?;
    upgrade(Box::new(successor));
    Ok(Reply::with(Content::Upgraded { headers: accepted, is_endless }))
}

/// Joins a client with a command, or with the first process of a container.
async fn command_of(io: Box<dyn Duplex>, way: Way, wanted: Wanted, opened: Opened) {
    let (sent, from_client) = mpsc::channel(PIECES_MAX);
    let (to_client, answers) = mpsc::channel(PIECES_MAX);
    match way {
        Way::Websocket(protocol) => {
            // Says that all is ready.
            let _ = to_client.send((wanted.first(), Some(Bytes::new()))).await;
            let carrying = websocket::carry(io, protocol, sent, answers);
            tokio::join!(commands::join(opened, wanted, from_client, to_client), carrying);
        }
        Way::Spdy => {
            let carrying = spdy::carry(io, wanted.streams(), sent, answers);
            tokio::join!(commands::join(opened, wanted, from_client, to_client), carrying);
        }
    }
}
