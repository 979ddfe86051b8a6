//! Decides which reports describe the current cluster, and derives each member's state.

use tripod_storage::command::AlarmKind;

use super::{
    CertificateWarning, MemberAssessment, MemberState, Observation, Observations, certificates,
};
use crate::centers::{
    protocol::{MemberReport, Phase, Primary, RaftReport},
    rules::promotion::Sites,
};

/// The observations, and the conclusions that the rest of the assessment builds on.
pub(super) struct View<'a> {
    pub(super) observations: &'a Observations,
    /// The highest epoch that is known to have started.
    pub(super) epoch: Option<u64>,
    /// The ID of that epoch's cluster, if one of its members is reachable.
    cluster_id: Option<u64>,
    /// The most authoritative report of that cluster: the leader's, if it is reachable.
    pub(super) reference: Option<&'a MemberReport>,
    /// The leader's name.
    pub(super) leader: Option<String>,
    /// In the order of the observations.
    pub(super) members: Vec<MemberAssessment>,
    pub(super) certificate_warnings: Vec<CertificateWarning>,
}

impl<'a> View<'a> {
    pub(super) fn new(observations: &'a Observations) -> Self {
        let mut view = Self {
            observations,
            epoch: None,
            cluster_id: None,
            reference: None,
            leader: None,
            members: Vec::new(),
            certificate_warnings: certificates::warnings(observations),
        };
        let candidates: Vec<&MemberReport> =
            view.reports().filter(|report| !view.has_left(report)).collect();
        view.epoch = candidates.iter().map(|report| report.epoch.max(report.newest_epoch)).max();
        let started = || {
            let started = candidates.iter().copied().filter(|report| report.cluster_id != 0);
            started.filter(|report| Some(report.epoch) == view.epoch)
        };
        // Among clusters of the same epoch, the deployment is the one with the most members.
        let size = |id| started().filter(|report| report.cluster_id == id).count();
        let cluster_id = started()
            .max_by_key(|report| (!report.cluster.is_empty(), size(report.cluster_id)))
            .map(|report| report.cluster_id);
        let running = started().filter(|report| Some(report.cluster_id) == cluster_id);
        let reference = running.filter(|report| !report.is_fenced()).max_by_key(|report| {
            let raft = report.raft.as_ref();
            raft.map(|raft| {
                (raft.leader.map(|_| raft.term), report.is_leader(), raft.applied_index)
            })
        });
        (view.cluster_id, view.reference) = (cluster_id, reference);
        view.leader = reference.and_then(MemberReport::leader).map(|id| view.name_of(id));
        view.members = observations.members.iter().map(|member| view.assess(member)).collect();
        view
    }

    /// Returns the reports of all reachable members.
    pub(super) fn reports(&self) -> impl Iterator<Item = &'a MemberReport> + use<'a> {
        self.observations.members.iter().filter_map(|member| member.report.as_ref())
    }

    /// Returns whether `report` is foreign regardless of its cluster ID: it is from another
    /// manifest or from before a restore, or it leads a membership of one while other members still count on it.
    fn has_left(&self, report: &MemberReport) -> bool {
        let ids = |report: &MemberReport| -> Vec<u64> {
            report.raft.iter().flat_map(|raft| &raft.members).map(|member| member.id).collect()
        };
        let counts_on_it = |other: &MemberReport| {
            let ids = ids(other);
            other.epoch == report.epoch && ids.len() > 1 && ids.contains(&report.member_id)
        };
        let is_alone = report.is_leader() && ids(report) == [report.member_id];
        self.is_from_other_manifest(report)
            || self.reports().any(|other| report.predates_restore_of(other))
            || is_alone && self.reports().any(counts_on_it)
    }

    pub(super) fn is_from_other_manifest(&self, report: &MemberReport) -> bool {
        !report.cluster.is_empty() && report.cluster != self.observations.cluster
    }

    fn is_foreign(&self, report: &MemberReport) -> bool {
        let has_other_id =
            report.cluster_id != 0 && self.cluster_id.is_some_and(|id| id != report.cluster_id);
        // Every epoch has its own ID. Without the recovery API, a member reports no epoch.
        let is_comparable = Some(report.epoch) == self.epoch || report.cluster.is_empty();
        self.has_left(report) || has_other_id && is_comparable
    }

