//! The flag table: every etcd 3.5 and 3.6 flag, with its configuration key or the reason it has
//! none.
//!
//! The table is the single source for parsing, environment variables, file keys, help and warnings.
//! The first name of each entry is the etcd 3.6 name, and the rest are older aliases. Source: `etcd
//! --help` in 3.5 and 3.6.

use super::{Action, Flag, Kind};

use Kind::{Amount, Bool, Dur, Int, List, Str, Uint, Uint32, Url};

/// Defines a flag that sets the configuration key `key`.
const fn set(
    names: &'static [&'static str],
    key: &'static str,
    kind: Kind,
    default: &'static str,
    help: &'static str,
) -> Flag {
    Flag { names, kind, default, help, action: Action::Set(key) }
}

/// Defines a flag that is parsed but ignored.
const fn ignored(names: &'static [&'static str], kind: Kind, reason: &'static str) -> Flag {
    Flag { names, kind, default: "", help: reason, action: Action::Ignored(reason) }
}

/// Defines a flag that fails startup unless its value is in `allowed`.
const fn unsupported(
    names: &'static [&'static str],
    kind: Kind,
    allowed: &'static [&'static str],
    reason: &'static str,
) -> Flag {
    Flag { names, kind, default: "", help: reason, action: Action::Unsupported { allowed, reason } }
}

/// A section of the help text.
pub struct Group {
    pub title: &'static str,
    /// The flags in this section.
    pub flags: &'static [Flag],
}

/// All groups, in the order of the help text.
pub static GROUPS: &[Group] = &[
    Group { title: "Member", flags: MEMBER },
    Group { title: "Clustering", flags: CLUSTERING },
    Group { title: "Security", flags: SECURITY },
    Group { title: "Auth", flags: AUTH },
    Group { title: "Monitoring", flags: MONITORING },
    Group { title: "Logging", flags: LOGGING },
    Group { title: "Watch, compaction, integrity", flags: STORE },
    Group { title: "Backups", flags: BACKUP },
    Group { title: "Recovery", flags: RECOVERY },
    Group { title: "Ignored or unsupported etcd flags", flags: COMPAT },
];

