//! Builds a second API on the front end using only public interfaces: its own TLS port and routes,
//! client certificate identities, streaming responses and connection upgrades.

use std::{net::SocketAddr, num::NonZeroUsize, rc::Rc, sync::Arc, time::Duration};

use anyhow::{Context as _, Result, ensure};
use bytes::Bytes;
use futures::{StreamExt as _, future::LocalBoxFuture, stream};
use http_body_util::{BodyExt as _, Empty, Full, StreamBody};
use hyper::{
    Request, Response, StatusCode,
    body::{Frame, Incoming},
    client::conn::{http1, http2},
    header,
};
use hyper_util::rt::{TokioExecutor, TokioIo};
use tokio::{
    io::{AsyncReadExt as _, AsyncWriteExt as _},
    net::TcpStream,
    time::timeout,
};
use tripod_net::{
    frontend::{Frontend, FrontendHandle, Handlers, ListenerConfig, ListenerTls, Protocols},
    tls::{Acceptor, Connector, Settings, Trust},
    transport::{
        limits::Limits,
        service::{CallContext, HttpBody, HttpHandler, LongRunning, NoServices},
    },
};
use tripod_test_support::tls::{Certificates, ORGANIZATION};

/// Timeout for any single step.
const TIMEOUT: Duration = Duration::from_secs(20);

/// Returns the caller's identity at `/whoami`, and as the first line of an endless stream at
/// `/watch`. `/exec` upgrades to an echo protocol.
struct Greeter;

fn greeting(context: &CallContext) -> Bytes {
    let groups = context.certificate.as_ref().map(|subject| subject.organizations.join(","));
    let user = context.common_name().unwrap_or("anonymous");
    format!("{user} of {}\n", groups.unwrap_or_default()).into()
}

impl HttpHandler for Greeter {
    fn handle(
        &self,
        request: Request<HttpBody>,
        context: CallContext,
    ) -> LocalBoxFuture<'static, Response<HttpBody>> {
        let full_body = |bytes| Full::new(bytes).map_err(|never| match never {}).boxed_unsync();
        let greeting = greeting(&context);
        let mut response = Response::new(full_body(Bytes::new()));
        match request.uri().path() {
            "/whoami" => *response.body_mut() = full_body(greeting),
            "/watch" => {
                let lines = stream::iter([Ok(Frame::data(greeting))]).chain(stream::pending());
                *response.body_mut() = StreamBody::new(lines).boxed_unsync();
                response.extensions_mut().insert(LongRunning);
            }
            "/exec" if let Some(upgrade) = &context.upgrade => {
                upgrade.on_upgrade(|io| async {
                    let (mut reader, mut writer) = tokio::io::split(io);
                    let _ = tokio::io::copy(&mut reader, &mut writer).await;
                });
                *response.status_mut() = StatusCode::SWITCHING_PROTOCOLS;
                let headers = response.headers_mut();
                headers.insert(header::UPGRADE, header::HeaderValue::from_static("echo"));
                headers.insert(header::CONNECTION, header::HeaderValue::from_static("upgrade"));
            }
            _ => *response.status_mut() = StatusCode::NOT_FOUND,
        }
        Box::pin(std::future::ready(response))
    }
}

/// Serves the greeter over TLS. The drain timeout exceeds the test timeout, so connections that are
/// not closed actively fail the test.
fn serve(certificates: &Certificates) -> Result<FrontendHandle> {
    let acceptor = Acceptor::new(Settings {
        cert_file: certificates.path("member"),
        key_file: certificates.path("member-key"),
        trusted_ca_file: certificates.path("ca"),
        protocols: &[b"h2", b"http/1.1"],
        ..Settings::default()
    })?;
    let tls = ListenerTls {
        acceptor: Arc::new(acceptor),
        common_name_is_user: true,
        default_role: None,
        is_optional: false,
    };
    let address = SocketAddr::from(([127, 0, 0, 1], 0));
    let frontend = Frontend {
        listen: vec![ListenerConfig {
            address: address.into(),
            tls: Some(tls),
            protocols: Protocols::Both,
        }],
        workers: NonZeroUsize::new(1),
        limits: Limits { drain_timeout: 3 * TIMEOUT, ..Limits::default() },
        ..Frontend::default()
    };
    let handlers = || Handlers {
        services: Rc::new(NoServices("this API does not support gRPC")),
        http: Rc::new(Greeter),
        connections: Arc::default(),
    };
    Ok(frontend.bind()?.run(Arc::new(handlers))?)
}

