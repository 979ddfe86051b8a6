//! `tripod dev`: a three-member development cluster on loopback, in one process.
//!
//! The ports and directory are fixed, so that a restart finds its data and the example commands
//! work as printed. Other local users can reach the ports, but cannot read the cluster's secrets.

mod certificates;

use std::{
    convert::Infallible,
    fs,
    io::Write as _,
    net::TcpListener,
    os::unix::fs::{DirBuilderExt as _, PermissionsExt as _},
    path::{Path, PathBuf},
    process::ExitCode,
    time::Duration,
};

use anyhow::{Context as _, bail};
pub(crate) use certificates::Certificates;
use tripod::{
    config::{Config, LogFormat, LogLevel, LogOutputs, Orchestrator},
    encryption::KeyFile,
    server::{Dependencies, Member, StartError, State},
};

use super::{
    EXIT_FAILURE, EXIT_USAGE, kubernetes, logging,
    output::{print_progress, shell_quote},
    runtime,
    signals::StopSignals,
    version,
};
use crate::output::note;

/// The default of `--data-dir`.
pub(crate) const DEFAULT_DATA_DIR: &str = "tripod-data";
/// Cluster size.
const MEMBERS: u16 = 3;
/// Offset of each member's ports from the base port. 2379, 22379 and 32379 are the conventional
/// ports of a local etcd cluster.
const PORT_OFFSETS: [u16; MEMBERS as usize] = [0, 20_000, 30_000];
/// Client port of the first member; its peer port is the next one.
const DEFAULT_BASE_PORT: u16 = 2379;
/// Largest base port for which the last member's peer port is valid.
const BASE_PORT_MAX: u16 = u16::MAX - PORT_OFFSETS[2] - 1;
/// Alternatives to suggest if a port is in use. All derived ports are below the ephemeral port
/// range.
const SUGGESTED_BASE_PORTS: [u16; 2] = [2479, 2579];
/// Kubernetes API ports for [`DEFAULT_BASE_PORT`]. They shift with the base port.
const KUBERNETES_PORTS: [u16; MEMBERS as usize] = [6443, 16_443, 21_443];
/// Whether this build has the Kubernetes commands. Without them, only the store runs.
const HAS_KUBERNETES: bool = cfg!(feature = "agent");
/// Name of the admin kubeconfig link in the data directory.
const KUBECONFIG: &str = "kubeconfig";
/// Records the base port the cluster was created with, since its peer URLs depend on it.
const PORT_FILE: &str = "base-port";
/// The keys that encrypt the Kubernetes Secrets.
const KEY_FILE: &str = "encryption.keys";
/// Interval between reports of what a slow start is waiting for.
const SLOW_START_INTERVAL: Duration = Duration::from_secs(10);
/// Name of the log file in the data directory.
const LOG_FILE: &str = "tripod.log";

/// Arguments of `dev`.
#[derive(Clone, Debug, clap::Args)]
pub(crate) struct DevArgs {
    /// Data directory for all members
    #[arg(long, value_name = "DIR", default_value = DEFAULT_DATA_DIR)]
    data_dir: PathBuf,
    /// Client port of the first member; the others use PORT+20000 and PORT+30000, and each peer
    /// port is the client port + 1
    #[arg(long, value_name = "PORT", default_value_t = DEFAULT_BASE_PORT,
          value_parser = clap::value_parser!(u16).range(1..=i64::from(BASE_PORT_MAX)))]
    base_port: u16,
    /// Log to the terminal instead of DIR/tripod.log
    #[arg(long)]
    verbose: bool,
}

/// Runs the cluster until Ctrl-C.
pub(crate) fn run(args: DevArgs) -> ExitCode {
    match runtime().and_then(|runtime| runtime.block_on(serve(&args))) {
        Ok(()) => ExitCode::SUCCESS,
        Err(error) if error.is::<PortInUse>() => {
            note!("{error}");
            ExitCode::from(EXIT_USAGE)
        }
        Err(error) => {
            note!("{error:#}");
            ExitCode::from(EXIT_FAILURE)
        }
    }
}

/// A required port is in use.
#[derive(Debug, thiserror::Error)]
#[error(
    "port {port} on 127.0.0.1 is in use ({reason}); is another cluster or etcd running? To \
     start a separate cluster on other ports, use --base-port {suggestion} --data-dir \
     tripod-{suggestion}"
)]
struct PortInUse {
    port: u16,
    reason: std::io::Error,
    suggestion: u16,
}

