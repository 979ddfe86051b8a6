//! The tree across restarts, crashes and snapshots, on both engines.

use std::sync::Arc;

use proptest::prelude::*;

use super::{model::any_change, *};
use crate::{
    apply::{
        Options, StateMachine,
        tests::{options, put},
    },
    command::{AlarmAction, AlarmKind, Command, Response},
    engine::{DiskEngine, Engine, MemoryEngine},
    snapshot::Importer,
};

/// Returns all client-visible state of the tree.
fn visible_state(machine: &StateMachine) -> (u64, u64, Event, Vec<Event>, u64, Option<i64>) {
    let tree = machine.v2();
    let events = tree.history.events.values().map(|event| Event::clone(event)).collect();
    let all = tree.get(b"/", true, NOW).unwrap();
    let (bytes, deadline) = (tree.bytes(), tree.next_deadline_ns());
    (tree.index(), tree.history.start, all, events, bytes, deadline)
}

fn open(engine: &Arc<dyn Engine>) -> StateMachine {
    StateMachine::open(Arc::clone(engine), options()).unwrap()
}

fn apply(machine: &mut StateMachine, change: &Change) {
    machine.apply_one(Command::V2(Box::new(change.clone()))).outcome.unwrap();
}

fn copy_via_snapshot(machine: &mut StateMachine) -> StateMachine {
    let engine: Arc<dyn Engine> = Arc::new(MemoryEngine::default());
    let mut importer = Importer::new(Arc::clone(&engine)).unwrap();
    let mut export = machine.export();
    // A write after the export starts must not be included.
    apply(machine, &Change::Write(set("/after", "1")));
    while let Some(chunk) = export.next_chunk(machine).unwrap() {
        importer.add_chunk(&chunk).unwrap();
    }
    importer.finish().unwrap();
    open(&engine)
}

fn check_persistence(engine: Arc<dyn Engine>) {
    let mut machine = open(&engine);
    for i in 0..HISTORY_EVENTS_MAX + 50 {
        let write = with_ttl(set(&format!("/d{}/k{}", i % 7, i % 50), "value"), 60);
        apply(&mut machine, &Change::Write(write));
        if i % 300 == 0 {
            machine.flush(&*engine);
        }
    }
    apply(&mut machine, &Change::Write(delete("/d3", true, true)));
    machine.apply_one(Command::Put(put("v3", "too")));
    machine.flush(&*engine);
    let before = visible_state(&machine);
    drop(machine);
    let mut machine = open(&engine);
    assert_eq!(visible_state(&machine), before);
    assert_eq!(
        visible_state(&copy_via_snapshot(&mut machine)),
        before,
        "a snapshot excludes later writes"
    );
    assert_eq!(machine.revision(), 2, "v2 writes do not bump the revision");
}

#[test]
fn tree_survives_reopen_in_memory() {
    check_persistence(Arc::new(MemoryEngine::default()));
}

#[test]
fn tree_survives_reopen_on_disk() {
    let dir = tempfile::tempdir().unwrap();
    check_persistence(Arc::new(DiskEngine::open(dir.path()).unwrap()));
}

#[test]
fn tree_obeys_quota_but_ignores_nospace_alarm() {
    let options = Options { quota_bytes: 10_000, ..options() };
    let mut machine = StateMachine::open(Arc::new(MemoryEngine::default()), options).unwrap();
    let before = machine.size_in_use_bytes();
    apply(&mut machine, &Change::Write(set("/k", &"v".repeat(10_000))));
    assert!(machine.size_in_use_bytes() > before, "the tree counts toward the quota");
    let writes = [set("/a", "1"), create("/q", true), update("/a", "2"), swap("/a", "3", "2", 0)];
    assert!(writes.iter().all(|write| machine.is_v2_over_quota(write)));
    assert!(!machine.is_v2_over_quota(&delete("/k", false, false)));
    let (action, alarm) = (AlarmAction::Activate, AlarmKind::NoSpace);
    machine.apply_one(Command::Alarm { action, member_id: 1, alarm }).outcome.unwrap();
    apply(&mut machine, &Change::Write(delete("/k", false, false)));
    apply(&mut machine, &Change::Expire { cutoff_ns: NOW });
    assert_eq!(machine.size_in_use_bytes(), before);
    for write in writes {
        assert!(!machine.is_v2_over_quota(&write));
        let outcome = machine.apply_one(Command::V2(Box::new(Change::Write(write)))).outcome;
        assert!(matches!(&outcome, Ok(Response::V2(event)) if event.is_ok()), "{outcome:?}");
    }
}

