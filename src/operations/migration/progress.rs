//! What a migration reports while it runs, and at its end.

use std::{fmt, time::Duration};

use tripod_storage::Revision;

/// A step of a migration. It displays as one line for an operator.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Progress {
    /// A step has failed for `cause`, and is repeated.
    Retrying { cause: String },
    /// A snapshot of the source is arriving.
    Downloading { megabytes: u64, total: u64 },
    /// The source has compacted `revision`, which is the target's last.
    StartingOver { revision: Revision },
    /// The target has the snapshot up to `revision`. The source was at `latest`.
    Loading { revision: Revision, latest: Revision },
    /// The watch is silent, although the source has `lag` more revisions.
    Waiting { lag: Revision },
    /// The target is at `revision`, and the source has `lag` more.
    Following { revision: Revision, lag: Revision },
    /// The cutover of another command has stopped the source.
    Paused,
    /// The target is at `revision`, which is not yet close enough for the cutover.
    CatchingUp { revision: Revision },
    /// The pause begins.
    StoppingWrites,
    /// Both sides hash their history.
    Comparing { revision: Revision },
    /// The cutover has failed for `cause`, and is being undone.
    Undoing { cause: String },
    /// The cutover has happened, and the source is watched until it is stopped.
    Guarding { revision: Revision },
    /// The source cannot be watched, for `cause`.
    Unguarded { cause: String },
}

impl Progress {
    /// Returns whether steps of this kind can follow each other quickly, so that some may be left out.
    pub fn is_frequent(&self) -> bool {
        !matches!(
            self,
            Self::StartingOver { .. }
                | Self::StoppingWrites
                | Self::Comparing { .. }
                | Self::Undoing { .. }
                | Self::Guarding { .. }
        )
    }
}

impl fmt::Display for Progress {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Retrying { cause } => write!(f, "warning: {cause}; trying again"),
            Self::Downloading { megabytes, total } => {
                write!(f, "downloading a snapshot: {megabytes} of {total} MB")
            }
            Self::StartingOver { revision } => {
                write!(f, "etcd has compacted revision {revision}; starting over from the snapshot")
            }
            Self::Loading { revision, latest } => {
                write!(f, "loading the snapshot: revision {revision} of about {latest}")
            }
            Self::Waiting { lag } => write!(f, "waiting for etcd's watch: {lag} revisions behind"),
            Self::Following { revision, lag } => {
                write!(f, "following at revision {revision}, {lag} behind")
            }
            Self::Paused => f.write_str(
                "paused: a cutover has stopped etcd's writes; if it was killed, run it again, or \
                 run 'tripod migrate cancel'",
            ),
            Self::CatchingUp { revision } => write!(f, "catching up: revision {revision}"),
            Self::StoppingWrites => f.write_str("stopping etcd's writes"),
            Self::Comparing { revision } => {
                write!(f, "comparing the hashes at revision {revision}")
            }
            Self::Undoing { cause } => write!(f, "the cutover has failed: {cause}"),
            Self::Guarding { revision } => write!(
                f,
                "cut over at revision {revision}; checking that no write reaches etcd, until it is \
                 stopped"
            ),
            Self::Unguarded { cause } => write!(
                f,
                "warning: cannot check etcd: {cause}; trying again until all its members refuse \
                 connections; if they are off, press Ctrl-C"
            ),
        }
    }
}

/// How a migration's command has ended. It displays as a message for an operator.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Outcome {
    /// The target has opened at `revision`, after neither side accepted writes for `pause`.
    CutOver { revision: Revision, pause: Duration },
    /// An earlier command has opened the target, and the source is still stopped.
    AlreadyCutOver { revision: Revision },
    /// The source accepts writes, and no earlier cutover can open the target.
    Canceled,
    /// The source was watched from the cutover until it was shut down.
    SourceGone,
}

impl fmt::Display for Outcome {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::CutOver { revision, pause } => write!(
                f,
                "Cut over at revision {revision}, after a pause of {:.2} s. Redirect the clients \
                 now, before their leases expire, and then stop etcd.",
                pause.as_secs_f64(),
            ),
            Self::AlreadyCutOver { revision } => write!(
                f,
                "The cutover happened at revision {revision}. No write has reached etcd since."
            ),
            Self::Canceled => f.write_str(
                "etcd accepts writes. The new cluster keeps its copy, and rejects clients.",
            ),
            Self::SourceGone => f.write_str(
                "All of etcd's members refuse connections. No write was seen to reach etcd after \
                 the cutover.",
            ),
        }
    }
}
