//! The `proxy` subresource of pods, Services and nodes.
//!
//! Invariant: the agent of the target's node dials it, or the member if the node runs a kubelet.
//! Neither dials a loopback or link-local address, or a member's port outside the pod network. A
//! Service is proxied only to pods of its namespace, whatever its EndpointSlices claim.

use std::net::{IpAddr, SocketAddr};

use http_body_util::BodyExt as _;
use hyper::{
    Method, Response, StatusCode,
    header::{
        CONTENT_ENCODING, CONTENT_LENGTH, CONTENT_TYPE, HOST, HeaderValue, LOCATION, UPGRADE,
    },
};
use serde_json::Value;
use tripod_kube_api::{
    meta::{items, text},
    status::Status,
    usage::metrics_content_type,
};

use super::{
    ApiServer, Body, RequestContext,
    response::{Content, Reply, full_body},
    target::Target,
};
use crate::{
    authz::Action,
    outbound::{self, Endpoint, Tls, Trust},
    resources::{nodes, pods},
};

/// Default ports of the store, Raft and the Kubernetes API, which other members may use.
const DEFAULT_MEMBER_PORTS: [u16; 3] = [2379, 2380, 6443];
/// Maximum size of an HTML page whose links are rewritten.
const REWRITE_BYTES_MAX: usize = 256 << 10;
/// HTML attributes that hold a link.
const LINK_ATTRIBUTES: [&str; 3] = [" href=\"", " src=\"", " action=\""];

/// Splits `[[scheme:]name[:port]]` into whether it uses TLS, the name and the port.
fn split_name(id: &str) -> Option<(bool, &str, &str)> {
    let parts: Vec<&str> = id.splitn(4, ':').collect();
    let (scheme, name, port) = match parts[..] {
        [name] => ("", name, ""),
        [name, port] => ("", name, port),
        [scheme, name, port] => (scheme, name, port),
        _ => return None,
    };
    (!name.is_empty() && ["", "http", "https"].contains(&scheme)).then_some((
        scheme == "https",
        name,
        port,
    ))
}

fn parse_port(port: &str) -> Result<u16, Status> {
    port.parse().map_err(|_| Status::bad_request(format!("invalid port {port:?}")))
}

impl ApiServer {
    pub(super) async fn proxy(
        &self,
        mut target: Target,
        mut ctx: RequestContext,
    ) -> Result<Reply, Status> {
        let (id, plural) = (target.name.clone(), target.resource.plural.clone());
        let (is_tls, name, port) = split_name(&id)
            .ok_or_else(|| Status::bad_request(format!("invalid {plural} request {id:?}")))?;
        name.clone_into(&mut target.name);
        self.admit_connect(&target, &ctx).await?;
        let object = self.registry.get(&target.resource, &target.namespace, name).await?;
        if target.resource.is(nodes()) {
            let is_api = port.is_empty()
                || port.parse().ok().is_some_and(|it| Some(it) == outbound::reported_port(&object));
            if let Some(kubelet) = self.kubelet(name)?.filter(|_| is_api) {
                return self.proxy_to_kubelet(&kubelet, &target, ctx).await;
            } else if is_api && target.proxy_path == "/metrics/resource" {
                return Ok(self.resource_series(Some(name)));
            } else if is_api {
                return self.agent_metrics(name, &target.proxy_path).await;
            }
        }
        let endpoints = match target.resource.builtin_kind() {
            "Pod" => vec![self.pod_endpoint(&object, port)?],
            "Service" => self.service_endpoints(&object, port)?,
            _ => vec![self.node_endpoint(&object, parse_port(port)?)?],
        };
        let prefix = match target.namespace.as_str() {
            "" => format!("/api/v1/{plural}/{id}/proxy"),
            namespace => format!("/api/v1/namespaces/{namespace}/{plural}/{id}/proxy"),
        };
        let is_read = [Method::GET, Method::HEAD].contains(&ctx.method) && ctx.upgrade.is_none();
        if target.proxy_path.is_empty() && is_read {
            // Relative links work only below the trailing slash.
            return Ok(redirect(format!("{prefix}/?{}", ctx.query.raw()).trim_end_matches('?')));
        }
        let path = if target.proxy_path.is_empty() { "/" } else { &target.proxy_path };
        let mut request = ctx.forwarded_request(path)?;
        let address = endpoints.first().map(|endpoint| endpoint.address);
        let host = address.and_then(|address| HeaderValue::try_from(address.to_string()).ok());
        request.headers_mut().extend(host.map(|host| (HOST, host)));
        // As in Kubernetes, a target's certificate is not verified.
        let server_name = address.map(|address| address.ip().to_string()).unwrap_or_default();
        let tls = is_tls.then_some(Tls { server_name, trust: Trust::Any, identity: None });
        let response = self.registry.outbound.forward_to(&endpoints, tls.as_ref(), request).await;
        let response = response.map_err(|error| {
            Status::unavailable(format!("error trying to reach service: {error}"))
        })?;
        let is_head = ctx.method == Method::HEAD;
        let response = rewrite_links(ctx.relay(response)?, &prefix, is_head).await?;
        Ok(Reply::new(Content::Forwarded(Box::new(response))))
    }

