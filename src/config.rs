//! Member configuration, shared by embedders and the `tripod` binary.
//!
//! Names and defaults follow etcd 3.6. The serde representation matches etcd's YAML file, so a file
//! deserializes directly into [`Config`]. This module reads neither the environment nor
//! the arguments of the process.
//!
//! Invariants:
//! - [`Config::complete`] fills in derived values and [`Config::validate`] checks the result; a
//!   member starts only after both have run;
//! - field names end with the unit if the type does not imply it.
//!
//! Source: etcd `--help` of 3.5.1 and 3.6 (`server/embed`, `server/etcdmain`).

mod audit;
mod auth_token;
mod authentication;
mod backup;
mod center_member;
mod cluster;
mod comma_list;
mod compaction;
#[cfg(feature = "dns-discovery")]
#[doc(hidden)]
pub mod discovery;
#[cfg(feature = "centers")]
pub(crate) mod document;
#[doc(hidden)]
pub mod duration;
#[cfg(feature = "centers")]
#[doc(hidden)]
pub mod flags;
#[doc(hidden)]
pub mod input;
mod log;
pub(crate) mod member_id;
pub(crate) mod memory;
mod oidc;
mod orchestrator;
mod pool_range;
mod tiebreaker;
mod tls;
mod url;
mod validate;

use std::{
    net::{IpAddr, SocketAddr},
    path::{Path, PathBuf},
    time::Duration,
};

pub use audit::AuditLogConfig;
pub use auth_token::{AuthToken, AuthTokenError, JwtOptions};
pub use authentication::Authentication;
pub use backup::Backup;
pub(crate) use center_member::CENTER_MEMBERS_MAX;
pub use center_member::CenterMember;
pub use cluster::{ClusterError, InitialCluster};
pub use compaction::{AutoCompaction, CompactionMode};
use duration::serde_go as go_duration;
pub use log::{LogFormat, LogLevel, LogOutput, LogOutputs};
pub use oidc::Oidc;
pub use orchestrator::Orchestrator;
pub use pool_range::PoolRange;
use serde::{Deserialize, Serialize};
pub use tiebreaker::Tiebreaker;
pub use tls::{Tls, TlsFiles, TlsVersion};
use tripod_common::{
    durability::{Durability, WhenSiteLost},
    role::ClientRole,
};
use tripod_storage::{
    engine::DiskOptions,
    log::WalOptions,
    version::{FORMAT_VERSION_MAX, FormatVersion},
};
pub use url::{Scheme, URLS_MAX, Url, UrlError, Urls};
pub use validate::ConfigError;

/// Default member name.
pub const DEFAULT_NAME: &str = "default";
/// Default storage quota (2 GiB), selected by `quota-backend-bytes: 0`.
pub const DEFAULT_QUOTA_BYTES: u64 = 2 << 30;
/// Default peer URL.
pub const DEFAULT_PEER_URL: &str = "http://localhost:2380";
/// Default client URL.
pub const DEFAULT_CLIENT_URL: &str = "http://localhost:2379";

/// Whether to bootstrap a new cluster or join an existing one.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum ClusterState {
    /// Bootstrap the cluster together with the other initial members.
    #[default]
    New,
    /// Join a cluster that has already added this member.
    Existing,
}

/// Level of detail of exported metrics.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum MetricsLevel {
    /// Counters and gauges.
    #[default]
    Basic,
    /// Also latency histograms per gRPC method.
    Extensive,
}

/// Socket options of listeners.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields, rename_all = "kebab-case")]
pub struct SocketOptions {
    /// Sets `SO_REUSEPORT`, so that other processes can bind the same ports.
    pub reuse_port: bool,
    /// Accepted for etcd compatibility. Listeners always set `SO_REUSEADDR`.
    pub reuse_address: bool,
}

