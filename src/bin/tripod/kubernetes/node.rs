//! `tripod node`: runs the node agent on this machine.

use std::{
    io, net::Ipv4Addr, num::NonZeroU32, path::PathBuf, process::ExitCode, sync::Arc, time::Duration,
};

use anyhow::{Context as _, bail};
use futures::future::BoxFuture;
use tokio::net::TcpStream;
use tripod::config::{LogFormat, LogLevel, LogOutputs, duration};
use tripod_agent::{
    CertificateInfo, CertificateRequest, ClientConfig, Cni, EvictionThresholds, IngressPorts,
    Options, Stream, TlsProvider,
};
use tripod_control_plane::ca;
use tripod_net::tls::{Connector, Settings, Trust};

use crate::{EXIT_FAILURE, logging, output::note, signals::StopSignals};

/// Number of worker threads. Two, because one may block on disk I/O.
const WORKER_THREADS: usize = 2;
const BLOCKING_THREADS_MAX: usize = 32;
/// Name prefix reserved for simulated nodes.
const SIMULATED_PREFIX: &str = "simulated-";

/// Arguments of `node`.
#[derive(Clone, Debug, clap::Args)]
pub(crate) struct NodeArgs {
    /// Kubeconfig from 'tripod kubeconfig' [default: that of the development cluster in the current
    /// directory]
    #[arg(long, value_name = "FILE", conflicts_with = "server")]
    kubeconfig: Option<PathBuf>,
    /// Kubernetes API addresses of the members, as an alternative to --kubeconfig
    #[arg(long, value_name = "HOST:PORT", value_delimiter = ',', requires_all = ["token", "ca"])]
    server: Vec<String>,
    /// Bearer token with permission to register nodes (used with --server)
    #[arg(long, value_name = "TOKEN", env = "TRIPOD_NODE_TOKEN", hide_env_values = true)]
    token: Option<String>,
    /// Cluster CA certificate (used with --server)
    #[arg(long, value_name = "FILE")]
    ca: Option<PathBuf>,
    /// Node name [default: the host name]
    #[arg(long)]
    name: Option<String>,
    /// Address advertised to other nodes [default: the source address used to reach the cluster]
    #[arg(long, value_name = "IPv4")]
    node_ip: Option<Ipv4Addr>,
    /// Node label, e.g. topology.kubernetes.io/zone=production; may be repeated
    #[arg(long = "label", value_name = "KEY=VALUE", value_parser = label)]
    labels: Vec<(String, String)>,
    /// Do not serve Ingresses on this node
    #[arg(long)]
    disable_ingress: bool,
    /// Port for Ingress traffic over plain HTTP; open only while an Ingress exists
    #[arg(long, value_name = "PORT", default_value_t = 80, value_parser = clap::value_parser!(u16).range(1..))]
    ingress_http_port: u16,
    /// Port for Ingress traffic over HTTPS; open only while an Ingress exists
    #[arg(long, value_name = "PORT", default_value_t = 443, value_parser = clap::value_parser!(u16).range(1..))]
    ingress_https_port: u16,
    /// HTTPS port for the kubelet's and cAdvisor's metrics, which need a bearer token; 0 for none
    #[arg(long, value_name = "PORT", default_value_t = 10250)]
    metrics_port: u16,
    /// Unsafe sysctls that pods may set, e.g. kernel.msgmax or 'net.core.*'
    #[arg(long, value_name = "PATTERN", value_delimiter = ',')]
    allowed_unsafe_sysctls: Vec<String>,
    /// Apply the RuntimeDefault seccomp profile to containers that specify none
    #[arg(long, value_name = "BOOL", default_value_t = true, default_missing_value = "true", num_args = 0..=1, require_equals = true, action = clap::ArgAction::Set)]
    seccomp_default: bool,
    /// Limit on the processes and threads of each pod; 0 for none
    #[arg(long, value_name = "COUNT", default_value_t = 4096)]
    pod_max_pids: u32,
    /// CNI configuration list to use instead of the default plugin chain, with placeholders for the
    /// node's pod CIDR, MTU and address
    #[arg(long, value_name = "FILE")]
    cni_config: Option<PathBuf>,
    /// Leave the pod network to another program, which writes to /etc/cni/net.d; requires
    /// --disable-network-policy
    #[arg(long, conflicts_with = "cni_config")]
    disable_cni: bool,
    /// Directory of the CNI plugins [default: that of the distribution's package, or /opt/cni/bin
    /// with --disable-cni]
    #[arg(long, value_name = "DIR")]
    cni_bin_dir: Option<PathBuf>,
    /// Leave NetworkPolicies to another program
    #[arg(long)]
    disable_network_policy: bool,
    /// Leave Services to another program, such as kube-proxy
    #[arg(long)]
    disable_service_proxy: bool,
    /// Name server for pods, instead of the built-in cluster DNS
    #[arg(long, value_name = "IPv4")]
    cluster_dns: Option<Ipv4Addr>,
    /// Directory for the agent's state
    #[arg(long, value_name = "DIR", default_value = "/var/lib/tripod-node")]
    data_dir: PathBuf,
    /// containerd socket; containerd is started if it is not running
    #[arg(long, value_name = "SOCKET", default_value = "/run/containerd/containerd.sock")]
    containerd: PathBuf,
    /// containerd registry configuration directory, with mirrors and certificates in
    /// HOST/hosts.toml
    #[arg(long, value_name = "DIR", default_value = "/etc/containerd/certs.d")]
    registries: PathBuf,
    /// OCI or 'docker save' archive to import at startup, for use without a registry; its images
    /// are never garbage-collected; may be repeated
    #[arg(long = "image-archive", value_name = "FILE")]
    image_archives: Vec<PathBuf>,
    /// Disk usage (%) above which unused images are garbage-collected
    #[arg(long, value_name = "PERCENT", default_value_t = 85, value_parser = clap::value_parser!(u64).range(0..=100))]
    image_gc_high_threshold: u64,
    /// Minimum time an unused image is kept before it is garbage-collected
    #[arg(long, value_name = "DURATION", default_value = "2m", value_parser = duration::parse)]
    minimum_image_ttl_duration: Duration,
    /// Free resources below which pods are evicted, e.g. 'memory.available<500Mi,nodefs.available<10%';
    /// empty for none [default: 100Mi of memory, 5% of inodes, 10% of the disk but at most 1Gi]
    #[arg(long, value_name = "THRESHOLDS")]
    eviction_hard: Option<EvictionThresholds>,
    /// Time for which a pressure condition stays true after the shortage has ended
    #[arg(long, value_name = "DURATION", default_value = "5m", value_parser = duration::parse)]
    eviction_pressure_transition_period: Duration,
}