#[rustfmt::skip]
static MEMBER: &[Flag] = &[
    set(&["name"], "name", Str, "default", "Name of this member, unique in the cluster."),
    set(&["data-dir"], "data-dir", Str, "${name}.etcd", "Data directory."),
    set(&["wal-dir"], "wal-dir", Str, "", "Dedicated WAL directory; by default the WAL is in the data directory."),
    set(&["snapshot-count"], "snapshot-count", Uint, "10000", "Number of applied entries that triggers a snapshot."),
    set(&["snapshot-catchup-entries", "experimental-snapshot-catchup-entries"], "snapshot-catchup-entries", Uint, "5000", "Number of entries retained after a snapshot for slow followers."),
    set(&["heartbeat-interval"], "heartbeat-interval", Amount, "100", "Heartbeat interval in milliseconds."),
    set(&["election-timeout"], "election-timeout", Amount, "1000", "Election timeout in milliseconds."),
    set(&["listen-peer-urls"], "listen-peer-urls", Url, "http://localhost:2380", "URLs to listen on for peers."),
    set(&["listen-client-urls"], "listen-client-urls", Url, "http://localhost:2379", "URLs to listen on for gRPC clients, and for HTTP clients unless --listen-client-http-urls is set."),
    set(&["listen-client-http-urls"], "listen-client-http-urls", Url, "", "URLs to listen on for HTTP clients only."),
    set(&["quota-backend-bytes"], "quota-backend-bytes", Amount, "0", "Storage size in bytes above which writes are rejected (0: 2 GiB, negative: no limit)."),
    set(&["max-txn-ops"], "max-txn-ops", Uint32, "128", "Maximum number of operations in a transaction."),
    set(&["max-request-bytes"], "max-request-bytes", Amount, "1572864", "Maximum size of a client request in bytes, up to 10 MiB."),
    set(&["memory-limit-bytes"], "memory-limit-bytes", Amount, "0", "Memory that this process may use; the Kubernetes API refuses work before it is reached (0: that of the cgroup or machine)."),
    set(&["max-delete-keys"], "max-delete-keys", Uint32, "250000", "Maximum number of keys that a request deletes or a lease holds; a delete pauses all writes (0: no limit)."),
    set(&["max-concurrent-streams", "experimental-max-concurrent-streams"], "max-concurrent-streams", Uint32, "4294967295", "Maximum number of concurrent streams per client connection."),
    set(&["enable-grpc-gateway"], "enable-grpc-gateway", Bool, "true", "Serve the HTTP/JSON gateway."),
    set(&["enable-ui"], "enable-ui", Bool, "true", "Serve the cluster dashboard at /ui, subject to the viewer's permissions."),
    set(&["grpc-keepalive-min-time"], "grpc-keepalive-min-time", Dur, "5s", "Minimum interval between client keepalive pings."),
    set(&["grpc-keepalive-interval"], "grpc-keepalive-interval", Dur, "2h", "Idle time before the server pings a client (0: disabled)."),
    set(&["grpc-keepalive-timeout"], "grpc-keepalive-timeout", Dur, "20s", "Time to wait for a ping response (0: no timeout)."),
    set(&["socket-reuse-port"], "socket-options.reuse-port", Bool, "false", "Set SO_REUSEPORT, allowing other processes of the same user to bind the ports."),
    set(&["socket-reuse-address"], "socket-options.reuse-address", Bool, "false", "No effect: listeners always set SO_REUSEADDR."),
    set(&["raft-read-timeout"], "raft-read-timeout", Dur, "5s", "TCP keepalive timeout for peer connections (0: no timeout)."),
    set(&["raft-write-timeout"], "raft-write-timeout", Dur, "5s", "Maximum time that data sent to a peer may remain unacknowledged by TCP (0: no timeout)."),
    set(&["max-learners", "experimental-max-learners"], "max-learners", Uint32, "1", "Maximum number of learners in the cluster."),
    set(&["center"], "center", Str, "", "Data center of this member, used for placement and shown by 'member list'."),
    set(&["site"], "site", Str, "", "Site (city) of this member's data center."),
    set(&["leader-preference"], "leader-preference", List, "", "Preferred centers for the leader, in descending priority."),
    set(&["center-members"], "center-members", List, "", "All members of a multi-center deployment, as NAME=SITE/CENTER@CLIENT_URL; enables fencing, promotion and failback."),
    set(&["default-durability"], "default-durability", Str, "quorum", "Default write durability: 'quorum', or 'site' to also wait for the other site."),
    set(&["when-site-lost"], "when-site-lost", Str, "fail", "Handling of site-durable writes while the other site is unavailable: 'fail', 'block' or 'fall-back' (the cluster goes on alone)."),
    set(&["tiebreaker-endpoints"], "tiebreaker.endpoints", Url, "", "Client URLs of a Tripod or etcd in neither site, which enables automatic failover between two sites."),
    set(&["tiebreaker-ca-file"], "tiebreaker.ca-file", Str, "", "CA bundle for verifying the tiebreaker; without any of its three files, those of the client port are used."),
    set(&["tiebreaker-cert-file"], "tiebreaker.cert-file", Str, "", "Client certificate for the tiebreaker."),
    set(&["tiebreaker-key-file"], "tiebreaker.key-file", Str, "", "Private key for --tiebreaker-cert-file."),
    set(&["tiebreaker-user"], "tiebreaker.user", Str, "", "User for a tiebreaker that has authentication enabled."),
    set(&["tiebreaker-password-file"], "tiebreaker.password-file", Str, "", "File with the password of --tiebreaker-user."),
    set(&["orchestrator-listen"], "orchestrator.listen", Str, "", "HOST:PORT to serve the Kubernetes API on; the orchestrator is disabled if unset."),
    set(&["pod-network"], "orchestrator.pod-network", Str, "10.244.0.0/16", "CIDR range for pod IPs."),
    set(&["service-network"], "orchestrator.service-network", Str, "10.96.0.0/16", "CIDR range for Service cluster IPs."),
    set(&["load-balancer-pools"], "orchestrator.load-balancer-pools", List, "", "Addresses for LoadBalancer Services, as [CENTER=]l2:RANGE or [CENTER=]l3:RANGE; none are assigned if unset."),
    set(&["sim-nodes"], "orchestrator.sim-nodes", Uint32, "0", "Number of simulated nodes, which run no containers."),
    set(&["pod-security-level"], "orchestrator.pod-security-level", Str, "baseline", "Pod Security level of unlabeled namespaces other than kube-system: 'privileged', 'baseline' or 'restricted'."),
    set(&["namespace-storage-bytes"], "orchestrator.namespace-storage-bytes", Amount, "0", "Storage limit of each namespace (0: 128 MiB plus 512 KiB per node; negative: no limit)."),
    set(&["kubernetes-certificate-lifetime"], "orchestrator.certificate-lifetime", Dur, "8760h0m0s", "Lifetime of the certificates that the Kubernetes CAs issue; they are renewed halfway."),
    set(&["default-storage-class"], "orchestrator.default-storage-class", Bool, "true", "Create the default StorageClass tripod-local, whose volumes are directories on one node."),
    set(&["encryption-key-file"], "orchestrator.encryption-key-file", Str, "", "Keys that encrypt Kubernetes Secrets and the cluster's private keys at rest (see 'tripod encryption'); a single member without scheduled backups generates encryption.keys in its data directory."),
    set(&["encryption"], "orchestrator.encryption", Bool, "true", "Require or generate --encryption-key-file; false stores Secrets in plaintext."),
    set(&["safe-mode"], "orchestrator.safe-mode", Bool, "false", "Serve the Kubernetes API without running the controllers and the scheduler on this member."),
    set(&["enable-metrics-api"], "orchestrator.enable-metrics-api", Bool, "true", "Serve the built-in metrics.k8s.io API, which kubectl top uses."),
    set(&["allow-anonymous-admin"], "orchestrator.allow-anonymous-admin", Bool, "false", "Let unauthenticated clients read Kubernetes objects other than Secrets, and manage members and users, although the Kubernetes API is enabled."),
    set(&["oidc-issuer-url"], "oidc.issuer-url", Str, "", "HTTPS URL of the OpenID Connect provider with which people sign in to the Kubernetes API."),
    set(&["oidc-client-id"], "oidc.client-id", Str, "", "Audience that ID tokens must have."),
    set(&["oidc-ca-file"], "oidc.ca-file", Str, "", "CAs of the OpenID Connect provider; by default, those of the system."),
    set(&["oidc-username-claim"], "oidc.username-claim", Str, "sub", "Claim of an ID token with the user name."),
    set(&["oidc-username-prefix"], "oidc.username-prefix", Str, "", "Prefix of such user names, or '-' for none; by default 'ISSUER#', unless the claim is 'email'."),
    set(&["oidc-groups-claim"], "oidc.groups-claim", Str, "", "Claim of an ID token with the groups."),
    set(&["oidc-groups-prefix"], "oidc.groups-prefix", Str, "", "Prefix of such groups. Groups that would start with system: are dropped."),
    set(&["oidc-required-claim"], "oidc.required-claims", List, "", "Claims that ID tokens must have, as NAME=VALUE."),
    set(&["oidc-signing-algs"], "oidc.signing-algs", List, "RS256", "Accepted signature algorithms of ID tokens."),
    set(&["authentication-config"], "authentication.config-file", Str, "", "AuthenticationConfiguration file of the Kubernetes API, with providers of ID tokens and rules for their claims; read at startup."),
    set(&["anonymous-auth"], "authentication.anonymous", Bool, "true", "Serve Kubernetes requests without credentials as system:anonymous."),
    set(&["token-auth-file"], "authentication.token-file", Str, "", "CSV file of static bearer tokens for the Kubernetes API; read at startup."),
    set(&["authentication-token-webhook-config-file"], "authentication.webhook-config-file", Str, "", "Kubeconfig of a server that reviews the bearer tokens of Kubernetes requests; read at startup."),
    set(&["authentication-token-webhook-version"], "authentication.webhook-version", Str, "v1beta1", "Version of the TokenReviews that it gets: v1beta1 or v1."),
    set(&["authentication-token-webhook-cache-ttl"], "authentication.webhook-cache-ttl", Dur, "2m0s", "How long its answers are used."),
    set(&["requestheader-client-ca-file"], "authentication.requestheader-client-ca-file", Str, "", "CAs of the proxies that may name the user of a Kubernetes request in headers."),
    set(&["requestheader-allowed-names"], "authentication.requestheader-allowed-names", List, "", "Common names that such a proxy may have; by default, any."),
    set(&["requestheader-username-headers"], "authentication.requestheader-username-headers", List, "", "Headers with the user name, such as X-Remote-User."),
    set(&["requestheader-uid-headers"], "authentication.requestheader-uid-headers", List, "", "Headers with the UID, such as X-Remote-Uid."),
    set(&["requestheader-group-headers"], "authentication.requestheader-group-headers", List, "", "Headers with the groups, such as X-Remote-Group."),
    set(&["requestheader-extra-headers-prefix"], "authentication.requestheader-extra-headers-prefix", List, "", "Prefixes of the headers with further facts, such as X-Remote-Extra-."),
    set(&["enable-v2"], "enable-v2", Bool, "true", "Serve the v2 keys API."),
    set(&["feature-gates"], "feature-gates", Str, "", "Comma-separated NAME=true|false feature gates."),
];

