//! Tests client authentication and protocol selection on TLS listeners.

use std::{path::PathBuf, time::SystemTime};

use tempfile::TempDir;
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};

use super::*;
use crate::tls::{
    Acceptor as TlsAcceptor, CertificateAuthority, Connector, HANDSHAKE_TIMEOUT, Settings, Subject,
    Trust,
};

/// Responds with the authenticated user name.
struct UserName;

impl HttpHandler for UserName {
    fn handle(
        &self,
        _request: Request<HttpBody>,
        context: CallContext,
    ) -> LocalBoxFuture<'static, Response<HttpBody>> {
        let name = context.common_name().unwrap_or("-").to_owned();
        let body = Full::new(Bytes::from(name)).map_err(|never| match never {});
        Box::pin(std::future::ready(Response::new(body.boxed_unsync())))
    }
}

struct TestCerts(TempDir);

impl TestCerts {
    fn path(&self, name: &str) -> PathBuf {
        self.0.path().join(name)
    }

    /// Generates a CA, a server certificate, and client certificates with and without extended key
    /// usage.
    fn generate() -> Self {
        let certs = Self(tempfile::tempdir().unwrap());
        let now = SystemTime::now().duration_since(SystemTime::UNIX_EPOCH).unwrap();
        let now = i64::try_from(now.as_secs()).unwrap();
        let subject = |name: &str, server_auth, client_auth| Subject {
            common_name: name.to_owned(),
            organization: String::new(),
            hosts: vec!["127.0.0.1".to_owned()],
            server_auth,
            client_auth,
            not_before: now - 3600,
            not_after: now + 3600,
        };
        let ca = CertificateAuthority::new(&subject("ca", false, false)).unwrap();
        ca.key_pair().write(&certs.path("ca"), &certs.path("ca-key")).unwrap();
        for (name, server_auth, client_auth) in
            [("server", true, false), ("alice", false, true), ("bare", false, false)]
        {
            let issued = ca.issue(&subject(name, server_auth, client_auth)).unwrap();
            issued.write(&certs.path(name), &certs.path(&format!("{name}-key"))).unwrap();
        }
        certs
    }

    fn listen(&self, common_name_is_user: bool, protocols: Protocols) -> ListenerConfig {
        let settings = Settings {
            cert_file: self.path("server"),
            key_file: self.path("server-key"),
            trusted_ca_file: self.path("ca"),
            protocols: &[b"h2", b"http/1.1"],
            ..Settings::default()
        };
        let acceptor = Arc::new(TlsAcceptor::new(settings).unwrap());
        let tls = Some(ListenerTls {
            acceptor,
            common_name_is_user,
            default_role: None,
            is_optional: false,
        });
        ListenerConfig { tls, protocols, ..loopback_listen() }
    }

    fn connector(&self, name: &str, protocols: &'static [&'static [u8]]) -> Connector {
        let settings = Settings {
            cert_file: self.path(name),
            key_file: self.path(&format!("{name}-key")),
            protocols,
            ..Settings::default()
        };
        Connector::new(settings, Trust::File(self.path("ca"))).unwrap()
    }
}

fn serve(listen: Vec<ListenerConfig>) -> FrontendHandle {
    let factory: HandlersFactory = Arc::new(|| Handlers {
        services: Rc::new(NoServices("HTTP only")),
        http: Rc::new(UserName),
        connections: Arc::default(),
    });
    let distribution = Distribution::Acceptor { preferred: None, preferred_connections_max: 4 };
    Frontend { listen, distribution, ..loopback() }.bind().unwrap().run(factory).unwrap()
}

/// Sends an HTTP/1.1 request. Returns the status and body, or `None` if the connection is rejected.
fn get(connector: &Connector, address: SocketAddr) -> Option<(u16, String)> {
    let runtime = Builder::new_current_thread().enable_all().build().unwrap();
    runtime.block_on(async {
        let socket = tokio::net::TcpStream::connect(address).await.unwrap();
        let mut stream = connector.connect(socket, "127.0.0.1").await.ok()?;
        let request = b"GET / HTTP/1.1\r\nhost: a\r\nconnection: close\r\n\r\n";
        stream.write_all(request).await.ok()?;
        let mut response = Vec::new();
        let _ = stream.read_to_end(&mut response).await;
        let text = String::from_utf8(response).unwrap();
        let (head, body) = text.split_once("\r\n\r\n")?;
        Some((head.split(' ').nth(1)?.parse().unwrap(), body.to_owned()))
    })
}

