//! The server side of TLS connections.

use std::{
    io,
    path::PathBuf,
    sync::Arc,
    time::{Duration, Instant},
};

use rustls::{
    HandshakeKind, ServerConfig, pki_types::UnixTime, server::danger::ClientCertVerifier,
    sign::SingleCertAndKey,
};
use tokio::net::TcpStream;
use tokio_rustls::{TlsAcceptor, server::TlsStream};

use super::{
    CertInfo, CertificateReport, CertificateSource, Endpoint, Error, Settings, alert,
    distrust::until_distrusted,
    half_open::{HANDSHAKES_MAX, HalfOpen},
    rejections::Rejections,
    reload::{RELOAD_INTERVAL, Reloadable},
    suites,
    verify::ClientPolicy,
};
use crate::transport::linger::linger;

/// Timeout for the entire handshake.
pub const HANDSHAKE_TIMEOUT: Duration = Duration::from_secs(10);

/// Maximum bytes drained from a rejected client so that it can read the alert.
const LINGER_BYTES_MAX: u64 = 64 << 10;

/// A finished handshake.
#[derive(Debug)]
pub struct Handshake {
    /// The encrypted stream.
    pub stream: TlsStream<TcpStream>,
    /// The verified client certificate, if any.
    pub client: Option<CertInfo>,
    /// Whether it is from `proxy_ca_file`, and not from `trusted_ca_file`.
    pub is_proxy: bool,
    /// The configuration that the handshake used, and when it ended.
    verified: (Arc<LoadedConfig>, UnixTime),
}