    pub(super) fn name_of(&self, id: u64) -> String {
        let mut members = self.observations.members.iter();
        let has_id = |report: &MemberReport| report.member_id == id && !self.is_foreign(report);
        let observed = members.find(|member| member.report.as_ref().is_some_and(has_id));
        let listed = self.raft().and_then(|raft| raft.members.iter().find(|entry| entry.id == id));
        let name = observed.map(|member| &member.name).or(listed.map(|entry| &entry.name));
        name.filter(|name| !name.is_empty()).cloned().unwrap_or_else(|| format!("{id:x}"))
    }

    fn assess(&self, member: &Observation) -> MemberAssessment {
        let Observation { name, center, site, report, .. } = member;
        let mut membership = self.raft().into_iter().flat_map(|raft| &raft.members);
        let is_learner = membership.any(|entry| entry.name == *name && entry.is_learner);
        let state = match report {
            Some(report) => self.state(name, report, is_learner),
            None if self.reports().any(|report| report.reaches(name)) => MemberState::Unknown,
            None => MemberState::Unreachable,
        };
        let is_replica = matches!(
            state,
            MemberState::Leader
                | MemberState::Follower
                | MemberState::Learner
                | MemberState::Leaderless
        );
        let compared = || {
            let committed = self.leader.as_ref().and(self.raft())?.applied_index;
            Some(committed.saturating_sub(report.as_ref()?.raft.as_ref()?.last_log_index))
        };
        let contacts = self.reports().flat_map(|report| &report.peers);
        let contacts = contacts.filter(|peer| peer.name == *name);
        MemberAssessment {
            name: name.clone(),
            center: center.clone(),
            site: site.clone(),
            state,
            is_learner,
            build_version: report.as_ref().and_then(|it| Some(it.build.as_ref()?.version.clone())),
            format_version: report.as_ref().map(|it| it.format_version_max).filter(|it| *it != 0),
            epoch: report.as_ref().filter(|_| state != MemberState::Foreign).map(|it| it.epoch),
            lag_entries: member.lag_entries.or_else(compared).filter(|_| is_replica),
            last_contact_ms: contacts.filter_map(|peer| peer.last_contact_ms).min(),
            error: report.as_ref().map_or(&member.error, |report| &report.error).clone(),
        }
    }

    fn state(&self, name: &str, report: &MemberReport, is_learner: bool) -> MemberState {
        let is_leader = self.leader.as_deref() == Some(name);
        let is_unguarded = self.observations.durability.is_spread
            || self.observations.members.iter().all(|it| it.site == report.site);
        match report.phase {
            _ if self.is_foreign(report) => MemberState::Foreign,
            _ if report.has_lost_data => MemberState::Starting,
            _ if report.is_fenced() => MemberState::Fenced,
            Phase::Fenced => MemberState::Fenced,
            // Without a remote site, an empty member only waits for its first polls.
            Phase::Waiting if report.join_error.is_some() || is_unguarded => MemberState::Starting,
            Phase::Waiting => MemberState::Waiting,
            _ if Some(report.epoch) < self.epoch => MemberState::StaleEpoch,
            Phase::Starting => MemberState::Starting,
            Phase::Serving if is_leader => MemberState::Leader,
            // A leader of an earlier term has not noticed yet that it was deposed.
            Phase::Serving if report.leader().is_none() || report.is_leader() => {
                MemberState::Leaderless
            }
            Phase::Serving if is_learner => MemberState::Learner,
            Phase::Serving => MemberState::Follower,
        }
    }

