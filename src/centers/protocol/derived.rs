//! Derives the report of a member without the recovery API from its gRPC responses.

use tripod_proto::etcdserverpb::{Member, OverviewResponse, StatusResponse};
use tripod_storage::version::FormatVersion;

use super::{Build, MemberReport, MembershipEntry, Phase, RaftReport};

#[doc(hidden)]
impl MemberReport {
    /// Derives a report from a member's status and its list of members, which may be empty.
    #[must_use]
    pub fn from_status(status: StatusResponse, members: Vec<Member>) -> Self {
        let entry = |Member { id, name, is_learner, peer_ur_ls: peer_urls, .. }| MembershipEntry {
            id,
            name,
            is_learner,
            peer_urls,
        };
        let header = status.header.unwrap_or_default();
        let alarms = status.errors.iter().filter_map(|error| error.split_once("alarm:"));
        let raft = RaftReport {
            leader: Some(status.leader).filter(|id| *id != 0),
            term: status.raft_term,
            last_log_index: status.raft_index,
            applied_index: status.raft_applied_index,
            revision: header.revision,
            alarms: alarms.map(|(_, name)| name.trim().to_owned()).collect(),
            members: members.into_iter().map(entry).collect(),
            ..RaftReport::default()
        };
        Self {
            phase: Phase::Serving,
            cluster_id: header.cluster_id,
            member_id: header.member_id,
            raft: Some(raft),
            ..Self::default()
        }
    }

    /// Adds the versions and limits, which a member gives only while it has a leader.
    pub fn add_overview(&mut self, overview: OverviewResponse) {
        let version = |number: u32| FormatVersion::try_from(number).unwrap_or(FormatVersion::MAX);
        let own = overview.members.iter().find(|member| member.id == self.member_id);
        self.format_version_max = own.map_or(0, |own| version(own.format_version_max));
        if let Some(raft) = &mut self.raft {
            raft.cluster_version = version(overview.cluster_version);
        }
        self.near_limits =
            overview.near_limits.into_iter().map(|it| (it.limit, it.percent)).collect();
        let format_version = version(overview.build_format_version);
        let build = Build { version: overview.build_version, format_version };
        self.build = (format_version != 0).then_some(build);
    }
}
