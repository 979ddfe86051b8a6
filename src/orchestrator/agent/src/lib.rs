//! The node agent: runs the pods bound to this node on containerd.
//!
//! ```text
//! API server (any member) <--HTTPS-- client --> pods, services, nodes
//!                                     |            |
//!                        status, leases       pod workers --> cri (containerd) --> containers
//!                                                  network --> routes, nftables, DNS
//! API server --reverse tunnel--> streams --> logs, exec, attach, port-forward
//! ```
//!
//! | module | responsibility |
//! |---|---|
//! | `client`, `identity` | `kube` client with member failover; node certificate |
//! | `credentials` | certificate renewal; rotation of the cluster CA and the token key |
//! | `informer` | typed caches of API objects, one shared watch for each kind |
//! | `containerd`, `cri`, `images` | runtime startup; CRI client; image pulls and GC |
//! | `cgroups`, `metrics` | the PID limit of pods; the kubelet's and cAdvisor's metrics |
//! | `node` | node registration, status and heartbeat |
//! | `stats`, `eviction` | resource usage; node pressure and storage limits |
//! | `pods`, `pod` | one worker for each pod; the decisions are in `pod::plan` |
//! | `shares` | the division of memory among namespaces |
//! | `local_volumes` | the directories of provisioned persistent volumes |
//! | `cni` | the chain of CNI plugins that connects pods |
//! | `network` | addresses, routes, Services, NetworkPolicies, DNS |
//! | `ingress` | the HTTP reverse proxy that serves Ingresses |
//! | `streams`, `logs`, `log_files` | exec, attach and port-forward; container logs |
//!
//! The agent never reads the store and needs no open TCP port for control traffic, which all goes
//! through the API server. Pod traffic between subnets uses VXLAN.

mod cgroups;
mod client;
mod cni;
mod containerd;
mod credentials;
mod cri;
mod eviction;
mod identity;
mod images;
mod informer;
mod ingress;
mod local_volumes;
mod log_files;
mod logs;
mod metrics;
mod network;
mod node;
mod pod;
mod pods;
mod shares;
mod stats;
mod streams;
mod unverified_tls;

use std::{
    collections::BTreeSet,
    fmt::Debug,
    fs::Permissions,
    io,
    net::Ipv4Addr,
    num::NonZeroU32,
    os::unix::fs::PermissionsExt as _,
    path::{Path, PathBuf},
    sync::Arc,
    time::Duration,
};

use futures::future::{BoxFuture, LocalBoxFuture};
use tokio::io::{AsyncRead, AsyncWrite};

pub use client::{ApiError, Client};
pub use cni::Cni;
pub use eviction::EvictionThresholds;
pub use identity::ClientConfig;
pub use ingress::IngressPorts;
pub use network::{DNS_STANDBY_COMMAND, run_dns_standby};

/// A byte stream, with or without TLS.
pub trait Stream: AsyncRead + AsyncWrite + Unpin + Send {}

impl<IO: AsyncRead + AsyncWrite + Unpin + Send> Stream for IO {}

/// A PEM-encoded certificate signing request and its private key.
#[derive(Clone)]
pub struct CertificateRequest {
    /// The certificate signing request.
    pub csr: String,
    /// The private key. Must not be logged.
    pub key: String,
}

/// The names and validity period of a certificate.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct CertificateInfo {
    /// The subject's distinguished name.
    pub subject: String,
    /// The issuer's distinguished name, in the format of `subject`.
    pub issuer: String,
    /// Start of the validity period, in Unix seconds.
    pub not_before: i64,
    /// End of the validity period, in Unix seconds.
    pub not_after: i64,
}

/// TLS connections and key generation, supplied by the host binary.
pub trait TlsProvider: Debug + Send + Sync {
    /// Connects to `HOST:PORT` with the given credentials, negotiating HTTP/2 or HTTP/1.1.
    fn dial(
        &self,
        server: &str,
        client_config: &ClientConfig,
        http2: bool,
    ) -> BoxFuture<'static, io::Result<Box<dyn Stream>>>;

    /// Generates a key and a CSR for `user` in `group`.
    ///
    /// # Errors
    /// Fails if the key or the CSR cannot be generated.
    fn generate_csr(&self, user: &str, group: &str) -> io::Result<CertificateRequest>;

    /// Describes the first certificate in `pem`, or returns `None` if there is no valid one.
    fn inspect(&self, pem: &[u8]) -> Option<CertificateInfo>;
}

