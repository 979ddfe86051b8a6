//! Starts a new epoch on the remote site after the primary site is lost.
//!
//! Everything that can be checked beforehand is, so that a refused promotion changes nothing.

use std::time::Duration;

use futures::{
    StreamExt as _,
    future::{join_all, select_ok},
    stream::FuturesUnordered,
};
use tokio::time::{Instant, sleep, sleep_until, timeout};
use tripod_raft::LogPosition;

use super::{
    Cause, Coordinator, DataLoss, Goal,
    Operation::Promotion,
    POLL_INTERVAL, Progress, REPORT_TIMEOUT, RecoveryError, Survey,
    cluster::{Cluster, check_not_superseded},
    is_promoted,
    proof::Consent,
    voters::complete,
};
use crate::{
    centers::{
        protocol::{Action, Decision, MemberReport, Phase, RequestError},
        rules::{
            promotion::{self, Shortfall, Sites, expected_log},
            proof::{Doubt, Proof, has_stayed_up, reported_grant},
            switchover::may_promote_primary,
        },
    },
    config::CenterMember,
};

/// Timeout for the reports of the primary site. It is presumed lost, and writes wait meanwhile.
const PRIMARY_SITE_TIMEOUT: Duration = Duration::from_secs(1);
/// A member reports a lost leader for two election timeouts.
const DETECTION_ELECTION_TIMEOUTS: u32 = 3;
/// How long to wait for another member to read its log once enough have.
const STRAGGLER_TIMEOUT: Duration = Duration::from_secs(15);
/// How long a voter that has loaded its data waits for a leader.
const ELECTION_TIMEOUT: Duration = Duration::from_secs(120);
/// An older plan is checked again before it runs, because a person may have been asked meanwhile.
const PLAN_AGE_MAX: Duration = Duration::from_millis(200);

/// Why the new epoch cannot continue a member's log.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum Unusable {
    /// The member has left its cluster.
    #[error("it was started with --force-new-cluster")]
    Forced,
    /// The member reports this error.
    #[error("{0}")]
    Unreadable(String),
    /// This remote member cannot reach it.
    #[error("{0} cannot reach it")]
    Partitioned(String),
}

/// A member, as a [`PromotionPlan`] found it.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct MemberPlan {
    /// Its name.
    pub name: String,
    /// Its site.
    pub site: String,
    /// Its phase, or `None` if it is unreachable.
    pub phase: Option<Phase>,
    /// Whether it is reachable and has data.
    pub has_data: bool,
    /// Why its log cannot be used, if it cannot.
    pub unusable: Option<Unusable>,
    /// The index of its last log entry, if known.
    pub last_log_index: Option<u64>,
    /// The revision of its store, if known.
    pub revision: Option<crate::Revision>,
}

/// A promotion that has passed its checks and changed nothing yet.
///
/// Writes with `quorum` durability that had not reached the remote site are lost by a promotion. If
/// the primary site is only partitioned, it accepts such writes until it reaches the remote site
/// again. [`FailbackPlan::lost_writes`](super::FailbackPlan::lost_writes) lists both.
/// [`PromotionPlan::proof`] says whether other writes can be lost.
#[derive(Debug)]
#[must_use = "nothing happens until the plan is run"]
pub struct PromotionPlan<'a> {
    coordinator: &'a Coordinator,
    site: String,
    consent: Consent,
    survey: Survey,
    surveyed_at: Instant,
    risks: Risks,
}

/// The shortfall that is accepted, if any, and the proof or the doubt that is.
type Risks = (Option<Shortfall>, Result<Proof, Doubt>);

/// A completed promotion.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct Promoted {
    /// The new epoch.
    pub epoch: u64,
    /// The name of its leader.
    pub leader: String,
}