/// Sends a request on a new connection.
async fn get(
    certificates: &Certificates,
    server: &FrontendHandle,
    protocol: &'static [&'static [u8]],
    request: Request<Empty<Bytes>>,
) -> Result<Response<Incoming>> {
    let settings = Settings {
        cert_file: certificates.path("root"),
        key_file: certificates.path("root-key"),
        protocols: protocol,
        ..Settings::default()
    };
    let connector = Connector::new(settings, Trust::File(certificates.path("ca")))?;
    let socket = TcpStream::connect(server.addresses()[0]).await?;
    let io = TokioIo::new(connector.connect(socket, "127.0.0.1").await?);
    if protocol == H2 {
        let (mut client, connection) = http2::handshake(TokioExecutor::new(), io).await?;
        tokio::spawn(connection);
        return Ok(client.send_request(request).await?);
    }
    let (mut client, connection) = http1::handshake(io).await?;
    tokio::spawn(connection.with_upgrades());
    Ok(client.send_request(request).await?)
}

const H2: &[&[u8]] = &[b"h2"];
const HTTP1: &[&[u8]] = &[b"http/1.1"];

fn get_request(path: &str) -> Result<Request<Empty<Bytes>>> {
    Ok(Request::get(format!("https://127.0.0.1{path}")).header("host", "a").body(Empty::new())?)
}

#[tokio::test(flavor = "multi_thread")]
async fn identifies_callers_and_ends_streams_on_shutdown() -> Result<()> {
    let certificates = Certificates::generate()?;
    let want = format!("root of {ORGANIZATION}\n");
    for protocol in [H2, HTTP1] {
        let server = serve(&certificates)?;
        let whoami = get(&certificates, &server, protocol, get_request("/whoami")?).await?;
        ensure!(whoami.into_body().collect().await?.to_bytes() == want);
        let mut watch =
            get(&certificates, &server, protocol, get_request("/watch")?).await?.into_body();
        let line = watch.frame().await.context("missing first line")??.into_data();
        ensure!(line.is_ok_and(|line| line == want));
        server.begin_shutdown();
        let rest = timeout(TIMEOUT, watch.collect()).await.context("watch did not end")?;
        ensure!(rest.context("watch ended with an error")?.to_bytes().is_empty());
        let joined = tokio::task::spawn_blocking(move || server.join());
        timeout(TIMEOUT, joined).await.context("a connection is still open")???;
    }
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn handler_upgrades_connection() -> Result<()> {
    let certificates = Certificates::generate()?;
    let server = serve(&certificates)?;
    let mut request = get_request("/exec")?;
    let headers = request.headers_mut();
    headers.insert(header::UPGRADE, header::HeaderValue::from_static("echo"));
    headers.insert(header::CONNECTION, header::HeaderValue::from_static("upgrade"));
    let response = get(&certificates, &server, HTTP1, request).await?;
    ensure!(response.status() == StatusCode::SWITCHING_PROTOCOLS, "{response:?}");
    let mut io = TokioIo::new(hyper::upgrade::on(response).await?);
    for word in [&b"one"[..], b"two"] {
        io.write_all(word).await?;
        io.flush().await?;
        let mut echo = [0; 3];
        timeout(TIMEOUT, io.read_exact(&mut echo)).await??;
        ensure!(echo == word);
    }
    drop(io);
    let rejected = get(&certificates, &server, HTTP1, get_request("/exec")?).await?;
    ensure!(rejected.status() == StatusCode::NOT_FOUND, "expected 404 without an upgrade request");
    let joined = tokio::task::spawn_blocking(move || server.join());
    timeout(TIMEOUT, joined).await.context("a connection is still open")???;
    Ok(())
}
