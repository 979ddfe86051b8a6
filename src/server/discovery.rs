//! Bootstraps the initial cluster from DNS SRV records.

use std::{fs, path::PathBuf, time::Duration};

use super::{MEMBER_DIR, identity};
use crate::config::{Config, InitialCluster, discovery};

/// DNS discovery timeout on a restart, when the log normally has the membership.
const RESTART_DNS_TIMEOUT: Duration = Duration::from_secs(1);

/// Discovers the initial cluster through DNS. On a restart this is best effort, and a failure gives
/// an empty result.
pub(super) async fn discover(config: &Config) -> Result<InitialCluster, discovery::Error> {
    let lookup = Box::pin(discovery::initial_cluster(config));
    if needs_initial_cluster(config) {
        return lookup.await;
    }
    // The log has the membership, unless the first start was interrupted right after creating it.
    let result = tokio::time::timeout(RESTART_DNS_TIMEOUT, lookup).await;
    Ok(result.ok().and_then(Result::ok).unwrap_or_default())
}

/// Returns whether this is a first start, or a retry of one that was interrupted.
fn needs_initial_cluster(config: &Config) -> bool {
    let member_dir = config.data_dir.join(MEMBER_DIR);
    let wal = config.separate_wal_dir().map_or_else(|| member_dir.join("wal"), PathBuf::from);
    let has_log = fs::read_dir(wal).is_ok_and(|mut files| files.next().is_some());
    !has_log || !identity::exists(&member_dir)
}