impl Coordinator {
    /// Checks that the site of `center` can and should be promoted. `center` may also name the
    /// site. Waits up to three election timeouts for the members to notice a recent failure.
    ///
    /// # Errors
    /// Refuses if the cluster still works ([`Cause::HasLeader`]), or if acknowledged writes could be lost
    /// and `data_loss` does not accept that ([`Cause::Shortfall`], [`Cause::Unproven`]).
    pub async fn plan_promotion(
        &self,
        center: &str,
        data_loss: DataLoss,
    ) -> Result<PromotionPlan<'_>, RecoveryError> {
        self.plan(center, Consent::Operator(data_loss)).await
    }

    /// Promotes `site` without an operator, if the tiebreaker proves that nothing is lost.
    pub(crate) async fn take_over(&self, site: &str) -> Result<Promoted, RecoveryError> {
        self.plan(site, Consent::Tiebreaker).await?.run().await
    }

    async fn plan(
        &self,
        center: &str,
        consent: Consent,
    ) -> Result<PromotionPlan<'_>, RecoveryError> {
        let reversed = self.reversed.as_deref().filter(|it| it.promoted_site(center).is_ok());
        let coordinator = reversed.filter(|_| self.promoted_site(center).is_err()).unwrap_or(self);
        let site = coordinator.promoted_site(center).map_err(|cause| Promotion.refused(cause))?;
        let deadline = Instant::now() + DETECTION_ELECTION_TIMEOUTS * self.timing.0;
        loop {
            let is_last = Instant::now() >= deadline;
            let survey =
                coordinator.survey_for_promotion().await.map_err(|it| Promotion.refused(it))?;
            if !may_promote_primary(&site, &survey.reports) {
                let is_remote = self.current(&survey.reports).promoted_site(center);
                is_remote.map_err(|cause| Promotion.refused(cause))?;
            }
            match coordinator.check_promotion(&site, &survey, consent) {
                Ok(risks) => {
                    let surveyed_at = Instant::now();
                    return Ok(PromotionPlan {
                        coordinator,
                        site,
                        consent,
                        survey,
                        surveyed_at,
                        risks,
                    });
                }
                // The members of an interrupted promotion may be about to complete it.
                Err(cause)
                    if !is_last
                        && (matches!(cause, Cause::HasLeader(_)) || is_under_way(&survey)) => {}
                Err(cause) => return Err(Promotion.refused_after(&survey, cause)),
            }
            sleep(POLL_INTERVAL).await;
        }
    }

    fn promoted_site(&self, name: &str) -> Result<String, Cause> {
        let primary = self.primary_site().to_owned();
        let remote = || self.expected.iter().filter(|member| member.site != primary);
        if let Some(member) = remote().find(|member| member.center == name || member.site == name) {
            return Ok(member.site.clone());
        }
        let mut centers: Vec<_> = remote().map(|member| member.center.clone()).collect();
        centers.dedup();
        if centers.is_empty() {
            return Err(Cause::OneSite);
        }
        Err(Cause::NotRemote { name: name.to_owned(), primary, centers })
    }

    /// Refuses a promotion that is unnecessary, or riskier than `consent` allows.
    fn check_promotion(
        &self,
        site: &str,
        survey: &Survey,
        consent: Consent,
    ) -> Result<Risks, Cause> {
        let (sites, reports) = (self.sites(), &survey.reports[..]);
        let shortfall = check(sites, survey, consent.data_loss())?;
        let mut usable = reports.to_vec();
        usable.retain(|member| unusable(sites, member, reports).is_none());
        let proof = self.prove(site, &usable, &reported_grant(sites, reports));
        // A decision is persisted only after these checks.
        if promoted_leader(survey).is_none() && resumable(sites, reports).is_none() {
            consent.allow(&proof, reports)?;
        }
        Ok((shortfall, proof))
    }

    async fn survey_for_promotion(&self) -> Result<Survey, Cause> {
        let timeout = |member: &CenterMember| {
            let is_primary = member.site == self.primary_site();
            Some(if is_primary { PRIMARY_SITE_TIMEOUT } else { REPORT_TIMEOUT })
        };
        self.survey(&timeout).await
    }
}

