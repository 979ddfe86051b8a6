//! The leader's side of site durability.
//!
//! Maintains the set of remote members that acknowledge writes, and raises the REMOTE alarm while
//! they are unavailable. [`next_ack_set`] decides how the set may change.

use std::time::Duration;

use tokio::time::Instant;
use tripod_raft::{RaftNode, Status};
use tripod_storage::{
    auth::Caller,
    command::{AlarmAction, AlarmKind, Command},
};

use crate::centers::{
    member::{
        durability::{CONFIRM_TIMEOUT, is_available, remote_member_ids},
        layout::SharedLayout,
    },
    rules::durability::next_ack_set,
};

/// Interval between checks of the remote members.
const INTERVAL: Duration = Duration::from_millis(500);
/// The member ID of a cluster-wide alarm.
const CLUSTER_WIDE: u64 = 0;

/// Runs until the member stops. Nearly free in a single-site cluster.
pub(super) async fn run(node: RaftNode, layout: SharedLayout) {
    let mut tracker = RemoteTracker::default();
    while !layout.get().preference.is_empty() && !node.is_stopped() {
        tokio::time::sleep(INTERVAL).await;
        let status = node.status();
        if tracker.term != status.term {
            tracker = RemoteTracker { term: status.term, ..RemoteTracker::default() };
        }
        if status.leader != Some(status.node_id) {
            continue;
        }
        // Compute a change only from the latest ack set: an earlier leader's or a timed-out change
        // may still be in the log.
        if !tracker.is_current {
            tracker.is_current = node.propose(Command::Noop).await.is_ok();
            continue;
        }
        let (ack_set, is_raised) = {
            let state = node.state().read();
            let is_raised = state.alarms().iter().any(|(_, alarm)| *alarm == AlarmKind::Remote);
            (state.remote_members().to_vec(), is_raised)
        };
        let remote = remote_member_ids(&status, &layout.get().preference);
        // A failback may leave out remote members that are lost.
        let is_promoted = node.state().read().promoted_site().is_some();
        let expected = if is_promoted { 0 } else { layout.get().remote_members };
        if let Some(next) = tracker.next_ack_set(&ack_set, &remote, expected, &status) {
            let ids: Vec<String> = next.iter().map(|id| format!("{id:x}")).collect();
            tracing::info!(
                members = ids.join(" "),
                "updating the members that acknowledge site-durable writes"
            );
            let change = fenced(status.term, Command::RemoteMembers { ids: next });
            tracker.is_current = propose(&node, change).await;
        }
        // The leader's own syncs delay the responses that it sees.
        let sync_time = status.members.get(&status.node_id).and_then(|member| member.sync_time);
        let silence_max = node.config().election_timeout() + 4 * sync_time.unwrap_or_default();
        // Without a remote site, or on a promoted one, there is nothing to wait for.
        let is_available =
            remote.is_empty() || is_promoted || is_available(&ack_set, &status, silence_max);
        let has_timed_out = tracker.has_timed_out(is_available, Instant::now());
        // A new leader has no history, so it keeps an existing alarm until the remote site
        // responds.
        let is_lost = if is_raised { !is_available } else { has_timed_out };
        if is_lost == is_raised {
            continue;
        }
        let action = if is_lost { AlarmAction::Activate } else { AlarmAction::Deactivate };
        if is_lost {
            tracing::warn!("remote site is not acknowledging writes; raising the REMOTE alarm");
        } else {
            tracing::info!("remote site is acknowledging writes again");
        }
        let alarm = Command::Alarm { action, member_id: CLUSTER_WIDE, alarm: AlarmKind::Remote };
        // Clients can raise alarms too, so mark this one as coming from the system.
        let command = Box::new(fenced(status.term, alarm));
        propose(&node, Command::As { caller: Caller::System, command }).await;
    }
}

