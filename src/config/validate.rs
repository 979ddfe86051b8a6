//! Configuration validation. Messages match etcd wherever it has the same check.

use std::time::Duration;

use tripod_storage::version::{FORMAT_VERSION_MAX, FORMAT_VERSION_MIN, FormatVersion};

use super::{
    AuthTokenError, ClusterError, Config, TlsFiles, TlsVersion, UrlError, Urls, duration,
    memory::MEMORY_LIMIT_BYTES_MIN,
};

/// Maximum election timeout, as in etcd.
const ELECTION_TIMEOUT_MS_MAX: u64 = 50_000;
/// Minimum ratio of election timeout to heartbeat interval, as in etcd.
const HEARTBEATS_PER_ELECTION_MIN: u64 = 5;
/// Minimum lifetime of a self-signed certificate. A third of it must cover a renewal and a reload.
const SELF_SIGNED_LIFETIME_MIN_S: u64 = 6;
/// Maximum validity of a self-signed certificate.
const SELF_SIGNED_YEARS_MAX: u32 = 1_000;
/// A smaller size is taken for a forgotten unit.
const QUOTA_BYTES_MIN: i64 = 32 << 10;
const REQUEST_BYTES_MIN: i64 = 256;
/// Range of bcrypt's work factor.
const BCRYPT_COST: std::ops::RangeInclusive<u32> = 4..=31;

/// Maximum length of a center or site name, which is used as a label value.
const LOCATION_BYTES_MAX: usize = 63;

