//! The leader's side of site durability.
//!
//! Maintains the set of remote members that acknowledge writes, goes on without them or raises the
//! REMOTE alarm while they are unavailable, and keeps the tiebreaker informed. [`next_ack_set`] and
//! [`next_step`] decide.

use std::{collections::BTreeSet, sync::Arc, time::Duration};

use tokio::time::Instant;
use tripod_common::durability::Policy;
use tripod_raft::{RaftNode, Status};
use tripod_storage::{
    auth::Caller,
    command::{AlarmAction, AlarmKind, Command},
};

use super::{
    alone::{self, commit},
    durability::{CONFIRM_TIMEOUT, can_record_alone, is_available, keeps_up, remote_member_ids},
    layout::{Layout, SharedLayout},
    tiebreaker::{POLL_INTERVAL, Tiebreaker},
};
use crate::centers::rules::{
    durability::next_ack_set,
    tiebreaker::{Link, Step, Timing, next_step},
};

/// Interval between checks of the remote members.
const INTERVAL: Duration = Duration::from_millis(250);
/// The member ID of a cluster-wide alarm.
const CLUSTER_WIDE: u64 = 0;
/// How long the tiebreaker may fail before the alarm.
const TIEBREAKER_TIMEOUT: Duration = Duration::from_secs(5);
/// Interval at which the record is written again, to notice a tiebreaker that refuses writes.
const ATTEST_INTERVAL: Duration = Duration::from_secs(60);

/// Runs until the member stops. Nearly free in a single-site cluster.
pub(super) async fn run(
    node: RaftNode,
    layout: SharedLayout,
    policy: Policy,
    tiebreaker: Option<Arc<Tiebreaker>>,
) {
    let mut tracker = RemoteTracker::default();
    while !layout.get().preference.is_empty() && !node.is_stopped() {
        tokio::time::sleep(INTERVAL).await;
        if !node.is_leader() {
            continue;
        }
        let status = node.status();
        if tracker.term != status.term {
            tracker = RemoteTracker { term: status.term, ..RemoteTracker::default() };
        }
        // Decide only from the latest state: an earlier leader's or a timed-out change may still be in
        // the log.
        if !tracker.is_current {
            tracker.is_current = commit(&node, status.term, Command::Noop).await.is_ok();
            continue;
        }
        let (layout, tiebreaker) = (layout.get(), tiebreaker.as_ref());
        if let Err(error) = tracker.check(&node, &status, &layout, policy, tiebreaker).await {
            tracing::info!(error, "failed to propose remote site update; retrying");
            tracker.is_current = false;
        }
    }
}

/// Raises or clears a cluster-wide alarm, unless it is in that state.
async fn set_alarm(
    node: &RaftNode,
    term: u64,
    alarm: AlarmKind,
    is_raised: bool,
) -> Result<(), String> {
    if node.state().read().alarms().contains(&(CLUSTER_WIDE, alarm)) == is_raised {
        return Ok(());
    }
    let action = if is_raised { AlarmAction::Activate } else { AlarmAction::Deactivate };
    let command = Box::new(Command::Alarm { action, member_id: CLUSTER_WIDE, alarm });
    let command = Box::new(Command::InTerm { term, command });
    // Clients can raise alarms too, so mark this one as coming from the system.
    let proposed = node.propose(Command::As { caller: Caller::System, command }).await;
    proposed.map_err(|error| error.to_string())?;
    match (alarm, is_raised) {
        (AlarmKind::Remote, true) => {
            tracing::warn!("remote site is not acknowledging writes; raising the REMOTE alarm");
        }
        (AlarmKind::Remote, false) => tracing::info!("remote site is acknowledging writes again"),
        (_, true) => tracing::warn!(
            "cannot use the tiebreaker; raising the TIEBREAKER alarm; 'tripod status' has the cause"
        ),
        (_, false) => tracing::info!("clearing the TIEBREAKER alarm"),
    }
    Ok(())
}

/// The state that the leader keeps between checks.
#[derive(Debug, Default)]
struct RemoteTracker {
    /// The term that the other fields refer to.
    term: u64,
    /// Whether every change of the ack set or the alarms in the log is applied.
    is_current: bool,
    /// The ack set and the remote members, with the last log index at which either changed. A
    /// member at that index has all earlier committed entries.
    baseline: Option<([Vec<u64>; 2], u64)>,
    remote: Outage,
    tiebreaker: Outage,
    /// When the last step succeeded.
    stepped_at: Option<Instant>,
    /// When the last step failed, and why.
    failure: Option<(Instant, String)>,
}

/// When something became unavailable.
#[derive(Debug, Default)]
struct Outage(Option<Instant>);

impl Outage {
    fn observe(&mut self, is_available: bool, patience: Duration, now: Instant) -> Link {
        self.0 = (!is_available).then(|| self.0.unwrap_or(now));
        match self.0 {
            None => Link::Up,
            Some(since) if now - since < patience => Link::Doubtful,
            Some(_) => Link::Lost,
        }
    }
}

