//! Serves the lane of members that have no ID yet.

use std::io;

use openraft::async_runtime::WatchReceiver as _;

use super::{PeerServer, Writer, reply_frame, send};
use crate::{
    peer::info::{ClusterInfo, ClusterMember},
    types::{NodeId, Peer, voters},
};

impl PeerServer {
    /// Sends the cluster information, which is the only message on this lane.
    pub(super) async fn serve_info(&self, mut writer: Writer) -> io::Result<()> {
        let info = self.info();
        send(&mut writer, &reply_frame(0, &info)?).await
    }

    fn info(&self) -> ClusterInfo {
        let metrics = self.raft.metrics();
        let membership = metrics.borrow_watched().membership_config.clone();
        let membership = membership.membership();
        let voters = voters(membership);
        let state = self.state.read();
        let member = |(id, peer): (&NodeId, &Peer)| {
            let name = state.member_attributes(*id).map(|attributes| attributes.name.clone());
            let member = ClusterMember {
                name: name.unwrap_or_default(),
                peer_urls: peer.peer_urls.clone(),
                is_learner: !voters.contains(id),
            };
            (*id, member)
        };
        // A new member replays the memberships of the past until it reaches its own addition. It must
        // not offer their unused IDs to a joining member.
        let is_listed = membership.get_node(&self.node_id).is_some();
        let members = membership.nodes().map(member);
        ClusterInfo {
            cluster_id: self.cluster_id,
            members: members.filter(|(_, it)| is_listed || !it.name.is_empty()).collect(),
            removed: self.shared.removed(),
        }
    }
}
