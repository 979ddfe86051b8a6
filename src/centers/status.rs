//! Turns member reports into the cluster's health, its problems and the next command to run.
//!
//! `tripod center status` and `/ui` both display this result. What cannot be known from the reports
//! is reported as unknown, never estimated. Each problem is a rule in `table`.
//!
//! Pure: no clock or I/O.

mod advice;
mod certificates;
mod evidence;
mod links;
mod problem;
mod rule;
mod sites;
mod table;
#[cfg(test)]
mod tests;
mod upgrade;
mod view;

use std::collections::BTreeMap;

use jiff::{SignedDuration, Timestamp};
use serde::Serialize;
use tripod_net::tls::CertificateStatus;
use tripod_raft::SiteLoss;
use tripod_storage::{command::AlarmKind, version::FormatVersion};

use self::view::View;
pub use self::{
    advice::NextStep,
    certificates::{CertificateWarning, EXPIRY_WARNING_S, OPERATOR_CERTIFICATE, TrustedCa},
    links::{Link, LinkState},
    problem::{Problem, ProblemKind},
    sites::{Failover, SiteOutlook, SitesAssessment, SyncState, TiebreakerState, WritesAtRisk},
    upgrade::Upgrade,
};
use super::{
    protocol::{Build, MemberReport},
    rules::proof::Expected,
};
use crate::config::CenterMember;

/// Everything that an observer knows about a cluster.
#[derive(Clone, Debug, Default)]
pub struct Observations {
    /// The cluster's name in the manifest. Empty without a manifest.
    pub cluster: String,
    /// The site of the most preferred center. Empty if the cluster has no recovery API.
    pub primary_site: String,
    /// The observer's build. Members with an older one are outdated.
    pub build: Option<Build>,
    /// The format version that members should offer according to the manifest, if there is one.
    pub format_version: Option<FormatVersion>,
    /// The members that the manifest makes learners, if there is a manifest.
    pub learners: Option<Vec<String>>,
    /// The durability that the members should be configured with. Without settings, any will do.
    pub durability: Expected,
    /// The expected [`MemberReport::election_timeout_ms`], on which the plan's RTO depends.
    pub election_timeout_ms: Option<u64>,
    /// Every expected member, in display order.
    pub members: Vec<Observation>,
    /// The hash of each member's data at one revision, by member ID. Empty if it was not computed.
    pub hashes: BTreeMap<u64, u32>,
    /// The current RPO of each site according to the leader, if it was asked.
    pub site_losses: Vec<SiteLoss>,
    /// The `--dir` to add to suggested `tripod center` commands, quoted for a shell.
    pub dir: Option<String>,
    /// The observer's own certificates, each with the path of its file.
    pub local_certificates: Vec<(String, CertificateStatus)>,
    /// When the observations were made.
    pub time: Timestamp,
}

/// What an observer knows about one member.
#[derive(Clone, Debug, Default)]
pub struct Observation {
    /// The member's name.
    pub name: String,
    /// Its center.
    pub center: String,
    /// Its site.
    pub site: String,
    /// Its current report, or `None` if the observer cannot reach it.
    pub report: Option<MemberReport>,
    /// Why there is no report, if known.
    pub error: Option<String>,
    /// Its lag according to the leader, which is more accurate than comparing two reports.
    pub lag_entries: Option<u64>,
}

impl Observation {
    /// Records the report of `member`, or why there is none.
    #[must_use]
    pub fn new(member: CenterMember, report: Result<MemberReport, String>) -> Self {
        let (CenterMember { name, center, site, .. }, error) =
            (member, report.as_ref().err().cloned());
        Self { name, center, site, report: report.ok(), error, lag_entries: None }
    }
}

/// The state of the cluster as a whole.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize)]
#[serde(rename_all = "kebab-case")]
pub enum Health {
    /// There are no problems.
    Healthy,
    /// There is a leader, and at least one problem.
    Degraded,
    /// No reachable member of the current epoch has a leader.
    Unavailable,
    /// Members of an older epoch or another cluster ID have a leader of their own.
    SplitBrain,
}

/// The state of one member.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum MemberState {
    /// It leads the current epoch.
    Leader,
    /// A voter in contact with the leader.
    Follower,
    /// A learner in contact with the leader.
    Learner,
    /// It serves, but has no leader.
    Leaderless,
    /// It is loading its data or waiting for a quorum.
    Starting,
    /// It waits for the remote site to confirm that there was no promotion.
    Waiting,
    /// It has stopped for a newer epoch.
    Fenced,
    /// It still runs in an epoch that a promotion has ended.
    StaleEpoch,
    /// It belongs to another cluster, for example after a restore or `--force-new-cluster`.
    Foreign,
    /// Another member reaches it, but the observer does not.
    Unknown,
    /// Neither the observer nor any reachable member reaches it.
    Unreachable,
}

