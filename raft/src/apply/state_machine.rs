//! openraft's state machine: applies entries to the store and responds to their callers.
//!
//! Invariants:
//! - each entry is applied atomically under the write lock, along with its [`LastApplied`] (log ID
//!   and membership), which is flushed in the same batch as its data;
//! - entries that were reported as flushed early are synced before any of them is applied;
//! - an entry that fails to decode is fatal;
//! - openraft sees the last *durable* state as the snapshot, so it never purges entries that a
//!   restart needs. Followers are sent the current applied state instead.

use std::{
    io,
    sync::{Arc, atomic::Ordering},
    time::Duration,
};

use futures_util::{Stream, StreamExt};
use openraft::{
    OptionalSend, RaftSnapshotBuilder, Snapshot,
    alias::SnapshotOf,
    storage::{EntryResponder, RaftStateMachine},
};
use parking_lot::RwLock;
use tokio::time::Instant;
use tripod_storage::{
    apply::{LastApplied, StateMachine},
    command::Command,
    engine::Engine,
};

use crate::{
    apply::{
        flusher::Flusher,
        snapshot::{ExportError, Outgoing, Received, SnapshotDir},
    },
    fatal::Failure,
    log::{
        applied::{AppliedState, MalformedLastApplied},
        landmarks::Landmarks,
        log_store::LogStore,
    },
    queue::{responses::Delivery, shared_state::SharedState},
    slow_log::SlowLogLimiter,
    types::{Entry, LogId, MalformedBatch, Payload, SnapshotMeta, StoredMembership, TypeConfig},
};

/// How long a removed member keeps serving.
const REMOVAL_GRACE: Duration = Duration::from_secs(1);

/// The snapshot data type used with openraft.
#[derive(Debug)]
pub(crate) enum SnapshotData {
    /// Marks the state as durable up to a log ID. The data stays in the engine.
    Durable,
    /// A consistent view of the live state, to be sent.
    Export(Box<Outgoing>),
    /// A complete, verified snapshot to be installed.
    Received(Received, Landmarks),
}

/// openraft's handle of the state machine.
#[derive(Debug)]
pub(crate) struct StateStore {
    state: Arc<RwLock<StateMachine>>,
    engine: Arc<dyn Engine>,
    snapshots: SnapshotDir,
    applied: AppliedState,
    landmarks: Landmarks,
    log: LogStore,
    shared: Arc<SharedState>,
    flusher: Flusher,
    flush_bytes_max: u64,
    slow: SlowLogLimiter,
}

