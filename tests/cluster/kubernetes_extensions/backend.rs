//! A node agent whose only pod is a webhook, an aggregated API server and a web server at once.

use std::{convert::Infallible, sync::Arc, time::Duration};

use anyhow::{Context as _, Result, ensure};
use base64::{Engine as _, engine::general_purpose::STANDARD};
use bytes::Bytes;
use futures::{StreamExt as _, stream};
use http_body_util::{BodyExt as _, Full, StreamBody, combinators::UnsyncBoxBody};
use hyper::{
    Request, Response,
    body::{Frame, Incoming},
    server::conn::http1,
    service::service_fn,
};
use hyper_util::rt::TokioIo;
use parking_lot::Mutex;
use rustls::{
    RootCertStore, ServerConfig,
    pki_types::{CertificateDer, PrivateKeyDer, pem::PemObject as _},
    server::{WebPkiClientVerifier, danger::ClientCertVerifier},
};
use serde_json::{Value, json};
use tokio::{
    io::{AsyncBufReadExt as _, AsyncRead, AsyncWrite, AsyncWriteExt as _, BufReader},
    net::TcpStream,
    task::JoinSet,
};
use tokio_rustls::{TlsAcceptor, client::TlsStream};
use tripod_control_plane::ca::{ClusterCa, Subject};

use super::{AGGREGATED, Api};

pub(super) const NODE: &str = "worker";
/// An address in the default pod CIDR. Nothing is ever sent to it.
pub(super) const POD_IP: &str = "10.244.200.2";
const HEARTBEAT_INTERVAL: Duration = Duration::from_secs(5);
/// The first byte of a TLS handshake.
const TLS_HANDSHAKE: u8 = 0x16;

#[derive(Clone)]
pub(super) struct Backend {
    ca: ClusterCa,
    clients: Arc<dyn ClientCertVerifier>,
    dialed: Arc<Mutex<Vec<String>>>,
}

fn now() -> Result<i64> {
    Ok(std::time::UNIX_EPOCH.elapsed()?.as_secs().try_into()?)
}

/// Upgrades a connection to the member. `headers` are complete lines.
pub(super) async fn upgrade(
    api: &Api,
    path: &str,
    headers: &str,
) -> Result<BufReader<TlsStream<TcpStream>>> {
    let mut stream = BufReader::new(api.kube.connect(api.address.port(), &[]).await?);
    let request = format!(
        "GET {path} HTTP/1.1\r\nhost: a\r\nconnection: upgrade\r\nupgrade: tripod-tunnel\r\n{headers}\r\n"
    );
    stream.write_all(request.as_bytes()).await?;
    stream.flush().await?;
    let mut head = String::new();
    while !head.ends_with("\r\n\r\n") {
        ensure!(stream.read_line(&mut head).await? > 0, "closed after {head:?}");
    }
    ensure!(head.starts_with("HTTP/1.1 101"), "{head}");
    Ok(stream)
}

async fn upgrade_as_node(api: &Api, endpoint: &str) -> Result<BufReader<TlsStream<TcpStream>>> {
    let identity =
        format!("impersonate-user: system:node:{NODE}\r\nimpersonate-group: system:nodes\r\n");
    upgrade(api, &format!("/tripod.io/nodes/{NODE}/{endpoint}"), &identity).await
}

impl Backend {
    pub(super) fn new() -> Result<Self> {
        let clients = WebPkiClientVerifier::no_client_auth();
        Ok(Self { ca: ClusterCa::generate(now()?)?, clients, dialed: Arc::default() })
    }

    /// Accepts only TLS clients with a certificate from this PEM-encoded CA.
    pub(super) fn requiring_client(self, ca: &str) -> Result<Self> {
        let mut roots = RootCertStore::empty();
        roots.add(CertificateDer::from_pem_slice(ca.as_bytes())?)?;
        let clients = WebPkiClientVerifier::builder_with_provider(
            roots.into(),
            tripod_test_support::tls::provider(),
        )
        .build()?;
        Ok(Self { clients, ..self })
    }

    pub(super) fn ca_bundle(&self) -> String {
        STANDARD.encode(&self.ca.certificate)
    }

    /// Returns the addresses that the member asked the agent to connect to.
    pub(super) fn dialed(&self) -> Vec<String> {
        self.dialed.lock().clone()
    }

    /// Registers the node and serves its tunnel until the returned tasks are dropped.
    pub(super) async fn run_agent(&self, api: &Api) -> Result<JoinSet<Result<()>>> {
        api.kube.register_node(api.address, NODE, "site").await?;
        let mut requests = upgrade_as_node(api, "tunnel").await?.lines();
        let (mut tasks, backend, api, heartbeats) =
            (JoinSet::new(), self.clone(), api.clone(), api.clone());
        tasks.spawn(async move {
            while let Some(line) = requests.next_line().await? {
                if !line.is_empty() {
                    tokio::spawn(backend.clone().dial(api.clone(), serde_json::from_str(&line)?));
                }
            }
            Ok(())
        });
        tasks.spawn(async move {
            loop {
                tokio::time::sleep(HEARTBEAT_INTERVAL).await;
                heartbeats.kube.heartbeat(heartbeats.address, NODE).await?;
            }
        });
        Ok(tasks)
    }

