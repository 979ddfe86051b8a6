//! Fatal errors. The first one is reported, and the member acknowledges nothing afterward.

use std::{
    fmt,
    sync::{
        Arc,
        atomic::{AtomicBool, Ordering},
    },
};

use serde::{Deserialize, Serialize};

use crate::types::{LogPosition, NodeId};

/// Called once, with the cause, when the member must stop serving immediately. May be called on any
/// thread and must not block. It should shut the member down.
pub type FatalHook = Arc<dyn Fn(&Failure) + Send + Sync>;

/// The reason that a running member stopped itself.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum Failure {
    /// The member was removed from its cluster. This is not a fault.
    #[error(
        "the member has been permanently removed from the cluster: its data can no longer be \
         used; to rejoin, add it as a new member and start it with an empty data directory"
    )]
    Removed,
    /// The member has committed entries that its leader lacks.
    #[error(transparent)]
    Diverged(Divergence),
    /// A disk error, a corrupt record or an unexpected exit of Raft.
    #[error("{0}")]
    Fault(String),
}

/// The evidence that a member's history differs from its cluster's.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize, thiserror::Error)]
#[error(
    "the history of member {member_id:x} has diverged: it has committed entry {} of term {}, \
     and conflicts with leader {leader_id:x} of term {leader_term}. Another member's data \
     directory probably went back in time, as after a machine snapshot is restored, so the \
     cluster may lack acknowledged writes. This member keeps them and does not serve. To read \
     them, start a copy of its data with --force-new-cluster on other ports; to rejoin, move its \
     data aside, remove the member and add it again",
    committed.index,
    committed.term
)]
pub struct Divergence {
    /// The member that stopped.
    pub member_id: NodeId,
    /// Its last committed entry.
    pub committed: LogPosition,
    /// The leader that lacks that entry, or has won a term that another leader had.
    pub leader_id: NodeId,
    /// That leader's term.
    pub leader_term: u64,
}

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
        self.report_failure(&Failure::Fault(message.to_owned()));
    }

    /// Reports `failure` if it is the first.
    pub(crate) fn report_failure(&self, failure: &Failure) {
        if !self.inner.1.swap(true, Ordering::SeqCst) {
            tracing::error!(error = %failure, "fatal error, stopping member");
            (self.inner.0)(failure);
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
