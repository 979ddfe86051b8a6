//! The client side of TLS connections.

use std::{
    io,
    path::PathBuf,
    sync::Arc,
    time::{Duration, Instant},
};

use rustls::{
    ClientConfig,
    client::{Resumption, danger::ServerCertVerifier},
    pki_types::{ServerName, UnixTime},
    sign::SingleCertAndKey,
};
use tokio::net::TcpStream;
use tokio_rustls::{TlsConnector, client::TlsStream};

use super::{
    CertificateReport, CertificateSource, Error, Settings, alert,
    distrust::{TrustedStream, until_distrusted},
    files,
    reload::{RELOAD_INTERVAL, Reloadable},
    suites,
    verify::{PinnedCerts, ServerPolicy},
};

/// How server certificates are verified.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Trust {
    /// Trust the CAs in this PEM file.
    File(PathBuf),
    /// Trust the system's root CAs.
    System,
    /// Skip verification, which allows man-in-the-middle attacks.
    Insecure,
}

impl Trust {
    /// Derives the trust for outgoing connections from a listener's settings.
    fn from_settings(settings: &Settings) -> Self {
        if settings.self_signed {
            Self::Insecure
        } else if settings.trusted_ca_file.as_os_str().is_empty() {
            Self::System
        } else {
            Self::File(settings.trusted_ca_file.clone())
        }
    }
}

/// Establishes outgoing TLS connections. Share it with an `Arc`.
#[derive(Debug)]
pub struct Connector {
    config: Reloadable<LoadedConfig>,
}

#[derive(Debug)]
struct LoadedConfig {
    config: Arc<ClientConfig>,
    policy: Arc<ServerPolicy>,
    report: CertificateReport,
}

impl Connector {
    /// Creates a connector for peer connections from the peer listener's settings.
    ///
    /// # Errors
    /// Returns an [`Error`] for the first unreadable or invalid file.
    pub fn for_peers(settings: Settings) -> Result<Self, Error> {
        let trust = Trust::from_settings(&settings);
        Self::with_interval(settings, trust, RELOAD_INTERVAL)
    }

    /// Creates a connector with explicit trust, and the client certificate in `settings`, if any.
    ///
    /// # Errors
    /// Returns an [`Error`] for the first unreadable or invalid file.
    pub fn new(settings: Settings, trust: Trust) -> Result<Self, Error> {
        Self::with_interval(settings, trust, RELOAD_INTERVAL)
    }

    fn with_interval(settings: Settings, trust: Trust, interval: Duration) -> Result<Self, Error> {
        let mut paths = vec![
            settings.cert_file.clone(),
            settings.key_file.clone(),
            settings.client_cert_file.clone(),
            settings.client_key_file.clone(),
            settings.crl_file.clone(),
        ];
        if let Trust::File(path) = &trust {
            paths.push(path.clone());
        }
        let load = Box::new(move || load_config(&settings, &trust));
        Ok(Self { config: Reloadable::new(paths, interval, Instant::now(), load)? })
    }

    /// Performs the handshake with `host`, a DNS name or IP address. The caller must apply a
    /// timeout.
    ///
    /// # Errors
    /// Fails on an I/O error, or if the server's certificate is untrusted or not valid for `host`.
    pub async fn connect(&self, socket: TcpStream, host: &str) -> io::Result<TlsStream<TcpStream>> {
        self.config.current(Instant::now()).connect(socket, server_name(host)?).await
    }