impl PromotionPlan<'_> {
    /// Returns the site that is promoted.
    #[must_use]
    pub fn site(&self) -> &str {
        &self.site
    }

    /// Returns the site that is given up until the failback.
    #[must_use]
    pub fn lost_site(&self) -> &str {
        self.coordinator.primary_site()
    }

    /// Returns the current epoch if the site has been promoted already. Running the plan then only
    /// adds the remote members that have returned since.
    #[must_use]
    pub fn promoted_epoch(&self) -> Option<u64> {
        promoted_leader(&self.survey).map(|leader| leader.epoch)
    }

    /// Returns why writes with `site` durability may be lost. It is always `None` with
    /// [`DataLoss::Refuse`].
    #[must_use]
    pub fn shortfall(&self) -> Option<Shortfall> {
        self.risks.0
    }

    /// Returns why no write is lost that was acknowledged with the default durability.
    ///
    /// # Errors
    /// Returns the doubt that the caller has accepted, or an earlier caller whose promotion is resumed.
    pub fn proof(&self) -> Result<Proof, Doubt> {
        self.risks.1.clone()
    }

    /// Returns whether too many remote members have restarted since they last followed the leader to rule
    /// out that their disks are older copies, which would lack confirmed writes.
    #[must_use]
    pub fn may_have_older_disks(&self) -> bool {
        !has_stayed_up(self.coordinator.sites(), &self.survey.reports)
    }

    /// Returns how long before the plan was made a remote member last reached the primary site, or
    /// `None` if none has since it started.
    #[must_use]
    pub fn last_contact(&self) -> Option<Duration> {
        let sites = self.coordinator.sites();
        let remote = self.survey.reports.iter().filter(|member| sites.is_remote(member));
        let peers = remote.flat_map(|member| &member.peers).filter(|it| it.site == sites.primary);
        peers.filter_map(|peer| peer.last_contact_ms).min().map(Duration::from_millis)
    }

    /// Returns every member, in the manifest's order.
    #[must_use]
    pub fn members(&self) -> Vec<MemberPlan> {
        let (sites, reports) = (self.coordinator.sites(), &self.survey.reports);
        let plan = |member: &CenterMember| {
            let report = self.survey.report(&member.name);
            let log = report.and_then(expected_log);
            MemberPlan {
                name: member.name.clone(),
                site: member.site.clone(),
                phase: report.map(|report| report.phase),
                has_data: report.is_some_and(|report| report.has_data),
                unusable: report.and_then(|report| unusable(sites, report, reports)),
                last_log_index: log.as_ref().map(|log| log.last.index),
                revision: log.map(|log| crate::Revision::new(log.revision)),
            }
        };
        self.coordinator.expected.iter().map(plan).collect()
    }

    /// Fences the members, starts the new epoch from the best log, and makes every reachable remote
    /// member a voter. One beyond the majority is skipped unless it catches up in time.
    /// Writes then have `quorum` durability until the failback.
    ///
    /// # Errors
    /// Refuses if the checks no longer pass. After any other error, plan and run the promotion again.
    pub async fn run(mut self) -> Result<Promoted, RecoveryError> {
        let coordinator = self.coordinator;
        // A plan that only completes a promotion must not turn into one that starts another.
        if self.surveyed_at.elapsed() > PLAN_AGE_MAX && self.promoted_epoch().is_none() {
            let survey = coordinator.survey_for_promotion().await;
            self.survey = survey.map_err(|cause| Promotion.refused(cause))?;
            let checked = coordinator.check_promotion(&self.site, &self.survey, self.consent);
            self.risks = checked.map_err(|cause| Promotion.refused_after(&self.survey, cause))?;
        }
        let mut result = self.run_steps().await;
        // The members of an interrupted promotion may have completed it since they were surveyed.
        if result.is_err()
            && is_under_way(&self.survey)
            && let Ok(survey) = coordinator.survey_for_promotion().await
            && promoted_leader(&survey).is_some()
            && check(coordinator.sites(), &survey, self.consent.data_loss()).is_ok()
        {
            self.survey = survey;
            result = self.run_steps().await;
        }
        result.map_err(|cause| match cause {
            Cause::FailbackInProgress => Promotion.refused(cause),
            cause => Promotion.incomplete(cause),
        })
    }

    async fn run_steps(&self) -> Result<Promoted, Cause> {
        let coordinator = self.coordinator;
        if let Some(leader) = promoted_leader(&self.survey) {
            coordinator.progress(&Progress::AlreadyPromoted { epoch: leader.epoch });
            return complete(Cluster::new(coordinator, leader), &self.survey.reports).await;
        }
        let leader = self.start_epoch().await?;
        let (site, epoch) = (self.site.clone(), leader.epoch);
        coordinator.progress(&Progress::AcceptsWrites { site, epoch });
        let ask = |member: &CenterMember| self.survey.report(&member.name).map(|_| REPORT_TIMEOUT);
        let survey = coordinator.survey(&ask).await?;
        complete(Cluster::new(coordinator, &leader), &survey.reports).await
    }

    /// Runs the three phases and returns the report of the new leader.
    async fn start_epoch(&self) -> Result<MemberReport, Cause> {
        let (coordinator, reports) = (self.coordinator, &self.survey.reports[..]);
        let sites = coordinator.sites();
        let (decision, mut members) = match resumable(sites, reports) {
            Some(decision) => {
                coordinator.progress(&Progress::Resuming { epoch: decision.epoch });
                (decision.clone(), reports.to_vec())
            }
            None => self.decide().await?,
        };
        let is_voter =
            |member: &MemberReport| decision.voters.iter().any(|v| v.name == member.name);
        let is_seed = |member: &MemberReport| member.member_id == decision.seed;
        members.retain(|member| sites.is_remote(member) || is_voter(member));
        let decide = Action::Decide(decision.clone());
        let (mut accepted, rejection) = self.act_on_all(members, &decide, "decide on").await?;
        let has_seed = accepted.iter().any(is_seed);
        let majority = promotion::check_majority(sites, &accepted);
        if let Some(rejection) = rejection.filter(|_| !has_seed || majority.is_err()) {
            return Err(rejection);
        }
        self.consent.data_loss().allow(majority)?;
        if !has_seed {
            return Err(Cause::SeedLost);
        }
        coordinator.progress(&Progress::Decided { members: names(&accepted) });

        let epoch = decision.epoch;
        accepted.retain(is_voter);
        let activate = Action::Activate { epoch };
        let (started, rejection) = self.act_on_all(accepted, &activate, "activate").await?;
        if !started.iter().any(is_seed) || started.len() * 2 <= decision.voters.len() {
            return Err(rejection.unwrap_or(Cause::TooFewVoters));
        }
        coordinator.progress(&Progress::Activated { members: names(&started), epoch });
        let mut waits = Vec::new();
        for voter in &started {
            waits.push(Box::pin(self.wait_until_leading(&voter.name, epoch)));
        }
        Ok(select_ok(waits).await?.0)
    }

    /// Fences the members and chooses among their logs. Also returns those whose logs can be used.
    async fn decide(&self) -> Result<(Decision, Vec<MemberReport>), Cause> {
        let (coordinator, sites) = (self.coordinator, self.coordinator.sites());
        let epoch = promotion::next_epoch(&self.survey.reports);
        // If the primary site has asked first, the remote members must stay able to follow it.
        coordinator.claim(&self.site, &self.survey.reports, self.consent).await?;
        let mut fenced = self.fence(epoch).await?;
        let fenced_at = Instant::now();
        // A seed that is cut off could not send its log to the other voters.
        let mut linked = fenced.clone();
        linked.retain(|member| !promotion::is_cut_off(sites, &member.name, &self.survey.reports));
        if has_every_site_write(sites, &linked) {
            fenced = linked;
        }
        let (seed, log) = promotion::choose_seed(sites, &fenced).ok_or(Cause::NoLog)?;
        self.consent.data_loss().allow(promotion::check_remote(sites, &fenced))?;
        // The leader may have replaced the record until the fence was complete.
        coordinator.claim(&self.site, &fenced, self.consent).await?;
        if coordinator.durability.policy.has_tiebreaker {
            coordinator.progress(&Progress::WaitingForLease(coordinator.timing.lease_wait()));
            sleep_until(fenced_at + coordinator.timing.lease_wait()).await;
        }
        let (member, LogPosition { term, index }) = (seed.name.clone(), log.last);
        self.coordinator.progress(&Progress::LogChosen { member, term, index });
        Ok((promotion::decide(sites, &self.site, epoch, &fenced).ok_or(Cause::NoLog)?, fenced))
    }

    /// Fences the remote members and then any survivors of the primary site. Returns the reports of
    /// those whose frozen logs can be used.
    async fn fence(&self, epoch: u64) -> Result<Vec<MemberReport>, Cause> {
        let (coordinator, reports) = (self.coordinator, &self.survey.reports[..]);
        let sites = coordinator.sites();
        let fence_site = |is_remote: bool| async move {
            let mut members = reports.to_vec();
            members.retain(|member| sites.is_remote(member) == is_remote);
            let ignore_leader = !is_remote || promotion::is_irrevocable(sites, reports);
            let fence = Action::Fence { epoch, ignore_leader };
            let (done, rejection) = self.act_on_all(members, &fence, "fence").await?;
            rejection.map_or(Ok(done), Err)
        };
        let mut fenced = fence_site(true).await?;
        fenced.first().ok_or(Cause::NoRemoteMember)?;
        let (started, mut frozen) = (Instant::now(), Vec::new());
        self.collect_logs(&fenced, epoch, STRAGGLER_TIMEOUT, &mut frozen).await?;
        // Without its survivors, the old cluster may never have a quorum again. So they are fenced
        // only if the promotion can finish.
        if self.consent.data_loss() == DataLoss::Accept || has_every_site_write(sites, &frozen) {
            // They have as much data to load as the remote members had.
            let patience = started.elapsed() + STRAGGLER_TIMEOUT;
            let survivors = fence_site(false).await?;
            self.collect_logs(&survivors, epoch, patience, &mut frozen).await?;
            fenced.extend(survivors);
        }
        coordinator.progress(&Progress::Fenced { members: names(&fenced), epoch });
        Ok(frozen)
    }

    /// Waits until the `fenced` members have stopped, and adds those with a usable log to `frozen`.
    /// Once that has enough logs, waits at most `patience` for each further one.
    async fn collect_logs(
        &self,
        fenced: &[MemberReport],
        epoch: u64,
        patience: Duration,
        frozen: &mut Vec<MemberReport>,
    ) -> Result<(), Cause> {
        let (coordinator, reports) = (self.coordinator, &self.survey.reports[..]);
        let sites = coordinator.sites();
        let mut stopped = FuturesUnordered::new();
        for MemberReport { name, .. } in fenced {
            stopped.push(async move { (name.clone(), coordinator.wait_until_stopped(name).await) });
        }
        loop {
            let is_enough = has_every_site_write(sites, frozen);
            let limit = if is_enough { patience } else { Duration::MAX };
            let Ok(Some((member, report))) = timeout(limit, stopped.next()).await else { break };
            match report {
                Ok(report) if report.fenced_epoch != epoch => {
                    return Err(Cause::Superseded { member, epoch: report.fenced_epoch });
                }
                Ok(report) => match unusable(sites, &report, reports) {
                    Some(reason) => coordinator.progress(&Progress::LogUnusable { member, reason }),
                    None => frozen.push(report),
                },
                Err(cause) => {
                    coordinator.progress(&Progress::Skipped { member, reason: cause.to_string() });
                }
            }
        }
        frozen.sort_by(|a, b| a.name.cmp(&b.name));
        Ok(())
    }

    /// Returns the members that performed `action`, and the first rejection. `verb` describes the
    /// action, before a member's name.
    async fn act_on_all(
        &self,
        members: Vec<MemberReport>,
        action: &Action,
        verb: &str,
    ) -> Result<(Vec<MemberReport>, Option<Cause>), Cause> {
        let (coordinator, mut requests) = (self.coordinator, Vec::new());
        for member in &members {
            requests.push(coordinator.act(coordinator.member(&member.name)?, action));
        }
        let (results, mut done, mut rejection) = (join_all(requests).await, Vec::new(), None);
        for (member, result) in members.into_iter().zip(results) {
            match result {
                Ok(()) => done.push(member),
                // A member that cannot write to its disk has promised nothing, like one that is down.
                Err(
                    RequestError::Unreachable(reason)
                    | RequestError::Rejected { status: 500, message: reason },
                ) => {
                    coordinator.progress(&Progress::Skipped { member: member.name, reason });
                }
                Err(error) => {
                    let step = format!("{verb} {}", member.name);
                    rejection.get_or_insert(Cause::Request { step, error });
                }
            }
        }
        Ok((done, rejection))
    }

    async fn wait_until_leading(&self, name: &str, epoch: u64) -> Result<MemberReport, Cause> {
        let mut loaded_at = None;
        let mut leads = |member: &MemberReport| {
            check_not_superseded(member)?;
            if member.raft.is_some()
                && loaded_at.get_or_insert_with(Instant::now).elapsed() >= ELECTION_TIMEOUT
            {
                return Err(Cause::NoElection);
            }
            Ok(member.epoch == epoch && member.phase == Phase::Serving && member.is_leader())
        };
        self.coordinator.wait_for(name, Goal::Elect, &mut leads).await
    }
}

