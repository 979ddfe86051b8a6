//! Endpoint parsing and TLS dialing.

use std::{
    future::Future,
    io,
    path::PathBuf,
    pin::Pin,
    sync::Arc,
    task::{Context, Poll},
};

use hyper_util::rt::TokioIo;
use tokio::net::TcpStream;
use tokio_rustls::client::TlsStream;
use tonic::codegen::{Service, http::Uri};
use tripod_net::tls::{self, Connector, Trust};

use super::{Settings, error::Error};
use crate::{centers::protocol::RecoveryClient, config::UrlError, operations::display_chain};

/// Default port of `https` endpoints.
const DEFAULT_PORT: u16 = 443;
/// Prefix of Unix socket endpoints.
const UNIX_SCHEME: &str = "unix:";
const ALPN_PROTOCOLS: &[&[u8]] = &[b"h2"];

/// Opens TLS connections for gRPC.
#[derive(Clone, Debug)]
pub(super) struct Dialer {
    connector: Arc<Connector>,
    /// Overrides the host name that server certificates are verified against.
    server_name: Option<String>,
}

/// A parsed endpoint. User input may omit the scheme, the host, or both.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct Address {
    /// Whether to use TLS.
    pub(super) secure: bool,
    /// `host:port`, or `unix:` followed by the socket path.
    pub(super) authority: String,
}

impl Address {
    /// Parses an endpoint. Without a scheme, TLS is used if any TLS file is configured or
    /// `--insecure-transport` is false. The host defaults to localhost.
    pub(super) fn parse(endpoint: &str, settings: &Settings) -> Self {
        if let Some(path) = endpoint.strip_prefix(UNIX_SCHEME) {
            let path = path.strip_prefix("//").unwrap_or(path);
            return Self { secure: false, authority: format!("{UNIX_SCHEME}{path}") };
        }
        let has_tls_files =
            [&settings.cacert, &settings.cert, &settings.key].iter().any(|file| !file.is_empty());
        let (secure, authority) = match endpoint.split_once("://") {
            Some((scheme, authority)) => (scheme == "https", authority),
            None => (!settings.insecure_transport || has_tls_files, endpoint),
        };
        let host = if authority.starts_with(':') { "localhost" } else { "" };
        Self { secure, authority: format!("{host}{}", authority.trim_end_matches('/')) }
    }

    /// Returns the URI for the gRPC channel.
    pub(super) fn uri(&self) -> String {
        if self.authority.starts_with(UNIX_SCHEME) {
            return self.authority.clone();
        }
        format!("{}://{}", if self.secure { "https" } else { "http" }, self.authority)
    }
}

impl Dialer {
    /// Creates a dialer from the TLS flags. Servers found by DNS discovery are verified against the
    /// discovery domain, because host names from DNS are unauthenticated. etcdctl does this only
    /// with `--insecure-discovery=false`.
    ///
    /// # Errors
    /// Fails if only one of the certificate and key is set, or if a file is invalid.
    pub(super) fn new(settings: &Settings) -> Result<Self, Error> {
        let server_name = Some(settings.discovery_srv.clone()).filter(|domain| !domain.is_empty());
        Ok(Self { connector: Arc::new(connector(settings, ALPN_PROTOCOLS)?), server_name })
    }
}

/// Returns an HTTP/1.1 client for `endpoint`.
pub(in crate::operations) fn http_client(
    endpoint: &str,
    settings: &Settings,
) -> Result<RecoveryClient, Error> {
    let address = Address::parse(endpoint, settings);
    let tls =
        address.secure.then(|| connector(settings, &[b"http/1.1"]).map(Arc::new)).transpose()?;
    let url =
        address.uri().parse().map_err(|error: UrlError| Error::usage(display_chain(&error)))?;
    Ok(RecoveryClient::new(url, tls))
}

