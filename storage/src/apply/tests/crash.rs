//! Crash recovery: the stored state plus log replay must equal the state before the crash.

use std::path::Path;

use proptest::prelude::*;
use tempfile::TempDir;

use super::{model::*, *};
use crate::{
    Error,
    engine::DiskEngine,
    snapshot::{Header, Importer},
};

/// A background action between two commands.
#[derive(Clone, Copy, Debug)]
enum Step {
    Nothing,
    BeginFlush,
    WriteFlush,
    EndFlush,
    Sync,
    Prune(usize),
    Crash,
}

fn any_step() -> impl Strategy<Value = Step> {
    prop_oneof![
        6 => Just(Step::Nothing),
        3 => Just(Step::BeginFlush),
        3 => Just(Step::WriteFlush),
        3 => Just(Step::EndFlush),
        2 => Just(Step::Sync),
        4 => prop::sample::select(vec![1_usize, 3, 1000]).prop_map(Step::Prune),
        1 => Just(Step::Crash),
    ]
}

fn small_options() -> Options {
    Options { cache_bytes: 3000, events_max: 8, events_bytes_max: 4000, ..options() }
}

/// A simulated member, with an optional in-progress flush.
struct Member {
    engine: Arc<MemoryEngine>,
    machine: StateMachine,
    log: Vec<Command>,
    flush: Option<(Flush, bool)>,
}

impl Member {
    fn new() -> Self {
        Self::with(small_options())
    }

    fn with(options: Options) -> Self {
        let engine = Arc::new(MemoryEngine::default());
        let machine = StateMachine::open(engine.clone(), options).unwrap();
        Self { engine, machine, log: Vec::new(), flush: None }
    }

    fn step(&mut self, step: Step) {
        match step {
            Step::Nothing => {}
            Step::BeginFlush => {
                if self.flush.is_none() {
                    self.flush = self.machine.begin_flush().map(|flush| (flush, false));
                }
            }
            Step::WriteFlush => {
                if let Some((flush, written @ false)) = &mut self.flush {
                    flush.write(&*self.engine).unwrap();
                    *written = true;
                }
            }
            Step::EndFlush => {
                if let Some((flush, _)) = self.flush.take_if(|(_, written)| *written) {
                    self.machine.end_flush(flush);
                }
            }
            Step::Sync => self.engine.sync().unwrap(),
            Step::Prune(keys) => drop(self.machine.compact_step(keys).unwrap()),
            Step::Crash => self.crash(),
        }
    }

    /// Discards memory and unsynced engine writes, then replays the log.
    fn crash(&mut self) {
        self.flush = None;
        self.engine.crash();
        let options = self.machine.options().clone();
        self.machine = StateMachine::open(self.engine.clone(), options).unwrap();
        let applied = self
            .machine
            .last_applied()
            .map_or(0, |applied| usize::try_from(applied.index).unwrap());
        for command in &self.log[applied..] {
            self.machine.apply_one(command.clone());
        }
    }

    fn apply(&mut self, command: Command) -> Applied {
        self.log.push(command.clone());
        self.machine.apply_one(command)
    }
}

