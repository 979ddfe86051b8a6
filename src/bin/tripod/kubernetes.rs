//! The commands that need the Kubernetes crates, and what other commands use of those crates.
//!
//! A build without the feature `agent` has `without_kubernetes` in place of this module.

mod kubeconfig;
mod node;
pub(crate) mod rotate;

use std::{
    path::{Path, PathBuf},
    process::ExitCode,
    sync::Arc,
};

use tripod::{
    operations::undo::kubernetes::AllocationKeys,
    server::{Member, kubeconfig_path},
};
use tripod_agent::ClientConfig;
pub(crate) use tripod_agent::{ApiError, Client};

/// The top-level commands.
#[derive(Debug, clap::Subcommand)]
pub(crate) enum Command {
    /// Run the node agent, which runs pods on this machine with containerd (requires root)
    Node(Box<node::NodeArgs>),
    /// Serve cluster DNS after the node agent that started this process has exited
    #[command(name = tripod_agent::DNS_STANDBY_COMMAND, hide = true)]
    DnsStandby,
    /// Print a member's admin kubeconfig
    Kubeconfig(kubeconfig::KubeconfigArgs),
}

pub(crate) fn run(command: Command) -> ExitCode {
    match command {
        Command::Node(args) => node::run(*args),
        Command::DnsStandby => node::run_dns_standby(),
        Command::Kubeconfig(args) => kubeconfig::run(&args),
    }
}

/// Checks that this build supports Kubernetes. `what` names the feature that needs it.
pub(crate) fn require(_what: &str) -> anyhow::Result<()> {
    Ok(())
}

/// Returns the function that lists the store keys of a Service's allocations.
pub(crate) fn allocation_keys() -> anyhow::Result<AllocationKeys> {
    Ok(tripod_control_plane::registry::allocation_keys)
}

/// Returns the admin kubeconfig in the `data_dir` of `member`, if that serves the Kubernetes API.
pub(crate) fn served_kubeconfig(member: &Member, data_dir: &Path) -> Option<PathBuf> {
    member.kubernetes_addr().map(|_| kubeconfig_path(data_dir))
}

/// Returns a client with the credentials of `kubeconfig`, which it copies to `dir`. It fails over
/// between `servers`, given as `HOST:PORT`.
pub(crate) fn connect(
    kubeconfig: &Path,
    dir: &Path,
    servers: Vec<String>,
) -> anyhow::Result<Client> {
    let config = ClientConfig::from_kubeconfig(kubeconfig, dir)?;
    Ok(Client::new(Arc::new(node::AgentTls), ClientConfig { servers, ..config }))
}