impl MemberState {
    /// Returns the lowercase name, as in JSON.
    #[must_use]
    pub fn name(self) -> &'static str {
        match self {
            Self::Leader => "leader",
            Self::Follower => "follower",
            Self::Learner => "learner",
            Self::Leaderless => "leaderless",
            Self::Starting => "starting",
            Self::Waiting => "waiting",
            Self::Fenced => "fenced",
            Self::StaleEpoch => "stale-epoch",
            Self::Foreign => "foreign",
            Self::Unknown => "unknown",
            Self::Unreachable => "unreachable",
        }
    }
}

impl Serialize for MemberState {
    fn serialize<S: serde::Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        serializer.serialize_str(self.name())
    }
}

/// The result of [`assess`]. `None` means unknown or not applicable.
#[derive(Clone, Debug, PartialEq, Serialize)]
#[serde(rename_all = "camelCase")]
#[non_exhaustive]
pub struct Assessment {
    /// The cluster's name.
    pub cluster: String,
    /// The overall state.
    pub health: Health,
    /// One sentence on whether the cluster accepts writes.
    pub summary: String,
    /// The highest epoch that is known to have started.
    pub epoch: Option<u64>,
    /// The primary site, if there is also another one. A switchover changes it.
    pub primary_site: Option<String>,
    /// The promoted site, until failback.
    pub promoted_site: Option<String>,
    /// Whether the sites are in sync, and what the loss of each would cost, if there are several.
    pub sites: Option<SitesAssessment>,
    /// The name of the current epoch's leader.
    pub leader: Option<String>,
    /// The highest revision in the current epoch.
    pub revision: Option<crate::Revision>,
    /// The names of the active alarms.
    pub alarms: Vec<String>,
    /// The members, in the order of the observations.
    pub members: Vec<MemberAssessment>,
    /// The cluster version, and which members are safe to restart.
    pub upgrade: Upgrade,
    /// The links between centers.
    pub links: Vec<Link>,
    /// The RPO of each site for which there is one.
    pub rpo: Vec<SiteRpo>,
    /// The CAs that the members trust.
    pub trusted_cas: Vec<TrustedCa>,
    /// Certificates that expire within 30 days or cannot be loaded. These are not yet problems.
    pub certificate_warnings: Vec<CertificateWarning>,
    /// The problems, most severe first. Empty if and only if the cluster is healthy.
    pub problems: Vec<Problem>,
    /// What to do about them.
    pub next: Option<NextStep>,
}

/// The assessment of one member.
#[derive(Clone, Debug, PartialEq, Eq, Serialize)]
#[serde(rename_all = "camelCase")]
#[non_exhaustive]
pub struct MemberAssessment {
    /// The member's name.
    pub name: String,
    /// Its center.
    pub center: String,
    /// Its site.
    pub site: String,
    /// Its state.
    pub state: MemberState,
    /// Whether the current membership lists it as a learner.
    pub is_learner: bool,
    /// The Tripod version that it runs.
    pub build_version: Option<String>,
    /// The highest format version that its build supports and its configuration allows.
    pub format_version: Option<FormatVersion>,
    /// Its epoch.
    pub epoch: Option<u64>,
    /// The number of committed log entries that it lacks.
    pub lag_entries: Option<u64>,
    /// Milliseconds since any reachable member last had contact with it.
    pub last_contact_ms: Option<u64>,
    /// Why it could not be asked, or why it failed to read its data.
    pub error: Option<String>,
}

/// The committed writes that exist only at one site. While the sites are [in sync](SyncState::InSync),
/// only those that asked for `quorum` durability can have been acknowledged.
#[derive(Clone, Debug, PartialEq, Eq, Serialize)]
#[serde(rename_all = "camelCase")]
pub struct SiteRpo {
    /// The site.
    pub site: String,
    /// The number of writes. Unknown once the site is unreachable.
    pub writes: Option<u64>,
    /// For an unreachable site, the time of the last contact in RFC 3339 format.
    pub last_contact: Option<String>,
    /// The same in words.
    pub description: String,
}

