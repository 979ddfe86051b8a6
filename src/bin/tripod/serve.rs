//! `tripod serve`: one member with etcd's flags, environment and file.

use std::{
    io::Write as _,
    net::{IpAddr, UdpSocket},
    process::ExitCode,
};

use rustix::process::{Resource, Rlimit, getrlimit, setrlimit};
use tripod::{
    config::Config,
    server::{Member, StartError},
};

use super::{
    EXIT_FAILURE, EXIT_USAGE, dns,
    flags::{self, Notice, Parsed},
    logging, runtime,
    signals::StopSignals,
    systemd, version,
};

/// Runs `serve` with `args`, the arguments behind the command. `program` is how help calls it.
pub(crate) fn run(bin_name: &str, args: &[String]) -> ExitCode {
    match flags::parse_with_host(args, std::env::vars_os().filter_map(utf8), default_host) {
        Ok(Parsed::Run(mut config, notices)) => match dns::resolver() {
            Ok(resolver) => {
                config.dns_resolver = resolver;
                run_member(*config, &notices)
            }
            Err(reason) => {
                eprintln!("{reason}");
                ExitCode::from(EXIT_USAGE)
            }
        },
        Ok(Parsed::Help) => print(&flags::usage(bin_name)),
        Ok(Parsed::Version) => print(&version::etcd_text()),
        Err(error) => {
            eprintln!("{:#}\nRun '{bin_name} --help' for usage.", anyhow::Error::from(error));
            ExitCode::from(EXIT_USAGE)
        }
    }
}

/// Variables that are no UTF-8 cannot be ours.
fn utf8((name, value): (std::ffi::OsString, std::ffi::OsString)) -> Option<(String, String)> {
    Some((name.into_string().ok()?, value.into_string().ok()?))
}

/// The address that this machine's packets to the world come from: etcd's default host. A
/// connected UDP socket has one, without a packet being sent.
fn default_host() -> Option<IpAddr> {
    let socket = UdpSocket::bind(("0.0.0.0", 0)).ok()?;
    // Documentation's address: routed by default, answered by nobody.
    socket.connect(("192.0.2.1", 9)).ok()?;
    let host = socket.local_addr().ok()?.ip();
    (!host.is_unspecified()).then_some(host)
}

fn print(text: &str) -> ExitCode {
    // A closed pipe behind `--help | head` is no failure.
    let _ = std::io::stdout().write_all(text.as_bytes());
    ExitCode::SUCCESS
}

fn run_member(config: Config, notices: &[Notice]) -> ExitCode {
    if let Err(error) = logging::init(config.log_level, config.log_format, &config.log_outputs) {
        eprintln!("cannot open the log: {error}");
        return ExitCode::from(EXIT_USAGE);
    }
    for Notice(text) in notices {
        tracing::warn!("{text}");
    }
    raise_file_limit();
    let Err(error) = runtime().and_then(|runtime| runtime.block_on(serve(config))) else {
        return ExitCode::SUCCESS;
    };
    // Like etcd, exit successfully after removal so that the service manager does not restart it.
    if error.chain().any(|cause| cause.to_string().contains(tripod_raft::REMOVED)) {
        tracing::warn!(reason = %format!("{error:#}"), "member stopped");
        return ExitCode::SUCCESS;
    }
    tracing::error!(error = %format!("{error:#}"), "member stopped");
    let is_usage = matches!(error.downcast_ref(), Some(StartError::Config(_)));
    ExitCode::from(if is_usage { EXIT_USAGE } else { EXIT_FAILURE })
}

/// Connections are files. The lower limit is there for programs that use `select`; we do not.
fn raise_file_limit() {
    let limit = getrlimit(Resource::Nofile);
    let raised = Rlimit { current: limit.maximum, ..limit };
    if let Err(error) = setrlimit(Resource::Nofile, raised) {
        tracing::debug!(%error, "the limit of open files stays as it is");
    }
}

/// Starts the member and keeps it until a signal, or until it fails by itself.
async fn serve(config: Config) -> anyhow::Result<()> {
    let mut signals = StopSignals::new()?;
    let name = config.name.clone();
    tracing::info!(
        name,
        data_dir = %config.data_dir.display(),
        listen_peer_urls = %config.listen_peer_urls,
        listen_client_urls = %config.listen_client_urls,
        advertise_client_urls = %config.advertise_client_urls,
        initial_cluster = %config.initial_cluster,
        version = version::ETCD_VERSION,
        "starting member"
    );
    // In the order in which a member listens.
    let secure: Vec<bool> = [&config.listen_client_urls, &config.listen_client_http_urls]
        .into_iter()
        .flat_map(|urls| urls.iter())
        .filter(|url| !url.scheme().is_unix())
        .map(|url| url.scheme().is_secure())
        .collect();
    let member = tokio::select! {
        member = Box::pin(Member::start(config)) => member?,
        signal = signals.wait() => {
            tracing::info!(signal, "stopped before serving");
            return Ok(());
        }
    };
    // Both lines are etcd's: scripts wait for them, those of 3.4 for the first.
    tracing::info!(cluster_version = version::ETCD_VERSION, "enabled capabilities for version");
    tracing::info!(name, "ready to serve client requests");
    systemd::notify_ready();
    for (address, secure) in member.client_addrs().iter().zip(secure) {
        if secure {
            tracing::info!(%address, "serving client traffic securely");
        } else {
            tracing::info!(
                %address,
                "serving client traffic insecurely; this is strongly discouraged!"
            );
        }
    }
    tokio::select! {
        signal = signals.wait() => tracing::info!(signal, "stopping"),
        error = member.failed() => anyhow::bail!(error),
    }
    let stop = async {
        member.transfer_leadership().await;
        member.shutdown().await;
    };
    signals.abortable(stop).await;
    tracing::info!(name, "stopped");
    Ok(())
}
