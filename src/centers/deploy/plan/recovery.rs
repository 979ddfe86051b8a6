//! The plan for the primary site as a whole: promotion, partition and cold start.

use std::time::Duration;

use serde::Serialize;
use tripod_common::durability::Durability;

use super::faults::Topology;
use crate::centers::{
    deploy::{manifest::Manifest, rendered},
    protocol::{MemberReport, TiebreakerReport},
    rules::{
        durability::majority,
        promotion::Sites,
        tiebreaker::{Timing, takeover_delay},
    },
};

/// The acknowledged writes of one durability level that a promotion loses.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize)]
#[serde(rename_all = "camelCase")]
pub enum Rpo {
    /// None.
    Zero,
    /// None, unless the primary site had gone on alone, which the remote site cannot know.
    UnlessAlone,
    /// The most recent ones. The remote site cannot know how many.
    UnknownTail,
}

/// The RPO of `tripod center promote`, by durability level.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize)]
pub struct PromotionRpo {
    /// Writes that name no durability.
    pub default: Rpo,
    /// Writes confirmed with `site` durability. Nonzero only with `--accept-data-loss`.
    pub site: Rpo,
    /// Writes acknowledged with `quorum` durability.
    pub quorum: Rpo,
}

/// What happens when the primary site is lost, partitioned or restarted.
#[derive(Clone, Debug, PartialEq, Eq, Serialize)]
#[serde(rename_all = "camelCase")]
pub struct SiteRecovery {
    /// The primary site.
    pub site: String,
    /// Number of members outside the primary site.
    pub remote_members: usize,
    /// Whether a tiebreaker lets the remote site take over without a command.
    pub is_automatic: bool,
    /// Whether a tiebreaker can be used, which takes exactly two sites.
    #[serde(skip)]
    has_two_sites: bool,
    /// The command that resumes writes at the remote site.
    pub promote_command: String,
    /// Remote members that a promotion needs in order to keep all `site` writes.
    pub promote_needs: usize,
    /// The RPO of a promotion with that many members.
    pub rpo: PromotionRpo,
    /// The durability levels that the primary site still acknowledges while it is partitioned from
    /// the remote site.
    pub partitioned_site_accepts: Vec<&'static str>,
    /// Remote members that must respond before a restarted primary site serves.
    pub cold_start_needs: usize,
    /// The command that starts the primary site without them.
    pub cold_start_command: &'static str,
}

impl SiteRecovery {
    /// Returns `None` for a single site, and where no site needs to be promoted.
    pub(super) fn new(manifest: &Manifest) -> Option<Self> {
        let site = Some(manifest.primary_site()).filter(|_| !manifest.is_spread())?;
        let remote_centers = manifest.centers().filter(|center| center.site != site);
        let target = remote_centers.min_by_key(|center| center.role)?;
        let remote_members = manifest.members().filter(|(center, _)| center.site != site).count();
        let voters = || manifest.members().filter(|(_, member)| !member.learner);
        let has_quorum = voters().filter(|(center, _)| center.site == site).count()
            >= majority(voters().count());
        let is_automatic = manifest.tiebreaker.is_some();
        let accepts = match manifest.durability() == Durability::Site {
            _ if !has_quorum => Vec::new(),
            true if manifest.policy().falls_back() => vec!["default", "quorum"],
            _ => vec!["quorum"],
        };
        Some(Self {
            is_automatic,
            has_two_sites: manifest.sites().len() == 2,
            site: site.to_owned(),
            remote_members,
            promote_command: format!("tripod center promote {}", target.name),
            promote_needs: majority(remote_members),
            rpo: rpo(manifest, Rpo::Zero, is_automatic),
            partitioned_site_accepts: accepts,
            // Enough to include a member of every majority that a promotion could have fenced.
            cold_start_needs: remote_members - majority(remote_members) + 1,
            cold_start_command: "tripod center start --without-remote",
        })
    }

