//! Handshake tests over real sockets.

mod certificates;
mod deadlines;
mod reload;

use std::{
    fs,
    path::{Path, PathBuf},
    sync::Arc,
    time::{Duration, SystemTime, UNIX_EPOCH},
};

use tempfile::TempDir;
use tokio::{
    io::{AsyncReadExt as _, AsyncWriteExt as _},
    net::{TcpListener, TcpStream},
    task::JoinHandle,
};

use super::*;

/// Generous enough for a handshake on a loaded machine.
const TEST_TIMEOUT: Duration = Duration::from_secs(20);
const DAY_S: i64 = 24 * 3600;

fn now() -> i64 {
    let since = SystemTime::now().duration_since(UNIX_EPOCH).unwrap();
    i64::try_from(since.as_secs()).unwrap()
}

/// Returns a valid server and client subject for localhost.
fn subject(common_name: &str) -> Subject {
    Subject {
        common_name: common_name.to_owned(),
        organization: String::new(),
        hosts: vec!["localhost".to_owned(), "127.0.0.1".to_owned()],
        server_auth: true,
        client_auth: true,
        not_before: now() - DAY_S,
        not_after: now() + DAY_S,
    }
}

/// A CA and its certificates in a temporary directory.
struct Pki {
    dir: TempDir,
    ca: CertificateAuthority,
}

impl Pki {
    fn new() -> Self {
        let dir = tempfile::tempdir().unwrap();
        let ca = CertificateAuthority::new(&subject("authority")).unwrap();
        let pki = Self { dir, ca };
        pki.ca.key_pair().write(&pki.path("ca"), &pki.path("ca-key")).unwrap();
        pki.issue("server", &subject("server"));
        pki.issue("client", &subject("client"));
        pki
    }

    fn path(&self, name: &str) -> PathBuf {
        self.dir.path().join(format!("{name}.pem"))
    }

    /// Writes or replaces `NAME.pem` and `NAME-key.pem`.
    fn issue(&self, name: &str, subject: &Subject) {
        write(self, name, &self.ca.issue(subject).unwrap());
    }

    fn serial(&self, name: &str) -> String {
        read_cert_info(&self.path(name)).unwrap().remove(0).serial
    }

    /// Atomically replaces `crl.pem`.
    fn revoke(&self, names: &[&str], next_update: i64) {
        let serials: Vec<String> = names.iter().map(|name| self.serial(name)).collect();
        let crl = self.ca.revoke(&serials, now() - DAY_S, next_update).unwrap();
        replace(&self.path("crl"), crl.as_bytes());
    }

    /// Returns listener settings that require client certificates.
    fn settings(&self) -> Settings {
        Settings {
            cert_file: self.path("server"),
            key_file: self.path("server-key"),
            trusted_ca_file: self.path("ca"),
            ..Settings::default()
        }
    }

    /// Returns a connector that presents `NAME.pem`, or no certificate.
    fn connector(&self, name: Option<&str>) -> Connector {
        let mut settings = Settings::default();
        if let Some(name) = name {
            settings.cert_file = self.path(name);
            settings.key_file = self.path(&format!("{name}-key"));
        }
        Connector::new(settings, Trust::File(self.path("ca"))).unwrap()
    }
}

fn write(pki: &Pki, name: &str, issued: &CertKeyPair) {
    replace(&pki.path(name), issued.cert_pem.as_bytes());
    replace(&pki.path(&format!("{name}-key")), issued.key_pem.as_bytes());
}

fn replace(path: &Path, bytes: &[u8]) {
    let temporary = path.with_extension("tmp");
    fs::write(&temporary, bytes).unwrap();
    fs::rename(&temporary, path).unwrap();
}

/// Creates an acceptor that checks its files before every handshake.
fn test_acceptor(
    settings: Settings,
    timeout: Duration,
    handshakes_max: usize,
) -> Result<Acceptor, Error> {
    Acceptor::with_limits(settings, timeout, handshakes_max, Duration::ZERO)
}

/// A listener that echoes over TLS.
struct Server {
    address: std::net::SocketAddr,
    outcomes: tokio::sync::mpsc::UnboundedReceiver<Result<Option<CertInfo>, HandshakeError>>,
    task: JoinHandle<()>,
}

impl Server {
    async fn start(acceptor: Acceptor) -> Self {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let address = listener.local_addr().unwrap();
        let (sender, outcomes) = tokio::sync::mpsc::unbounded_channel();
        let acceptor = Arc::new(acceptor);
        let task = tokio::spawn(async move {
            while let Ok((socket, _)) = listener.accept().await {
                let (acceptor, sender) = (acceptor.clone(), sender.clone());
                tokio::spawn(async move {
                    match acceptor.accept(socket).await {
                        Ok(Handshake { stream, client, .. }) => {
                            let _ = sender.send(Ok(client));
                            let (mut reader, mut writer) = tokio::io::split(stream);
                            let _ = tokio::io::copy(&mut reader, &mut writer).await;
                        }
                        Err(error) => drop(sender.send(Err(error))),
                    }
                });
            }
        });
        Self { address, outcomes, task }
    }

    async fn socket(&self) -> TcpStream {
        TcpStream::connect(self.address).await.unwrap()
    }

    /// Connects with `connector` and returns the server's handshake result.
    async fn handshake(&mut self, connector: &Connector) -> Result<Option<CertInfo>, String> {
        let socket = self.socket().await;
        let client = async {
            // Ignore the client's result: in TLS 1.3 it finishes before the server verifies it.
            if let Ok(mut stream) = connector.connect(socket, "127.0.0.1").await {
                let _ = stream.write_all(b"x").await;
                let _ = stream.read(&mut [0]).await;
            }
        };
        let (outcome, ()) = tokio::time::timeout(TEST_TIMEOUT, async {
            tokio::join!(self.outcomes.recv(), client)
        })
        .await
        .expect("timed out waiting for the handshake");
        outcome.unwrap().map_err(|error| error.to_string())
    }
}

impl Drop for Server {
    fn drop(&mut self) {
        self.task.abort();
    }
}

/// Returns whether a byte is echoed back.
async fn echo(stream: &mut tokio_rustls::client::TlsStream<TcpStream>) -> bool {
    let exchange = async {
        stream.write_all(b"!").await?;
        stream.flush().await?;
        let mut byte = [0];
        stream.read_exact(&mut byte).await?;
        std::io::Result::Ok(byte == *b"!")
    };
    tokio::time::timeout(TEST_TIMEOUT, exchange).await.is_ok_and(|result| result.unwrap_or(false))
}