/// Configuration of one member.
///
/// # Examples
/// ```
/// # #[tokio::main]
/// # async fn main() -> Result<(), Box<dyn std::error::Error>> {
/// let tripod = tripod::Tripod::builder()
///     .in_memory()
///     .configure(|config: &mut tripod::Config| {
///         config.auto_compaction_retention = Some("1h".to_owned());
///         config.quota_backend_bytes = 8 << 30;
///     })
///     .start()
///     .await?;
/// assert_eq!(tripod.client().status()?.quota_bytes, Some(8 << 30));
/// # tripod.shutdown().await?;
/// # Ok(())
/// # }
/// ```
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields, rename_all = "kebab-case")]
pub struct Config {
    // ---- member
    /// Name of this member, unique in the cluster.
    pub name: String,
    /// Data directory. Defaults to `NAME.etcd` if empty (see [`Config::complete`]).
    pub data_dir: PathBuf,
    /// WAL directory. If empty, the WAL is stored in `data_dir`.
    pub wal_dir: PathBuf,
    /// Number of applied entries that triggers a snapshot and log purge.
    pub snapshot_count: u64,
    /// Number of entries retained after a snapshot so that slow followers can catch up.
    #[serde(rename = "snapshot-catchup-entries")]
    pub snapshot_catch_up_entries: u64,
    /// Time between leader heartbeats, in milliseconds.
    #[serde(rename = "heartbeat-interval")]
    #[serde(deserialize_with = "input::time::<1, _, _>")]
    pub heartbeat_interval_ms: u64,
    /// Time without a heartbeat before a follower campaigns, in milliseconds.
    #[serde(rename = "election-timeout")]
    #[serde(deserialize_with = "input::time::<1, _, _>")]
    pub election_timeout_ms: u64,
    /// URLs to listen on for peer traffic.
    pub listen_peer_urls: Urls,
    /// URLs to listen on for gRPC clients, and for HTTP clients unless `listen_client_http_urls` is
    /// set.
    pub listen_client_urls: Urls,
    /// URLs to listen on for HTTP clients only.
    pub listen_client_http_urls: Urls,
    /// Additional URLs that serve `/metrics` and `/health`.
    pub listen_metrics_urls: Urls,
    /// Storage size in bytes above which writes are rejected. Zero selects [`DEFAULT_QUOTA_BYTES`],
    /// and a negative value disables the quota.
    #[serde(deserialize_with = "input::size")]
    pub quota_backend_bytes: i64,
    /// Maximum number of operations in a transaction.
    pub max_txn_ops: u32,
    /// Maximum size of a client request.
    #[serde(deserialize_with = "input::size")]
    pub max_request_bytes: u32,
    /// Maximum number of keys that a request deletes or a lease holds, or 0 for no limit. A delete
    /// pauses all writes while it is applied.
    pub max_delete_keys: u32,
    /// The memory that this process may use, or 0 for that of its cgroup or machine. It sizes the
    /// store's buffers, and the Kubernetes API refuses work before it is reached.
    #[serde(deserialize_with = "input::size")]
    pub memory_limit_bytes: u64,
    /// Maximum number of concurrent HTTP/2 streams per client connection.
    pub max_concurrent_streams: u32,
    /// Minimum interval between client keepalive pings.
    #[serde(with = "go_duration")]
    pub grpc_keepalive_min_time: Duration,
    /// Idle time before the server pings a client. Zero disables pings.
    #[serde(with = "go_duration")]
    pub grpc_keepalive_interval: Duration,
    /// How long to wait for a ping response. Zero waits indefinitely.
    #[serde(with = "go_duration")]
    pub grpc_keepalive_timeout: Duration,
    /// Socket options of listeners.
    pub socket_options: SocketOptions,
    /// Read timeout of peer connections.
    #[serde(with = "go_duration")]
    pub raft_read_timeout: Duration,
    /// Write timeout of peer connections.
    #[serde(with = "go_duration")]
    pub raft_write_timeout: Duration,
    /// Maximum number of learners in the cluster.
    pub max_learners: u32,
    /// Data center in which this member runs.
    pub center: String,
    /// Site (city) of the data center.
    pub site: String,
    /// Preferred centers for the leader, in descending priority. Empty means no preference.
    pub leader_preference: Vec<String>,
    /// Every member of a multi-center deployment. Enables fencing, promotion and failback.
    pub center_members: Vec<CenterMember>,
    /// Durability of writes that do not specify one.
    #[serde(deserialize_with = "input::word")]
    pub default_durability: Durability,
    /// How site-durable writes behave while the other site is unavailable.
    #[serde(deserialize_with = "input::word")]
    pub when_site_lost: WhenSiteLost,
    /// The place that decides which of two sites goes on without the other.
    pub tiebreaker: Tiebreaker,
    /// Settings of the Kubernetes API and control plane.
    pub orchestrator: Orchestrator,
    /// The provider with which people sign in to the Kubernetes API.
    pub oidc: Oidc,
    /// The other ways to authenticate to the Kubernetes API.
    pub authentication: Authentication,

