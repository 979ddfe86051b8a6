//! Test certificates and simple HTTP requests over TLS.

use std::{
    fs,
    path::{Path, PathBuf},
    sync::Arc,
    time::{Duration, SystemTime, UNIX_EPOCH},
};

use anyhow::{Context as _, Result};
use tempfile::TempDir;
use tokio::{
    io::{AsyncReadExt as _, AsyncWriteExt as _},
    net::TcpStream,
};
use tripod_net::tls::{
    CertificateAuthority, Connector, Settings, Subject, Trust, Versions, read_cert_info,
};

/// Timeout for one request.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(3);
const DAY_S: i64 = 24 * 3600;
/// File name of a client certificate without a common name.
pub const NO_COMMON_NAME: &str = "nameless";

/// Organization in every certificate.
pub const ORGANIZATION: &str = "testers";

/// Returns the current Unix time in seconds.
pub fn now() -> i64 {
    let since = SystemTime::now().duration_since(UNIX_EPOCH).unwrap_or_default();
    i64::try_from(since.as_secs()).unwrap_or(i64::MAX)
}

/// A directory with a CA (`ca.pem`), a member certificate for 127.0.0.1 (`member.pem`), the users
/// `root` and `eve`, and a client certificate without a common name (`nameless.pem`). Keys are in
/// `NAME-key.pem`.
pub struct Certificates {
    dir: TempDir,
    ca: CertificateAuthority,
}

impl Certificates {
    /// Generates all certificates, valid from one day ago to one day ahead.
    pub fn generate() -> Result<Self> {
        let dir = tempfile::Builder::new().prefix("tripod-tls-").tempdir()?;
        let subject = |name: &str, hosts: &[&str], server_auth| Subject {
            common_name: if name == NO_COMMON_NAME { String::new() } else { name.to_owned() },
            organization: ORGANIZATION.to_owned(),
            hosts: hosts.iter().map(|&host| host.to_owned()).collect(),
            server_auth,
            client_auth: true,
            not_before: now() - DAY_S,
            not_after: now() + DAY_S,
        };
        let ca = CertificateAuthority::new(&subject("test authority", &[], false))?;
        let certificates = Self { dir, ca };
        certificates.ca.key_pair().write(&certificates.path("ca"), &certificates.path("ca-key"))?;
        let hosts = ["localhost", "127.0.0.1"];
        for (name, hosts, server_auth) in [
            ("member", &hosts[..], true),
            ("root", &[], false),
            ("eve", &[], false),
            (NO_COMMON_NAME, &[], false),
        ] {
            let issued = certificates.ca.issue(&subject(name, hosts, server_auth))?;
            issued.write(&certificates.path(name), &certificates.path(&format!("{name}-key")))?;
        }
        certificates.revoke(&[])?;
        Ok(certificates)
    }

    /// Returns the path of `NAME.pem`.
    pub fn path(&self, name: &str) -> PathBuf {
        self.dir.path().join(format!("{name}.pem"))
    }

    /// Returns the path of `NAME.pem` as a string.
    pub fn path_string(&self, name: &str) -> String {
        self.path(name).display().to_string()
    }

    /// Rewrites `crl.pem` to revoke exactly these certificates.
    pub fn revoke(&self, names: &[&str]) -> Result<()> {
        let serials = names
            .iter()
            .map(|name| Ok(read_cert_info(&self.path(name))?.remove(0).serial))
            .collect::<Result<Vec<_>>>()?;
        let crl = self.ca.revoke(&serials, now() - DAY_S, now() + DAY_S)?;
        replace(&self.path("crl"), &crl)
    }

    /// etcd's flags for mutual TLS on both ports, with the CRL.
    pub fn flags(&self) -> Vec<String> {
        let mut flags = vec![format!("--client-crl-file={}", self.path_string("crl"))];
        for port in ["", "peer-"] {
            flags.push(format!("--{port}cert-file={}", self.path_string("member")));
            flags.push(format!("--{port}key-file={}", self.path_string("member-key")));
            flags.push(format!("--{port}trusted-ca-file={}", self.path_string("ca")));
            flags.push(format!("--{port}client-cert-auth"));
        }
        flags.push(format!("--peer-crl-file={}", self.path_string("crl")));
        flags
    }

    /// Returns a connector that presents the certificate `name`, if any. It uses TLS 1.2, where a
    /// rejected client certificate fails the handshake itself.
    pub fn connector(&self, name: Option<&str>) -> Result<Arc<Connector>> {
        let mut settings =
            Settings { versions: Versions { tls12: true, tls13: false }, ..Settings::default() };
        if let Some(name) = name {
            settings.cert_file = self.path(name);
            settings.key_file = self.path(&format!("{name}-key"));
        }
        Ok(Arc::new(Connector::new(settings, Trust::File(self.path("ca")))?))
    }
}

/// Replaces a file atomically.
pub fn replace(path: &Path, text: &str) -> Result<()> {
    let temporary = path.with_extension("tmp");
    fs::write(&temporary, text)?;
    Ok(fs::rename(&temporary, path)?)
}

/// Whether the handshake succeeds.
pub async fn connects(connector: &Connector, port: u16) -> bool {
    let attempt = async {
        let socket = TcpStream::connect(("127.0.0.1", port)).await?;
        connector.connect(socket, "127.0.0.1").await
    };
    tokio::time::timeout(REQUEST_TIMEOUT, attempt).await.is_ok_and(|result| result.is_ok())
}

/// Sends an HTTP/1.1 GET and returns the status and body.
pub async fn get(connector: &Connector, port: u16, path: &str) -> Result<(u16, String)> {
    let attempt = async {
        let socket = TcpStream::connect(("127.0.0.1", port)).await?;
        let mut stream = connector.connect(socket, "127.0.0.1").await?;
        let request = format!("GET {path} HTTP/1.1\r\nhost: a\r\nconnection: close\r\n\r\n");
        stream.write_all(request.as_bytes()).await?;
        stream.flush().await?;
        let mut response = Vec::new();
        // Tolerate a close without close_notify.
        let _ = stream.read_to_end(&mut response).await;
        let text = String::from_utf8_lossy(&response).into_owned();
        let status = text.split(' ').nth(1).context("no response")?.parse()?;
        let body = text.split_once("\r\n\r\n").map_or("", |(_, body)| body);
        Ok((status, body.to_owned()))
    };
    tokio::time::timeout(REQUEST_TIMEOUT, attempt).await.context("request timed out")?
}

/// Returns whether `/health` passes.
pub async fn is_healthy(connector: &Connector, port: u16) -> bool {
    get(connector, port, "/health")
        .await
        .is_ok_and(|(status, body)| status == 200 && body.contains("true"))
}

pub fn client_flags(certificates: &Certificates, user: &str) -> Vec<String> {
    [("cacert", "ca".to_owned()), ("cert", user.to_owned()), ("key", format!("{user}-key"))]
        .iter()
        .flat_map(|(flag, file)| [format!("--{flag}"), certificates.path_string(file)])
        .collect()
}

/// Returns the provider for the TLS servers of tests.
#[expect(deprecated, reason = "the provider with post-quantum algorithms needs CMake")]
pub fn provider() -> std::sync::Arc<tokio_rustls::rustls::crypto::CryptoProvider> {
    tokio_rustls::rustls::crypto::ring::default_provider().into()
}