/// A failure to apply an entry. Always fatal.
#[derive(Debug, thiserror::Error)]
enum ApplyError {
    #[error(transparent)]
    Storage(#[from] tripod_storage::Error),
    #[error(transparent)]
    Version(#[from] crate::Error),
    #[error("log entry {0} cannot be applied")]
    Batch(u64, #[source] MalformedBatch),
}

impl StateStore {
    pub(crate) fn new(
        state: Arc<RwLock<StateMachine>>,
        engine: Arc<dyn Engine>,
        snapshots: SnapshotDir,
        shared: Arc<SharedState>,
        flusher: Flusher,
        flush_bytes_max: u64,
        log: LogStore,
    ) -> Result<Self, MalformedLastApplied> {
        let applied = AppliedState::from_last_applied(state.read().last_applied())?;
        shared.set_removed(applied.removed.clone());
        if let Some(log_id) = applied.log_id {
            shared.set_applied(log_id.index, &mut Delivery::default());
        }
        let slow = SlowLogLimiter::new(Duration::MAX);
        Ok(Self {
            state,
            engine,
            snapshots,
            applied,
            landmarks: log.landmarks(),
            log,
            shared,
            flusher,
            flush_bytes_max,
            slow,
        })
    }

    /// Logs entries that take longer than `limit` to apply.
    pub(crate) fn with_slow_apply(self, limit: Duration) -> Self {
        Self { slow: SlowLogLimiter::new(limit), ..self }
    }

    /// Records an entry's apply latency and logs it if it is slow. Keys and values are never
    /// logged.
    fn record_apply_time(&mut self, index: u64, commands: usize, started: Instant) {
        let now = Instant::now();
        let took = now.duration_since(started);
        let counters = &self.shared.counters;
        counters.apply.observe_time(took);
        if took > self.slow.limit() {
            counters.slow_applies.fetch_add(1, Ordering::Relaxed);
        }
        if let Some(suppressed) = self.slow.observe(took, now) {
            tracing::warn!(
                index,
                commands,
                ?took,
                expected_duration = ?self.slow.limit(),
                suppressed,
                "apply request took too long"
            );
        }
    }

    /// Stops this removed member after a grace period, so that it can respond to the removal
    /// request.
    fn stop_after_removal(&self) {
        let (fatal, shared) = (self.log.fatal().clone(), self.shared.clone());
        tokio::spawn(async move {
            tokio::time::sleep(REMOVAL_GRACE).await;
            // A promotion overrides a removal that the previous epoch had not completed.
            if shared.is_removed(shared.node_id) {
                fatal.report_failure(&Failure::Removed);
            }
        });
    }

    /// Applies one entry and delivers its responses to local callers.
    fn apply_entry(&mut self, entry: &Entry, delivery: &mut Delivery) -> Result<u64, ApplyError> {
        let log_id = entry.log_id;
        if self.landmarks.observe(self.applied.log_id, entry) {
            self.log.set_landmarks(&self.landmarks)?;
        }
        let (id, commands) = match &entry.payload {
            Payload::Blank => (None, Vec::new()),
            Payload::Normal(batch) => {
                let mut commands = batch
                    .take_commands()
                    .map_err(|error| ApplyError::Batch(log_id.index, error))?;
                fence_by_term(&mut commands, log_id.leader_id.term);
                (batch.id(), commands)
            }
            Payload::Membership(membership) => {
                let membership = StoredMembership::new(Some(log_id), membership.clone());
                self.applied.set_membership(membership);
                self.shared.set_removed(self.applied.removed.clone());
                if self.applied.removed.contains(&self.shared.node_id) {
                    self.stop_after_removal();
                }
                (None, Vec::new())
            }
        };
        let last_applied = self.applied.to_last_applied(log_id);
        let (started, count) = (Instant::now(), commands.len());
        let (responses, pending, version) = {
            let mut state = self.state.write();
            let responses = state.apply(last_applied, commands)?;
            (responses, state.pending_bytes(), state.cluster_version())
        };
        self.shared.queues.versions.advance(version)?;
        self.record_apply_time(log_id.index, count, started);
        self.applied.log_id = Some(log_id);
        if let Some(id) = id {
            self.shared.respond(id, log_id, responses, delivery);
        }
        Ok(pending)
    }
}

impl RaftStateMachine<TypeConfig> for StateStore {
    type SnapshotData = SnapshotData;
    type SnapshotBuilder = Builder;

    async fn applied_state(&mut self) -> io::Result<(Option<LogId>, StoredMembership)> {
        Ok((self.applied.log_id, self.applied.membership.clone()))
    }

    async fn apply<Strm>(&mut self, mut entries: Strm) -> io::Result<()>
    where
        Strm: Stream<Item = io::Result<EntryResponder<TypeConfig>>> + Unpin + OptionalSend,
    {
        self.log.sync_pending()?;
        let mut delivery = Delivery::default();
        let mut pending = 0;
        while let Some(item) = entries.next().await {
            let (entry, responder) = item?;
            pending = self
                .apply_entry(&entry, &mut delivery)
                .map_err(|error| self.log.fatal().report(&error))?;
            if let Some(responder) = responder {
                responder.send(());
            }
            if pending > self.flush_bytes_max {
                // The engine is falling behind. Apply backpressure to bound memory use and flush
                // size.
                self.shared.set_applied(entry.log_id.index, &mut delivery);
                std::mem::take(&mut delivery).wake();
                self.flusher.set_pending(pending);
                // Each flush restarts the stall timer, so a slow engine does not count as stalled.
                let on_progress = || self.shared.set_stalled(Some(tokio::time::Instant::now()));
                self.flusher.wait_below(self.flush_bytes_max, on_progress).await;
                self.shared.set_stalled(None);
                pending = self.state.read().pending_bytes();
            }
        }
        if let Some(log_id) = self.applied.log_id {
            self.shared.set_applied(log_id.index, &mut delivery);
        }
        delivery.wake();
        self.flusher.set_pending(pending);
        Ok(())
    }

    async fn get_snapshot_builder(&mut self) -> Builder {
        Builder { flusher: self.flusher.clone(), log: self.log.clone() }
    }

    async fn install_snapshot(
        &mut self,
        meta: &SnapshotMeta,
        snapshot: SnapshotData,
    ) -> io::Result<()> {
        let dir = self.snapshots.clone();
        let (received, landmarks) = match snapshot {
            SnapshotData::Received(received, landmarks) => (received, landmarks),
            SnapshotData::Export(outgoing) => {
                let staged = stage_export(&dir, *outgoing);
                (staged.map_err(|error| self.log.fatal().report(&error))?, Landmarks::default())
            }
            SnapshotData::Durable => {
                return Err(io::Error::other("snapshot contains no data"));
            }
        };
        // After a crash, the installation is completed without the new landmarks.
        self.log.forget_landmarks().map_err(|error| self.log.fatal().report(&error))?;
        let (state, engine, flusher) =
            (self.state.clone(), self.engine.clone(), self.flusher.clone());
        self.shared.set_installing(true);
        // Install off the consensus thread, which must keep responding to the leader.
        let install = move || flusher.exclusive(|| install(received, &state, &engine));
        let installed = dir.run_blocking(install).await;
        self.shared.set_installing(false);
        installed?.map_err(|error| self.log.fatal().report(&error))?;
        let version = self.state.read().cluster_version();
        self.shared
            .queues
            .versions
            .advance(version)
            .map_err(|error| self.log.fatal().report(&error))?;
        self.applied = AppliedState::from_last_applied(self.state.read().last_applied())
            .map_err(|error| self.log.fatal().report(&error))?;
        if self.applied.log_id != meta.last_log_id {
            self.log
                .fatal()
                .report_message("installed snapshot does not match the announced log ID");
            return Err(io::Error::other("wrong snapshot"));
        }
        self.landmarks = landmarks.up_to(self.applied.log_id);
        let saved = self.log.save_membership(self.applied.membership.membership());
        let saved = saved.and_then(|()| self.log.set_landmarks(&self.landmarks));
        saved.map_err(|error| self.log.fatal().report(&error))?;
        self.shared.set_removed(self.applied.removed.clone());
        self.shared.counters.snapshots_received.fetch_add(1, Ordering::Relaxed);
        let mut delivery = Delivery::default();
        if let Some(log_id) = self.applied.log_id {
            tracing::info!(%log_id, "applied snapshot");
            self.shared.set_applied(log_id.index, &mut delivery);
        }
        delivery.wake();
        self.shared.fail_skipped_batches();
        Ok(())
    }

    async fn get_current_snapshot(
        &mut self,
    ) -> io::Result<Option<SnapshotOf<TypeConfig, SnapshotData>>> {
        if self.shared.is_running() {
            // This snapshot is for a follower, so export the current applied state.
            if self.applied.log_id.is_none() {
                return Ok(None);
            }
            let snapshot = SnapshotData::Export(Box::new(Outgoing::new(
                self.snapshots.clone(),
                self.state.clone(),
            )));
            return Ok(Some(Snapshot { meta: self.applied.meta(), snapshot }));
        }
        // At startup, openraft uses the snapshot to decide how far to purge the log.
        let Some(last_applied) = self.flusher.last_durable() else { return Ok(None) };
        let durable = AppliedState::from_last_applied(Some(&last_applied))
            .map_err(|error| self.log.fatal().report(&error))?;
        Ok(Some(Snapshot { meta: durable.meta(), snapshot: SnapshotData::Durable }))
    }
}

/// Stages a snapshot that was exported in this process.
fn stage_export(dir: &SnapshotDir, mut outgoing: Outgoing) -> Result<Received, ExportError> {
    let mut incoming = dir.receive()?;
    while let Some(chunk) = outgoing.next_chunk()? {
        incoming.write_chunk(&chunk)?;
    }
    Ok(incoming.complete()?.0)
}

/// Replaces the engine and state with a received snapshot and returns its [`LastApplied`].
///
/// The old state serves reads until the new one is ready, so readers block only for the swap.
fn install(
    received: Received,
    state: &RwLock<StateMachine>,
    engine: &Arc<dyn Engine>,
) -> Result<Option<LastApplied>, tripod_storage::Error> {
    let dir = received.commit()?;
    let mut replacement = engine.stage_replacement()?;
    let new_engine = replacement.engine();
    let header = dir.import(&new_engine)?;
    let options = state.read().options().clone();
    let new = StateMachine::open(new_engine, options)?;
    let mut state = state.write();
    replacement.commit()?;
    let old = state.replace(new, engine.clone());
    drop(state);
    // These drops are slow, so do them outside the lock.
    drop(old);
    drop(replacement);
    dir.finish()?;
    Ok(header.last_applied)
}

/// Builds a snapshot by making the applied state durable. No file is written.
#[derive(Debug)]
pub(crate) struct Builder {
    flusher: Flusher,
    log: LogStore,
}

impl RaftSnapshotBuilder<TypeConfig> for Builder {
    type SnapshotData = SnapshotData;

    async fn build_snapshot(&mut self) -> io::Result<SnapshotOf<TypeConfig, SnapshotData>> {
        let last_applied = self.flusher.sync().await;
        let fatal = self.log.fatal();
        let durable = AppliedState::from_last_applied(last_applied.as_ref())
            .map_err(|error| fatal.report(&error))?;
        // Save the membership before the purge. `None` means that the flusher has stopped, so keep
        // the saved one.
        if last_applied.is_some() {
            let saved = self.log.save_membership(durable.membership.membership());
            saved.map_err(|error| fatal.report(&error))?;
        }
        if let Some(log_id) = durable.log_id {
            tracing::info!(snapshot_index = log_id.index, "saved snapshot");
        }
        Ok(Snapshot { meta: durable.meta(), snapshot: SnapshotData::Durable })
    }
}

/// Neutralizes commands that a leader issued in a different term than their entry's.
///
/// Lease expiries and TTL reductions are dropped, because a new leader refreshes all leases.
/// `InTerm` commands are unwrapped if the terms match, and rejected at apply otherwise. Both terms
/// are in the log, so this is deterministic.
pub(crate) fn fence_by_term(commands: &mut [Command], entry_term: u64) {
    for command in commands {
        match command {
            Command::As { command, .. } => fence_by_term(std::slice::from_mut(command), entry_term),
            Command::InTerm { term, command: fenced } if *term == entry_term => {
                *command = std::mem::replace(&mut **fenced, Command::Noop);
            }
            Command::LeaseExpire { term, .. } if *term != entry_term => *command = Command::Noop,
            Command::LeaseCheckpoint { remaining_s, term } if *term != entry_term => {
                remaining_s.retain(|(_, remaining_s)| *remaining_s == 0);
            }
            _ => {}
        }
    }
}

#[cfg(test)]
mod tests {
    use tripod_storage::auth::Caller;

    use super::*;

    #[test]
    fn in_term_command_is_unwrapped_only_in_its_term() {
        let fenced =
            || Command::InTerm { term: 5, command: Box::new(Command::LeaseRevoke { id: 1 }) };
        let as_system =
            |command| Command::As { caller: Caller::System, command: Box::new(command) };
        let mut commands = vec![fenced(), as_system(fenced())];
        fence_by_term(&mut commands, 6);
        assert_eq!(commands, [fenced(), as_system(fenced())]);
        fence_by_term(&mut commands, 5);
        assert_eq!(
            commands,
            [Command::LeaseRevoke { id: 1 }, as_system(Command::LeaseRevoke { id: 1 })]
        );
    }

    #[test]
    fn lease_expiry_from_deposed_leader_is_ignored() {
        let all = || {
            let remaining_s = vec![(1, 30), (2, 0), (3, 7)];
            vec![
                Command::LeaseExpire { id: 4, term: 5 },
                Command::LeaseCheckpoint { remaining_s, term: 5 },
                Command::LeaseRevoke { id: 5 },
            ]
        };
        let mut commands = all();
        fence_by_term(&mut commands, 5);
        assert_eq!(commands, all(), "same term");
        fence_by_term(&mut commands, 6);
        let renewed = Command::LeaseCheckpoint { remaining_s: vec![(2, 0)], term: 5 };
        assert_eq!(commands, [Command::Noop, renewed, Command::LeaseRevoke { id: 5 }]);
    }
}
