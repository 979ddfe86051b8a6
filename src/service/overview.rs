//! The leader's view of the cluster, available from any member.

use std::{
    fmt,
    sync::{Arc, OnceLock},
};

use bytes::Bytes;
use serde::{Deserialize, Serialize};
use tripod_common::durability::Durability;
use tripod_raft::{RaftNode, SiteLoss};
use tripod_storage::{auth::AccessRequest, codec, command::AlarmKind};

use super::{ClientResult, Error, Service};
use crate::centers::member::durability::is_alone;

/// ID of the leader RPC that returns the overview.
const CALL_OVERVIEW: u8 = 4;

/// Cluster members, replication lag and workloads.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Overview {
    /// The leader's member ID.
    pub leader: u64,
    /// All members, ordered by ID.
    pub members: Vec<MemberOverview>,
    /// The committed writes that exist only in each site, whether acknowledged yet or not.
    pub site_losses: Vec<SiteLoss>,
    /// Nodes and pods per center, if the queried member serves the Kubernetes API.
    pub workloads: Vec<Workload>,
}

/// The Kubernetes workload of one center.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Workload {
    /// Center name, or empty for nodes without one.
    pub center: String,
    /// Number of ready nodes.
    pub nodes: u32,
    /// Number of pods on the center's nodes.
    pub pods: u32,
}

/// What a member reports about its Kubernetes API.
pub(crate) trait KubernetesState: Send + Sync {
    /// Counts nodes and pods per center.
    fn workloads(&self) -> Vec<Workload>;
    /// Says why the API refuses work for lack of memory, if it does.
    fn memory_shortage(&self) -> Option<&'static str>;
    /// Says which controllers have failed or are stuck, if any.
    fn controller_failure(&self) -> Option<String>;
}

/// Holds the state of the Kubernetes API once that has started.
#[derive(Clone, Default)]
pub(crate) struct Workloads(Arc<OnceLock<Box<dyn KubernetesState>>>);

impl Workloads {
    pub(crate) fn memory_shortage(&self) -> Option<String> {
        self.0.get()?.memory_shortage().map(str::to_owned)
    }

    pub(crate) fn controller_failure(&self) -> Option<String> {
        self.0.get()?.controller_failure()
    }
}

impl fmt::Debug for Workloads {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_tuple("Workloads").field(&self.0.get().is_some()).finish()
    }
}

/// The leader's view of one member.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct MemberOverview {
    /// Member ID.
    pub id: u64,
    /// Member name. Empty until the member has started.
    pub name: String,
    /// Data center, if configured.
    pub center: String,
    /// Site, if configured.
    pub site: String,
    /// Whether the member is a non-voting learner.
    pub is_learner: bool,
    /// Number of log entries that the member has not yet persisted.
    pub lag_entries: u64,
    /// Milliseconds since the member last responded.
    pub last_contact_ms: u64,
}

impl Service {
    /// Fetches the cluster overview from the leader.
    ///
    /// # Errors
    /// Returns [`Error::Rejected`] if the caller is not authenticated, and [`Error::NoLeader`] if
    /// no leader is elected in time.
    #[doc(hidden)]
    pub async fn overview(&self) -> ClientResult<Overview> {
        self.check_permission(&AccessRequest::Authenticated)?;
        let overview = Overview { workloads: self.workloads(), ..self.leader_overview().await? };
        Ok((self.current_header(), overview))
    }

    /// Like [`Service::overview`], but without authorization or workloads.
    pub(crate) async fn leader_overview(&self) -> Result<Overview, Error> {
        let response =
            self.node.call_leader(CALL_OVERVIEW, Bytes::new()).await.map_err(Error::from)?;
        // Decoding fails only if the leader runs a different version.
        codec::decode(&response).map_err(|_| Error::NoLeader)
    }

    /// Counts the nodes and pods in this member's watch cache. Needs no leader.
    pub(crate) fn workloads(&self) -> Vec<Workload> {
        self.workloads.0.get().map(|state| state.workloads()).unwrap_or_default()
    }

    /// Returns whether writes that name no durability are acknowledged once two sites have them, or
    /// `None` if there is only one site.
    pub(crate) fn sites_in_sync(&self) -> Option<bool> {
        let (layout, policy) = (self.site_policy.layout.get(), self.site_policy.policy);
        let state = self.node.state().read();
        let is_confirmed =
            policy.default == Durability::Site && !state.has_alarm(AlarmKind::Remote);
        (layout.is_spread || layout.remote_members > 0 || !state.remote_members().is_empty())
            .then(|| (layout.is_spread || is_confirmed) && !is_alone(&state, policy))
    }

    /// Returns this member's state of encryption at rest.
    pub(crate) fn encryption(&self) -> &Arc<crate::encryption::Encryption> {
        &self.encryption
    }

    pub(crate) fn kubernetes(&self) -> &Workloads {
        &self.workloads
    }

    /// Sets that state for all clients of this member.
    #[cfg(feature = "kubernetes")]
    pub(crate) fn set_kubernetes_state(&self, state: Box<dyn KubernetesState>) {
        // The Kubernetes API starts only once.
        let _ = self.workloads.0.set(state);
    }
}

/// Registers the leader's handler for overview requests.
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
            last_contact_ms: if is_self { 0 } else { member.since_last_ack.map_or(u64::MAX, ms) },
        }
    };
    Overview {
        leader: status.node_id,
        members: status.members.iter().map(member).collect(),
        site_losses: node.site_losses(),
        workloads: Vec::new(),
    }
}
