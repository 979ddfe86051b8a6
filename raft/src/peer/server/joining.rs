//! Serves the lane of members that have no ID yet.

use std::{io, time::Duration};

use openraft::{Instant as _, async_runtime::WatchReceiver as _};
use tokio::sync::oneshot;

use super::{HELLO_TIMEOUT, PeerServer, Reader, Writer, decode, reply_frame, send, unexpected};
use crate::{
    members::Change,
    peer::{
        addresses::same_urls,
        info::{ClusterInfo, ClusterMember, JoinRequest},
    },
    queue::{responses::Dest, route::Route},
    types::{NodeId, Peer, added_members, voters},
    wire::kind,
};

impl PeerServer {
    /// Sends the cluster information, and then serves the request to join that may follow.
    pub(super) async fn serve_info(
        &self,
        mut reader: Reader,
        mut writer: Writer,
    ) -> io::Result<()> {
        let info = self.info();
        send(&mut writer, &reply_frame(0, &info)?).await?;
        let Some(token) = self.join_token else { return Ok(()) };
        // Most peers only want the information, and hang up.
        let Ok(Some(frame)) = reader.next_within(HELLO_TIMEOUT).await else { return Ok(()) };
        if frame.kind != kind::JOIN {
            return Err(unexpected(frame.kind));
        }
        let result = match frame.id == token {
            true => self.admit(decode(&frame.body)?, &info).await,
            false => Err("its cluster has another --initial-cluster-token".to_owned()),
        };
        send(&mut writer, &reply_frame(frame.id, &result)?).await
    }

    /// Adds the requester, in place of the member that `seen` lists at its address. A delayed
    /// request therefore cannot replace a member that has joined since.
    async fn admit(&self, request: JoinRequest, seen: &ClusterInfo) -> Result<(), String> {
        let JoinRequest { id, peer_urls } = request;
        if *self.routes.borrow() != Route::Local {
            return Err("it is not the leader".to_owned());
        }
        // A change that cannot commit would stay in the log, and block all others.
        let (sender, confirmed) = oneshot::channel();
        self.shared.queues.read(Dest::Remote(sender)).map_err(|error| error.to_string())?;
        if !matches!(confirmed.await, Ok(Ok(_))) {
            return Err("it has no quorum".to_owned());
        }
        let old = seen.members.iter().find(|(_, it)| same_urls(&it.peer_urls, &peer_urls));
        let change = match old {
            Some((old, _)) if self.responds(*old) => {
                return Err("a member at these peer URLs still responds".to_owned());
            }
            Some((old, _)) => Change::Replace(*old, id),
            None => Change::AddVoter(id, Peer { peer_urls, ..Peer::default() }),
        };
        self.members.change_locally(change).await.map_err(|error| error.to_string())
    }

    /// Replacing a member that runs could leave a joint configuration without a quorum.
    fn responds(&self, id: NodeId) -> bool {
        let acked_at =
            self.raft.metrics().borrow_watched().heartbeat.as_ref().and_then(|it| *it.get(&id)?);
        let timeout = Duration::from_millis(self.raft.config().election_timeout_min);
        acked_at.is_some_and(|at| at.elapsed() < timeout)
    }

    fn info(&self) -> ClusterInfo {
        let metrics = self.raft.metrics();
        let metrics = metrics.borrow_watched().clone();
        let membership = metrics.membership_config.membership();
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
        let members = added_members(&metrics).map(member);
        ClusterInfo {
            cluster_id: self.cluster_id,
            members: members.filter(|(_, it)| is_listed || !it.name.is_empty()).collect(),
            removed: self.shared.removed(),
        }
    }
}
