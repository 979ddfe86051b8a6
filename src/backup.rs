//! Backups: snapshot files in a directory or in S3-compatible storage, taken on a schedule.
//!
//! | module | contents |
//! |---|---|
//! | `name` | file names |
//! | `policy` | who takes a backup and when, what is deleted, when the alarm is raised |
//! | `scheduler` | the leader's coordination, and each member's worker |
//! | `target`, `directory`, `s3` | where backups are kept |
//! | `file`, `throttle` | writing and verifying a file at a limited rate |
//!
//! Invariants:
//! - a backup is listed only after it has been read back and verified;
//! - backups are deleted only after a newer one is listed, and only those that the cluster's own
//!   history has recorded;
//! - a backup never takes the last `reserve-bytes` of a disk, and no failure stops the member.
//!
//! [`Target`] blocks, so call it from a thread of its own.

mod directory;
mod error;
mod file;
mod name;
mod policy;
#[cfg(feature = "s3")]
mod s3;
mod scheduler;
mod target;
mod throttle;

pub(crate) use scheduler::Scheduler;
pub use scheduler::{Monitor, Stats};

pub use self::{
    error::Error,
    file::{Output, verify},
    name::{Name, Series},
    target::{Entry, Exported, Job, Target},
    throttle::Throttle,
};