    /// Serves the part of the kubelet's API that an agent has.
    async fn agent_metrics(&self, node: &str, path: &str) -> Result<Reply, Status> {
        let content_type = metrics_content_type(path).ok_or_else(|| {
            Status::bad_request(
                "the node agent serves only /metrics, /metrics/cadvisor, /metrics/resource and \
                 /stats/summary; for another server on the node, specify NAME:PORT",
            )
        })?;
        let request = serde_json::json!({ "kind": "metrics", "path": path });
        let tunnel = self.shared.tunnels.open(node, &self.registry.env.uid(), request).await;
        let tunnel = tunnel.map_err(|error| {
            Status::unavailable(format!("failed to get {path} of node {node}: {error}"))
        })?;
        Ok(super::streams::relay(content_type, tunnel))
    }

    async fn proxy_to_kubelet(
        &self,
        kubelet: &Endpoint,
        target: &Target,
        mut ctx: RequestContext,
    ) -> Result<Reply, Status> {
        // Monitoring systems may `get` this subresource, which must not let them run commands.
        if ctx.upgrade.is_some() || ctx.headers.contains_key(UPGRADE) {
            let action = Action { verb: "create", ..target.action(&ctx.method, &ctx.query) };
            self.authorize(&ctx.user, &action, target)?;
        }
        let path = if target.proxy_path.is_empty() { "/" } else { &target.proxy_path };
        let response = self.call_kubelet(kubelet, ctx.forwarded_request(path)?).await?;
        Ok(Reply::new(Content::Forwarded(Box::new(ctx.relay(response)?))))
    }

    /// Returns the endpoint for an address on a node, if it may be proxied to.
    fn proxy_endpoint(&self, node: &str, ip: &str, port: u16) -> Result<Endpoint, Status> {
        let ip =
            ip.parse::<IpAddr>().ok().filter(|ip| !node.is_empty() && outbound::is_routable(*ip));
        let ip = ip.ok_or_else(|| Status::bad_request("address not allowed"))?;
        let is_pod_ip = matches!(ip, IpAddr::V4(ip) if self.registry.settings.pods.contains(ip));
        let is_member_port =
            DEFAULT_MEMBER_PORTS.contains(&port) || self.registry.outbound.is_member_port(port);
        if is_member_port && !is_pod_ip {
            return Err(Status::bad_request(format!(
                "address not allowed: port {port} outside the pod network is reserved for members"
            )));
        }
        Ok(Endpoint { address: SocketAddr::new(ip, port), node: node.to_owned(), pod: None })
    }

    /// Without a port, uses the pod's first declared one, or else 80.
    fn pod_endpoint(&self, pod: &Value, port: &str) -> Result<Endpoint, Status> {
        let port = if port.is_empty() {
            let mut declared =
                items(pod, "spec.containers").flat_map(|container| items(container, "ports"));
            declared
                .find_map(|port| u16::try_from(port["containerPort"].as_u64()?).ok())
                .unwrap_or(80)
        } else {
            parse_port(port)?
        };
        // The address of a finished pod may already belong to another one.
        let is_finished = ["Succeeded", "Failed"].contains(&text(pod, "status.phase"));
        let ip = if is_finished { "" } else { text(pod, "status.podIP") };
        self.proxy_endpoint(text(pod, "spec.nodeName"), ip, port)
    }

