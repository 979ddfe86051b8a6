//! Lets a primary site that refuses writes go on without the remote site.

use tokio::time::{Instant, sleep};
use tripod_storage::command::AlarmKind;

use super::{
    Cause, Coordinator, Operation::GoAlone, POLL_INTERVAL, REPORT_TIMEOUT, RecoveryError,
    cluster::Cluster,
};
use crate::centers::{member::durability::CONFIRM_TIMEOUT, protocol::Action};

impl Coordinator {
    /// Has writes acknowledged without the remote site, until it has returned and caught up. They stop
    /// without it if `when-site-lost` is `fail` or `block`, or if the tiebreaker is lost too. Waits a few seconds
    /// for the leader to notice a recent loss.
    ///
    /// The caller asserts that the remote site is down, and has not been promoted. If it is promoted
    /// before it has caught up, those writes are lost.
    ///
    /// # Errors
    /// Refuses if writes do not wait for the remote site, or if a reachable member or the tiebreaker knows
    /// of a promotion. Succeeds if the cluster is alone already.
    pub async fn go_alone(&self) -> Result<(), RecoveryError> {
        let deadline = Instant::now() + CONFIRM_TIMEOUT + 3 * self.timing.0;
        let survey = loop {
            let is_last = Instant::now() >= deadline;
            let survey = self.survey(&|_| Some(REPORT_TIMEOUT)).await;
            let survey = survey.map_err(|cause| GoAlone.refused(cause))?;
            let has_noticed = survey.leader().and_then(|leader| leader.raft.as_ref());
            let has_noticed = has_noticed.is_some_and(|raft| raft.has_alarm(AlarmKind::Remote));
            if has_noticed || is_last || survey.unreachable.is_empty() {
                break survey;
            }
            sleep(POLL_INTERVAL).await;
        };
        let not_ready =
            |reason: &str| GoAlone.refused_after(&survey, Cause::NotReady(reason.into()));
        let leader = survey.leader().ok_or_else(|| not_ready("the cluster has no leader"))?;
        let mut current = survey.reports.iter().filter(|it| it.restored_us >= leader.restored_us);
        if let Some(report) = current.find(|it| it.decided_epoch() > leader.epoch) {
            let (member, epoch) = (report.name.clone(), report.decided_epoch());
            return Err(GoAlone.refused(Cause::WasPromoted { member, epoch }));
        }
        if leader.raft.iter().any(|raft| raft.has_alarm(AlarmKind::Alone)) {
            return Ok(());
        }
        if !leader.refuses_writes {
            return Err(not_ready("writes are not being refused for lack of the remote site"));
        }
        let recorded = Cluster::new(self, leader).act("go on alone", Action::GoAlone).await;
        recorded.map(drop).map_err(|cause| match &cause {
            Cause::Request { error, .. } if !error.is_transient() => GoAlone.refused(cause),
            _ => GoAlone.incomplete(cause),
        })
    }
}
