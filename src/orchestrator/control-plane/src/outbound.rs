//! The HTTP client for everything that a member calls: admission and conversion webhooks,
//! aggregated API servers, and the targets of the `proxy` subresources.
//!
//! Invariants:
//! - an address on a node is dialed by that node's agent, through its reverse tunnel, so members
//!   need no route to pods or Services. Only a node that runs a kubelet is dialed directly;
//! - only a `url` that an administrator configured can lead to a member's loopback interface;
//! - responses that are read in full are bounded in size and time.
//!
//! The host supplies sockets, DNS and TLS as a [`Network`].

mod pool;
mod resolve;

use std::{fmt::Debug, io, net::SocketAddr, sync::Arc, time::Duration};

use base64::{Engine as _, engine::general_purpose::STANDARD};
use bytes::Bytes;
use futures::future::BoxFuture;
use http_body_util::{BodyExt as _, Full, Limited, combinators::UnsyncBoxBody};
use hyper::{
    Request, Response, StatusCode, Uri,
    body::Incoming,
    client::conn::http1::{self, SendRequest},
    header::{ACCEPT, CONTENT_TYPE, HOST, HeaderValue, USER_AGENT},
};
use hyper_util::rt::TokioIo;
pub(crate) use resolve::{
    Endpoint, is_routable, kubelet_port, port_endpoints, reported_port, service, service_endpoints,
};
use serde_json::{Value, json};
use tokio::io::{AsyncRead, AsyncWrite};
use tripod_kube_api::meta::text;

use self::pool::{Pool, PoolKey};
use crate::{cache::WatchCache, resources::nodes, settings::Environment, tunnels::Tunnels};

/// Maximum size of a response that is read in full. It fits a patch of the largest request.
const RESPONSE_BYTES_MAX: usize = 5 << 20;
/// Maximum number of endpoints that one request tries to connect to.
const ENDPOINT_ATTEMPTS_MAX: usize = 3;
/// Timeout for connecting to one endpoint, including the wait for its node's tunnel and TLS.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(10);
/// Length of the excerpt of an error response, in bytes.
const EXCERPT_BYTES_MAX: usize = 256;
const RESPONDED: &str = "the server responded with";

type Body = UnsyncBoxBody<Bytes, io::Error>;

/// A byte stream that can move between threads.
pub trait Stream: AsyncRead + AsyncWrite + Send + Unpin {}

impl<IO: AsyncRead + AsyncWrite + Send + Unpin> Stream for IO {}

/// An established connection.
pub type Connection = Box<dyn Stream>;

/// Which server certificates a connection accepts.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub enum Trust {
    /// Those that are in this PEM bundle or are signed by one of its CAs.
    Bundle(Bytes),
    /// Those that the operating system trusts.
    System,
    /// Any certificate.
    Any,
}

/// The TLS parameters of a connection.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub struct Tls {
    /// The DNS name or IP address that the certificate must be valid for.
    pub server_name: String,
    /// The accepted certificates.
    pub trust: Trust,
    /// The client certificate to present.
    pub identity: Option<Identity>,
}

/// A client certificate of the member.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub enum Identity {
    /// For aggregated API servers.
    FrontProxy,
    /// For kubelets.
    KubeletClient,
    /// For the authentication webhook.
    TokenWebhook,
}

/// Sockets, DNS and TLS, as supplied by the host.
pub trait Network: Debug + Send + Sync {
    /// Resolves a host name or IP address.
    fn resolve(&self, host: &str, port: u16) -> BoxFuture<'static, io::Result<Vec<SocketAddr>>>;

    /// Opens a TCP connection.
    fn connect(&self, address: SocketAddr) -> BoxFuture<'static, io::Result<Connection>>;

    /// Performs a TLS handshake for HTTP/1.1 on `connection`.
    fn handshake(
        &self,
        connection: Connection,
        tls: &Tls,
    ) -> BoxFuture<'static, io::Result<Connection>>;

    /// Returns whether this member serves the store, Raft or the Kubernetes API on `port`.
    fn is_member_port(&self, port: u16) -> bool;
}

/// A failed outbound request.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("{0}")]
pub struct Error(String);

impl Error {
    /// Returns the message without the excerpt of an error response.
    pub(crate) fn without_body(&self) -> &str {
        let status = self.0.split_once(": ").filter(|(start, _)| start.starts_with(RESPONDED));
        status.map_or(&self.0, |(start, _)| start)
    }

    /// Describes `error` and its causes.
    fn caused_by(error: &dyn std::error::Error) -> Self {
        let causes = std::iter::successors(Some(error), |error| error.source());
        Self(causes.map(ToString::to_string).collect::<Vec<_>>().join(": "))
    }
}

