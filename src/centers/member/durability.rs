//! Site durability: writes that are acknowledged only once a remote site has persisted them.
//!
//! The write commits normally and is visible as soon as a quorum has it. The member then calls the
//! leader, which tracks replication progress and responds when enough remote members have the
//! entry. The primary site is the site of the first center in `--leader-preference`, until a
//! switchover.

mod shared_calls;

use std::time::Duration;

use bytes::Bytes;
use tokio::time::Instant;
use tripod_common::durability::{Durability, Policy};
use tripod_raft::{RaftNode, Status};
use tripod_storage::{
    apply::StateMachine,
    command::{AlarmKind, Command},
};

use self::shared_calls::{FreshCalls, SharedCalls};
use super::layout::SharedLayout;
use crate::{
    centers::rules::{
        durability::{
            MemberLocation, can_confirm, majority, members_in_other_sites, remote_members,
        },
        tiebreaker::Timing,
    },
    config::Config,
};

/// ID of the leader RPC that waits for remote replication.
pub(crate) const CALL_SITE: u8 = 3;
/// ID of the leader RPC that also waits for new responses from the remote site.
pub(crate) const CALL_NOT_PROMOTED: u8 = 5;
/// How long the leader waits for the remote site. Shorter than the leader RPC timeout.
pub(crate) const CONFIRM_TIMEOUT: Duration = Duration::from_secs(4);
/// With a longer lag of the remote site, the leader looks for a voter with a better link to it.
const LAG_MAX: Duration = Duration::from_secs(1);
/// How many of a member's last 16 heartbeats a congested link delays. One stall delays fewer.
const LATE_HEARTBEATS_MIN: u32 = 3;
/// Polling interval while the leader has not yet applied the requested index.
const APPLY_POLL_INTERVAL: Duration = Duration::from_millis(1);
/// The leader's response when enough remote members have the write.
pub(crate) const CONFIRMED: &[u8] = b"1";

/// The write durability policy of a multi-site cluster.
#[derive(Debug, Default)]
pub(crate) struct SitePolicy {
    pub(crate) layout: SharedLayout,
    pub(crate) policy: Policy,
    /// This member's confirmation calls to the leader.
    pub(crate) calls: SharedCalls,
    pub(crate) renewal_calls: FreshCalls,
}

impl SitePolicy {
    pub(crate) fn new(config: &Config, layout: SharedLayout) -> Self {
        Self {
            layout,
            policy: config.policy(),
            calls: SharedCalls::default(),
            renewal_calls: FreshCalls::default(),
        }
    }
}

/// Returns whether the cluster version is high enough for [`Command::Alone`] and the TIEBREAKER alarm.
pub(super) fn can_record_alone(state: &StateMachine) -> bool {
    state.cluster_version() >= Command::Alone(true).min_cluster_version()
}

/// Returns whether the log lets this member acknowledge, without the remote site, what it has applied.
///
/// Whatever ends this state comes later in the log, so its confirmation covers those writes.
pub(crate) fn is_alone(state: &StateMachine, policy: Policy) -> bool {
    state.has_alarm(AlarmKind::Alone)
        || state.promoted_site().is_some()
        // During a rolling upgrade, that alarm is the only record that every member can apply.
        || state.has_alarm(AlarmKind::Remote) && policy.falls_back() && !can_record_alone(state)
}

/// Returns whether writes that name no durability fail or wait, because the remote site is lost.
pub(crate) fn refuses_writes(state: &StateMachine, policy: Policy) -> bool {
    policy.default == Durability::Site
        && state.has_alarm(AlarmKind::Remote)
        && !is_alone(state, policy)
}

/// Registers the leader's handlers for confirmation requests and, with a tiebreaker, its read lease.
pub(crate) fn register_handlers(node: &RaftNode, policy: Policy) {
    for kind in [CALL_SITE, CALL_NOT_PROMOTED] {
        let weak = node.downgrade();
        node.on_call(kind, move |request| {
            let node = weak.upgrade();
            Box::pin(async move {
                let Some(node) = node else { return Bytes::new() };
                let confirmed = async {
                    match kind {
                        CALL_SITE => {
                            let index = u64::from_le_bytes(request.as_ref().try_into().ok()?);
                            wait_confirmed(&node, index).await;
                        }
                        _ => wait_not_promoted(&node).await,
                    }
                    Some(Bytes::from_static(CONFIRMED))
                };
                tokio::select! {
                    biased;
                    response = confirmed => response.unwrap_or_default(),
                    () = wait_given_up(&node, policy) => Bytes::new(),
                }
            })
        });
    }
    if policy.has_tiebreaker {
        let weak = node.downgrade();
        node.guard_reads(move || weak.upgrade().is_some_and(|node| may_read(&node, policy)));
    }
}

/// Waits until a confirmation has taken too long, or the cluster has begun to go on without one.
async fn wait_given_up(node: &RaftNode, policy: Policy) {
    let deadline = Instant::now() + CONFIRM_TIMEOUT;
    while Instant::now() < deadline {
        let next = Instant::now() + node.config().heartbeat_interval();
        tokio::time::sleep_until(next.min(deadline)).await;
        let state = node.state().read();
        if state.has_alarm(AlarmKind::Remote) && is_alone(&state, policy) {
            return;
        }
    }
}

/// On the leader, returns whether the remote site cannot have taken over yet: it has answered within the
/// lease, or has no right to.
fn may_read(node: &RaftNode, policy: Policy) -> bool {
    let (status, state) = (node.status(), node.state().read());
    let lease = Timing(node.config().election_timeout()).lease();
    // An earlier leader may have committed a change of the state or the ack set.
    status.applied_term == status.term
        && (is_alone(&state, policy) || is_available(state.remote_members(), &status, lease))
}

