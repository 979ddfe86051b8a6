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

/// Everything a client could see of the tree.
fn seen(machine: &StateMachine) -> (u64, u64, Event, Vec<Event>, u64, Option<i64>) {
    let tree = machine.v2();
    let events = tree.history.events.values().map(|event| Event::clone(event)).collect();
    let all = tree.get(b"/", true, NOW).unwrap();
    let (bytes, due) = (tree.bytes(), tree.next_deadline_ns());
    (tree.index(), tree.history.start, all, events, bytes, due)
}

fn open(engine: &Arc<dyn Engine>) -> StateMachine {
    StateMachine::open(Arc::clone(engine), options()).unwrap()
}

fn apply(machine: &mut StateMachine, change: &Change) {
    machine.one(Command::V2(Box::new(change.clone()))).outcome.unwrap();
}

fn copy(machine: &mut StateMachine) -> StateMachine {
    let engine: Arc<dyn Engine> = Arc::new(MemoryEngine::default());
    let mut importer = Importer::new(Arc::clone(&engine)).unwrap();
    let mut export = machine.export();
    // What comes after the export began is not in it.
    apply(machine, &Change::Write(set("/after", "1")));
    while let Some(chunk) = export.next_chunk(machine).unwrap() {
        importer.chunk(&chunk).unwrap();
    }
    importer.finish().unwrap();
    open(&engine)
}

fn life(engine: Arc<dyn Engine>) {
    let mut machine = open(&engine);
    for at in 0..HISTORY_EVENTS_MAX + 50 {
        let write = lasting(set(&format!("/d{}/k{}", at % 7, at % 50), "value"), 60);
        apply(&mut machine, &Change::Write(write));
        if at % 300 == 0 {
            machine.flush(&*engine);
        }
    }
    apply(&mut machine, &Change::Write(delete("/d3", true, true)));
    machine.one(Command::Put(put("v3", "too")));
    machine.flush(&*engine);
    let before = seen(&machine);
    drop(machine);
    let mut machine = open(&engine);
    assert_eq!(seen(&machine), before);
    assert_eq!(seen(&copy(&mut machine)), before, "a snapshot is of its beginning");
    assert_eq!(machine.revision(), 2, "no v2 write takes a revision");
}

#[test]
fn a_tree_in_memory_is_the_same_after_reopening() {
    life(Arc::new(MemoryEngine::default()));
}

#[test]
fn a_tree_on_disk_is_the_same_after_reopening() {
    let dir = tempfile::tempdir().unwrap();
    life(Arc::new(DiskEngine::open(dir.path()).unwrap()));
}

#[test]
fn the_tree_is_bounded_by_the_quota_and_not_closed_by_its_alarm() {
    let options = Options { quota_bytes: 10_000, ..options() };
    let mut machine = StateMachine::open(Arc::new(MemoryEngine::default()), options).unwrap();
    let before = machine.size_in_use_bytes();
    apply(&mut machine, &Change::Write(set("/k", &"v".repeat(10_000))));
    assert!(machine.size_in_use_bytes() > before, "the tree counts towards the quota");
    let adding = [set("/a", "1"), create("/q", true), update("/a", "2"), swap("/a", "3", "2", 0)];
    assert!(adding.iter().all(|write| machine.is_v2_over_quota(write)));
    assert!(!machine.is_v2_over_quota(&delete("/k", false, false)));
    let (action, alarm) = (AlarmAction::Activate, AlarmKind::NoSpace);
    machine.one(Command::Alarm { action, member_id: 1, alarm }).outcome.unwrap();
    apply(&mut machine, &Change::Write(delete("/k", false, false)));
    apply(&mut machine, &Change::Expire { cutoff_ns: NOW });
    assert_eq!(machine.size_in_use_bytes(), before);
    for write in adding {
        assert!(!machine.is_v2_over_quota(&write));
        let outcome = machine.one(Command::V2(Box::new(Change::Write(write)))).outcome;
        assert!(matches!(&outcome, Ok(Response::V2(event)) if event.is_ok()), "{outcome:?}");
    }
}

#[test]
fn rows_that_do_not_fit_together_are_refused() {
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
    fn flushes_and_crashes_lose_nothing_that_the_log_has(
        steps in prop::collection::vec((any_change(), 0..6_u8), 1..50),
    ) {
        let memory = Arc::new(MemoryEngine::default());
        let engine: Arc<dyn Engine> = memory.clone();
        let mut machine = open(&engine);
        let mut log = Vec::new();
        for (change, then) in &steps {
            apply(&mut machine, change);
            log.push(change.clone());
            match then {
                0 => machine.flush(&*engine),
                1 => engine.sync().unwrap(),
                2 => {
                    let before = seen(&machine);
                    memory.crash();
                    machine = open(&engine);
                    let applied = machine.mark().map_or(0, |mark| usize::try_from(mark.index).unwrap());
                    for change in &log[applied..] {
                        apply(&mut machine, change);
                    }
                    prop_assert_eq!(seen(&machine), before);
                }
                _ => {}
            }
        }
    }
}