/// Agent configuration.
#[derive(Clone, Debug)]
pub struct Options {
    /// Name of the node.
    pub name: String,
    /// The agent's data directory.
    pub dir: PathBuf,
    /// The containerd socket. The agent starts containerd if it is not running.
    pub socket: PathBuf,
    /// Directory with containerd's registry host configuration.
    pub registries: PathBuf,
    /// OCI or `docker save` archives to import before the node registers. Their images are never
    /// garbage-collected.
    pub image_archives: Vec<PathBuf>,
    /// The node address advertised to other nodes. Detected if `None`.
    pub address: Option<Ipv4Addr>,
    /// The ports of the built-in Ingress controller, or `None` to turn it off.
    pub ingress: Option<IngressPorts>,
    /// The port of the kubelet's metrics on the node's address, or 0 for none.
    pub metrics_port: u16,
    /// Unsafe sysctls that pods may set: names, or prefixes followed by `*`.
    pub allowed_unsafe_sysctls: Vec<String>,
    /// Whether containers without a seccomp profile get `RuntimeDefault` instead of none.
    pub seccomp_default: bool,
    /// Limit on the processes and threads of each pod.
    pub pod_pids_max: Option<NonZeroU32>,
    /// Labels to set on the node.
    pub labels: Vec<(String, String)>,
    /// Disk usage (0 to 100 percent) above which unused images are garbage-collected.
    pub image_gc_threshold_percent: u64,
    /// Minimum time an image must be unused before it is garbage-collected.
    pub image_gc_min_age: Duration,
    /// Levels of free resources below which pods are evicted.
    pub eviction_thresholds: EvictionThresholds,
    /// How long a pressure condition stays true after its shortage has ended.
    pub pressure_transition_period: Duration,
    /// Who configures the network of pods.
    pub cni: Cni,
    /// The directory of the CNI plugins. Detected if `None`.
    pub cni_bin_dir: Option<PathBuf>,
    /// Whether to enforce NetworkPolicies.
    pub enforces_network_policy: bool,
    /// Whether to forward traffic for Services, as kube-proxy does.
    pub proxies_services: bool,
    /// The name server of pods. If `None`, the agent serves cluster DNS itself.
    pub cluster_dns: Option<Ipv4Addr>,
    /// Bootstrap API server addresses and credentials.
    pub client_config: ClientConfig,
}

/// A fatal agent error.
#[derive(Debug, thiserror::Error)]
pub enum Error {
    /// A file system operation failed.
    #[error("cannot {action}")]
    Io {
        /// The operation that failed.
        action: String,
        /// The underlying I/O error.
        #[source]
        source: io::Error,
    },
    /// A required API request failed.
    #[error(transparent)]
    Api(#[from] ApiError),
    /// The host or cluster does not meet a requirement. The message suggests a fix.
    #[error("{0}")]
    Preflight(String),
}

pub(crate) fn io_error(action: impl Into<String>) -> impl FnOnce(io::Error) -> Error {
    let action = action.into();
    move |source| Error::Io { action, source }
}

/// Writes a file atomically, unless it has these contents: the agent must start on a full disk.
pub(crate) fn write_file(path: &Path, bytes: &[u8], mode: u32) -> io::Result<()> {
    use std::{io::Write as _, os::unix::fs::OpenOptionsExt as _};
    if std::fs::read(path).is_ok_and(|current| current == bytes) {
        return Ok(());
    }
    let temp_path = path.with_extension("tripod-new");
    let _ = std::fs::remove_file(&temp_path);
    let mut file =
        std::fs::OpenOptions::new().write(true).create_new(true).mode(mode).open(&temp_path)?;
    file.write_all(bytes)?;
    std::fs::rename(temp_path, path)
}

/// State shared by all components of the agent.
#[derive(Clone, Debug)]
pub(crate) struct AgentContext {
    pub(crate) options: Arc<Options>,
    pub(crate) client: Client,
    pub(crate) informers: informer::Informers,
    pub(crate) runtime: cri::CriClient,
    /// The digests in the image archives. Their images are kept, because no registry may have them.
    pub(crate) archived: Arc<BTreeSet<String>>,
    pub(crate) usage: stats::UsageReporter,
    pub(crate) evictions: eviction::Evictions,
    pub(crate) credentials: credentials::Credentials,
    /// The node address advertised to other nodes.
    pub(crate) address: Ipv4Addr,
    /// The open metrics port, or 0.
    pub(crate) metrics_port: u16,
}

impl AgentContext {
    /// Records an Event for `object` in the background.
    pub(crate) fn record_event<K: kube::Resource<DynamicType = ()>>(
        &self,
        object: &K,
        is_warning: bool,
        reason: &str,
        message: &str,
    ) {
        self.client.record(object.object_ref(&()), is_warning, reason, message, &self.options.name);
    }
}

/// Maximum length of the reason why a container waits. An Event's message may be four times as long.
const MESSAGE_CHARS_MAX: usize = 4 << 10;
/// Delay before retrying a failed operation.
const RETRY_INTERVAL: Duration = Duration::from_secs(1);

/// Runs the agent until the future is dropped. Containers keep running afterwards.
///
/// # Errors
/// Returns errors that retrying cannot resolve.
pub fn run(
    options: Options,
    tls: Arc<dyn TlsProvider>,
) -> LocalBoxFuture<'static, Result<(), Error>> {
    // The crate that awaits an `async fn` compiles it, with all that it awaits in turn.
    Box::pin(authenticate_and_run(options, tls))
}

