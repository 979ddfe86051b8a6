//! Moves the quorum and the leader to the other site, by ordinary membership changes.

use std::time::Duration;

use tokio::time::{Instant, sleep};

use super::{
    Cause, Coordinator, Goal,
    Operation::Switchover,
    POLL_INTERVAL, Progress, REPORT_TIMEOUT, RecoveryError, Survey,
    cluster::Cluster,
    failback::{compare_hashes, restore_layout},
    is_promoted,
};
use crate::centers::{
    deploy::manifest::Manifest,
    protocol::{Action, MemberReport, Phase, Primary},
};

/// How long the checks may fail before a refusal. A leader may be handing over, or a member catching up.
const READY_TIMEOUT: Duration = Duration::from_secs(2);

/// A switchover that has passed its checks and changed nothing yet.
#[derive(Debug)]
#[must_use = "nothing happens until the plan is run"]
pub struct SwitchoverPlan<'a> {
    /// The coordinator of the manifest as it is written.
    written: &'a Coordinator,
    /// The coordinator whose primary site is the new one.
    target: &'a Coordinator,
    is_complete: bool,
}

impl Coordinator {
    /// Checks that `site` can become the primary site. `site` may also name one of its centers.
    ///
    /// # Errors
    /// Refuses unless the manifest has two sites, and all its members serve and have caught up within
    /// two seconds.
    pub async fn plan_switchover(&self, site: &str) -> Result<SwitchoverPlan<'_>, RecoveryError> {
        let target = self.manifest().site_of(site).filter(|_| self.reversed.is_some());
        let target = target.ok_or_else(|| {
            let sites = self.manifest().sites().into_iter().map(Into::into).collect();
            Switchover.refused(Cause::NotSwitchable { name: site.to_owned(), sites })
        })?;
        let target = self.with_primary(Some(target));
        let mut plan = SwitchoverPlan { written: self, target, is_complete: false };
        plan.check().await?;
        Ok(plan)
    }
}

impl<'a> SwitchoverPlan<'a> {
    /// Returns the manifest with the roles and voters that the cluster will have.
    #[must_use]
    pub fn manifest(&self) -> &Manifest {
        self.target.manifest()
    }

    /// Returns whether the site is the primary one already, so that there is nothing to do.
    #[must_use]
    pub fn is_complete(&self) -> bool {
        self.is_complete
    }

    /// Moves the voters and the leader, and has the old primary site confirm `site` writes. Writes,
    /// watches and leases continue.
    ///
    /// # Errors
    /// Refuses if the checks no longer pass. After any other error the cluster still works: plan and
    /// run a switchover again, to either site.
    pub async fn run(mut self) -> Result<(), RecoveryError> {
        let (cluster, mut members) = self.check().await?;
        if self.is_complete {
            return Ok(());
        }
        members.sort_by(|a, b| a.name.cmp(&b.name));
        run_steps(cluster, &members).await.map_err(|cause| Switchover.incomplete(cause))
    }

    async fn check(&mut self) -> Result<(Cluster<'a>, Vec<MemberReport>), RecoveryError> {
        let deadline = Instant::now() + READY_TIMEOUT;
        let survey = loop {
            let survey = self.target.survey(&|_| Some(REPORT_TIMEOUT)).await;
            let survey = survey.map_err(|cause| Switchover.refused(cause))?;
            if check(&survey).is_ok() || Instant::now() >= deadline {
                break survey;
            }
            sleep(POLL_INTERVAL).await;
        };
        let leader = check(&survey).map_err(|cause| Switchover.refused_after(&survey, cause))?;
        let mut entries = leader.raft.iter().flat_map(|raft| &raft.members);
        self.is_complete = entries.all(|it| it.is_learner != self.target.is_voter(&it.name))
            && !Primary::newest(&survey.reports).is_switching
            && self.written.current(&survey.reports).primary_site() == self.target.primary_site();
        Ok((Cluster::new(self.target, leader), survey.reports))
    }
}

/// Returns the leader, if the manifest's members are those of its cluster and all of them follow it.
fn check(survey: &Survey) -> Result<&MemberReport, Cause> {
    let not_ready = |reason: String| Err(Cause::NotReady(reason));
    if let Some((name, _)) = survey.unreachable.first() {
        return not_ready(format!("{name} is unreachable"));
    }
    let Some((leader, raft)) = survey.leader().and_then(|it| Some((it, it.raft.as_ref()?))) else {
        return not_ready("the cluster has no leader".to_owned());
    };
    if is_promoted(leader) {
        return not_ready("a site is promoted and has not failed back".to_owned());
    }
    for member @ MemberReport { name, member_id, .. } in &survey.reports {
        if member.phase != Phase::Serving
            || member.cluster_id != leader.cluster_id
            || member.leader().is_none()
            || raft.lagging.contains(member_id)
            || raft.members.iter().all(|entry| entry.id != *member_id)
        {
            return not_ready(format!("{name} has not caught up with the leader"));
        }
    }
    if raft.members.len() != survey.reports.len() {
        return not_ready("the cluster has members that are not in the manifest".to_owned());
    }
    Ok(leader)
}

async fn run_steps(mut cluster: Cluster<'_>, members: &[MemberReport]) -> Result<(), Cause> {
    let coordinator = cluster.coordinator;
    let (site, mut primary) = (coordinator.primary_site(), Primary::newest(members));
    // Learners are about to vote and lead.
    compare_hashes(&mut cluster, members).await?;
    // An interrupted run may have reached only some members.
    record(coordinator, members, &primary).await?;
    while let Some(next) = primary.toward(site) {
        primary = next;
        record(coordinator, members, &primary).await?;
        coordinator.progress(&match primary.toward(site) {
            Some(_) => Progress::SwitchoverAnnounced,
            None => Progress::PrimaryChanged { site: site.to_owned() },
        });
    }
    cluster.primary = Some(primary.clone());
    restore_layout(&mut cluster, members).await?;
    // A switchover that this one reverts may have left a change of the ack set in the log.
    cluster.act("commit the pending entries", Action::Barrier).await?;
    let remote = members.iter().filter(|member| coordinator.sites().is_remote(member));
    let (ids, names): (Vec<_>, Vec<_>) = remote.map(|it| (it.member_id, it.name.clone())).unzip();
    let mut index = None;
    for member in std::iter::once(&cluster.leader).chain(members) {
        let mut has_applied = |member: &MemberReport| {
            super::cluster::check_not_superseded(member)?;
            if member.primary.as_ref() > Some(&primary) {
                return Err(Cause::NotReady("another switchover has taken over".to_owned()));
            }
            Ok(member.phase == Phase::Serving
                && member.raft.as_ref().is_some_and(|raft| {
                    ids.iter().all(|id| raft.ack_set.contains(id))
                        && raft.applied_index >= *index.get_or_insert(raft.applied_index)
                }))
        };
        coordinator.wait_for(&member.name, Goal::LearnAckSet, &mut has_applied).await?;
    }
    coordinator.progress(&Progress::Confirming { members: names });
    record(coordinator, members, &primary.finished()).await
}

/// Has `members` persist `primary`, in their order.
async fn record(
    coordinator: &Coordinator,
    members: &[MemberReport],
    primary: &Primary,
) -> Result<(), Cause> {
    for MemberReport { name, epoch, .. } in members {
        let action = Action::SetPrimary { epoch: *epoch, primary: primary.clone() };
        let step = format!("record the primary site on {name}");
        let recorded = coordinator.act(coordinator.member(name)?, &action).await;
        recorded.map_err(|error| Cause::Request { step, error })?;
    }
    Ok(())
}