/// A configuration validation error.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[expect(missing_docs, reason = "the error messages document the variants")]
#[non_exhaustive]
pub enum ConfigError {
    #[error("{0}")]
    Bind(UrlError),
    #[error("--{flag} must not be empty")]
    NoUrls { flag: &'static str },
    #[error("--initial-advertise-peer-urls {urls:?} must be \"host:port\" ({source})")]
    AdvertisePeer { urls: String, source: UrlError },
    #[error(
        "--advertise-client-urls {urls:?} must be in the format \"host:port\", \
         \"unix:/path/to/socket\" or \"unixs:/path/to/socket\" ({source})"
    )]
    AdvertiseClient { urls: String, source: UrlError },
    #[error("--advertise-client-urls is required when --listen-client-urls is set explicitly")]
    AdvertiseUnset,
    #[error("--heartbeat-interval must be >0 (set to {0}ms)")]
    HeartbeatZero(u64),
    #[error("--election-timeout must be >0 (set to {0}ms)")]
    ElectionZero(u64),
    #[error(
        "--election-timeout[{election_ms}ms] should be at least as 5 times as \
         --heartbeat-interval[{heartbeat_ms}ms]"
    )]
    ElectionTooShort { election_ms: u64, heartbeat_ms: u64 },
    #[error(
        "--election-timeout[{0}ms] is too long, and should be set less than \
         {ELECTION_TIMEOUT_MS_MAX}ms"
    )]
    ElectionTooLong(u64),
    #[error("error parsing CompactionRetention: {reason}")]
    CompactionRetention { reason: duration::DurationError },
    #[error(
        "--auto-compaction-retention {0:?} is not a number of revisions; write one, or set \
         --auto-compaction-mode=periodic"
    )]
    CompactionRevisions(String),
    #[error("{setting} is only {bytes} bytes; write a unit, as in 8GiB or 2MiB")]
    SizeWithoutUnit { setting: &'static str, bytes: i64 },
    #[error("{0}")]
    AuthToken(AuthTokenError),
    #[error("--bcrypt-cost must be between 4 and 31 (set to {0})")]
    BcryptCost(u32),
    #[error("--auth-token-ttl must be >0")]
    AuthTokenTtl,
    #[error("--enable-auth requires --client-cert-auth, because root has no password")]
    EnableAuth,
    #[error("--compact-hash-check-time must be >0 (set to {0})")]
    CompactHashCheckTime(String),
    #[error(
        "cluster-version-max must be between {FORMAT_VERSION_MIN} and {FORMAT_VERSION_MAX}, the \
         highest version that this build supports (set to {0})"
    )]
    ClusterVersionMax(FormatVersion),
    #[error("memory-limit-bytes must be at least {MEMORY_LIMIT_BYTES_MIN} (set to {0})")]
    MemoryLimit(u64),
    #[error("--max-txn-ops must be >0")]
    MaxTxnOps,
    #[error("--max-request-bytes must be >0")]
    MaxRequestBytes,
    #[error(
        "multiple discovery or bootstrap flags are set. Choose one of \"initial-cluster\", \"discovery-endpoints\" or \"discovery-srv\""
    )]
    Bootstrap,
    #[error("--auto-join cannot be combined with {0}")]
    AutoJoin(&'static str),
    #[error(
        "--auto-join would admit anyone who reaches the peer port; give the members a secret \
         --initial-cluster-token, or require certificates with --peer-trusted-ca-file"
    )]
    OpenJoin,
    #[error("--cors needs origins with a scheme, such as https://{0}")]
    Origin(String),
    #[error("--name must not be empty")]
    NoName,
    #[error("{0}")]
    Cluster(ClusterError),
    #[error("min version ({min}) is greater than max version ({max})")]
    TlsVersions { min: &'static str, max: &'static str },
    #[error("cipher suites cannot be configured when only TLS1.3 is enabled")]
    CipherSuites,
    #[error("{0}")]
    CipherSuite(String),
    #[error("{port}: KeyFile and CertFile must both be present[key: {key}, cert: {cert}]")]
    IncompleteKeyPair { port: &'static str, key: String, cert: String },
    #[error(
        "cannot listen on TLS for {url}: KeyFile and CertFile are not presented (set \
         --{prefix}cert-file and --{prefix}key-file, or --{prefix}auto-tls)"
    )]
    NoCertificate { prefix: &'static str, url: String },
    #[error(
        "{port}: AllowedCN and AllowedHostname are mutually exclusive (cn={cn:?}, hostname={hostname:?})"
    )]
    ConflictingAllowLists { port: &'static str, cn: Vec<String>, hostname: Vec<String> },
    #[error(
        "{port}: {setting} requires a CA to verify client certificates; set \
         --{prefix}trusted-ca-file"
    )]
    NoTrustedCa { port: &'static str, prefix: &'static str, setting: &'static str },
    #[error(
        "--client-cert-roles requires --client-cert-auth and --peer-client-cert-auth, and TLS on \
         every client and peer URL"
    )]
    RolesWithoutCertificates,
    #[error("--client-cert-default-role requires --client-cert-roles")]
    DefaultRole,
    #[error("--self-signed-cert-validity must be >0 years, at most {max} (set to {years})")]
    SelfSignedValidity { years: u32, max: u32 },
    #[error("--self-signed-cert-lifetime must be 0 or at least {SELF_SIGNED_LIFETIME_MIN_S}s")]
    SelfSignedLifetime,
    #[error(
        "--{flag} {name:?} must be at most {LOCATION_BYTES_MAX} letters, digits, '-', '_' and '.', \
         with a letter or digit at both ends"
    )]
    InvalidLocation { flag: &'static str, name: String },
    #[error("TLS is not supported on Unix sockets; set --{flag} to a unix:// URL instead of {url}")]
    UnixSocket { flag: &'static str, url: String },
    #[error("{0}")]
    Orchestrator(String),
    #[error("backup: {0}")]
    Backup(String),
    #[error("tiebreaker: {0}")]
    Tiebreaker(&'static str),
    #[error(
        "--center-members must list each member once, including {name:?} with its --site and \
         --center, and a member of the first center in --leader-preference"
    )]
    CenterMembers { name: String },
}

impl Config {
    /// Validates the configuration. Call [`Config::complete`] first.
    ///
    /// # Errors
    /// Returns the first error found.
    pub fn validate(&self) -> Result<(), ConfigError> {
        self.validate_with(Self::validate_urls)
    }

    /// Like [`Config::validate`], but a member outside a multi-center deployment needs no ports.
    pub(crate) fn validate_embedded(&self) -> Result<(), ConfigError> {
        if self.center_members.is_empty() {
            self.validate_with(|_| Ok(()))
        } else {
            self.validate()
        }
    }