    /// `port` is the name or number of a Service port.
    fn service_endpoints(&self, service: &Value, port: &str) -> Result<Vec<Endpoint>, Status> {
        let (namespace, name) =
            (text(service, "metadata.namespace"), text(service, "metadata.name"));
        let port_name = match port.parse::<u64>() {
            Err(_) => port,
            Ok(number) => items(service, "spec.ports")
                .find(|port| port["port"] == number)
                .map(|port| text(port, "name"))
                .ok_or_else(|| {
                    Status::unavailable(format!(
                        "no service port {number} found for service {name:?}"
                    ))
                })?,
        };
        let verify = |claimed: Endpoint| {
            let pod = self.registry.cache.object(pods(), namespace, &claimed.pod?)?;
            let (pod, address) = (pod.pod(), claimed.address);
            let is_own = pod.ip.parse() == Ok(address.ip()) && !pod.phase.is_terminal();
            self.proxy_endpoint(&pod.node, &pod.ip, address.port()).ok().filter(|_| is_own)
        };
        let claimed = outbound::service_endpoints(&self.registry.cache, namespace, name, port_name);
        let endpoints: Vec<Endpoint> = claimed.into_iter().filter_map(verify).collect();
        if endpoints.is_empty() {
            return Err(Status::unavailable(format!(
                "no endpoints available for service {name:?}"
            )));
        }
        Ok(endpoints)
    }

    pub(super) fn node_endpoint(&self, node: &Value, port: u16) -> Result<Endpoint, Status> {
        let address =
            items(node, "status.addresses").find(|address| address["type"] == "InternalIP");
        let ip = address.map_or("", |address| text(address, "address"));
        self.proxy_endpoint(text(node, "metadata.name"), ip, port)
    }
}

fn redirect(location: &str) -> Reply {
    let mut response = Response::new(Body::default());
    *response.status_mut() = StatusCode::MOVED_PERMANENTLY;
    response.headers_mut().extend(HeaderValue::try_from(location).map(|value| (LOCATION, value)));
    Reply::new(Content::Forwarded(Box::new(response)))
}

/// Returns whether a link starts at the root of the server that sent it.
fn is_absolute_path(link: &str) -> bool {
    link.starts_with('/') && !link.starts_with("//")
}

/// Moves the absolute paths in a redirect or a small HTML page below `prefix`.
async fn rewrite_links(
    mut response: Response<Body>,
    prefix: &str,
    is_head: bool,
) -> Result<Response<Body>, Status> {
    let header =
        |name| response.headers().get(name).and_then(|value: &HeaderValue| value.to_str().ok());
    let is_page = header(CONTENT_TYPE)
        .is_some_and(|media_type| media_type.starts_with("text/html"))
        && header(CONTENT_ENCODING).is_none()
        && header(CONTENT_LENGTH)
            .and_then(|length| length.parse::<usize>().ok())
            .is_some_and(|length| length <= REWRITE_BYTES_MAX);
    let location = header(LOCATION).filter(|link| is_absolute_path(link));
    if let Some(Ok(location)) =
        location.map(|link| HeaderValue::try_from(format!("{prefix}{link}")))
    {
        response.headers_mut().insert(LOCATION, location);
    }
    if !is_page || is_head {
        return Ok(response);
    }
    let (mut head, body) = response.into_parts();
    let page = http_body_util::Limited::new(body, REWRITE_BYTES_MAX).collect().await;
    let page = page
        .map_err(|error| Status::unavailable(format!("failed to read the response: {error}")))?
        .to_bytes();
    let page = std::str::from_utf8(&page)
        .map_or_else(|_| page.clone(), |html| prefix_links(html, prefix).into());
    head.headers.insert(CONTENT_LENGTH, page.len().into());
    Ok(Response::from_parts(head, full_body(page)))
}

/// Prefixes the absolute paths in a page. The page at most doubles in size.
fn prefix_links(html: &str, prefix: &str) -> String {
    let mut rewritten = String::with_capacity(html.len());
    for part in html.split_inclusive('"') {
        let is_link = LINK_ATTRIBUTES.iter().any(|attribute| rewritten.ends_with(attribute));
        if is_link && is_absolute_path(part) && rewritten.len() < 2 * REWRITE_BYTES_MAX {
            rewritten.push_str(prefix);
        }
        rewritten.push_str(part);
    }
    rewritten
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn splits_scheme_name_and_port() {
        assert_eq!(split_name("web"), Some((false, "web", "")));
        assert_eq!(split_name("web:metrics"), Some((false, "web", "metrics")));
        assert_eq!(split_name("https:web:"), Some((true, "web", "")));
        for invalid in [":80", "ftp:web:21", "http:web:80:1"] {
            assert_eq!(split_name(invalid), None, "{invalid}");
        }
    }

    #[test]
    fn prefixes_only_absolute_paths_in_links() {
        let html = r#"<a href="/a" title="/b"><img src="//c/d"><form action="e">"#;
        assert_eq!(prefix_links(html, "/p"), html.replace("\"/a", "\"/p/a"));
    }
}
