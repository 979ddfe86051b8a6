//! Returns to the manifest's layout after a promotion, while writes continue. Also starts a primary
//! site that returns without one.

use std::{io, time::Duration};

use tokio::time::{Instant, sleep, timeout};

use super::{
    Cause, Coordinator, Goal,
    Operation::{Failback, Start},
    POLL_INTERVAL, Progress, REPORT_TIMEOUT, RecoveryError, Survey, Values,
    cluster::{Cluster, unexpected},
    divergence, is_promoted,
};
use crate::{
    centers::{
        protocol::{
            Action, ActionResult, DivergenceSummary, Grant, LostWrite, MemberReport, Phase,
        },
        rules::{preference::rank, promotion::check_majority},
    },
    config::{CenterMember, member_id::initial_member_id},
};

/// How long members that have just returned may take to reach the others and fence themselves.
const CONTACT_TIMEOUT: Duration = Duration::from_secs(10);
/// How long the leader may take to tell the tiebreaker that the sites are in sync.
const ATTEST_TIMEOUT: Duration = Duration::from_secs(4);
/// Number of attempts to hash all members between two compactions.
const HASH_ATTEMPTS: usize = 5;

/// A failback that has passed its checks and changed nothing yet.
#[derive(Debug)]
#[must_use = "nothing happens until the plan is run"]
pub struct FailbackPlan<'a> {
    cluster: Cluster<'a>,
    reports: Vec<MemberReport>,
    without: Vec<String>,
}

impl Coordinator {
    /// Checks that the cluster can return to the manifest's layout, after a promotion, after a member
    /// has lost its data, or after its voters were changed by hand. Waits up to ten seconds for
    /// members that have just started.
    ///
    /// `without` names unreachable members to remove from the cluster. Fail back again as soon as
    /// they return.
    ///
    /// # Errors
    /// Refuses if there is nothing to do ([`Cause::NotPromoted`]), or if another member is
    /// unreachable ([`Cause::Unreachable`]) or cannot rejoin.
    pub async fn plan_failback(&self, without: &[&str]) -> Result<FailbackPlan<'_>, RecoveryError> {
        let refused = |cause| Failback.refused(cause);
        let mut absent = Vec::new();
        for name in without {
            absent.push(self.member(name).map_err(refused)?.name.clone());
        }
        let deadline = Instant::now() + CONTACT_TIMEOUT;
        let mut plan = loop {
            let survey = self.survey(&|_| Some(REPORT_TIMEOUT)).await.map_err(refused)?;
            match self.current(&survey.reports).check_failback(&survey, &absent) {
                Ok(cluster) => {
                    break FailbackPlan { cluster, reports: survey.reports, without: absent };
                }
                Err(cause) if Instant::now() >= deadline => {
                    return Err(Failback.refused_after(&survey, cause));
                }
                Err(_) => sleep(POLL_INTERVAL).await,
            }
        };
        for member in &mut plan.reports {
            if plan.cluster.is_stale(member) {
                *member = self.wait_until_stopped(&member.name).await.map_err(refused)?;
            }
        }
        // A member without data may have rejoined by itself, just before this command.
        let has_rejoined = plan.reports.iter().any(|it| {
            !it.archives.is_empty() || it.member_id != initial_member_id(&it.peer_urls, &it.cluster)
        });
        let membership = plan.cluster.leader.raft.iter().flat_map(|raft| &raft.members);
        let has_drifted = membership.clone().any(|entry| {
            self.member(&entry.name).is_ok()
                && entry.is_learner == plan.cluster.coordinator.is_voter(&entry.name)
        });
        if plan.epoch() == 0 && plan.rejoining().is_empty() && !has_rejoined && !has_drifted {
            return Err(refused(Cause::NotPromoted));
        }
        Ok(plan)
    }

    /// Returns the running cluster, if every member is either in it or ready to rejoin it.
    fn check_failback(&self, survey: &Survey, without: &[String]) -> Result<Cluster<'_>, Cause> {
        let leader = survey.leader().ok_or(Cause::NoLeader)?;
        let cluster = Cluster::new(self, leader);
        for report in &survey.reports {
            let (member, epoch) = (report.name.clone(), report.decided_epoch());
            if epoch > leader.epoch {
                return Err(Cause::NewerEpoch { member, epoch });
            }
            if without.contains(&member) {
                return Err(Cause::Reachable(member));
            }
            if member != leader.name && !leader.reaches(&member) {
                return Err(Cause::Partitioned { leader: leader.name.clone(), member });
            }
            cluster.check_not_foreign(report)?;
            if cluster.is_stale(report) && !report.is_fenced() && report.member_id != 0 {
                return Err(Cause::NotFenced(member));
            }
        }
        if survey.unreachable.iter().any(|(name, _)| !without.contains(name)) {
            return Err(Cause::Unreachable);
        }
        // The absent members may have been promoted, and removing them would let this epoch confirm
        // writes without them.
        let sites = self.sites();
        let is_absent =
            |member: &CenterMember| member.site != sites.primary && without.contains(&member.name);
        if !is_promoted(leader) && self.expected.iter().any(is_absent) {
            check_majority(sites, &survey.reports).map_err(Cause::MayBePromoted)?;
        }
        let voters = self.expected.iter().filter(|member| self.is_voter(&member.name));
        let present = voters.clone().filter(|member| !without.contains(&member.name)).count();
        let has_primary = survey.reports.iter().any(|member| !sites.is_remote(member));
        if present * 2 <= voters.count() || !has_primary {
            return Err(Cause::TooManyLeftOut(sites.primary.to_owned()));
        }
        Ok(cluster)
    }

    /// Starts the members of the primary site that wait for the remote site to confirm that it has
    /// not been promoted.
    ///
    /// The caller asserts that. If the remote site has been promoted after all, both sites accept
    /// writes until they reach each other, and those of the primary site are then lost.
    ///
    /// # Errors
    /// Refuses if no member waits, or if a reachable member knows of a promotion.
    pub async fn start_without_remote(&self) -> Result<(), RecoveryError> {
        let survey = self.survey(&|_| Some(REPORT_TIMEOUT)).await;
        let survey = survey.map_err(|cause| Start.refused(cause))?;
        let mut waiting = survey.reports.clone();
        waiting.retain(|member| member.phase == Phase::Waiting);
        let epoch = waiting.iter().map(|member| member.epoch).max();
        let epoch = epoch.ok_or_else(|| Start.refused_after(&survey, Cause::NotWaiting))?;
        // Epochs start again at a restore, so those of older data say nothing about this cluster.
        let restored_us = waiting.iter().filter_map(|member| member.restored_us).max().unwrap_or(0);
        let knows_promotion = |member: &&MemberReport| {
            member.restored_us.is_none_or(|us| us >= restored_us) && member.decided_epoch() > epoch
        };
        if let Some(report) = survey.reports.iter().find(knows_promotion) {
            let (member, epoch) = (report.name.clone(), report.decided_epoch());
            return Err(Start.refused(Cause::WasPromoted { member, epoch }));
        }
        for MemberReport { name, .. } in waiting {
            let member = self.member(&name).map_err(|cause| Start.incomplete(cause))?;
            self.act(member, &Action::StartWithoutRemote).await.map_err(|error| {
                Start.incomplete(Cause::Request { step: format!("start {name}"), error })
            })?;
            self.progress(&Progress::StartingWithoutRemote { member: name });
        }
        Ok(())
    }
}