/// The user comes only from a verified certificate that is valid for client auth, and only if
/// certificate authentication is enabled (CVE-2018-16886). As in Go, a certificate without extended
/// key usage is valid for any purpose.
#[test]
fn user_requires_client_certificate_and_cert_auth() {
    let certs = TestCerts::generate();
    let handle =
        serve(vec![certs.listen(true, Protocols::Both), certs.listen(false, Protocols::Both)]);
    let (with_auth, without_auth) = (handle.addresses()[0], handle.addresses()[1]);
    let cases = [
        (with_auth, "alice", Some("alice")),
        (with_auth, "bare", Some("bare")),
        (with_auth, "server", None),
        (without_auth, "alice", Some("-")),
    ];
    for (address, certificate, want) in cases {
        let response = get(&certs.connector(certificate, &[b"http/1.1"]), address);
        let want = want.map(|name| (200, name.to_owned()));
        assert_eq!(response, want, "{certificate} at {address}");
    }
    handle.join().unwrap();
}

/// etcd serves `http://` and `https://` URLs of one port together.
#[test]
fn serves_tls_and_cleartext_on_one_port() {
    let certs = TestCerts::generate();
    let bound = Frontend { listen: vec![loopback_listen()], ..loopback() }.bind().unwrap();
    let address = bound.addresses()[0];
    drop(bound);
    let mut listen = Vec::new();
    ListenerConfig::from(address).add_to(&mut listen);
    ListenerConfig { address: address.into(), ..certs.listen(true, Protocols::Both) }
        .add_to(&mut listen);
    assert_eq!(listen.len(), 1);
    let handle = serve(listen);
    let tls_response = get(&certs.connector("alice", &[]), address);
    assert_eq!(tls_response, Some((200, "alice".to_owned())));
    let mut plain = Client::connect(address);
    assert_eq!(plain.get("/"), "-");
    // Shutdown must not wait for a client that has sent nothing.
    let silent = Client::connect(address);
    handle.join().unwrap();
    drop(silent);
}

#[test]
fn accepts_clients_with_and_without_alpn() {
    let certs = TestCerts::generate();
    let handle = serve(vec![certs.listen(true, Protocols::Both)]);
    let lists: [&'static [&'static [u8]]; 3] = [&[], &[b"http/1.1"], &[b"h2", b"http/1.1"]];
    for protocols in lists {
        // The protocol is detected from the request bytes, regardless of ALPN.
        let response = get(&certs.connector("alice", protocols), handle.addresses()[0]);
        assert_eq!(response, Some((200, "alice".to_owned())), "{protocols:?}");
    }
    let unsupported = get(&certs.connector("alice", &[b"spdy/3"]), handle.addresses()[0]);
    assert_eq!(unsupported, None, "no common ALPN protocol");
    handle.join().unwrap();
}

#[test]
fn grpc_only_port_rejects_http() {
    let certs = TestCerts::generate();
    let handle =
        serve(vec![certs.listen(true, Protocols::Grpc), certs.listen(true, Protocols::Http)]);
    let connector = certs.connector("alice", &[]);
    let statuses: Vec<u16> =
        handle.addresses().iter().map(|&address| get(&connector, address).unwrap().0).collect();
    assert_eq!(statuses, [415, 200]);
    handle.join().unwrap();
}

#[test]
fn shutdown_does_not_wait_for_handshakes() {
    let certs = TestCerts::generate();
    let handle = serve(vec![certs.listen(true, Protocols::Both)]);
    let mut silent = TcpStream::connect(handle.addresses()[0]).unwrap();
    silent.set_read_timeout(Some(Duration::from_secs(10))).unwrap();
    silent.write_all(&[0x16, 3, 1]).unwrap();
    let start = Instant::now();
    thread::sleep(Duration::from_millis(50));
    handle.join().unwrap();
    assert!(start.elapsed() < HANDSHAKE_TIMEOUT / 2);
    assert_eq!(silent.read(&mut [0; 16]).unwrap_or(0), 0);
}