/// An HTTPS server and the path to request from it.
#[derive(Clone, Debug)]
pub struct Destination {
    /// The Service's namespace and name, or `None` if `tls.server_name` is resolved by DNS.
    service: Option<(String, String)>,
    port: u16,
    path: String,
    tls: Tls,
}

impl Destination {
    /// Parses a `WebhookClientConfig`: `url` or `service`, and `caBundle`.
    ///
    /// # Errors
    /// Fails if the URL is not an `https` URL or the bundle is not base64.
    pub fn from_client_config(config: &Value) -> Result<Self, Error> {
        let trust = match STANDARD.decode(text(config, "caBundle")) {
            Ok(bundle) if bundle.is_empty() => Trust::System,
            Ok(bundle) => Trust::Bundle(bundle.into()),
            Err(error) => return Err(Error(format!("failed to decode caBundle: {error}"))),
        };
        let tls = |server_name: String| Tls { server_name, trust, identity: None };
        let service = &config["service"];
        if service.is_object() {
            let (namespace, name) = (text(service, "namespace"), text(service, "name"));
            let port = service["port"].as_u64().and_then(|port| u16::try_from(port).ok());
            return Ok(Self {
                service: Some((namespace.to_owned(), name.to_owned())),
                port: port.unwrap_or(443),
                path: format!("/{}", text(service, "path").trim_start_matches('/')),
                tls: tls(format!("{name}.{namespace}.svc")),
            });
        }
        let url = text(config, "url");
        let uri = url.parse::<Uri>().ok().filter(|uri| uri.scheme_str() == Some("https"));
        let uri = uri.ok_or_else(|| Error(format!("{url:?} is not an https URL")))?;
        let host = uri.host().unwrap_or_default().trim_matches(['[', ']']).to_owned();
        let (port, path) = (uri.port_u16().unwrap_or(443), uri.path().to_owned());
        Ok(Self { service: None, port, path, tls: tls(host) })
    }

    /// Presents a client certificate of the member, if the host has that one.
    #[must_use]
    pub fn with_identity(mut self, identity: Identity) -> Self {
        self.tls.identity = Some(identity);
        self
    }

    pub(crate) fn path(&self) -> &str {
        &self.path
    }

    /// Parses the `spec` of an APIService. Requests carry the front-proxy client certificate.
    pub(crate) fn from_api_service(spec: &Value) -> Result<Self, Error> {
        let mut destination = Self::from_client_config(spec)?.with_identity(Identity::FrontProxy);
        if spec["insecureSkipTLSVerify"] == true {
            destination.tls.trust = Trust::Any;
        }
        Ok(destination)
    }

    /// Returns the value of the `Host` header. Servers derive their own URLs from it, so that of a URL
    /// has no default port (RFC 9110, section 4.2.3). That of a Service has one, as in Kubernetes.
    fn authority(&self) -> String {
        let name = &self.tls.server_name;
        let host = if name.contains(':') { format!("[{name}]") } else { name.clone() };
        match self.port {
            443 if self.service.is_none() => host,
            port => format!("{host}:{port}"),
        }
    }
}

/// A member's outbound HTTP/1.1 client, with a pool of idle connections.
#[derive(Debug)]
pub struct Client {
    cache: Arc<WatchCache>,
    env: Arc<dyn Environment>,
    /// `None` in a registry that the host has not connected to a network.
    transports: Option<(Arc<dyn Network>, Arc<Tunnels>)>,
    pool: Pool,
    /// The addresses that may be dialed for the pods of a node with a kubelet.
    pub(crate) pod_network: Option<crate::settings::Subnet>,
}

impl Client {
    /// Creates a client. Without `transports`, every request fails.
    #[must_use]
    pub fn new(
        cache: Arc<WatchCache>,
        env: Arc<dyn Environment>,
        transports: Option<(Arc<dyn Network>, Arc<Tunnels>)>,
    ) -> Self {
        Self { cache, env, transports, pool: Pool::default(), pod_network: None }
    }

    /// Makes later requests present the current client certificates. Servers verify them
    /// on every request, so a busy connection would outlive its certificate.
    pub fn reconnect_with_certificates(&self) {
        self.pool.expire_certificates();
    }

    /// Posts JSON and returns the parsed response.
    ///
    /// # Errors
    /// Fails if there is no complete 2xx JSON response of at most 5 MiB within `timeout`.
    pub async fn post_json(
        &self,
        destination: &Destination,
        body: Vec<u8>,
        timeout: Duration,
    ) -> Result<Value, Error> {
        let path = format!("{}?timeout={}s", destination.path, timeout.as_secs());
        let request = Request::post(&path).header(CONTENT_TYPE, "application/json");
        let response = match request.body(Bytes::from(body)) {
            Ok(request) => self.fetch_json(destination, request, timeout).await,
            Err(error) => Err(Error::caused_by(&error)),
        };
        let url = || format!("https://{}{path}", destination.authority());
        response.map_err(|error| Error(format!("Post {:?}: {error}", url())))
    }

