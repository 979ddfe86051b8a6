//! Model-based fault injection tests. After any fault, the store must reopen in the last synced
//! state or in a complete later one.

use proptest::prelude::*;

use super::*;
use crate::disk::{FaultDisk, Faults};

/// Small enough that short histories fill segments, split batches and trigger garbage collection.
const SMALL: Sizes = Sizes {
    segment_bytes: 16 << 10,
    garbage_bytes: 8 << 10,
    entry_bytes_max: 4 << 10,
    part_bytes: 1 << 10,
};

fn open(disk: &FaultDisk) -> Result<DiskEngine, Error> {
    DiskEngine::open_in(Arc::new(disk.clone()), SMALL, |_| Ok(Arc::new(MemoryIndexes)))
}

type Pairs = BTreeMap<Vec<u8>, Bytes>;

fn all_pairs(engine: &dyn Engine) -> Pairs {
    let pairs = engine.scan((Bound::Unbounded, Bound::Unbounded), usize::MAX).unwrap();
    pairs.into_iter().map(|(key, value)| (key.to_vec(), value)).collect()
}

/// Keys with the length of their new values.
type Writes = Vec<(u8, Option<u16>)>;

#[derive(Clone, Debug)]
enum Step {
    Write(Writes),
    Sync,
    Clear,
    Replace {
        batches: Vec<Writes>,
        is_aborted: bool,
    },
    Defragment,
    Kill,
    PowerLoss,
    /// A power loss, followed by another during recovery.
    DoublePowerLoss {
        nth: u64,
    },
    Inject(Fault),
}

#[derive(Clone, Copy, Debug)]
enum Fault {
    Power(u64),
    Sync(u64),
    Full(u64),
}

fn writes() -> impl Strategy<Value = Writes> {
    let len = prop_oneof![4 => 0..300_u16, 1 => 0..6000_u16];
    proptest::collection::vec((0..40_u8, proptest::option::weighted(0.8, len)), 0..12)
}

fn step() -> impl Strategy<Value = Step> {
    let fault = prop_oneof![
        4 => (1..30_u64).prop_map(Fault::Power),
        2 => (1..6_u64).prop_map(Fault::Sync),
        1 => (0..60_000_u64).prop_map(Fault::Full),
    ];
    let replace = (proptest::collection::vec(writes(), 0..5), any::<bool>());
    prop_oneof![
        20 => writes().prop_map(Step::Write),
        6 => Just(Step::Sync),
        1 => Just(Step::Clear),
        2 => replace.prop_map(|(batches, is_aborted)| Step::Replace { batches, is_aborted }),
        1 => Just(Step::Defragment),
        1 => Just(Step::Kill),
        2 => Just(Step::PowerLoss),
        1 => (1..20_u64).prop_map(|nth| Step::DoublePowerLoss { nth }),
        2 => fault.prop_map(Step::Inject),
    ]
}

struct Harness {
    disk: FaultDisk,
    engine: Option<DiskEngine>,
    /// Every state since the last sync; the first is durable.
    states: Vec<Pairs>,
    /// Makes values of the same length distinguishable.
    serial: u64,
    /// Counts of triggered faults, power losses, and recoveries to an older state.
    fault_counts: [u32; 3],
}

impl Harness {
    fn new(seed: u64) -> Self {
        let disk = FaultDisk::new(seed);
        let engine = Some(open(&disk).unwrap());
        Self { disk, engine, states: vec![Pairs::new()], serial: 0, fault_counts: [0; 3] }
    }

    fn newest(&self) -> Pairs {
        self.states.last().cloned().unwrap_or_default()
    }

    /// Builds a batch from `writes` and applies it to `pairs`.
    fn batch(&mut self, writes: &Writes, pairs: &mut Pairs) -> WriteBatch {
        let mut batch = WriteBatch::default();
        for &(key, len) in writes {
            self.serial += 1;
            let value = len.map(|len| {
                let bytes = self.serial.to_le_bytes();
                Bytes::from(bytes.into_iter().cycle().take(len.into()).collect::<Vec<u8>>())
            });
            match &value {
                Some(value) => pairs.insert(vec![key], value.clone()),
                None => pairs.remove(&[key][..]),
            };
            batch.writes.push((vec![key], value));
        }
        batch
    }

    /// Runs an operation and returns true on success. A failed operation may still have reached the
    /// disk.
    fn call(&mut self, state: Pairs, call: impl FnOnce(&DiskEngine) -> Result<(), Error>) -> bool {
        self.states.push(state);
        let engine = self.engine.as_ref().unwrap();
        if call(engine).is_ok() {
            return true;
        }
        self.fault_counts[0] += 1;
        assert!(engine.sync().is_err(), "the store must stay failed");
        // Lose power as well in half of the cases.
        let lose_power = self.serial.is_multiple_of(2);
        self.stop(lose_power);
        self.reopen();
        false
    }

    fn stop(&mut self, lose_power: bool) {
        self.engine = None;
        if lose_power {
            self.fault_counts[1] += 1;
            self.disk.power_cycle();
        } else {
            self.disk.kill_process();
        }
    }