#[rustfmt::skip]
static CLUSTERING: &[Flag] = &[
    set(&["initial-advertise-peer-urls"], "initial-advertise-peer-urls", Url, "http://localhost:2380", "Peer URLs advertised to other members."),
    set(&["initial-cluster"], "initial-cluster", Str, "${name}=${initial-advertise-peer-urls}", "Initial members, as comma-separated NAME=URL pairs."),
    set(&["initial-learners"], "initial-learners", Str, "", "Initial non-voting members, as comma-separated NAME=URL pairs; they wait for the leader to add them."),
    set(&["discovery-srv"], "discovery-srv", Str, "", "Domain for DNS SRV discovery of the initial members; set TRIPOD_DNS_RESOLVER=IP:PORT to override the DNS server."),
    set(&["discovery-srv-name"], "discovery-srv-name", Str, "", "SRV service name suffix, as in _etcd-server-ssl-NAME._tcp."),
    set(&["initial-cluster-state"], "initial-cluster-state", Str, "new", "'new' to bootstrap a cluster, 'existing' to join one."),
    set(&["auto-join"], "auto-join", Bool, "false", "Without data, join the members of --initial-cluster under a new ID, and bootstrap only if all report that they have none; set it on every member."),
    set(&["allow-partial-bootstrap"], "allow-partial-bootstrap", Bool, "false", "Found a cluster although some initial members do not answer; only for a first start, since one of them may have the data."),
    set(&["initial-cluster-token"], "initial-cluster-token", Str, "etcd-cluster", "Token that distinguishes clusters bootstrapped with the same URLs; --auto-join admits only members with the same one."),
    set(&["advertise-client-urls"], "advertise-client-urls", Url, "http://localhost:2379", "Client URLs advertised to clients and other members."),
    set(&["strict-reconfig-check"], "strict-reconfig-check", Bool, "true", "Reject membership changes that would cause a loss of quorum."),
    set(&["cluster-version-max"], "cluster-version-max", Uint32, "", "Keep the cluster version from rising above this, so that an upgrade can still be rolled back; defaults to the highest that this build supports."),
    set(&["pre-vote"], "pre-vote", Bool, "true", "Run Raft's pre-vote phase before starting an election."),
    set(&["auto-compaction-mode"], "auto-compaction-mode", Str, "periodic", "Retention mode: 'periodic' (by age) or 'revision' (by revision count)."),
    set(&["auto-compaction-retention"], "auto-compaction-retention", Str, "", "History to retain: a duration ('1h'), hours ('5') or a revision count; 0 disables. Defaults to 5m with the Kubernetes API enabled, otherwise 0."),
];