proptest! {
    #![proptest_config(ProptestConfig { cases: 300, ..ProptestConfig::default() })]

    #[test]
    fn crash_at_any_point_is_invisible_to_clients(
        history in prop::collection::vec((any_command(), any_step(), any_step()), 1..50),
    ) {
        let mut member = Member::new();
        let mut model = Model::new();
        let mut reference = machine();
        for (command, before, after) in history {
            member.step(before);
            let want = model.apply(&command);
            reference.apply_one(command.clone());
            prop_assert_eq!(member.apply(command), want);
            member.step(after);
        }
        model.check(&member.machine);
        for revision in 0..=reference.revision() {
            let (got, want) = (member.machine.hash_kv(revision), reference.hash_kv(revision));
            prop_assert_eq!(got.unwrap(), want.unwrap(), "hash at {}", revision);
        }
        member.crash();
        model.check(&member.machine);
        for _ in 0..2 {
            let stages = [Step::BeginFlush, Step::WriteFlush, Step::EndFlush, Step::Sync];
            for step in [Step::Prune(1000)].into_iter().chain(stages) {
                member.step(step);
            }
            model.check(&member.machine);
        }
        member.crash();
        model.check(&member.machine);
        let (got, want) = (member.machine.hash_kv(0), reference.hash_kv(0));
        prop_assert_eq!(got.unwrap(), want.unwrap());
    }

    #[test]
    fn held_history_survives_compactions_and_crashes(
        history in prop::collection::vec(
            (any_command(), any_step(), any_step(), prop::option::weighted(0.1, 0_i64..30)),
            1..60,
        ),
    ) {
        let mut member = Member::with(Options { holds_history: true, ..small_options() });
        let (mut model, mut events, mut released) = (Model::new(), Vec::new(), 0);
        let everything = KeyRange { key: b("\0"), end: b("\0") };
        let events_from = |machine: &StateMachine, from| {
            machine.history(&everything, from, usize::MAX, false).unwrap().unwrap().events
        };
        for (command, before, after, release) in history {
            member.step(before);
            let revision = member.machine.revision();
            prop_assert_eq!(member.apply(command.clone()), model.apply(&command));
            events.extend(events_from(&member.machine, revision + 1));
            if let Some(revision) = release {
                member.machine.release_history(revision);
                released = released.max(revision.min(member.machine.compact_revision()));
            }
            member.step(after);
        }
        model.check(&member.machine);
        member.crash();
        member.machine.reveal_held_history();
        let from = member.machine.compact_revision();
        prop_assert!(from <= released, "pruned to {}, released {}", from, released);
        events.retain(|event| event.kv.mod_revision > from);
        prop_assert_eq!(events_from(&member.machine, from + 1), events);
    }

    #[test]
    fn snapshot_restores_state_at_export_start(
        before in prop::collection::vec((any_command(), any_step()), 0..40),
        during in prop::collection::vec((any_command(), any_step()), 0..12),
    ) {
        let mut member = Member::new();
        let mut model = Model::new();
        for (command, step) in before {
            model.apply(&command);
            member.apply(command);
            member.step(if matches!(step, Step::Crash) { Step::Nothing } else { step });
        }
        let want_hash = member.machine.hash_kv(0).unwrap();
        let mut export = member.machine.export();
        prop_assert_eq!(export.header().last_applied.as_ref(), member.machine.last_applied());
        let engine = Arc::new(MemoryEngine::default());
        let mut importer = Importer::new(engine.clone()).unwrap();
        let mut during = during.into_iter();
        while let Some(chunk) = export.next_chunk(&member.machine).unwrap() {
            importer.add_chunk(&chunk).unwrap();
            // The member keeps applying commands during the export.
            for (command, step) in during.by_ref().take(4) {
                member.apply(command);
                member.step(if matches!(step, Step::Crash) { Step::Nothing } else { step });
            }
        }
        let header = importer.finish().unwrap();
        prop_assert_eq!(header.revision, model_revision(&model, &header));
        let restored = StateMachine::open(engine, small_options()).unwrap();
        prop_assert_eq!(restored.last_applied(), header.last_applied.as_ref());
        prop_assert_eq!(restored.hash_kv(0).unwrap(), want_hash);
        model.check(&restored);
    }

    /// Each export is interrupted while the member goes on, and the next continues it if it can.
    #[test]
    fn resumed_snapshot_restores_the_last_state(
        rounds in prop::collection::vec(
            (prop::collection::vec((any_command(), any_step()), 0..25), 0..12_usize, any::<bool>()),
            2..6,
        ),
    ) {
        let (mut member, mut model) = (Member::new(), Model::new());
        let engine = Arc::new(MemoryEngine::default());
        let (mut importer, mut pin) = (Importer::new(engine.clone()).unwrap(), None);
        let last = rounds.len() - 1;
        for (round, (commands, chunks, keeps_pin)) in rounds.into_iter().enumerate() {
            let is_pinned = pin.is_some();
            for (command, step) in commands {
                model.apply(&command);
                member.apply(command);
                member.step(if is_pinned && matches!(step, Step::Crash) { Step::Nothing } else { step });
            }
            let (mut export, progress) = (member.machine.export(), importer.progress());
            export.chunk_bytes = 1;
            if !export.resume(&member.machine, progress.as_ref()) {
                prop_assert!(progress.is_none() || !is_pinned, "the pin must allow it");
                importer = Importer::new(engine.clone()).unwrap();
            }
            for _ in 0..if round == last { usize::MAX } else { 1 + 2 * chunks } {
                let Some(chunk) = export.next_chunk(&member.machine).unwrap() else { break };
                importer.add_chunk(&crate::snapshot::compress(chunk)).unwrap();
                member.step(Step::Prune(1));
            }
            pin = keeps_pin.then(|| export.pin());
        }
        importer.finish().unwrap();
        let restored = StateMachine::open(engine, small_options()).unwrap();
        prop_assert_eq!(restored.hash_kv(0).unwrap(), member.machine.hash_kv(0).unwrap());
        model.check(&restored);
    }
}

fn model_revision(model: &Model, _: &Header) -> Revision {
    model.range(&all()).unwrap().revision
}