impl FailbackPlan<'_> {
    /// Returns the epoch of the running cluster.
    #[must_use]
    pub fn epoch(&self) -> u64 {
        self.cluster.leader.epoch
    }

    /// Returns the members that will set their data aside and receive the cluster's. The old data
    /// stays in `diverged-*` in their data directories until you delete it.
    #[must_use]
    pub fn rejoining(&self) -> Vec<&str> {
        let stale = self.reports.iter().filter(|member| self.cluster.is_stale(member));
        stale.map(|member| member.name.as_str()).collect()
    }

    /// Passes each write that the promotion lost to `visit`, in the order of their revisions within
    /// each history. Changes nothing, and also works on a plan that is made after the failback.
    ///
    /// Old data that is missing or unreadable is not an error: the summary lists it as
    /// [`incomplete`](DivergenceSummary::incomplete).
    ///
    /// # Errors
    /// Returns the first error of `visit`.
    pub async fn lost_writes(
        &self,
        values: Values,
        mut visit: impl FnMut(LostWrite) -> io::Result<()> + Send,
    ) -> io::Result<DivergenceSummary> {
        divergence::read(&self.cluster, &self.reports, values, &mut visit).await
    }

    /// Resynchronizes the rejoining members, compares the hashes of all members, and restores the
    /// manifest's voters, its leader and `site` durability. Writes continue meanwhile.
    ///
    /// # Errors
    /// After an error, plan and run the failback again.
    pub async fn run(mut self) -> Result<(), RecoveryError> {
        self.run_steps().await.map_err(|cause| Failback.incomplete(cause))
    }

    async fn run_steps(&mut self) -> Result<(), Cause> {
        let Self { cluster, reports, without } = self;
        let (epoch, was_promoted) = (cluster.leader.epoch, is_promoted(&cluster.leader));
        for member in cluster.leader.raft.clone().unwrap_or_default().members {
            if without.contains(&member.name) {
                cluster.act(&format!("remove {}", member.name), Action::Remove(member.id)).await?;
            }
        }
        let mut stale = reports.clone();
        stale.retain(|member| cluster.is_stale(member));
        cluster.rejoin(&stale).await?;
        let mut members = Vec::new();
        for member in &*reports {
            members.push(cluster.wait_until_serving(&member.name).await?);
        }
        compare_hashes(cluster, &members).await?;
        restore_layout(cluster, &members).await?;
        if was_promoted {
            if !cluster.coordinator.durability.is_spread {
                wait_for_ack_set(cluster.coordinator, members).await?;
            }
            cluster.act("clear the PROMOTED alarm", Action::CompleteFailback { epoch }).await?;
        }
        // The next loss of a site needs the tiebreaker's record. `status` reports if it stays missing.
        let mut is_recorded = |member: &MemberReport| {
            let mut contact = member.tiebreaker.iter();
            Ok(contact.all(|it| it.grant == Some(Grant::InSync) || it.error.is_some()))
        };
        let (coordinator, reports) = (cluster.coordinator, &*reports);
        let recorded = async {
            for member in reports.iter().filter(|member| member.tiebreaker.is_some()) {
                let _ = coordinator.wait_for(&member.name, Goal::CatchUp, &mut is_recorded).await;
            }
        };
        let _ = timeout(ATTEST_TIMEOUT, recorded).await;
        Ok(())
    }
}