    fn reopen(&mut self) {
        self.disk.set_faults(Faults::default());
        let engine = open(&self.disk).unwrap();
        let actual = all_pairs(&engine);
        let index = self.states.iter().rposition(|state| *state == actual);
        let index = index
            .unwrap_or_else(|| panic!("recovered a state that never existed: {:?}", actual.keys()));
        if index + 1 < self.states.len() {
            self.fault_counts[2] += 1;
        }
        self.states = vec![actual];
        self.engine = Some(engine);
    }

    fn step(&mut self, step: &Step) {
        let mut state = self.newest();
        match step {
            Step::Write(writes) => {
                let batch = self.batch(writes, &mut state);
                self.call(state, |engine| engine.write(batch));
            }
            Step::Sync => {
                if self.call(state.clone(), Engine::sync) {
                    self.states = vec![state];
                }
            }
            Step::Clear => {
                if self.call(Pairs::new(), Engine::clear) {
                    self.states = vec![Pairs::new()];
                }
            }
            Step::Replace { batches, is_aborted } => {
                let mut pairs = Pairs::new();
                let batches: Vec<_> =
                    batches.iter().map(|writes| self.batch(writes, &mut pairs)).collect();
                let after = if *is_aborted { state } else { pairs };
                let done = self.call(after.clone(), |engine| {
                    let mut replacement = engine.stage_replacement()?;
                    for batch in batches {
                        replacement.engine().write(batch)?;
                    }
                    if *is_aborted { Ok(()) } else { replacement.commit() }
                });
                if done && !is_aborted {
                    self.states = vec![after];
                }
            }
            Step::Defragment => {
                if self.call(state.clone(), Engine::defragment) {
                    self.states = vec![state];
                }
            }
            Step::Kill | Step::PowerLoss => {
                self.stop(matches!(step, Step::PowerLoss));
                self.reopen();
            }
            Step::DoublePowerLoss { nth } => {
                self.stop(true);
                let faults = Faults { power_fails_at_operation: Some(*nth), ..Faults::default() };
                self.disk.set_faults(faults);
                drop(open(&self.disk));
                self.stop(true);
                self.reopen();
            }
            Step::Inject(fault) => {
                let none = Faults::default();
                self.disk.set_faults(match *fault {
                    Fault::Power(nth) => Faults { power_fails_at_operation: Some(nth), ..none },
                    Fault::Sync(nth) => Faults { sync_fails_at: Some(nth), ..none },
                    Fault::Full(bytes) => Faults { free_bytes: Some(bytes), ..none },
                });
            }
        }
    }

    /// Asserts that reads return the newest state, unless a power loss makes them fail.
    fn check(&self) {
        if let Some(engine) = &self.engine
            && let Ok(pairs) = engine.scan((Bound::Unbounded, Bound::Unbounded), usize::MAX)
        {
            let actual: Pairs =
                pairs.into_iter().map(|(key, value)| (key.to_vec(), value)).collect();
            assert!(actual == self.newest(), "{:?} and {:?}", actual.keys(), self.newest().keys());
        }
    }
}

proptest! {
    #![proptest_config(ProptestConfig { cases: 400, ..ProptestConfig::default() })]

    #[test]
    fn recovers_synced_or_later_state(
        seed in any::<u64>(),
        steps in proptest::collection::vec(step(), 1..120),
    ) {
        let mut harness = Harness::new(seed);
        for step in &steps {
            harness.step(step);
            harness.check();
        }
        harness.step(&Step::PowerLoss);
    }
}

/// Checks that the generated histories really trigger faults.
#[test]
fn random_histories_trigger_faults() {
    use proptest::{
        strategy::ValueTree as _,
        test_runner::{Config, RngAlgorithm, TestRng, TestRunner},
    };
    let rng = TestRng::deterministic_rng(RngAlgorithm::ChaCha);
    let mut runner = TestRunner::new_with_rng(Config::default(), rng);
    let mut fault_counts = [0; 3];
    for seed in 0..100 {
        let steps = proptest::collection::vec(step(), 100).new_tree(&mut runner).unwrap().current();
        let mut harness = Harness::new(seed);
        for step in &steps {
            harness.step(step);
        }
        fault_counts = std::array::from_fn(|n| fault_counts[n] + harness.fault_counts[n]);
    }
    assert!(fault_counts.iter().all(|count| *count > 50), "{fault_counts:?}");
}

fn write(engine: &DiskEngine, key: u32, value: impl Into<Bytes>) {
    let mut batch = WriteBatch::default();
    batch.put(key.to_be_bytes(), value);
    engine.write(batch).unwrap();
}

