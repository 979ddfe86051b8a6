//! Replication watermarks, which let a remote site estimate its data loss when the primary site
//! fails.
//!
//! The leader sends its log position to the remote members twice a second.

use std::{future::ready, sync::Arc, time::Duration};

use bytes::Bytes;
use parking_lot::Mutex;
use serde::{Deserialize, Serialize};
use tokio::time::Instant;
use tripod_raft::{RaftNode, ReplicationLag, SiteLoss};
use tripod_storage::codec;

use super::durability::SitePolicy;

/// ID of the member RPC that carries a watermark.
const CALL_WATERMARK: u8 = 5;
/// Interval between watermarks, and the timeout for sending one.
pub(crate) const INTERVAL: Duration = Duration::from_millis(500);

/// The leader's progress, as reported to a remote member.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Watermark {
    /// The site that this watermark describes.
    pub(crate) site: String,
    /// The leader's last log index.
    pub(crate) last_log_index: u64,
    /// Writes up to that index that the recipient has not acknowledged.
    pub(crate) missing: u64,
    /// Writes since the previous watermark.
    pub(crate) added: u64,
}

/// The most recent watermark and its arrival time.
#[derive(Debug, Default)]
pub(crate) struct LastWatermark(Mutex<Option<(Instant, Watermark)>>);

impl LastWatermark {
    /// Estimates the writes missing from a log that ends at `last_log_index`. Writes after the last
    /// watermark are unknown, so the previous interval's count is used for them.
    pub(crate) fn estimate_loss(&self, last_log_index: u64, now: Instant) -> Option<SiteLoss> {
        let (received_at, watermark) = self.0.lock().clone()?;
        let missing = if last_log_index < watermark.last_log_index { watermark.missing } else { 0 };
        let writes = missing + watermark.added;
        let lag = ReplicationLag { writes, bytes: 0, age: now.duration_since(received_at) };
        Some(SiteLoss { site: watermark.site, lag })
    }
}

/// Sends a watermark to member `id` in the background. Must be called on the consensus thread.
pub(crate) fn send(node: &RaftNode, id: u64, watermark: &Watermark) {
    let (node, watermark) = (node.clone(), codec::encode(watermark));
    // Failures are ignored, since the next watermark supersedes this one.
    tokio::task::spawn_local(async move {
        let _ = node.call_member(id, CALL_WATERMARK, &watermark, INTERVAL).await;
    });
}

/// Registers the handler that records incoming watermarks.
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
