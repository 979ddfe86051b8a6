//! What a member is to its cluster, where it stands, and what the others would lack without its site.

use std::{collections::BTreeSet, time::Duration};

use openraft::async_runtime::WatchReceiver;
use serde::{Deserialize, Serialize};

use super::RaftNode;
use crate::{
    ReplicationLag, Status, error::MemberError, leadership::Leadership, members::Change,
    types::NodeId,
};

/// What would be gone with all members of a site.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct SiteLoss {
    /// The site.
    pub site: String,
    /// Acknowledged writes that no other site has on disk, as far as the leader knows.
    pub lag: ReplicationLag,
}

impl RaftNode {
    /// Whether this member leads, as something to wait for.
    pub fn leadership(&self) -> Leadership {
        Leadership::new(self.inner.raft.server_metrics())
    }

    /// Changes where a member stands.
    ///
    /// # Errors
    /// [`MemberError`].
    pub async fn set_location(
        &self,
        id: NodeId,
        center: String,
        site: String,
    ) -> Result<(), MemberError> {
        self.change(Change::SetLocation(id, center, site)).await
    }

    /// Takes the votes of members that are lost for now. They stay as learners, and vote again once they have caught up.
    ///
    /// # Errors
    /// [`MemberError`].
    pub async fn demote_voters(&self, ids: BTreeSet<NodeId>) -> Result<(), MemberError> {
        self.change(Change::Demote(ids)).await
    }

    /// Waits until `needed` of `members` have the log up to `index` on disk, as far as this member knows as the leader;
    /// false after `patience`.
    pub async fn wait_replicated(
        &self,
        index: u64,
        members: &[NodeId],
        needed: usize,
        timeout: Duration,
    ) -> bool {
        let mut metrics = self.inner.raft.metrics();
        let replicated = async {
            loop {
                let replicas = {
                    let current = metrics.borrow_and_update();
                    let matched = |id: &&NodeId| {
                        let progress =
                            current.replication.as_ref().and_then(|by_member| by_member.get(*id));
                        progress.copied().flatten().is_some_and(|matched| matched.index >= index)
                    };
                    members.iter().filter(matched).count()
                };
                if replicas >= needed || metrics.changed().await.is_err() {
                    return replicas >= needed;
                }
            }
        };
        tokio::time::timeout(timeout, replicated).await.unwrap_or(false)
    }

    /// What whoever has the log up to the index `from` lacks of that up to `to`.
    pub fn replication_lag(&self, from: u64, to: u64) -> ReplicationLag {
        self.inner.log.lag(from, to)
    }

    /// What the loss of each site would take with it, by name; nothing where this member does not lead or all
    /// members stand in one site.
    pub fn site_losses(&self) -> Vec<SiteLoss> {
        if !self.is_leader() {
            return Vec::new();
        }
        let status = self.status();
        let surviving = surviving_indexes(&status);
        let loss = |(site, index)| SiteLoss {
            site,
            lag: self.inner.log.lag(index, status.committed_index),
        };
        surviving.into_iter().map(loss).collect()
    }
}

/// By site: the last index that a member elsewhere has on disk.
fn surviving_indexes(status: &Status) -> Vec<(String, u64)> {
    let sites: BTreeSet<&str> = status
        .members
        .values()
        .map(|member| member.peer.site.as_str())
        .filter(|site| !site.is_empty())
        .collect();
    if sites.len() < 2 {
        return Vec::new();
    }
    let surviving = |site: &str| {
        let others = status.members.iter().filter(|(_, member)| member.peer.site != site);
        let matched = others.map(|(id, member)| match *id == status.node_id {
            true => status.last_log_index,
            false => member.match_index.unwrap_or(0),
        });
        matched.max().unwrap_or(0)
    };
    sites.into_iter().map(|site| (site.to_owned(), surviving(site))).collect()
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::{MemberStatus, Peer};

    #[test]
    fn surviving_index_is_highest_in_other_sites() {
        let member = |site: &str, match_index| MemberStatus {
            peer: Peer { site: site.to_owned(), ..Peer::default() },
            match_index,
            ..MemberStatus::default()
        };
        let members = [
            (1, member("east", None)),
            (2, member("east", Some(99))),
            (3, member("west", Some(90))),
            (4, member("west", Some(95))),
        ];
        let mut status = Status {
            node_id: 1,
            last_log_index: 100,
            members: members.into(),
            ..Status::default()
        };
        let surviving = |status: &Status| {
            surviving_indexes(status).into_iter().map(|(_, index)| index).collect::<Vec<_>>()
        };
        assert_eq!(surviving(&status), [95, 100]);
        status.members.retain(|id, _| *id < 3);
        assert_eq!(surviving(&status), [], "one site has nothing to compare with");
    }
}