    fn validate_with(&self, urls: fn(&Self) -> Result<(), ConfigError>) -> Result<(), ConfigError> {
        if self.name.is_empty() {
            return Err(ConfigError::NoName);
        }
        if !self.initial_cluster.is_empty() && !self.discovery_srv.is_empty() {
            return Err(ConfigError::Bootstrap);
        }
        for (flag, name) in [("center", &self.center), ("site", &self.site)] {
            if !is_valid_location(name) {
                return Err(ConfigError::InvalidLocation { flag, name: name.clone() });
            }
        }
        if !self.has_valid_center_members() {
            return Err(ConfigError::CenterMembers { name: self.name.clone() });
        }
        self.orchestrator.validate().map_err(ConfigError::Orchestrator)?;
        self.oidc
            .validate(!self.orchestrator.listen.is_empty())
            .map_err(ConfigError::Orchestrator)?;
        self.authentication
            .validate(self)
            .map_err(|it| ConfigError::Orchestrator(it.to_owned()))?;
        self.backup.validate().map_err(ConfigError::Backup)?;
        self.validate_tiebreaker().map_err(ConfigError::Tiebreaker)?;
        urls(self)?;
        self.validate_timing()?;
        self.auto_compaction()?;
        self.validate_auth()?;
        self.validate_auto_join()?;
        if let Some(host) =
            self.cors.iter().find(|it| !it.contains("://") && !matches!(it.as_str(), "*" | "null"))
        {
            return Err(ConfigError::Origin(host.clone()));
        }
        self.initial_cluster.check_duplicates().map_err(ConfigError::Cluster)?;
        if !(FORMAT_VERSION_MIN..=FORMAT_VERSION_MAX).contains(&self.format_version_max) {
            return Err(ConfigError::ClusterVersionMax(self.format_version_max));
        }
        if (1..MEMORY_LIMIT_BYTES_MIN).contains(&self.memory_limit_bytes) {
            return Err(ConfigError::MemoryLimit(self.memory_limit_bytes));
        }
        if self.max_txn_ops == 0 {
            return Err(ConfigError::MaxTxnOps);
        }
        if self.max_request_bytes == 0 {
            return Err(ConfigError::MaxRequestBytes);
        }
        for (setting, bytes, min) in [
            ("quota-backend-bytes", self.quota_backend_bytes, QUOTA_BYTES_MIN),
            ("max-request-bytes", self.max_request_bytes.into(), REQUEST_BYTES_MIN),
            (
                "namespace-storage-bytes",
                self.orchestrator.namespace_storage_bytes,
                REQUEST_BYTES_MIN,
            ),
        ] {
            if (1..min).contains(&bytes) {
                return Err(ConfigError::SizeWithoutUnit { setting, bytes });
            }
        }
        if self.compact_hash_check_time == Duration::ZERO {
            let printed = duration::format(self.compact_hash_check_time);
            return Err(ConfigError::CompactHashCheckTime(printed));
        }
        self.validate_tls()
    }

    /// Runs the checks that apply only at bootstrap: the member must be in the initial cluster with
    /// its advertised peer URLs. Resolves host names if the URLs differ.
    ///
    /// # Errors
    /// Returns [`ConfigError::Cluster`] on a mismatch.
    pub fn validate_bootstrap(&self) -> Result<(), ConfigError> {
        self.initial_cluster
            .check_local(&self.name, &self.initial_advertise_peer_urls)
            .map_err(ConfigError::Cluster)
    }

