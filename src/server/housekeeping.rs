//! Periodic maintenance tasks.

use tokio::time::{Instant, MissedTickBehavior, interval};
use tripod_storage::command::AlarmKind;

use crate::{client::Client, config::AutoCompaction, server::compactor::Compactor};

/// Runs automatic compaction while this member is the leader. Returns when the member stops.
pub(super) async fn compact(client: Client, retention: AutoCompaction) {
    let started = Instant::now();
    let mut compactor = Compactor::new(retention, started.elapsed());
    let mut ticks = interval(compactor.interval());
    ticks.set_missed_tick_behavior(MissedTickBehavior::Delay);
    while !client.node().is_stopped() {
        ticks.tick().await;
        let revision = client.current_header().revision;
        let Some(due) = compactor.tick(started.elapsed(), revision) else { continue };
        if !client.node().is_leader() {
            continue;
        }
        if must_keep_history(&client) {
            tracing::warn!(
                "not compacting while the remote site is lost, so that a failback can list the writes that it lacks"
            );
            continue;
        }
        match client.compact(due.revision, false).await {
            Ok(_) => tracing::info!(revision = due.revision, "finished automatic compaction"),
            Err(error) => tracing::warn!(%error, "automatic compaction failed; trying again"),
        }
    }
}

/// If the remote site is promoted, the divergence report needs the history since it was lost. That
/// is worth half of the quota, but not an outage.
fn must_keep_history(client: &Client) -> bool {
    let is_remote_lost = client.alarms(Some(AlarmKind::Remote)).is_ok_and(|(_, it)| !it.is_empty());
    let quota_bytes = client.limits().quota_bytes;
    is_remote_lost && client.status().is_ok_and(|(_, it)| it.db_size_in_use_bytes < quota_bytes / 2)
}
