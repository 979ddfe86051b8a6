//! The audit log: who did what on this member, as one Kubernetes audit [`Event`] per line.
//!
//! Invariants:
//! - a request never waits for the log, and never fails because of it. Events that cannot be queued
//!   or written are dropped and counted;
//! - a request is logged even if its client disconnects before the response;
//! - events hold metadata only: no bodies, values, passwords or tokens.
//!
//! Source: <https://kubernetes.io/docs/reference/config-api/apiserver-audit.v1/>.

mod event;
mod file;

use std::{
    io::{self, Write as _},
    sync::{
        Arc,
        atomic::{AtomicU64, Ordering},
    },
    thread,
    time::{Duration, Instant},
};

pub(crate) use event::{Event, ObjectRef, Stage, User};
use file::RotatingFile;
use jiff::Timestamp;
use parking_lot::{Condvar, Mutex};

use crate::config::AuditLogConfig;

/// Maximum size of the events that wait for the disk.
const QUEUE_BYTES_MAX: usize = 4 << 20;
/// Pause after each write, so that a busy member writes batches instead of single events.
const BATCH_INTERVAL: Duration = Duration::from_millis(10);
/// How often an idle log deletes files that have become too old.
const PRUNE_INTERVAL: Duration = Duration::from_secs(3600);
/// Minimum interval between error messages about a failing log.
const ERROR_LOG_INTERVAL: Duration = Duration::from_secs(10);
/// How long closing waits for the queued events, so that a hung disk cannot block a shutdown.
const CLOSE_TIMEOUT: Duration = Duration::from_secs(5);
/// The status of a request whose client disconnected first, as in nginx and Kubernetes.
const CLIENT_CLOSED_REQUEST: u16 = 499;

/// A handle to a member's audit log. Cheap to clone. The default is disabled.
///
/// Dropping the last handle writes the queued events, and blocks for at most five seconds.
#[derive(Clone, Debug, Default)]
pub(crate) struct AuditLog(Option<Arc<Writer>>);

/// The numbers of events since the log was opened.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Counts {
    /// All events.
    pub events: u64,
    /// Events that were dropped because the disk failed or was too slow.
    pub dropped: u64,
}

#[derive(Debug)]
struct Writer {
    shared: Arc<Shared>,
}

#[derive(Debug, Default)]
struct Shared {
    queue: Mutex<Queue>,
    changed: Condvar,
    events: AtomicU64,
    dropped: AtomicU64,
}

#[derive(Debug, Default)]
struct Queue {
    /// Complete lines.
    lines: Vec<u8>,
    is_closed: bool,
    /// Whether the last events have been written.
    is_finished: bool,
}

impl AuditLog {
    /// Opens the log, or returns a disabled one if `config` has no path.
    ///
    /// # Errors
    /// Fails if the file or its directory cannot be created.
    pub(crate) fn open(config: &AuditLogConfig) -> io::Result<Self> {
        if config.path.as_os_str().is_empty() {
            return Ok(Self::default());
        }
        let is_stdout = config.path.as_os_str() == "-";
        let file = (!is_stdout).then(|| RotatingFile::open(config.clone())).transpose()?;
        let shared = Arc::<Shared>::default();
        let thread_shared = Arc::clone(&shared);
        let thread = thread::Builder::new().name("tripod-audit".to_owned());
        thread.spawn(move || thread_shared.write_until_closed(file))?;
        Ok(Self(Some(Arc::new(Writer { shared }))))
    }

    /// Returns whether events are written anywhere.
    #[must_use]
    pub(crate) fn is_enabled(&self) -> bool {
        self.0.is_some()
    }

    /// Returns the event counts, or `None` if the log is disabled.
    #[must_use]
    pub(crate) fn counts(&self) -> Option<Counts> {
        let Shared { events, dropped, .. } = &*self.0.as_ref()?.shared;
        Some(Counts {
            events: events.load(Ordering::Relaxed),
            dropped: dropped.load(Ordering::Relaxed),
        })
    }

    /// Starts the record of a request that has just arrived.
    #[must_use]
    pub(crate) fn start(&self, event: Event) -> Record {
        Record {
            log: self.clone(),
            event,
            stage: Stage::ResponseComplete,
            code: CLIENT_CLOSED_REQUEST,
        }
    }

