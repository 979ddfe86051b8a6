//! A process that serves DNS and the API proxy while the agent of a lone node is not running.
//!
//! While no other node is ready to answer queries, the agent keeps a child that only reads its
//! standard input. When the agent exits for any reason, that pipe closes and the child takes over,
//! with the node's credentials and watches of its own. The next agent binds the same ports beside
//! it, and then replaces the owner file, which ends the child. So does removing the data directory.

use std::{
    io,
    net::Ipv4Addr,
    path::PathBuf,
    process::Stdio,
    sync::Arc,
    time::{Duration, SystemTime},
};

use k8s_openapi::api::core::v1::Node;
use kube::runtime::watcher::Config;
use serde::{Deserialize, Serialize};
use tokio::{
    io::AsyncWriteExt as _,
    process::{Child, Command},
    time::sleep,
};

use super::{DEBOUNCE, Network, dns, proxy, resync_timer, routes};
use crate::{Client, ClientConfig, TlsProvider, informer::Informer};

/// The subcommand of this executable that must call [`run_dns_standby`].
pub const DNS_STANDBY_COMMAND: &str = "dns-standby";
/// The file in the data directory that identifies the agent that last served DNS.
const OWNER_FILE: &str = "dns-owner";
/// How often a standby that has taken over reads the owner file.
const POLL_INTERVAL: Duration = Duration::from_millis(500);

/// What the agent writes to the standby's standard input.
#[derive(Clone, PartialEq, Eq, Serialize, Deserialize)]
struct Settings {
    servers: Vec<String>,
    ca_file: PathBuf,
    certificate: Option<(PathBuf, PathBuf)>,
    address: Ipv4Addr,
    /// `None` if another program serves DNS.
    domain: Option<String>,
    owner_file: PathBuf,
    owner: String,
}

/// Keeps a standby while this node has no ready peer, and ends that of an earlier agent. Must be
/// called once this agent serves DNS. Never returns.
pub(super) async fn supervise(network: &Network) {
    let Network { agent, config, .. } = network;
    let owner_file = agent.options.dir.join(OWNER_FILE);
    let owner = format!("{} {:?}", std::process::id(), SystemTime::now());
    let (mut nodes, mut resync) = (agent.informers.all::<Node>(), resync_timer());
    let (mut running, mut is_owner) = (None::<(Settings, Child)>, false);
    loop {
        tokio::select! {
            () = nodes.changed() => sleep(DEBOUNCE).await,
            _ = resync.tick() => {}
        }
        if !nodes.is_synced() {
            continue;
        }
        let peers = routes::peers(&nodes.store(), &agent.options.name, config);
        let ClientConfig { servers, ca_file, certificate, .. } = agent.client.config();
        let wanted = peers.iter().all(|peer| !peer.is_ready).then(|| Settings {
            servers,
            ca_file,
            certificate,
            address: config.dns,
            domain: agent.options.cluster_dns.is_none().then(|| config.domain.clone()),
            owner_file: owner_file.clone(),
            owner: owner.clone(),
        });
        if let Some((settings, child)) = &mut running
            && (wanted.as_ref() != Some(&*settings) || !matches!(child.try_wait(), Ok(None)))
        {
            // Closing its input first would make it take over.
            let _ = child.kill().await;
            running = None;
        }
        if let Some(settings) = wanted.filter(|_| running.is_none()) {
            match spawn(&settings).await {
                Ok(child) => running = Some((settings, child)),
                Err(error) => tracing::warn!(%error, "failed to start the DNS standby"),
            }
        }
        if !is_owner {
            let warn = |error: &io::Error| tracing::warn!(%error, "failed to write {OWNER_FILE}");
            is_owner =
                crate::write_file(&owner_file, owner.as_bytes(), 0o644).inspect_err(warn).is_ok();
        }
    }
}

/// Starts a standby that outlives its handle, and that signals from the terminal do not reach.
async fn spawn(settings: &Settings) -> io::Result<Child> {
    // This path stays valid after an upgrade has replaced the executable.
    let mut child = Command::new("/proc/self/exe")
        .arg0("tripod")
        .arg(DNS_STANDBY_COMMAND)
        .process_group(0)
        .stdin(Stdio::piped())
        .stdout(Stdio::null())
        .stderr(Stdio::null())
        .spawn()?;
    if let Some(stdin) = &mut child.stdin {
        stdin.write_all(&serde_json::to_vec(settings)?).await?;
    }
    Ok(child)
}

/// Blocks until the agent that started this process has exited, and then serves DNS and the API
/// proxy until another agent does. Must not be called from an asynchronous task.
///
/// # Errors
/// Fails if standard input does not hold the agent's settings, or the runtime cannot start.
pub fn run_dns_standby(tls: Arc<dyn TlsProvider>) -> io::Result<()> {
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build()?;
    let settings: Settings = serde_json::from_str(&io::read_to_string(io::stdin())?)?;
    runtime.block_on(Box::pin(take_over(tls, settings)));
    Ok(())
}

async fn take_over(tls: Arc<dyn TlsProvider>, settings: Settings) {
    let Settings { servers, ca_file, certificate, address, domain, owner_file, owner } = settings;
    let client = Client::new(tls, ClientConfig { servers, ca_file, certificate, token: None });
    let serve_dns = async {
        let Some(domain) = domain else { return std::future::pending().await };
        // Queries wait in the sockets until the caches have synced.
        let sockets = dns::bind(address).await;
        let services = Informer::watch(&client, Config::default());
        let slices = Informer::watch(&client, Config::default());
        let resolver = dns::Resolver { services, slices, address, domain };
        dns::serve(resolver.synced().await, sockets).await;
    };
    let is_owner = || match std::fs::read_to_string(&owner_file) {
        Ok(current) => current == owner,
        Err(error) => error.kind() != io::ErrorKind::NotFound,
    };
    let replaced = async {
        while is_owner() {
            sleep(POLL_INTERVAL).await;
        }
    };
    tokio::select! {
        () = serve_dns => {}
        () = proxy::serve(&client, address) => {}
        () = replaced => {}
    }
}
