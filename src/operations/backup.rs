//! Finds and verifies the backups of [`crate::backup`], and takes one outside the schedule.

mod catalog;
mod create;

use std::{
    cell::Cell,
    fmt, io,
    path::PathBuf,
    time::{Duration, Instant, SystemTimeError},
};

use tokio::{task::JoinError, time::error::Elapsed};

pub use self::{
    catalog::{Catalog, LATEST, LocalBackup},
    create::{Plan, Stored},
};
use super::remote;
use crate::backup::Throttle;

const PROGRESS_INTERVAL: Duration = Duration::from_secs(5);

/// Why no backup was found, verified or taken.
#[derive(Debug, thiserror::Error)]
pub enum Error {
    #[error(transparent)]
    Backup(#[from] crate::backup::Error),
    #[error("there are no backups in {}", .0.join(", "))]
    Empty(Vec<String>),
    #[error("{0} is neither a file nor a backup that 'tripod backup list' shows")]
    NotFound(String),
    #[error("the target has backups of both {0} and {1}; select one with --backup")]
    SeveralClusters(String, String),
    #[error(
        "{newest} is the newest backup, but {ahead} has a higher revision and another cluster ID, \
         as after a promotion; select one with --backup"
    )]
    SeveralEpochs { newest: String, ahead: String },
    #[error("cannot open backup {}", .0.display())]
    Open(PathBuf, #[source] io::Error),
    #[error(transparent)]
    Client(#[from] remote::error::Error),
    #[error("cannot reach {0}")]
    Unreachable(String, #[source] remote::error::Error),
    #[error("cannot start a snapshot")]
    Snapshot(#[source] remote::error::Error),
    #[error(transparent)]
    Timeout(#[from] Elapsed),
    #[error(transparent)]
    Clock(#[from] SystemTimeError),
    #[error(transparent)]
    Task(#[from] JoinError),
}

/// Progress, or a problem that stops nothing. It displays as one line for an operator.
#[derive(Debug)]
pub enum Progress {
    /// Repeated every five seconds.
    Transferred { bytes: u64 },
    /// The member that a backup is taken from knows no leader.
    NoLeader,
    /// The remains of earlier backups stay in the target.
    NotCleaned(crate::backup::Error),
    /// A downloaded file stays on this machine.
    NotDeleted(PathBuf, io::Error),
}

impl fmt::Display for Progress {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Transferred { bytes } => write!(f, "{} MiB read and written so far", bytes >> 20),
            Self::NoLeader => f.write_str(
                "warning: the member has no leader, so the backup may lack recent writes",
            ),
            Self::NotCleaned(error) => write!(f, "warning: {}", super::display_chain(error)),
            Self::NotDeleted(path, error) => {
                write!(f, "warning: cannot delete {}: {error}", path.display())
            }
        }
    }
}

/// Returns a throttle that reports the progress of a long operation.
fn throttle(bytes_per_second: u64, on_progress: fn(Progress)) -> Throttle {
    let reported = Cell::new(Instant::now());
    Throttle::new(bytes_per_second, move |bytes| {
        if reported.get().elapsed() >= PROGRESS_INTERVAL {
            reported.set(Instant::now());
            on_progress(Progress::Transferred { bytes });
        }
        true
    })
}