#[rustfmt::skip]
static SECURITY: &[Flag] = &[
    set(&["cert-file"], "client-transport-security.cert-file", Str, "", "Server certificate for client connections."),
    set(&["key-file"], "client-transport-security.key-file", Str, "", "Private key for --cert-file."),
    set(&["client-cert-file"], "client-transport-security.client-cert-file", Str, "", "Client certificate for the member's connections to itself; defaults to --cert-file."),
    set(&["client-key-file"], "client-transport-security.client-key-file", Str, "", "Private key for --client-cert-file."),
    set(&["client-cert-auth"], "client-transport-security.client-cert-auth", Bool, "false", "Require client certificates."),
    set(&["client-cert-roles"], "client-cert-roles", Bool, "false", "Restrict clients to the role in their certificate's Organization: tripod:operators, tripod:applications, tripod:viewers or tripod:members."),
    set(&["client-cert-default-role"], "client-cert-default-role", Str, "", "Role of a certificate whose Organization names none: operator, application or viewer."),
    set(&["client-crl-file"], "client-transport-security.crl-file", Str, "", "Certificate revocation list for client certificates."),
    set(&["client-cert-allowed-hostname"], "client-transport-security.allowed-hostname", List, "", "Allowed host names in client certificates."),
    set(&["trusted-ca-file"], "client-transport-security.trusted-ca-file", Str, "", "CA bundle for verifying client certificates."),
    set(&["auto-tls"], "client-transport-security.auto-tls", Bool, "false", "Generate a self-signed certificate for client connections."),
    set(&["peer-cert-file"], "peer-transport-security.cert-file", Str, "", "Certificate for peer connections."),
    set(&["peer-key-file"], "peer-transport-security.key-file", Str, "", "Private key for --peer-cert-file."),
    set(&["peer-client-cert-file"], "peer-transport-security.client-cert-file", Str, "", "Certificate for outgoing peer connections; defaults to --peer-cert-file."),
    set(&["peer-client-key-file"], "peer-transport-security.client-key-file", Str, "", "Private key for --peer-client-cert-file."),
    set(&["peer-client-cert-auth"], "peer-transport-security.client-cert-auth", Bool, "false", "Require peer certificates."),
    set(&["peer-trusted-ca-file"], "peer-transport-security.trusted-ca-file", Str, "", "CA bundle for verifying peer certificates."),
    set(&["peer-crl-file"], "peer-transport-security.crl-file", Str, "", "Certificate revocation list for peer certificates."),
    set(&["peer-cert-allowed-cn"], "peer-transport-security.allowed-cn", List, "", "Allowed common names in peer certificates."),
    set(&["peer-cert-allowed-hostname"], "peer-transport-security.allowed-hostname", List, "", "Allowed host names in peer certificates."),
    set(&["peer-auto-tls"], "peer-transport-security.auto-tls", Bool, "false", "Generate a self-signed certificate for peer connections."),
    set(&["peer-skip-client-san-verification", "experimental-peer-skip-client-san-verification"], "peer-transport-security.skip-client-san-verification", Bool, "false", "Do not check a peer certificate's SANs against its remote address."),
    set(&["self-signed-cert-validity"], "self-signed-cert-validity", Uint32, "1", "Validity of self-signed certificates in years."),
    set(&["self-signed-cert-lifetime"], "self-signed-cert-lifetime", Dur, "0s", "Validity of self-signed certificates as a duration; 0 uses --self-signed-cert-validity. They are renewed after two thirds of it."),
    set(&["cipher-suites"], "cipher-suites", List, "", "Comma-separated TLS 1.2 cipher suites."),
    set(&["tls-min-version"], "tls-min-version", Str, "TLS1.2", "Minimum TLS version: TLS1.2 or TLS1.3."),
    set(&["tls-max-version"], "tls-max-version", Str, "", "Maximum TLS version: TLS1.2 or TLS1.3."),
    set(&["host-whitelist"], "host-whitelist", Str, "", "Allowed Host names of plaintext HTTP requests, or * for any. By default, a loopback port allows only local and advertised names."),
];