/// Waits until the remote site has everything applied so far, and a majority of the ack set has
/// answered a heartbeat that was sent after this call.
///
/// A promotion stops such a majority before the new epoch starts, and that epoch gives every lease
/// its full TTL. So a lease that was renewed before this call lasts at least as long there.
pub(super) async fn wait_not_promoted(node: &RaftNode) {
    let called = Instant::now();
    wait_confirmed(node, node.status().applied_index).await;
    loop {
        let (waited, status) = (called.elapsed(), node.status());
        let ack_set = node.state().read().remote_members().to_vec();
        if status.leader == Some(status.node_id)
            && !ack_set.is_empty()
            && is_available(&ack_set, &status, waited)
        {
            return;
        }
        tokio::time::sleep(node.config().heartbeat_interval() / 4).await;
    }
}

/// Waits until `index` is persisted by a majority of the remote members, and in two sites.
///
/// Like a commit, a confirmation must cover an entry of the leader's own term. Promotion could
/// otherwise prefer a log that has a higher last term but lacks the write (Raft paper, figure 8).
async fn wait_confirmed(node: &RaftNode, index: u64) {
    let remote_ids = || node.state().read().remote_members().to_vec();
    let (mut term, mut index) = (None, index);
    loop {
        let status = node.status();
        let leader_term = (status.leader == Some(status.node_id)).then_some(status.term);
        if leader_term != term {
            term = leader_term;
            // Later entries may still be a whole round trip from the remote site.
            if !node.has_entry(status.term, index) {
                index = index.max(status.last_log_index);
            }
        }
        let members = remote_ids();
        // The remote member list may change in an earlier entry or while waiting.
        let is_persisted = !members.is_empty()
            && status.applied_index >= index
            && node
                .wait_replicated(index, &members, majority(members.len()), CONFIRM_TIMEOUT)
                .await;
        if is_persisted && remote_ids() == members {
            // If the primary site is lost, this leader may itself be in the remote site.
            let status = node.status();
            let other_site_members =
                members_in_other_sites(status.node_id, &member_locations(&status));
            if node.wait_replicated(index, &other_site_members, 1, CONFIRM_TIMEOUT).await
                && term == Some(node.term())
            {
                return;
            }
        }
        tokio::time::sleep(APPLY_POLL_INTERVAL).await;
    }
}

/// Returns whether a majority of the ack set and at least one member in another site have
/// answered a message that was sent within `silence_max`.
pub(super) fn is_available(ack_set: &[u64], status: &Status, silence_max: Duration) -> bool {
    let is_responsive = |id: u64| {
        let ago = status.members.get(&id).and_then(|member| member.since_last_ack);
        ago.is_some_and(|ago| ago < silence_max)
    };
    can_confirm(status.node_id, ack_set, &member_locations(status), is_responsive)
}

/// Returns whether enough members to confirm a write lack no committed entry older than `lag_max`.
pub(super) fn keeps_up(
    node: &RaftNode,
    ack_set: &[u64],
    status: &Status,
    lag_max: Duration,
) -> bool {
    let is_current = |id: u64| {
        let matched = status.members.get(&id).and_then(|member| member.match_index);
        matched.is_some_and(|matched| node.lag(matched, status.committed_index).age <= lag_max)
    };
    !ack_set.is_empty()
        && can_confirm(status.node_id, ack_set, &member_locations(status), is_current)
}

/// Returns whether a majority of the ack set answers heartbeats late. Such a link may look partitioned
/// while it is in use, and good as soon as another center leads.
pub(super) fn is_congested(ack_set: &[u64], status: &Status) -> bool {
    let members = ack_set.iter().filter_map(|id| status.members.get(id));
    members.filter(|it| it.late_heartbeats >= LATE_HEARTBEATS_MIN).count()
        >= majority(ack_set.len())
}

/// On a leader at the primary site, returns the ack set if it responds, but a majority of it lacks a
/// write that is over [`LAG_MAX`] old. Otherwise returns no members.
pub(crate) fn lagging_ack_set(node: &RaftNode) -> Vec<u64> {
    let ack_set = node.state().read().remote_members().to_vec();
    if ack_set.is_empty() || !node.is_leader() {
        return Vec::new();
    }
    let status = node.status();
    let is_current = |id: u64| {
        let matched = status.members.get(&id).and_then(|member| member.match_index);
        matched.is_none_or(|matched| node.lag(matched, status.committed_index).age <= LAG_MAX)
    };
    let is_lagging = !ack_set.contains(&status.node_id)
        && (is_available(&ack_set, &status, 2 * node.config().election_timeout())
            || is_congested(&ack_set, &status))
        && ack_set.iter().filter(|id| is_current(**id)).count() < majority(ack_set.len());
    if is_lagging { ack_set } else { Vec::new() }
}

/// Returns the members outside the primary site.
pub(crate) fn remote_member_ids(status: &Status, leader_preference: &[String]) -> Vec<u64> {
    if leader_preference.is_empty() {
        Vec::new()
    } else {
        remote_members(leader_preference, &member_locations(status))
    }
}

/// Returns the center and site of every member.
pub(crate) fn member_locations(status: &Status) -> Vec<MemberLocation<'_>> {
    let members = status.members.iter();
    members
        .map(|(id, member)| MemberLocation {
            id: *id,
            center: &member.peer.center,
            site: &member.peer.site,
        })
        .collect()
}