/// Loses power at each disk operation of a batch that spans many entries and segments. Later batches
/// must not complete an interrupted one.
#[test]
fn batch_larger_than_an_entry_is_atomic() {
    let writes =
        |keys: std::ops::Range<u8>| Step::Write(keys.map(|key| (key, Some(900))).collect());
    let mut interrupted = 0;
    for nth in 1..80 {
        let mut harness = Harness::new(nth);
        let fault = Step::Inject(Fault::Power(nth));
        let (small, large) = (writes(50..51), writes(60..70));
        let next = if nth % 2 == 0 { [small, large] } else { [large, small] };
        let first = [writes(0..40), Step::Sync, fault, writes(0..40), Step::PowerLoss];
        for step in first.into_iter().chain(next).chain([Step::Sync, Step::PowerLoss]) {
            harness.step(&step);
            harness.check();
        }
        interrupted += harness.fault_counts[0];
    }
    assert!(interrupted > 30, "{interrupted}");
}

#[test]
fn bit_flips_are_detected_or_harmless() {
    let disk = FaultDisk::new(3);
    let engine = open(&disk).unwrap();
    for key in 0..60 {
        write(&engine, key % 25, vec![u8::try_from(key).unwrap(); 700]);
        if key % 7 == 0 {
            engine.sync().unwrap();
        }
    }
    engine.sync().unwrap();
    let (want, mut detected) = (all_pairs(&engine), 0);
    drop(engine);
    let names = disk.list().unwrap();
    for name in names.iter().filter(|name| name.ends_with(".wal")) {
        for offset in (0..disk.contents(name).unwrap().len()).step_by(37) {
            let copy = FaultDisk::new(4);
            for other in &names {
                let mut bytes = disk.contents(other).unwrap();
                if other == name {
                    bytes[offset] ^= 16;
                }
                copy.create(other).unwrap().write_at(&bytes, 0).unwrap();
            }
            match open(&copy) {
                Ok(engine) => assert!(all_pairs(&engine) == want, "{name} at {offset}: wrong data"),
                Err(Error::Corrupt { subject, .. }) => {
                    assert!(subject.contains(name.as_str()), "{name} at {offset}: {subject}");
                    detected += 1;
                }
                Err(error) => panic!("{name} at {offset}: {error}"),
            }
        }
    }
    assert!(detected > 100, "{detected}");
}

#[test]
fn detects_missing_segment() {
    let disk = FaultDisk::new(3);
    let engine = open(&disk).unwrap();
    for key in 0..60 {
        write(&engine, key, vec![1; 700]);
    }
    engine.sync().unwrap();
    drop(engine);
    let names: Vec<_> =
        disk.list().unwrap().into_iter().filter(|name| name.ends_with(".wal")).collect();
    assert!(names.len() >= 3, "{names:?}");
    for name in &names[..names.len() - 1] {
        let copy = FaultDisk::new(4);
        for other in names.iter().filter(|other| *other != name) {
            let bytes = disk.contents(other).unwrap();
            copy.create(other).unwrap().write_at(&bytes, 0).unwrap();
        }
        let opened = open(&copy);
        assert!(matches!(opened, Err(Error::Corrupt { .. })), "without {name}: {opened:?}");
    }
}

#[test]
fn reuses_and_releases_space() {
    let disk = FaultDisk::new(5);
    let engine = open(&disk).unwrap();
    let on_disk = || -> usize {
        disk.list()
            .unwrap()
            .iter()
            .map(|name| disk.contents(name).map_or(0, |bytes| bytes.len()))
            .sum()
    };
    for key in 0..40 {
        write(&engine, key, vec![1; 900]);
    }
    for round in 0..2000_u32 {
        write(&engine, 40 + round % 3, vec![2; 900]);
        if round % 20 == 0 {
            engine.sync().unwrap();
        }
    }
    let used = on_disk();
    assert!(used < 300_000, "{used} bytes for 40 kB of pairs after 2 MB of writes");
    let pairs = all_pairs(&engine);
    let mut batch = WriteBatch::default();
    (0..40_u32).for_each(|key| batch.delete(key.to_be_bytes()));
    engine.write(batch).unwrap();
    engine.defragment().unwrap();
    assert!(on_disk() <= 2 * (16 << 10), "{} bytes for 3 kB", on_disk());
    assert!(engine.size_bytes().unwrap() < 4_000, "{}", engine.size_bytes().unwrap());
    assert!(all_pairs(&engine).into_iter().eq(pairs.into_iter().skip(40)));
}

#[test]
fn reads_succeed_during_relocation() {
    let dir = tempfile::tempdir().unwrap();
    let engine = DiskEngine::open(dir.path()).unwrap();
    for key in 0..200 {
        write(&engine, key, vec![u8::try_from(key).unwrap(); 9000]);
    }
    std::thread::scope(|scope| {
        let defragmenter = scope.spawn(|| {
            for _ in 0..30 {
                engine.defragment().unwrap();
                write(&engine, 1000, vec![0; 200_000]);
            }
        });
        while !defragmenter.is_finished() {
            for key in (0..200_u32).step_by(7) {
                let value = engine.get(&key.to_be_bytes()).unwrap().unwrap();
                assert!(value.len() == 9000 && u32::from(value[0]) == key);
            }
        }
        defragmenter.join().unwrap();
    });
}
