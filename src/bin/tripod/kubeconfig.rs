//! `tripod kubeconfig`: prints the admin kubeconfig.

use std::{io::Write as _, path::PathBuf, process::ExitCode};

use super::EXIT_FAILURE;

/// Arguments of `kubeconfig`.
#[derive(Clone, Debug, clap::Args)]
pub(crate) struct KubeconfigArgs {
    /// Data directory of a member that serves the Kubernetes API
    #[arg(long, value_name = "DIR")]
    data_dir: PathBuf,
    /// API server URL to write into the kubeconfig, e.g. https://10.0.0.1:6443 [default: the listen
    /// address]
    #[arg(long, value_name = "URL")]
    server: Option<String>,
}

/// Prints the kubeconfig to stdout.
pub(crate) fn run(args: &KubeconfigArgs) -> ExitCode {
    let path = tripod::server::kubeconfig_path(&args.data_dir);
    let text = match std::fs::read_to_string(&path) {
        Ok(text) => text,
        Err(error) => {
            eprintln!(
                "failed to read {}: {error}; the file is created when a member starts with \
                 --orchestrator-listen",
                path.display()
            );
            return ExitCode::from(EXIT_FAILURE);
        }
    };
    let line = |line: &str| match (&args.server, line.trim_start().starts_with("server: ")) {
        (Some(server), true) => format!("    server: {server}\n"),
        _ => format!("{line}\n"),
    };
    let text: String = text.lines().map(line).collect();
    // Ignore a closed pipe.
    let _ = std::io::stdout().write_all(text.as_bytes());
    ExitCode::SUCCESS
}