    /// Sends a request that is safe to repeat, and returns its parsed response.
    pub(crate) async fn fetch_json(
        &self,
        destination: &Destination,
        mut request: Request<Bytes>,
        timeout: Duration,
    ) -> Result<Value, Error> {
        let headers = request.headers_mut();
        headers.insert(ACCEPT, HeaderValue::from_static("application/json"));
        headers.insert(USER_AGENT, HeaderValue::from_static("kube-apiserver"));
        headers.extend(HeaderValue::try_from(destination.authority()).map(|host| (HOST, host)));
        let response = tokio::time::timeout(timeout, self.fetch(destination, request)).await;
        let (status, body) =
            response.map_err(|_| Error("context deadline exceeded".to_owned()))??;
        if !status.is_success() {
            let excerpt = String::from_utf8_lossy(&body[..body.len().min(EXCERPT_BYTES_MAX)]);
            return Err(Error(format!("{RESPONDED} {status}: {excerpt}")));
        }
        serde_json::from_slice(&body)
            .map_err(|error| Error(format!("failed to parse the response as JSON: {error}")))
    }

    async fn fetch(
        &self,
        destination: &Destination,
        request: Request<Bytes>,
    ) -> Result<(StatusCode, Bytes), Error> {
        let (endpoints, tls) = (self.endpoints(destination).await?, Some(&destination.tls));
        let build = || {
            let to_body = |bytes| Full::new(bytes).map_err(|never| match never {}).boxed_unsync();
            request.clone().map(to_body)
        };
        let mut reused = None;
        // The server may have closed an idle connection, so a failure on it is retried.
        if let Some((key, mut sender)) = self.pool.take(&endpoints, tls) {
            reused = sender.send_request(build()).await.ok().map(|reply| (key, sender, reply));
        }
        let (key, mut sender, response) = match reused {
            Some(reused) => reused,
            None => {
                let (key, mut sender) = self.connect(&endpoints, tls).await?;
                let response = sender.send_request(build()).await;
                (key, sender, response.map_err(|error| Error::caused_by(&error))?)
            }
        };
        let status = response.status();
        let body = Limited::new(response.into_body(), RESPONSE_BYTES_MAX).collect().await;
        let body = body.map_err(|error| Error(format!("failed to read the response: {error}")))?;
        if sender.ready().await.is_ok() {
            self.pool.put(key, sender);
        }
        Ok((status, body.to_bytes()))
    }

    /// Forwards a request to a destination and returns the response, which may be a stream.
    pub(crate) async fn forward(
        &self,
        destination: &Destination,
        mut request: Request<Body>,
    ) -> Result<Response<Incoming>, Error> {
        let host = HeaderValue::try_from(destination.authority()).map(|host| (HOST, host));
        request.headers_mut().extend(host);
        let endpoints = self.endpoints(destination).await?;
        self.forward_to(&endpoints, Some(&destination.tls), request).await
    }

    /// Forwards a request to one of `endpoints`, over TLS if `tls` is set.
    pub(crate) async fn forward_to(
        &self,
        endpoints: &[Endpoint],
        tls: Option<&Tls>,
        mut request: Request<Body>,
    ) -> Result<Response<Incoming>, Error> {
        let mut idle = self.pool.take(endpoints, tls);
        loop {
            let is_reused = idle.is_some();
            let (key, mut sender) = match idle.take() {
                Some(idle) => idle,
                None => self.connect(endpoints, tls).await?,
            };
            match sender.try_send_request(request).await {
                Ok(response) => {
                    // The pool hands it out again only after the response has been read.
                    self.pool.put(key, sender);
                    return Ok(response);
                }
                Err(mut error) => match error.take_message() {
                    Some(unsent) if is_reused => request = unsent,
                    _ => return Err(Error::caused_by(&error.into_error())),
                },
            }
        }
    }

    /// Returns whether `port` is one of this member's own.
    pub(crate) fn is_member_port(&self, port: u16) -> bool {
        self.transports.as_ref().is_some_and(|(network, _)| network.is_member_port(port))
    }

    fn transports(&self) -> Result<&(Arc<dyn Network>, Arc<Tunnels>), Error> {
        self.transports.as_ref().ok_or_else(|| Error("no network is configured".to_owned()))
    }