pub(super) async fn compare_hashes(
    cluster: &mut Cluster<'_>,
    members: &[MemberReport],
) -> Result<(), Cause> {
    let step = "hash the members' data";
    for _ in 0..HASH_ATTEMPTS {
        let result = cluster.act(step, Action::Hash).await?;
        let ActionResult::Hashes { revision, hashes } = result else {
            return Err(unexpected(step, &result));
        };
        let revision = crate::Revision::new(revision);
        let hash =
            |member: &MemberReport| Some((member.name.clone(), *hashes.get(&member.member_id)?));
        let Some(hashes) = members.iter().map(hash).collect::<Option<Vec<_>>>() else { continue };
        let hash = hashes.first().map_or(0, |(_, hash)| *hash);
        if hashes.iter().any(|(_, other)| *other != hash) {
            return Err(Cause::HashesDiffer { revision, hashes });
        }
        let members = hashes.len();
        cluster.coordinator.progress(&Progress::HashesMatch { members, hash, revision });
        return Ok(());
    }
    Err(Cause::NoHash)
}

/// Adds voters before it removes any, so the quorum never depends on fewer members.
pub(super) async fn restore_layout(
    cluster: &mut Cluster<'_>,
    members: &[MemberReport],
) -> Result<(), Cause> {
    let coordinator = cluster.coordinator;
    let (voters, learners): (Vec<_>, Vec<_>) =
        members.iter().cloned().partition(|member| coordinator.is_voter(&member.name));
    for MemberReport { name, member_id, .. } in &voters {
        cluster.act(&format!("make {name} a voter"), Action::PromoteLearner(*member_id)).await?;
    }
    let order: Vec<String> =
        coordinator.manifest().preference().into_iter().map(Into::into).collect();
    let preferred = voters
        .iter()
        .min_by_key(|member| (rank(&order, &member.center), member.name != cluster.leader.name));
    let preferred = preferred.ok_or(Cause::TooFewVoters)?;
    cluster.act("transfer leadership", Action::TransferLeader(preferred.member_id)).await?;
    let (member, center) = (preferred.name.clone(), preferred.center.clone());
    coordinator.progress(&Progress::LeaderMoved { member, center });
    for MemberReport { name, member_id, .. } in &learners {
        cluster.act(&format!("make {name} a learner"), Action::DemoteVoter(*member_id)).await?;
    }
    let (voters, learners) = (voters.len(), learners.len());
    coordinator.progress(&Progress::LayoutRestored { voters, learners });
    Ok(())
}

/// Waits until every remote member knows the full ack set. The next promotion relies on that.
async fn wait_for_ack_set(
    coordinator: &Coordinator,
    mut members: Vec<MemberReport>,
) -> Result<(), Cause> {
    members.retain(|member| coordinator.sites().is_remote(member));
    let mut is_complete = |member: &MemberReport| {
        let ack_set = member.raft.as_ref().map_or(&[][..], |raft| &raft.ack_set);
        Ok(members.iter().all(|remote| ack_set.contains(&remote.member_id)))
    };
    for member in &members {
        coordinator.wait_for(&member.name, Goal::LearnAckSet, &mut is_complete).await?;
    }
    Ok(())
}
