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
use tripod_raft::{Node, Status};

use crate::{
    centers::{
        planning::durability::{Standing, elsewhere, needed, remote_members},
        watermark::Heard,
    },
    config::Config,
    durability::{Durability, WhenSiteLost},
};

/// Number of this question among the leader's.
pub(crate) const CALL_SITE: u8 = 3;
/// How long the leader waits for the remote site before it gives up; less than questions to it may take.
pub(crate) const PATIENCE: Duration = Duration::from_secs(4);
/// Pause of a leader that has not applied yet what it is asked about.
const APPLY: Duration = Duration::from_millis(1);
/// The leader's answer where enough remote members have the write.
pub(crate) const REACHED: &[u8] = b"1";

/// What a cluster over several sites does for writes.
#[derive(Debug, Default)]
pub(crate) struct SitePolicy {
    /// Centers that should lead; the first stands in the home site.
    pub(crate) order: Vec<String>,
    /// What writes wait for that do not say it themselves.
    pub(crate) usual: Durability,
    pub(crate) when_lost: WhenSiteLost,
    /// Somebody has asked for a write that the other site confirms: from then on its silence is worth an alarm.
    pub(crate) is_asked_for: AtomicBool,
    /// What the leader last told members of another site.
    pub(crate) heard: Heard,
}

impl SitePolicy {
    pub(crate) fn of(config: &Config) -> Self {
        Self {
            order: config.leader_preference.clone(),
            usual: config.default_durability,
            when_lost: config.when_site_lost,
            is_asked_for: (config.default_durability == Durability::Site).into(),
            heard: Heard::default(),
        }
    }
}

/// Answers the question on the leader.
pub(crate) fn answer_members(node: &Node, sites: Arc<SitePolicy>) {
    let weak = node.downgrade();
    node.on_call(CALL_SITE, move |request| {
        sites.is_asked_for.store(true, Ordering::Relaxed);
        let node = weak.upgrade();
        Box::pin(async move {
            let index = request.as_ref().try_into().map(u64::from_le_bytes);
            let (Some(node), Ok(index)) = (node, index) else { return Bytes::new() };
            let confirmed = tokio::time::timeout(PATIENCE, confirmed(&node, index)).await;
            if confirmed.is_ok() { Bytes::from_static(REACHED) } else { Bytes::new() }
        })
    });
}

/// Waits until more than half of the listed members have the log up to `index` on disk, and members of two sites.
async fn confirmed(node: &Node, index: u64) {
    let list = || node.state().read().remote_members().to_vec();
    loop {
        let asked = list();
        // The list may have changed in an entry before this write, or meanwhile.
        let is_kept = !asked.is_empty()
            && node.status().applied_index >= index
            && node.wait_kept(index, &asked, needed(asked.len()), PATIENCE).await;
        if is_kept && list() == asked {
            // With home lost this member may stand where those of the list do.
            let status = node.status();
            let others = elsewhere(status.node_id, &standing(&status));
            if node.wait_kept(index, &others, 1, PATIENCE).await {
                return;
            }
        }
        tokio::time::sleep(APPLY).await;
    }
}

/// The members outside the home site.
pub(crate) fn remote(status: &Status, order: &[String]) -> Vec<u64> {
    if order.is_empty() { Vec::new() } else { remote_members(order, &standing(status)) }
}

/// Where all members stand.
pub(crate) fn standing(status: &Status) -> Vec<Standing<'_>> {
    let members = status.members.iter();
    members
        .map(|(id, member)| Standing {
            id: *id,
            center: &member.peer.center,
            site: &member.peer.site,
        })
        .collect()
}
