//! A member's certificate inventory, and the thread that renews its `auto-tls` certificates.

use std::{
    collections::BTreeSet,
    path::PathBuf,
    sync::mpsc::{self, RecvTimeoutError},
    time::Duration,
};

use tripod_net::tls::{self, Endpoint, Inventory};

use super::StartError;
use crate::config::{Config, Urls};

/// Subdirectory of the data directory for generated certificates, as in etcd.
const GENERATED_DIR: &str = "fixtures";
/// Seconds in a 365-day year, as used for etcd's certificates.
const YEAR_S: i64 = 365 * 24 * 3600;
/// Checks per certificate lifetime, so that a failed renewal is retried several times.
const CHECKS_PER_LIFETIME: u32 = 30;
/// Longest time between checks. A timer does not notice that the wall clock has jumped.
const CHECK_INTERVAL_MAX: Duration = Duration::from_secs(60);

/// The certificates of a member. Renewal stops when the last clone is dropped.
#[derive(Clone, Debug)]
pub(super) struct Certificates {
    pub(super) inventory: Inventory,
    _stop: mpsc::Sender<()>,
}

impl Certificates {
    /// Renews the certificates that are due, and keeps doing so in the background.
    pub(super) fn start(config: &Config) -> Result<Self, StartError> {
        let generated = [Endpoint::Client, Endpoint::Peer].map(|port| Generated::new(config, port));
        let generated: Vec<_> = generated.into_iter().flatten().filter(|it| it.renews).collect();
        let (stop, stopped) = mpsc::channel();
        if let Some(first) = generated.first() {
            let lifetime = Duration::from_secs(first.lifetime_s.unsigned_abs());
            let interval = (lifetime / CHECKS_PER_LIFETIME).min(CHECK_INTERVAL_MAX);
            generated.iter().for_each(Generated::renew);
            let renew = move || {
                while stopped.recv_timeout(interval) == Err(RecvTimeoutError::Timeout) {
                    generated.iter().for_each(Generated::renew);
                }
            };
            let action = "start the certificate renewal thread".to_owned();
            let thread = std::thread::Builder::new().name("tripod-certs".to_owned()).spawn(renew);
            thread.map_err(|source| StartError::Io { action, source })?;
        }
        Ok(Self { inventory: Inventory::default(), _stop: stop })
    }
}

/// The `auto-tls` certificate of one port.
pub(super) struct Generated {
    dir: PathBuf,
    hosts: Vec<String>,
    pub(super) lifetime_s: i64,
    pub(super) renews: bool,
}

impl Generated {
    /// Returns `None` unless the port uses `auto-tls`.
    pub(super) fn new(config: &Config, endpoint: Endpoint) -> Option<Self> {
        let (port, files, urls): (_, _, [&Urls; 2]) = match endpoint {
            Endpoint::Client => (
                "client",
                &config.client_transport_security,
                [&config.listen_client_urls, &config.advertise_client_urls],
            ),
            Endpoint::Peer => (
                "peer",
                &config.peer_transport_security,
                [&config.listen_peer_urls, &config.initial_advertise_peer_urls],
            ),
        };
        let urls = urls.iter().flat_map(|urls| urls.iter()).filter(|url| !url.scheme().is_unix());
        let hosts: BTreeSet<String> = urls.map(|url| url.host().to_owned()).collect();
        let lifetime_s = match config.self_signed_cert_lifetime.as_secs() {
            0 => i64::from(config.self_signed_cert_validity_years) * YEAR_S,
            seconds => i64::try_from(seconds).unwrap_or(YEAR_S),
        };
        (files.auto_tls && !files.has_certificate()).then(|| Self {
            dir: config.data_dir.join(GENERATED_DIR).join(port),
            hosts: hosts.into_iter().collect(),
            lifetime_s,
            // Peers with a trust file accept only the very certificate that it contains.
            renews: endpoint == Endpoint::Client || files.trusted_ca_file.as_os_str().is_empty(),
        })
    }

    /// Returns the paths of the certificate and key, generating them if necessary.
    pub(super) fn ensure(&self) -> Result<(PathBuf, PathBuf), tls::Error> {
        tls::self_signed(&self.dir, &self.hosts, self.lifetime_s, now())
    }

    fn renew(&self) {
        if let Err(error) = tls::renew_self_signed(&self.dir, &self.hosts, self.lifetime_s, now()) {
            let reason = error.display_chain();
            tracing::error!(reason, "failed to renew the self-signed certificate; retrying");
        }
    }
}

fn now() -> i64 {
    jiff::Timestamp::now().as_second()
}
