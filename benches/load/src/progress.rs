//! Progress reporting on stderr: a bar on a terminal, plain lines otherwise.

use std::{
    io::{IsTerminal, Write},
    time::{Duration, Instant},
};

use indicatif::{ProgressBar, ProgressStyle};

/// Minimum interval between lines when stderr is not a terminal.
const LINE_INTERVAL: Duration = Duration::from_secs(5);

/// A progress indicator.
#[derive(Debug)]
pub struct Progress {
    bar: Option<ProgressBar>,
    quiet: bool,
    last_line: Instant,
}

impl Progress {
    /// Creates an indicator for a task with `length` steps.
    pub fn new(length: u64) -> Self {
        let bar = std::io::stderr().is_terminal().then(|| {
            let style = ProgressStyle::with_template("{wide_bar} {percent:>3}% {elapsed} {msg}")
                .unwrap_or_else(|_| ProgressStyle::default_bar());
            ProgressBar::new(length).with_style(style)
        });
        Self { bar, quiet: false, last_line: Instant::now() }
    }

    /// Creates an indicator that prints nothing.
    pub fn hidden() -> Self {
        Self { bar: None, quiet: true, last_line: Instant::now() }
    }

    /// Updates the position. Without a terminal, prints at most one line every five seconds.
    pub fn set(&mut self, position: u64, length: u64, message: impl FnOnce() -> String) {
        if let Some(bar) = &self.bar {
            bar.set_length(length);
            bar.set_position(position);
            bar.set_message(message());
        } else if !self.quiet && self.last_line.elapsed() >= LINE_INTERVAL {
            self.last_line = Instant::now();
            print_line(&format!("{position} of {length}: {}", message()));
        }
    }

    /// Prints a message without rate limiting.
    pub fn println(&self, text: &str) {
        match &self.bar {
            Some(bar) => bar.suspend(|| print_line(text)),
            None if self.quiet => {}
            None => print_line(text),
        }
    }

    /// Removes the bar.
    pub fn finish(&self) {
        if let Some(bar) = &self.bar {
            bar.finish_and_clear();
        }
    }
}

fn print_line(text: &str) {
    // A failure to write to stderr cannot be reported.
    let _ = writeln!(std::io::stderr().lock(), "{text}");
}