/// Returns the decision of an interrupted promotion, if its voters can still elect a leader.
fn resumable<'a>(sites: Sites<'_>, reports: &'a [MemberReport]) -> Option<&'a Decision> {
    promotion::resumable_decision(sites, reports).filter(|decision| {
        decision.site != sites.primary
            && decision.voters.iter().all(|it| !promotion::is_cut_off(sites, &it.name, reports))
    })
}

fn has_every_site_write(sites: Sites<'_>, frozen: &[MemberReport]) -> bool {
    promotion::check_remote(sites, frozen).is_ok()
}

fn promoted_leader(survey: &Survey) -> Option<&MemberReport> {
    survey.leader().filter(|leader| is_promoted(leader))
}

fn is_under_way(survey: &Survey) -> bool {
    survey.reports.iter().any(|member| member.decision.is_some())
}

/// Refuses a promotion that is unnecessary or unsafe. Returns the shortfall that is accepted, if any.
fn check(
    sites: Sites<'_>,
    survey: &Survey,
    data_loss: DataLoss,
) -> Result<Option<Shortfall>, Cause> {
    let reports = &survey.reports[..];
    // Epochs start again at a restore, so a log or a leader from before it could pass for the newest.
    let is_outdated = |member: &&MemberReport| {
        member.has_data && reports.iter().any(|other| member.predates_restore_of(other))
    };
    if let Some(member) = reports.iter().find(is_outdated) {
        return Err(Cause::PredatesRestore(member.name.clone()));
    }
    if let Some(leader) = promoted_leader(survey) {
        // During a switchover, another operator may have chosen the other site.
        if leader.raft.as_ref().and_then(|raft| raft.promoted_site()) == Some(sites.primary) {
            return Err(Cause::NotReady(format!("site {} has been promoted", sites.primary)));
        }
        return Ok(None);
    }
    let remote = || reports.iter().filter(|member| sites.is_remote(member) && member.has_data);
    remote().next().ok_or(Cause::NoRemoteMember)?;
    let has_leader = |member: &&MemberReport| sites.is_remote(member) && member.leader().is_some();
    if !promotion::is_irrevocable(sites, reports)
        && let Some(member) = reports.iter().find(has_leader)
    {
        return Err(Cause::HasLeader(member.name.clone()));
    }
    for member in reports.iter().filter(|member| member.has_data) {
        let is_foreign = |other: &&MemberReport| {
            member.epoch == other.epoch && member.cluster_id != other.cluster_id
        };
        if let Some(other) = remote().find(is_foreign) {
            let members = [member.name.clone(), other.name.clone()];
            let ids = [member.cluster_id, other.cluster_id];
            return Err(Cause::DifferentClusters { members, ids });
        }
    }
    data_loss.allow(promotion::check_remote(sites, reports))
}

