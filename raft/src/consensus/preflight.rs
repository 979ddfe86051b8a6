//! Whether a member may begin with what it has stored.

use tripod_storage::apply::LastApplied;

use crate::{
    Config, Error, applied::AppliedState, fatal::REMOVED, lifecycle::Bootstrap, log_store::LogStore,
};

/// Holds log and applied state against each other and against what is asked for, and cuts the
/// membership down for [`Bootstrap::Alone`].
pub(super) fn check(
    config: &Config,
    bootstrap: &Bootstrap,
    log: &LogStore,
    mark: Option<&LastApplied>,
) -> Result<(), Error> {
    let applied =
        AppliedState::from_mark(mark).map_err(|error| Error::Bootstrap(error.to_string()))?;
    if applied.removed.contains(&config.node_id) {
        return Err(Error::Bootstrap(REMOVED.into()));
    }
    if applied.log_id.is_some() && log.is_pristine() {
        return Err(Error::Bootstrap(format!(
            "the data is there but the log in {} is empty: give the --wal-dir the member had, or \
             remove the member and add it again with empty directories; where it is alone, restore a backup \
             into a new directory with 'tripod snapshot restore FILE --data-dir DIR'",
            config.wal_dir().display()
        )));
    }
    if let Some(purged) = log.purged()
        && applied.log_id.is_none_or(|applied| applied.index < purged.index)
    {
        let applied = applied.log_id.map_or("none".to_owned(), |log_id| log_id.to_string());
        return Err(Error::CorruptState(format!(
            "the stored state has lost data: it ends at {applied}, and the log begins behind {purged}"
        )));
    }
    if let Some(applied) = applied.log_id {
        // The state may have been on the disk before the log that took the place of another leader's.
        log.reconcile_with_applied(applied)?;
    }
    if applied.log_id.is_some() {
        log.save_membership(applied.membership.membership())?;
    }
    if *bootstrap == Bootstrap::ForceNewCluster {
        log.force_new_cluster(config.node_id, &applied)?;
    }
    Ok(())
}
