//! Whether the sites are in sync, and what the loss of each would cost now.
//!
//! The answers come from the rules that the leader and `promote` follow, applied to the reports.

use serde::Serialize;
use tripod_common::durability::Durability;
use tripod_storage::command::AlarmKind;

use super::{MemberState, advice::center_command, view::View};
use crate::centers::{
    protocol::{Grant, MemberReport},
    rules::{
        durability::majority,
        promotion::check_remote,
        proof::{Doubt, Proof, prove, reported_grant},
        tiebreaker::{Link, is_promoted, next_step},
    },
};

/// How a cluster with several sites acknowledges writes that name no durability.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize)]
#[serde(rename_all = "kebab-case")]
#[non_exhaustive]
pub enum SyncState {
    /// Once two sites have them.
    InSync,
    /// Without the remote site, until that has caught up.
    Alone,
    /// Not at all, for lack of the remote site.
    RefusingWrites,
    /// Without the primary site, until the failback.
    Promoted,
    /// Once a majority of the voters has them, because the default durability is `quorum`.
    Quorum,
    /// No reachable member has a leader.
    Unknown,
}

/// What the members report about the tiebreaker.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize)]
#[serde(rename_all = "kebab-case")]
#[non_exhaustive]
pub enum TiebreakerState {
    /// It would let either site go on without the other.
    InSync,
    /// It has let the primary site go on alone.
    Alone,
    /// The remote site takes over or has done so, by its grant or by an operator.
    Promoted,
    /// It has no record that counts, as after its restart or the cluster's first start.
    Void,
    /// Some member cannot use it.
    Unusable,
}

/// What it takes to have writes acknowledged after the loss of a site.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize)]
#[serde(rename_all = "kebab-case")]
#[non_exhaustive]
pub enum Failover {
    /// No operator.
    Automatic,
    /// `tripod center go-alone`.
    GoAlone,
    /// `tripod center promote`.
    Promote,
    /// The same with `--primary-is-down`.
    PromotePrimaryIsDown,
    /// The same with `--accept-data-loss`.
    PromoteAcceptDataLoss,
    /// The return of members, because too few voters would remain.
    Repair,
}

/// Which of the writes that were acknowledged with the default durability are lost with a site.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize)]
#[serde(rename_all = "kebab-case")]
#[non_exhaustive]
pub enum WritesAtRisk {
    /// None.
    Nothing,
    /// Those that have not reached another site yet.
    Unreplicated,
    /// The reports do not show it.
    Unknown,
}

/// What the loss of one site would cost now.
#[derive(Clone, Debug, PartialEq, Eq, Serialize)]
#[serde(rename_all = "camelCase")]
#[non_exhaustive]
pub struct SiteOutlook {
    /// The site.
    pub site: String,
    /// How the cluster would go on.
    pub failover: Failover,
    /// What it would lose.
    pub at_risk: WritesAtRisk,
    /// Both in sentences.
    pub description: String,
}

/// The state of a cluster with several sites.
#[derive(Clone, Debug, PartialEq, Eq, Serialize)]
#[serde(rename_all = "camelCase")]
#[non_exhaustive]
pub struct SitesAssessment {
    /// How writes are acknowledged.
    pub state: SyncState,
    /// The state of the tiebreaker, if there is one and a reachable member reports on it.
    pub tiebreaker: Option<TiebreakerState>,
    /// Both in words.
    pub description: String,
    /// The outlook for each site. Without a leader, only that for a primary site that is unreachable.
    pub if_lost: Vec<SiteOutlook>,
}

/// The way on after a loss, the writes at risk, and sentences on those writes.
type Cost = (Failover, WritesAtRisk, String);

const NOTHING_LOST: &str = "No write with the default durability is lost.";

