//! The plan for the primary site as a whole: promotion, partition and cold start.

use serde::Serialize;

use super::faults::Topology;
use crate::centers::{deploy::manifest::Manifest, rules::durability::majority};

/// The acknowledged writes of one durability level that a promotion loses.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize)]
#[serde(rename_all = "camelCase")]
pub enum Rpo {
    /// None.
    Zero,
    /// The most recent ones. The remote site cannot know how many.
    UnknownTail,
}

/// The RPO of `tripod center promote`, by durability level.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize)]
pub struct PromotionRpo {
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
    /// Returns `None` for a single site.
    pub(super) fn new(manifest: &Manifest) -> Option<Self> {
        let site = primary_site(manifest)?;
        let remote_centers = manifest.centers().filter(|center| center.site != site);
        let target = remote_centers.min_by_key(|center| center.role)?;
        let remote_members = manifest.members().filter(|(center, _)| center.site != site).count();
        let voters = || manifest.members().filter(|(_, member)| !member.learner);
        let has_quorum = voters().filter(|(center, _)| center.site == site).count()
            >= majority(voters().count());
        Some(Self {
            site: site.to_owned(),
            remote_members,
            promote_command: format!("tripod center promote {}", target.name),
            promote_needs: majority(remote_members),
            rpo: PromotionRpo { site: Rpo::Zero, quorum: Rpo::UnknownTail },
            partitioned_site_accepts: if has_quorum { vec!["quorum"] } else { Vec::new() },
            // Enough to include a member of every majority that a promotion could have fenced.
            cold_start_needs: remote_members - majority(remote_members) + 1,
            cold_start_command: "tripod center start --without-remote",
        })
    }

    /// Returns a heading and a paragraph for each scenario.
    pub(super) fn describe(&self) -> Vec<(String, String)> {
        let Self { site, remote_members, promote_command, promote_needs, .. } = self;
        let Self { cold_start_needs, cold_start_command, .. } = self;
        let lost = format!(
            "Writes stop until you run '{promote_command}'. RPO: 0 for confirmed site writes, if \
             {promote_needs} of the {remote_members} remote members survive; an unknown tail of \
             quorum writes. 'tripod center failback' lists those once the site returns."
        );
        let partitioned = "It can still accept quorum writes, even after a promotion, but never \
                           site writes. It stops once it learns of the promotion, and those quorum \
                           writes are lost.";
        let cold_start = format!(
            "It waits until {cold_start_needs} of the {remote_members} remote members confirm that \
             they were not promoted. Until then it serves nothing, unless you run \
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

/// Returns the site of the most preferred center.
pub(super) fn primary_site(manifest: &Manifest) -> Option<&str> {
    manifest.centers().min_by_key(|center| center.role).map(|center| center.site.as_str())
}

/// Returns the RPO of a promotion, or `None` if no remote member survives in `degraded`.
pub(super) fn promotion_rpo(manifest: &Manifest, degraded: &Topology) -> Option<PromotionRpo> {
    let site = primary_site(manifest)?;
    manifest
        .members()
        .find(|(center, member)| center.site != site && degraded.is_up(&member.name))?;
    let has_majority =
        manifest.has_remote_quorum_without(|_, member| !degraded.is_up(&member.name));
    let site = if has_majority { Rpo::Zero } else { Rpo::UnknownTail };
    Some(PromotionRpo { site, quorum: Rpo::UnknownTail })
}