#[test]
fn rejects_invalid_rows() {
    for (key, row) in [
        (&b"2/a/b"[..], &b"x"[..]),
        (b"2", b""),
        (b"2/", b""),
        (b"2/a//b", b""),
        (b"mv2", b"x"),
        (b"30000000x", b""),
    ] {
        let engine = MemoryEngine::default();
        let mut tree = Tree::default();
        tree.write(&set("/f", "1")).unwrap();
        tree.take_dirty(|key, row| {
            let writes = vec![(key, row.map(Bytes::from))];
            engine.write(crate::engine::WriteBatch { writes }).unwrap();
        });
        let mut batch = crate::engine::WriteBatch::default();
        batch.put(key, row.to_vec());
        batch.put(*b"mformat", vec![1]);
        engine.write(batch).unwrap();
        assert!(StateMachine::open(Arc::new(engine), options()).is_err(), "{key:?}");
    }
}

proptest! {
    #[test]
    fn log_replay_restores_tree_after_crash(
        steps in prop::collection::vec((any_change(), 0..6_u8), 1..50),
    ) {
        let memory = Arc::new(MemoryEngine::default());
        let engine: Arc<dyn Engine> = memory.clone();
        let mut machine = open(&engine);
        let mut log = Vec::new();
        for (change, action) in &steps {
            apply(&mut machine, change);
            log.push(change.clone());
            match action {
                0 => machine.flush(&*engine),
                1 => engine.sync().unwrap(),
                2 => {
                    let before = visible_state(&machine);
                    memory.crash();
                    machine = open(&engine);
                    let applied = machine.last_applied().map_or(0, |state| usize::try_from(state.index).unwrap());
                    for change in &log[applied..] {
                        apply(&mut machine, change);
                    }
                    prop_assert_eq!(visible_state(&machine), before);
                }
                _ => {}
            }
        }
    }
}

#[test]
fn backup_file_keeps_the_tree_and_the_cluster_version() {
    use crate::{
        apply::LastApplied,
        bbolt::Reader,
        etcd::{BackupMetadata, BackupWriter, RevisionBump, import},
    };
    let mut machine = open(&(Arc::new(MemoryEngine::default()) as Arc<dyn Engine>));
    machine.apply_one(Command::raise_cluster_version(3));
    // Longer than a bbolt key.
    let long = format!("/{}", "k".repeat(40_000));
    for write in [with_ttl(set("/d/ttl", "1"), 60), set_dir("/empty"), set(&long, "2")] {
        apply(&mut machine, &Change::Write(write));
    }
    let (index, _, all, _, bytes, deadline) = visible_state(&machine);
    let (backup, metadata) = (machine.backup(), BackupMetadata::default());
    apply(&mut machine, &Change::Write(set("/after", "1")));
    let writer = BackupWriter::begin(std::io::Cursor::new(Vec::new()), &backup, &metadata).unwrap();
    let reader = Reader::open(writer.finish(&backup, &metadata).unwrap().0.into_inner()).unwrap();
    for amount in [0, 1000] {
        let engine: Arc<dyn Engine> = Arc::new(MemoryEngine::default());
        let applied = LastApplied { index: 0, payload: Bytes::new() };
        let bump = (amount > 0).then_some(RevisionBump { amount });
        assert_eq!(import(&reader, &engine, &applied, bump).unwrap().v2_nodes, 4);
        let copy = open(&engine);
        let got = visible_state(&copy);
        assert_eq!((got.0, got.1), (index + amount, index + amount + 1), "watchers must relist");
        assert_eq!((&got.2.node.nodes, got.4, got.5), (&all.node.nodes, bytes, deadline));
        assert_eq!(copy.cluster_version(), 3);
    }
}
