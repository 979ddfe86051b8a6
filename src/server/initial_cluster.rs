//! Who founds the cluster: by flags, or by DNS.

use std::{collections::BTreeMap, fs, path::PathBuf, time::Duration};

use tripod_raft::Peer;

use super::{MEMBER_DIR, identity};
use crate::config::{Config, InitialCluster, Urls, discovery};

/// Time for DNS to say who the members are, where the log should know them.
const RESTART_DNS_TIMEOUT: Duration = Duration::from_secs(1);

/// The members that DNS names. Whoever runs needs none: nothing is found then if it does not answer at once.
pub(super) async fn discover(config: &Config) -> Result<InitialCluster, discovery::Error> {
    let lookup = Box::pin(discovery::initial_cluster(config));
    if needs_initial_cluster(config) {
        return lookup.await;
    }
    // The log knows them, unless the first start was cut short right after it made one.
    let result = tokio::time::timeout(RESTART_DNS_TIMEOUT, lookup).await;
    Ok(result.ok().and_then(Result::ok).unwrap_or_default())
}

/// The voters of the initial cluster by their derived ids.
pub(super) fn initial_peers(config: &Config) -> BTreeMap<u64, Peer> {
    let named = named_peers(config, &config.initial_cluster);
    named.into_iter().map(|(id, (_, peer))| (id, peer)).collect()
}

/// Members by their derived ids.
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

/// There is no log yet that knows the members: the first start, or one that was cut short.
fn needs_initial_cluster(config: &Config) -> bool {
    let member_dir = config.data_dir.join(MEMBER_DIR);
    let wal = config.separate_wal_dir().map_or_else(|| member_dir.join("wal"), PathBuf::from);
    let has_log = fs::read_dir(wal).is_ok_and(|mut files| files.next().is_some());
    !has_log || !identity::exists(&member_dir)
}