fn label(text: &str) -> Result<(String, String), String> {
    let (key, value) = text.split_once('=').ok_or("expected KEY=VALUE")?;
    Ok((key.to_owned(), value.to_owned()))
}

/// Runs the agent until a stop signal arrives. Containers keep running after it exits.
pub(crate) fn run(args: NodeArgs) -> ExitCode {
    match start(args) {
        Ok(()) => ExitCode::SUCCESS,
        Err(error) => {
            note!("{error:#}");
            ExitCode::from(EXIT_FAILURE)
        }
    }
}

/// Runs the process that the agent starts to stand in for its DNS server.
pub(crate) fn run_dns_standby() -> ExitCode {
    match tripod_agent::run_dns_standby(Arc::new(AgentTls)) {
        Ok(()) => ExitCode::SUCCESS,
        Err(error) => {
            note!("failed to run the DNS standby, which only 'tripod node' starts: {error}");
            ExitCode::from(EXIT_FAILURE)
        }
    }
}

fn start(args: NodeArgs) -> anyhow::Result<()> {
    if !rustix::process::geteuid().is_root() {
        bail!("managing containers and their network requires root; run 'sudo tripod node'");
    }
    logging::init(LogLevel::Info, LogFormat::Console, &LogOutputs::default())
        .context("cannot open the log")?;
    let options = options(args)?;
    let runtime = tokio::runtime::Builder::new_multi_thread()
        .worker_threads(WORKER_THREADS)
        .max_blocking_threads(BLOCKING_THREADS_MAX)
        // When pods have used up the PIDs, tokio queues work for an existing blocking thread, but
        // panics if there is none. So one is started now, and none ever exits.
        .thread_keep_alive(Duration::MAX)
        .enable_all()
        .build()?;
    runtime.block_on(async {
        tokio::task::spawn_blocking(|| ()).await?;
        let mut signals = StopSignals::new()?;
        tokio::select! {
            result = tripod_agent::run(options, Arc::new(AgentTls)) => result.map_err(Into::into),
            signal = signals.wait() => {
                tracing::info!(signal, "stopping agent; pods keep running");
                Ok(())
            }
        }
    })
}