#[rustfmt::skip]
static AUTH: &[Flag] = &[
    set(&["auth-token"], "auth-token", Str, "simple", "Token type: 'simple' or 'jwt,pub-key=..,priv-key=..,sign-method=..,ttl=..'."),
    set(&["auth-token-ttl"], "auth-token-ttl", Amount, "300", "Seconds after which an unused simple token expires."),
    set(&["enable-auth"], "enable-auth", Bool, "false", "Enable authentication before serving; a missing user root is created without a password, for a certificate with that common name."),
    set(&["bcrypt-cost"], "bcrypt-cost", Uint32, "10", "bcrypt cost for password hashes (4 to 31)."),
    set(&["cors"], "cors", Str, "", "Comma-separated origins of the web pages that may use the client port, or * for any."),
];

#[rustfmt::skip]
static MONITORING: &[Flag] = &[
    set(&["metrics"], "metrics", Str, "basic", "Metrics level: 'basic', or 'extensive' to add per-method latency histograms."),
    set(&["enable-pprof"], "enable-pprof", Bool, "false", "Serve process diagnostics at /debug/pprof/."),
    set(&["listen-metrics-urls"], "listen-metrics-urls", Url, "", "Additional URLs that serve /metrics and /health."),
    set(&["warning-apply-duration", "experimental-warning-apply-duration"], "warning-apply-duration", Dur, "100ms", "Warn if applying an entry takes longer than this (at most once per second)."),
    set(&["warning-unary-request-duration", "experimental-warning-unary-request-duration"], "warning-unary-request-duration", Dur, "300ms", "Warn if a unary request takes longer than this (at most once per second)."),
];

