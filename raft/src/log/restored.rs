//! Creates the log of a member that was restored from a snapshot file.
//!
//! The restored state is treated as the result of the first log entry, which holds the initial
//! membership. That entry is marked as purged, so members that join later receive a snapshot.

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::Arc,
};

use tripod_storage::apply::LastApplied;

use crate::{
    Config, Error, NodeId, Peer,
    fatal::Fatal,
    log::{
        applied::AppliedState,
        log_store::{DurableIndex, LogStore},
    },
    types::{Membership, log_id},
};

/// Creates the log of one member of a new cluster whose voters are `members`, and returns the
/// [`LastApplied`] for its restored state. All members must use the same map.
///
/// # Errors
/// Fails if a log already exists or cannot be written.
pub fn bootstrap_restored(
    config: &Config,
    members: BTreeMap<NodeId, Peer>,
) -> Result<LastApplied, Error> {
    bootstrap_restored_with_learners(config, members, BTreeMap::new())
}

/// Like [`bootstrap_restored`], for a cluster that also starts with `learners`.
///
/// # Errors
/// Same as [`bootstrap_restored`].
pub fn bootstrap_restored_with_learners(
    config: &Config,
    mut members: BTreeMap<NodeId, Peer>,
    learners: BTreeMap<NodeId, Peer>,
) -> Result<LastApplied, Error> {
    let voters: BTreeSet<NodeId> = members.keys().copied().collect();
    members.extend(learners);
    let membership = Membership::new(vec![voters], members)
        .map_err(|error| Error::Bootstrap(error.to_string()))?;
    // Errors are returned to the caller; there is no running member to stop.
    let fatal = Fatal::new(Arc::new(|_| {}));
    let log = LogStore::open(config, DurableIndex::default(), fatal)?;
    log.claim(config.cluster_id, config.node_id)?;
    // The log ID that openraft gives the initial membership.
    let initial = log_id(0, 0);
    log.start_after(initial)?;
    log.close();
    Ok(AppliedState::initial(initial, membership))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn log_is_bootstrapped_once_and_records_owner() {
        let dir = tempfile::tempdir().unwrap();
        let config = Config::new(1, 9, dir.path().to_owned());
        let members =
            BTreeMap::from([(1, Peer::from_url("http://a:1")), (2, Peer::from_url("http://b:1"))]);
        let last_applied = bootstrap_restored(&config, members.clone()).unwrap();
        let applied = AppliedState::from_last_applied(Some(&last_applied)).unwrap();
        assert_eq!(applied.log_id, Some(log_id(0, 0)));
        assert_eq!(applied.membership.voter_ids().collect::<Vec<_>>(), [1, 2]);
        assert!(bootstrap_restored(&config, members.clone()).is_err(), "log already exists");
        let other = Config::new(2, 9, dir.path().to_owned());
        assert!(bootstrap_restored(&other, members).is_err(), "log belongs to another member");
        let fatal = Fatal::new(Arc::new(|_| {}));
        let log = LogStore::open(&config, DurableIndex::default(), fatal).unwrap();
        assert!(log.has_only_initial_entry(), "counts as a new member until it has an entry");
    }
}
