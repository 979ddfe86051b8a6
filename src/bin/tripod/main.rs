//! The command line: `serve`, `dev`, `center`, `node`, `kubeconfig`, `ctl`, `bench`, `certs` and
//! `snapshot`.
//!
//! When invoked as `etcd`, the binary acts as `tripod serve`; as `etcdctl` or `etcdutl`, it acts as
//! `tripod ctl`. A symlink can therefore replace each of them.
//!
//! Exit codes: 0 on success or graceful shutdown; 1 on failure; 2 for an invalid command line,
//! environment or configuration file; 128 plus the signal number if a second signal aborts
//! shutdown.

mod backup;
mod bench;
mod center;
mod certs;
mod completion;
mod ctl;
mod dev;
mod dns;
mod encryption;
mod help;
#[cfg(feature = "agent")]
mod kubernetes;
mod logging;
mod migrate;
mod output;
#[cfg(test)]
#[cfg(feature = "agent")]
mod reference;
mod remote;
mod rotate;
mod serve;
mod signals;
mod systemd;
mod undo;
mod version;
#[cfg(not(feature = "agent"))]
mod without_kubernetes;

use std::{ffi::OsString, path::Path, process::ExitCode};

use clap::{CommandFactory as _, FromArgMatches as _, Parser, Subcommand};
#[cfg(not(feature = "agent"))]
use without_kubernetes as kubernetes;

/// The default of every `--dir` that names a cluster's files.
const DEFAULT_DIR: &str = "tripod-centers";
/// The command failed.
const EXIT_FAILURE: u8 = 1;
/// The command line, the environment or the configuration file is invalid.
const EXIT_USAGE: u8 = 2;

/// An etcd-compatible key-value store. Starts a three-member development cluster if no command is
/// given
#[derive(Debug, Parser)]
#[command(name = "tripod", version = version::tripod_text(), args_conflicts_with_subcommands = true)]
struct Cli {
    #[command(subcommand)]
    command: Option<Command>,
    #[command(flatten)]
    dev: dev::DevArgs,
}

#[derive(Debug, Subcommand)]
enum Command {
    /// Run a member with etcd-compatible flags (see 'tripod serve --help')
    #[command(disable_help_flag = true)]
    Serve {
        /// etcd-compatible flags
        #[arg(trailing_var_arg = true, allow_hyphen_values = true)]
        args: Vec<String>,
    },
    /// Run a three-member development cluster in one process
    Dev(dev::DevArgs),
    #[command(flatten)]
    Kubernetes(kubernetes::Command),
    Bench(bench::BenchArgs),
    /// Plan, deploy and test clusters that span multiple data centers
    #[command(subcommand)]
    Center(center::CenterCommand),
    /// Show a cluster's health and what to do next, like 'center status'
    Status(center::StatusArgs),
    /// Print the version
    Version,
    /// List, create, verify and restore backups in a directory or in S3
    #[command(subcommand)]
    Backup(backup::BackupCommand),
    /// Manage the keys that encrypt Kubernetes Secrets at rest
    #[command(subcommand)]
    Encryption(encryption::EncryptionCommand),
    /// Create, inspect and revoke cluster certificates
    #[command(subcommand)]
    Certs(certs::CertsCommand),
    /// Replace a CA or a key without downtime
    #[command(subcommand)]
    Rotate(rotate::RotateCommand),
    /// Save, inspect and restore snapshots in etcd's format (see 'tripod snapshot --help')
    #[command(disable_help_flag = true)]
    Snapshot {
        /// 'save', 'status' or 'restore' and their flags
        #[arg(trailing_var_arg = true, allow_hyphen_values = true)]
        args: Vec<OsString>,
    },
    /// Show how keys differ from an earlier revision or a backup (see 'tripod diff --help')
    #[command(disable_help_flag = true)]
    Diff,
    /// Return keys to an earlier revision or a backup (see 'tripod undo --help')
    #[command(disable_help_flag = true)]
    Undo,
    /// Move a running etcd's data and clients to this cluster (see 'tripod migrate --help')
    #[command(disable_help_flag = true)]
    Migrate,
    /// Print a completion script for a shell
    Completion {
        /// Shell to generate the script for
        shell: clap_complete::Shell,
    },
    /// Run etcdctl-compatible client commands (see 'tripod ctl --help')
    #[command(disable_help_flag = true)]
    Ctl {
        /// etcdctl's commands and flags
        #[arg(trailing_var_arg = true, allow_hyphen_values = true)]
        args: Vec<OsString>,
    },
}