    fn push(&self, line: &[u8]) {
        let Some(Writer { shared }) = self.0.as_deref() else { return };
        shared.events.fetch_add(1, Ordering::Relaxed);
        let mut queue = shared.queue.lock();
        if queue.lines.len() + line.len() > QUEUE_BYTES_MAX {
            shared.dropped.fetch_add(1, Ordering::Relaxed);
            return;
        }
        queue.lines.extend_from_slice(line);
        shared.changed.notify_one();
    }
}

impl Shared {
    /// Writes to `file`, or to standard output if there is none.
    fn write_until_closed(&self, mut file: Option<RotatingFile>) {
        let mut logged_at: Option<Instant> = None;
        loop {
            let (lines, is_closed) = {
                let mut queue = self.queue.lock();
                let is_idle = |queue: &mut Queue| queue.lines.is_empty() && !queue.is_closed;
                self.changed.wait_while_for(&mut queue, is_idle, PRUNE_INTERVAL);
                (std::mem::take(&mut queue.lines), queue.is_closed)
            };
            let mut unwritten = lines.as_slice();
            let outcome = match &mut file {
                Some(file) if lines.is_empty() => file.prune(Timestamp::now()),
                Some(file) => file.append(&mut unwritten, Timestamp::now()),
                None => io::stdout().write_all(&lines),
            };
            if let Err(error) = outcome {
                let count = unwritten.iter().filter(|byte| **byte == b'\n').count() as u64;
                let dropped = self.dropped.fetch_add(count, Ordering::Relaxed) + count;
                if logged_at.is_none_or(|at| at.elapsed() >= ERROR_LOG_INTERVAL) {
                    logged_at = Some(Instant::now());
                    tracing::error!(%error, dropped, "failed to write the audit log; dropping events. Check the disk of --audit-log-path");
                }
            }
            if is_closed {
                self.queue.lock().is_finished = true;
                self.changed.notify_one();
                return;
            }
            thread::sleep(BATCH_INTERVAL);
        }
    }
}

impl Drop for Writer {
    fn drop(&mut self) {
        let Shared { queue, changed, .. } = &*self.shared;
        let mut queue = queue.lock();
        queue.is_closed = true;
        changed.notify_one();
        changed.wait_while_for(&mut queue, |queue| !queue.is_finished, CLOSE_TIMEOUT);
        if !queue.is_finished {
            tracing::error!(
                "failed to write the audit log before stopping; check the disk of --audit-log-path"
            );
        }
    }
}

/// A request in progress. Its event is logged when it is dropped.
#[derive(Debug)]
pub(crate) struct Record {
    log: AuditLog,
    /// What is known about the request so far.
    pub event: Event,
    stage: Stage,
    code: u16,
}

impl Record {
    /// Sets the outcome. `code` is an HTTP status. Without this, the request counts as canceled.
    pub(crate) fn respond(&mut self, stage: Stage, code: u16) {
        (self.stage, self.code) = (stage, code);
    }
}

impl Drop for Record {
    fn drop(&mut self) {
        self.log.push(&self.event.to_line(self.stage, self.code, Timestamp::now()));
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn canceled_request_is_logged_before_the_log_closes() {
        let dir = tempfile::tempdir().unwrap();
        let config = AuditLogConfig { path: dir.path().join("log"), ..AuditLogConfig::default() };
        let record =
            AuditLog::open(&config).unwrap().start(Event::new("get".into(), "/".into(), None));
        drop(record);
        let event: serde_json::Value =
            serde_json::from_slice(&std::fs::read(config.path).unwrap()).unwrap();
        assert_eq!(event["responseStatus"]["code"], CLIENT_CLOSED_REQUEST);
    }

    #[test]
    fn stalled_disk_drops_events_and_does_not_block_closing() {
        let log = AuditLog(Some(Arc::new(Writer { shared: Arc::default() })));
        for _ in 0..6 {
            log.push(&vec![b'\n'; QUEUE_BYTES_MAX / 4]);
        }
        assert_eq!(log.counts(), Some(Counts { events: 6, dropped: 2 }));
        drop(log);
    }
}