/// Returns `None` if there is only one site.
pub(super) fn assess(view: &View<'_>) -> Option<SitesAssessment> {
    view.at_remote_site().next()?;
    let (state, tiebreaker) = (state(view), tiebreaker(view));
    let sync = match state {
        SyncState::InSync => "in sync; a write is acknowledged once two sites have it",
        SyncState::Alone => "alone; writes are acknowledged without the remote site",
        SyncState::RefusingWrites if tiebreaker.is_some() => {
            "refusing writes and linearizable reads, for lack of the remote site"
        }
        SyncState::RefusingWrites => "refusing writes, for lack of the remote site",
        SyncState::Promoted => "promoted; writes are acknowledged without the primary site",
        SyncState::Quorum => "at quorum; writes do not wait for the remote site",
        SyncState::Unknown => "unknown, because there is no leader",
    };
    let record = tiebreaker.map(|state| match state {
        TiebreakerState::InSync => "ready",
        TiebreakerState::Alone => "has let the primary site go on alone",
        TiebreakerState::Promoted => "grants nothing more until the failback",
        TiebreakerState::Void => "has no valid record",
        TiebreakerState::Unusable => "unusable",
    });
    let record = record.map(|text| format!(" Tiebreaker: {text}.")).unwrap_or_default();
    let mut sites = view.site_names();
    sites.retain(|site| {
        view.leader.is_some()
            || *site == view.observations.primary_site && view.is_primary_site_lost()
    });
    let if_lost = sites.into_iter().map(|site| outlook(view, site)).collect();
    let description = format!("Sites: {sync}.{record}");
    Some(SitesAssessment { state, tiebreaker, description, if_lost })
}

/// With one site, the result means nothing.
pub(super) fn state(view: &View<'_>) -> SyncState {
    let expected = &view.observations.durability;
    // The manifest may not have been applied yet.
    let has_quorum = |report: &MemberReport| {
        report.durability_settings.iter().any(|it| it == "default-durability: quorum")
    };
    if view.leader.is_none() {
        SyncState::Unknown
    } else if view.promoted_site().is_some() {
        SyncState::Promoted
    } else if expected.is_spread {
        SyncState::InSync
    } else if view.reference.is_some_and(|report| report.refuses_writes) {
        SyncState::RefusingWrites
    } else if view.has_alarm(AlarmKind::Alone) {
        SyncState::Alone
    } else if expected.policy.default == Durability::Quorum || view.own_reports().any(has_quorum) {
        SyncState::Quorum
    } else if view.has_alarm(AlarmKind::Remote) {
        // Below cluster version 7, it is the only record.
        SyncState::Alone
    } else {
        SyncState::InSync
    }
}

pub(super) fn tiebreaker(view: &View<'_>) -> Option<TiebreakerState> {
    let members = view.own_reports().filter(|report| report.has_data);
    let reports: Vec<_> = members.filter_map(|report| report.tiebreaker.as_ref()).collect();
    let mut grants = reports.iter().map(|report| report.grant.as_ref());
    reports.first()?;
    Some(if reports.iter().any(|report| report.error.is_some()) {
        TiebreakerState::Unusable
    } else if view.promoted_site().is_some() || grants.clone().any(is_promoted) {
        TiebreakerState::Promoted
    } else if grants.clone().any(|grant| grant == Some(&Grant::Alone)) {
        TiebreakerState::Alone
    } else if grants.all(|grant| grant == Some(&Grant::InSync)) {
        TiebreakerState::InSync
    } else {
        TiebreakerState::Void
    })
}

fn outlook(view: &View<'_>, site: &str) -> SiteOutlook {
    let (failover, at_risk, cost) = cost(view, site);
    let needs = |args: &str| format!("Writes stop until you run '{}'.", center_command(view, args));
    let how = match failover {
        Failover::Automatic => "The cluster goes on by itself.".to_owned(),
        Failover::GoAlone => needs("go-alone"),
        Failover::Repair => "Writes stop until enough voters return.".to_owned(),
        _ => needs(&format!("promote {}", successor(view))),
    };
    SiteOutlook { site: site.to_owned(), failover, at_risk, description: format!("{how} {cost}") }
}

