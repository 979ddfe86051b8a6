//! Logs, exec, attach, port-forward, `proxy` and usage for nodes that run a kubelet instead of an agent.
//!
//! Invariant: the member presents its kubelet client certificate only to a server with a serving
//! certificate of the cluster CA for the node's name, and never at a loopback address or a member's port.

use std::{sync::Arc, time::Duration};

use bytes::Bytes;
use futures::StreamExt as _;
use http_body_util::{BodyExt as _, Limited};
use hyper::{
    Request, Response, StatusCode,
    body::Incoming,
    header::{HOST, HeaderValue},
};
use serde_json::Value;
use tokio::time::{Instant, sleep_until, timeout};
use tripod_kube_api::{
    meta::{is_condition_true, text},
    status::Status,
    usage::AGENT_VERSION_MARK,
};

use super::{
    ApiServer, Body, RequestContext,
    response::{Content, Reply},
    target::Query,
};
use crate::{
    object::Object,
    outbound::{Endpoint, Identity, Tls, Trust, kubelet_port},
    resources::nodes,
};

/// Maximum size of an error response that is passed on.
const ERROR_BYTES_MAX: usize = 4096;
/// A kubelet measures its containers about this often.
const POLL_INTERVAL: Duration = Duration::from_secs(10);
const POLL_TIMEOUT: Duration = Duration::from_secs(5);
/// Maximum number of kubelets that are asked at a time, and size of an answer: about 1,500 containers.
const POLLS_MAX: usize = 16;
const SUMMARY_BYTES_MAX: usize = 1 << 20;

impl ApiServer {
    /// Returns the API of the kubelet on `node`, or `None` if the node has none.
    pub(super) fn kubelet(&self, node: &str) -> Result<Option<Endpoint>, Status> {
        // An agent may have taken the place of a kubelet, and not have reported yet.
        if self.shared.tunnels.is_connected(node) {
            return Ok(None);
        }
        let node = self.registry.cache.object(nodes(), "", node).map(|it| it.value());
        let node = node.unwrap_or_default();
        kubelet_port(&node).map(|port| self.node_endpoint(&node, port)).transpose()
    }

    pub(super) async fn call_kubelet(
        &self,
        kubelet: &Endpoint,
        mut request: Request<Body>,
    ) -> Result<Response<Incoming>, Status> {
        let Endpoint { address, node, .. } = kubelet;
        request
            .headers_mut()
            .extend(HeaderValue::try_from(address.to_string()).map(|it| (HOST, it)));
        let tls = Tls {
            // The node reports its own address, which may be that of another node.
            server_name: node.clone(),
            trust: Trust::Bundle(self.registry.ca_certificate.get().into()),
            identity: Some(Identity::KubeletClient),
        };
        let endpoints = std::slice::from_ref(kubelet);
        self.registry.outbound.forward_to(endpoints, Some(&tls), request).await.map_err(|error| {
            Status::unavailable(format!(
                "failed to reach the kubelet of node {node}: {error}. Check that members can reach \
                 that address, that the kubelet has serverTLSBootstrap, and that its \
                 kubernetes.io/kubelet-serving request is approved"
            ))
        })
    }