fn options(args: NodeArgs) -> anyhow::Result<Options> {
    let name = args.name.unwrap_or_else(|| {
        rustix::system::uname().nodename().to_string_lossy().to_lowercase().replace('_', "-")
    });
    if name.starts_with(SIMULATED_PREFIX) {
        bail!("--name {name}: the prefix {SIMULATED_PREFIX} is reserved for simulated nodes");
    }
    let client_config = if args.server.is_empty() {
        let dev_kubeconfig = || std::path::Path::new("tripod-data").join("kubeconfig");
        let file = args.kubeconfig.unwrap_or_else(dev_kubeconfig);
        if !file.exists() {
            bail!(
                "{} not found; run this in the development cluster's directory, or pass \
                 --kubeconfig FILE (generate it with 'tripod kubeconfig' on a member)",
                file.display()
            );
        }
        ClientConfig::from_kubeconfig(&file, &args.data_dir)?
    } else {
        let to_host_port =
            |server: String| server.trim_start_matches("https://").trim_end_matches('/').to_owned();
        ClientConfig {
            servers: args.server.into_iter().map(to_host_port).collect(),
            ca_file: args.ca.unwrap_or_default(),
            certificate: None,
            token: args.token,
        }
    };
    let ingress = IngressPorts { http: args.ingress_http_port, https: args.ingress_https_port };
    if ingress.http == ingress.https {
        bail!("--ingress-http-port and --ingress-https-port must differ");
    }
    let cni = match args.cni_config {
        Some(file) => Cni::File(file),
        None if args.disable_cni => Cni::ThirdParty,
        None => Cni::BuiltIn,
    };
    Ok(Options {
        name,
        dir: args.data_dir,
        socket: args.containerd,
        registries: args.registries,
        image_archives: args.image_archives,
        address: args.node_ip,
        ingress: (!args.disable_ingress).then_some(ingress),
        metrics_port: args.metrics_port,
        allowed_unsafe_sysctls: args.allowed_unsafe_sysctls,
        seccomp_default: args.seccomp_default,
        pod_pids_max: NonZeroU32::new(args.pod_max_pids),
        labels: args.labels,
        cni,
        cni_bin_dir: args.cni_bin_dir.map(std::path::absolute).transpose()?,
        enforces_network_policy: !args.disable_network_policy,
        proxies_services: !args.disable_service_proxy,
        cluster_dns: args.cluster_dns,
        image_gc_threshold_percent: args.image_gc_high_threshold,
        image_gc_min_age: args.minimum_image_ttl_duration,
        eviction_thresholds: args.eviction_hard.unwrap_or_default(),
        pressure_transition_period: args.eviction_pressure_transition_period,
        client_config,
    })
}

/// Provides the agent's key generation and TLS dialing, using the store's TLS stack.
#[derive(Debug)]
pub(crate) struct AgentTls;

impl TlsProvider for AgentTls {
    fn dial(
        &self,
        server: &str,
        client_config: &ClientConfig,
        http2: bool,
    ) -> BoxFuture<'static, io::Result<Box<dyn Stream>>> {
        let (cert, key) = client_config.certificate.clone().unwrap_or_default();
        let settings = Settings {
            client_cert_file: cert,
            client_key_file: key,
            protocols: if http2 { &[b"h2"] } else { &[b"http/1.1"] },
            ..Settings::default()
        };
        Box::pin(dial(server.to_owned(), settings, Trust::File(client_config.ca_file.clone())))
    }

    fn generate_csr(&self, user: &str, group: &str) -> io::Result<CertificateRequest> {
        let generated = ca::generate_csr(user, &[group.to_owned()]).map_err(io::Error::other)?;
        Ok(CertificateRequest { csr: generated.certificate, key: generated.key })
    }

    fn inspect(&self, pem: &[u8]) -> Option<CertificateInfo> {
        let mut blocks = x509_parser::pem::Pem::iter_from_buffer(pem).map_while(Result::ok);
        let block = blocks.find(|block| block.label == "CERTIFICATE")?;
        let certificate = block.parse_x509().ok()?;
        Some(CertificateInfo {
            subject: certificate.subject().to_string(),
            issuer: certificate.issuer().to_string(),
            not_before: certificate.validity().not_before.timestamp(),
            not_after: certificate.validity().not_after.timestamp(),
        })
    }
}

async fn dial(server: String, settings: Settings, trust: Trust) -> io::Result<Box<dyn Stream>> {
    let connector = Connector::new(settings, trust).map_err(io::Error::other)?;
    let socket = TcpStream::connect(&server).await?;
    socket.set_nodelay(true)?;
    let host = server.rsplit_once(':').map_or(server.as_str(), |(host, _)| host);
    Ok(Box::new(connector.connect(socket, host).await?))
}
