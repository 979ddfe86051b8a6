//! Verifies the store in the background, because a start reads only its newest part.

use std::{sync::Arc, time::Duration};

use tokio::time::{Instant, sleep};
use tripod_storage::{
    command::{AlarmAction, AlarmKind},
    engine::{Engine, Scrubbed},
};

use crate::client::Client;

/// The highest rate of reading, which takes 11 minutes for 10 GiB.
const BYTES_PER_S: u64 = 16 << 20;
/// A step is followed by a pause at least this many times as long, for disks that are slow or busy.
const PAUSE_FACTOR: u32 = 4;
/// Interval between passes. The first one begins at the start.
const INTERVAL: Duration = Duration::from_secs(24 * 3600);
/// How soon corruption that was found otherwise starts a pass.
const IDLE_INTERVAL: Duration = Duration::from_secs(10);
/// Intervals between the checks, and between the warnings, while a repair must wait.
const WAIT_INTERVAL: Duration = Duration::from_secs(1);
const REMINDER_CHECKS: u64 = 60;

/// Runs until dropped.
pub(super) async fn run(client: Client, engine: Arc<dyn Engine>) {
    loop {
        let (mut position, mut total_bytes, mut errors) = (0, 0, 0);
        loop {
            let (engine, started) = (Arc::clone(&engine), Instant::now());
            let step = tokio::task::spawn_blocking(move || engine.scrub(position)).await;
            let Ok(Some(Scrubbed { next, bytes, error })) = step else { break };
            (position, total_bytes, errors) =
                (next, total_bytes + bytes, errors + u64::from(error.is_some()));
            let pause = Duration::from_micros(bytes * 1_000_000 / BYTES_PER_S);
            let pause = pause.max(PAUSE_FACTOR * started.elapsed());
            match error {
                Some(error) if error.is_corruption() => repair(&client, error.to_string()).await,
                Some(error) => {
                    tracing::warn!(?error, "failed to verify a part of the store; check the disk")
                }
                None => {}
            }
            sleep(pause).await;
        }
        if total_bytes > 0 {
            tracing::info!(bytes = total_bytes, errors, "finished verifying the store");
        }
        let ended = Instant::now();
        // This pass has dealt with that.
        engine.take_corruption();
        while ended.elapsed() < INTERVAL && !engine.take_corruption() {
            sleep(IDLE_INTERVAL).await;
        }
    }
}

/// Stops the member, which then fetches a snapshot, once the other voters respond. A sole voter may
/// have nobody to fetch from, and raises the `CORRUPT` alarm instead.
async fn repair(client: &Client, error: String) {
    let node = client.node();
    for check in 0.. {
        let status = node.status();
        if status
            .members
            .iter()
            .filter(|(_, it)| !it.is_learner)
            .map(|(id, _)| *id)
            .eq([status.node_id])
        {
            tracing::error!(
                error,
                "the store is corrupt, and this member will not start again unless a learner can repair it; \
                 keep the keys that 'tripod ctl get' still returns, and restore a backup \
                 (docs/operations.md#back-up-and-restore)"
            );
            let raise = client.set_alarm(AlarmAction::Activate, status.node_id, AlarmKind::Corrupt);
            return drop(
                raise.await.inspect_err(
                    |error| tracing::warn!(%error, "failed to raise the CORRUPT alarm"),
                ),
            );
        }
        let voters =
            status.members.iter().filter(|(id, it)| !it.is_learner && **id != status.node_id);
        let down: Vec<_> = voters
            .filter(|(id, _)| !node.is_reachable(**id))
            .map(|(id, _)| format!("{id:x}"))
            .collect();
        if down.is_empty() || status.is_learner {
            tracing::error!(
                error,
                "the scrub has found corruption; restarting to repair the store"
            );
            return node.stop_for_repair(error);
        }
        if check % REMINDER_CHECKS == 0 {
            let down = down.join(", ");
            tracing::error!(
                error,
                down,
                "the store is corrupt; its repair waits for the other voters, so start them"
            );
        }
        sleep(WAIT_INTERVAL).await;
    }
}
