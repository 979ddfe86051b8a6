//! Verifies the store in the background, because a start reads only its newest part.

use std::{sync::Arc, time::Duration};

use bytes::Bytes;
use parking_lot::Mutex;
use tokio::time::{Instant, sleep};
use tripod_raft::{NodeId, RaftNode, Status};
use tripod_storage::{
    Error, codec,
    command::{AlarmAction, AlarmKind, Command},
    engine::{Engine, Scrubbed},
};

/// ID of the leader RPC that lets one voter at a time stop for a repair.
const CALL_REPAIR: u8 = 6;
const GRANTED: &[u8] = b"1";
/// The time in which a voter that got its turn has stopped, even from the previous leader.
const TURN_TIME: Duration = Duration::from_secs(5);
/// How far a voter that counts as up may lag, in entries.
const LAG_ENTRIES_MAX: u64 = 1_000;

/// The highest rate of reading, which takes 11 minutes for 10 GiB.
const BYTES_PER_S: u64 = 16 << 20;
/// A step is followed by a pause at least this many times as long, for disks that are slow or busy.
const PAUSE_FACTOR: u32 = 4;
/// How often a part that cannot be read is tried, and the pause in between.
const READ_ATTEMPTS: u32 = 5;
const READ_BACKOFF: Duration = Duration::from_secs(2);
/// Interval between passes. The first one begins at the start.
const INTERVAL: Duration = Duration::from_secs(24 * 3600);
/// How soon corruption that was found otherwise starts a pass.
const IDLE_INTERVAL: Duration = Duration::from_secs(10);
/// Intervals between the checks, and between the warnings, while a repair must wait.
const WAIT_INTERVAL: Duration = Duration::from_secs(1);
const REMINDER_CHECKS: u64 = 60;

/// Returns once the member must restart, which replaces its corrupt store with a peer's snapshot.
pub(super) async fn until_repair(node: &RaftNode, engine: &Arc<dyn Engine>) {
    loop {
        let (mut position, mut total_bytes, mut errors) = (0, 0, 0);
        while let Some((Scrubbed { next, bytes, error }, time)) = step(engine, position).await {
            (position, total_bytes, errors) =
                (next, total_bytes + bytes, errors + u64::from(error.is_some()));
            let pause = Duration::from_micros(bytes * 1_000_000 / BYTES_PER_S);
            let pause = pause.max(PAUSE_FACTOR * time);
            match error {
                Some(error) if error.is_corruption() => {
                    let must_restart = wait_for_turn(node, &error.to_string()).await;
                    if must_restart {
                        return tracing::error!(%error, "the scrub has found corruption; restarting to repair the store");
                    }
                }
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

/// Verifies the part at `position`, and returns how long that took. A read error counts only if it
/// persists, because it then stops this member or the cluster's writes.
async fn step(engine: &Arc<dyn Engine>, position: u64) -> Option<(Scrubbed, Duration)> {
    let mut attempts = 1;
    loop {
        let (engine, started) = (Arc::clone(engine), Instant::now());
        let step = tokio::task::spawn_blocking(move || engine.scrub(position)).await.ok()??;
        match &step.error {
            Some(error @ Error::Io { .. }) if attempts < READ_ATTEMPTS => {
                tracing::warn!(?error, "failed to read a part of the store; trying again");
            }
            _ => return Some((step, started.elapsed())),
        }
        attempts += 1;
        sleep(READ_BACKOFF).await;
    }
}

/// Waits until the cluster can do without this member. A sole voter may have nobody to fetch from, so
/// it raises the `CORRUPT` alarm instead, and gets false.
async fn wait_for_turn(node: &RaftNode, error: &str) -> bool {
    for check in 0.. {
        let status = node.status();
        let voters = status.members.iter().filter(|(_, it)| !it.is_learner);
        if voters.map(|(id, _)| *id).eq([status.node_id]) {
            break;
        }
        let turn = node.call_leader(CALL_REPAIR, codec::encode(&status.node_id).into());
        if status.is_learner || turn.await.as_deref() == Ok(GRANTED) {
            return true;
        }
        if check % REMINDER_CHECKS == 0 {
            tracing::error!(
                error,
                "the store is corrupt; its repair waits for the other voters to be up to date, so start \
                 them, or restart this member to repair it at once"
            );
        }
        sleep(WAIT_INTERVAL).await;
    }
    tracing::error!(
        error,
        "the store is corrupt, and this member will not start again unless a learner can repair it; try \
         'tripod snapshot save', and restore that or a backup with 'tripod snapshot restore'"
    );
    let (action, member_id) = (AlarmAction::Activate, node.config().node_id);
    if let Err(error) =
        node.propose(Command::Alarm { action, member_id, alarm: AlarmKind::Corrupt }).await
    {
        tracing::warn!(%error, "failed to raise the CORRUPT alarm");
    }
    false
}

/// Returns whether all voters but `id` follow the leader with this `status`.
fn are_others_up(status: &Status, id: NodeId, silence_max: Duration) -> bool {
    let is_other = |other: &NodeId| ![id, status.node_id].contains(other);
    status.members.iter().filter(|(other, it)| !it.is_learner && is_other(other)).all(
        |(_, voter)| {
            let index_min =
                status.committed_index.saturating_sub(LAG_ENTRIES_MAX).max(status.purged_index);
            voter.since_last_ack.is_some_and(|ago| ago < silence_max)
                && voter.match_index >= Some(index_min)
        },
    )
}

/// Registers the leader's handler for [`CALL_REPAIR`].
pub(super) fn register_handler(node: &RaftNode) {
    // The term, and when its last turn was given or first asked for.
    let (weak, last) = (node.downgrade(), Mutex::new((0, Instant::now())));
    node.on_call(CALL_REPAIR, move |request| {
        let is_granted =
            weak.upgrade().zip(codec::decode(&request).ok()).is_some_and(|(node, id)| {
                let (status, mut last) = (node.status(), last.lock());
                let is_granted = last.0 == status.term
                    && last.1.elapsed() >= TURN_TIME
                    && are_others_up(&status, id, node.config().election_timeout() / 2);
                if is_granted || last.0 != status.term {
                    *last = (status.term, Instant::now());
                }
                is_granted
            });
        Box::pin(std::future::ready(if is_granted {
            Bytes::from_static(GRANTED)
        } else {
            Bytes::new()
        }))
    });
}