async fn authenticate_and_run(options: Options, tls: Arc<dyn TlsProvider>) -> Result<(), Error> {
    // Secret files are world-readable so that any container user can read them. The parent
    // directory protects them on the host.
    let pods = options.dir.join("pods");
    std::fs::create_dir_all(&pods)
        .and_then(|()| std::fs::set_permissions(&pods, Permissions::from_mode(0o700)))
        .map_err(io_error(format!("create {}", pods.display())))?;
    let ingress = ingress::Controller::resume(&options);
    let client = Client::new(Arc::clone(&tls), credentials::initial_config(&options));
    client.add_servers(&identity::load_members(&options));
    let certified = identity::ensure_certificate(&client, &options, &*tls).await;
    identity::remove_bootstrap_credentials(&options).and(certified)?;
    let credentials = credentials::Credentials::default();
    tokio::select! {
        result = Box::pin(run_node(options.clone(), client.clone(), credentials.clone(), ingress)) => result,
        () = credentials::follow(&client, &options, &*tls, &credentials) => Ok(()),
    }
}

/// Registers the node and runs its pods, with a `client` that has the node's certificate.
async fn run_node(
    options: Options,
    client: Client,
    credentials: credentials::Credentials,
    ingress: ingress::Controller,
) -> Result<(), Error> {
    let address = match options.address {
        Some(address) => address,
        None => node::detect_address(&client).ok_or_else(|| {
            Error::Preflight(
                "no routable IPv4 address found on this host: set --node-ip".to_owned(),
            )
        })?,
    };
    let (runtime, supervisor) = containerd::connect_or_start(&options).await?;
    let mut archived = BTreeSet::new();
    for archive in &options.image_archives {
        containerd::import_images(&options.socket, archive).await?;
        archived.extend(images::digests_in(archive).await?);
    }
    let informers = informer::Informers::new(client.clone(), &options.name);
    let listener = metrics::server::bind(address, options.metrics_port).await;
    let agent = AgentContext {
        metrics_port: if listener.is_some() { options.metrics_port } else { 0 },
        options: Arc::new(options),
        client,
        informers,
        runtime,
        archived: Arc::new(archived),
        usage: stats::UsageReporter::default(),
        evictions: eviction::Evictions::default(),
        credentials,
        address,
    };
    let node = Box::pin(node::register(&agent, "")).await?;
    let network = Box::pin(network::Network::start(&agent, &node)).await?;
    tracing::info!(name = agent.options.name, %address, pod_cidr = network.pod_cidr(), "node registered");
    // Containers must be restarted while the control plane is down, so workers cannot wait for it.
    let client = agent.client.failing_fast();
    let pods = pods::Pods::new(AgentContext { client, ..agent.clone() }, network.clone());
    tokio::select! {
        error = Box::pin(node::heartbeat(&agent, network.pod_cidr())) => Err(error),
        () = pods.run() => Ok(()),
        () = supervisor.run(&agent.options, &agent.runtime) => Ok(()),
        () = network.run() => Ok(()),
        () = Box::pin(ingress.run(&agent)) => Ok(()),
        () = Box::pin(metrics::server::run(&agent, listener)) => Ok(()),
        () = streams::serve(&agent) => Ok(()),
        () = Box::pin(local_volumes::run(&agent)) => Ok(()),
        () = agent.usage.run(&agent.runtime) => Ok(()),
        () = Box::pin(eviction::run(&agent)) => Ok(()),
        () = images::garbage_collect(&agent) => Ok(()),
    }
}

#[expect(deprecated, reason = "the provider with post-quantum algorithms needs CMake")]
fn crypto_provider() -> rustls::crypto::CryptoProvider {
    rustls::crypto::ring::default_provider()
}