    // ---- clustering
    /// Peer URLs advertised to other members.
    pub initial_advertise_peer_urls: Urls,
    /// Client URLs advertised to clients and other members.
    pub advertise_client_urls: Urls,
    /// The initial members. If empty, they come from `discovery_srv` or default to this member only
    /// (see [`Config::complete`]).
    pub initial_cluster: InitialCluster,
    /// Initial non-voting members. The leader adds each one once, and they wait until it does.
    pub initial_learners: InitialCluster,
    /// Domain for DNS SRV discovery, as an alternative to `initial_cluster`.
    pub discovery_srv: String,
    /// Service name suffix for `discovery_srv`.
    pub discovery_srv_name: String,
    /// Overrides the system DNS server for discovery. Has no flag or file key.
    #[serde(skip)]
    pub dns_resolver: Option<SocketAddr>,
    /// Whether to bootstrap a cluster or join one.
    #[serde(deserialize_with = "input::word")]
    pub initial_cluster_state: ClusterState,
    /// Whether this member, when it has no data, joins the members of `initial_cluster` by itself,
    /// and whether it lets others do so as the leader.
    pub auto_join: bool,
    /// Founds a cluster without an answer from every initial member. One that is down may have the only
    /// copy of the data.
    pub allow_partial_bootstrap: bool,
    /// Mixed into cluster and member IDs, to distinguish clusters with the same URLs. With `auto_join`,
    /// a member with another token is not admitted.
    pub initial_cluster_token: String,
    /// Reject membership changes that would cause a loss of quorum.
    pub strict_reconfig_check: bool,
    /// Run Raft's pre-vote phase before incrementing the term.
    pub pre_vote: bool,
    /// How `auto_compaction_retention` is interpreted.
    #[serde(deserialize_with = "input::word")]
    pub auto_compaction_mode: CompactionMode,
    /// History retained by automatic compaction. "0" disables it, as does `None` unless the member
    /// serves the Kubernetes API. See [`Config::auto_compaction`].
    pub auto_compaction_retention: Option<String>,
    /// Serve the v2 keys API.
    pub enable_v2: bool,
    /// Serve the HTTP/JSON gateway.
    pub enable_grpc_gateway: bool,
    /// Serve the cluster dashboard at `/ui`.
    pub enable_ui: bool,

    // ---- security
    /// TLS settings for client connections.
    pub client_transport_security: TlsFiles,
    /// TLS settings for peer connections.
    pub peer_transport_security: TlsFiles,
    /// Restrict each client to the role in its certificate's Organization, and the peer port to
    /// member certificates. See [`ClientRole`].
    pub client_cert_roles: bool,
    /// With `client_cert_roles`, the role of a client whose certificate names none.
    #[serde(skip_serializing_if = "Option::is_none", deserialize_with = "input::word")]
    pub client_cert_default_role: Option<ClientRole>,
    /// Lifetime of generated certificates, in years.
    #[serde(rename = "self-signed-cert-validity")]
    pub self_signed_cert_validity_years: u32,
    /// Lifetime of generated certificates, which overrides the years unless it is zero.
    #[serde(with = "go_duration")]
    pub self_signed_cert_lifetime: Duration,
    /// TLS 1.2 cipher suites by IANA name, in order of preference. Empty selects the defaults.
    pub cipher_suites: Vec<String>,
    /// Minimum TLS version.
    pub tls_min_version: TlsVersion,
    /// Maximum TLS version, or `None` for the latest supported.
    pub tls_max_version: Option<TlsVersion>,
    /// The origins of the web pages that may use the client port; `*` allows any.
    #[serde(with = "comma_list")]
    pub cors: Vec<String>,
    /// Allowed `Host` values for plaintext HTTP requests; `*` allows any. If it is empty, a loopback
    /// port allows only the names that a web page cannot have, and any other port allows all.
    #[serde(with = "comma_list")]
    pub host_whitelist: Vec<String>,

