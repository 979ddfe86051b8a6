//! What an operator does to a cluster from outside. Each operation takes a plan, reports its
//! progress to a callback, and returns a typed result. Nothing here prints or reads arguments.
//!
//! | module | contents |
//! |---|---|
//! | [`backup`] | finding, verifying and taking backups |
//! | [`certificates`] | a directory of certificates, and the rotation of its CA |
//! | [`migration`] | the copy of a running etcd, and the cutover |
//! | [`remote`] | the gRPC client |
//! | [`restore`] | the restore of all members of a deployment |
//! | [`undo`] | the return of keys to an earlier state |

pub mod backup;
pub mod certificates;
pub mod migration;
pub mod remote;
pub mod restore;
pub mod undo;

use std::error::Error;

/// The source of an error that callers only display.
type Cause = Box<dyn Error + Send + Sync>;

/// Formats an error with all its causes.
fn display_chain(error: &(dyn Error + 'static)) -> String {
    let causes = std::iter::successors(Some(error), |&error| error.source());
    causes.map(ToString::to_string).collect::<Vec<_>>().join(": ")
}
