//! The format versions of the members, and raising the cluster version.

use openraft::async_runtime::WatchReceiver as _;
use tripod_storage::{command::Command, version::FormatVersion};

use super::RaftNode;
use crate::{error::ProposeError, types::NodeId};

impl RaftNode {
    /// Returns the cluster version that this member has applied.
    pub fn cluster_version(&self) -> FormatVersion {
        self.inner.shared.queues.versions.cluster()
    }

    /// Returns the highest format version that member `id` supported at its last handshake with
    /// this member, or `None` if there was none since this member started.
    pub fn member_version(&self, id: NodeId) -> Option<FormatVersion> {
        if id == self.inner.config.node_id {
            return Some(self.inner.config.format_version_max);
        }
        self.inner.shared.counters.peers.get(id).format_version_max()
    }

    /// On the leader, raises the cluster version to the highest one that all members support,
    /// including learners. Does nothing on other members, or while any member is unreachable.
    ///
    /// # Errors
    /// See [`ProposeError`].
    pub async fn raise_cluster_version(&self) -> Result<(), ProposeError> {
        let status = self.status();
        let timeout = self.inner.config.election_timeout();
        // The status may lack a member that runs, until a new leader knows that it was added.
        let membership = self.inner.raft.metrics().borrow_watched().membership_config.clone();
        let version = |(id, _): (&NodeId, _)| {
            let member = status.members.get(id)?;
            // A member that is down may come back with an older build.
            let is_up = member.since_last_ack.is_some_and(|ago| ago < timeout);
            self.member_version(*id).filter(|_| is_up || *id == status.node_id)
        };
        // `None` is the minimum of any set that contains it.
        let common = membership.nodes().map(version).min().flatten();
        let is_leader = status.leader == Some(status.node_id);
        if let Some(version) = common.filter(|common| is_leader && *common > self.cluster_version())
        {
            let command = Box::new(Command::raise_cluster_version(version));
            self.propose(Command::InTerm { term: status.term, command }).await?;
        }
        Ok(())
    }
}