/// Assesses a cluster. Cost: cubic in the number of members, which is at most 32.
#[must_use]
pub fn assess(observations: &Observations) -> Assessment {
    let view = View::new(observations);
    let (problems, next) = table::evaluate(&view);
    let health = if problems.iter().any(|problem| problem.kind == ProblemKind::SplitBrain) {
        Health::SplitBrain
    } else if view.leader.is_none() {
        Health::Unavailable
    } else if problems.is_empty() {
        Health::Healthy
    } else {
        Health::Degraded
    };
    let sites = sites::assess(&view);
    Assessment {
        cluster: observations.cluster.clone(),
        health,
        summary: summary(&view, health),
        epoch: view.epoch,
        primary_site: sites.is_some().then(|| observations.primary_site.clone()),
        promoted_site: view.promoted_site().map(str::to_owned),
        leader: view.leader.clone(),
        revision: view.raft().map(|raft| crate::Revision::new(raft.revision)),
        alarms: view.alarms().to_vec(),
        upgrade: upgrade::assess(&view),
        links: links::between_centers(&view),
        rpo: rpo(&view, sites.as_ref()),
        sites,
        next,
        trusted_cas: certificates::trusted_cas(observations),
        certificate_warnings: view.certificate_warnings,
        problems,
        members: view.members,
    }
}

fn summary(view: &View<'_>, health: Health) -> String {
    let stopping = [AlarmKind::NoSpace, AlarmKind::Corrupt, AlarmKind::Migrating];
    match (health, view.promoted_site()) {
        (Health::Healthy, _) => "All members are up and the cluster accepts writes.".into(),
        (Health::Degraded, _) if view.is_stalled() => {
            "The cluster has a leader, but its writes do not reach a quorum.".into()
        }
        (Health::Degraded, _) if stopping.into_iter().any(|alarm| view.has_alarm(alarm)) => {
            "An alarm makes the cluster reject writes.".into()
        }
        (Health::Degraded, Some(site)) => {
            format!("Site {site} is promoted, and accepts writes without the other site.")
        }
        (Health::Degraded, None) => match sites::state(view) {
            SyncState::RefusingWrites => {
                "The cluster refuses writes without the remote site.".into()
            }
            SyncState::Alone => "The cluster accepts writes alone, without the remote site.".into(),
            _ => "The cluster accepts writes, but needs attention.".into(),
        },
        (Health::Unavailable, _)
            if advice::missed_restore(view).iter().any(|report| report.is_leader()) =>
        {
            "Only members from before a restore have a leader. They may still accept writes.".into()
        }
        (Health::Unavailable, _) => "No reachable member has a leader or accepts writes.".into(),
        (Health::SplitBrain, _) => "Split brain: two groups of members are diverging.".into(),
    }
}

fn rpo(view: &View<'_>, sites: Option<&SitesAssessment>) -> Vec<SiteRpo> {
    let mut figures = unreplicated(view);
    for figure in figures.iter_mut().filter(|figure| figure.writes != Some(0)) {
        let mut outlooks = sites.into_iter().flat_map(|sites| &sites.if_lost);
        if outlooks.any(|it| it.site == figure.site && it.at_risk == WritesAtRisk::Nothing) {
            let prefix = "0 with the default durability; unacknowledged or at quorum: ";
            figure.description.insert_str(0, prefix);
        }
    }
    figures
}

fn unreplicated(view: &View<'_>) -> Vec<SiteRpo> {
    let Observations { primary_site, site_losses, time, .. } = view.observations;
    if view.leader.is_some() {
        return site_losses.iter().map(current_rpo).collect();
    }
    if !view.is_primary_site_lost() {
        return Vec::new();
    }
    // The site may have gone on acknowledging writes for any time after this contact.
    let ago_ms = view.at_primary_site().filter_map(|member| member.last_contact_ms).min();
    let contact = ago_ms.and_then(|ms| {
        let ago = SignedDuration::from_millis(i64::try_from(ms).ok()?);
        Some((ago.as_secs(), format!("{:.0}", time.checked_sub(ago).ok()?)))
    });
    let description = match &contact {
        Some((ago_s, at)) => format!("unknown; last contact {ago_s} s ago, at {at}"),
        None => "unknown; no contact since the reachable members started".to_owned(),
    };
    let last_contact = contact.map(|(_, at)| at);
    vec![SiteRpo { site: primary_site.clone(), writes: None, last_contact, description }]
}

fn current_rpo(SiteLoss { site, lag }: &SiteLoss) -> SiteRpo {
    let size = match lag.bytes as f64 {
        bytes if bytes < 1e3 => format!("{bytes} B"),
        bytes if bytes < 1e6 => format!("{:.1} kB", bytes / 1e3),
        bytes => format!("{:.1} MB", bytes / 1e6),
    };
    let description = match lag.writes {
        0 => "0 writes".to_owned(),
        1 => format!("{} ms (1 write, {size})", lag.age.as_millis()),
        writes => format!("{} ms ({writes} writes, {size})", lag.age.as_millis()),
    };
    SiteRpo { site: site.clone(), writes: Some(lag.writes), last_contact: None, description }
}
