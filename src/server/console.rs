//! The data behind `/ui`: the cluster's assessment as this member sees it, charts and workloads.
//!
//! With the recovery API, the assessment uses the reports that this member polls. Without it, the
//! leader's overview takes their place, or this member's peer probes if there is no leader.

use std::time::Duration;

use serde::Serialize;
use tripod_raft::MemberStatus;

use super::{report, supervisor::Recovery};
use crate::{
    centers::{
        member::history::{History, Sample},
        protocol::{ClusterReport, MemberReport, PeerContact, Phase},
        rules::proof::Expected,
        status::{Assessment, Observation, Observations, assess},
    },
    service::{
        Service,
        overview::{Overview, Workload},
    },
};

/// How long to wait for the leader's overview. The page refreshes every second.
const OVERVIEW_TIMEOUT: Duration = Duration::from_secs(1);
/// A member that has not responded to the leader for this many election timeouts is unreachable.
const UNREACHABLE_ELECTION_TIMEOUTS: u32 = 2;

/// The JSON document that the page displays.
#[derive(Debug, Default, Serialize)]
#[serde(rename_all = "camelCase")]
pub(super) struct ConsoleData {
    /// The name of the member that responded.
    member: String,
    /// Set if authentication is enabled and the request has no valid token.
    needs_login: bool,
    assessment: Option<Assessment>,
    history: Vec<Sample>,
    workloads: Vec<Workload>,
}

impl ConsoleData {
    /// Returns only what follows from the recovery API, which needs no login. This is all that a
    /// member knows while it does not serve, and logging in is impossible without a leader.
    pub(super) fn public(recovery: Option<&Recovery>, needs_login: bool) -> Self {
        let cluster = recovery.map(Recovery::cluster_report);
        Self {
            member: cluster.as_ref().map(|cluster| cluster.local.name.clone()).unwrap_or_default(),
            needs_login,
            assessment: recovery
                .zip(cluster)
                .map(|(recovery, cluster)| assess(&observe_polled(recovery, cluster))),
            ..Self::default()
        }
    }

    /// Returns everything that a serving member knows. The caller must have authorized the viewer.
    pub(super) async fn full(
        client: &Service,
        recovery: Option<&Recovery>,
        history: &History,
    ) -> Self {
        let overview = fetch_overview(client).await;
        let mut observations = match recovery {
            Some(recovery) => observe_polled(recovery, recovery.cluster_report()),
            None => observe_membership(client, overview.as_ref()),
        };
        if let Some(Overview { members, site_losses, .. }) = overview {
            observations.site_losses = site_losses;
            for observed in &mut observations.members {
                let id = observed.report.as_ref().map(|report| report.member_id);
                let member = members.iter().find(|member| Some(member.id) == id);
                observed.lag_entries = member.map(|member| member.lag_entries);
            }
        }
        Self {
            member: client.identity().name.clone(),
            needs_login: false,
            assessment: Some(assess(&observations)),
            history: history.samples(),
            workloads: client.workloads(),
        }
    }
}

async fn fetch_overview(client: &Service) -> Option<Overview> {
    client.node().live_leader()?;
    tokio::time::timeout(OVERVIEW_TIMEOUT, client.leader_overview()).await.ok()?.ok()
}

/// Uses the reports of the members that answered their last poll.
fn observe_polled(recovery: &Recovery, cluster: ClusterReport) -> Observations {
    let ClusterReport { primary_site, local, peers } = cluster;
    let current = peers.iter().filter(|peer| local.reaches(&peer.name)).chain([&local]);
    let layout = recovery.layout.get();
    let members = layout.members.iter().map(|member| Observation {
        name: member.name.clone(),
        center: member.center.clone(),
        site: member.site.clone(),
        report: current.clone().find(|report| report.name == member.name).cloned(),
        ..Observation::default()
    });
    Observations {
        cluster: local.cluster.clone(),
        primary_site,
        durability: Expected {
            policy: recovery.config.policy(),
            settings: local.durability_settings.clone(),
            is_spread: layout.is_spread,
        },
        election_timeout_ms: local.election_timeout_ms,
        learners: recovery.learners(),
        members: members.collect(),
        time: jiff::Timestamp::now(),
        ..Observations::default()
    }
}

/// Derives a report for this member, and for each member that responds to the leader.
fn observe_membership(client: &Service, overview: Option<&Overview>) -> Observations {
    let node = client.node();
    let status = node.status();
    let dirs = [node.config().data_dir.clone(), node.config().wal_dir()];
    let own = MemberReport {
        free_disk_bytes: tripod_common::fs::free_bytes(&dirs),
        ..report::own(Some(node), client.certificates(), client.usage(), client.kubernetes())
    };
    let other = MemberReport { raft: own.raft.clone(), ..MemberReport::default() };
    let name = |id: u64| {
        let mut entries = own.raft.iter().flat_map(|raft| &raft.members);
        let entry = entries.find(|entry| entry.id == id && !entry.name.is_empty());
        entry.map_or_else(|| format!("{id:x}"), |entry| entry.name.clone())
    };
    // The probes show which members are running, although not in what state.
    let probes = if overview.is_none() { node.metrics_snapshot().peers } else { Vec::new() };
    let contacts = probes.iter().filter_map(|probe| {
        let peer = &status.members.get(&probe.id)?.peer;
        Some(PeerContact {
            name: name(probe.id),
            center: peer.center.clone(),
            site: peer.site.clone(),
            is_reachable: probe.reachable,
            ..PeerContact::default()
        })
    });
    let contact_age_max = UNREACHABLE_ELECTION_TIMEOUTS * node.config().election_timeout();
    let observe = |(&id, MemberStatus { peer, .. }): (&u64, &MemberStatus)| {
        let mut known = overview.iter().flat_map(|overview| &overview.members);
        let responds = known.any(|member| {
            member.id == id && Duration::from_millis(member.last_contact_ms) < contact_age_max
        });
        let measured = if id == status.node_id { &own } else { &other };
        let report = (responds || id == status.node_id).then(|| MemberReport {
            name: name(id),
            phase: Phase::Serving,
            cluster_id: client.identity().cluster_id,
            member_id: id,
            format_version_max: node.member_version(id).unwrap_or(0),
            peers: contacts.clone().collect(),
            ..measured.clone()
        });
        let (center, site) = (peer.center.clone(), peer.site.clone());
        Observation { name: name(id), center, site, report, ..Observation::default() }
    };
    let mut members: Vec<Observation> = status.members.iter().map(observe).collect();
    members.sort_by(|a, b| (&a.site, &a.center, &a.name).cmp(&(&b.site, &b.center, &b.name)));
    Observations { members, time: jiff::Timestamp::now(), ..Observations::default() }
}
