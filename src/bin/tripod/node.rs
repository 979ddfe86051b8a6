//! `tripod node`: this machine becomes a node and runs the cluster's pods.

use std::{io, net::Ipv4Addr, path::PathBuf, process::ExitCode, sync::Arc, time::Duration};

use anyhow::{Context as _, bail};
use futures::future::BoxFuture;
use tokio::net::TcpStream;
use tripod::{
    config::{LogFormat, LogLevel, LogOutputs, duration},
    net::tls::{Connector, Settings, Trust},
};
use tripod_agent::{CertificateRequest, ClientConfig, Options, Stream, TlsProvider};
use tripod_control_plane::ca;

use super::{EXIT_FAILURE, logging, signals::StopSignals};

/// Threads of the agent: one may wait for a disk.
const THREADS: usize = 2;
/// How simulated nodes are called.
const SIMULATED_PREFIX: &str = "simulated-";

/// Arguments of `node`.
#[derive(Clone, Debug, clap::Args)]
pub(crate) struct NodeArgs {
    /// The cluster, as 'tripod kubeconfig' prints it; without this and --server, the development cluster of this folder
    #[arg(long, value_name = "FILE", conflicts_with = "server")]
    kubeconfig: Option<PathBuf>,
    /// Members of the cluster, as HOST:PORT of Kubernetes' API, instead of a kubeconfig
    #[arg(long, value_name = "HOST:PORT", value_delimiter = ',', requires_all = ["token", "ca"])]
    server: Vec<String>,
    /// With --server: a token of somebody who may add nodes
    #[arg(long, value_name = "TOKEN", env = "TRIPOD_NODE_TOKEN", hide_env_values = true)]
    token: Option<String>,
    /// With --server: the certificate of the cluster's authority
    #[arg(long, value_name = "FILE")]
    ca: Option<PathBuf>,
    /// Name of the node; else this machine's
    #[arg(long)]
    name: Option<String>,
    /// This machine's address for other nodes; else the one that its packets to the cluster come from
    #[arg(long, value_name = "IPv4")]
    node_ip: Option<Ipv4Addr>,
    /// A label of the node, such as topology.kubernetes.io/zone=production; again for each
    #[arg(long = "label", value_name = "KEY=VALUE", value_parser = label)]
    labels: Vec<(String, String)>,
    /// Everything that the agent keeps
    #[arg(long, value_name = "DIR", default_value = "/var/lib/tripod-node")]
    data_dir: PathBuf,
    /// containerd's socket; one is started where none answers
    #[arg(long, value_name = "SOCKET", default_value = "/run/containerd/containerd.sock")]
    containerd: PathBuf,
    /// Mirrors and certificates of registries, as containerd has them (a folder with HOST/hosts.toml)
    #[arg(long, value_name = "DIR", default_value = "/etc/containerd/certs.d")]
    registries: PathBuf,
    /// Percent of the disk in use from which images go that no container uses
    #[arg(long, value_name = "PERCENT", default_value_t = 85, value_parser = clap::value_parser!(u64).range(0..=100))]
    image_gc_high_threshold: u64,
    /// How long such an image stays at least
    #[arg(long, value_name = "DURATION", default_value = "2m", value_parser = duration::parse)]
    minimum_image_ttl_duration: Duration,
}

fn label(text: &str) -> Result<(String, String), String> {
    let (key, value) = text.split_once('=').ok_or("a label is KEY=VALUE")?;
    Ok((key.to_owned(), value.to_owned()))
}

/// Runs the agent until Ctrl-C; containers go on without it.
pub(crate) fn run(args: NodeArgs) -> ExitCode {
    match start(args) {
        Ok(()) => ExitCode::SUCCESS,
        Err(error) => {
            eprintln!("{error:#}");
            ExitCode::from(EXIT_FAILURE)
        }
    }
}

fn start(args: NodeArgs) -> anyhow::Result<()> {
    if !rustix::process::geteuid().is_root() {
        bail!("containers and their network need root: sudo tripod node");
    }
    logging::init(LogLevel::Info, LogFormat::Console, &LogOutputs::default())
        .context("cannot open the log")?;
    let options = options(args)?;
    let runtime =
        tokio::runtime::Builder::new_multi_thread().worker_threads(THREADS).enable_all().build()?;
    runtime.block_on(async {
        let mut signals = StopSignals::new()?;
        tokio::select! {
            result = tripod_agent::run(options, Arc::new(TlsSecurity)) => result.map_err(Into::into),
            signal = signals.wait() => {
                tracing::info!(signal, "the agent ends; its pods go on");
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
        bail!(
            "--name {name}: names that begin with {SIMULATED_PREFIX} are those of simulated nodes"
        );
    }
    let access = if args.server.is_empty() {
        let dev_kubeconfig = || std::path::Path::new("tripod-data").join("kubeconfig");
        let file = args.kubeconfig.unwrap_or_else(dev_kubeconfig);
        if !file.exists() {
            bail!(
                "{} is not there: start this where 'tripod' runs, or give --kubeconfig FILE ('tripod kubeconfig' at a \
                 member prints it)",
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
    Ok(Options {
        name,
        dir: args.data_dir,
        socket: args.containerd,
        registries: args.registries,
        address: args.node_ip,
        labels: args.labels,
        image_gc_threshold_percent: args.image_gc_high_threshold,
        image_gc_min_age: args.minimum_image_ttl_duration,
        client_config: access,
    })
}

/// Keys and encrypted connections, as the store has them.
#[derive(Debug)]
struct TlsSecurity;

impl TlsProvider for TlsSecurity {
    fn dial(
        &self,
        server: &str,
        access: &ClientConfig,
        http2: bool,
    ) -> BoxFuture<'static, io::Result<Box<dyn Stream>>> {
        let (cert, key) = access.certificate.clone().unwrap_or_default();
        let settings = Settings {
            client_cert_file: cert,
            client_key_file: key,
            protocols: if http2 { &[b"h2"] } else { &[b"http/1.1"] },
            ..Settings::default()
        };
        Box::pin(dial(server.to_owned(), settings, Trust::File(access.ca_file.clone())))
    }

    fn dial_insecure(&self, server: &str) -> BoxFuture<'static, io::Result<Box<dyn Stream>>> {
        let settings = Settings { protocols: &[b"http/1.1"], ..Settings::default() };
        Box::pin(dial(server.to_owned(), settings, Trust::Insecure))
    }

    fn generate_csr(&self, user: &str, group: &str) -> io::Result<CertificateRequest> {
        let issued = ca::generate_csr(user, &[group.to_owned()]).map_err(io::Error::other)?;
        Ok(CertificateRequest { csr: issued.certificate, key: issued.key })
    }
}

async fn dial(server: String, settings: Settings, trust: Trust) -> io::Result<Box<dyn Stream>> {
    let connector = Connector::new(settings, trust).map_err(io::Error::other)?;
    let socket = TcpStream::connect(&server).await?;
    socket.set_nodelay(true)?;
    let host = server.rsplit_once(':').map_or(server.as_str(), |(host, _)| host);
    Ok(Box::new(connector.connect(socket, host).await?))
}
