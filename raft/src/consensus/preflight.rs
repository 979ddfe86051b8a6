//! Startup consistency checks of a member's stored data.

use tripod_storage::apply::LastApplied;

use crate::{
    Config, Error,
    lifecycle::Bootstrap,
    log::{applied::AppliedState, log_store::LogStore},
};

/// Checks that the log, the applied state and the bootstrap mode are consistent. For
/// [`Bootstrap::ForceNewCluster`], also removes all other members.
pub(super) fn check(
    config: &Config,
    bootstrap: &Bootstrap,
    log: &LogStore,
    last_applied: Option<&LastApplied>,
) -> Result<(), Error> {
    let applied = AppliedState::from_last_applied(last_applied)
        .map_err(|error| Error::Bootstrap(error.to_string()))?;
    if applied.removed.contains(&config.node_id) {
        return Err(Error::Removed);
    }
    let is_forced = *bootstrap == Bootstrap::ForceNewCluster;
    if let Some(divergence) = log.divergence().filter(|_| !is_forced) {
        return Err(Error::Diverged(divergence));
    }
    if applied.log_id.is_some() && log.is_pristine() {
        // A separate directory may only be a file system that is not mounted yet.
        if config.wal_dir.is_none() || crate::repair::has_log_aside(config)? {
            let dir = config.wal_dir();
            return Err(Error::LostLog(format!(
                "the store has data but the log in {} is empty",
                dir.display()
            )));
        }
        return Err(Error::Bootstrap(format!(
            "the store has data but the log in {} is empty: pass the member's previous \
             --wal-dir, or remove the member and add it again with empty directories; for a \
             single-member cluster, restore a backup into a new directory with 'tripod \
             snapshot restore FILE --data-dir DIR'",
            config.wal_dir().display()
        )));
    }
    if let Some(purged) = log.purged()
        && applied.log_id.is_none_or(|applied| applied.index < purged.index)
    {
        let applied = applied.log_id.map_or("none".to_owned(), |log_id| log_id.to_string());
        return Err(Error::CorruptState(format!(
            "the stored state has lost data: the last applied entry is {applied}, but the \
             log is purged up to {purged}"
        )));
    }
    if let Some(applied) = applied.log_id {
        // The state may have reached the disk before the log entries that replaced a previous
        // leader's.
        log.reconcile_with_applied(applied)?;
    }
    if applied.log_id.is_some() {
        log.save_membership(applied.membership.membership())?;
    }
    if is_forced {
        log.force_new_cluster(config.node_id, &applied)?;
        log.set_divergence(None)?;
    }
    Ok(())
}