async fn serve(args: &DevArgs) -> anyhow::Result<()> {
    let mut signals = StopSignals::new()?;
    check_saved_port(args)?;
    check_ports(args.base_port)?;
    fs::create_dir_all(&args.data_dir)
        .and_then(|()| fs::write(args.data_dir.join(PORT_FILE), args.base_port.to_string()))
        .with_context(|| format!("cannot write to {}", args.data_dir.display()))?;
    Certificates::new(&args.data_dir)
        .issue()
        .with_context(|| format!("cannot write certificates to {}", args.data_dir.display()))?;
    let outputs = if args.verbose {
        LogOutputs::default()
    } else {
        LogOutputs::parse(&args.data_dir.join(LOG_FILE).display().to_string())
    };
    logging::init(LogLevel::Info, LogFormat::Json, &outputs).context("cannot open the log")?;
    let key_file = args.data_dir.join(KEY_FILE);
    if HAS_KUBERNETES && !key_file.exists() {
        KeyFile::generate(&key_file)?;
    }
    let mut members = Vec::new();
    for config in configs(args)? {
        make_private(&config.data_dir)?;
        members.push((config, Dependencies::default()));
    }
    // Start concurrently, because a member is not ready until a quorum is running.
    let starting = members.iter().map(async |(config, dependencies)| {
        let member = Member::start_with(config.clone(), dependencies.clone()).await?;
        dependencies.state.send_replace(State::Serving);
        Ok::<_, StartError>(member)
    });
    let running = tokio::select! {
        running = futures::future::try_join_all(starting) => running?,
        never = report_slow_start(args, &members) => match never {},
        _ = signals.wait() => return Ok(()),
    };
    let served = running.iter().zip(1..).find_map(|(member, n)| {
        kubernetes::served_kubeconfig(member, &args.data_dir.join(format!("tripod{n}")))
    });
    let kubeconfig = args.data_dir.join(KUBECONFIG);
    if let Some(target) = &served {
        let target = target.strip_prefix(&args.data_dir).unwrap_or(target);
        ensure_symlink(&kubeconfig, target)
            .with_context(|| format!("cannot write {}", kubeconfig.display()))?;
    }
    print(&banner(args, &executable(), served.map(|_| kubeconfig.as_path())));
    let failures = running.iter().map(|member| Box::pin(member.failed()));
    let failure = tokio::select! {
        _ = signals.wait() => None,
        (error, ..) = futures::future::select_all(failures) => Some(anyhow::Error::msg(error)),
    };
    print("stopping\n");
    let shutdowns = futures::future::join_all(running.into_iter().map(Member::shutdown));
    signals.abortable(async { drop(shutdowns.await) }).await;
    match failure {
        Some(error) => bail!(error.context("a member failed")),
        None => Ok(()),
    }
}

/// Prints what each member is waiting for, whenever that has changed.
async fn report_slow_start(args: &DevArgs, members: &[(Config, Dependencies)]) -> Infallible {
    let mut reported = String::new();
    loop {
        tokio::time::sleep(SLOW_START_INTERVAL).await;
        let mut report = "still starting:".to_owned();
        for (config, dependencies) in members {
            report += &format!("\n  {} is {}", config.name, *dependencies.state.borrow());
        }
        if !args.verbose {
            report += &format!("\nThe log is {}.", args.data_dir.join(LOG_FILE).display());
        }
        if report != reported {
            print_progress(&report);
            reported = report;
        }
    }
}

/// Creates `dir` if necessary, and closes it to other users. Fails if it is another user's, who could
/// read or replace its files.
fn make_private(dir: &Path) -> anyhow::Result<()> {
    let created = fs::DirBuilder::new().recursive(true).mode(0o700).create(dir);
    created
        .and_then(|()| fs::set_permissions(dir, fs::Permissions::from_mode(0o700)))
        .and_then(|()| tripod_storage::disk::sync_ancestors(dir))
        .with_context(|| {
            format!("cannot make {} private; use a --data-dir that you own", dir.display())
        })
}