    // ---- auth
    /// Token type: `simple`, or `jwt` with options. See [`Config::auth_token`].
    #[serde(rename = "auth-token")]
    pub auth_token: String,
    /// bcrypt cost for password hashes.
    pub bcrypt_cost: u32,
    /// Lifetime of a simple token after its last use, in seconds.
    #[serde(rename = "auth-token-ttl")]
    #[serde(deserialize_with = "input::time::<1000, _, _>")]
    pub auth_token_ttl_s: u64,
    /// Whether to enable authentication before serving. A missing user `root` is created without
    /// a password.
    pub enable_auth: bool,

    // ---- monitoring
    /// Level of detail of exported metrics.
    #[serde(deserialize_with = "input::word")]
    pub metrics: MetricsLevel,
    /// Serve process diagnostics at `/debug/pprof/`.
    pub enable_pprof: bool,
    /// Log a warning if applying an entry takes longer than this.
    #[serde(with = "go_duration")]
    pub warning_apply_duration: Duration,
    /// Log a warning if a unary request takes longer than this.
    #[serde(with = "go_duration")]
    pub warning_unary_request_duration: Duration,

    // ---- logging
    /// Minimum log level.
    #[serde(deserialize_with = "input::word")]
    pub log_level: LogLevel,
    /// Log format.
    #[serde(deserialize_with = "input::word")]
    pub log_format: LogFormat,
    /// Log destinations.
    pub log_outputs: LogOutputs,
    /// The audit log.
    pub audit_log: AuditLogConfig,

    // ---- watch, lease, compaction, integrity
    /// Interval between progress notifications for idle watchers. Zero selects etcd's default of
    /// ten minutes.
    #[serde(with = "go_duration")]
    pub watch_progress_notify_interval: Duration,
    /// Maximum number of revisions deleted per compaction batch. Zero selects etcd's default of
    /// 1000.
    pub compaction_batch_limit: u32,
    /// Delay between compaction batches. Zero selects etcd's default of 10 ms.
    #[serde(with = "go_duration")]
    pub compaction_sleep_interval: Duration,
    /// Interval between corruption checks across members. Zero disables them.
    #[serde(with = "go_duration")]
    pub corrupt_check_time: Duration,
    /// Interval between compaction hash checks across members.
    #[serde(with = "go_duration")]
    pub compact_hash_check_time: Duration,
    /// Compare hashes with the peers before serving (feature gate `InitialCorruptCheck`).
    pub initial_corrupt_check: bool,
    /// Compare compaction hashes (feature gate `CompactHashCheck`).
    pub compact_hash_check: bool,
    /// Replicate remaining TTLs, so that a leader change does not reset leases to their full TTL
    /// (feature gate `LeaseCheckpoint`).
    pub lease_checkpoint: bool,

    // ---- recovery
    /// Settings of scheduled backups.
    pub backup: Backup,
    /// Start a new single-member cluster from this member's data.
    pub force_new_cluster: bool,
    /// The highest format version that this member offers to its peers. The cluster version cannot
    /// rise above it, so the previous release's number keeps a rollback possible. The member does
    /// not start if the cluster version is already higher.
    #[serde(rename = "cluster-version-max")]
    pub format_version_max: FormatVersion,
    /// Dials `http` peer URLs with TLS too, and replaces this member's own by those that it advertises.
    /// Has no flag or file key, because all members must change at once.
    #[doc(hidden)]
    #[serde(skip)]
    pub requires_peer_tls: bool,
    /// Size of a segment of the write-ahead log in bytes. Has no flag or file key.
    #[doc(hidden)]
    #[serde(skip)]
    pub wal_segment_bytes: u64,
    /// The layout of the store's files. Has no flag or file key.
    #[doc(hidden)]
    #[serde(skip)]
    pub store_options: DiskOptions,
}

