//! The running cluster of one epoch, addressed through its current leader.

use std::time::Duration;

use tokio::time::{Instant, sleep};

use super::{Cause, Coordinator, Goal, POLL_INTERVAL, Progress, REPORT_TIMEOUT};
use crate::{
    centers::protocol::{Action, ActionResult, MemberReport, Phase, Primary, RequestError},
    config::CenterMember,
};

/// Timeout for one attempt at an action. Hashing a large store takes the longest.
const ACTION_TIMEOUT: Duration = Duration::from_secs(120);
/// How long to retry an action on the leader, which may be changing.
const LEADER_TIMEOUT: Duration = Duration::from_secs(60);

#[derive(Debug)]
pub(super) struct Cluster<'a> {
    pub(super) coordinator: &'a Coordinator,
    /// The leader's last report.
    pub(super) leader: MemberReport,
    /// If set, the leader acts only while it has this record.
    pub(super) primary: Option<Primary>,
}

/// Returns the error for a `result` that does not belong to the action of `step`.
pub(super) fn unexpected(step: &str, result: &ActionResult) -> Cause {
    let error = RequestError::Unreachable(format!("unexpected response {result:?}"));
    Cause::Request { step: step.to_owned(), error }
}

/// Fails if a newer promotion has fenced `member`.
pub(super) fn check_not_superseded(member: &MemberReport) -> Result<(), Cause> {
    if member.is_fenced() {
        return Err(Cause::Superseded { member: member.name.clone(), epoch: member.fenced_epoch });
    }
    Ok(())
}

impl<'a> Cluster<'a> {
    pub(super) fn new(coordinator: &'a Coordinator, leader: &MemberReport) -> Self {
        Self { coordinator, leader: leader.clone(), primary: None }
    }

    /// Returns whether `member` must discard its data to take part in this cluster.
    pub(super) fn is_stale(&self, member: &MemberReport) -> bool {
        member.is_fenced() || member.cluster_id != self.leader.cluster_id
    }

    /// Fails if `member` runs in another cluster and no newer epoch will fence it.
    pub(super) fn check_not_foreign(&self, member: &MemberReport) -> Result<(), Cause> {
        let is_stopping =
            member.is_fenced() || member.member_id == 0 || member.epoch < self.leader.epoch;
        if is_stopping || !self.is_stale(member) {
            return Ok(());
        }
        let (leader, cluster_id) = (self.leader.name.clone(), member.cluster_id);
        Err(Cause::Foreign { member: member.name.clone(), cluster_id, leader })
    }

    /// Finds the current leader, if there is one, and updates its report.
    async fn refresh(&mut self) -> Result<(), Cause> {
        let ask = |member: &CenterMember| {
            let is_up = member.name == self.leader.name || self.leader.reaches(&member.name);
            is_up.then_some(REPORT_TIMEOUT)
        };
        let mut survey = self.coordinator.survey(&ask).await?;
        survey.reports.retain(|member| member.cluster_id == self.leader.cluster_id);
        if let Some(leader) = survey.leader() {
            self.leader = leader.clone();
        } else if let Some(former) = survey.report(&self.leader.name) {
            // Its successor may be a member that it had not reached yet.
            self.leader.peers.clone_from(&former.peers);
        }
        Ok(())
    }

    /// Performs `action` on the leader. `step` describes it, after "failed to".
    pub(super) async fn act(&mut self, step: &str, action: Action) -> Result<ActionResult, Cause> {
        let action = match self.primary.clone() {
            Some(primary) => Action::If { primary, action: Box::new(action) },
            None => action,
        };
        let deadline = Instant::now() + LEADER_TIMEOUT;
        loop {
            let leader = self.coordinator.member(&self.leader.name)?;
            match self.coordinator.members.act(leader, &action, ACTION_TIMEOUT).await {
                Ok(result) => return Ok(result),
                Err(error) if error.is_transient() && Instant::now() < deadline => {}
                Err(error) => return Err(Cause::Request { step: step.to_owned(), error }),
            }
            sleep(POLL_INTERVAL).await;
            self.refresh().await?;
        }
    }

    /// Has the `stale` members set their data aside and join as learners. Returns once they serve.
    pub(super) async fn rejoin(&mut self, stale: &[MemberReport]) -> Result<(), Cause> {
        // While a voter is down, the leader may refuse to add any member but its replacement.
        let listed = self.leader.raft.iter().flat_map(|raft| &raft.members);
        let (voters, others): (Vec<_>, Vec<_>) = stale.iter().partition(|member| {
            let mut voters = listed.clone().filter(|entry| !entry.is_learner);
            voters.any(|entry| entry.id == member.member_id || entry.name == member.name)
        });
        for member in [voters, others].concat() {
            self.begin_rejoin(member).await?;
        }
        for member in stale {
            self.wait_until_serving(&member.name).await?;
            self.coordinator.progress(&Progress::CaughtUp { member: member.name.clone() });
        }
        Ok(())
    }

    /// Like [`Cluster::rejoin`], but does not wait for the member to catch up.
    pub(super) async fn begin_rejoin(&mut self, stale: &MemberReport) -> Result<(), Cause> {
        let (coordinator, epoch, cluster_id) =
            (self.coordinator, self.leader.epoch, self.leader.cluster_id);
        let MemberReport { name, member_id, peer_urls, center, site, .. } = stale;
        let (peer_urls, center, site) = (peer_urls.clone(), center.clone(), site.clone());
        let add = Action::AddLearner { previous_id: *member_id, peer_urls, center, site };
        let step = format!("add {name} as a learner");
        let added = self.act(&step, add).await?;
        let ActionResult::MemberId(member_id) = added else {
            return Err(unexpected(&step, &added));
        };
        let rejoin = Action::Rejoin { epoch, cluster_id, member_id };
        let rejoined = coordinator.act(coordinator.member(name)?, &rejoin).await;
        rejoined.map_err(|error| Cause::Request { step: format!("make {name} rejoin"), error })?;
        coordinator.progress(&Progress::Rejoining { member: name.clone() });
        Ok(())
    }

    /// Waits until member `name` serves in this cluster, and returns its report.
    pub(super) async fn wait_until_serving(&self, name: &str) -> Result<MemberReport, Cause> {
        let mut is_serving = |member: &MemberReport| {
            check_not_superseded(member)?;
            Ok(member.phase == Phase::Serving && !self.is_stale(member))
        };
        self.coordinator.wait_for(name, Goal::CatchUp, &mut is_serving).await
    }
}
