//! The agent of a node: what the orchestrator binds to this machine runs here, in containers of containerd.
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
//! | `client`, `identity` | API server client; node certificate |
//! | `containerd`, `cri`, `images` | runtime startup; CRI client; image pulls and GC |
//! | `node` | node registration, status and heartbeat |
//! | `pods`, `pod` | one worker for each pod; the decisions are in `pod::plan` |
//! | `network` | addresses, routes, services, DNS |
//! | `streams`, `logs`, `log_files` | exec, attach and port-forward; container logs |
//!
//! It never reads the store, and needs no open port: everything goes through the API server.

mod client;
mod containerd;
mod cri;
mod identity;
mod images;
mod log_files;
mod logs;
mod network;
mod node;
mod pod;
mod pods;
mod streams;

use std::{
    fmt::Debug,
    fs::Permissions,
    io,
    net::Ipv4Addr,
    os::unix::fs::PermissionsExt as _,
    path::{Path, PathBuf},
    sync::Arc,
    time::Duration,
};

use futures::future::BoxFuture;
use tokio::io::{AsyncRead, AsyncWrite};

pub use client::{ApiError, Client};
pub use identity::ClientConfig;

/// A connection that is encrypted or not.
pub trait Stream: AsyncRead + AsyncWrite + Unpin + Send {}

impl<IO: AsyncRead + AsyncWrite + Unpin + Send> Stream for IO {}

/// A request for a certificate, and the key that it is for; PEM.
#[derive(Clone)]
pub struct CertificateRequest {
    /// The request.
    pub csr: String,
    /// The key. Never log it.
    pub key: String,
}

/// Encrypted connections and keys: the program around brings its own.
pub trait TlsProvider: Debug + Send + Sync {
    /// Connects to `HOST:PORT`, with the files of an identity, to speak HTTP/2 or HTTP/1.1.
    fn dial(
        &self,
        server: &str,
        client_config: &ClientConfig,
        http2: bool,
    ) -> BoxFuture<'static, io::Result<Box<dyn Stream>>>;

    /// Connects to `HOST:PORT` to speak HTTP/1.1, whoever answers there and whatever certificate he shows: for probes.
    fn dial_insecure(&self, server: &str) -> BoxFuture<'static, io::Result<Box<dyn Stream>>>;

    /// Makes a key, and a request for a certificate of a user in a group.
    ///
    /// # Errors
    /// What the system says.
    fn generate_csr(&self, user: &str, group: &str) -> io::Result<CertificateRequest>;
}

/// What an agent is told.
#[derive(Clone, Debug)]
pub struct Options {
    /// Name of the node.
    pub name: String,
    /// Where everything of the agent lies.
    pub dir: PathBuf,
    /// containerd's socket; started by the agent where there is none.
    pub socket: PathBuf,
    /// Folder with settings of registries, as containerd reads them.
    pub registries: PathBuf,
    /// This machine's address for the other nodes; found out where it is not given.
    pub address: Option<Ipv4Addr>,
    /// Labels that the node gets.
    pub labels: Vec<(String, String)>,
    /// Part of the disk in use from which images go that no container uses, in percent; at most 100.
    pub image_gc_threshold_percent: u64,
    /// How long such an image stays at least.
    pub image_gc_min_age: Duration,
    /// How to reach the API servers the first time.
    pub client_config: ClientConfig,
}

/// Something that keeps the agent from working.
#[derive(Debug, thiserror::Error)]
pub enum Error {
    /// A file or folder cannot be used.
    #[error("cannot {action}")]
    Io {
        /// What was attempted.
        action: String,
        /// The system's reason.
        #[source]
        source: io::Error,
    },
    /// The API server refuses something that the agent needs.
    #[error(transparent)]
    Api(#[from] ApiError),
    /// A sentence that says what to do.
    #[error("{0}")]
    Preflight(String),
}

pub(crate) fn io_error(action: impl Into<String>) -> impl FnOnce(io::Error) -> Error {
    let action = action.into();
    move |source| Error::Io { action, source }
}

/// Writes a file as a whole or not at all.
pub(crate) fn write_file(path: &Path, bytes: &[u8], mode: u32) -> io::Result<()> {
    use std::{io::Write as _, os::unix::fs::OpenOptionsExt as _};
    let temp_path = path.with_extension("tripod-new");
    let _ = std::fs::remove_file(&temp_path);
    let mut file =
        std::fs::OpenOptions::new().write(true).create_new(true).mode(mode).open(&temp_path)?;
    file.write_all(bytes)?;
    std::fs::rename(temp_path, path)
}

/// What the parts of an agent share.
#[derive(Clone, Debug)]
pub(crate) struct AgentContext {
    pub(crate) options: Arc<Options>,
    pub(crate) client: Client,
    pub(crate) runtime: cri::CriClient,
    /// This machine's address for other nodes.
    pub(crate) address: Ipv4Addr,
}

/// Time between two attempts to do what must be done first.
const RETRY_INTERVAL: Duration = Duration::from_secs(1);

/// Runs the agent until the future is dropped; containers go on without it.
///
/// # Errors
/// [`Error`] for what does not get better by waiting.
pub async fn run(options: Options, tls: Arc<dyn TlsProvider>) -> Result<(), Error> {
    // Secrets lie there as files that their containers may read, whoever these run as.
    let pods = options.dir.join("pods");
    std::fs::create_dir_all(&pods)
        .and_then(|()| std::fs::set_permissions(&pods, Permissions::from_mode(0o700)))
        .map_err(io_error(format!("create {}", pods.display())))?;
    let client = Client::new(Arc::clone(&tls), options.client_config.clone());
    client.add_servers(&identity::load_members(&options));
    identity::ensure_certificate(&client, &options, &*tls).await?;
    let address = match options.address {
        Some(address) => address,
        None => node::detect_address(&client).ok_or_else(|| {
            Error::Preflight(
                "this machine has no IPv4 address that others could reach: give --node-ip"
                    .to_owned(),
            )
        })?,
    };
    let (runtime, _process) = containerd::connect_or_start(&options).await?;
    let agent = AgentContext { options: Arc::new(options), client, runtime, address };
    let node = node::register(&agent, "").await?;
    let network = network::Network::start(&agent, &node).await?;
    tracing::info!(name = agent.options.name, %address, range = network.pod_cidr(), "this machine is a node");
    let pods = pods::Pods::new(agent.clone(), network.clone());
    tokio::select! {
        error = node::heartbeat(&agent, network.pod_cidr()) => Err(error),
        () = pods.run() => Ok(()),
        () = network.run() => Ok(()),
        () = streams::serve(&agent) => Ok(()),
        () = images::garbage_collect(&agent) => Ok(()),
        () = identity::rotate_certificate(&agent.client, &agent.options, &*tls) => Ok(()),
    }
}
