//! The whole cluster as its leader sees it, from whichever member is asked.

use std::{
    fmt,
    sync::{Arc, OnceLock},
};

use bytes::Bytes;
use serde::{Deserialize, Serialize};
use tripod_raft::{RaftNode, SiteLoss};
use tripod_storage::{auth::AccessRequest, codec};

use super::{Client, ClientResult, Error};

/// Number of this question among the leader's.
const CALL_OVERVIEW: u8 = 4;

/// Everybody, and what would be gone with a site.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Overview {
    /// The leader's member id.
    pub leader: u64,
    /// All members, by id.
    pub members: Vec<MemberOverview>,
    /// What the loss of each site would take with it.
    pub site_losses: Vec<SiteLoss>,
    /// What runs where, if the member that was asked serves Kubernetes' API.
    pub workloads: Vec<Workload>,
}

/// What Kubernetes' API knows of one center.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Workload {
    /// Its name; empty for nodes that do not say where they stand.
    pub center: String,
    /// Nodes that are ready.
    pub nodes: u32,
    /// Pods on all of its nodes.
    pub pods: u32,
}

/// Counts what runs where.
type WorkloadCounter = Box<dyn Fn() -> Vec<Workload> + Send + Sync>;

/// Counts, once Kubernetes' API is served.
#[derive(Clone, Default)]
pub(crate) struct Workloads(Arc<OnceLock<WorkloadCounter>>);

impl fmt::Debug for Workloads {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_tuple("Workloads").field(&self.0.get().is_some()).finish()
    }
}

/// One member.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct MemberOverview {
    /// Its id.
    pub id: u64,
    /// Its name; empty before it first started.
    pub name: String,
    /// Its center, where one is configured.
    pub center: String,
    /// Its site, where one is configured.
    pub site: String,
    /// It has no vote.
    pub is_learner: bool,
    /// Log entries that it does not have on disk yet.
    pub lag_entries: u64,
    /// Milliseconds since it answered.
    pub last_contact_ms: u64,
}

impl Client {
    /// Asks the leader.
    ///
    /// # Errors
    /// [`Error::Rejected`] for callers that are no user; [`Error::NoLeader`] after a while without one.
    pub async fn overview(&self) -> ClientResult<Overview> {
        self.check_permission(&AccessRequest::Authenticated)?;
        let response =
            self.node.call_leader(CALL_OVERVIEW, Bytes::new()).await.map_err(Error::from)?;
        // Only members of another version would answer otherwise.
        let overview: Overview = codec::decode(&response).map_err(|_| Error::NoLeader)?;
        let workloads = self.workloads.0.get().map(|count| count()).unwrap_or_default();
        Ok((self.current_header(), Overview { workloads, ..overview }))
    }

    /// Has all clients of this member tell what runs where.
    pub(crate) fn set_workload_counter(&self, count: WorkloadCounter) {
        // The API is served once.
        let _ = self.workloads.0.set(count);
    }
}

/// Answers the question on the leader.
pub(crate) fn register_handler(node: &RaftNode) {
    let weak = node.downgrade();
    node.on_call(CALL_OVERVIEW, move |_| {
        let overview = weak.upgrade().map(|node| codec::encode(&local_overview(&node)));
        Box::pin(async move { overview.unwrap_or_default().into() })
    });
}

fn local_overview(node: &RaftNode) -> Overview {
    let status = node.status();
    let ms = |time: std::time::Duration| u64::try_from(time.as_millis()).unwrap_or(u64::MAX);
    let state = node.state().read();
    let member = |(id, member): (&u64, &tripod_raft::MemberStatus)| {
        let is_self = *id == status.node_id;
        let lag_entries = status.last_log_index.saturating_sub(member.match_index.unwrap_or(0));
        MemberOverview {
            id: *id,
            name: state
                .member_attributes(*id)
                .map(|attributes| attributes.name.clone())
                .unwrap_or_default(),
            center: member.peer.center.clone(),
            site: member.peer.site.clone(),
            is_learner: member.is_learner,
            lag_entries: if is_self { 0 } else { lag_entries },
            last_contact_ms: if is_self { 0 } else { member.acknowledged_ago.map_or(u64::MAX, ms) },
        }
    };
    Overview {
        leader: status.node_id,
        members: status.members.iter().map(member).collect(),
        site_losses: node.site_losses(),
        workloads: Vec::new(),
    }
}