impl Default for Config {
    fn default() -> Self {
        let url = |text: &str| text.parse::<Urls>().expect("a constant URL is valid");
        Self {
            name: DEFAULT_NAME.to_owned(),
            data_dir: PathBuf::new(),
            wal_dir: PathBuf::new(),
            snapshot_count: 10_000,
            snapshot_catch_up_entries: 5_000,
            heartbeat_interval_ms: 100,
            election_timeout_ms: 1_000,
            listen_peer_urls: url(DEFAULT_PEER_URL),
            listen_client_urls: url(DEFAULT_CLIENT_URL),
            listen_client_http_urls: Urls::default(),
            listen_metrics_urls: Urls::default(),
            quota_backend_bytes: 0,
            max_txn_ops: 128,
            max_request_bytes: 1_572_864,
            max_delete_keys: 250_000,
            memory_limit_bytes: 0,
            max_concurrent_streams: u32::MAX,
            grpc_keepalive_min_time: Duration::from_secs(5),
            grpc_keepalive_interval: Duration::from_secs(2 * 3600),
            grpc_keepalive_timeout: Duration::from_secs(20),
            socket_options: SocketOptions::default(),
            raft_read_timeout: Duration::from_secs(5),
            raft_write_timeout: Duration::from_secs(5),
            max_learners: 1,
            center: String::new(),
            site: String::new(),
            leader_preference: Vec::new(),
            center_members: Vec::new(),
            default_durability: Durability::Quorum,
            when_site_lost: WhenSiteLost::Fail,
            tiebreaker: Tiebreaker::default(),
            orchestrator: Orchestrator::default(),
            oidc: Oidc::default(),
            authentication: Authentication::default(),
            initial_advertise_peer_urls: url(DEFAULT_PEER_URL),
            advertise_client_urls: url(DEFAULT_CLIENT_URL),
            initial_cluster: InitialCluster::default(),
            initial_learners: InitialCluster::default(),
            discovery_srv: String::new(),
            discovery_srv_name: String::new(),
            dns_resolver: None,
            initial_cluster_state: ClusterState::New,
            auto_join: false,
            allow_partial_bootstrap: false,
            initial_cluster_token: member_id::DEFAULT_TOKEN.to_owned(),
            strict_reconfig_check: true,
            pre_vote: true,
            auto_compaction_mode: CompactionMode::Periodic,
            auto_compaction_retention: None,
            enable_v2: true,
            enable_grpc_gateway: true,
            enable_ui: true,
            client_transport_security: TlsFiles::default(),
            peer_transport_security: TlsFiles::default(),
            client_cert_roles: false,
            client_cert_default_role: None,
            self_signed_cert_validity_years: 1,
            self_signed_cert_lifetime: Duration::ZERO,
            cipher_suites: Vec::new(),
            tls_min_version: TlsVersion::Tls12,
            tls_max_version: None,
            cors: Vec::new(),
            host_whitelist: Vec::new(),
            auth_token: "simple".to_owned(),
            bcrypt_cost: 10,
            auth_token_ttl_s: 300,
            enable_auth: false,
            metrics: MetricsLevel::Basic,
            enable_pprof: false,
            warning_apply_duration: Duration::from_millis(100),
            warning_unary_request_duration: Duration::from_millis(300),
            log_level: LogLevel::Info,
            log_format: LogFormat::Json,
            audit_log: AuditLogConfig::default(),
            log_outputs: LogOutputs::default(),
            watch_progress_notify_interval: Duration::ZERO,
            compaction_batch_limit: 0,
            compaction_sleep_interval: Duration::ZERO,
            corrupt_check_time: Duration::from_secs(3600),
            compact_hash_check_time: Duration::from_secs(60),
            initial_corrupt_check: false,
            compact_hash_check: false,
            lease_checkpoint: false,
            backup: Backup::default(),
            force_new_cluster: false,
            format_version_max: FORMAT_VERSION_MAX,
            requires_peer_tls: false,
            wal_segment_bytes: WalOptions::default().segment_bytes,
            store_options: DiskOptions::default(),
        }
    }
}

/// Default for [`Config::watch_progress_notify_interval`].
const DEFAULT_WATCH_PROGRESS: Duration = Duration::from_secs(600);
/// Default for [`Config::compaction_batch_limit`].
const DEFAULT_COMPACTION_BATCH: u32 = 1_000;
/// Default for [`Config::compaction_sleep_interval`].
const DEFAULT_COMPACTION_SLEEP: Duration = Duration::from_millis(10);

