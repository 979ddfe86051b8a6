//! The checks that keep a write out of the log.

use std::sync::atomic::Ordering::Relaxed;

use tripod_storage::{
    Rejected,
    command::{AlarmAction, AlarmKind, Command, Put},
    mvcc::validate,
};

use super::{Error, Service};

impl Service {
    /// Checks the permissions and limits that keep `command` out of the log, and attaches its caller.
    pub(super) async fn admit(&self, command: &mut Command) -> Result<(), Error> {
        if self.needs_room(validate::quota_cost_bytes(command)) {
            Box::pin(self.wait_for_room(validate::quota_cost_bytes(command))).await?;
        }
        let over_quota = !self.node.makes_room().load(Relaxed) && self.is_over_quota(command);
        let is_plain_put = matches!(command, Command::Put(Put { lease: 0, .. }));
        self.attach_caller(command).await?;
        // The leader rejects a write that has a quota of its own, and raises no alarm.
        if over_quota && !self.node.state().read().has_quota(command) {
            return Err(Box::pin(self.raise_no_space()).await);
        }
        if !is_plain_put && self.check_delete_limit(command).is_err() {
            // This member may not have applied the caller's earlier deletes yet.
            Box::pin(self.submitter.read_index()).await?;
            self.check_delete_limit(command).map_err(|rejected| self.metrics.rejected(rejected))?;
        }
        Ok(())
    }

    /// Fails if `command` would exceed the quota, or if a NOSPACE or CORRUPT alarm is active.
    pub(super) async fn check_alarms(&self, command: &Command) -> Result<(), Error> {
        if self.is_over_quota(command) {
            return Err(self.metrics.rejected(Rejected::NoSpace));
        }
        let alarms = self.node.state().read().alarms();
        let is_raised = |kind| alarms.iter().any(|(_, raised)| *raised == kind);
        if is_raised(AlarmKind::Corrupt) {
            return Err(Rejected::Corrupt.into());
        }
        if is_raised(AlarmKind::NoSpace) {
            return Err(self.metrics.rejected(Rejected::NoSpace));
        }
        Ok(())
    }

    fn check_delete_limit(&self, command: &Command) -> Result<(), Rejected> {
        match self.limits.max_delete_keys {
            0 => Ok(()),
            keys_max => self.node.state().read().check_delete_limit(command, keys_max),
        }
    }

    fn is_over_quota(&self, command: &Command) -> bool {
        let cost_bytes = validate::quota_cost_bytes(command);
        cost_bytes > 0 && self.node.state().read().is_over_quota(cost_bytes)
    }

    /// Raises the cluster-wide NOSPACE alarm and returns the error for the request.
    pub(super) async fn raise_no_space(&self) -> Error {
        let (action, member_id) = (AlarmAction::Activate, self.identity.member_id);
        let alarm = Command::Alarm { action, member_id, alarm: AlarmKind::NoSpace };
        if let Err(error) = self.propose_as_system(alarm).await {
            return error;
        }
        tracing::warn!(member_id, "database space exceeded; raised NOSPACE alarm");
        self.metrics.rejected(Rejected::NoSpace)
    }
}