/// Builds a connector from the TLS flags.
///
/// # Errors
/// Fails if only one of the certificate and key is set, or if a file is invalid.
fn connector(settings: &Settings, protocols: &'static [&'static [u8]]) -> Result<Connector, Error> {
    if settings.cert.is_empty() != settings.key.is_empty() {
        return Err(Error::usage(format!(
            "KeyFile and CertFile must both be present[key: {}, cert: {}]",
            settings.key, settings.cert
        )));
    }
    let trust = if settings.insecure_skip_tls_verify {
        Trust::Insecure
    } else if settings.cacert.is_empty() {
        Trust::System
    } else {
        Trust::File(PathBuf::from(&settings.cacert))
    };
    let files = tls::Settings {
        cert_file: PathBuf::from(&settings.cert),
        key_file: PathBuf::from(&settings.key),
        protocols,
        ..tls::Settings::default()
    };
    Connector::new(files, trust).map_err(|error| Error::usage(error.display_chain()))
}

impl Service<Uri> for Dialer {
    type Response = TokioIo<TlsStream<TcpStream>>;
    type Error = io::Error;
    type Future = Pin<Box<dyn Future<Output = io::Result<Self::Response>> + Send>>;

    fn poll_ready(&mut self, _context: &mut Context<'_>) -> Poll<io::Result<()>> {
        Poll::Ready(Ok(()))
    }

    fn call(&mut self, uri: Uri) -> Self::Future {
        let (connector, name) = (Arc::clone(&self.connector), self.server_name.clone());
        Box::pin(async move {
            let host = uri.host().unwrap_or_default().trim_matches(['[', ']']);
            let socket = TcpStream::connect((host, uri.port_u16().unwrap_or(DEFAULT_PORT))).await?;
            socket.set_nodelay(true)?;
            connector.connect(socket, name.as_deref().unwrap_or(host)).await.map(TokioIo::new)
        })
    }
}

#[cfg(test)]
mod tests {
    use std::{fs, path::Path, time::Duration};

    use tokio::{io::AsyncWriteExt as _, net::TcpListener};
    use tripod_net::tls::{Acceptor, CertificateAuthority, Subject};

    use super::*;

    /// The years 2000 and 2100 as Unix timestamps.
    const NOT_BEFORE: i64 = 946_684_800;
    const NOT_AFTER: i64 = 4_102_444_800;

    fn subject(name: &str, hosts: &[&str]) -> Subject {
        Subject {
            common_name: name.to_owned(),
            organization: String::new(),
            hosts: hosts.iter().map(|&host| host.to_owned()).collect(),
            server_auth: true,
            client_auth: false,
            not_before: NOT_BEFORE,
            not_after: NOT_AFTER,
        }
    }

    fn defaults() -> Settings {
        Settings {
            endpoints: Vec::new(),
            dial_timeout: Duration::ZERO,
            command_timeout: Duration::ZERO,
            keepalive_time: Duration::ZERO,
            keepalive_timeout: Duration::ZERO,
            user: String::new(),
            password: String::new(),
            auth_jwt_token: String::new(),
            cacert: String::new(),
            cert: String::new(),
            key: String::new(),
            insecure_transport: true,
            insecure_skip_tls_verify: false,
            discovery_srv: String::new(),
            durability: String::new(),
            on_warning: |_| {},
        }
    }

    /// Source: etcdctl 3.5.1, observed.
    #[test]
    fn defaults_scheme_and_host() {
        let (plain, secure) = (&defaults(), &Settings { insecure_transport: false, ..defaults() });
        let cases = [
            (plain, "127.0.0.1:2379", "http://127.0.0.1:2379"),
            (plain, ":2379", "http://localhost:2379"),
            (plain, "http://:2379", "http://localhost:2379"),
            (plain, "https://:2379/", "https://localhost:2379"),
            (secure, ":2379", "https://localhost:2379"),
            (secure, "http://a:1", "http://a:1"),
            (&Settings { cacert: "ca".to_owned(), ..defaults() }, "[::1]:1", "https://[::1]:1"),
            (secure, "unix:///run/member.sock", "unix:/run/member.sock"),
            (plain, "unix:member.sock", "unix:member.sock"),
        ];
        for (settings, endpoint, want) in cases {
            assert_eq!(Address::parse(endpoint, settings).uri(), want, "{endpoint}");
        }
    }