#[rustfmt::skip]
static LOGGING: &[Flag] = &[
    set(&["log-level"], "log-level", Str, "info", "Log level: debug, info, warn, error, panic or fatal."),
    set(&["audit-log-path"], "audit-log.path", Str, "", "File for audit events of Kubernetes requests and administrative calls; '-' is stdout. Nothing is audited if unset."),
    set(&["audit-log-maxsize"], "audit-log.maxsize", Uint32, "100", "Size in MiB at which the audit log is rotated."),
    set(&["audit-log-maxbackup"], "audit-log.maxbackup", Uint32, "5", "Number of rotated audit logs to keep (0: all)."),
    set(&["audit-log-maxage"], "audit-log.maxage", Uint32, "0", "Days to keep rotated audit logs (0: no limit)."),
    set(&["log-format"], "log-format", Str, "json", "Log format: 'json' or 'console'."),
    set(&["log-outputs", "log-output"], "log-outputs", List, "default", "Log destinations: stderr, stdout or file paths; 'default' means stderr."),
];

#[rustfmt::skip]
static STORE: &[Flag] = &[
    set(&["watch-progress-notify-interval", "experimental-watch-progress-notify-interval"], "watch-progress-notify-interval", Dur, "10m", "Interval between watch progress notifications."),
    set(&["compaction-batch-limit", "experimental-compaction-batch-limit"], "compaction-batch-limit", Uint32, "1000", "Maximum number of keys processed per compaction batch."),
    set(&["compaction-sleep-interval", "experimental-compaction-sleep-interval"], "compaction-sleep-interval", Dur, "10ms", "Delay between compaction batches."),
    set(&["corrupt-check-time", "experimental-corrupt-check-time"], "corrupt-check-time", Dur, "1h", "Interval between corruption checks across members (0: disabled)."),
    set(&["compact-hash-check-time", "experimental-compact-hash-check-time"], "compact-hash-check-time", Dur, "1m", "Interval between compaction hash checks across members."),
    set(&["experimental-compact-hash-check-enabled"], "compact-hash-check", Bool, "false", "Enable the CompactHashCheck feature gate."),
    set(&["experimental-initial-corrupt-check"], "initial-corrupt-check", Bool, "false", "Enable the InitialCorruptCheck feature gate."),
    set(&["experimental-enable-lease-checkpoint"], "lease-checkpoint", Bool, "false", "Enable the LeaseCheckpoint feature gate."),
];

