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
use tripod_common::durability::{Durability, WhenSiteLost};
use tripod_raft::{RaftNode, Status};

use self::shared_calls::{FreshCalls, SharedCalls};
use super::layout::SharedLayout;
use crate::{
    centers::rules::durability::{
        MemberLocation, can_confirm, majority, members_in_other_sites, remote_members,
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
    /// Durability of writes that do not specify one.
    pub(crate) default_durability: Durability,
    pub(crate) when_lost: WhenSiteLost,
    /// This member's confirmation calls to the leader.
    pub(crate) calls: SharedCalls,
    pub(crate) renewal_calls: FreshCalls,
}

impl SitePolicy {
    pub(crate) fn new(config: &Config, layout: SharedLayout) -> Self {
        Self {
            layout,
            default_durability: config.default_durability,
            when_lost: config.when_site_lost,
            calls: SharedCalls::default(),
            renewal_calls: FreshCalls::default(),
        }
    }
}

/// Registers the leader's handler for confirmation requests.
pub(crate) fn register_handler(node: &RaftNode) {
    let weak = node.downgrade();
    node.on_call(CALL_SITE, move |request| {
        let node = weak.upgrade();
        Box::pin(async move {
            let index = request.as_ref().try_into().map(u64::from_le_bytes);
            let (Some(node), Ok(index)) = (node, index) else { return Bytes::new() };
            let confirmed =
                tokio::time::timeout(CONFIRM_TIMEOUT, wait_confirmed(&node, index)).await;
            if confirmed.is_ok() { Bytes::from_static(CONFIRMED) } else { Bytes::new() }
        })
    });
    let weak = node.downgrade();
    node.on_call(CALL_NOT_PROMOTED, move |_| {
        let node = weak.upgrade();
        Box::pin(async move {
            let Some(node) = node else { return Bytes::new() };
            let confirmed = tokio::time::timeout(CONFIRM_TIMEOUT, wait_not_promoted(&node)).await;
            if confirmed.is_ok() { Bytes::from_static(CONFIRMED) } else { Bytes::new() }
        })
    });
}

/// Waits until the remote site has everything applied so far, and a majority of the ack set has
/// answered a heartbeat that was sent after this call.
///
/// A promotion stops such a majority before the new epoch starts, and that epoch gives every lease
/// its full TTL. So a lease that was renewed before this call lasts at least as long there.
async fn wait_not_promoted(node: &RaftNode) {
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