impl Config {
    /// Advertises `host` and the listen port for each listener that binds 0.0.0.0 and still has the
    /// default advertise URL, as etcd does. Must be called before [`Config::complete`].
    pub fn advertise_host(&mut self, host: impl FnOnce() -> Option<IpAddr>) {
        let pairs = [
            (&self.listen_peer_urls, &mut self.initial_advertise_peer_urls, DEFAULT_PEER_URL),
            (&self.listen_client_urls, &mut self.advertise_client_urls, DEFAULT_CLIENT_URL),
        ];
        let wildcard_url =
            |listen: &Urls| listen.first().filter(|url| url.host() == "0.0.0.0").cloned();
        let wildcards = pairs.into_iter().filter_map(|(listen, advertised, default)| {
            Some((wildcard_url(listen).filter(|_| advertised.to_string() == default)?, advertised))
        });
        let wildcards: Vec<(Url, &mut Urls)> = wildcards.collect();
        let Some(host) = (!wildcards.is_empty()).then(host).flatten() else { return };
        for (listen, advertised) in wildcards {
            let scheme = if listen.scheme().is_secure() { "https" } else { "http" };
            let address = SocketAddr::new(host, listen.port());
            if let Ok(urls) = format!("{scheme}://{address}").parse() {
                *advertised = urls;
            }
        }
    }

    /// Fills in derived values: the data directory from the name, the initial cluster from the name
    /// and advertised peer URLs, and defaults for zero values. Idempotent.
    pub fn complete(&mut self) {
        if self.data_dir.as_os_str().is_empty() {
            self.data_dir = PathBuf::from(format!("{}.etcd", self.name));
        }
        if self.initial_cluster.is_empty() && self.discovery_srv.is_empty() {
            self.initial_cluster =
                InitialCluster::single(&self.name, self.initial_advertise_peer_urls.clone());
        }
        if self.is_initial_learner() {
            self.initial_cluster.extend(&self.initial_learners);
            self.initial_cluster_state = ClusterState::Existing;
        }
        if self.watch_progress_notify_interval.is_zero() {
            self.watch_progress_notify_interval = DEFAULT_WATCH_PROGRESS;
        }
        if self.compaction_batch_limit == 0 {
            self.compaction_batch_limit = DEFAULT_COMPACTION_BATCH;
        }
        if self.compaction_sleep_interval.is_zero() {
            self.compaction_sleep_interval = DEFAULT_COMPACTION_SLEEP;
        }
    }

    /// Returns whether this member is listed in `initial_learners`.
    #[must_use]
    pub fn is_initial_learner(&self) -> bool {
        self.initial_learners.peer_urls(&self.name).is_some()
    }

    /// Returns the storage quota, or `None` if it is disabled.
    #[must_use]
    pub fn quota_bytes(&self) -> Option<u64> {
        match self.quota_backend_bytes {
            0 => Some(DEFAULT_QUOTA_BYTES),
            bytes => u64::try_from(bytes).ok(),
        }
    }

    /// Returns the WAL directory if it is separate from the data directory.
    #[must_use]
    pub fn separate_wal_dir(&self) -> Option<&Path> {
        (!self.wal_dir.as_os_str().is_empty()).then_some(self.wal_dir.as_path())
    }

    /// Returns the configured auto-compaction policy, or `None` if it is disabled.
    ///
    /// # Errors
    /// [`ConfigError::CompactionRetention`] if the retention is neither number nor duration.
    pub fn auto_compaction(&self) -> Result<Option<AutoCompaction>, ConfigError> {
        let retention = self.auto_compaction_retention.as_deref().unwrap_or("0");
        AutoCompaction::parse(self.auto_compaction_mode, retention)
    }

    /// Like [`Config::auto_compaction`], but uses the Kubernetes API's default if no retention is
    /// set.
    pub fn effective_auto_compaction(&self) -> Option<AutoCompaction> {
        if self.auto_compaction_retention.is_none() {
            return self.orchestrator.compaction();
        }
        self.auto_compaction().ok().flatten()
    }

    /// Parses the auth token type and options.
    ///
    /// # Errors
    /// Returns [`ConfigError::AuthToken`] if the value is invalid.
    pub fn auth_token(&self) -> Result<AuthToken, ConfigError> {
        self.auth_token.parse().map_err(ConfigError::AuthToken)
    }
}