/// Returns what the loss of `site` costs.
pub(super) fn cost(view: &View<'_>, site: &str) -> Cost {
    let (expected, promoted) = (&view.observations.durability, view.promoted_site());
    let is_primary = site == view.observations.primary_site;
    if is_primary && promoted.is_none() && (!expected.is_spread || view.leader.is_none()) {
        let survivors = view.own_reports().filter(|report| report.site != site);
        return promotion(view, &survivors.cloned().collect::<Vec<_>>());
    }
    let members = view.raft().into_iter().flat_map(|raft| &raft.members);
    let voters: Vec<u64> = members.filter(|it| !it.is_learner).map(|it| it.id).collect();
    let ack_set = view.raft().map_or(&[][..], |raft| &raft.ack_set);
    let contact = view.reference.and_then(|report| report.tiebreaker.as_ref());
    let grant = contact.filter(|it| it.error.is_none()).and_then(|it| it.grant.as_ref());
    let goes_on = match state(view) {
        SyncState::RefusingWrites => false,
        SyncState::InSync if !expected.is_spread => {
            keeps_majority(view, ack_set, site)
                || next_step(expected.policy, false, Link::Lost, grant).is_some()
        }
        _ => true,
    };
    let failover = match (keeps_majority(view, &voters, site), goes_on) {
        (false, _) => Failover::Repair,
        (true, false) => Failover::GoAlone,
        (true, true) => Failover::Automatic,
    };
    let (at_risk, text) = if promoted == Some(site) {
        (WritesAtRisk::Unreplicated, "The writes since the promotion may exist only there.")
    } else if failover == Failover::Repair && promoted.is_none() {
        (WritesAtRisk::Unknown, "Writes may be lost if they do not.")
    } else {
        (WritesAtRisk::Nothing, NOTHING_LOST)
    };
    (failover, at_risk, text.to_owned())
}

/// Returns whether a majority of the members `ids` runs outside `site`.
fn keeps_majority(view: &View<'_>, ids: &[u64], site: &str) -> bool {
    use MemberState::{Follower, Leader, Learner, Unknown};
    let names: Vec<String> = ids.iter().map(|id| view.name_of(*id)).collect();
    let left = view.members.iter().filter(|member| {
        matches!(member.state, Leader | Follower | Learner | Unknown)
            && member.site != site
            && names.contains(&member.name)
    });
    left.count() >= majority(ids.len())
}

/// Returns the site that a promotion would make the new one.
fn successor<'a>(view: &'a View<'_>) -> &'a str {
    let first = view.at_remote_site().min_by_key(|it| it.state == MemberState::Unreachable);
    first.map_or("", |member| &member.site)
}

/// Returns what a promotion with `members` needs and loses. The sentences name its flag.
pub(super) fn promotion(view: &View<'_>, members: &[MemberReport]) -> Cost {
    use Failover::{Automatic, Promote, PromoteAcceptDataLoss, PromotePrimaryIsDown};
    use WritesAtRisk::{Nothing, Unknown, Unreplicated};
    let (sites, state) = (view.sites(), state(view));
    let usable: Vec<_> = members.iter().filter(|it| it.error.is_none()).cloned().collect();
    let grant = reported_grant(sites, members);
    let proof = match prove(sites, &view.observations.durability, successor(view), &usable, &grant)
    {
        // The leader knows what the remote members may not.
        proof if state == SyncState::Alone && proof != Ok(Proof::NotPromised) => {
            Err(Doubt::WasAlone)
        }
        proof => proof,
    };
    match (proof, check_remote(sites, members)) {
        (Err(doubt), _) if !doubt.can_be_vouched_for() => (
            PromoteAcceptDataLoss,
            if doubt == Doubt::WasAlone { Unreplicated } else { Unknown },
            format!(
                "Acknowledged writes may be lost, because {doubt}. To accept that, add \
                 --accept-data-loss."
            ),
        ),
        (_, Err(shortfall)) => (
            PromoteAcceptDataLoss,
            Unknown,
            format!(
                "Even site writes may be lost, because {shortfall}. Without more of them, it needs \
                 --accept-data-loss."
            ),
        ),
        (Err(doubt), Ok(())) => {
            let is_known = matches!(state, SyncState::InSync | SyncState::RefusingWrites)
                && matches!(doubt, Doubt::MayBeAlone | Doubt::Tiebreaker(_));
            let text = format!(
                "It refuses at first, because {doubt}. If the primary site is down and had not gone \
                 on alone, add --primary-is-down."
            );
            match is_known {
                true => (PromotePrimaryIsDown, Nothing, format!("{text} {NOTHING_LOST}")),
                false => (PromotePrimaryIsDown, Unknown, text),
            }
        }
        (Ok(Proof::NotPromised), Ok(())) => (
            Promote,
            Unreplicated,
            "Confirmed site writes are kept; the quorum writes that have not reached the remote \
             site are lost."
                .to_owned(),
        ),
        (Ok(proof), Ok(())) => {
            let is_automatic = proof == Proof::Tiebreaker && !view.is_switching();
            (if is_automatic { Automatic } else { Promote }, Nothing, NOTHING_LOST.to_owned())
        }
    }
}
