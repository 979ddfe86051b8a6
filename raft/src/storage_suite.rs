//! Runs openraft's storage test suite against the log store and state machine.

use std::{collections::BTreeMap, iter, sync::Arc};

use futures_util::stream;
use openraft::{
    StorageError,
    storage::{IOFlushed, RaftLogStorage as _, RaftStateMachine as _},
    testing::log::{StoreBuilder, Suite},
    type_config::TypeConfigExt as _,
};
use parking_lot::RwLock;
use tempfile::TempDir;
use tripod_storage::{
    apply::StateMachine,
    engine::{Engine, MemoryEngine},
};

use crate::{
    apply::{
        flusher::{FlushSettings, Flusher},
        snapshot::SnapshotDir,
        state_machine::StateStore,
    },
    config::Config,
    fatal::Fatal,
    log::{
        landmarks::Landmarks,
        log_store::{DurableIndex, LogStore},
    },
    queue::{Queues, shared_state::SharedState},
    types::{Entry, Membership, Payload, Peer, TypeConfig, Vote, log_id},
};

struct Builder {
    cache_bytes: usize,
}

/// Stops the flush thread when the test ends.
struct Guard(Flusher, TempDir);

impl Drop for Guard {
    fn drop(&mut self) {
        self.0.stop();
    }
}

impl StoreBuilder<TypeConfig, LogStore, StateStore, Guard> for Builder {
    async fn build(&self) -> Result<(Guard, LogStore, StateStore), StorageError<TypeConfig>> {
        let dir = tempfile::tempdir().unwrap();
        let fatal = Fatal::new(Arc::new(|_| {}));
        let durable = DurableIndex::default();
        // Unlike a real member, the suite purges entries that are not durable in the engine.
        durable.advance(u64::MAX);
        let config = Config {
            wal_segment_bytes: 1 << 16,
            log_cache_bytes: self.cache_bytes,
            ..Config::new(1, 1, dir.path())
        };
        let log = LogStore::open(&config, durable.clone(), fatal.clone()).unwrap();
        let engine: Arc<dyn Engine> = Arc::new(MemoryEngine::new());
        let state = StateMachine::open(engine.clone(), Default::default()).unwrap();
        let state = Arc::new(RwLock::new(state));
        let hour = std::time::Duration::from_secs(3600);
        let settings = FlushSettings {
            bytes: 1 << 20,
            interval: hour,
            sync_interval: hour,
            compact_keys: 512,
            compact_interval: std::time::Duration::from_millis(2),
            stall_max: hour,
        };
        let flusher = Flusher::start(
            state.clone(),
            engine.clone(),
            settings,
            durable,
            fatal.clone(),
            &crate::SystemPlatform,
        )
        .unwrap();
        let shared = Arc::new(SharedState::new(1, 1, Arc::new(Queues::new(1 << 20))));
        shared.set_running();
        let snapshots = SnapshotDir::open(&config).unwrap();
        let store = StateStore::new(
            state,
            engine,
            snapshots,
            shared,
            flusher.clone(),
            1 << 30,
            log.clone(),
        )
        .unwrap();
        Ok((Guard(flusher, dir), log, store))
    }
}

#[tokio::test]
async fn openraft_suite_passes_with_cached_entries() {
    Suite::test_all(Builder { cache_bytes: 1 << 20 }).await.unwrap();
}

#[tokio::test]
async fn openraft_suite_passes_with_uncached_entries() {
    Suite::test_all(Builder { cache_bytes: 1 }).await.unwrap();
}

#[tokio::test]
async fn deferred_append_is_acknowledged_only_after_sync() {
    let (_guard, mut log, _) = Builder { cache_bytes: 1 << 20 }.build().await.unwrap();
    log.set_deferred(true);
    let (sender, mut flushed) = TypeConfig::oneshot();
    let entry = Entry { log_id: log_id(1, 0), payload: Payload::Blank };
    log.append([entry], IOFlushed::signal(sender)).await.unwrap();
    assert!(flushed.try_recv().is_err(), "acknowledged before it is on disk");
    assert_eq!(log.syncs(), 0);
    log.sync_now().unwrap();
    assert!(matches!(flushed.try_recv(), Ok(Ok(()))));
    assert_eq!(log.syncs(), 1);
}

#[tokio::test]
async fn append_starts_at_most_one_segment() {
    let (guard, mut log, _) = Builder { cache_bytes: 1 }.build().await.unwrap();
    let entries =
        (0..10_000).map(|index| Entry { log_id: log_id(1, index), payload: Payload::Blank });
    log.append(entries, IOFlushed::noop()).await.unwrap();
    let files = std::fs::read_dir(Config::new(1, 1, guard.1.path()).wal_dir()).unwrap();
    let paths = files.map(|file| file.unwrap().path());
    assert_eq!(paths.filter(|path| path.extension().is_some_and(|it| it == "wal")).count(), 2);
}

/// Appends `payload` at `index`. Returns whether it was acknowledged immediately, and the sync
/// count.
async fn append(log: &mut LogStore, index: u64, payload: Payload) -> (bool, u64) {
    let (sender, mut flushed) = TypeConfig::oneshot();
    let entry = Entry { log_id: log_id(1, index), payload };
    log.append([entry], IOFlushed::signal(sender)).await.unwrap();
    (matches!(flushed.try_recv(), Ok(Ok(()))), log.syncs())
}