/// Returns why the log of a fenced member cannot be the seed. `before` has the reports from before
/// the fence, which briefly interrupts the members' polls.
fn unusable(sites: Sites<'_>, member: &MemberReport, before: &[MemberReport]) -> Option<Unusable> {
    if member.log.as_ref().is_some_and(|log| log.is_forced) {
        return Some(Unusable::Forced);
    }
    let mut remote = before.iter().filter(|other| sites.is_remote(other) && other.has_data);
    let partitioned = remote.find(|other| !sites.is_remote(member) && !other.reaches(&member.name));
    let partitioned = partitioned.map(|other| Unusable::Partitioned(other.name.clone()));
    member.error.clone().map(Unusable::Unreadable).or(partitioned)
}

fn names(members: &[MemberReport]) -> Vec<String> {
    members.iter().map(|member| member.name.clone()).collect()
}

#[cfg(test)]
mod tests {
    use tripod_storage::apply::Promotion;

    use super::*;
    use crate::centers::protocol::RaftReport;

    #[test]
    fn log_from_before_a_restore_is_refused_whatever_its_epoch() {
        let member = |name: &str, epoch, restored_us| MemberReport {
            name: name.to_owned(),
            has_data: true,
            cluster_id: 1 + restored_us,
            restored_us: Some(restored_us),
            epoch,
            ..MemberReport::default()
        };
        let sites = Sites { primary: "east", remote_members: 3 };
        let mut survey = Survey::default();
        survey.reports.extend([member("r1", 0, 5), member("r2", 0, 5)]);
        assert_eq!(check(sites, &survey, DataLoss::Refuse), Ok(None));
        survey.reports.push(member("r3", 0, 0));
        let refusal = Cause::PredatesRestore("r3".to_owned());
        assert_eq!(check(sites, &survey, DataLoss::Accept), Err(refusal.clone()));
        survey.reports[2].epoch = 2;
        assert_eq!(check(sites, &survey, DataLoss::Accept), Err(refusal.clone()));
        let promotions = vec![Promotion { epoch: 2, site: "west".into(), ..Promotion::default() }];
        let raft = RaftReport { leader: Some(0), promotions, ..RaftReport::default() };
        survey.reports[2].raft = Some(raft);
        assert!(promoted_leader(&survey).is_some());
        assert_eq!(check(sites, &survey, DataLoss::Refuse), Err(refusal));
    }
}