#[test]
fn incremental_hash_ignores_concurrent_changes() {
    let engine = Arc::new(MemoryEngine::default());
    let mut machine = StateMachine::open(engine.clone(), options()).unwrap();
    for i in 0..3000 {
        machine.put(&format!("k{}", i % 40), "v");
        if i == 1500 {
            machine.apply_ok(Command::Compact(Compact { revision: 1000 }));
        }
    }
    let want = machine.hash_kv(0).unwrap().unwrap();
    let mut hash = machine.begin_hash(0).unwrap();
    let mut steps = 0;
    let got = loop {
        if let Some(got) = hash.step(&machine, 100).unwrap() {
            break got;
        }
        steps += 1;
        machine.delete(&format!("k{}", steps % 40), "");
        let revision = machine.revision() - 5;
        machine.apply_ok(Command::Compact(Compact { revision }));
        while machine.compact_step(1000).unwrap() {}
        assert_eq!(machine.pruned_revision(), 1000, "only later compactions wait for the hash");
        machine.flush(&*engine);
    };
    assert_eq!((got, steps), (want, 24));
    drop(hash);
    while machine.compact_step(1000).unwrap() {}
    // The last six deletes are at or above the compact revision.
    assert_eq!(machine.keys_count(), 40 - (steps - 6), "earlier deletes are gone");
}

/// Runs a long workload with real block sizes: many keys, compactions and sparse blocks to merge.
fn run_long_workload(engine: Arc<dyn Engine>, reopen: impl Fn(Arc<dyn Engine>) -> Arc<dyn Engine>) {
    let options = Options { cache_bytes: 30_000, ..options() };
    let mut machine = StateMachine::open(Arc::clone(&engine), options.clone()).unwrap();
    let mut reference = super::machine();
    let mut apply = |machine: &mut StateMachine, command: Command| {
        assert_eq!(machine.apply_one(command.clone()), reference.apply_one(command));
    };
    let mut blocks_before = 0;
    for round in 0..8_usize {
        for i in 0..1500_usize {
            // A few keys change often, most once: blocks become sparse, not empty.
            let key =
                if i % 5 == 0 { format!("once/{round}/{i}") } else { format!("hot/{}", i % 7) };
            apply(&mut machine, Command::Put(put(&key, &"v".repeat(i % 90))));
            if i % 400 == 0 {
                machine.flush(&*engine);
            }
        }
        apply(&mut machine, Command::DeleteRange(delete("once/0/1", "once/0/3")));
        let revision = machine.revision() - 100;
        apply(&mut machine, Command::Compact(Compact { revision }));
        while machine.compact_step(200).unwrap() {}
        machine.flush(&*engine);
        let blocks = machine.store.history.blocks.len();
        if round > 3 {
            assert!(blocks < blocks_before + 30, "sparse blocks are merged: {blocks}");
        }
        blocks_before = blocks;
    }
    let everything = machine.get(&all());
    assert_eq!(everything, reference.get(&all()));
    let hash = machine.hash_kv(0).unwrap();
    assert_eq!(hash, reference.hash_kv(0).unwrap());
    let in_use = machine.size_in_use_bytes();
    for _ in 0..4 {
        machine.flush(&*engine);
    }
    engine.sync().unwrap();
    drop(machine);
    let engine = reopen(engine);
    let machine = StateMachine::open(engine, options).unwrap();
    assert_eq!(machine.get(&all()), everything);
    assert_eq!(machine.hash_kv(0).unwrap(), hash);
    assert!(machine.cached_bytes() <= 31_000, "{}", machine.cached_bytes());
    let reopened = machine.size_in_use_bytes();
    assert!(reopened < in_use * 11 / 10 && reopened > in_use * 9 / 10, "{in_use} {reopened}");
}

#[test]
fn long_workload_survives_reopen_in_memory() {
    run_long_workload(Arc::new(MemoryEngine::default()), |engine| engine);
}

#[test]
fn long_workload_survives_reopen_on_disk() {
    let dir = TempDir::new().unwrap();
    let open = |dir: &Path| Arc::new(DiskEngine::open(dir).unwrap());
    run_long_workload(open(dir.path()), |engine| {
        drop(engine);
        open(dir.path())
    });
}

/// Segments this small make nearly the whole store load from digests.
#[test]
fn long_workload_survives_reopen_from_digests() {
    let dir = TempDir::new().unwrap();
    let options = crate::engine::DiskOptions { segment_bytes: 16 << 10, has_memory_index: true };
    let open = || Arc::new(DiskEngine::open_with(dir.path(), options).unwrap());
    run_long_workload(open(), |engine| {
        drop(engine);
        open()
    });
}

