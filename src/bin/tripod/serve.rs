//! `tripod serve`: runs one member, configured by etcd-compatible flags, environment variables or
//! file.

use std::{
    io::Write as _,
    net::{IpAddr, UdpSocket},
    process::ExitCode,
};

use rustix::process::{Resource, Rlimit, getrlimit, setrlimit};
use tripod::{
    config::{
        Config,
        flags::{self, Notice, Parsed},
    },
    server::{
        Dependencies, Member, StartError, State,
        lifecycle::{self, Host},
    },
};

use super::{
    EXIT_FAILURE, EXIT_USAGE, dns, logging, runtime,
    signals::{self, StopSignals},
    systemd, version,
};
use crate::output::note;

/// Runs `serve` with the arguments that follow it. `bin_name` is the name shown in help.
pub(crate) fn run(bin_name: &str, args: &[String]) -> ExitCode {
    match parse(args) {
        Ok(Parsed::Run(mut config, notices)) => match dns::resolver() {
            Ok(resolver) => {
                config.dns_resolver = resolver;
                run_member(*config, &notices, args)
            }
            Err(reason) => {
                note!("{reason}");
                ExitCode::from(EXIT_USAGE)
            }
        },
        Ok(Parsed::Help) => print(&flags::usage(bin_name)),
        Ok(Parsed::Version) => print(&version::etcd_text()),
        Err(error) => {
            note!("{:#}\nRun '{bin_name} --help' for usage.", anyhow::Error::from(error));
            ExitCode::from(EXIT_USAGE)
        }
    }
}

fn parse(args: &[String]) -> Result<Parsed, flags::FlagError> {
    flags::parse_with_host(args, std::env::vars_os().filter_map(utf8), default_host)
}

/// Reads the configuration again, and returns it unless it is invalid.
fn reload(args: &[String], running: &Config) -> Option<Config> {
    let parsed = parse(args).inspect_err(|error| {
        tracing::error!(%error, "failed to reload the configuration; keeping the current one");
    });
    let Ok(Parsed::Run(config, _)) = parsed else { return None };
    let config = Config { dns_resolver: running.dns_resolver, ..*config };
    if running.reloaded(&config) == config {
        tracing::info!("reloaded the configuration");
    } else {
        tracing::warn!(
            "a reload changes only the members of a manifest; restart for the other changes"
        );
    }
    Some(config)
}

/// Skips variables that are not UTF-8, since they cannot be valid settings.
fn utf8((name, value): (std::ffi::OsString, std::ffi::OsString)) -> Option<(String, String)> {
    Some((name.into_string().ok()?, value.into_string().ok()?))
}

/// Returns the source address of the default route, like etcd's default host. Connecting a UDP
/// socket selects it without sending a packet.
fn default_host() -> Option<IpAddr> {
    let socket = UdpSocket::bind(("0.0.0.0", 0)).ok()?;
    // A reserved documentation address (TEST-NET-1), which matches the default route.
    socket.connect(("192.0.2.1", 9)).ok()?;
    let host = socket.local_addr().ok()?.ip();
    (!host.is_unspecified()).then_some(host)
}

fn print(text: &str) -> ExitCode {
    // Ignore a closed pipe, as in `--help | head`.
    let _ = std::io::stdout().write_all(text.as_bytes());
    ExitCode::SUCCESS
}

fn run_member(config: Config, notices: &[Notice], args: &[String]) -> ExitCode {
    if let Err(error) = logging::init(config.log_level, config.log_format, &config.log_outputs) {
        note!("cannot open the log: {error}");
        return ExitCode::from(EXIT_USAGE);
    }
    for Notice(text) in notices {
        tracing::warn!("{text}");
    }
    if config.auto_compaction_retention.is_none() && config.effective_auto_compaction().is_none() {
        tracing::warn!(
            "history is never compacted, and will fill the quota; set --auto-compaction-retention, \
             to 0 if a client compacts it"
        );
    }
    raise_file_limit();
    let Err(error) = runtime().and_then(|runtime| runtime.block_on(serve(config, args))) else {
        return ExitCode::SUCCESS;
    };
    systemd::send(&format!("STATUS=stopped: {error:#}").replace('\n', " "));
    // Like etcd, exit successfully after removal so that the service manager does not restart it.
    if error.downcast_ref().is_some_and(StartError::is_removed) {
        tracing::warn!(reason = %format!("{error:#}"), "member stopped");
        return ExitCode::SUCCESS;
    }
    tracing::error!(error = %format!("{error:#}"), "member stopped");
    let is_usage = matches!(error.downcast_ref(), Some(StartError::Config(_)));
    ExitCode::from(if is_usage { EXIT_USAGE } else { EXIT_FAILURE })
}

/// Raises the soft open file limit to the hard limit. The low default exists only for `select`,
/// which Tripod does not use.
pub(crate) fn raise_file_limit() {
    let limit = getrlimit(Resource::Nofile);
    let raised = Rlimit { current: limit.maximum, ..limit };
    if let Err(error) = setrlimit(Resource::Nofile, raised) {
        tracing::debug!(%error, "failed to raise the open file limit");
    }
}

/// Runs the member until it fails or a stop signal arrives.
async fn serve(config: Config, args: &[String]) -> anyhow::Result<()> {
    let mut signals = StopSignals::new()?;
    // Elsewhere, it means that the terminal has closed.
    let mut hangup = systemd::is_supervising().then(|| signals.take_hangup()).flatten();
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
    // Same order as the member's listeners.
    let secure: Vec<bool> = [&config.listen_client_urls, &config.listen_client_http_urls]
        .into_iter()
        .flat_map(|urls| urls.iter())
        .filter(|url| !url.scheme().is_unix())
        .map(|url| url.scheme().is_secure())
        .collect();
    let mut host = Announcer { name: name.clone(), secure };
    let (stop, stopped) = tokio::sync::oneshot::channel::<()>();
    let stopped = async { drop(stopped.await) };
    let dependencies = Dependencies::default();
    let mut run =
        Box::pin(lifecycle::run(config.clone(), dependencies.clone(), &mut host, stopped));
    let signal = loop {
        tokio::select! {
            result = &mut run => return Ok(result?),
            signal = signals.wait() => break signal,
            never = systemd::report(&dependencies.state) => match never {},
            Some(()) = signals::recv(&mut hangup) => {
                dependencies.reload.send_replace(reload(args, &config));
            }
        }
    };
    tracing::info!(signal, "stopping");
    systemd::send("STATUS=stopping");
    drop(stop);
    let mut result = Ok(());
    signals.abortable(async { result = run.await }).await;
    result?;
    tracing::info!(name, "stopped");
    Ok(())
}

/// Reports readiness to the log and to systemd.
struct Announcer {
    name: String,
    /// Whether each client listener uses TLS.
    secure: Vec<bool>,
}

impl Host for Announcer {
    async fn started(&mut self, member: &Member) -> Result<(), StartError> {
        // Scripts wait for these two etcd log lines; those written for 3.4 wait for the first.
        tracing::info!(cluster_version = version::ETCD_VERSION, "enabled capabilities for version");
        tracing::info!(name = self.name, "ready to serve client requests");
        systemd::send("READY=1");
        for (address, &secure) in member.client_addrs().iter().zip(&self.secure) {
            if secure {
                tracing::info!(%address, "serving client traffic securely");
            } else {
                tracing::info!(
                    %address,
                    "serving client traffic insecurely; this is strongly discouraged!"
                );
            }
        }
        Ok(())
    }

    async fn stopping(&mut self, _: &State) {}
}
