//! The agent of a node: what the orchestrator binds to this machine runs here, in containers of containerd.
//!
//! ```text
//! API server (any member) <--HTTPS-- client --> pods, services, nodes
//!                                     |            |
//!                        status, leases       worker a pod --> cri (containerd) --> containers
//!                                                  network --> routes, nftables, DNS
//! API server --tunnel that we dialed--> streams --> logs, exec, attach, port-forward
//! ```
//!
//! | module | holds |
//! |---|---|
//! | `client`, `identity` | talking to the API server, any member of it; our certificate |
//! | `engine`, `cri`, `images` | containerd: found or started; its interface; its images |
//! | `node` | what this machine has, and its heartbeat |
//! | `pods`, `pod` | one worker for each pod; the decisions are in `pod::plan` |
//! | `network` | addresses, routes, services, names |
//! | `streams`, `logs`, `log_files` | bytes between a container and whoever asks for them |
//!
//! It never reads the store, and needs no open port: everything goes through the API server.

mod client;
mod cri;
mod engine;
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
pub use identity::Access;

/// A connection that is encrypted or not.
pub trait Stream: AsyncRead + AsyncWrite + Unpin + Send {}

impl<IO: AsyncRead + AsyncWrite + Unpin + Send> Stream for IO {}

/// A request for a certificate, and the key that it is for; PEM.
#[derive(Clone)]
pub struct Request {
    /// The request.
    pub request: String,
    /// The key. Never log it.
    pub key: String,
}

/// Encrypted connections and keys: the program around brings its own.
pub trait Security: Debug + Send + Sync {
    /// Connects to `HOST:PORT`, with the files of an identity, to speak HTTP/2 or HTTP/1.1.
    fn dial(
        &self,
        server: &str,
        access: &Access,
        http2: bool,
    ) -> BoxFuture<'static, io::Result<Box<dyn Stream>>>;

    /// Connects to `HOST:PORT` to speak HTTP/1.1, whoever answers there and whatever certificate he shows: for probes.
    fn dial_anyone(&self, server: &str) -> BoxFuture<'static, io::Result<Box<dyn Stream>>>;

    /// Makes a key, and a request for a certificate of a user in a group.
    ///
    /// # Errors
    /// What the system says.
    fn request(&self, user: &str, group: &str) -> io::Result<Request>;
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
    pub full_percent: u64,
    /// How long such an image stays at least.
    pub unused_images_kept: Duration,
    /// How to reach the API servers the first time.
    pub access: Access,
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
    Unfit(String),
}

pub(crate) fn io_error(action: impl Into<String>) -> impl FnOnce(io::Error) -> Error {
    let action = action.into();
    move |source| Error::Io { action, source }
}

/// Writes a file as a whole or not at all.
pub(crate) fn write_file(path: &Path, bytes: &[u8], mode: u32) -> io::Result<()> {
    use std::{io::Write as _, os::unix::fs::OpenOptionsExt as _};
    let next = path.with_extension("tripod-new");
    let _ = std::fs::remove_file(&next);
    let mut file =
        std::fs::OpenOptions::new().write(true).create_new(true).mode(mode).open(&next)?;
    file.write_all(bytes)?;
    std::fs::rename(next, path)
}

/// What the parts of an agent share.
#[derive(Clone, Debug)]
pub(crate) struct Parts {
    pub(crate) options: Arc<Options>,
    pub(crate) client: Client,
    pub(crate) engine: cri::Engine,
    /// This machine's address for other nodes.
    pub(crate) address: Ipv4Addr,
}

/// Time between two attempts to do what must be done first.
const RETRY: Duration = Duration::from_secs(1);

/// Runs the agent until the future is dropped; containers go on without it.
///
/// # Errors
/// [`Error`] for what does not get better by waiting.
pub async fn run(options: Options, security: Arc<dyn Security>) -> Result<(), Error> {
    // Secrets lie there as files that their containers may read, whoever these run as.
    let pods = options.dir.join("pods");
    std::fs::create_dir_all(&pods)
        .and_then(|()| std::fs::set_permissions(&pods, Permissions::from_mode(0o700)))
        .map_err(io_error(format!("make {}", pods.display())))?;
    let client = Client::new(Arc::clone(&security), options.access.clone());
    client.learn_servers(&identity::remembered(&options));
    identity::obtain(&client, &options, &*security).await?;
    let address = match options.address {
        Some(address) => address,
        None => node::own_address(&client).ok_or_else(|| {
            Error::Unfit(
                "this machine has no IPv4 address that others could reach: give --node-ip"
                    .to_owned(),
            )
        })?,
    };
    let (engine, _process) = engine::find_or_start(&options).await?;
    let parts = Parts { options: Arc::new(options), client, engine, address };
    let node = node::register(&parts, "").await?;
    let network = network::Network::start(&parts, &node).await?;
    tracing::info!(name = parts.options.name, %address, range = network.range(), "this machine is a node");
    let pods = pods::Pods::new(parts.clone(), network.clone());
    tokio::select! {
        error = node::beat(&parts, network.range()) => Err(error),
        () = pods.run() => Ok(()),
        () = network.run() => Ok(()),
        () = streams::serve(&parts) => Ok(()),
        () = images::collect(&parts) => Ok(()),
        () = identity::keep(&parts.client, &parts.options, &*security) => Ok(()),
    }
}