    /// Starts a TLS server with a certificate for `hosts` issued by `ca`, and returns its port.
    async fn serve(dir: &Path, name: &str, ca: &CertificateAuthority, hosts: &[&str]) -> u16 {
        let issued = ca.issue(&subject(name, hosts)).unwrap();
        let (cert_file, key_file) = (dir.join(name), dir.join(format!("{name}-key")));
        issued.write(&cert_file, &key_file).unwrap();
        let settings = tls::Settings {
            cert_file,
            key_file,
            protocols: ALPN_PROTOCOLS,
            ..tls::Settings::default()
        };
        let acceptor = Acceptor::new(settings).unwrap();
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let port = listener.local_addr().unwrap().port();
        tokio::spawn(async move {
            while let Ok((socket, _)) = listener.accept().await {
                drop(acceptor.accept(socket).await);
            }
        });
        port
    }

    /// Starts a plaintext server and returns its port.
    async fn serve_cleartext() -> u16 {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let port = listener.local_addr().unwrap().port();
        tokio::spawn(async move {
            while let Ok((mut socket, _)) = listener.accept().await {
                drop(socket.write_all(b"HTTP/1.1 200 OK\r\n\r\n").await);
            }
        });
        port
    }

    /// etcd's gateway verified only DNS-discovered endpoints (CVE-2020-15136) and accepted any
    /// reachable port as a server (GHSA-j86v). Every endpoint must be verified, regardless of how
    /// it was discovered or the order in which it is tried.
    #[tokio::test]
    async fn verifies_explicit_and_discovered_endpoints() {
        let dir = tempfile::tempdir().unwrap();
        let (trusted_ca, other_ca) = (subject("ca", &[]), subject("other", &[]));
        let (trusted_ca, other_ca) = (
            CertificateAuthority::new(&trusted_ca).unwrap(),
            CertificateAuthority::new(&other_ca).unwrap(),
        );
        let ca = dir.path().join("ca.pem");
        fs::write(&ca, &trusted_ca.key_pair().cert_pem).unwrap();
        let good = serve(dir.path(), "good", &trusted_ca, &["127.0.0.1"]).await;
        let untrusted = serve(dir.path(), "stranger", &other_ca, &["127.0.0.1"]).await;
        let wrong_name = serve(dir.path(), "misnamed", &trusted_ca, &["s1.example.test"]).await;
        let for_domain = serve(dir.path(), "domain", &trusted_ca, &["example.test"]).await;
        let cleartext = serve_cleartext().await;
        let ca = ca.display().to_string();
        let explicit = [(untrusted, false), (good, true), (wrong_name, false), (cleartext, false)];
        let explicit = [&explicit[..], &[(for_domain, false), (good, true)]].concat();
        // DNS is unauthenticated, so discovered servers need a certificate for the discovery
        // domain.
        let discovered =
            vec![(for_domain, true), (wrong_name, false), (good, false), (cleartext, false)];
        for (domain, endpoints) in [("", explicit), ("example.test", discovered)] {
            let settings =
                Settings { cacert: ca.clone(), discovery_srv: domain.to_owned(), ..defaults() };
            let mut dialer = Dialer::new(&settings).unwrap();
            for (port, want) in endpoints {
                let uri: Uri = format!("https://127.0.0.1:{port}").parse().unwrap();
                let dialed = dialer.call(uri).await;
                assert_eq!(dialed.is_ok(), want, "{domain} {port}: {:?}", dialed.err());
            }
        }
    }
}