    /// Returns the listen URLs with their flag names.
    fn listeners(&self) -> [(&'static str, &Urls); 4] {
        [
            ("listen-peer-urls", &self.listen_peer_urls),
            ("listen-client-urls", &self.listen_client_urls),
            ("listen-client-http-urls", &self.listen_client_http_urls),
            ("listen-metrics-urls", &self.listen_metrics_urls),
        ]
    }

    fn validate_urls(&self) -> Result<(), ConfigError> {
        for (flag, urls) in self.listeners() {
            for url in urls {
                url.check_bind().map_err(ConfigError::Bind)?;
                if url.scheme().is_unix() && url.scheme().is_secure() {
                    return Err(ConfigError::UnixSocket { flag, url: url.to_string() });
                }
            }
        }
        for (flag, urls) in [
            ("listen-peer-urls", &self.listen_peer_urls),
            ("listen-client-urls", &self.listen_client_urls),
            ("initial-advertise-peer-urls", &self.initial_advertise_peer_urls),
        ] {
            if urls.is_empty() {
                return Err(ConfigError::NoUrls { flag });
            }
        }
        if self.advertise_client_urls.is_empty() {
            return Err(ConfigError::AdvertiseUnset);
        }
        let advertised = |urls: &Urls| urls.iter().try_for_each(super::Url::check_advertise);
        advertised(&self.initial_advertise_peer_urls).map_err(|source| {
            let urls = self.initial_advertise_peer_urls.to_string();
            ConfigError::AdvertisePeer { urls, source }
        })?;
        advertised(&self.advertise_client_urls).map_err(|source| {
            let urls = self.advertise_client_urls.to_string();
            ConfigError::AdvertiseClient { urls, source }
        })
    }

    fn validate_timing(&self) -> Result<(), ConfigError> {
        let (heartbeat_ms, election_ms) = (self.heartbeat_interval_ms, self.election_timeout_ms);
        if heartbeat_ms == 0 {
            return Err(ConfigError::HeartbeatZero(heartbeat_ms));
        }
        if election_ms == 0 {
            return Err(ConfigError::ElectionZero(election_ms));
        }
        if heartbeat_ms.saturating_mul(HEARTBEATS_PER_ELECTION_MIN) > election_ms {
            return Err(ConfigError::ElectionTooShort { election_ms, heartbeat_ms });
        }
        if election_ms > ELECTION_TIMEOUT_MS_MAX {
            return Err(ConfigError::ElectionTooLong(election_ms));
        }
        Ok(())
    }

    fn validate_auto_join(&self) -> Result<(), ConfigError> {
        let conflicts = [
            (!self.center_members.is_empty(), "--center-members"),
            (self.allow_partial_bootstrap, "--allow-partial-bootstrap"),
            (!self.initial_learners.is_empty(), "--initial-learners"),
            // DNS may list only some members, and a bootstrap needs an answer from all.
            (!self.discovery_srv.is_empty(), "--discovery-srv"),
            // Two directories cannot be set aside atomically.
            (self.separate_wal_dir().is_some(), "--wal-dir"),
        ];
        let is_open = self.initial_cluster_token == super::member_id::DEFAULT_TOKEN
            && self.peer_transport_security.trusted_ca_file.as_os_str().is_empty()
            && !self.listen_peer_urls.iter().all(super::Url::is_local);
        match conflicts.into_iter().find(|(is_set, _)| self.auto_join && *is_set) {
            Some((_, setting)) => Err(ConfigError::AutoJoin(setting)),
            None if self.auto_join && is_open => Err(ConfigError::OpenJoin),
            None => Ok(()),
        }
    }

    fn validate_auth(&self) -> Result<(), ConfigError> {
        self.auth_token()?;
        if !BCRYPT_COST.contains(&self.bcrypt_cost) {
            return Err(ConfigError::BcryptCost(self.bcrypt_cost));
        }
        if self.auth_token_ttl_s == 0 {
            return Err(ConfigError::AuthTokenTtl);
        }
        if self.enable_auth && !self.client_transport_security.client_cert_auth {
            return Err(ConfigError::EnableAuth);
        }
        Ok(())
    }

    /// Checks that the TLS settings are consistent. The files are not read until startup.
    pub fn validate_tls(&self) -> Result<(), ConfigError> {
        let name = |version| match version {
            TlsVersion::Tls12 => "TLS1.2",
            TlsVersion::Tls13 => "TLS1.3",
        };
        if let Some(max) = self.tls_max_version.filter(|max| self.tls_min_version > *max) {
            return Err(ConfigError::TlsVersions {
                min: name(self.tls_min_version),
                max: name(max),
            });
        }
        if self.tls_min_version == TlsVersion::Tls13 && !self.cipher_suites.is_empty() {
            return Err(ConfigError::CipherSuites);
        }
        tripod_net::tls::check_cipher_suites(&self.cipher_suites)
            .map_err(|error| ConfigError::CipherSuite(error.to_string()))?;
        let years = self.self_signed_cert_validity_years;
        if !(1..=SELF_SIGNED_YEARS_MAX).contains(&years) {
            return Err(ConfigError::SelfSignedValidity { years, max: SELF_SIGNED_YEARS_MAX });
        }
        let lifetime = self.self_signed_cert_lifetime;
        if !lifetime.is_zero() && lifetime.as_secs() < SELF_SIGNED_LIFETIME_MIN_S {
            return Err(ConfigError::SelfSignedLifetime);
        }
        let client_urls =
            [&self.listen_client_urls, &self.listen_client_http_urls, &self.listen_metrics_urls];
        validate_tls_files("client", "", &self.client_transport_security, &client_urls)?;
        let peer_urls = [&self.listen_peer_urls];
        validate_tls_files("peer", "peer-", &self.peer_transport_security, &peer_urls)?;
        if self.client_cert_roles && !self.requires_certificates() {
            return Err(ConfigError::RolesWithoutCertificates);
        }
        if self.client_cert_default_role.is_some() && !self.client_cert_roles {
            return Err(ConfigError::DefaultRole);
        }
        Ok(())
    }

    /// Returns whether every client and peer must present a certificate.
    fn requires_certificates(&self) -> bool {
        let listen =
            [&self.listen_client_urls, &self.listen_client_http_urls, &self.listen_peer_urls];
        listen.iter().flat_map(|urls| urls.iter()).all(|url| url.scheme().is_secure())
            && self.client_transport_security.client_cert_auth
            && self.peer_transport_security.client_cert_auth
    }
}

/// Returns whether `name` is empty or a valid Kubernetes label value.
fn is_valid_location(name: &str) -> bool {
    let is_allowed = |byte: u8| byte.is_ascii_alphanumeric() || b"-_.".contains(&byte);
    let ends = [name.bytes().next(), name.bytes().next_back()];
    name.len() <= LOCATION_BYTES_MAX
        && name.bytes().all(is_allowed)
        && ends.into_iter().flatten().all(|byte| byte.is_ascii_alphanumeric())
}

/// Validates the client or peer TLS settings.
fn validate_tls_files(
    port: &'static str,
    prefix: &'static str,
    files: &TlsFiles,
    listen: &[&Urls],
) -> Result<(), ConfigError> {
    for (cert, key) in
        [(&files.cert_file, &files.key_file), (&files.client_cert_file, &files.client_key_file)]
    {
        if cert.as_os_str().is_empty() != key.as_os_str().is_empty() {
            let (key, cert) = (key.display().to_string(), cert.display().to_string());
            return Err(ConfigError::IncompleteKeyPair { port, key, cert });
        }
    }
    let (cn, hostname) = (files.allowed_cn.clone(), files.allowed_hostname.clone());
    if !cn.is_empty() && !hostname.is_empty() {
        return Err(ConfigError::ConflictingAllowLists { port, cn, hostname });
    }
    // As in etcd, TLS settings without a TLS listener only cause a warning at startup.
    let Some(url) = listen.iter().flat_map(|urls| urls.iter()).find(|url| url.scheme().is_secure())
    else {
        return Ok(());
    };
    if !files.has_certificate() && !files.auto_tls {
        return Err(ConfigError::NoCertificate { prefix, url: url.to_string() });
    }
    let rules = [
        ("client-cert-auth", files.client_cert_auth),
        ("crl-file", !files.crl_file.as_os_str().is_empty()),
        ("cert-allowed-cn", !cn.is_empty()),
        ("cert-allowed-hostname", !hostname.is_empty()),
    ];
    match rules.into_iter().find(|(_, set)| *set) {
        Some((setting, _)) if files.trusted_ca_file.as_os_str().is_empty() => {
            Err(ConfigError::NoTrustedCa { port, prefix, setting })
        }
        _ => Ok(()),
    }
}