    /// Returns a heading and a paragraph for each scenario.
    pub(super) fn describe(&self) -> Vec<(String, String)> {
        let Self { site, remote_members, promote_command, promote_needs, .. } = self;
        let Self { cold_start_needs, cold_start_command, .. } = self;
        let survive = format!("{promote_needs} of the {remote_members} remote members survive");
        let stops = format!("Writes stop until you run '{promote_command}'");
        let (mut lost, partitioned) = match self.rpo.default {
            _ if self.is_automatic => (
                format!(
                    "The remote site takes over by itself with an RPO of 0, if {survive} without a \
                     restart and reach the tiebreaker. Otherwise, or if the site had gone on alone, \
                     run '{promote_command}'. Once it returns, run 'tripod center failback'."
                ),
                "If it reaches the tiebreaker, it goes on alone. Otherwise it stops acknowledging \
                 default writes and serving linearizable reads, and the remote site takes over.",
            ),
            Rpo::UnlessAlone => (
                format!(
                    "{stops} with --primary-is-down. RPO: 0, if {survive} and the site had not gone \
                     on alone."
                ),
                "It goes on alone, so do not promote the remote site: that would lose the writes \
                 made meanwhile.",
            ),
            Rpo::Zero => (
                format!("{stops}. RPO: 0, if {survive}."),
                "It refuses writes, except those that ask for quorum durability, which a promotion \
                 loses.",
            ),
            Rpo::UnknownTail => (
                format!(
                    "{stops}. RPO: 0 for confirmed site writes, if {survive}; an unknown tail of \
                     quorum writes. 'tripod center failback' lists those once the site returns."
                ),
                "It can still accept quorum writes, even after a promotion, but never site writes. It \
                 stops once it learns of the promotion, and those quorum writes are lost.",
            ),
        };
        if self.has_two_sites && !self.is_automatic {
            lost += " A tiebreaker in the manifest, with the default durability, would automate this \
                     failover.";
        }
        let witness = if self.is_automatic { ", or the tiebreaker does" } else { "" };
        let cold_start = format!(
            "It waits until {cold_start_needs} of the {remote_members} remote members confirm that \
             they were not promoted{witness}. Until then it serves nothing, unless you run \
             '{cold_start_command}'."
        );
        let mut scenarios = Vec::new();
        // Without a quorum of its own, the site fails over automatically, like a center.
        if !self.partitioned_site_accepts.is_empty() {
            scenarios.push((format!("If site {site} is lost"), lost));
            scenarios
                .push((format!("If site {site} is partitioned but running"), partitioned.into()));
        }
        let heading = format!("If site {site} restarts while the remote site is unreachable");
        scenarios.push((heading, cold_start));
        scenarios
    }
}

/// Returns the cluster's delays, and its heartbeat interval in milliseconds. A silence may have begun
/// that long before the failure.
fn timing(manifest: &Manifest) -> (Timing, f64) {
    let election_timeout = Duration::from_millis(rendered::election_timeout_ms(manifest));
    (Timing(election_timeout), rendered::heartbeat_ms(manifest) as f64)
}

/// Returns the minimum and maximum write downtime, in milliseconds, until the leader goes on alone.
pub(super) fn go_alone_ms(manifest: &Manifest) -> (f64, f64) {
    let (timing, heartbeat_ms) = timing(manifest);
    let earliest = (timing.0 + timing.patience()).as_millis() as f64;
    (earliest - heartbeat_ms, timing.lease().as_millis() as f64)
}

/// Returns the minimum and maximum of the waits before a takeover, in milliseconds. They are longer if
/// the primary site `has_survivors`.
pub(super) fn takeover_ms(manifest: &Manifest, has_survivors: bool) -> Option<(f64, f64)> {
    let ((timing, heartbeat_ms), primary) = (timing(manifest), manifest.primary_site());
    let remote = manifest.members().filter(|(center, _)| center.site != primary);
    let sites = Sites { primary, remote_members: remote.count() };
    let tiebreaker = Some(TiebreakerReport::default());
    let local = MemberReport { has_data: true, tiebreaker, ..MemberReport::default() };
    let survivor = MemberReport { site: primary.to_owned(), ..MemberReport::default() };
    let delay =
        takeover_delay(sites, timing, &local, has_survivors.then_some(survivor).as_slice())?;
    // A member reports a lost leader for two election timeouts.
    let waits_ms = (timing.0 * 2 + delay + timing.lease_wait()).as_millis() as f64;
    Some((waits_ms - heartbeat_ms, waits_ms))
}

/// Returns the RPO of a promotion, given that of `site` writes.
fn rpo(manifest: &Manifest, site: Rpo, has_tiebreaker: bool) -> PromotionRpo {
    let policy = manifest.policy();
    let default = match policy.default {
        Durability::Site if site == Rpo::Zero && policy.falls_back() && !has_tiebreaker => {
            Rpo::UnlessAlone
        }
        Durability::Site => site,
        _ => Rpo::UnknownTail,
    };
    PromotionRpo { default, site, quorum: Rpo::UnknownTail }
}

/// Returns the RPO of a promotion, or `None` if no remote member survives in `degraded`.
pub(super) fn promotion_rpo(manifest: &Manifest, degraded: &Topology) -> Option<PromotionRpo> {
    let site = manifest.primary_site();
    manifest
        .members()
        .find(|(center, member)| center.site != site && degraded.is_up(&member.name))?;
    let has_majority =
        manifest.has_remote_quorum_without(|_, member| !degraded.is_up(&member.name));
    let site = if has_majority && !manifest.is_spread() { Rpo::Zero } else { Rpo::UnknownTail };
    Some(rpo(manifest, site, degraded.has_tiebreaker))
}