    /// Like [`Self::connect`], but the stream fails once the server's certificate has been revoked
    /// or its CA has been removed.
    ///
    /// # Errors
    /// Same as [`Self::connect`].
    pub async fn connect_watched(
        self: Arc<Self>,
        socket: TcpStream,
        host: &str,
    ) -> io::Result<TrustedStream<TlsStream<TcpStream>>> {
        let (loaded, name) = (self.config.current(Instant::now()), server_name(host)?);
        let stream = loaded.connect(socket, name.clone()).await?;
        let chain = stream.get_ref().1.peer_certificates().unwrap_or_default().to_vec();
        let at = UnixTime::now();
        let still_trusts = move |_: &LoadedConfig, new: &LoadedConfig| {
            chain.split_first().is_some_and(|(leaf, intermediates)| {
                new.policy.verify_server_cert(leaf, intermediates, &name, &[], at).is_ok()
            })
        };
        let distrusted = async move { until_distrusted(&self.config, loaded, still_trusts).await };
        Ok(TrustedStream::new(stream, distrusted))
    }

    /// Returns a number that changes whenever the files have been reloaded. Does no I/O.
    #[must_use]
    pub fn generation(&self) -> u64 {
        self.config.generation()
    }

    /// Reloads the files if they have changed, and returns the [generation](Self::generation).
    #[must_use]
    pub fn refresh(&self) -> u64 {
        self.config.current(Instant::now());
        self.generation()
    }
}

impl CertificateSource for Connector {
    fn report(&self) -> CertificateReport {
        let report = self.config.current(Instant::now()).report.clone();
        CertificateReport { certificate_errors: Vec::from_iter(self.config.last_error()), ..report }
    }
}

impl LoadedConfig {
    async fn connect(
        &self,
        socket: TcpStream,
        name: ServerName<'static>,
    ) -> io::Result<TlsStream<TcpStream>> {
        let connector = TlsConnector::from(Arc::clone(&self.config));
        connector.connect(name, socket).await.map_err(alert::translate)
    }
}

fn server_name(host: &str) -> io::Result<ServerName<'static>> {
    ServerName::try_from(host.trim_matches(['[', ']']).to_owned())
        .map_err(|error| io::Error::new(io::ErrorKind::InvalidInput, error))
}

fn load_config(settings: &Settings, trust: &Trust) -> Result<LoadedConfig, Error> {
    let provider = suites::provider(&settings.cipher_suites)?;
    let policy_for =
        |roots, pinned| ServerPolicy::signed_by(roots, pinned, settings, Arc::clone(&provider));
    let policy = match trust {
        Trust::File(path) => {
            policy_for(settings.files.root_store(path)?, PinnedCerts::read(&settings.files, path)?)?
        }
        Trust::System => policy_for(files::system_root_store()?, PinnedCerts::default())?,
        Trust::Insecure => ServerPolicy::insecure(Arc::clone(&provider)),
    };
    let policy = Arc::new(policy);
    let builder = ClientConfig::builder_with_provider(Arc::clone(&provider))
        .with_protocol_versions(&settings.versions.list())
        .map_err(|error| Error::Settings(error.to_string()))?
        .dangerous()
        .with_custom_certificate_verifier(Arc::clone(&policy) as Arc<dyn ServerCertVerifier>);
    let cert_and_key = if settings.client_cert_file.as_os_str().is_empty() {
        (&settings.cert_file, &settings.key_file)
    } else {
        (&settings.client_cert_file, &settings.client_key_file)
    };
    let mut chain = Vec::new();
    let mut config = if cert_and_key.0.as_os_str().is_empty() {
        builder.with_no_client_auth()
    } else {
        let certified = settings.files.certified_key(cert_and_key.0, cert_and_key.1, &provider)?;
        chain.clone_from(&certified.cert);
        builder.with_client_cert_resolver(Arc::new(SingleCertAndKey::from(certified)))
    };
    // Resumption would skip verifying the server's certificate.
    config.resumption = Resumption::disabled();
    config.alpn_protocols = settings.protocols.iter().map(|name| name.to_vec()).collect();
    let (trusted, revoked) = (&policy.pinned.0, Some(&policy.revoked));
    let report = CertificateReport::describe(settings, "outgoing", &chain, trusted, revoked);
    Ok(LoadedConfig { config: Arc::new(config), policy, report })
}