#[test]
fn merging_leaves_few_blocks_and_no_stale_rows() {
    let engine = Arc::new(MemoryEngine::default());
    let mut machine = StateMachine::open(engine.clone(), options()).unwrap();
    for i in 0..20_000 {
        let key = if i % 50 == 0 { format!("once/{i}") } else { "hot".to_owned() };
        machine.put(&key, "v");
    }
    machine.flush(&*engine);
    assert!(machine.store.history.blocks.len() >= 78);
    machine.apply_ok(Command::Compact(Compact { revision: 20_001 }));
    while machine.compact_step(100).unwrap() {}
    while machine.pending_maintenance() > 0 {
        machine.flush(&*engine);
    }
    assert_eq!(machine.get(&all()).count, 401);
    let rows = engine.scan((std::ops::Bound::Unbounded, std::ops::Bound::Unbounded), 999).unwrap();
    assert!(rows.len() < 15, "{} rows", rows.len());
    assert!(
        rows.iter().all(|(key, _)| key[0] != crate::keys::DELETION_VECTOR),
        "all deletion vectors are removed"
    );
    assert_eq!(
        machine.store.history.blocks.len(),
        rows.len() - 3,
        "format, applied state, compact revision"
    );
}

/// Blocks from one compaction are rewritten while the next one prunes. A crash at any point must
/// preserve all live keys and resurrect no deleted ones.
#[test]
fn compaction_can_overlap_previous_rewrite() {
    let engine = Arc::new(MemoryEngine::default());
    let mut machine = StateMachine::open(engine.clone(), options()).unwrap();
    // The first change of each block stays live.
    let name = |i: i64| match i % 32 {
        0 => format!("once/{i}"),
        1 => format!("again/{i}"),
        2 => format!("gone/{i}"),
        _ => "hot".to_owned(),
    };
    for i in 0..20_000 {
        machine.put(&name(i), "v");
    }
    machine.delete("gone/", "gone0");
    machine.flush(&*engine);
    let compact = |machine: &mut StateMachine, flushes: usize| {
        machine.apply_ok(Command::Compact(Compact { revision: machine.revision() }));
        let mut has_more = true;
        while has_more {
            has_more = machine.compact_step(200).unwrap();
            for _ in 0..flushes {
                machine.flush(&*engine);
                let reopened = StateMachine::open(engine.clone(), options()).unwrap();
                assert_eq!(reopened.get_formatted(&all()), machine.get_formatted(&all()));
            }
        }
    };
    compact(&mut machine, 0);
    machine.flush(&*engine);
    // First prune one change per block early in the pass, then many throughout it.
    for step in [256, 32] {
        for i in (1..20_000).step_by(step) {
            machine.put(&name(i), "w");
        }
        compact(&mut machine, 1);
    }
}

/// Mixes large overwritten values with small live ones. Dead data must be reclaimed and the live
/// size must stay accurate.
#[test]
fn reclaims_dead_data_of_any_size() {
    let engine = Arc::new(MemoryEngine::default());
    let mut machine = StateMachine::open(engine.clone(), options()).unwrap();
    for round in 0..300 {
        machine.put(&format!("small/{round}"), "v");
        machine.put("big", &"b".repeat(40_000));
        for i in 0..500 {
            machine.put("hot", &"h".repeat(i));
        }
        machine.flush(&*engine);
        if round % 10 == 9 {
            machine.apply_ok(Command::Compact(Compact { revision: machine.revision() }));
            while machine.compact_step(100).unwrap() {}
        }
    }
    let blocks = machine.store.history.blocks.len();
    assert!(blocks < 500, "block removal must keep up with writes: {blocks}");
    while machine.pending_maintenance() > 0 {
        machine.flush(&*engine);
    }
    let bytes = engine.size_bytes().unwrap();
    assert!(bytes < 200_000, "{bytes} for 300 small keys and a large one");
    let in_use = machine.size_in_use_bytes();
    let reopened = StateMachine::open(engine, options()).unwrap().size_in_use_bytes();
    assert!(in_use.abs_diff(reopened) < 100, "{in_use} {reopened}");
}

#[test]
fn rejects_unknown_format_and_invalid_rows() {
    let write = |engine: &MemoryEngine, key: &[u8], row: Option<&[u8]>| {
        let writes = vec![(key.to_vec(), row.map(Bytes::copy_from_slice))];
        engine.write(crate::engine::WriteBatch { writes }).unwrap();
    };
    type Case = (&'static str, &'static [u8], Option<&'static [u8]>);
    let cases: [Case; 5] = [
        ("format", crate::keys::FORMAT_ROW, Some(&[99])),
        ("no format", crate::keys::FORMAT_ROW, None),
        ("applied state", crate::keys::LAST_APPLIED_ROW, Some(&[1])),
        ("compact revision", crate::keys::COMPACT_ROW, Some(&[1])),
        ("interrupted", crate::keys::IMPORTING_ROW, Some(&[])),
    ];
    for (name, key, row) in cases {
        let engine = Arc::new(MemoryEngine::default());
        let mut machine = StateMachine::open(engine.clone(), options()).unwrap();
        machine.put("k", "v");
        machine.flush(&*engine);
        write(&engine, key, row);
        let error = StateMachine::open(engine, options()).unwrap_err();
        assert!(matches!(error, Error::Corrupt { .. }), "{name}");
    }
}