/// An error accepting a TLS connection.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum HandshakeError {
    /// The handshake timed out.
    #[error("handshake timed out after {0:?}")]
    Timeout(Duration),
    /// The limit on incomplete handshakes was reached and this was the oldest.
    #[error("handshake evicted: too many incomplete handshakes")]
    Evicted,
    /// An I/O error, a protocol error or an invalid certificate.
    #[error("{0}")]
    Failed(#[source] io::Error),
    /// The certificate of a resumed session is no longer valid.
    #[error("the certificate of a resumed session is no longer accepted: {0}")]
    ResumptionRejected(#[source] rustls::Error),
}

/// etcd's message for a certificate whose name is not in the allowlists.
const NOT_ALLOWED: &str = "client certificate authentication failed: ";

impl HandshakeError {
    fn is_not_allowed(&self) -> bool {
        let Self::Failed(error) = self else { return false };
        let tls = error.get_ref().and_then(|inner| inner.downcast_ref::<rustls::Error>());
        let name_error =
            rustls::Error::InvalidCertificate(rustls::CertificateError::NotValidForName);
        tls == Some(&name_error)
    }

    /// Returns whether the client disconnected mid-handshake, as load balancer health checks do.
    fn is_disconnect(&self) -> bool {
        matches!(self, Self::Failed(error) if matches!(
            error.kind(),
            io::ErrorKind::UnexpectedEof | io::ErrorKind::ConnectionReset
        ))
    }
}

#[derive(Debug)]
struct LoadedConfig {
    config: Arc<ServerConfig>,
    policy: Option<Arc<ClientPolicy>>,
    /// With a `proxy_ca_file`, the parts of `policy` for clients and for proxies.
    parts: Option<[ClientPolicy; 2]>,
    report: CertificateReport,
}

/// Accepts TLS connections for one listener, or several that share certificates.
#[derive(Debug)]
pub struct Acceptor {
    config: Reloadable<LoadedConfig>,
    half_open: Arc<HalfOpen>,
    rejections: Rejections,
    timeout: Duration,
    requests_client_cert: bool,
    endpoint: Endpoint,
}

impl Acceptor {
    /// Creates an acceptor and loads its files.
    ///
    /// # Errors
    /// Returns an [`Error`] for the first invalid file or setting.
    pub fn new(settings: Settings) -> Result<Self, Error> {
        Self::with_limits(settings, HANDSHAKE_TIMEOUT, HANDSHAKES_MAX, RELOAD_INTERVAL)
    }

    /// Like [`Acceptor::new`], but overrides [`HANDSHAKE_TIMEOUT`], [`HANDSHAKES_MAX`] and
    /// [`RELOAD_INTERVAL`].
    ///
    /// # Errors
    /// Same as [`Acceptor::new`].
    pub fn with_limits(
        settings: Settings,
        timeout: Duration,
        handshakes_max: usize,
        reload_interval: Duration,
    ) -> Result<Self, Error> {
        let paths = vec![
            settings.cert_file.clone(),
            settings.key_file.clone(),
            settings.trusted_ca_file.clone(),
            settings.proxy_ca_file.clone(),
            settings.crl_file.clone(),
        ];
        let requests_client_cert = !settings.trusted_ca_file.as_os_str().is_empty();
        let endpoint = settings.endpoint;
        let load = Box::new(move || LoadedConfig::read(&settings));
        Ok(Self {
            config: Reloadable::new(paths, reload_interval, Instant::now(), load)?,
            half_open: HalfOpen::new(handshakes_max),
            rejections: Rejections::default(),
            timeout,
            requests_client_cert,
            endpoint,
        })
    }

    /// Returns whether the server requests client certificates.
    #[must_use]
    pub fn requests_client_cert(&self) -> bool {
        self.requests_client_cert
    }

    /// Performs the handshake with a timeout. TLS state is allocated only after the connection has
    /// a slot and has sent its first byte.
    ///
    /// # Errors
    /// Returns a [`HandshakeError`] and closes the connection.
    pub async fn accept(&self, socket: TcpStream) -> Result<Handshake, HandshakeError> {
        let mut slot = self.half_open.acquire();
        let remote = socket.peer_addr().ok().map(crate::canonical);
        let handshake = tokio::time::timeout(self.timeout, self.handshake(socket));
        let outcome = tokio::select! {
            biased;
            result = handshake => result.unwrap_or(Err(HandshakeError::Timeout(self.timeout))),
            () = slot.evicted() => Err(HandshakeError::Evicted),
        };
        if let Err(error) = &outcome
            && !error.is_disconnect()
            && let Some(count) = self.rejections.record(Instant::now())
        {
            let remote = remote.map(tracing::field::display);
            let not_allowed = if error.is_not_allowed() { NOT_ALLOWED } else { "" };
            let error = format!("{not_allowed}{error}");
            match self.endpoint {
                Endpoint::Client => {
                    tracing::warn!(remote, %error, count, "rejected connection on client endpoint");
                }
                Endpoint::Peer => {
                    tracing::warn!(remote, %error, count, "rejected connection on peer endpoint");
                }
            }
        }
        outcome
    }

    async fn handshake(&self, socket: TcpStream) -> Result<Handshake, HandshakeError> {
        socket.readable().await.map_err(HandshakeError::Failed)?;
        let loaded = self.config.current(Instant::now());
        let accepting = TlsAcceptor::from(Arc::clone(&loaded.config)).accept(socket);
        let stream = match accepting.into_fallible().await {
            Ok(stream) => stream,
            Err((error, mut socket)) => {
                linger(&mut socket, LINGER_BYTES_MAX).await;
                return Err(HandshakeError::Failed(alert::translate(error)));
            }
        };
        let verified = (Arc::clone(&loaded), UnixTime::now());
        let Some(policy) = &loaded.policy else {
            return Ok(Handshake { stream, client: None, is_proxy: false, verified });
        };
        let connection = stream.get_ref().1;
        let no_certificate =
            || HandshakeError::Failed(io::Error::other("no client certificate was presented"));
        let chain = connection.peer_certificates().and_then(<[_]>::split_first);
        if chain.is_none() && !policy.client_auth_mandatory() {
            return Ok(Handshake { stream, client: None, is_proxy: false, verified });
        }
        let (leaf, intermediates) = chain.ok_or_else(no_certificate)?;
        // On resumption, rustls reports the original certificate without verifying it again.
        if connection.handshake_kind() == Some(HandshakeKind::Resumed) {
            policy
                .check(leaf, intermediates, UnixTime::now())
                .map_err(HandshakeError::ResumptionRejected)?;
        }
        let client = Some(CertInfo::parse(leaf).ok_or_else(no_certificate)?);
        let is_from = |part: &ClientPolicy| part.check(leaf, intermediates, verified.1).is_ok();
        // A client's certificate that has just expired must not pass for a proxy's.
        let is_proxy = match &loaded.parts {
            Some(parts) => parts.iter().position(is_from).ok_or_else(no_certificate)? == 1,
            None => false,
        };
        Ok(Handshake { stream, client, is_proxy, verified })
    }

    /// Returns a future that resolves once the client certificate of `handshake` has been revoked or
    /// its CA has been removed. Never resolves for a client without a certificate.
    pub fn distrusted(
        self: &Arc<Self>,
        handshake: &Handshake,
    ) -> impl Future<Output = ()> + Send + use<> {
        let (acceptor, (loaded, at)) = (Arc::clone(self), handshake.verified.clone());
        let chain = handshake.stream.get_ref().1.peer_certificates().unwrap_or_default().to_vec();
        async move {
            let Some((leaf, intermediates)) = chain.split_first() else {
                return std::future::pending().await;
            };
            let still_trusts = |old: &LoadedConfig, new: &LoadedConfig| {
                old.policy.as_ref().zip(new.policy.as_ref()).is_none_or(|(old, new)| {
                    new.includes(old) || new.check(leaf, intermediates, at).is_ok()
                })
            };
            until_distrusted(&acceptor.config, loaded, still_trusts).await;
            if let Some(count) = acceptor.rejections.record(Instant::now()) {
                let subject = CertInfo::parse(leaf).map(|info| info.subject);
                tracing::info!(subject, count, "closing connection: certificate no longer trusted");
            }
        }
    }
}

impl CertificateSource for Acceptor {
    fn report(&self) -> CertificateReport {
        let report = self.config.current(Instant::now()).report.clone();
        CertificateReport { certificate_errors: Vec::from_iter(self.config.last_error()), ..report }
    }
}

impl LoadedConfig {
    fn read(settings: &Settings) -> Result<Self, Error> {
        let provider = suites::provider(&settings.cipher_suites)?;
        let certified =
            settings.files.certified_key(&settings.cert_file, &settings.key_file, &provider)?;
        let mut parts = None;
        let policy = if settings.trusted_ca_file.as_os_str().is_empty() {
            None
        } else {
            let read = |file: &PathBuf, roots| {
                let own = Settings { trusted_ca_file: file.clone(), ..settings.clone() };
                ClientPolicy::new(&own, roots, Arc::clone(&provider))
            };
            let (clients, proxies) = (&settings.trusted_ca_file, &settings.proxy_ca_file);
            let mut roots = settings.files.root_store(clients)?;
            if !proxies.as_os_str().is_empty() {
                let theirs = settings.files.root_store(proxies)?;
                if theirs.roots.iter().any(|root| roots.roots.contains(root)) {
                    let reason = "proxies need a CA of their own, but this one also signs clients";
                    return Err(Error::File { path: proxies.clone(), reason: reason.to_owned() });
                }
                parts = Some([read(clients, roots.clone())?, read(proxies, theirs.clone())?]);
                roots.extend(theirs.roots);
            }
            let mut policy = read(clients, roots)?;
            // Removing one of these closes its connections.
            policy.pinned.0.extend(parts.iter().flat_map(|[_, proxies]| proxies.pinned.0.clone()));
            Some(Arc::new(policy))
        };
        let trusted = policy.as_ref().map_or(&[][..], |policy| &policy.pinned.0);
        let revoked = policy.as_ref().map(|policy| &policy.revoked);
        let report =
            CertificateReport::describe(settings, "serving", &certified.cert, trusted, revoked);
        let builder = ServerConfig::builder_with_provider(provider)
            .with_protocol_versions(&settings.versions.list())
            .map_err(|error| Error::Settings(error.to_string()))?;
        let builder = match &policy {
            Some(policy) => {
                builder.with_client_cert_verifier(Arc::clone(policy) as Arc<dyn ClientCertVerifier>)
            }
            None => builder.with_no_client_auth(),
        };
        let mut config = builder.with_cert_resolver(Arc::new(SingleCertAndKey::from(certified)));
        config.alpn_protocols = settings.protocols.iter().map(|name| name.to_vec()).collect();
        Ok(Self { config: Arc::new(config), policy, parts, report })
    }
}