    /// Asks the kubelets for the usage that agents report by themselves. Never returns.
    pub(crate) async fn poll_kubelets(&self) {
        loop {
            let next = Instant::now() + POLL_INTERVAL;
            let mut polled = self.registry.cache.objects(nodes(), "");
            polled.retain(|node| {
                // Parsing thousands of other nodes would hold up the controllers.
                let json = std::str::from_utf8(&node.raw).unwrap_or_default();
                let version =
                    json.split(r#""kubeletVersion":""#).nth(1).and_then(|it| it.split('"').next());
                version.is_some_and(|version| !version.contains(AGENT_VERSION_MARK))
                    && json.contains(r#""kubeletEndpoint":{"Port":"#)
                    && !json.contains(r#""kubeletEndpoint":{"Port":0"#)
                    && is_condition_true(&node.value(), "Ready")
            });
            self.registry.usage.prune(self.registry.env.now());
            let poll = async |node: Arc<Object>| {
                let (name, usage) = (&*node.key.name, &self.registry.usage);
                let Ok(Some(kubelet)) = self.kubelet(name) else { return };
                match timeout(POLL_TIMEOUT, self.kubelet_summary(&kubelet)).await {
                    Ok(Ok(summary)) => {
                        usage.insert_summary(name, &summary, self.registry.env.now())
                    }
                    failed => {
                        tracing::debug!(node = name, ?failed, "failed to get a kubelet's usage")
                    }
                }
            };
            futures::stream::iter(polled).for_each_concurrent(POLLS_MAX, poll).await;
            sleep_until(next).await;
        }
    }

    async fn kubelet_summary(&self, kubelet: &Endpoint) -> Result<Bytes, Status> {
        let request = Request::get("/stats/summary?only_cpu_and_memory=true").body(Body::default());
        let response = self.call_kubelet(kubelet, request.map_err(Status::internal)?).await?;
        let body = Limited::new(check(kubelet, response).await?.into_body(), SUMMARY_BYTES_MAX);
        Ok(body.collect().await.map_err(Status::internal)?.to_bytes())
    }

    /// Streams a container's log. `options` has the validated parameters of the request.
    pub(super) async fn kubelet_log(
        &self,
        kubelet: &Endpoint,
        pod: &Value,
        container: &str,
        options: &Value,
    ) -> Result<Reply, Status> {
        let names = "follow limitBytes previous sinceSeconds sinceTime tailLines timestamps";
        let query = encode(names.split(' ').filter_map(|name| match &options[name] {
            Value::Null => None,
            Value::String(text) => (!text.is_empty()).then(|| (name, text.clone())),
            other => Some((name, other.to_string())),
        }));
        let uri = format!("/containerLogs/{}/{container}?{query}", pod_path(pod));
        let request = Request::get(uri).body(Body::default()).map_err(Status::internal)?;
        let response = check(kubelet, self.call_kubelet(kubelet, request).await?).await?;
        let body = response.into_body().map_err(std::io::Error::other).boxed_unsync();
        Ok(Reply::new(Content::Stream { content_type: "text/plain", body }))
    }

    /// Joins the client to the kubelet's `exec`, `attach` or `portforward`. The two negotiate the
    /// protocol. Only the parameters that admission has seen are passed on.
    pub(super) async fn kubelet_stream(
        &self,
        kubelet: &Endpoint,
        subresource: &str,
        pod: &Value,
        container: &str,
        mut ctx: RequestContext,
    ) -> Result<Reply, Status> {
        if ctx.upgrade.is_none() {
            return Err(Status::bad_request("Upgrade request required"));
        }
        let (query, pod) = (&ctx.query, pod_path(pod));
        let (path, query) = if subresource == "portforward" {
            let ports = query.all("ports").map(|ports| ("port", ports.to_owned()));
            (format!("/portForward/{pod}"), encode(ports))
        } else {
            let flags =
                [("stdin", "input"), ("stdout", "output"), ("stderr", "error"), ("tty", "tty")];
            let flags = flags.into_iter().filter(|(ours, _)| query.is_true(ours));
            let command = query.all("command").map(|word| ("command", word.to_owned()));
            let pairs = flags.map(|(_, theirs)| (theirs, "1".to_owned())).chain(command);
            (format!("/{subresource}/{pod}/{container}"), encode(pairs))
        };
        // The kubelet would also read parameters from a form in the body.
        (ctx.query, ctx.body) = (Query::parse(&query), None);
        let mut request = ctx.forwarded_request(&path)?;
        request.headers_mut().remove(hyper::header::CONTENT_LENGTH);
        let response = check(kubelet, self.call_kubelet(kubelet, request).await?).await?;
        Ok(Reply::new(Content::Forwarded(Box::new(ctx.relay(response)?))))
    }
}

/// Returns `NAMESPACE/NAME`. Neither can contain a character that needs escaping.
fn pod_path(pod: &Value) -> String {
    format!("{}/{}", text(pod, "metadata.namespace"), text(pod, "metadata.name"))
}

fn encode<'a>(pairs: impl Iterator<Item = (&'a str, String)>) -> String {
    form_urlencoded::Serializer::new(String::new()).extend_pairs(pairs).finish()
}

/// Turns a kubelet's error, which is plain text, into a `Status`. The client must not take a
/// rejection of the member's certificate for one of its own credentials.
async fn check(
    kubelet: &Endpoint,
    response: Response<Incoming>,
) -> Result<Response<Incoming>, Status> {
    let status = response.status();
    if status.is_success() || status == StatusCode::SWITCHING_PROTOCOLS {
        return Ok(response);
    }
    let body = Limited::new(response.into_body(), ERROR_BYTES_MAX).collect().await;
    let body = body.map(|body| body.to_bytes()).unwrap_or_default();
    let (node, reason) = (&kubelet.node, String::from_utf8_lossy(&body));
    let advice = match status {
        StatusCode::BAD_REQUEST => return Err(Status::bad_request(reason.trim())),
        StatusCode::UNAUTHORIZED => ". Set its authentication.x509.clientCAFile to the cluster CA",
        _ => "",
    };
    let reason = reason.trim();
    Err(Status::internal(format!(
        "the kubelet of node {node} responded with {status}: {reason}{advice}"
    )))
}