    /// Returns the Raft state of the current cluster.
    pub(super) fn raft(&self) -> Option<&'a RaftReport> {
        self.reference?.raft.as_ref()
    }

    pub(super) fn alarms(&self) -> &'a [String] {
        self.raft().map_or(&[], |raft| &raft.alarms)
    }

    pub(super) fn has_alarm(&self, alarm: AlarmKind) -> bool {
        self.raft().is_some_and(|raft| raft.has_alarm(alarm))
    }

    pub(super) fn promoted_site(&self) -> Option<&'a str> {
        self.raft()?.promoted_site()
    }

    pub(super) fn is_switching(&self) -> bool {
        let own = self.reports().filter(|report| !self.has_left(report));
        Primary::newest(own).is_switching && self.at_remote_site().next().is_some()
    }

    /// Returns each reachable member with its report.
    pub(super) fn reachable(&self) -> impl Iterator<Item = (&MemberAssessment, &'a MemberReport)> {
        let members = self.members.iter().zip(&self.observations.members);
        members.filter_map(|(member, observed)| Some((member, observed.report.as_ref()?)))
    }

    /// Returns the reports of the reachable members that are not foreign.
    pub(super) fn own_reports(&self) -> impl Iterator<Item = &'a MemberReport> {
        let own = self.reachable().filter(|(member, _)| member.state != MemberState::Foreign);
        own.map(|(_, report)| report)
    }

    /// Asks the members themselves too, because a very slow one does not answer the leader's probes.
    pub(super) fn slow_disks(&self) -> Vec<String> {
        let slow = self.reachable().filter(|(_, report)| {
            let mut sources = report.raft.iter().chain(self.raft());
            report.raft.is_some() && sources.any(|raft| raft.slow_disks.contains(&report.member_id))
        });
        slow.map(|(member, _)| member.name.clone()).collect()
    }

    /// Returns the members whose disks are slow or have failed, which also delays their messages.
    pub(super) fn delayed_by_disks(&self) -> Vec<String> {
        let failed = self.reachable().filter(|(_, report)| report.disk_error.is_some());
        failed.map(|(member, _)| member.name.clone()).chain(self.slow_disks()).collect()
    }

    /// Returns the names of the members in `state`.
    pub(super) fn names(&self, state: MemberState) -> Vec<&str> {
        let members = self.members.iter().filter(|member| member.state == state);
        members.map(|member| member.name.as_str()).collect()
    }

    /// Returns the names of those members with `ids` that lead or follow the leader. Any other
    /// member has a more serious problem.
    pub(super) fn replicas(&self, ids: &[u64]) -> Vec<String> {
        let states = [MemberState::Leader, MemberState::Follower, MemberState::Learner];
        let replicas = self.reachable().filter(|(member, report)| {
            states.contains(&member.state) && ids.contains(&report.member_id)
        });
        replicas.map(|(member, _)| member.name.clone()).collect()
    }

    pub(super) fn at_primary_site(&self) -> impl Iterator<Item = &MemberAssessment> {
        self.members.iter().filter(|member| member.site == self.observations.primary_site)
    }

    /// Returns the members outside the primary site. There are none without the recovery API.
    pub(super) fn at_remote_site(&self) -> impl Iterator<Item = &MemberAssessment> {
        let primary = &self.observations.primary_site;
        self.members.iter().filter(move |member| !primary.is_empty() && member.site != *primary)
    }

    pub(super) fn sites(&self) -> Sites<'a> {
        let primary = &self.observations.primary_site;
        Sites { primary, remote_members: self.at_remote_site().count() }
    }

    /// Returns each site once, the primary one first.
    pub(super) fn site_names(&self) -> Vec<&str> {
        let mut names: Vec<&str> = self.members.iter().map(|it| it.site.as_str()).collect();
        names.sort_by_key(|name| (*name != self.observations.primary_site, *name));
        names.dedup();
        names
    }

    /// Returns whether a remote member is reachable, and nothing reaches the primary site. Where the
    /// others can go on without that site, another one must be unreachable too.
    pub(super) fn is_primary_site_lost(&self) -> bool {
        let is_lost = |site: &str| {
            self.members.iter().all(|it| it.site != site || it.state == MemberState::Unreachable)
        };
        let lost = self.site_names().into_iter().filter(|site| is_lost(site)).count();
        is_lost(&self.observations.primary_site)
            && self.at_remote_site().any(|member| member.state != MemberState::Unreachable)
            && (!self.observations.durability.is_spread || lost > 1)
    }

    /// Returns whether there is a leader, and it cannot commit.
    pub(super) fn is_stalled(&self) -> bool {
        self.leader.is_some() && self.raft().is_some_and(|raft| raft.is_stalled)
    }

    /// Returns the epoch that members have promised but not started serving, if any.
    pub(super) fn pending_epoch(&self) -> Option<u64> {
        let pending = self.own_reports().filter(|report| {
            let decided = report.decision.as_ref().map(|decision| decision.epoch);
            Some(report.fenced_epoch) > self.epoch || self.leader.is_none() && decided == self.epoch
        });
        pending.map(|report| report.fenced_epoch).max()
    }
}