/// Makes `path` a symlink to `target`. Unlike a copy, a link preserves the user's edits across
/// restarts.
fn ensure_symlink(path: &Path, target: &Path) -> std::io::Result<()> {
    if fs::read_link(path).is_ok_and(|existing| existing == target) {
        return Ok(());
    }
    if path.symlink_metadata().is_ok() {
        fs::remove_file(path)?;
    }
    std::os::unix::fs::symlink(target, path)
}

/// Checks that existing data was created with the same base port.
fn check_saved_port(args: &DevArgs) -> anyhow::Result<()> {
    let Ok(saved_port) = fs::read_to_string(args.data_dir.join(PORT_FILE)) else {
        return Ok(());
    };
    let (saved_port, dir) = (saved_port.trim(), args.data_dir.display());
    if saved_port != args.base_port.to_string() {
        bail!(
            "the cluster in {dir} was created with --base-port {saved_port}; use that port \
             or a different --data-dir"
        );
    }
    Ok(())
}

fn print(text: &str) {
    // Ignore a closed stdout.
    let mut out = std::io::stdout();
    let _ = out.write_all(text.as_bytes()).and_then(|()| out.flush());
}

/// Checks all ports before starting any member, so that the error can suggest an alternative.
fn check_ports(base_port: u16) -> Result<(), PortInUse> {
    for offset in PORT_OFFSETS {
        for port in [base_port + offset, base_port + offset + 1] {
            if let Err(reason) = TcpListener::bind(("127.0.0.1", port)) {
                let [first, second] = SUGGESTED_BASE_PORTS;
                let suggestion = if base_port == first { second } else { first };
                return Err(PortInUse { port, reason, suggestion });
            }
        }
    }
    Ok(())
}

/// Shifts a default Kubernetes API port by the base port's distance from its default.
fn kubernetes_port(base_port: u16, default: u16) -> u16 {
    let shifted = i32::from(default) + i32::from(base_port) - i32::from(DEFAULT_BASE_PORT);
    // Clamp on overflow. The store still runs if the port cannot be bound.
    u16::try_from(shifted).unwrap_or(u16::MAX)
}

fn client_url(args: &DevArgs, offset: u16) -> String {
    format!("http://127.0.0.1:{}", args.base_port + offset)
}

/// The members' configurations: `tripod1` to `tripod3`.
fn configs(args: &DevArgs) -> anyhow::Result<Vec<Config>> {
    let tls = Certificates::new(&args.data_dir).member_files();
    let peer_url = |offset: u16| format!("https://127.0.0.1:{}", args.base_port + offset + 1);
    let members = || (1..).zip(PORT_OFFSETS);
    let cluster: Vec<String> =
        members().map(|(n, offset)| format!("tripod{n}={}", peer_url(offset))).collect();
    let cluster = cluster.join(",").parse()?;
    members()
        .zip(KUBERNETES_PORTS)
        .map(|((n, offset), api_port)| {
            let url = client_url(args, offset);
            let mut config = Config {
                name: format!("tripod{n}"),
                data_dir: args.data_dir.join(format!("tripod{n}")),
                // The same port also accepts TLS, for clients with a certificate.
                listen_client_urls: format!("{url},{}", url.replacen("http", "https", 1))
                    .parse()?,
                advertise_client_urls: url.parse()?,
                client_transport_security: tls.clone(),
                peer_transport_security: tls.clone(),
                // Builds with format 3 or older stored `http` peer URLs.
                requires_peer_tls: true,
                listen_peer_urls: peer_url(offset).parse()?,
                initial_advertise_peer_urls: peer_url(offset).parse()?,
                initial_cluster: std::clone::Clone::clone(&cluster),
                initial_cluster_token: "tripod-dev".to_owned(),
                orchestrator: Orchestrator {
                    listen: format!("127.0.0.1:{}", kubernetes_port(args.base_port, api_port)),
                    encryption_key_file: args.data_dir.join(KEY_FILE),
                    is_demo: true,
                    ..Orchestrator::default()
                },
                ..Config::default()
            };
            if !HAS_KUBERNETES {
                config.orchestrator = Orchestrator::default();
                config.auto_compaction_retention = Some("1h".to_owned());
            }
            config.complete();
            config.validate()?;
            Ok(config)
        })
        .collect()
}

