//! Graceful shutdown on SIGTERM, SIGINT and SIGHUP.

use std::{fs, io};

use tokio::signal::unix::{Signal, SignalKind, signal};

/// Added to the signal number to form the exit code of an aborted shutdown.
const SIGNAL_EXIT_BASE: i32 = 128;

/// The stop signals.
pub(crate) struct StopSignals {
    terminate: Signal,
    interrupt: Signal,
    /// `None` if SIGHUP was ignored at startup, as under `nohup`.
    hangup: Option<Signal>,
}

impl StopSignals {
    /// Installs the signal handlers.
    ///
    /// # Errors
    /// Fails if a handler cannot be installed.
    pub(crate) fn new() -> io::Result<Self> {
        Ok(Self {
            terminate: signal(SignalKind::terminate())?,
            interrupt: signal(SignalKind::interrupt())?,
            hangup: match fs::read_to_string("/proc/self/status") {
                Ok(status) if ignores_hangup(&status) => None,
                _ => Some(signal(SignalKind::hangup())?),
            },
        })
    }

    /// Makes SIGHUP no longer a stop signal, and returns it.
    pub(crate) fn take_hangup(&mut self) -> Option<Signal> {
        self.hangup.take()
    }

    /// Waits for a stop signal and returns its name.
    pub(crate) async fn wait(&mut self) -> &'static str {
        tokio::select! {
            _ = self.terminate.recv() => "terminated",
            _ = self.interrupt.recv() => "interrupt",
            Some(()) = recv(&mut self.hangup) => "hangup",
        }
    }

    /// Runs `stop` to completion, but exits immediately on a second signal. SIGHUP is excluded,
    /// because a closing terminal may send it more than once.
    pub(crate) async fn abortable(&mut self, stop: impl Future<Output = ()>) {
        self.hangup = None;
        tokio::select! {
            () = stop => {}
            name = self.wait() => {
                tracing::warn!(signal = name, "received second signal, exiting immediately");
                let number = if name == "interrupt" { 2 } else { 15 };
                std::process::exit(SIGNAL_EXIT_BASE + number);
            }
        }
    }
}

pub(crate) async fn recv(signal: &mut Option<Signal>) -> Option<()> {
    signal.as_mut()?.recv().await
}

/// Returns whether SIGHUP (bit 0) is set in the `SigIgn` mask of a `/proc/PID/status` file.
fn ignores_hangup(status: &str) -> bool {
    let ignored = status.lines().find_map(|line| line.strip_prefix("SigIgn:"));
    ignored.is_some_and(|mask| u64::from_str_radix(mask.trim(), 16).is_ok_and(|mask| mask & 1 == 1))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn detects_nohup() {
        assert!(ignores_hangup("Name:\ttripod\nSigIgn:\t0000000000001001\n"));
        assert!(!ignores_hangup("Name:\ttripod\nSigIgn:\t0000000000001000\n"));
    }
}
