//! Stopping on SIGTERM and SIGINT, and when the terminal closes.

use std::{fs, io};

use tokio::signal::unix::{Signal, SignalKind, signal};

/// Exit code of a process that a second signal aborts, before the signal's number is added.
const SIGNAL_EXIT_BASE: i32 = 128;

/// The stop signals.
pub(crate) struct StopSignals {
    terminate: Signal,
    interrupt: Signal,
    /// None where it was to be ignored from the start, as `nohup` has it.
    hangup: Option<Signal>,
}

impl StopSignals {
    /// Takes them over from the system's default.
    ///
    /// # Errors
    /// The system refuses the handlers.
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

    /// Waits for one of them and returns its name.
    pub(crate) async fn wait(&mut self) -> &'static str {
        tokio::select! {
            _ = self.terminate.recv() => "terminated",
            _ = self.interrupt.recv() => "interrupt",
            Some(()) = recv(&mut self.hangup) => "hangup",
        }
    }

    /// Runs `stop` to its end, unless another signal arrives: then the process ends at once. A terminal that closes may
    /// say so more than once, and does not count.
    pub(crate) async fn abortable(&mut self, stop: impl Future<Output = ()>) {
        self.hangup = None;
        tokio::select! {
            () = stop => {}
            name = self.wait() => {
                tracing::warn!(signal = name, "second signal, stopping at once");
                let number = if name == "interrupt" { 2 } else { 15 };
                std::process::exit(SIGNAL_EXIT_BASE + number);
            }
        }
    }
}

async fn recv(signal: &mut Option<Signal>) -> Option<()> {
    signal.as_mut()?.recv().await
}

/// What the system says of a process: whether SIGHUP, the first signal, is among those that it ignores.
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