    /// Returns the endpoints of a destination. Cluster state is read for every request, so that a
    /// pooled connection is not used after its endpoint was removed.
    async fn endpoints(&self, destination: &Destination) -> Result<Vec<Endpoint>, Error> {
        let host = match &destination.service {
            None => destination.tls.server_name.clone(),
            Some((namespace, name)) => {
                let service = resolve::service(&self.cache, namespace, name)?;
                if text(&service, "spec.type") != "ExternalName" {
                    return resolve::port_endpoints(&self.cache, &service, destination.port);
                }
                text(&service, "spec.externalName").to_owned()
            }
        };
        let addresses = self.transports()?.0.resolve(&host, destination.port).await;
        let addresses =
            addresses.map_err(|error| Error(format!("failed to resolve {host}: {error}")))?;
        let is_allowed =
            |address: &SocketAddr| destination.service.is_none() || is_routable(address.ip());
        let endpoint = |address| Endpoint { address, node: String::new(), pod: None };
        Ok(addresses.into_iter().filter(is_allowed).map(endpoint).collect())
    }

    /// Connects to a random endpoint, preferring those whose node has a tunnel.
    async fn connect(
        &self,
        endpoints: &[Endpoint],
        tls: Option<&Tls>,
    ) -> Result<(PoolKey, SendRequest<Body>), Error> {
        let (_, tunnels) = self.transports()?;
        let mut candidates: Vec<&Endpoint> = endpoints.iter().collect();
        let start = usize::try_from(self.env.random() >> 32).unwrap_or(0);
        candidates.rotate_left(start % endpoints.len().max(1));
        candidates.sort_by_cached_key(|endpoint| {
            !endpoint.node.is_empty() && !tunnels.is_connected(&endpoint.node)
        });
        let mut failure = Error("no routable address is available".to_owned());
        for endpoint in candidates.into_iter().take(ENDPOINT_ATTEMPTS_MAX) {
            let opened = tokio::time::timeout(CONNECT_TIMEOUT, self.open(endpoint, tls)).await;
            match opened.unwrap_or_else(|_| Err(Error("i/o timeout".to_owned()))) {
                Ok(sender) => return Ok((PoolKey::new(endpoint, tls), sender)),
                Err(error) => failure = Error(format!("dial tcp {}: {error}", endpoint.address)),
            }
        }
        Err(failure)
    }

    async fn open(
        &self,
        endpoint: &Endpoint,
        tls: Option<&Tls>,
    ) -> Result<SendRequest<Body>, Error> {
        let (network, tunnels) = self.transports()?;
        let runs_kubelet = || {
            let node = self.cache.object(nodes(), "", &endpoint.node);
            node.is_some_and(|node| kubelet_port(&node.value()).is_some())
        };
        let is_on_kubelet =
            !endpoint.node.is_empty() && !tunnels.is_connected(&endpoint.node) && runs_kubelet();
        // Any node can claim a kubelet and any address, to reach what only members can reach.
        let is_pod = matches!((endpoint.address.ip(), self.pod_network), (std::net::IpAddr::V4(ip), Some(pods)) if pods.contains(ip));
        let is_verified = tls.is_some_and(|tls| matches!(tls.trust, Trust::Bundle(_)));
        if is_on_kubelet && !is_pod && !is_verified {
            return Err(Error(format!(
                "node {} runs a kubelet, so only verified TLS servers are dialed outside the pod network",
                endpoint.node
            )));
        }
        let is_direct = endpoint.node.is_empty() || is_on_kubelet;
        let mut connection: Connection = if is_direct {
            network.connect(endpoint.address).await.map_err(|error| Error::caused_by(&error))?
        } else if endpoint.node.starts_with(crate::settings::SIMULATED_NODE_PREFIX)
            && !tunnels.is_connected(&endpoint.node)
        {
            return Err(Error(format!("node {} is simulated and runs nothing", endpoint.node)));
        } else {
            let request = json!({ "kind": "dial", "address": endpoint.address.to_string() });
            let stream = tunnels.open(&endpoint.node, &self.env.uid(), request).await;
            Box::new(stream.map_err(|error| Error::caused_by(&error))?)
        };
        if let Some(tls) = tls {
            let secured = network.handshake(connection, tls).await;
            connection = secured.map_err(|error| Error(format!("tls: {error}")))?;
        }
        let handshake = http1::handshake(TokioIo::new(connection)).await;
        let (sender, driver) = handshake.map_err(|error| Error::caused_by(&error))?;
        tokio::spawn(driver.with_upgrades());
        Ok(sender)
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn host_header_of_a_url_has_no_default_port() {
        for (config, want) in [
            (json!({ "url": "https://sso.example/app" }), "sso.example"),
            (json!({ "url": "https://[::1]:8443" }), "[::1]:8443"),
            (json!({ "service": { "namespace": "n", "name": "s" } }), "s.n.svc:443"),
        ] {
            assert_eq!(Destination::from_client_config(&config).unwrap().authority(), want);
        }
    }
}