/// mimalloc uses 10-15 % less CPU than the system allocator on the write path.
#[global_allocator]
static ALLOCATOR: tripod_allocator::Metered<tripod_allocator::Allocator> =
    tripod_allocator::Metered(tripod_allocator::Allocator);

fn main() -> ExitCode {
    tripod_allocator::set_purge_delay();
    run(&std::env::args_os().collect::<Vec<_>>())
}

/// Runs the CLI. `args[0]` is the binary name.
fn run(args: &[OsString]) -> ExitCode {
    let bin_name = args.first().and_then(|path| Path::new(path).file_name()?.to_str());
    // Dispatch `ctl` before the UTF-8 check, because keys and values may be arbitrary bytes.
    match (bin_name, args.get(1).and_then(|arg| arg.to_str())) {
        (Some("etcdutl"), _) => return ctl::run("etcdutl", &args[1..]),
        (Some("etcdctl"), _) => return ctl::run("etcdctl", &args[1..]),
        (Some("etcd"), _) => {}
        (_, Some("ctl")) => return ctl::run("tripod ctl", &args[2..]),
        (_, Some("snapshot")) => return ctl::run("tripod", &args[1..]),
        (_, Some("diff")) => return undo::run_diff(&args[2..]),
        (_, Some("migrate")) => return migrate::run(&args[2..]),
        (_, Some("undo")) => return undo::run_undo(&args[2..]),
        _ => {}
    }
    let mut utf8_args = Vec::new();
    for arg in args.iter().cloned() {
        match arg.into_string() {
            Ok(text) => utf8_args.push(text),
            Err(arg) => {
                output::note!("argument {} is not UTF-8", arg.display());
                return ExitCode::from(EXIT_USAGE);
            }
        }
    }
    match (bin_name, utf8_args.get(1).map(String::as_str)) {
        (Some("etcd"), _) => return serve::run("etcd", &utf8_args[1..]),
        // Bypass clap, which would parse Go's single-dash flags as combined short flags.
        (_, Some("serve")) => return serve::run("tripod serve", &utf8_args[2..]),
        _ => {}
    }
    let matches = help::command().try_get_matches_from(&utf8_args);
    let cli = match matches.and_then(|matches| Cli::from_arg_matches(&matches)) {
        Ok(cli) => cli,
        Err(error) => {
            match utf8_args.get(1).and_then(|name| help::suggest_ctl(name)) {
                Some(hint) => output::print_progress(&hint),
                None => drop(error.print()),
            }
            return ExitCode::from(if error.use_stderr() { EXIT_USAGE } else { 0 });
        }
    };
    match cli.command {
        None => dev::run(cli.dev),
        Some(Command::Dev(args)) => dev::run(args),
        Some(Command::Kubernetes(command)) => kubernetes::run(command),
        Some(Command::Bench(args)) => match bench::run(&args) {
            Ok(()) => ExitCode::SUCCESS,
            Err(error) => {
                output::note!("{error:#}");
                ExitCode::from(EXIT_FAILURE)
            }
        },
        Some(Command::Backup(command)) => backup::run(command),
        Some(Command::Center(command)) => center::run(command),
        Some(Command::Status(args)) => center::run(center::CenterCommand::Status(args)),
        Some(Command::Version) => {
            output::print_line(&format!("tripod {}", version::tripod_text()));
            ExitCode::SUCCESS
        }
        Some(Command::Encryption(command)) => encryption::run(command),
        Some(Command::Certs(command)) => certs::run(&command),
        Some(Command::Rotate(command)) => rotate::run(command),
        Some(Command::Completion { shell }) => completion::run(Cli::command(), shell),
        // Handled above.
        Some(Command::Snapshot { .. } | Command::Diff | Command::Undo | Command::Migrate) => {
            ExitCode::from(EXIT_USAGE)
        }
        Some(Command::Ctl { args }) => ctl::run("tripod ctl", &args),
        Some(Command::Serve { args }) => serve::run("tripod serve", &args),
    }
}

/// Builds the main thread's runtime, which handles signals, startup and shutdown. Members run on
/// their own threads.
fn runtime() -> anyhow::Result<tokio::runtime::Runtime> {
    Ok(tokio::runtime::Builder::new_current_thread().enable_all().build()?)
}