/// Returns the shell word that runs this executable: its name if it was found on `PATH`, or else its
/// absolute path.
fn executable() -> String {
    let path = PathBuf::from(std::env::args_os().next().unwrap_or_else(|| "tripod".into()));
    let absolute = std::path::absolute(&path).ok().filter(|_| path.components().count() > 1);
    shell_quote(absolute.unwrap_or(path))
}

/// Returns the startup message with endpoints and example commands. `tripod` runs this executable.
fn banner(args: &DevArgs, tripod: &str, kubeconfig: Option<&Path>) -> String {
    let urls: Vec<String> = PORT_OFFSETS.iter().map(|offset| client_url(args, *offset)).collect();
    let (first, list, data) = (&urls[0], urls.join("\n  "), args.data_dir.display());
    let endpoints = match args.base_port {
        DEFAULT_BASE_PORT => String::new(),
        _ => format!(" --endpoints={first}"),
    };
    let notice = version::UNOPTIMIZED_NOTICE.map(|text| format!("{text}\n\n")).unwrap_or_default();
    let kubernetes_help = match kubeconfig {
        Some(path) => format!(
            "Kubernetes API with simulated nodes (run 'tripod node' to add this machine):\n  \
             export KUBECONFIG={}\n  kubectl get nodes\n  \
             kubectl create deployment web --image=nginx --replicas=3\n\n",
            shell_quote(std::path::absolute(path).unwrap_or_else(|_| path.to_owned()))
        ),
        None if !HAS_KUBERNETES => String::new(),
        None => "The Kubernetes API is disabled because its ports are in use; see the log.\n\n"
            .to_owned(),
    };
    format!(
        "Three members are ready, data in {data}:\n  {list}\n\nTry:\n  \
         curl -X PUT -d world {first}/kv/hello\n  \
         curl {first}/kv/hello\n  \
         {tripod} ctl{endpoints} get hello\n\n\
         The cluster's health is at {first}/ui\n\n\
         {kubernetes_help}{notice}Press Ctrl-C to stop. Data is kept.\n"
    )
}

#[cfg(test)]
mod tests {
    use super::*;

    fn args(base_port: u16) -> DevArgs {
        DevArgs { data_dir: "data".into(), base_port, verbose: false }
    }

    #[test]
    fn builds_valid_three_member_config() {
        let configs = configs(&args(2379)).unwrap();
        let clients: Vec<String> =
            configs.iter().map(|config| config.advertise_client_urls.to_string()).collect();
        assert_eq!(
            clients,
            ["http://127.0.0.1:2379", "http://127.0.0.1:22379", "http://127.0.0.1:32379"]
        );
        let kubernetes: Vec<&str> =
            configs.iter().map(|config| config.orchestrator.listen.as_str()).collect();
        let addresses = ["127.0.0.1:6443", "127.0.0.1:16443", "127.0.0.1:21443"];
        assert_eq!(kubernetes, if HAS_KUBERNETES { addresses } else { [""; 3] });
        for config in &configs {
            config.validate_bootstrap().unwrap();
            assert!(config.effective_auto_compaction().is_some());
            assert!(!config.corrupt_check_time.is_zero());
            assert_eq!(config.initial_cluster, configs[0].initial_cluster);
        }
    }

    #[test]
    fn port_conflict_error_suggests_base_port() {
        let listener = TcpListener::bind(("127.0.0.1", 0)).unwrap();
        let port = listener.local_addr().unwrap().port();
        // Skip the test if no valid base port maps to the bound port.
        let Some(base_port) = [0, 20_000, 30_000]
            .into_iter()
            .filter_map(|offset| port.checked_sub(offset))
            .find(|base| (1..=BASE_PORT_MAX).contains(base))
        else {
            return;
        };
        let error = check_ports(base_port).unwrap_err().to_string();
        assert!(error.contains("is in use") && error.contains("--base-port"), "{error}");
    }

    #[test]
    fn banner_lists_endpoints_and_examples() {
        let text = banner(&args(2379), "bin/tripod", Some(Path::new("data/kubeconfig")));
        for part in [
            "http://127.0.0.1:32379",
            "curl -X PUT -d world http://127.0.0.1:2379/kv/hello",
            "\n  bin/tripod ctl get hello\n",
            "http://127.0.0.1:2379/ui",
        ] {
            assert!(text.contains(part), "{text}");
        }
    }
}
