//! What the members of the other site know of the home site once it is silent: how far it was when they last heard of it.
//!
//! The leader tells them every half a second. Whoever has to go on without it learns so what is gone for good.

use std::{future::ready, sync::Arc, time::Duration};

use bytes::Bytes;
use parking_lot::Mutex;
use serde::{Deserialize, Serialize};
use tokio::time::Instant;
use tripod_raft::{RaftNode, ReplicationLag, SiteLoss};
use tripod_storage::codec;

use super::durability::SitePolicy;

/// Number of this message among the members'.
const CALL_WATERMARK: u8 = 5;
/// Time between two messages, and for one to arrive.
pub(crate) const INTERVAL: Duration = Duration::from_millis(500);

/// How far the leader is.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Watermark {
    /// The site that it speaks for.
    pub(crate) site: String,
    /// The end of its log.
    pub(crate) last_log_index: u64,
    /// Writes up to there that whoever is told has not confirmed.
    pub(crate) missing: u64,
    /// Writes since the last message.
    pub(crate) added: u64,
}

/// The last message, and when it came.
#[derive(Debug, Default)]
pub(crate) struct LastWatermark(Mutex<Option<(Instant, Watermark)>>);

impl LastWatermark {
    /// What a member whose log ends at `last_log_index` lacks of the silent site. What was written after the last
    /// message nobody here knows: as much as before it, at most.
    pub(crate) fn estimate_loss(&self, last_log_index: u64, now: Instant) -> Option<SiteLoss> {
        let (received_at, watermark) = self.0.lock().clone()?;
        let missing = if last_log_index < watermark.last_log_index { watermark.missing } else { 0 };
        let writes = missing + watermark.added;
        let lag = ReplicationLag { writes, bytes: 0, age: now.duration_since(received_at) };
        Some(SiteLoss { site: watermark.site, lag })
    }
}

/// Tells the member `id`, without waiting for it. On the consensus thread.
pub(crate) fn send(node: &RaftNode, id: u64, watermark: &Watermark) {
    let (node, watermark) = (node.clone(), codec::encode(watermark));
    // Who does not hear it hears the next one.
    tokio::task::spawn_local(async move {
        let _ = node.call_member(id, CALL_WATERMARK, &watermark, INTERVAL).await;
    });
}

/// Hears what the leader tells.
pub(crate) fn register_handler(node: &RaftNode, site_policy: Arc<SitePolicy>) {
    node.on_member_call(CALL_WATERMARK, move |request| {
        if let Ok(watermark) = codec::decode(&request) {
            *site_policy.last_watermark.0.lock() = Some((Instant::now(), watermark));
        }
        Box::pin(ready(Bytes::new()))
    });
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn estimates_loss_from_last_watermark() {
        let (last, now) = (LastWatermark::default(), Instant::now());
        assert_eq!(last.estimate_loss(5, now), None);
        let watermark =
            Watermark { site: "home".into(), last_log_index: 100, missing: 40, added: 7 };
        *last.0.lock() = Some((now, watermark));
        let lost_writes = |last_log_index| {
            last.estimate_loss(last_log_index, now + INTERVAL).map(|loss| loss.lag.writes)
        };
        assert_eq!(
            (lost_writes(90), lost_writes(100), lost_writes(103)),
            (Some(47), Some(7), Some(7))
        );
    }
}
