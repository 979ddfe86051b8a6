//! The initial cluster, from flags or DNS discovery.

use std::{collections::BTreeMap, fs, path::PathBuf, time::Duration};

use tripod_raft::Peer;

use super::{MEMBER_DIR, identity};
use crate::config::{Config, InitialCluster, Urls, discovery};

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

/// Returns the voters of the initial cluster, keyed by derived ID.
pub(super) fn initial_peers(config: &Config) -> BTreeMap<u64, Peer> {
    let named = named_peers(config, &config.initial_cluster);
    named.into_iter().map(|(id, (_, peer))| (id, peer)).collect()
}

/// Returns the name and URLs of each of `members`, keyed by derived ID.
pub(super) fn named_peers(
    config: &Config,
    members: &InitialCluster,
) -> BTreeMap<u64, (String, Peer)> {
    let member = |(name, urls): (&str, &Urls)| {
        let peer_urls = urls.iter_strs().map(str::to_owned).collect();
        let peer = Peer { peer_urls, ..Peer::default() };
        (identity::derive_member_id(config, urls), (name.to_owned(), peer))
    };
    members.members().map(member).collect()
}

/// Returns whether this is a first start, or a retry of one that was interrupted.
fn needs_initial_cluster(config: &Config) -> bool {
    let member_dir = config.data_dir.join(MEMBER_DIR);
    let wal = config.separate_wal_dir().map_or_else(|| member_dir.join("wal"), PathBuf::from);
    let has_log = fs::read_dir(wal).is_ok_and(|mut files| files.next().is_some());
    !has_log || !identity::exists(&member_dir)
}
