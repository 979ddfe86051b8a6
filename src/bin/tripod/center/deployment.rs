//! Opens a rendered directory for the commands that change a cluster, asks, and prints their progress.

use std::{fmt::Display, path::Path, sync::Arc, time::Instant};

use anyhow::{Context as _, ensure};
use parking_lot::Mutex;
use tripod::deployment::{Center, Coordinator, Manifest};

use super::render;
use crate::output;

/// Prints lines with the time since its start. Clones share the start.
#[derive(Clone)]
pub(super) struct Stopwatch(Arc<Mutex<Instant>>);

impl Stopwatch {
    pub(super) fn start() -> Self {
        Self(Arc::new(Mutex::new(Instant::now())))
    }

    /// Makes `coordinator` print its progress.
    pub(super) fn follow(&self, coordinator: Coordinator) -> Coordinator {
        let printer = self.clone();
        coordinator.on_progress(move |step| printer.print(step))
    }

    pub(super) fn restart(&self) {
        *self.0.lock() = Instant::now();
    }

    pub(super) fn print(&self, message: impl Display) {
        output::print_line(&format!("[{:5.1} s] {message}", self.0.lock().elapsed().as_secs_f64()));
    }
}

/// Returns a coordinator for `dir` that prints its progress.
pub(super) fn open(dir: &Path) -> anyhow::Result<(Coordinator, Stopwatch)> {
    // Explains a wrong directory.
    render::read_client_env(dir)?;
    let stopwatch = Stopwatch::start();
    Ok((stopwatch.follow(Coordinator::open(dir)?), stopwatch))
}

/// The flags of a command that shows its plan and asks.
#[derive(Clone, Debug, clap::Args)]
pub(super) struct Consent {
    /// Do not ask for confirmation
    #[arg(long, short)]
    yes: bool,
    /// Show the plan and change nothing
    #[arg(long)]
    pub(super) dry_run: bool,
}

impl Consent {
    /// Returns `false` in a dry run. Fails unless the operator agrees.
    pub(super) fn ask(&self) -> anyhow::Result<bool> {
        if self.dry_run {
            output::print_line("Dry run: nothing was changed.");
        } else if !self.yes {
            let answer = prompt("Continue? [y/N] ")?.to_lowercase();
            ensure!(
                ["y", "yes"].contains(&answer.as_str()),
                "not confirmed: answer 'y', or pass --yes. Nothing was changed."
            );
        }
        Ok(!self.dry_run)
    }
}

/// Returns the operator's answer to `question`.
pub(super) fn prompt(question: &str) -> anyhow::Result<String> {
    eprint!("{question}");
    let mut line = String::new();
    std::io::stdin().read_line(&mut line).context("failed to read the confirmation")?;
    Ok(line.trim().to_owned())
}

/// Prints the command that points kubectl at `site`, if the cluster serves Kubernetes.
pub(super) fn print_context(manifest: &Manifest, site: &str) {
    let centers = manifest.centers().filter(|center| manifest.kubernetes && center.site == site);
    if let Some(Center { name, .. }) = centers.min_by_key(|center| center.role) {
        output::print_line(&format!(
            "\nTo point kubectl at site {site}:\n  kubectl config use-context {name}"
        ));
    }
}
