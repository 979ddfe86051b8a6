//! Periodic maintenance tasks.

use std::time::Duration;

use tokio::time::{Instant, MissedTickBehavior, interval};

use crate::{config::AutoCompaction, server::compactor::Compactor, service::Service};

/// Interval between checks for compacted history that is held.
const RELEASE_INTERVAL: Duration = Duration::from_secs(1);

/// Runs automatic compaction while this member is the leader. Returns when the member stops.
pub(super) async fn compact(client: Service, retention: AutoCompaction) {
    let started = Instant::now();
    let mut compactor = Compactor::new(retention, started.elapsed());
    let mut ticks = interval(compactor.interval());
    ticks.set_missed_tick_behavior(MissedTickBehavior::Delay);
    while !client.node().is_stopped() {
        ticks.tick().await;
        let revision = client.current_header().revision;
        let Some(due) = compactor.tick(started.elapsed(), revision) else { continue };
        // A migration copies the compactions of its source.
        let is_needless = {
            let state = client.node().state().read();
            state.is_migrating() || due.revision <= state.compact_revision()
        };
        if is_needless || !client.node().is_leader() {
            continue;
        }
        match client.compact(due.revision, false).await {
            Ok(_) => tracing::info!(revision = due.revision, "finished automatic compaction"),
            Err(error) => tracing::warn!(%error, "automatic compaction failed; trying again"),
        }
    }
}

/// Releases compacted history once the remote site has it. Returns when the member stops.
pub(super) async fn release_history(client: Service) {
    let mut was_held = false;
    while !client.node().is_stopped() {
        tokio::time::sleep(RELEASE_INTERVAL).await;
        let is_held = !client.release_history().await;
        if is_held && !was_held {
            tracing::warn!(
                "keeping compacted history until the remote site confirms it or the store reaches \
                 half of its quota, so that a failback can list lost writes"
            );
        }
        was_held = is_held;
    }
}
