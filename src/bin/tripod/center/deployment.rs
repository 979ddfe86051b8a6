//! Opens a rendered directory for `promote`, `failback` and `start`, and prints their progress.

use std::{fmt::Display, path::Path, sync::Arc, time::Instant};

use parking_lot::Mutex;
use tripod::deployment::Coordinator;

use super::render;
use crate::output;

/// Prints lines with the time since its start. Clones share the start.
#[derive(Clone)]
pub(super) struct Stopwatch(Arc<Mutex<Instant>>);

impl Stopwatch {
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
    let stopwatch = Stopwatch(Arc::new(Mutex::new(Instant::now())));
    let printer = stopwatch.clone();
    Ok((Coordinator::open(dir)?.on_progress(move |step| printer.print(step)), stopwatch))
}
