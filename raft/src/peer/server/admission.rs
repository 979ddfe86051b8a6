//! Decides whether a peer's certificate belongs to the member that it claims to be.
//!
//! The local membership may be outdated: a member replays old entries when it joins, and misses
//! changes while it is down. Only the leader can update it, so the leader must be admitted first.

use std::time::Duration;

use futures_util::{StreamExt as _, stream::FuturesUnordered};
use openraft::async_runtime::WatchReceiver as _;

use super::PeerServer;
use crate::{
    peer::identity::matches_any_url,
    queue::route::Route,
    transport::{Lane, PeerCertificate},
    types::NodeId,
    wire::Hello,
};

/// Maximum number of handshakes that query other members at once. A leader opens three lanes.
pub(super) const LOOKUPS_MAX: usize = 4;
/// How long an unsuccessful lookup keeps its slot, which limits the rate of lookups.
const LOOKUP_PENALTY: Duration = Duration::from_millis(200);

impl PeerServer {
    /// Returns whether `certificate` is valid for a host of the member that sent `hello`.
    pub(super) async fn is_member(&self, certificate: &dyn PeerCertificate, hello: &Hello) -> bool {
        // A lookup uses the info lane, and must not cause further lookups.
        let may_look_up = hello.lane != Lane::Info && hello.cluster_id == self.cluster_id;
        matches_any_url(certificate, &self.peer_urls_for(hello.from)).await
            || may_look_up && self.is_known_to_peers(certificate, hello.from).await
    }

    /// Returns the peer URLs of member `id`. If it is not known yet, returns those of all members
    /// and, without a leader, the expected ones; or those of the initial cluster until the log has this member.
    fn peer_urls_for(&self, id: NodeId) -> Vec<String> {
        let metrics = self.raft.metrics();
        let metrics = metrics.borrow_watched();
        let membership = metrics.membership_config.membership();
        if let Some(peer) = membership.get_node(&id) {
            return peer.peer_urls.clone();
        }
        let mut urls: Vec<_> =
            membership.nodes().flat_map(|(_, peer)| peer.peer_urls.clone()).collect();
        // The log of a joining member begins with members that may all be gone, and its vote may be needed.
        if membership.get_node(&self.node_id).is_none() {
            urls.clone_from(&self.initial_peer_urls);
        }
        // A member that follows a leader is up to date, and an expected host may have been removed.
        let may_be_outdated = match *self.routes.borrow() {
            Route::None => true,
            Route::Local => false,
            Route::Remote(leader) => self.is_silent(leader),
        };
        // A joining member knows no URLs, and admits any verified certificate.
        if may_be_outdated && !urls.is_empty() {
            urls.extend(self.expected_urls.iter().cloned());
        }
        urls
    }

    /// Returns whether a known member lists member `id` at a host of `certificate`.
    async fn is_known_to_peers(&self, certificate: &dyn PeerCertificate, id: NodeId) -> bool {
        let Ok(_slot) = self.lookups.try_acquire() else { return false };
        let membership = self.raft.metrics().borrow_watched().membership_config.clone();
        let others = membership.nodes().map(|(other, _)| *other);
        let others = others.filter(|other| ![self.node_id, id].contains(other));
        let mut infos: FuturesUnordered<_> =
            others.map(|other| self.network.fetch_info(other)).collect();
        while let Some(info) = infos.next().await {
            let info = info.ok().filter(|info| info.cluster_id == self.cluster_id);
            let urls = info.and_then(|mut info| info.members.remove(&id)).map(|it| it.peer_urls);
            if let Some(urls) = urls.filter(|urls| !urls.is_empty())
                && matches_any_url(certificate, &urls).await
            {
                return true;
            }
        }
        tokio::time::sleep(LOOKUP_PENALTY).await;
        false
    }
}