#[rustfmt::skip]
static BACKUP: &[Flag] = &[
    set(&["backup-target"], "backup.target", Str, "", "Directory or s3://BUCKET/PREFIX for scheduled backups; they are disabled if unset."),
    set(&["backup-name"], "backup.name", Str, "${initial-cluster-token}", "First part of each backup's file name."),
    set(&["backup-interval"], "backup.interval", Dur, "1h", "Time between backups."),
    set(&["backup-keep"], "backup.keep", Uint32, "24", "Number of backups to keep (0: no limit)."),
    set(&["backup-keep-for"], "backup.keep-for", Dur, "0s", "Age at which a backup is deleted (0: no limit)."),
    set(&["backup-max-age"], "backup.max-age", Dur, "0s", "Age of the newest backup that raises the BACKUP alarm (0: two intervals plus a minute)."),
    set(&["backup-bytes-per-second"], "backup.bytes-per-second", Amount, "16777216", "Limit on the rate at which a backup reads and writes (0: no limit)."),
    set(&["backup-reserve-bytes"], "backup.reserve-bytes", Amount, "1073741824", "Free space that a backup leaves on any disk that it writes to."),
    set(&["backup-s3-endpoint"], "backup.s3-endpoint", Str, "", "URL of the S3 service."),
    set(&["backup-s3-region"], "backup.s3-region", Str, "us-east-1", "Region for which S3 requests are signed."),
    set(&["backup-s3-credentials-file"], "backup.s3-credentials-file", Str, "", "File with the S3 keys, in the format of ~/.aws/credentials."),
    set(&["backup-s3-ca-file"], "backup.s3-ca-file", Str, "", "CA bundle for --backup-s3-endpoint; defaults to the system's."),
];

#[rustfmt::skip]
static RECOVERY: &[Flag] = &[
    set(&["force-new-cluster"], "force-new-cluster", Bool, "false", "Start a new single-member cluster from this member's data."),
];

const DISCOVERY: &str =
    "v2 discovery is unavailable (also removed in etcd 3.7); list all members in --initial-cluster";
const ELECTION_TICK_ADVANCE: &str = "a starting member always campaigns on its first tick";
const V3_DISCOVERY: &str = "v3 discovery is not implemented; list all members in --initial-cluster";
const PROXY: &str = "the v2 proxy was removed in etcd 3.6; point clients at the member URLs";
const PROXY_TIMING: &str = "the v2 proxy is not implemented";
const BBOLT: &str = "Tripod does not use bbolt and sizes its batches automatically";
const FILE_RETENTION: &str =
    "log segments and snapshots are removed as soon as no member needs them";
const TRACING: &str = "spans are not exported";
const ROTATION: &str = "log rotation is not built in; use logrotate with copytruncate";
const DEFRAG: &str = "the store reclaims space online";