/// Returns whether `command` was applied. Otherwise, it may still be.
async fn propose(node: &RaftNode, command: Command) -> bool {
    let result = node.propose(command).await;
    if let Err(error) = &result {
        tracing::info!(%error, "failed to propose remote site update; retrying");
    }
    result.is_ok()
}

/// Fences `command` to `term`, so that a stalled, deposed leader cannot change what its successor
/// relies on.
fn fenced(term: u64, command: Command) -> Command {
    Command::InTerm { term, command: Box::new(command) }
}

/// The state that the leader keeps between checks.
#[derive(Debug, Default)]
struct RemoteTracker {
    /// The term that the other fields refer to.
    term: u64,
    /// Whether every change of the ack set in the log is applied.
    is_current: bool,
    /// The ack set and the remote members, with the last log index at which either changed. A
    /// member at that index has all earlier committed entries.
    baseline: Option<([Vec<u64>; 2], u64)>,
    /// When the remote site became unavailable.
    unavailable_since: Option<Instant>,
}

impl RemoteTracker {
    fn next_ack_set(
        &mut self,
        ack_set: &[u64],
        remote: &[u64],
        expected: usize,
        status: &Status,
    ) -> Option<Vec<u64>> {
        let current = [ack_set.to_vec(), remote.to_vec()];
        if self.baseline.as_ref().is_none_or(|(previous, _)| *previous != current) {
            self.baseline = Some((current, status.last_log_index));
        }
        let baseline = self.baseline.as_ref().map_or(u64::MAX, |(_, index)| *index);
        let is_caught_up = |id| {
            let member = status.members.get(&id);
            id == status.node_id
                || member
                    .and_then(|member| member.match_index)
                    .is_some_and(|matched| matched >= baseline)
        };
        next_ack_set(ack_set, remote, expected, is_caught_up)
    }

    /// Returns whether the remote site has been unavailable for as long as a write's timeout.
    fn has_timed_out(&mut self, is_available: bool, now: Instant) -> bool {
        if is_available {
            self.unavailable_since = None;
            return false;
        }
        now.duration_since(*self.unavailable_since.get_or_insert(now)) >= CONFIRM_TIMEOUT
    }
}

#[cfg(test)]
mod tests {
    use tripod_raft::{MemberStatus, Peer};

    use super::*;

    #[test]
    fn availability_requires_remote_majority_and_two_sites() {
        let second = Duration::from_secs(1);
        let status = |node_id, ack_age_s: [Option<u64>; 4]| {
            let member = |(id, age): (u64, Option<u64>)| {
                let site = if id == 4 { "home" } else { "away" }.to_owned();
                let peer = Peer { site, ..Peer::default() };
                let acknowledged_ago = age.map(Duration::from_secs);
                (
                    id,
                    MemberStatus {
                        peer,
                        since_last_ack: acknowledged_ago,
                        ..MemberStatus::default()
                    },
                )
            };
            let members = (1..).zip(ack_age_s).map(member).collect();
            Status { node_id, members, ..Status::default() }
        };
        let is_available = |node_id, ack_age_s| {
            super::is_available(&[1, 2, 3], &status(node_id, ack_age_s), second)
        };
        assert!(is_available(4, [Some(0), Some(0), None, None]), "two of three are enough");
        assert!(!is_available(4, [Some(0), Some(5), None, None]));
        assert!(!is_available(1, [None, Some(0), Some(0), None]), "only one site remains");
        assert!(is_available(1, [None, Some(0), None, Some(0)]));
    }

    #[test]
    fn times_out_after_write_timeout() {
        let (mut tracker, start) = (RemoteTracker::default(), Instant::now());
        let mut observe = |is_available, now_s| {
            tracker.has_timed_out(is_available, start + Duration::from_secs(now_s))
        };
        assert!(!observe(true, 0) && !observe(false, 1) && observe(false, 5));
        assert!(!observe(true, 6), "recovered");
        assert!(!observe(false, 7), "the timer restarts");
    }
}
