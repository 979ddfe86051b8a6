//! Writes that are answered only when another site has them on disk, too.
//!
//! The write itself goes its usual way and takes effect in the home site as soon as a quorum has it. Then its member
//! asks the leader, who knows what each member has on disk, to tell when enough remote ones have it. Who should lead
//! also says which site is home: that of the first center of `--leader-preference`.

use std::{
    sync::{
        Arc,
        atomic::{AtomicBool, Ordering},
    },
    time::Duration,
};

use bytes::Bytes;
use tripod_raft::{RaftNode, Status};

use crate::{
    centers::{
        planning::durability::{MemberLocation, majority, members_in_other_sites, remote_members},
        watermark::LastWatermark,
    },
    config::Config,
    durability::{Durability, WhenSiteLost},
};

/// Number of this question among the leader's.
pub(crate) const CALL_SITE: u8 = 3;
/// How long the leader waits for the remote site before it gives up; less than questions to it may take.
pub(crate) const CONFIRM_TIMEOUT: Duration = Duration::from_secs(4);
/// Pause of a leader that has not applied yet what it is asked about.
const APPLY_POLL_INTERVAL: Duration = Duration::from_millis(1);
/// The leader's answer where enough remote members have the write.
pub(crate) const CONFIRMED: &[u8] = b"1";

/// What a cluster over several sites does for writes.
#[derive(Debug, Default)]
pub(crate) struct SitePolicy {
    /// Centers that should lead; the first stands in the home site.
    pub(crate) leader_preference: Vec<String>,
    /// What writes wait for that do not say it themselves.
    pub(crate) default_durability: Durability,
    pub(crate) when_lost: WhenSiteLost,
    /// Somebody has asked for a write that the other site confirms: from then on its silence is worth an alarm.
    pub(crate) is_requested: AtomicBool,
    /// What the leader last told members of another site.
    pub(crate) last_watermark: LastWatermark,
}

impl SitePolicy {
    pub(crate) fn from_config(config: &Config) -> Self {
        Self {
            leader_preference: config.leader_preference.clone(),
            default_durability: config.default_durability,
            when_lost: config.when_site_lost,
            is_requested: (config.default_durability == Durability::Site).into(),
            last_watermark: LastWatermark::default(),
        }
    }
}

/// Answers the question on the leader.
pub(crate) fn register_handler(node: &RaftNode, site_policy: Arc<SitePolicy>) {
    let weak = node.downgrade();
    node.on_call(CALL_SITE, move |request| {
        site_policy.is_requested.store(true, Ordering::Relaxed);
        let node = weak.upgrade();
        Box::pin(async move {
            let index = request.as_ref().try_into().map(u64::from_le_bytes);
            let (Some(node), Ok(index)) = (node, index) else { return Bytes::new() };
            let confirmed =
                tokio::time::timeout(CONFIRM_TIMEOUT, wait_confirmed(&node, index)).await;
            if confirmed.is_ok() { Bytes::from_static(CONFIRMED) } else { Bytes::new() }
        })
    });
}

/// Waits until more than half of the listed members have the log up to `index` on disk, and members of two sites.
async fn wait_confirmed(node: &RaftNode, index: u64) {
    let remote_ids = || node.state().read().remote_members().to_vec();
    loop {
        let members = remote_ids();
        // The list may have changed in an entry before this write, or meanwhile.
        let is_persisted = !members.is_empty()
            && node.status().applied_index >= index
            && node
                .wait_replicated(index, &members, majority(members.len()), CONFIRM_TIMEOUT)
                .await;
        if is_persisted && remote_ids() == members {
            // With home lost this member may stand where those of the list do.
            let status = node.status();
            let other_site_members =
                members_in_other_sites(status.node_id, &member_locations(&status));
            if node.wait_replicated(index, &other_site_members, 1, CONFIRM_TIMEOUT).await {
                return;
            }
        }
        tokio::time::sleep(APPLY_POLL_INTERVAL).await;
    }
}

/// The members outside the home site.
pub(crate) fn remote_member_ids(status: &Status, leader_preference: &[String]) -> Vec<u64> {
    if leader_preference.is_empty() {
        Vec::new()
    } else {
        remote_members(leader_preference, &member_locations(status))
    }
}

/// Where all members stand.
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
