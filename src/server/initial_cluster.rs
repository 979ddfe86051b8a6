//! Derives the members of the initial cluster from the configuration.

use std::collections::BTreeMap;

use tripod_raft::Peer;

use super::identity;
use crate::config::{Config, InitialCluster, Urls};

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