#[rustfmt::skip]
static COMPAT: &[Flag] = &[
    ignored(&["unsafe-no-fsync"], Bool, "writes are always synced; for disposable data, put --data-dir on tmpfs"),
    unsupported(&["discovery"], Str, &[""], DISCOVERY),
    unsupported(&["discovery-endpoints"], List, &[""], V3_DISCOVERY),
    unsupported(&["discovery-token"], Str, &[""], V3_DISCOVERY),
    unsupported(&["proxy"], Str, &["off", "false", ""], PROXY),
    unsupported(&["experimental-enable-v2v3"], Str, &[""], "v2 keys are stored separately, not under a v3 prefix; use --enable-v2"),
    unsupported(&["logger"], Str, &["zap", ""], "only the zap logger is available; see --log-format"),
    ignored(&["discovery-fallback"], Str, DISCOVERY),
    ignored(&["discovery-proxy"], Str, DISCOVERY),
    ignored(&["initial-election-tick-advance"], Bool, ELECTION_TICK_ADVANCE),
    ignored(&["discovery-dial-timeout"], Dur, V3_DISCOVERY),
    ignored(&["discovery-request-timeout"], Dur, V3_DISCOVERY),
    ignored(&["discovery-keepalive-time"], Dur, V3_DISCOVERY),
    ignored(&["discovery-keepalive-timeout"], Dur, V3_DISCOVERY),
    ignored(&["discovery-insecure-transport"], Bool, V3_DISCOVERY),
    ignored(&["discovery-insecure-skip-tls-verify"], Bool, V3_DISCOVERY),
    ignored(&["discovery-cert"], Str, V3_DISCOVERY),
    ignored(&["discovery-key"], Str, V3_DISCOVERY),
    ignored(&["discovery-cacert"], Str, V3_DISCOVERY),
    ignored(&["discovery-user"], Str, V3_DISCOVERY),
    ignored(&["discovery-password"], Str, V3_DISCOVERY),
    ignored(&["proxy-failure-wait"], Uint, PROXY_TIMING),
    ignored(&["proxy-refresh-interval"], Uint, PROXY_TIMING),
    ignored(&["proxy-dial-timeout"], Uint, PROXY_TIMING),
    ignored(&["proxy-write-timeout"], Uint, PROXY_TIMING),
    ignored(&["proxy-read-timeout"], Uint, PROXY_TIMING),
    ignored(&["max-snapshots"], Uint, FILE_RETENTION),
    ignored(&["max-wals"], Uint, FILE_RETENTION),
    ignored(&["backend-bbolt-freelist-type", "experimental-backend-bbolt-freelist-type"], Str, BBOLT),
    ignored(&["backend-batch-interval"], Dur, BBOLT),
    ignored(&["backend-batch-limit"], Int, BBOLT),
    ignored(&["experimental-txn-mode-write-with-shared-buffer"], Bool, BBOLT),
    ignored(&["memory-mlock", "experimental-memory-mlock"], Bool, "memory is not locked; the working set is bounded instead"),
    ignored(&["bootstrap-defrag-threshold-megabytes", "experimental-bootstrap-defrag-threshold-megabytes"], Uint, DEFRAG),
    ignored(&["experimental-stop-grpc-service-on-defrag"], Bool, DEFRAG),
    ignored(&["experimental-enable-lease-checkpoint-persist"], Bool, "checkpoints are always persisted"),
    ignored(&["downgrade-check-time", "experimental-downgrade-check-time"], Dur, "downgrades do not require polling"),
    ignored(&["v2-deprecation"], Str, "the v2 store is never migrated or deleted; use --enable-v2 to control access"),
    ignored(&["enable-log-rotation"], Bool, ROTATION),
    ignored(&["log-rotation-config-json"], Str, ROTATION),
    ignored(&["disable-log-sampling"], Bool, "log lines are never sampled"),
    ignored(&["enable-distributed-tracing", "experimental-enable-distributed-tracing"], Bool, TRACING),
    ignored(&["distributed-tracing-address", "experimental-distributed-tracing-address", "distributed-tracing-service-name", "experimental-distributed-tracing-service-name", "distributed-tracing-instance-id", "experimental-distributed-tracing-instance-id", "distributed-tracing-sampling-rate", "experimental-distributed-tracing-sampling-rate"], Str, TRACING),
];
