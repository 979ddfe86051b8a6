//! The part of its report that every member can measure, with or without the recovery API.
//!
//! The supervisor adds epochs and its polls of the others, and the console what it knows without those.

use std::time::Duration;

use tripod_net::tls::Inventory;
use tripod_raft::RaftNode;

use crate::{
    centers::{
        member::durability::CONFIRM_TIMEOUT,
        protocol::{Build, MemberReport, MembershipEntry, RaftReport},
    },
    service::{overview::Workloads, usage::Usage},
};

/// How long a member may lack a committed entry. With a longer lag, a `site` write times out.
pub(super) const LAG_MAX: Duration = CONFIRM_TIMEOUT;
/// For this long after its last log sync, a member without a leader may blame its disk.
const SYNC_AGE_MAX: Duration = Duration::from_secs(12);

/// Returns the build and the certificates, and what depends on `node` if Raft runs.
pub(super) fn own(
    node: Option<&RaftNode>,
    certificates: &Inventory,
    usage: &Usage,
    kubernetes: &Workloads,
) -> MemberReport {
    let tls = certificates.report();
    MemberReport {
        build: Some(Build::current()),
        raft: node.map(raft),
        near_limits: node.map(|node| usage.near_limits(node)).unwrap_or_default(),
        memory_shortage: node.and_then(|_| kubernetes.memory_shortage()),
        controller_failure: node.and_then(|_| kubernetes.controller_failure()),
        certificates: tls.certificates,
        trusted_cas: tls.trusted_cas,
        certificate_errors: tls.certificate_errors,
        ..MemberReport::default()
    }
}

fn raft(node: &RaftNode) -> RaftReport {
    let (status, leader) = (node.status(), node.confirmed_leader());
    let lags = |(id, member): &(&u64, &tripod_raft::MemberStatus)| {
        status.leader == Some(status.node_id)
            && **id != status.node_id
            && node.lag(member.match_index.unwrap_or(0), status.committed_index).age > LAG_MAX
    };
    let lagging = status.members.iter().filter(lags).map(|(id, _)| *id).collect();
    // A member that is cut off writes nothing, and so does not notice that its disk has recovered.
    let is_measured = leader.is_some() || node.has_synced_within(SYNC_AGE_MAX);
    let is_slow = |id: &u64| status.has_slow_disk(*id) && (is_measured || *id != status.node_id);
    let state = node.state().read();
    let member = |(id, member): (&u64, &tripod_raft::MemberStatus)| MembershipEntry {
        id: *id,
        name: state.member_attributes(*id).map(|member| member.name.clone()).unwrap_or_default(),
        is_learner: member.is_learner,
        peer_urls: member.peer.peer_urls.clone(),
    };
    RaftReport {
        cluster_version: node.cluster_version(),
        leader,
        has_lost_quorum: status.leader == Some(status.node_id) && leader.is_none(),
        term: status.term,
        last_log_index: status.last_log_index,
        applied_term: Some(status.applied_term),
        // Read under the same lock as the revision, so that members can be compared.
        applied_index: state.last_applied().map_or(0, |applied| applied.index),
        revision: state.revision(),
        alarms: state.alarms().iter().map(|(_, alarm)| alarm.name().to_owned()).collect(),
        ack_set: state.remote_members().to_vec(),
        promotions: state.promotions().to_vec(),
        members: status.members.iter().map(member).collect(),
        lagging,
        is_stalled: leader == Some(status.node_id)
            && node.lag(status.committed_index, status.last_log_index).age > LAG_MAX,
        unreachable_peers: Vec::new(),
        store_bytes: Some(state.size_in_use_bytes()),
        quota_bytes: node.config().state.quota_bytes.unsigned_abs(),
        slow_links: status
            .unelectable_voters(Duration::from_millis(node.config().vote_timeout_ms())),
        unstable_links: status
            .members
            .keys()
            .copied()
            .filter(|id| status.members[id].has_unstable_link)
            .collect(),
        slow_disks: status.members.keys().copied().filter(is_slow).collect(),
    }
}