impl RemoteTracker {
    async fn check(
        &mut self,
        node: &RaftNode,
        status: &Status,
        layout: &Layout,
        policy: Policy,
        tiebreaker: Option<&Arc<Tiebreaker>>,
    ) -> Result<(), String> {
        let (ack_set, promoted, is_alone, can_record) = {
            let state = node.state().read();
            let (promoted, is_alone) =
                (state.promoted_site().map(str::to_owned), state.has_alarm(AlarmKind::Alone));
            (state.remote_members().to_vec(), promoted, is_alone, can_record_alone(&state))
        };
        let is_promoted = promoted.is_some();
        // Members of an older build still wait for the ack set. So do those that know already that a site
        // has been removed.
        let sites: BTreeSet<_> = status.members.values().map(|it| &it.peer.site).collect();
        let is_spread = layout.is_spread && (can_record || ack_set.is_empty()) && sites.len() != 2;
        let remote = remote_member_ids(status, &layout.preference);
        // A failback may leave out remote members that are lost.
        let expected = if is_promoted { 0 } else { layout.remote_members };
        let next = match is_spread {
            true => (!ack_set.is_empty()).then(Vec::new),
            false => self.next_ack_set(&ack_set, &remote, expected, status),
        };
        if let Some(ids) = next {
            let members: Vec<String> = ids.iter().map(|id| format!("{id:x}")).collect();
            tracing::info!(
                members = members.join(" "),
                "updating the members that acknowledge site-durable writes"
            );
            return commit(node, self.term, Command::RemoteMembers { ids }).await;
        }
        // Without a remote site, or on a promoted one, there is nothing to wait for.
        let is_expected = !remote.is_empty() || policy.falls_back() && expected > 0;
        let is_needed = is_expected && !is_promoted && !is_spread;
        let link = self.link(node, status, is_needed.then_some(&ack_set), policy, is_alone);
        // The remote site cannot take over before it has ever confirmed a write.
        let granting = tiebreaker.filter(|_| !ack_set.is_empty() && !is_promoted);
        if let Some((tiebreaker, site)) = tiebreaker.zip(promoted) {
            alone::announce_promotion(node, self.term, tiebreaker, site).await?;
        }
        if can_record {
            self.step(node, policy, granting, is_alone, link).await;
            let cluster_id = node.config().cluster_id;
            let works = tiebreaker.is_none_or(|it| it.report(cluster_id).error.is_none());
            let contact = self.tiebreaker.observe(works, TIEBREAKER_TIMEOUT, Instant::now());
            // A new leader has no history, so it keeps an alarm until it knows better.
            if contact != Link::Doubtful {
                set_alarm(node, self.term, AlarmKind::Tiebreaker, !works).await?;
            }
        }
        if link != Link::Doubtful {
            set_alarm(node, self.term, AlarmKind::Remote, link == Link::Lost).await?;
        }
        Ok(())
    }

    /// Judges the `ack_set`, if one is needed. A cluster that can go on alone also does so if the set lags.
    fn link(
        &mut self,
        node: &RaftNode,
        status: &Status,
        ack_set: Option<&Vec<u64>>,
        policy: Policy,
        is_alone: bool,
    ) -> Link {
        let timeout = node.config().election_timeout();
        // The leader's own syncs delay the responses that it sees.
        let sync_time = status.members.get(&status.node_id).and_then(|member| member.sync_time);
        let silence_max = timeout + 4 * sync_time.unwrap_or_default();
        let lag_max = if is_alone { silence_max } else { silence_max + 2 * timeout };
        let is_up = ack_set.is_none_or(|ack_set| {
            is_available(ack_set, status, silence_max)
                && (!policy.falls_back() && !is_alone || keeps_up(node, ack_set, status, lag_max))
        });
        let patience =
            if policy.falls_back() { Timing(timeout).patience() } else { CONFIRM_TIMEOUT };
        self.remote.observe(is_up, patience, Instant::now())
    }

    async fn step(
        &mut self,
        node: &RaftNode,
        policy: Policy,
        tiebreaker: Option<&Arc<Tiebreaker>>,
        is_alone: bool,
        link: Link,
    ) {
        let policy = Policy { has_tiebreaker: tiebreaker.is_some(), ..policy };
        let is_due = self.stepped_at.get_or_insert_with(Instant::now).elapsed() >= ATTEST_INTERVAL;
        let grant = tiebreaker.and_then(|it| it.report(node.config().cluster_id).grant);
        let grant = grant.filter(|_| !(is_due && link == Link::Up));
        let Some(step) = next_step(policy, is_alone, link, grant.as_ref()) else { return };
        let has_just_failed =
            self.failure.as_ref().is_some_and(|it| it.0.elapsed() < POLL_INTERVAL);
        // The other duties must not wait for a tiebreaker that is down.
        if step != Step::Resume && tiebreaker.is_some_and(|it| has_just_failed || !it.responds()) {
            return;
        }
        match alone::take(node, self.term, tiebreaker, step).await {
            Ok(()) => (self.stepped_at, self.failure) = (Some(Instant::now()), None),
            Err(error) => {
                if self.failure.as_ref().is_none_or(|(_, known)| *known != error) {
                    tracing::warn!(
                        ?step,
                        error,
                        "failed to record the state of the sites; retrying"
                    );
                }
                (self.is_current, self.failure) = (false, Some((Instant::now(), error)));
            }
        }
    }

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
    fn outage_counts_from_its_start() {
        let (mut outage, start) = (Outage::default(), Instant::now());
        let observed =
            [(true, 0), (false, 1), (false, 5), (true, 6), (false, 7)].map(|(is_up, at_s)| {
                outage.observe(is_up, CONFIRM_TIMEOUT, start + Duration::from_secs(at_s))
            });
        assert_eq!(observed, [Link::Up, Link::Doubtful, Link::Lost, Link::Up, Link::Doubtful]);
    }
}