    /// Serves a dial request with HTTP or HTTPS, as the client chooses.
    async fn dial(self, api: Api, request: Value) -> Result<()> {
        let field = |name: &str| request[name].as_str().context("not a dial request");
        self.dialed.lock().push(field("address")?.to_owned());
        let mut stream = upgrade_as_node(&api, &format!("streams/{}", field("id")?)).await?;
        stream.write_all(b"{}\n").await?;
        stream.flush().await?;
        if stream.fill_buf().await?.first() != Some(&TLS_HANDSHAKE) {
            return serve(stream).await;
        }
        let hosts = vec!["backend.default.svc".to_owned()];
        let issued = self
            .ca
            .issue(&Subject { name: "backend".to_owned(), groups: Vec::new(), hosts }, now()?)?;
        let config = ServerConfig::builder_with_provider(tripod_test_support::tls::provider())
            .with_safe_default_protocol_versions()?
            .with_client_cert_verifier(self.clients)
            .with_single_cert(
                vec![CertificateDer::from_pem_slice(issued.certificate.as_bytes())?],
                PrivateKeyDer::from_pem_slice(issued.key.as_bytes())?,
            )?;
        serve(TlsAcceptor::from(Arc::new(config)).accept(stream).await?).await
    }
}

async fn serve(stream: impl AsyncRead + AsyncWrite + Send + Unpin + 'static) -> Result<()> {
    let connection =
        http1::Builder::new().serve_connection(TokioIo::new(stream), service_fn(respond));
    Ok(connection.with_upgrades().await?)
}

async fn respond(
    mut request: Request<Incoming>,
) -> Result<Response<UnsyncBoxBody<Bytes, Infallible>>> {
    let full = |body: String| Full::new(Bytes::from(body)).boxed_unsync();
    if let Some(protocol) = request.headers().get("upgrade").cloned() {
        let upgraded = hyper::upgrade::on(&mut request);
        tokio::spawn(async move {
            let (mut reader, mut writer) = tokio::io::split(TokioIo::new(upgraded.await?));
            anyhow::Ok(tokio::io::copy(&mut reader, &mut writer).await?)
        });
        let response = Response::builder()
            .status(101)
            .header("connection", "upgrade")
            .header("upgrade", protocol);
        return Ok(response.body(full(String::new()))?);
    }
    if request.uri().query() == Some("watch=1") {
        let events =
            stream::iter([Ok(Frame::data(Bytes::from("first event")))]).chain(stream::pending());
        return Ok(Response::new(StreamBody::new(events).boxed_unsync()));
    }
    if request.uri().query() == Some("redirect=1") {
        let redirect = Response::builder().status(302).header("location", "https://192.0.2.1/");
        return Ok(redirect.body(full(String::new()))?);
    }
    let (head, body) = request.into_parts();
    let body = body.collect().await?.to_bytes();
    let reply = match head.uri.path() {
        "/page" => {
            let page = Response::builder().header("content-type", "text/html");
            return Ok(page.body(full("<a href=\"/next\">".to_owned()))?);
        }
        "/deny" => denial(&serde_json::from_slice::<Value>(&body)?["request"]),
        AGGREGATED => {
            let resource = |name| json!({ "name": name, "kind": "Widget", "namespaced": true, "verbs": ["get"] });
            json!({ "kind": "APIResourceList", "resources": [resource("widgets"), resource("widgets/status")] })
        }
        _ => {
            let names_user = |name: &str| {
                ["x-remote-", "impersonate-", "authorization"]
                    .iter()
                    .any(|prefix| name.starts_with(prefix))
            };
            let headers = head.headers.iter().filter(|(name, _)| names_user(name.as_str()));
            let mut identity: Vec<String> = headers
                .map(|(name, value)| {
                    format!("{name}: {}", String::from_utf8_lossy(value.as_bytes()))
                })
                .collect();
            identity.sort();
            json!({ "method": head.method.as_str(), "uri": head.uri.to_string(), "identity": identity, "body": String::from_utf8_lossy(&body) })
        }
    };
    Ok(Response::new(full(reply.to_string())))
}

/// Denies a request with a message that shows what the webhook saw.
fn denial(request: &Value) -> Value {
    let [operation, kind] = [&request["operation"], &request["kind"]["kind"]]
        .map(|text| text.as_str().unwrap_or_default());
    let status =
        json!({ "message": format!("{operation} {kind} {}", request["object"]["command"]) });
    let response = json!({ "uid": request["uid"], "allowed": false, "status": status, "warnings": ["careful"] });
    json!({ "apiVersion": "admission.k8s.io/v1", "kind": "AdmissionReview", "response": response })
}