#[tokio::test]
async fn single_member_syncs_before_apply() {
    let (_guard, mut log, mut store) = Builder { cache_bytes: 1 << 20 }.build().await.unwrap();
    assert_eq!(
        append(&mut log, 0, Payload::Blank).await,
        (true, 1),
        "not in single-member mode yet"
    );
    log.set_single_member(true);
    assert_eq!(append(&mut log, 1, Payload::Blank).await, (true, 1));
    assert_eq!(append(&mut log, 2, Payload::Blank).await, (true, 1));
    // The stream is lazy, so the assertion shows that the sync precedes the apply.
    let applied = |index| {
        let log = log.clone();
        stream::iter(iter::once_with(move || {
            assert_eq!(log.syncs(), 2, "one sync for both, before the first");
            Ok((Entry { log_id: log_id(1, index), payload: Payload::Blank }, None))
        }))
    };
    store.apply(applied(1)).await.unwrap();
    store.apply(applied(2)).await.unwrap();
    assert_eq!(log.syncs(), 2);
}

#[tokio::test]
async fn single_member_does_not_apply_after_failed_sync() {
    let (_guard, mut log, mut store) = Builder { cache_bytes: 1 << 20 }.build().await.unwrap();
    log.set_single_member(true);
    assert_eq!(append(&mut log, 0, Payload::Blank).await, (true, 0));
    // Once the log is closed, every sync fails.
    log.close();
    log.sync_now().unwrap_err();
    let entry = Entry { log_id: log_id(1, 0), payload: Payload::Blank };
    store.apply(stream::iter([Ok((entry, None))])).await.unwrap_err();
}

#[tokio::test]
async fn leaving_single_member_mode_forces_sync() {
    let (_guard, mut log, _store) = Builder { cache_bytes: 1 << 20 }.build().await.unwrap();
    let membership = || {
        let nodes = BTreeMap::from([(1, Peer::default()), (2, Peer::default())]);
        Payload::Membership(Membership::new(vec![[1].into()], nodes).unwrap())
    };
    log.set_single_member(true);
    assert_eq!(append(&mut log, 0, Payload::Blank).await, (true, 0));
    // A learner joins, and would be sent both entries.
    assert_eq!(append(&mut log, 1, membership()).await, (true, 1));
    // The same applies if the mode is cleared before the append.
    assert_eq!(append(&mut log, 2, Payload::Blank).await, (true, 1));
    log.set_single_member(false);
    log.set_deferred(true);
    assert_eq!(append(&mut log, 3, Payload::Blank).await, (true, 2));
    assert_eq!(append(&mut log, 4, Payload::Blank).await, (false, 2));
    // After a vote, another member may become the leader.
    log.set_deferred(false);
    log.set_single_member(true);
    log.save_vote(&Vote::new(2, 2)).await.unwrap();
    let syncs = log.syncs();
    assert_eq!(append(&mut log, 5, Payload::Blank).await, (true, syncs + 1));
}

/// The log holds an entry from an earlier leader at an index where the state has applied a later
/// leader's.
#[tokio::test]
async fn conflicting_log_restarts_after_applied_entry() {
    let (_guard, mut log, _store) = Builder { cache_bytes: 1 << 20 }.build().await.unwrap();
    for index in 0..=4 {
        append(&mut log, index, Payload::Blank).await;
    }
    log.reconcile_with_applied(log_id(1, 3)).unwrap();
    let state = log.get_log_state().await.unwrap();
    assert_eq!((state.last_purged_log_id, state.last_log_id), (None, Some(log_id(1, 4))));
    log.reconcile_with_applied(log_id(2, 3)).unwrap();
    let state = log.get_log_state().await.unwrap();
    let applied = Some(log_id(2, 3));
    assert_eq!((state.last_purged_log_id, state.last_log_id), (applied, applied));
    log.append([Entry { log_id: log_id(2, 4), payload: Payload::Blank }], IOFlushed::noop())
        .await
        .unwrap();
    // The log may also end at a lower index but in a later term.
    log.reconcile_with_applied(log_id(1, 7)).unwrap();
    let state = log.get_log_state().await.unwrap();
    let applied = Some(log_id(1, 7));
    assert_eq!((state.last_purged_log_id, state.last_log_id), (applied, applied));
    log.append([Entry { log_id: log_id(3, 8), payload: Payload::Blank }], IOFlushed::noop())
        .await
        .unwrap();
}

/// The wrong log ID ends the installation where a crash could: after the store has been replaced.
#[tokio::test]
async fn landmarks_do_not_outlive_their_store() {
    let with_term = async |term| {
        let (guard, log, mut store) = Builder { cache_bytes: 1 }.build().await.unwrap();
        let entry = Entry { log_id: log_id(term, 0), payload: Payload::Blank };
        store.apply(stream::iter([Ok((entry, None))])).await.unwrap();
        (guard, log, store)
    };
    let ((_own, log, mut store), (_other, _, mut sender)) =
        (with_term(1).await, with_term(2).await);
    let mut snapshot = sender.get_current_snapshot().await.unwrap().unwrap();
    assert_eq!(log.landmarks().lack(log_id(2, 0), &Landmarks::default()), Some(true));
    snapshot.meta.last_log_id = Some(log_id(2, 1));
    store.install_snapshot(&snapshot.meta, snapshot.snapshot).await.unwrap_err();
    assert_eq!(log.landmarks(), Landmarks::default());
}
