//! Fatal errors. The first one is reported, and the member acknowledges nothing afterward.

use std::{
    fmt,
    sync::{
        Arc,
        atomic::{AtomicBool, Ordering},
    },
};

/// Called once, with the cause, when the member must stop serving immediately: a disk error, a
/// corrupt record or an unexpected Raft exit. May be called on any thread and must not block. It
/// should log the cause and exit the process.
pub type FatalHook = Arc<dyn Fn(&str) + Send + Sync>;

/// The message passed to the hook when the member learns that it was removed. This is not a fault.
pub const REMOVED: &str = "the member has been permanently removed from the cluster: its data can no longer be used; \
 to rejoin, add it as a new member and start it with an empty data directory";

/// The hook and whether it was called.
#[derive(Clone)]
pub(crate) struct Fatal {
    inner: Arc<(FatalHook, AtomicBool)>,
}

impl Fatal {
    pub(crate) fn new(hook: FatalHook) -> Self {
        Self { inner: Arc::new((hook, AtomicBool::new(false))) }
    }

    /// Reports `error` if it is the first, and converts it to the I/O error that openraft's storage
    /// traits require.
    pub(crate) fn report(&self, error: &(dyn std::error::Error + 'static)) -> std::io::Error {
        let mut message = error.to_string();
        let mut cause = error.source();
        while let Some(inner) = cause {
            message.push_str(": ");
            message.push_str(&inner.to_string());
            cause = inner.source();
        }
        self.report_message(&message);
        std::io::Error::other(message)
    }

    /// Like [`Fatal::report`], but takes a message.
    pub(crate) fn report_message(&self, message: &str) {
        if !self.inner.1.swap(true, Ordering::SeqCst) {
            tracing::error!(error = message, "fatal error, stopping member");
            (self.inner.0)(message);
        }
    }

    /// Returns whether a fatal error has been reported.
    pub(crate) fn has_failed(&self) -> bool {
        self.inner.1.load(Ordering::SeqCst)
    }
}

impl fmt::Debug for Fatal {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Fatal").field("has_failed", &self.has_failed()).finish_non_exhaustive()
    }
}
