//! Leadership, member locations and replication lag between sites.

use std::{collections::BTreeSet, time::Duration};

use openraft::async_runtime::WatchReceiver;
use serde::{Deserialize, Serialize};

use super::RaftNode;
use crate::{
    ReplicationLag, Status, error::MemberError, leadership::Leadership, members::Change,
    types::NodeId,
};

/// The data that would be lost if an entire site failed.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct SiteLoss {
    /// The site's name.
    pub site: String,
    /// Acknowledged writes that no other site has on disk, as far as the leader knows.
    pub lag: ReplicationLag,
}

impl RaftNode {
    /// Subscribes to this member's leadership changes.
    pub fn leadership(&self) -> Leadership {
        Leadership::new(self.inner.leader_states.clone())
    }

    /// Sets a member's center and site.
    ///
    /// # Errors
    /// See [`MemberError`].
    pub async fn set_location(
        &self,
        id: NodeId,
        center: String,
        site: String,
    ) -> Result<(), MemberError> {
        self.change(Change::SetLocation(id, center, site)).await
    }

    /// Demotes members other than the leader to learners. After an error, call it again even if they
    /// are learners by then: they would otherwise be promoted automatically.
    ///
    /// # Errors
    /// See [`MemberError`].
    pub async fn demote_voters(&self, ids: BTreeSet<NodeId>) -> Result<(), MemberError> {
        self.change(Change::Demote(ids)).await
    }

    /// On the leader, replaces the member `old`, which has lost its data, with a learner at the same
    /// address. If `old` was a voter, `new` becomes one as soon as it has caught up.
    ///
    /// # Errors
    /// See [`MemberError`].
    pub async fn replace(&self, old: NodeId, new: NodeId) -> Result<(), MemberError> {
        self.inner.members.change_locally(Change::Replace(old, new)).await
    }

    /// Returns whether the log has an entry of `term` at `index`.
    pub fn has_entry(&self, term: u64, index: u64) -> bool {
        self.inner.log.term_at(index).is_ok_and(|found| found == Some(term))
    }

    /// On the leader, waits until `needed` of `members` have persisted the log up to `index`.
    /// Returns `false` on timeout.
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

    /// On the leader, returns the committed entries that a member at `match_index` lacks.
    pub fn lag(&self, match_index: u64, committed_index: u64) -> ReplicationLag {
        self.inner.log.lag(match_index, committed_index)
    }

    /// Returns the potential data loss for each site, sorted by name. Empty unless this member is
    /// the leader of a multi-site cluster.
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

/// Returns, for each site, the highest index persisted outside it.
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
        assert!(surviving(&status).is_empty(), "single site");
    }
}
