//! `tripod kubeconfig`: prints the admin kubeconfig.

use std::{io::Write as _, path::PathBuf, process::ExitCode};

use rustix::fs::{FileType, Mode, fchmod, fstat};

use crate::{EXIT_FAILURE, output::note};

/// Arguments of `kubeconfig`.
#[derive(Clone, Debug, clap::Args)]
pub(crate) struct KubeconfigArgs {
    /// Data directory of a member that serves the Kubernetes API
    #[arg(long, value_name = "DIR")]
    data_dir: PathBuf,
    /// API server URL of the default context, e.g. https://10.0.0.1:6443 [default: the listen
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
            note!(
                "failed to read {}: {error}; the file is created when a member starts with \
                 --orchestrator-listen",
                path.display()
            );
            return ExitCode::from(EXIT_FAILURE);
        }
    };
    let text = args.server.as_ref().map(|server| with_server(&text, server)).unwrap_or(text);
    // The shell creates the target of a redirection with the umask, which lets everyone read the key.
    if fstat(std::io::stdout()).is_ok_and(|it| FileType::from_raw_mode(it.st_mode).is_file())
        && let Err(error) = fchmod(std::io::stdout(), Mode::RUSR | Mode::WUSR)
    {
        note!("cannot make the output file private: {error}; write to a file that you own");
        return ExitCode::from(EXIT_FAILURE);
    }
    // Ignore a closed pipe.
    let _ = std::io::stdout().write_all(text.as_bytes());
    ExitCode::SUCCESS
}

/// Replaces the server of the default context, and keeps those of the centers.
fn with_server(kubeconfig: &str, server: &str) -> String {
    let mut lines: Vec<String> = kubeconfig.lines().map(|line| format!("{line}\n")).collect();
    let is_server = |line: &String| line.trim_start().starts_with("server: ");
    // A member writes the default cluster first. kubectl sorts the clusters when it rewrites the
    // file, and puts each name after its server.
    let position = match lines.iter().position(|line| line == "  name: tripod\n") {
        Some(name) => lines[..name].iter().rposition(is_server),
        None => lines.iter().position(is_server),
    };
    if let Some(position) = position {
        lines[position] = format!("    server: {server}\n");
    }
    lines.concat()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn replaces_default_server_after_kubectl_has_rewritten_the_file() {
        let file = |default: &str| {
            let cluster =
                |(name, server)| format!("- cluster:\n    server: {server}\n  name: {name}\n");
            [("a", "https://a"), ("tripod", default), ("z", "https://z")].map(cluster).concat()
        };
        assert_eq!(with_server(&file("https://old"), "https://new"), file("https://new"));
    }
}
